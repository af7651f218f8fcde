//! Measures what a cache that several servers have in common costs beside that of one server: the
//! CPU time of all its servers together, for the same requests.
//!
//! 1. Write new blobs through the first server, and wait until all servers rest, because copies
//!    count too.
//! 2. Ask other servers which blobs are missing.
//! 3. Read each blob once through a server that lacks it, where there is one.
//! 4. Look up results through other servers.
//!
//! Which server has a blob itself is asked as a node of ringforge asks another one. A server that
//! does not know this counts as having all of them.

use std::{
    collections::HashSet,
    fmt::Write as _,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures_util::{StreamExt, future::try_join_all, stream};
use prost::Message;
use proto::reapi;
use tokio::time::sleep;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::{cluster::wait_for_members, figures::Figures, node_cpu::process_time};
use load::{
    call::{ExpectedReply, RpcCall, RpcReply},
    grpc_client::{GrpcClient, RpcMethod, plain_endpoint},
    machine::listening_process,
    numbers::{median, three_digits},
    payload::{Blob, BlobGenerator, PayloadSequence, Seed, digest_of},
    rows::{LARGE_LEN, SMALL_LEN},
    setup::{ServerSetup, encode_message, result_key},
};

/// Servers that have just met bring each other what they have within this time.
const MEETING_PAUSE: Duration = Duration::from_secs(3);
/// Servers rest when they use no more than [`REST_CPU_MAX`] each in this time.
const REST_INTERVAL: Duration = Duration::from_millis(200);
const REST_CPU_MAX: Duration = Duration::from_millis(10);
/// Timeout until servers rest.
const REST_TIMEOUT: Duration = Duration::from_secs(60);
/// No round begins that would end later, judged by those before it.
const ROUNDS_TIME_MAX: Duration = Duration::from_secs(140);
/// Small requests in flight.
const IN_FLIGHT: usize = 32;
/// FindMissingBlobs of each kind in a round. Fewer would cost no more than servers that rest.
const QUESTIONS: usize = 100;
/// Results in a round.
const RESULTS: u64 = 500;
/// The rows of lookups, with the outputs of each result.
const LOOKUP_ROWS: [(&str, usize); 2] =
    [("action cache lookup, µs", 1), ("the same with 20 outputs, µs", 20)];

/// Clusters of servers whose processes run on this machine.
#[derive(Args)]
pub(crate) struct SharedCacheOptions {
    /// Clusters, each as HOST:PORT,HOST:PORT,… The others are compared with the first one.
    #[arg(required = true, value_name = "CLUSTER")]
    clusters: Vec<String>,
    /// Number of rounds, limited to 140 seconds in total; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Small blobs per round; also the size of each FindMissingBlobs request.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    small: u64,
    /// Large blobs per round.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=1000))]
    large: u64,
    /// Action cache lookups per round.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    lookups: u64,
    /// Seed of all payloads; random if absent.
    #[arg(long)]
    seed: Option<u64>,
}

/// One server of a cluster.
struct CacheServer {
    setup: ServerSetup,
    /// Asks for what this server has itself.
    as_node: GrpcClient,
}

/// A cluster, and what was measured there.
struct CacheCluster {
    servers: Vec<CacheServer>,
    pids: Vec<u32>,
    /// The CPU time of all servers when they rested last.
    cpu_time: Duration,
    figures: Figures,
}

/// The row of a table, and how a cost in seconds for each item is shown there.
type RowUnit = (&'static str, f64);

/// Measures all clusters in turn, round after round, and prints a table.
pub(crate) async fn run(options: &SharedCacheOptions) -> Result<()> {
    let seed = options.seed.map_or_else(Seed::random, Seed);
    let mut clusters = Vec::new();
    for addresses in &options.clusters {
        clusters.push(CacheCluster::connect(addresses, seed).await?);
    }
    sleep(MEETING_PAUSE).await;
    let small = BlobGenerator::new(seed, PayloadSequence::Fresh(SMALL_LEN), SMALL_LEN);
    let large = BlobGenerator::new(seed, PayloadSequence::Fresh(LARGE_LEN), LARGE_LEN);
    let started = Instant::now();
    for round in 0..u64::from(options.rounds) {
        let spent = started.elapsed().as_secs_f64();
        if round > 0 && spent + spent / round as f64 > ROUNDS_TIME_MAX.as_secs_f64() {
            eprintln!("the time limit allows only {round} rounds");
            break;
        }
        let blobs = |of: &BlobGenerator, count: u64| -> Vec<Blob> {
            (round * count..(round + 1) * count).map(|index| of.blob(index)).collect()
        };
        let (small, large) = (blobs(&small, options.small), blobs(&large, options.large));
        for cluster in &mut clusters {
            eprintln!("round {}: {}", round + 1, cluster.name());
            cluster.measure_blobs(round, &small, &large).await?;
            for row in LOOKUP_ROWS {
                cluster.look_up_results(round, &small, options.lookups as usize, row).await?;
            }
        }
    }
    let columns = clusters.iter().map(|cluster| (cluster.name(), &cluster.figures));
    println!("{}", table(&columns.collect::<Vec<_>>()));
    Ok(())
}

impl CacheCluster {
    async fn connect(addresses: &str, seed: Seed) -> Result<Self> {
        let (mut servers, mut pids) = (Vec::new(), Vec::new());
        for address in addresses.split(',') {
            let mut headers = MetadataMap::new();
            headers.insert("ringforge-peer", MetadataValue::from_static("v1 reapi-load 0 -"));
            let endpoint = plain_endpoint(address)?;
            let as_node =
                GrpcClient::connect_with_headers(&endpoint, headers, Default::default()).await?;
            let setup = ServerSetup::new(GrpcClient::connect(address).await?, seed);
            servers.push(CacheServer { setup, as_node });
            pids.push(listening_process::require(address)?);
        }
        if servers.len() > 1 {
            let clients = servers.iter().map(|server| server.setup.client.clone());
            wait_for_members(&clients.collect::<Vec<_>>(), servers.len()).await?;
        }
        Ok(Self { servers, pids, cpu_time: Duration::ZERO, figures: Figures::default() })
    }

    fn name(&self) -> String {
        match self.servers.len() {
            1 => "1 node".to_owned(),
            count => format!("{count} nodes"),
        }
    }

    /// A client of a server that is not the first one, if there are others: of each in turn.
    fn other_client(&self, number: usize) -> &GrpcClient {
        let others = self.servers.len() - 1;
        &self.servers[if others == 0 { 0 } else { 1 + number % others }].setup.client
    }

    async fn measure_blobs(&mut self, round: u64, small: &[Blob], large: &[Blob]) -> Result<()> {
        let gigabytes = LARGE_LEN as f64 / 1e9;
        self.write(small, ("write 4 KiB, µs", 1e6)).await?;
        self.find_missing(round, small).await?;
        self.read(small, IN_FLIGHT, ("read 4 KiB, µs", 1e6)).await?;
        self.write(large, ("write 32 MiB, s/GB", 1.0 / gigabytes)).await?;
        self.read(large, 1, ("read 32 MiB, s/GB", 1.0 / gigabytes)).await
    }

    /// The CPU time of the servers' processes, without their children. The ticks of /proc would be
    /// a tenth of some rows.
    fn read_cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|&pid| process_time(pid)).sum()
    }

    /// Waits until all servers rest.
    async fn rest(&mut self) -> Result<()> {
        let started = Instant::now();
        loop {
            let before = self.read_cpu_time()?;
            sleep(REST_INTERVAL).await;
            self.cpu_time = self.read_cpu_time()?;
            let used = self.cpu_time.saturating_sub(before);
            if used <= REST_CPU_MAX * self.pids.len() as u32 {
                return Ok(());
            }
            ensure!(started.elapsed() < REST_TIMEOUT, "the servers did not become idle");
        }
    }

    /// Waits until the servers rest, and notes what `count` items have cost since they did before.
    async fn add_cost(&mut self, (row, unit): RowUnit, count: usize) -> Result<()> {
        let before = self.cpu_time;
        self.rest().await?;
        let cost = self.cpu_time.saturating_sub(before).as_secs_f64();
        self.figures.add(row, cost * unit / count as f64);
        Ok(())
    }

    async fn write(&mut self, blobs: &[Blob], row: RowUnit) -> Result<()> {
        self.rest().await?;
        self.servers[0].setup.store(blobs.to_vec()).await.context(row.0)?;
        self.add_cost(row, blobs.len()).await
    }

    /// Asks for these blobs, which are all there, and for as many that nobody has.
    async fn find_missing(&mut self, round: u64, blobs: &[Blob]) -> Result<()> {
        let present: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
        let count = blobs.len() as u64;
        let absent = round * count..(round + 1) * count;
        let absent: Vec<_> = absent.map(|index| digest_of(&index.to_le_bytes())).collect();
        for (row, digests, missing) in [
            ("FindMissingBlobs, all present, µs/digest", present, 0),
            ("FindMissingBlobs, all absent, µs/digest", absent, blobs.len()),
        ] {
            for number in 0..QUESTIONS {
                let found = ask_missing(self.other_client(number), &digests).await?.len();
                ensure!(found == missing, "{row}: {found} are missing");
            }
            self.add_cost((row, 1e6), QUESTIONS * digests.len()).await?;
        }
        Ok(())
    }

    /// Reads each blob that one of the servers lacks; all blobs where no server lacks any.
    async fn read(&mut self, blobs: &[Blob], in_flight: usize, row: RowUnit) -> Result<()> {
        let digests: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
        let questions = self.servers.iter().map(|server| ask_missing(&server.as_node, &digests));
        let missing: Vec<HashSet<String>> = try_join_all(questions).await?;
        self.rest().await?;
        let mut reads = Vec::new();
        for (number, digest) in digests.iter().enumerate() {
            let servers = self.servers.iter().zip(&missing);
            let lacking = servers.filter(|(_, missing)| missing.contains(&digest.hash));
            let lacking: Vec<_> = lacking.map(|(server, _)| &server.setup.client).collect();
            if !lacking.is_empty() {
                reads.push((lacking[number % lacking.len()], digest));
            }
        }
        if reads.is_empty() {
            let local = digests.iter().enumerate();
            reads = local.map(|(number, digest)| (self.other_client(number), digest)).collect();
        }
        let count = reads.len();
        let setup = &self.servers[0].setup;
        let reads = reads.into_iter().map(|(client, digest)| async move {
            let reply = RpcCall::Read(setup.read_request(digest)).run(client, false).await?;
            ExpectedReply::Stream(digest.clone()).check(reply, false)
        });
        run_all(reads, in_flight).await.context(row.0)?;
        self.add_cost(row, count).await
    }

    async fn look_up_results(
        &mut self,
        round: u64,
        blobs: &[Blob],
        count: usize,
        (row, output_count): (&'static str, usize),
    ) -> Result<()> {
        let first = &self.servers[0].setup;
        let mut requests = Vec::new();
        let mut digests = blobs.iter().map(|blob| blob.digest.clone()).cycle();
        for number in round * RESULTS..(round + 1) * RESULTS {
            let key = result_key(first.seed, row, number);
            let outputs: Vec<_> = digests.by_ref().take(output_count).collect();
            first.store_result(&key, &outputs).await?;
            requests.push(encode_message(&reapi::GetActionResultRequest {
                action_digest: Some(key),
                ..Default::default()
            }));
        }
        self.rest().await?;
        let lookups = (0..count).map(|number| {
            let client = self.other_client(number);
            // So that each server is asked for all of them.
            let request = requests[number / self.servers.len() % requests.len()].clone();
            async move {
                let reply = client.unary(RpcMethod::GetActionResult, request).await?;
                ExpectedReply::Outputs(output_count).check(RpcReply::Message(reply), false)
            }
        });
        run_all(lookups, IN_FLIGHT).await.context("looking up results")?;
        self.add_cost((row, 1e6), count).await
    }
}

/// Makes calls, as many as `in_flight` at a time, until one fails.
async fn run_all(
    calls: impl Iterator<Item = impl Future<Output = Result<u64>>>,
    in_flight: usize,
) -> Result<()> {
    let mut calls = stream::iter(calls).buffer_unordered(in_flight);
    while let Some(done) = calls.next().await {
        done?;
    }
    Ok(())
}

/// The hashes of the blobs that a server calls missing.
async fn ask_missing(client: &GrpcClient, digests: &[reapi::Digest]) -> Result<HashSet<String>> {
    let request =
        reapi::FindMissingBlobsRequest { blob_digests: digests.to_vec(), ..Default::default() };
    let reply = client.unary(RpcMethod::FindMissingBlobs, encode_message(&request)).await?;
    let missing = reapi::FindMissingBlobsResponse::decode(reply)?.missing_blob_digests;
    Ok(missing.into_iter().map(|digest| digest.hash).collect())
}

/// The medians: a column for each cluster, with the ratio to the first one.
fn table(columns: &[(String, &Figures)]) -> String {
    let names: Vec<&str> = columns.iter().map(|(name, _)| name.as_str()).collect();
    let mut out = format!("| CPU time of all nodes | {} |\n|---|", names.join(" | "));
    out.push_str(&"---:|".repeat(names.len()));
    let rows = columns.first().map_or(0, |(_, figures)| figures.0.len());
    for row in 0..rows {
        let costs = columns.iter().map(|(_, figures)| {
            let values = figures.0.get(row).map_or(&[][..], |(_, values)| values.as_slice());
            median(values.iter().copied()).unwrap_or_default()
        });
        let costs: Vec<f64> = costs.collect();
        // Writing to a string can't fail.
        let _ = write!(out, "\n| {} | {} |", columns[0].1.0[row].0, three_digits(costs[0]));
        for cost in &costs[1..] {
            let _ = write!(out, " {}, {:.1} × |", three_digits(*cost), cost / costs[0]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_compares_medians_with_those_of_the_first_cluster() {
        let figures = |values: [f64; 3]| {
            let mut figures = Figures::default();
            values.into_iter().for_each(|value| figures.add("read, µs", value));
            figures
        };
        let (one, three) = (figures([9.0, 10.0, 99.0]), figures([25.0, 24.0, 26.0]));
        let table = table(&[("1 node".to_owned(), &one), ("3 nodes".to_owned(), &three)]);
        let expected = "| CPU time of all nodes | 1 node | 3 nodes |\n|---|---:|---:|\n\
            | read, µs | 10.0 | 25.0, 2.5 × |";
        assert_eq!(table, expected);
    }
}
