//! The rows of the table: what is measured, under which load.

use anyhow::{Result, bail};

use crate::numbers::{format_micros, three_digits};

/// Blobs in one BatchUpdateBlobs or BatchReadBlobs.
pub(crate) const BATCH_BLOBS: usize = 100;
/// Length of each of them, in bytes.
pub(crate) const BATCH_BLOB_LEN: usize = 1024;
/// A small ByteStream blob, in bytes.
pub const SMALL_LEN: usize = 4 * 1024;
/// A large ByteStream blob, in bytes.
pub const LARGE_LEN: usize = 32 << 20;

/// Blobs of the cold rows, and how many of them one round reads.
pub(crate) const COLD_BLOBS: u64 = 60_000;
const COLD_READS: u64 = COLD_BLOBS / 6;

/// The program of all actions.
pub const PROGRAM: &str = "/bin/true";

/// The request of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// GetCapabilities.
    Capabilities,
    /// FindMissingBlobs.
    FindMissing {
        /// Digests of blobs that the server has.
        present: usize,
        /// Digests of blobs that it doesn't have.
        absent: usize,
    },
    /// BatchUpdateBlobs with 100 blobs of 1 KiB.
    BatchUpdate,
    /// BatchReadBlobs of as many.
    BatchRead,
    /// ByteStream.Read.
    StreamRead {
        /// Length of a blob, in bytes.
        len: usize,
        /// Number of blobs, which are read in turn.
        blobs: u64,
    },
    /// ByteStream.Read of blobs as zstd, which the client has sent so.
    CompressedRead {
        /// Length of a blob, in bytes. Compressed it takes about half as much.
        len: usize,
        /// Number of blobs, which are read in turn.
        blobs: u64,
    },
    /// ByteStream.Write.
    StreamWrite {
        /// Length of a blob, in bytes.
        len: usize,
    },
    /// GetActionResult of a stored result.
    ActionHit {
        /// Output files of the result.
        outputs: usize,
    },
    /// GetActionResult of an unknown action.
    ActionMiss,
    /// ByteStream.Read of 4 KiB that are not in the page cache.
    ColdRead,
    /// The calls for an action whose result is cached: a lookup, and a read of each output.
    CachedAction,
    /// The calls for an action that ran on the client: a lookup, FindMissingBlobs, a write of each
    /// output, and UpdateActionResult.
    UploadedAction,
    /// Execute of `/bin/true`.
    Execute {
        /// Input files of the action.
        inputs: usize,
        /// The difference between two actions.
        tree: InputRootChange,
    },
    /// No request: the client starts `/bin/true` itself.
    LocalProgram,
}

/// How the input roots of consecutive actions differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputRootChange {
    /// They are equal.
    Unchanged,
    /// In one file.
    OneFile,
    /// In one file of each directory, so that every directory differs.
    EveryDirectory,
}

/// The unit of server CPU time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuUnit {
    /// Microseconds for each item of a request.
    Micros {
        /// Items of one request.
        items: u32,
        /// The name of an item.
        name: &'static str,
    },
    /// Seconds for 10^9 bytes of payload.
    SecondsPerGigabyte,
}

/// The name of a unit of server CPU time.
pub fn unit_name(unit: CpuUnit) -> String {
    match unit {
        CpuUnit::Micros { name, .. } => format!("µs/{name}"),
        CpuUnit::SecondsPerGigabyte => "s/GB".to_owned(),
    }
}

/// Server CPU time with its unit: `12.5 µs/op`.
pub(crate) fn format_cpu(cpu: f64, unit: &str) -> String {
    match unit.strip_prefix("µs/") {
        Some(item) => format!("{}/{item}", format_micros(cpu)),
        None => format!("{} {unit}", three_digits(cpu)),
    }
}

/// Server CPU time in the unit of the row, from microseconds for all requests.
pub(crate) fn cpu_in_unit(unit: CpuUnit, total_us: f64, ops: f64, bytes: f64) -> Option<f64> {
    let (amount, of) = match unit {
        CpuUnit::Micros { items, .. } => (total_us, ops * f64::from(items)),
        CpuUnit::SecondsPerGigabyte => (total_us / 1e6, bytes / 1e9),
    };
    (of > 0.0).then(|| amount / of)
}

/// One row of the table and its load.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Its name in the table.
    pub name: &'static str,
    /// What is requested.
    pub kind: OperationKind,
    /// Requests in flight on each connection.
    pub streams: u32,
    /// Connections to the server.
    pub connections: u32,
    /// Requests in one round, at most; this limits the data that a round writes.
    pub ops_max: u64,
    /// The unit of the server's CPU time.
    pub unit: CpuUnit,
    /// Whether the calls lack a RequestMetadata and a deadline, as with `--bare-calls`.
    pub is_bare: bool,
}

