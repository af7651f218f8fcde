//! Sends the requests of a row. In a closed loop each stream sends a request, waits, checks the
//! reply and sends the next one; only the wait is measured. At a fixed rate a free stream takes the
//! next request when it is due. The first wrong reply ends the loop.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, stream::FuturesUnordered};
use hdrhistogram::Histogram;
use tokio::time::sleep;

use crate::{
    arrivals::{ArrivalRate, PreciseTimer},
    grpc_client::GrpcClient,
    operations::{PreparedRequest, RequestSupply},
};

/// Significant decimal digits of a latency.
const LATENCY_DIGITS: u8 = 3;

/// A loop ends at whichever limit comes first.
#[derive(Debug, Clone, Copy)]
pub struct LoopLimit {
    pub time: Duration,
    pub ops: u64,
}

/// How the streams of a loop send requests.
#[derive(Debug, Clone, Copy)]
pub struct LoopOptions {
    /// Streams on each connection.
    pub streams: u32,
    /// Pause between a reply and the next request of its stream.
    pub pause: Duration,
    /// Requests are due at this rate; without it, streams never wait.
    pub rate: Option<ArrivalRate>,
    /// The content of one in this many replies is hashed, always that of the first.
    pub verify_every: u64,
}

impl LoopOptions {
    /// A closed loop without pauses.
    pub const fn closed(streams: u32, verify_every: u64) -> Self {
        Self { streams, pause: Duration::ZERO, rate: None, verify_every }
    }
}

/// The result of a loop.
pub struct LoopResult {
    pub ops: u64,
    /// Payload read and written, in bytes.
    pub bytes: u64,
    /// From the first request to the last reply.
    pub wall: Duration,
    /// Latencies in nanoseconds.
    pub latency: Histogram<u64>,
}

impl LoopResult {
    /// No request yet.
    pub fn empty() -> Result<Self> {
        let latency = Histogram::new(LATENCY_DIGITS).context("a histogram")?;
        Ok(Self { ops: 0, bytes: 0, wall: Duration::ZERO, latency })
    }

    /// Adds the result of a loop that ran after this one.
    pub fn add(&mut self, later: &Self) -> Result<()> {
        self.ops += later.ops;
        self.bytes += later.bytes;
        self.wall += later.wall;
        self.latency.add(&later.latency).context("adding latencies")
    }
}

struct LoopState<'a> {
    supply: &'a mut RequestSupply,
    limit: LoopLimit,
    rate: Option<ArrivalRate>,
    started: Instant,
    started_requests: u64,
    result: LoopResult,
}

impl LoopState<'_> {
    /// The next request, with its number and when it is due.
    fn next_request(&mut self) -> Option<(u64, Option<Instant>, Rc<PreparedRequest>)> {
        let number = self.started_requests;
        let due = self.rate.map(|rate| rate.due(number));
        let time = self.started.elapsed().max(due.unwrap_or_default());
        // On a busy machine, a short time limit can pass before the first request.
        if number >= self.limit.ops || number > 0 && time >= self.limit.time {
            return None;
        }
        let request = self.supply.next_request()?;
        self.started_requests += 1;
        Some((number, due.map(|due| self.started + due), request))
    }

    fn record(&mut self, duration: Duration, bytes: u64) -> Result<()> {
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.result.latency.record(nanoseconds).context("counting a latency")?;
        self.result.ops += 1;
        self.result.bytes += bytes;
        Ok(())
    }
}

/// Runs requests on all `clients` until `limit`.
pub async fn run_requests(
    clients: &[GrpcClient],
    options: LoopOptions,
    limit: LoopLimit,
    supply: &mut RequestSupply,
) -> Result<LoopResult> {
    let result = LoopResult::empty()?;
    let started = Instant::now();
    let rate = options.rate;
    let state = LoopState { supply, limit, rate, started, started_requests: 0, result };
    let shared = RefCell::new(state);
    let streams = clients.iter().flat_map(|client| (0..options.streams).map(move |_| client));
    // Polls only the streams that have something to do.
    let mut streams: FuturesUnordered<_> =
        streams.map(|client| run_stream(client, &shared, options)).collect();
    while let Some(ended) = streams.next().await {
        ended?;
    }
    drop(streams);
    let mut result = shared.into_inner().result;
    result.wall = started.elapsed();
    ensure!(result.ops > 0, "no operation completed");
    Ok(result)
}

async fn run_stream(
    client: &GrpcClient,
    shared: &RefCell<LoopState<'_>>,
    options: LoopOptions,
) -> Result<()> {
    let timer = options.rate.map(|_| PreciseTimer::new()).transpose()?;
    loop {
        if !options.pause.is_zero() {
            sleep(options.pause).await;
        }
        // A statement of its own, so that the borrow ends before the wait.
        let next = shared.borrow_mut().next_request();
        let Some((number, due, request)) = next else { return Ok(()) };
        if let Some((timer, due)) = timer.as_ref().zip(due) {
            timer.wait_until(due).await?;
        }
        let verify = number.is_multiple_of(options.verify_every);
        // A request that had to wait for a free stream has been late since it was due.
        let started = due.unwrap_or_else(Instant::now);
        let reply = request.call.run(client, verify).await?;
        let duration = started.elapsed();
        let read = request.check(reply, verify)?;
        let mut state = shared.borrow_mut();
        state.supply.count_uploads(request.uploads);
        state.record(duration, request.uploads.bytes + read)?;
    }
}
