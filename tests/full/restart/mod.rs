//! Tests of starts, stops, kills, power failures and damage: acknowledged data survives, a stopping
//! node drains, and a start that cannot work fails with one line.

mod damage;
mod data_directory;
mod direct_reads;
mod disks;
mod drain;
mod input_cache;
mod io_backends;
mod kill;
mod kill_loop;
mod power_failure;
mod processes;
mod shards;
mod startup_errors;
mod without_sandbox;

use bytes::Bytes;
use proto::reapi::{ActionResult, Digest, OutputFile};
use ringforge_tests::client::{Client, get_request};
use tonic::Status;

/// A blob that repeats its name up to `size`.
fn blob(name: &str, size: usize) -> Bytes {
    let line = format!("{name}\n");
    line.bytes().cycle().take(size.max(line.len())).collect::<Vec<u8>>().into()
}

/// Stores an action result with this output.
async fn set_output(client: &Client, action: &Digest, output: &Digest) -> Result<(), Status> {
    let file = OutputFile { path: "o".into(), digest: Some(output.clone()), ..Default::default() };
    let result = ActionResult { output_files: vec![file], ..Default::default() };
    client.update_result("", action, result).await
}

/// The digest of the output in an action result.
async fn output_of(client: &Client, action: &Digest) -> Result<Digest, Status> {
    let request = get_request(action.clone());
    let result = client.action_cache.clone().get_action_result(request).await?.into_inner();
    Ok(result.output_files[0].digest.clone().unwrap())
}

/// [`ringforge_tests::eventually`], for a condition that is not awaited.
async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    ringforge_tests::eventually(what, async || condition()).await;
}