impl Row {
    /// A load on one connection that is in no table, and has no limit.
    pub const fn unlisted(kind: OperationKind, streams: u32) -> Self {
        row("unlisted", kind, (streams, 1), UNLIMITED, micros_per(1, "op"))
    }
}

const UNLIMITED: u64 = u64::MAX;

const fn micros_per(items: u32, name: &'static str) -> CpuUnit {
    CpuUnit::Micros { items, name }
}

const fn execute_kind(inputs: usize, tree: InputRootChange) -> OperationKind {
    OperationKind::Execute { inputs, tree }
}

const fn row(
    name: &'static str,
    kind: OperationKind,
    load: (u32, u32),
    ops_max: u64,
    unit: CpuUnit,
) -> Row {
    Row { name, kind, streams: load.0, connections: load.1, ops_max, unit, is_bare: false }
}

/// All rows. A load is (streams on each connection, connections). Rows that write come last,
/// because the kernel still writes their data back afterwards.
pub const ROWS: [Row; 29] = [
    row("capabilities", OperationKind::Capabilities, (1, 1), UNLIMITED, micros_per(1, "op")),
    row(
        "find_missing_absent",
        OperationKind::FindMissing { present: 0, absent: 10_000 },
        (2, 2),
        UNLIMITED,
        micros_per(10_000, "digest"),
    ),
    row(
        "find_missing_present",
        OperationKind::FindMissing { present: 10_000, absent: 0 },
        (2, 2),
        UNLIMITED,
        micros_per(10_000, "digest"),
    ),
    row(
        "find_missing_20",
        OperationKind::FindMissing { present: 15, absent: 5 },
        (16, 2),
        UNLIMITED,
        micros_per(20, "digest"),
    ),
    row("batch_read_100x1k", OperationKind::BatchRead, (4, 2), UNLIMITED, micros_per(100, "blob")),
    row(
        "stream_read_4k",
        OperationKind::StreamRead { len: SMALL_LEN, blobs: 1_000 },
        (16, 2),
        UNLIMITED,
        micros_per(1, "op"),
    ),
    row(
        "stream_read_1m",
        OperationKind::StreamRead { len: 1_000_000, blobs: 64 },
        (2, 2),
        UNLIMITED,
        micros_per(1, "op"),
    ),
    row(
        "stream_read_32m",
        OperationKind::StreamRead { len: LARGE_LEN, blobs: 4 },
        (1, 1),
        UNLIMITED,
        CpuUnit::SecondsPerGigabyte,
    ),
    row(
        "zstd_read_32m",
        OperationKind::CompressedRead { len: LARGE_LEN, blobs: 4 },
        (1, 1),
        UNLIMITED,
        CpuUnit::SecondsPerGigabyte,
    ),
    row(
        "action_hit_1",
        OperationKind::ActionHit { outputs: 1 },
        (16, 2),
        UNLIMITED,
        micros_per(1, "op"),
    ),
    row(
        "action_hit_10",
        OperationKind::ActionHit { outputs: 10 },
        (16, 2),
        UNLIMITED,
        micros_per(1, "op"),
    ),
    Row {
        is_bare: true,
        ..row(
            "bare_hit_10",
            OperationKind::ActionHit { outputs: 10 },
            (16, 2),
            UNLIMITED,
            micros_per(1, "op"),
        )
    },
    row("action_miss", OperationKind::ActionMiss, (16, 2), UNLIMITED, micros_per(1, "op")),
    row("build_cached", OperationKind::CachedAction, (2, 2), UNLIMITED, micros_per(1, "action")),
    row("true_bare", OperationKind::LocalProgram, (1, 1), UNLIMITED, micros_per(1, "launch")),
    row(
        "true_1_input",
        execute_kind(1, InputRootChange::Unchanged),
        (1, 1),
        1_000,
        micros_per(1, "action"),
    ),
    row(
        "true_1_input_x8",
        execute_kind(1, InputRootChange::Unchanged),
        (8, 1),
        4_000,
        micros_per(1, "action"),
    ),
    row(
        "true_1000_inputs",
        execute_kind(1_000, InputRootChange::Unchanged),
        (1, 1),
        200,
        micros_per(1, "action"),
    ),
    row(
        "true_1000_inputs_x8",
        execute_kind(1_000, InputRootChange::Unchanged),
        (8, 1),
        400,
        micros_per(1, "action"),
    ),
    row(
        "true_10000_inputs",
        execute_kind(10_000, InputRootChange::Unchanged),
        (1, 1),
        200,
        micros_per(1, "action"),
    ),
    row(
        "true_10000_changed",
        execute_kind(10_000, InputRootChange::OneFile),
        (1, 1),
        100,
        micros_per(1, "action"),
    ),
    row(
        "true_10000_new",
        execute_kind(10_000, InputRootChange::EveryDirectory),
        (1, 1),
        20,
        micros_per(1, "action"),
    ),
    row("batch_update_100x1k", OperationKind::BatchUpdate, (4, 2), 2_000, micros_per(100, "blob")),
    row(
        "stream_write_4k",
        OperationKind::StreamWrite { len: SMALL_LEN },
        (16, 2),
        20_000,
        micros_per(1, "op"),
    ),
    row(
        "stream_write_1m",
        OperationKind::StreamWrite { len: 1_000_000 },
        (2, 2),
        400,
        micros_per(1, "op"),
    ),
    row(
        "stream_write_32m",
        OperationKind::StreamWrite { len: LARGE_LEN },
        (1, 1),
        16,
        CpuUnit::SecondsPerGigabyte,
    ),
    row("build_cold", OperationKind::UploadedAction, (2, 2), 800, micros_per(1, "action")),
    row("cold_read_4k", OperationKind::ColdRead, (1, 2), COLD_READS, micros_per(1, "op")),
    row("cold_read_4k_x32", OperationKind::ColdRead, (16, 2), COLD_READS, micros_per(1, "op")),
];

