//! A build that runs shell scripts through one node of a farm.

use anyhow::Result;
use bytes::Bytes;
use futures_util::future::try_join_all;
use proto::reapi;
use uuid::Uuid;

use crate::cluster::actions::{ActionRun, run_action};
use load::{
    grpc_client::GrpcClient,
    payload::{Blob, Seed},
    setup::{ServerSetup, encode_message},
};

/// A connection whose calls carry one invocation ID, as those of a Bazel build do.
pub(super) struct Build {
    pub setup: ServerSetup,
    /// The input root of its actions.
    pub inputs: reapi::Directory,
    /// The output paths of its actions.
    pub outputs: Vec<String>,
}

impl Build {
    pub(super) async fn connect(address: &str, seed: Seed) -> Result<Self> {
        let setup = ServerSetup::new(GrpcClient::connect(address).await?, seed);
        Ok(Self { setup, inputs: reapi::Directory::default(), outputs: Vec::new() })
    }

    /// Uploads a new action for each script, and returns the Execute requests.
    pub(super) async fn upload(
        &self,
        scripts: impl IntoIterator<Item = String>,
    ) -> Result<Vec<Bytes>> {
        self.upload_on(scripts.into_iter().map(|script| (script, None))).await
    }

    /// Like [`Self::upload`], with a platform for each script.
    pub(super) async fn upload_on(
        &self,
        scripts: impl IntoIterator<Item = (String, Option<reapi::Platform>)>,
    ) -> Result<Vec<Bytes>> {
        let root = Blob::whole(encode_message(&self.inputs));
        let (mut blobs, mut requests) = (vec![root.clone()], Vec::new());
        for (script, platform) in scripts {
            let command = Blob::whole(encode_message(&reapi::Command {
                arguments: vec!["/bin/sh".to_owned(), "-ec".to_owned(), script],
                output_paths: self.outputs.clone(),
                ..Default::default()
            }));
            let action = Blob::whole(encode_message(&reapi::Action {
                command_digest: Some(command.digest.clone()),
                input_root_digest: Some(root.digest.clone()),
                platform,
                salt: Uuid::new_v4().as_bytes().to_vec(),
                ..Default::default()
            }));
            requests.push(encode_message(&reapi::ExecuteRequest {
                action_digest: Some(action.digest.clone()),
                ..Default::default()
            }));
            blobs.extend([command, action]);
        }
        self.setup.store(blobs).await?;
        Ok(requests)
    }

    /// Sends all requests in their order, without waiting in between, and waits for the results.
    pub(super) async fn run_all(&self, requests: Vec<Bytes>) -> Result<Vec<ActionRun>> {
        let runs = requests.into_iter().map(|request| run_action(&self.setup.client, request));
        try_join_all(runs).await
    }
}
