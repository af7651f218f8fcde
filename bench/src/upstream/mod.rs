//! Measures a node with an upstream: reads through it beside reads from the upstream itself, and
//! its own hits while the upstream is down. Each figure has a ratio, because absolute times depend
//! on the machine.

pub(crate) mod baseline;
pub(crate) mod hits;
pub(crate) mod ratios;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use prost::Message;
use proto::{bytestream, reapi};
use tokio::time::sleep;

use crate::upstream::{
    baseline::HashThread,
    ratios::{Ratios, Side},
};
use load::{
    call::{ExpectedReply, RpcReply},
    grpc_client::{GrpcClient, RpcMethod},
    numbers::median,
    payload::{Blob, BlobGenerator, PayloadSequence, Seed, digest_from_hash, sha256},
    process_stats,
    setup::{ServerSetup, encode_message},
};

/// Length of a small blob, in bytes.
const SMALL_LEN: usize = 4096;
/// Small blobs in one request.
const SMALL_BATCH: u64 = 100;
/// Requests for small blobs in one round.
const SMALL_REQUESTS: u64 = 200;
/// Pause before the clocks are read.
const SETTLE_PAUSE: Duration = Duration::from_millis(200);
/// A server, and a second one that uses it as upstream.
#[derive(Args)]
pub(crate) struct UpstreamOptions {
    /// The upstream server, as HOST:PORT.
    back: String,
    /// The front server, which uses that upstream.
    front: String,
    /// Process ID of the upstream server, which is paused temporarily.
    #[arg(long, value_name = "PID")]
    back_pid: u32,
    /// Process ID of the front server.
    #[arg(long, value_name = "PID")]
    front_pid: u32,
    /// Rows to run: large, hashed, small, hits.
    #[arg(long, value_delimiter = ',', value_name = "ROW,…")]
    rows: Vec<String>,
    /// Number of rounds; each measures both servers.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Large blobs per round.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1000))]
    blobs: u64,
    /// Size of each large blob, in MiB.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    mib: u32,
    /// Duration of each hit measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Command (bash) that restarts the upstream server and prints its new process id. Without it
    /// the server is only stopped for `hits`, never killed.
    #[arg(long, value_name = "COMMAND", default_value = "")]
    restart: String,
    /// Directory on the front server's disk. If set, large blobs also go through a baseline loop
    /// that does the minimum work of a caching proxy.
    #[arg(long, value_name = "DIR")]
    floor: Option<PathBuf>,
    /// Seed of all payloads; random if absent.
    #[arg(long)]
    seed: Option<u64>,
}

struct ServerPair<'a> {
    options: &'a UpstreamOptions,
    back: ServerSetup,
    front: ServerSetup,
}

/// The times of one side in a round, one value for each request.
#[derive(Default)]
struct SideTimes {
    /// Time to the first byte, in microseconds.
    first: Vec<f64>,
    /// Time to the last byte, in microseconds.
    last_byte: Vec<f64>,
    /// CPU time of both servers, in microseconds.
    cpu: f64,
}

/// Measures all rows and prints their ratios.
pub(crate) async fn run(options: &UpstreamOptions) -> Result<()> {
    let seed = options.seed.map_or_else(Seed::random, Seed);
    let (back, front) = (&options.back, &options.front);
    let pair = ServerPair {
        options,
        back: connect_server(back, seed).await?,
        front: connect_server(front, seed).await?,
    };
    let is_selected =
        |name: &str| options.rows.is_empty() || options.rows.iter().any(|row| row == name);
    let mut ratios = Ratios::default();
    for (name, hashing) in [("large", false), ("hashed", true)] {
        for round in (0..u64::from(options.rounds)).take_while(|_| is_selected(name)) {
            pair.measure_large_blobs(&mut ratios, name, hashing, round).await?;
        }
    }
    for round in (0..u64::from(options.rounds)).take_while(|_| is_selected("small")) {
        pair.measure_small_blobs(&mut ratios, round).await?;
    }
    if is_selected("hits") {
        hits::measure(options, &pair.front, &mut ratios).await?;
    }
    println!("{}", ratios.table());
    Ok(())
}

async fn connect_server(address: &str, seed: Seed) -> Result<ServerSetup> {
    let client = GrpcClient::connect(address).await?;
    Ok(ServerSetup::new(client, seed))
}

/// The order of the sides, alternating by round so that neither always finds warm caches.
fn side_order(round: u64) -> [Side; 2] {
    if round.is_multiple_of(2) {
        [Side::Reference, Side::Measured]
    } else {
        [Side::Measured, Side::Reference]
    }
}

