//! The nodes of these tests: one that tests share while they run, and ones with settings of their
//! own.

pub(crate) use ringforge_tests::eventually;
use ringforge_tests::{Node, client::Client, free_port, is_root};
use std::{
    ops::Deref,
    path::Path,
    process::Command,
    sync::{Arc, Mutex, PoisonError, Weak},
    thread,
};
use tempfile::TempDir;
use tonic::{Code, Status};

/// The node of the tests that need no settings.
static SHARED_NODE: Mutex<Weak<RunningNode>> = Mutex::new(Weak::new());

/// A node, and the directory that has its data in `store`.
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) directory: TempDir,
}

/// A node and a client of it.
pub(crate) struct ConnectedNode {
    pub(crate) running: Arc<RunningNode>,
    client: Client,
}

impl Deref for ConnectedNode {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Connects to the shared node, and starts it if no test uses it.
pub(crate) async fn shared_node() -> ConnectedNode {
    let running = {
        let mut shared = SHARED_NODE.lock().unwrap_or_else(PoisonError::into_inner);
        shared.upgrade().unwrap_or_else(|| {
            let running = start(&[]);
            *shared = Arc::downgrade(&running);
            running
        })
    };
    connect(running).await
}

/// Starts a node with these settings for one test.
pub(crate) async fn own_node(settings: &[(&str, &str)]) -> ConnectedNode {
    connect(start(settings)).await
}

/// Like [`own_node`], by a command that gets the node's data directory.
pub(crate) async fn own_node_with_command(
    command: impl FnOnce(&Path) -> Command,
    settings: &[(&str, &str)],
) -> ConnectedNode {
    let directory = tempfile::tempdir().unwrap();
    let (store, listen) = (directory.path().join("store"), ([127, 0, 0, 1], free_port()).into());
    let node = Node::start_with_command(command(&store), &store, listen, settings);
    connect(Arc::new(RunningNode { node, directory })).await
}

/// Whether the node can execute actions, which needs root. See [`is_root`].
pub(crate) fn can_execute() -> bool {
    is_root(thread::current().name().unwrap_or("this test"))
}

fn start(settings: &[(&str, &str)]) -> Arc<RunningNode> {
    let parent = tempfile::tempdir().unwrap();
    let node = Node::start_with(&parent.path().join("store"), settings);
    Arc::new(RunningNode { node, directory: parent })
}

async fn connect(running: Arc<RunningNode>) -> ConnectedNode {
    let client = Client::connect(&running.node.address()).await;
    ConnectedNode { running, client }
}

/// Asserts that a call failed with this code and a message.
pub(crate) fn assert_refused<T: std::fmt::Debug>(
    result: Result<T, Status>,
    code: Code,
    what: &str,
) {
    let status = result.expect_err(what);
    assert_eq!(status.code(), code, "{what}: {status:?}");
    assert!(!status.message().is_empty(), "{what}: the status has a message");
}
