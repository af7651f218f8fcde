//! Measures how long a server takes to store the outputs of an action, beside the minimum: to read
//! and hash each file and to hard-link it.

use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use prost::Message;
use proto::reapi;

use crate::cluster::actions::successful_result;
use load::{
    call::execute,
    grpc_client::{GrpcClient, RpcMethod},
    numbers::median,
    payload::{Blob, PayloadSequence, Seed, sha256},
    setup::{ServerSetup, encode_message, unique_key},
};

/// Small outputs, and the bytes of each.
const SMALL_OUTPUTS: (usize, usize) = (1_000, 1_024);
/// Size of the large output, in bytes.
const LARGE_LEN: usize = 64 << 20;
/// Bytes that the baseline reads at once.
const PIECE_LEN: usize = 256 << 10;
/// Writes those files into `out`, with random content.
const PROGRAM: &str = "mkdir out && head -c 67108864 /dev/urandom >out/large && \
                       head -c 1024000 /dev/urandom | split -a 3 -b 1024 - out/";

/// The arguments of `reapi-load outputs`.
#[derive(Args)]
pub(crate) struct OutputsOptions {
    /// HOST:PORT of a server that executes actions.
    server: String,
    /// A directory on the same file system as the server's store, for the baseline.
    #[arg(long, value_name = "DIR")]
    floor: PathBuf,
    /// Number of rounds; medians are printed.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
}

/// Measures and prints a Markdown table.
pub(crate) async fn run(options: &OutputsOptions) -> Result<()> {
    let seed = Seed::random();
    let client = GrpcClient::connect(&options.server).await?;
    let setup = ServerSetup::new(client, seed);
    let (mut baselines, mut server_times, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..u64::from(options.rounds) {
        let before =
            (round % 2 == 0).then(|| measure_baseline(&options.floor, seed, round)).transpose()?;
        let server_time = measure_server(&setup, round).await?;
        let floor = before.map_or_else(|| measure_baseline(&options.floor, seed, round), Ok)?;
        baselines.push(1e3 * floor.as_secs_f64());
        server_times.push(1e3 * server_time.as_secs_f64());
        ratios.push(server_time.as_secs_f64() / floor.as_secs_f64());
    }
    let (count, len) = SMALL_OUTPUTS;
    println!("| {count} outputs of {len} bytes, one of {LARGE_LEN} | median |\n|---|---:|");
    for (name, values) in [
        ("baseline (hash and link), ms", baselines),
        ("stored by the server, ms", server_times),
        ("ratio per round", ratios),
    ] {
        println!("| {name} | {:.2} |", median(values.into_iter()).unwrap_or_default());
    }
    Ok(())
}

/// Executes the action. Returns the time from the end of its program until its outputs were stored,
/// by the clock of the worker.
async fn measure_server(setup: &ServerSetup, round: u64) -> Result<Duration> {
    let command = Blob::whole(encode_message(&reapi::Command {
        arguments: ["/bin/sh", "-c", PROGRAM].map(str::to_owned).into(),
        output_paths: vec!["out".to_owned()],
        ..Default::default()
    }));
    let root = Blob::whole(encode_message(&reapi::Directory::default()));
    let action = Blob::whole(encode_message(&reapi::Action {
        command_digest: Some(command.digest.clone()),
        input_root_digest: Some(root.digest.clone()),
        do_not_cache: true,
        salt: unique_key(setup.seed, "outputs", round),
        ..Default::default()
    }));
    let request = encode_message(&reapi::ExecuteRequest {
        action_digest: Some(action.digest.clone()),
        skip_cache_lookup: true,
        ..Default::default()
    });
    setup.store(vec![command, root, action]).await.context("storing an action")?;
    let result = successful_result(execute(&setup.client, request).await?)?;
    let tree = result.output_directories.first().and_then(|one| one.tree_digest.clone());
    check_tree(setup, tree.context("no output directory")?).await?;
    let times = result.execution_metadata.unwrap_or_default();
    let at = |time: Option<prost_types::Timestamp>| {
        SystemTime::try_from(time.context("the action result has no timestamps")?)
            .context("a timestamp is missing")
    };
    let (completed_at, stored_at) =
        (at(times.execution_completed_timestamp)?, at(times.worker_completed_timestamp)?);
    stored_at.duration_since(completed_at).context("the clock went backwards")
}

async fn check_tree(setup: &ServerSetup, digest: reapi::Digest) -> Result<()> {
    let request = reapi::BatchReadBlobsRequest { digests: vec![digest], ..Default::default() };
    let reply = setup.client.unary(RpcMethod::BatchReadBlobs, encode_message(&request)).await?;
    let reply = reapi::BatchReadBlobsResponse::decode(reply)?;
    let tree = reply.responses.into_iter().next().context("no response")?.data;
    let files = reapi::Tree::decode(tree)?.root.unwrap_or_default().files;
    let large = |file: &&reapi::FileNode| {
        file.digest.as_ref().is_some_and(|digest| digest.size_bytes == LARGE_LEN as i64)
    };
    let large = files.iter().filter(large).count();
    ensure!(
        (files.len(), large) == (SMALL_OUTPUTS.0 + 1, 1),
        "{} files, {large} large",
        files.len()
    );
    Ok(())
}

/// The baseline: creates files of the same sizes, measures hashing and linking, and removes them.
fn measure_baseline(directory: &Path, seed: Seed, round: u64) -> Result<Duration> {
    let scratch = directory.join(format!("floor-{}", std::process::id()));
    fs::create_dir(&scratch).with_context(|| format!("creating {}", scratch.display()))?;
    let outcome = hash_and_link(&scratch, seed, round);
    fs::remove_dir_all(&scratch).with_context(|| format!("removing {}", scratch.display()))?;
    outcome
}

fn hash_and_link(scratch: &Path, seed: Seed, round: u64) -> Result<Duration> {
    let (count, len) = SMALL_OUTPUTS;
    let first = round * (count as u64 + 1);
    for at in 0..count as u64 {
        fs::write(
            scratch.join(at.to_string()),
            seed.bytes(PayloadSequence::Present, first + at, len),
        )?;
    }
    let large = seed.bytes(PayloadSequence::Present, first + count as u64, LARGE_LEN);
    fs::write(scratch.join(count.to_string()), large)?;
    let mut piece = vec![0; PIECE_LEN];
    let started = Instant::now();
    for at in 0..=count {
        let path = scratch.join(at.to_string());
        let (mut file, mut hash) = (File::open(&path)?, sha256());
        // Ends with the file.
        loop {
            let read = file.read(&mut piece)?;
            if read == 0 {
                break;
            }
            hash.update(&piece[..read]);
        }
        std::hint::black_box(hash.finish());
        fs::hard_link(&path, scratch.join(format!("{at}.kept")))?;
    }
    Ok(started.elapsed())
}
