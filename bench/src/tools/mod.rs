//! Runs real tools as actions, in a plain directory and on REAPI servers. The benchmark compares
//! their times, and `tests/full/tools` their results.
//!
//! 1. Create the inputs that all targets of a tool share, from the files of this machine.
//! 2. For each target, build an input root, write it to a new directory and upload it.
//! 3. Run the command in that directory and on each server, one at a time.

mod local;
mod outcome;
mod remote;
mod table;
pub(crate) mod wall_time;

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Result};
use proto::reapi;
use uuid::Uuid;

use self::{
    local::ScratchDirectory,
    table::{COMMON_INPUTS, Input},
};
pub use self::{
    outcome::ToolOutcome,
    table::{TOOLS, Tool},
};
use crate::inputs::tree::{Entry, Tree, Uploads};
use load::{
    grpc_client::GrpcClient,
    payload::{Blob, Seed},
    rows::PROGRAM,
    setup::{ServerSetup, encode_message},
};

/// Digests in one FindMissingBlobs request.
const DIGESTS_PER_REQUEST: usize = 5000;
/// Each action starts with empty caches, also in the plain directory.
const PREAMBLE: &str = "export HOME=$PWD/_tmp TMPDIR=$PWD/_tmp";

/// Files and Directory messages, by hash.
type Blobs = HashMap<String, Blob>;

/// The actions of one tool, target after target.
pub struct ToolWorkload {
    tool: &'static Tool,
    servers: Vec<String>,
    shared: Vec<(&'static str, Tree)>,
    uploads: Uploads,
    blobs: Blobs,
}

/// The results of one target.
pub struct TargetOutcomes {
    /// The result in the plain directory, where the command succeeded.
    pub plain: ToolOutcome,
    /// The result on each server.
    pub servers: Vec<Result<ToolOutcome>>,
}

impl ToolWorkload {
    /// Creates the shared inputs. Each server is HOST:PORT.
    pub fn new(tool: &'static Tool, servers: Vec<String>) -> Result<Self> {
        let mut uploads = Uploads::default();
        let mut shared = Vec::new();
        for input in COMMON_INPUTS.iter().chain(tool.inputs) {
            if let Input::Shared(path, script) = *input {
                let tree = local::generate_tree(script, &mut uploads);
                shared.push((path, tree.with_context(|| format!("creating the input {path}"))?));
            }
        }
        Ok(Self { tool, servers, shared, uploads, blobs: Blobs::new() })
    }

    /// Runs a target everywhere, in an order that rotates with its number. A benchmark passes
    /// a `pause`, in which the machine becomes idle before each run.
    pub async fn run(&mut self, target: usize, pause: Duration) -> Result<TargetOutcomes> {
        let variables = Variables::of_target(target);
        let root = self.input_root(&variables);
        let command = self.command(&variables);
        let action = reapi::Action {
            command_digest: Some(self.uploads.add(encode_message(&command))),
            input_root_digest: Some(root.clone()),
            salt: Uuid::new_v4().as_bytes().to_vec(),
            ..Default::default()
        };
        let action = self.uploads.add(encode_message(&action));
        let connections = self.upload().await?;
        let directory = ScratchDirectory::with_inputs(&root, &self.blobs)?;
        if !pause.is_zero() {
            directory.sync_file_system()?;
        }

        let mut outcomes = Vec::new();
        let places = connections.len() + 1;
        for turn in 0..places {
            tokio::time::sleep(pause).await;
            outcomes.push(match connections.get((target + turn) % places) {
                Some(server) => remote::run(server, &action).await,
                None => directory.run(&command),
            });
        }
        outcomes.rotate_right(target % places);
        let plain = outcomes.remove(connections.len()).context("in the plain directory")?;
        Ok(TargetOutcomes { plain, servers: outcomes })
    }

    fn input_root(&mut self, variables: &Variables) -> reapi::Digest {
        let mut root = Tree::with("_tmp", Entry::Directory(Tree::default()));
        for (path, tree) in &self.shared {
            root.insert(&variables.expand(path), Entry::Directory(tree.clone()));
        }
        for input in COMMON_INPUTS.iter().chain(self.tool.inputs) {
            if let Input::Source(path, text) = *input {
                let digest = self.uploads.add(variables.expand(text).into());
                root.insert(&variables.expand(path), Entry::File(digest));
            }
        }
        root.encode(&mut self.uploads).digest.clone()
    }

    fn command(&self, variables: &Variables) -> reapi::Command {
        let script = format!("{PREAMBLE}\n{}", variables.expand(self.tool.script));
        reapi::Command {
            arguments: match self.tool.script {
                PROGRAM => vec![PROGRAM.to_owned()],
                _ => vec!["/bin/sh".to_owned(), "-ec".to_owned(), script],
            },
            environment_variables: vec![reapi::command::EnvironmentVariable {
                name: "PATH".to_owned(),
                value: "/usr/bin:/bin".to_owned(),
            }],
            output_paths: vec![variables.expand("$OUT")],
            ..Default::default()
        }
    }

    /// Connects to each server, and uploads the new blobs.
    async fn upload(&mut self) -> Result<Vec<ServerSetup>> {
        let blobs = self.uploads.take();
        let mut connections = Vec::new();
        for address in &self.servers {
            let server = ServerSetup::new(GrpcClient::connect(address).await?, Seed::random());
            for chunk in blobs.chunks(DIGESTS_PER_REQUEST) {
                let stored = server.store_missing(chunk.to_vec()).await;
                stored.with_context(|| format!("uploading to {address}"))?;
            }
            connections.push(server);
        }
        self.blobs.extend(blobs.into_iter().map(|blob| (blob.digest.hash.clone(), blob)));
        Ok(connections)
    }
}

/// The placeholders of the table, with their values for one target.
struct Variables([(&'static str, String); 4]);

impl Variables {
    fn of_target(target: usize) -> Self {
        let package = format!("target{target}");
        let bin = format!("bazel-out/k8-fastbuild/bin/{package}");
        Self([
            ("$OUT", format!("{bin}/out")),
            ("$RUNFILES", format!("{bin}/test.runfiles")),
            ("$BIN", bin),
            ("$PKG", package),
        ])
    }

    fn expand(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }
}
