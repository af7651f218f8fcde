//! Executes an uploaded action on a server, and reads its result.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use prost::Message;
use proto::{bytestream, reapi};

use super::outcome::{Output, Outputs, ToolOutcome};
use crate::cluster::actions::executed_response;
use load::{
    call::execute,
    grpc_client::RpcMethod,
    payload::digest_of,
    setup::{ServerSetup, encode_message},
};

const ACTION_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(server: &ServerSetup, action: &reapi::Digest) -> Result<ToolOutcome> {
    let request = encode_message(&reapi::ExecuteRequest {
        action_digest: Some(action.clone()),
        ..Default::default()
    });
    let started = Instant::now();
    let operation = tokio::time::timeout(ACTION_TIMEOUT, execute(&server.client, request)).await;
    let wall_time = started.elapsed();
    let response = executed_response(operation.context("the action did not finish")??)?;
    let result = response.result.context("Execute returned no action result")?;

    let mut outputs = Outputs::new();
    for reapi::OutputFile { path, digest, is_executable, .. } in result.output_files {
        outputs.insert(path, Output::File { digest, is_executable });
    }
    for link in result.output_symlinks {
        outputs.insert(link.path, Output::Symlink(link.target));
    }
    for directory in result.output_directories {
        let tree = read_blob(server, &[], directory.tree_digest).await?;
        add_tree(directory.path, &reapi::Tree::decode(tree.as_slice())?, &mut outputs)?;
    }
    Ok(ToolOutcome {
        exit_code: result.exit_code,
        stdout: read_blob(server, &result.stdout_raw, result.stdout_digest).await?,
        stderr: read_blob(server, &result.stderr_raw, result.stderr_digest).await?,
        outputs,
        wall_time,
        message: response.message,
    })
}

/// Downloads a blob, unless the server has inlined it.
async fn read_blob(
    server: &ServerSetup,
    inlined: &[u8],
    digest: Option<reapi::Digest>,
) -> Result<Vec<u8>> {
    let mut content = inlined.to_vec();
    if let Some(digest) = digest.filter(|digest| inlined.is_empty() && digest.size_bytes > 0) {
        let mut stream =
            server.client.download(RpcMethod::Read, server.read_request(&digest)).await?;
        while let Some(message) = stream.next().await? {
            content.extend_from_slice(&bytestream::ReadResponse::decode(message)?.data);
        }
    }
    Ok(content)
}

fn add_tree(path: String, tree: &reapi::Tree, outputs: &mut Outputs) -> Result<()> {
    let children: HashMap<_, _> =
        tree.children.iter().map(|child| (digest_of(&encode_message(child)).hash, child)).collect();
    let mut pending = vec![(path, tree.root.as_ref())];
    while let Some((path, directory)) = pending.pop() {
        let directory = directory.with_context(|| format!("the output tree lacks {path}"))?;
        for reapi::FileNode { name, digest, is_executable, .. } in directory.files.iter().cloned() {
            outputs.insert(format!("{path}/{name}"), Output::File { digest, is_executable });
        }
        for link in &directory.symlinks {
            outputs.insert(format!("{path}/{}", link.name), Output::Symlink(link.target.clone()));
        }
        for node in &directory.directories {
            let child = node.digest.as_ref().and_then(|digest| children.get(&digest.hash));
            pending.push((format!("{path}/{}", node.name), child.copied()));
        }
        outputs.insert(path, Output::Directory);
    }
    Ok(())
}
