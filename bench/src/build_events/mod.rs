//! Measures what build events cost a fresh node on this machine: a very large build, a search among
//! many builds, and cache reads beside many streams.

pub(crate) mod generator;

use crate::{
    build_events::generator::{GeneratedBuild, publish_events},
    figures::Figures,
};
use anyhow::{Context, Result, ensure};
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use load::{
    build_headers::METADATA_HEADER,
    grpc_client::plain_endpoint,
    machine::listening_process,
    process_stats::peak_resident_bytes,
    rows::select_rows,
    single_measurement::{Server, measure},
};
use prost::Message;
use proto::reapi::{
    GetCapabilitiesRequest, RequestMetadata, capabilities_client::CapabilitiesClient,
};
use std::{
    fs,
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::oneshot,
};
use tonic::{
    Request,
    metadata::{BinaryMetadataValue, MetadataMap},
};

const CONSOLE_BYTES_PER_TARGET: u64 = 500;
const ROUNDS: u32 = 5;
const VIEWERS: u32 = 32;
const READ_TIME: Duration = Duration::from_secs(2);
/// Each of the concurrent streams sends an event this often.
const EVENT_INTERVAL: Duration = Duration::from_millis(100);
const PAGE_BYTES_MAX: u64 = 64 << 20;

/// The arguments of `reapi-load build-events`.
#[derive(Args)]
pub(crate) struct BuildEventOptions {
    /// The node, as HOST:PORT.
    node: String,
    /// Its `metrics.listen`.
    pages: String,
    /// Targets of the large build, which has 500 bytes of console output for each.
    #[arg(long, default_value_t = 100_000)]
    targets: u32,
    /// Builds to search among. Each has events and one call.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1..))]
    builds: u32,
    /// Concurrent streams beside the cache reads.
    #[arg(long, default_value_t = 200)]
    streams: u32,
}

pub(crate) async fn run(options: &BuildEventOptions) -> Result<()> {
    let mut figures = Figures::default();
    large_build(options, &mut figures).await.context("the large build")?;
    reads_beside_streams(options, &mut figures).await.context("reads beside streams")?;
    search(options, &mut figures).await.context("the search")?;
    print!("{}", figures.table());
    Ok(())
}

async fn large_build(options: &BuildEventOptions, figures: &mut Figures) -> Result<()> {
    let (pid, targets) = (listening_process::require(&options.node)?, options.targets);
    let console_bytes = u64::from(targets) * CONSOLE_BYTES_PER_TARGET;
    let build =
        GeneratedBuild { id: "large".to_owned(), targets, console_bytes, ..Default::default() };
    let channel = plain_endpoint(&options.node)?.connect().await?;
    fs::write(format!("/proc/{pid}/clear_refs"), "5").context("resetting the peak of memory")?;
    let (idle_bytes, started) = (peak_resident_bytes(pid)?, Instant::now());
    publish_events(channel, stream::iter(build.requests())).await?;
    let name = format!("{targets} targets and {} MB of log", console_bytes / 1_000_000);
    figures.add(&format!("{name}: ingestion, s"), started.elapsed().as_secs_f64());
    let add_memory = |figures: &mut Figures, when: &str| {
        let added = peak_resident_bytes(pid)?.saturating_sub(idle_bytes);
        figures.add(
            &format!("peak memory above the idle node, {when}, MiB"),
            added as f64 / f64::from(1 << 20),
        );
        anyhow::Ok(())
    };
    add_memory(figures, "ingestion")?;
    for _ in 0..ROUNDS {
        let millis = load_page(&options.pages, "/build/large", "//package_0:target_0").await?;
        figures.add("the page of that build, ms", millis);
    }
    add_memory(figures, "with indexing and pages")?;
    let view = |_| load_page(&options.pages, "/build/large", "//package_0:target_0");
    try_join_all((0..VIEWERS).map(view)).await?;
    add_memory(figures, &format!("with {VIEWERS} concurrent viewers"))
}