impl ServerPair<'_> {
    const fn server(&self, side: Side) -> &ServerSetup {
        match side {
            Side::Reference => &self.back,
            Side::Measured => &self.front,
        }
    }

    fn servers_cpu_time(&self) -> Result<Duration> {
        Ok(process_stats::process_tree_time(self.options.back_pid)?
            + process_stats::process_tree_time(self.options.front_pid)?)
    }

    /// Reads new large blobs, from the upstream and through the node in front. With `hashing` the
    /// client hashes them, as builds do.
    async fn measure_large_blobs(
        &self,
        ratios: &mut Ratios,
        name: &str,
        hashing: bool,
        round: u64,
    ) -> Result<()> {
        let len = self.options.mib as usize * (1 << 20);
        let source = BlobGenerator::new(
            self.back.seed,
            PayloadSequence::Fresh(len + usize::from(hashing)),
            len,
        );
        let count = self.options.blobs;
        let (mut digests, mut blobs) = (Vec::new(), Vec::new());
        for index in round * count..(round + 1) * count {
            let blob = source.blob(index);
            digests.push(blob.digest.clone());
            blobs.push(blob.clone());
            self.back.store(vec![blob]).await.context("storing the blobs to be read")?;
        }
        for side in side_order(round) {
            sleep(SETTLE_PAUSE).await;
            let mut times = SideTimes::default();
            let before = self.servers_cpu_time()?;
            for digest in &digests {
                let (first, last_byte) = read_large(self.server(side), digest, hashing).await?;
                times.first.push(micros(first));
                times.last_byte.push(micros(last_byte));
            }
            sleep(SETTLE_PAUSE).await;
            times.cpu = micros(self.servers_cpu_time()?.saturating_sub(before));
            let last_byte = median(times.last_byte.iter().copied()).context("no blobs")?;
            let first = median(times.first.into_iter()).context("no blobs")?;
            ratios.add(format!("{name}: first byte, µs"), side, first);
            ratios.add(format!("{name}: MB/s"), side, len as f64 / last_byte);
            if side == Side::Reference {
                self.measure_baselines(ratios, (name, hashing), &blobs, len as f64 / last_byte)?;
            }
            let gigabytes = len as f64 * count as f64 / 1e9;
            ratios.add(format!("{name}: servers' CPU, s/GB"), side, times.cpu / 1e6 / gigabytes);
        }
        Ok(())
    }

    /// The same blobs through the baseline loops, beside the throughput of the upstream.
    fn measure_baselines(
        &self,
        ratios: &mut Ratios,
        (name, hashing): (&str, bool),
        blobs: &[Blob],
        reference: f64,
    ) -> Result<()> {
        let Some(directory) = &self.options.floor else { return Ok(()) };
        for (hashed, how) in
            [(HashThread::RelayThread, "one thread"), (HashThread::OwnThread, "two threads")]
        {
            let mut rates = Vec::new();
            for blob in blobs {
                let last_byte = baseline::run_baseline(blob, directory, hashed, hashing)?;
                let len: usize = blob.pieces.iter().map(Bytes::len).sum();
                rates.push(len as f64 / micros(last_byte));
            }
            let rate = median(rates.into_iter()).context("no blobs")?;
            let line = format!("{name}: a bare loop of {how}, MB/s");
            ratios.add(line.clone(), Side::Reference, reference);
            ratios.add(line, Side::Measured, rate);
        }
        Ok(())
    }

    /// Reads new small blobs, a hundred in each request.
    async fn measure_small_blobs(&self, ratios: &mut Ratios, round: u64) -> Result<()> {
        let source =
            BlobGenerator::new(self.back.seed, PayloadSequence::Fresh(SMALL_LEN), SMALL_LEN);
        let count = SMALL_BATCH * SMALL_REQUESTS;
        let blobs: Vec<_> =
            (round * count..(round + 1) * count).map(|index| source.blob(index)).collect();
        let digests: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
        self.back.store(blobs).await.context("storing the blobs to be read")?;
        let expect = ExpectedReply::Blobs { count: SMALL_BATCH as usize, len: SMALL_LEN };
        for side in side_order(round) {
            sleep(SETTLE_PAUSE).await;
            let mut times = SideTimes::default();
            let before = self.servers_cpu_time()?;
            for digests in digests.chunks(SMALL_BATCH as usize) {
                let message = batch_read_request(digests.to_vec());
                let started = Instant::now();
                let client = &self.server(side).client;
                let reply = client.unary(RpcMethod::BatchReadBlobs, message).await?;
                times.last_byte.push(micros(started.elapsed()));
                expect.check(RpcReply::Message(reply), true)?;
            }
            sleep(SETTLE_PAUSE).await;
            times.cpu = micros(self.servers_cpu_time()?.saturating_sub(before));
            let last_byte = median(times.last_byte.into_iter()).context("no blobs")?;
            ratios.add("small: 100 × 4 KiB, µs".to_owned(), side, last_byte);
            ratios.add("small: servers' CPU, µs/blob".to_owned(), side, times.cpu / count as f64);
        }
        Ok(())
    }
}

/// Reads a blob; returns the times to the first and the last byte.
async fn read_large(
    from: &ServerSetup,
    digest: &reapi::Digest,
    hashing: bool,
) -> Result<(Duration, Duration)> {
    let message = from.read_request(digest);
    let started = Instant::now();
    let mut stream = from.client.download(RpcMethod::Read, message).await?;
    let (mut first, mut len, mut hash) = (None, 0, sha256());
    // Ends with the server's stream.
    while let Some(message) = stream.next().await? {
        let piece: Bytes = bytestream::ReadResponse::decode(message)?.data;
        first.get_or_insert_with(|| started.elapsed());
        len += piece.len();
        if hashing {
            hash.update(&piece);
        }
    }
    let last_byte = started.elapsed();
    ensure!(i64::try_from(len) == Ok(digest.size_bytes), "Read returned {len} bytes");
    ensure!(!hashing || digest_from_hash(hash, len) == *digest, "Read returned wrong bytes");
    Ok((first.context("Read returned no data")?, last_byte))
}

fn batch_read_request(digests: Vec<reapi::Digest>) -> Bytes {
    encode_message(&reapi::BatchReadBlobsRequest { digests, ..Default::default() })
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
