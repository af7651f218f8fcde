//! The least time that a request of a row can take on this machine, whatever the server, and the
//! least CPU time that it can cost: its way there and back, and the work that nobody can avoid.
//! Servers are scored against both.

use serde::Serialize;

use crate::{
    machine::limits::MachineLimits,
    rows::{BATCH_BLOB_LEN, BATCH_BLOBS, OperationKind, Row, cpu_in_unit},
};

/// Bytes of one digest in a request: the hash in hex, the size, and the tags of both.
const DIGEST_LEN: usize = 72;

/// The limit of one row.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct RowLimit {
    /// The least time of one request, in microseconds.
    pub time_us: f64,
    /// What takes most of it.
    pub bound_by: &'static str,
}

/// The limit of a row, from those of the machine. Parts of a request follow one another: a blob
/// can't be hashed before it has come.
pub(crate) fn row_limit(kind: OperationKind, limits: &MachineLimits) -> RowLimit {
    let bytes = |len: usize, gb_per_s: f64| len as f64 / 1e3 / gb_per_s;
    let batch = BATCH_BLOBS * BATCH_BLOB_LEN;
    let round_trip = ("round trip", limits.round_trip_us);
    let work = match kind {
        OperationKind::Capabilities
        | OperationKind::ActionHit { .. }
        | OperationKind::ActionMiss => vec![round_trip],
        OperationKind::FindMissing { present, absent } => {
            let received = bytes((present + absent) * DIGEST_LEN, limits.memory_copy_gb_per_s);
            vec![round_trip, ("memory", received)]
        }
        OperationKind::BatchRead => {
            vec![round_trip, ("page cache", bytes(batch, limits.page_cache_gb_per_s))]
        }
        OperationKind::StreamRead { len, .. } => {
            vec![round_trip, ("page cache", bytes(len, limits.page_cache_gb_per_s))]
        }
        OperationKind::CompressedRead { len, .. } => {
            vec![round_trip, ("page cache", bytes(len / 2, limits.page_cache_gb_per_s))]
        }
        OperationKind::BatchUpdate => {
            vec![round_trip, ("SHA-256", bytes(batch, limits.sha256_gb_per_s))]
        }
        OperationKind::StreamWrite { len } => {
            vec![round_trip, ("SHA-256", bytes(len, limits.sha256_gb_per_s))]
        }
        OperationKind::Execute { inputs, .. } => {
            // Only one file: a directory that was an input before can be used again.
            let files = if inputs == 0 { 0.0 } else { limits.file_creation_us };
            vec![round_trip, ("exec", limits.exec_us), ("file creation", files)]
        }
        OperationKind::ColdRead | OperationKind::CachedAction | OperationKind::UploadedAction => {
            vec![round_trip]
        }
        OperationKind::LocalProgram => vec![("exec", limits.exec_us)],
    };
    let longest = work.iter().copied().reduce(|a, b| if b.1 > a.1 { b } else { a });
    RowLimit {
        time_us: work.iter().map(|(_, time)| time).sum(),
        bound_by: longest.map_or("nothing", |(name, _)| name),
    }
}

