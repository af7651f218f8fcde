//! A temporary node together with a client of it.

use crate::{Node, client::Client};
use std::{ops::Deref, path::Path, process::Command};

/// A node that dereferences to its client.
pub struct ConnectedNode {
    /// The node.
    pub process: Node,
    client: Client,
}

impl Deref for ConnectedNode {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Starts a node with these settings for one test.
pub async fn own_node(settings: &[(&str, &str)]) -> ConnectedNode {
    connect(Node::temporary(settings)).await
}

/// Like [`own_node`], by a command that gets the node's data directory.
pub async fn own_node_with_command(
    command: impl FnOnce(&Path) -> Command,
    settings: &[(&str, &str)],
) -> ConnectedNode {
    connect(Node::temporary_with_command(command, settings)).await
}

async fn connect(process: Node) -> ConnectedNode {
    ConnectedNode { client: process.client().await, process }
}