async fn search(options: &BuildEventOptions, figures: &mut Figures) -> Result<()> {
    let channel = plain_endpoint(&options.node)?.connect().await?;
    let builds = stream::iter(0..options.builds).map(async |number| {
        let build =
            GeneratedBuild { id: format!("small-{number}-"), targets: 10, ..Default::default() };
        let metadata =
            RequestMetadata { tool_invocation_id: build.id.clone(), ..Default::default() };
        let mut call = Request::new(GetCapabilitiesRequest::default());
        let metadata = BinaryMetadataValue::from_bytes(&metadata.encode_to_vec());
        call.metadata_mut().insert_bin(METADATA_HEADER, metadata);
        CapabilitiesClient::new(channel.clone()).get_capabilities(call).await?;
        publish_events(channel.clone(), stream::iter(build.requests())).await
    });
    let started = Instant::now();
    builds.buffer_unordered(16).try_for_each(async |_| Ok(())).await?;
    figures.add(
        "small builds stored per second",
        f64::from(options.builds) / started.elapsed().as_secs_f64(),
    );
    for round in 0..ROUNDS {
        let millis = load_page(&options.pages, "/builds", "/build/small-").await?;
        figures.add(&format!("list of {} builds, ms", options.builds), millis);
        let branch = format!("branch-small-{}-", options.builds / ROUNDS * round);
        let millis = load_page(
            &options.pages,
            &format!("/builds?search={branch}"),
            &format!("/build/{}", &branch[7..]),
        )
        .await?;
        figures.add(&format!("search among {} builds, ms", options.builds), millis);
    }
    Ok(())
}

async fn reads_beside_streams(options: &BuildEventOptions, figures: &mut Figures) -> Result<()> {
    let server = Server {
        endpoint: plain_endpoint(&options.node)?,
        headers: MetadataMap::new(),
        instance: String::new(),
        uploaded: Default::default(),
    };
    let row = select_rows(&["stream_read_4k".to_owned()])?.remove(0);
    let beside = format!("beside {} streams", options.streams);
    for round in 0..ROUNDS {
        let alone = measure(&server, &row, READ_TIME).await?.p99;
        let ((started, has_started), (stop, stopped)) = (oneshot::channel(), oneshot::channel());
        let (node, streams) = (options.node.clone(), options.streams);
        let publisher = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(publish_slowly(&node, (round, streams), started, stopped))
        });
        let _ = has_started.await;
        let loaded = measure(&server, &row, READ_TIME).await?.p99;
        drop::<oneshot::Sender<()>>(stop);
        publisher.join().ok().context("the publisher panicked")??;
        figures.add("p99 of 4 KiB reads, µs", alone.as_secs_f64() * 1e6);
        figures.add(&format!("p99 of 4 KiB reads {beside}, µs"), loaded.as_secs_f64() * 1e6);
        figures.add("their ratio", loaded.div_duration_f64(alone));
    }
    Ok(())
}

/// Keeps streams open, each on its own connection, until `stopped`.
async fn publish_slowly(
    node: &str,
    (round, streams): (u32, u32),
    started: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
) -> Result<()> {
    let (mut calls, stopped) = (Vec::new(), futures_util::FutureExt::shared(stopped));
    for number in 0..streams {
        let id = format!("slow-{round}-{number}");
        let build = GeneratedBuild {
            id,
            targets: 10_000,
            console_bytes: 10_000 * CONSOLE_BYTES_PER_TARGET,
            ..Default::default()
        };
        let requests = stream::iter(build.requests()).then(async |request| {
            tokio::time::sleep(EVENT_INTERVAL).await;
            request
        });
        let channel = plain_endpoint(node)?.connect().await?;
        calls.push(tokio::spawn(publish_events(channel, requests.take_until(stopped.clone()))));
        // Independent builds do not send at the same moment.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let _ = started.send(());
    for acknowledged in try_join_all(calls).await? {
        ensure!(acknowledged? > 0, "a stream got no acknowledgement");
    }
    Ok(())
}

/// Loads a page that must contain `expected`, and returns the time in milliseconds.
async fn load_page(address: &str, path: &str, expected: &str) -> Result<f64> {
    let (started, mut page) = (Instant::now(), String::new());
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    connection.take(PAGE_BYTES_MAX).read_to_string(&mut page).await?;
    let millis = started.elapsed().as_secs_f64() * 1e3;
    ensure!(page.replace("&#x2f;", "/").contains(expected), "{path} does not show {expected}");
    Ok(millis)
}