/// The least CPU time of the server for a row, in the row's unit. Requests of one connection may
/// arrive and be answered together, as many as are in flight. Hashes are made one after the other.
pub(crate) fn cpu_limit(row: &Row, limits: &MachineLimits) -> Option<f64> {
    let cpu = &limits.cpu;
    // Microseconds for so many bytes.
    let moved = |len: usize, s_per_gb: f64| len as f64 * s_per_gb / 1e3;
    let received = |len| moved(len, cpu.receive_s_per_gb);
    let sent = |len| moved(len, cpu.send_s_per_gb);
    let read = |len| moved(len, limits.page_cache_gb_per_s.recip()) + sent(len);
    let written = |len| {
        let hashed = moved(len, limits.sha256_gb_per_s.recip());
        received(len) + hashed + moved(len, cpu.write_s_per_gb)
    };
    let batch = BATCH_BLOBS * BATCH_BLOB_LEN;
    let (work, payload) = match row.kind {
        OperationKind::Capabilities
        | OperationKind::ActionHit { .. }
        | OperationKind::ActionMiss => (0.0, 0),
        OperationKind::FindMissing { present, absent } => {
            (received((present + absent) * DIGEST_LEN) + sent(absent * DIGEST_LEN), 0)
        }
        OperationKind::BatchRead => (received(BATCH_BLOBS * DIGEST_LEN) + read(batch), batch),
        OperationKind::StreamRead { len, .. } => (read(len), len),
        OperationKind::CompressedRead { len, .. } => (read(len / 2), len / 2),
        OperationKind::BatchUpdate => (written(batch), batch),
        OperationKind::StreamWrite { len } => (written(len), len),
        OperationKind::ColdRead | OperationKind::CachedAction | OperationKind::UploadedAction => {
            return None;
        }
        OperationKind::Execute { .. } => (cpu.exec_us, 0),
        OperationKind::LocalProgram => return cpu_in_unit(row.unit, cpu.exec_us, 1.0, 0.0),
    };
    let message = cpu.message_us / f64::from(row.streams);
    cpu_in_unit(row.unit, message + work, 1.0, payload as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        machine::cpu_costs::CpuCosts,
        rows::{CpuUnit, InputRootChange},
    };

    const LIMITS: MachineLimits = MachineLimits {
        round_trip_us: 50.0,
        file_creation_us: 40.0,
        exec_us: 700.0,
        page_cache_gb_per_s: 10.0,
        sha256_gb_per_s: 0.5,
        memory_copy_gb_per_s: 7.2,
        cpu: CpuCosts {
            message_us: 20.0,
            exec_us: 600.0,
            receive_s_per_gb: 0.25,
            send_s_per_gb: 0.5,
            write_s_per_gb: 0.4,
        },
    };

    #[test]
    fn the_least_cpu_time_is_in_the_unit_of_the_row() {
        let digests = CpuUnit::Micros { items: 1_000, name: "digest" };
        let (op, bytes) = (CpuUnit::Micros { items: 1, name: "op" }, CpuUnit::SecondsPerGigabyte);
        let table = [
            (OperationKind::Capabilities, 1, op, 20.0),
            (OperationKind::ActionHit { outputs: 1 }, 10, op, 2.0),
            (OperationKind::FindMissing { present: 1_000, absent: 0 }, 1, digests, 0.038),
            (OperationKind::StreamRead { len: 1_000_000, blobs: 1 }, 1, op, 620.0),
            (OperationKind::StreamRead { len: 1_000_000, blobs: 1 }, 1, bytes, 0.62),
            (OperationKind::StreamWrite { len: 1_000_000 }, 2, bytes, 2.66),
            (OperationKind::LocalProgram, 1, op, 600.0),
        ];
        for (kind, streams, unit, expect) in table {
            let row = Row {
                is_bare: false,
                name: "row",
                kind,
                streams,
                connections: 1,
                ops_max: 1,
                unit,
            };
            let limit = cpu_limit(&row, &LIMITS).unwrap();
            assert!((limit - expect).abs() < 1e-6, "{kind:?}: {limit}");
        }
    }

    #[test]
    fn a_limit_is_the_sum_of_what_cannot_be_avoided() {
        let tree = InputRootChange::Unchanged;
        let table = [
            (OperationKind::Capabilities, 50.0, "round trip"),
            (OperationKind::ActionHit { outputs: 10 }, 50.0, "round trip"),
            (OperationKind::FindMissing { present: 9_000, absent: 1_000 }, 150.0, "memory"),
            (OperationKind::BatchRead, 60.24, "round trip"),
            (OperationKind::StreamRead { len: 1_000_000, blobs: 4 }, 150.0, "page cache"),
            (OperationKind::BatchUpdate, 254.8, "SHA-256"),
            (OperationKind::StreamWrite { len: 1_000_000 }, 2_050.0, "SHA-256"),
            (OperationKind::Execute { inputs: 0, tree }, 750.0, "exec"),
            (OperationKind::Execute { inputs: 1_000, tree }, 790.0, "exec"),
            (OperationKind::LocalProgram, 700.0, "exec"),
        ];
        for (kind, time_us, bound_by) in table {
            let limit = row_limit(kind, &LIMITS);
            assert!((limit.time_us - time_us).abs() < 0.01, "{kind:?}: {limit:?}");
            assert_eq!(limit.bound_by, bound_by, "{kind:?}");
        }
    }
}
