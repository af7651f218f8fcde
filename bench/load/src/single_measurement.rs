//! Measures a row once, from the client's side alone.

use futures_util::future::LocalBoxFuture;
use std::{cell::Cell, rc::Rc, time::Duration};

use anyhow::{Context, Result};
use tokio::time::timeout;
use tonic::{metadata::MetadataMap, transport::Endpoint};

use crate::{
    grpc_client::{ClientStyle, GrpcClient},
    operations::RequestSupply,
    payload::Seed,
    request_loop::{LoopLimit, LoopOptions, LoopResult, run_requests},
    round::OVERTIME_MAX,
    rows::{CpuUnit, OperationKind, Row},
    setup::{ServerSetup, Uploaded},
};

/// Payload of one message of an upload, in bytes.
const CHUNK_LEN: usize = 256 * 1024;
/// The content of one in this many replies is hashed.
const VERIFY_EVERY: u64 = 64;
/// Actions that are stored at a time before they are executed.
const PREPARED_ACTIONS: u64 = 500;
/// A rest of the time that is shorter than this is not worth another loop.
const LOOP_TIME_MIN: Duration = Duration::from_millis(10);

/// The server to measure, and how to call it.
#[derive(Clone, Debug)]
pub struct Server {
    /// Its address, with TLS if it has any.
    pub endpoint: Endpoint,
    /// Headers of each call.
    pub headers: MetadataMap,
    /// The instance name.
    pub instance: String,
    /// The blobs that measurements have left there.
    pub uploaded: Rc<Cell<Uploaded>>,
}

impl Server {
    /// Opens a connection.
    pub async fn connect(&self, style: ClientStyle) -> Result<GrpcClient> {
        GrpcClient::connect_with_headers(&self.endpoint, self.headers.clone(), style).await
    }

    /// Opens a connection for uploads.
    pub async fn setup(&self, seed: Seed) -> Result<ServerSetup> {
        Ok(ServerSetup {
            instance: self.instance.clone(),
            uploaded: Rc::clone(&self.uploaded),
            ..ServerSetup::new(self.connect(ClientStyle::default()).await?, seed)
        })
    }
}

/// The result of a row.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    /// Replies, each of them checked.
    pub requests: u64,
    /// What the requests were about: blobs, digests or actions.
    pub items: u64,
    /// Payload in both directions, in bytes.
    pub bytes: u64,
    /// The time in which requests were sent.
    pub duration: Duration,
    /// Half of the requests took no longer.
    pub p50: Duration,
    /// 99 of 100 requests took no longer.
    pub p99: Duration,
    /// No request took longer.
    pub max: Duration,
}

/// Runs the requests of `row` for `time`, or until there were `row.ops_max`.
///
/// # Errors
/// The server can't be reached, refuses a request, or gives a wrong answer.
// The box makes the compiler optimize this with its own crate, not with that of the caller.
#[inline(never)]
pub fn measure<'a>(
    server: &'a Server,
    row: &'a Row,
    time: Duration,
) -> LocalBoxFuture<'a, Result<Measurement>> {
    Box::pin(measure_row(server, row, time))
}

async fn measure_row(server: &Server, row: &Row, time: Duration) -> Result<Measurement> {
    let result = timeout(time + OVERTIME_MAX, run_loops(server, row, time)).await;
    let result = result.context("the server stopped responding: the row did not finish")??;
    let items = match row.unit {
        CpuUnit::Micros { items, .. } => u64::from(items),
        CpuUnit::SecondsPerGigabyte => 1,
    };
    let latency = |quantile| Duration::from_nanos(result.latency.value_at_quantile(quantile));
    Ok(Measurement {
        requests: result.ops,
        items: result.ops * items,
        bytes: result.bytes,
        duration: result.wall,
        p50: latency(0.5),
        p99: latency(0.99),
        max: latency(1.0),
    })
}

async fn run_loops(server: &Server, row: &Row, time: Duration) -> Result<LoopResult> {
    let seed = Seed::random();
    let setup = ServerSetup { chunk_len: CHUNK_LEN, ..server.setup(seed).await? };
    let mut supply = RequestSupply::prepare(*row, setup).await?;
    let mut clients = Vec::new();
    for _ in 0..row.connections {
        clients.push(server.connect(ClientStyle::default()).await?);
    }
    let options = LoopOptions::closed(row.streams, VERIFY_EVERY);
    let loop_ops_max = match row.kind {
        OperationKind::Execute { .. } => PREPARED_ACTIONS,
        _ => u64::MAX,
    };
    let mut total = LoopResult::empty()?;
    while total.ops < row.ops_max && total.wall + LOOP_TIME_MIN < time {
        let ops = loop_ops_max.min(row.ops_max - total.ops);
        supply.refill(ops).await?;
        let limit = LoopLimit { time: time - total.wall, ops };
        total.add(&run_requests(&clients, options, limit, &mut supply).await?)?;
    }
    Ok(total)
}
