//! Measures how a cluster makes up for a lost node, and what its clients notice meanwhile:
//!
//! 1. Write blobs through the last server, and wait until they have their copies.
//! 2. Read some of them through the first server, one after the other.
//! 3. Kill the last server, and read on until the others have nothing left to copy.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use proto::node::CacheState;

use crate::{
    cluster::{members, wait_for_members},
    figures::Figures,
    sequential_reader::SequentialReader,
    upstream::hits::send_signal,
};
use load::{
    grpc_client::GrpcClient,
    machine::listening_process,
    operations::RequestSupply,
    payload::{BlobGenerator, PayloadSequence, Seed},
    request_loop::LoopResult,
    rows::{OperationKind, Row, SMALL_LEN},
    setup::ServerSetup,
};

/// Blobs that are read again and again.
const READ: OperationKind = OperationKind::StreamRead { len: SMALL_LEN, blobs: 1_000 };
/// Blobs that are in memory together while they are written.
const WRITTEN_TOGETHER: u64 = 1_000;
/// How long reads are measured before the loss. Nodes tell what they have to copy well within it.
const READ_TIME: Duration = Duration::from_secs(5);
/// Timeout until nothing is left to copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(300);

/// The arguments of `reapi-load lost-node`.
#[derive(Args)]
pub(crate) struct LostNodeOptions {
    /// All nodes, as HOST:PORT on this machine. The last one is killed.
    #[arg(required = true, num_args = 3.., value_name = "SERVER")]
    servers: Vec<String>,
    /// Blobs of 4 KiB in the cluster.
    #[arg(long, default_value_t = 150_000)]
    blobs: u64,
}

/// Measures and prints a Markdown table.
pub(crate) async fn run(options: &LostNodeOptions) -> Result<()> {
    let clients = try_join_all(options.servers.iter().map(|one| GrpcClient::connect(one))).await?;
    let (lost, others) = clients.split_last().context("no servers")?;
    let pid = listening_process::require(&options.servers[others.len()])?;
    wait_for_members(&clients, clients.len()).await?;
    let setup = ServerSetup::new(lost.clone(), Seed::random());
    let blobs = BlobGenerator::new(setup.seed, PayloadSequence::Fresh(SMALL_LEN), SMALL_LEN);
    for first in (0..options.blobs).step_by(WRITTEN_TOGETHER as usize) {
        let numbers = first..options.blobs.min(first + WRITTEN_TOGETHER);
        setup.store(numbers.map(|number| blobs.blob(number)).collect()).await?;
    }
    let supply = RequestSupply::prepare(Row::unlisted(READ, 1), setup).await?;
    let mut reader = SequentialReader { client: others[0].clone(), supply };
    let is_copied = |caches: &[CacheState]| caches.iter().all(has_nothing_to_copy);
    reader.read(READ_TIME, async || Ok(false)).await?;
    reader.read(COPY_TIMEOUT, async || Ok(is_copied(&caches_of(&clients).await?))).await?;
    let before = reader.read(READ_TIME, async || Ok(false)).await?;
    let bytes_before = stored_bytes(&caches_of(others).await?);

    let (killed, began) = (Instant::now(), Cell::new(None));
    send_signal(pid, "-KILL")?;
    let is_made_up_for = async || {
        let is_copied = is_copied(&caches_of(others).await?);
        began.set(began.get().or_else(|| (!is_copied).then(Instant::now)));
        Ok(is_copied && began.get().is_some())
    };
    let meanwhile = reader.read(COPY_TIMEOUT, is_made_up_for).await?;
    ensure!(meanwhile.wall < COPY_TIMEOUT, "rebalancing did not start or did not finish");
    let seconds = began.get().context("nothing was replicated")?.elapsed().as_secs_f64();
    let copied = stored_bytes(&caches_of(others).await?).saturating_sub(bytes_before) as f64;

    let p99 = |reads: &LoopResult| reads.latency.value_at_quantile(0.99) as f64 / 1e3;
    let mut figures = Figures::default();
    figures.add("from node loss to full replication, s", killed.elapsed().as_secs_f64());
    figures.add("replicated, MB", copied / 1e6);
    figures.add("replicated per node, MB/s", copied / 1e6 / seconds / others.len() as f64);
    figures.add("p99 of reads before, µs", p99(&before));
    figures.add("p99 of reads during rebalancing, µs", p99(&meanwhile));
    println!("{}", figures.table());
    Ok(())
}

/// What each node says of its own cache.
async fn caches_of(clients: &[GrpcClient]) -> Result<Vec<CacheState>> {
    let own_cache = async |client| {
        let own = members(client).await?.into_iter().next();
        own.and_then(|own| own.state?.cache).context("a node does not share its cache")
    };
    try_join_all(clients.iter().map(own_cache)).await
}

const fn has_nothing_to_copy(cache: &CacheState) -> bool {
    cache.uncopied == 0 && !cache.moving
}

fn stored_bytes(caches: &[CacheState]) -> u64 {
    caches.iter().map(|cache| cache.bytes).sum()
}
