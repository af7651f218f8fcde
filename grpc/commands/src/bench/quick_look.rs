//! `ringforge bench` without servers: uploads, downloads, lookups and actions on one node, once.

use crate::bench::{BenchArguments, report, server_to_measure};
use anyhow::Context;
use base::text::printable;
use client::node_client::{CONNECT_TIMEOUT, NodeClient, capabilities::Capabilities};
use load::{CpuUnit, InputRootChange, Measurement, OperationKind, Row, Server, measure};
use std::{
    io::{self, Write},
    time::{Duration, Instant},
};
use tokio::time::timeout;

/// Size of a large blob, in bytes.
const LARGE_BYTES: usize = 64 << 20;
/// Large blobs to upload at most. With the one to download, no more than 1 GiB stays on the node.
const LARGE_UPLOADS_MAX: u64 = 15;

/// The result of one row.
pub(crate) struct RowResult {
    pub(crate) name: &'static str,
    /// The unit of its items.
    pub(crate) unit: &'static str,
    /// Of a failed row only the duration.
    pub(crate) measurement: Measurement,
    pub(crate) failure: Option<String>,
}

/// Measures all rows and prints them; false if one failed.
///
/// # Errors
/// One line: the node can't be reached, or is no such node.
pub(crate) async fn run(arguments: &BenchArguments) -> anyhow::Result<bool> {
    let executes = offers_execution(&NodeClient::open(&arguments.node)?).await?;
    let server = server_to_measure(&arguments.node.node, &arguments.node)?;
    let mut out = io::stdout();
    if !arguments.json {
        write!(out, "{}", report::table_header(arguments)).context("printing")?;
    }
    let time = Duration::from_secs(u64::from(arguments.quick_seconds()));
    let mut results = Vec::new();
    for row in rows(u32::from(arguments.clients)) {
        if matches!(row.kind, OperationKind::Execute { .. }) && !executes {
            continue;
        }
        let result = measure_row(&server, &row, time).await;
        if !arguments.json {
            write!(out, "{}", report::table_row(&result)).context("printing")?;
            out.flush().context("printing")?;
        }
        results.push(result);
    }
    let left = server.uploaded.get();
    let text = match arguments.json {
        true => report::results_json(arguments, &results, left),
        false => report::table_footer(executes, left),
    };
    out.write_all(text.as_bytes()).context("printing")?;
    Ok(results.iter().all(|result| result.failure.is_none()))
}

/// The rows in the order in which they are measured.
fn rows(clients: u32) -> [Row; 6] {
    let row = |name, kind, (items, unit)| Row {
        is_bare: false,
        name,
        kind,
        streams: 1,
        connections: clients,
        ops_max: u64::MAX,
        unit: CpuUnit::Micros { items, name: unit },
    };
    let find_missing = OperationKind::FindMissing { present: 500, absent: 500 };
    let upload = OperationKind::StreamWrite { len: LARGE_BYTES };
    let download = OperationKind::StreamRead { len: LARGE_BYTES, blobs: 1 };
    [
        row("batch upload, 100 × 1 KiB", OperationKind::BatchUpdate, (100, "blobs")),
        row("batch read, 100 × 1 KiB", OperationKind::BatchRead, (100, "blobs")),
        row("find missing, 1000 digests", find_missing, (1000, "digests")),
        Row {
            connections: 1,
            ops_max: LARGE_UPLOADS_MAX,
            ..row("upload, 64 MiB", upload, (1, "blobs"))
        },
        Row { connections: 1, ..row("download, 64 MiB", download, (1, "blobs")) },
        row("action, /bin/true", TRUE_ACTION, (1, "actions")),
    ]
}

/// An action without inputs that does nothing.
const TRUE_ACTION: OperationKind =
    OperationKind::Execute { inputs: 0, tree: InputRootChange::Unchanged };

async fn measure_row(server: &Server, row: &Row, time: Duration) -> RowResult {
    let started = Instant::now();
    let (measurement, failure) = match measure(server, row, time).await {
        Ok(measurement) => (measurement, None),
        Err(error) => {
            let measurement = Measurement { duration: started.elapsed(), ..Measurement::default() };
            (measurement, Some(printable(&format!("{error:#}"))))
        }
    };
    let unit = match row.unit {
        CpuUnit::Micros { name, .. } => name,
        CpuUnit::SecondsPerGigabyte => "blobs",
    };
    RowResult { name: row.name, unit, measurement, failure }
}

/// Whether the node executes actions.
async fn offers_execution(node: &NodeClient) -> anyhow::Result<bool> {
    let answer =
        timeout(CONNECT_TIMEOUT, Capabilities::fetch(&node.connection, &node.instance)).await;
    let answer = answer.with_context(|| format!("{} does not respond", node.address))?;
    let capabilities = answer.map_err(|status| node.refusal_error(&status))?;
    Ok(capabilities.await_final(&node.connection, &node.instance).await.may_execute)
}