/// The rows whose names begin with one of `prefixes`. Without prefixes, and for `all`, every row
/// but those that drop the machine's page cache.
pub fn select_rows(prefixes: &[String]) -> Result<Vec<Row>> {
    if prefixes.is_empty() || prefixes == ["all"] {
        return Ok(ROWS.into_iter().filter(|row| row.kind != OperationKind::ColdRead).collect());
    }
    for prefix in prefixes {
        if !ROWS.iter().any(|row| row.name.starts_with(prefix.as_str())) {
            let names: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
            bail!("no row begins with '{prefix}'; the rows are {}", names.join(", "));
        }
    }
    let wanted = |row: &Row| prefixes.iter().any(|prefix| row.name.starts_with(prefix.as_str()));
    Ok(ROWS.into_iter().filter(wanted).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_divided_by_what_the_row_counts() {
        let digests = CpuUnit::Micros { items: 100, name: "digest" };
        assert_eq!(cpu_in_unit(digests, 5_000.0, 10.0, 0.0), Some(5.0));
        assert_eq!(cpu_in_unit(CpuUnit::SecondsPerGigabyte, 3e6, 10.0, 2e9), Some(1.5));
        assert_eq!(cpu_in_unit(CpuUnit::SecondsPerGigabyte, 3e6, 10.0, 0.0), None);
        assert_eq!(cpu_in_unit(digests, 3e6, 0.0, 0.0), None);
    }

    fn check(prefixes: &[&str], expect: &[&str]) {
        let prefixes: Vec<String> = prefixes.iter().map(|&prefix| prefix.to_owned()).collect();
        let names: Vec<&str> = select_rows(&prefixes).unwrap().iter().map(|row| row.name).collect();
        assert_eq!(names, expect, "{prefixes:?}");
    }

    #[test]
    fn rows_are_chosen_by_the_beginning_of_their_names() {
        check(&["find"], &["find_missing_absent", "find_missing_present", "find_missing_20"]);
        check(&["cold"], &["cold_read_4k", "cold_read_4k_x32"]);
        check(
            &["stream_write", "action_hit_10"],
            &["action_hit_10", "stream_write_4k", "stream_write_1m", "stream_write_32m"],
        );
        assert_eq!(select_rows(&[]).unwrap().len(), ROWS.len() - 2);
    }

    #[test]
    fn an_unknown_row_is_an_error_that_names_the_known_ones() {
        let error = select_rows(&["fund".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("fund") && error.contains("find_missing_absent"), "{error}");
    }

    #[test]
    fn names_differ_and_rows_that_write_are_bounded() {
        for (at, row) in ROWS.iter().enumerate() {
            assert!(ROWS[..at].iter().all(|other| other.name != row.name), "{}", row.name);
            let writes = matches!(
                row.kind,
                OperationKind::BatchUpdate
                    | OperationKind::StreamWrite { .. }
                    | OperationKind::Execute { .. }
                    | OperationKind::UploadedAction
            );
            assert_eq!(
                writes || row.kind == OperationKind::ColdRead,
                row.ops_max != UNLIMITED,
                "{}",
                row.name
            );
        }
    }
}
