//! Measures the start of a store: the time to the first correct answer, and the memory. The sizes
//! of blobs are those of a real cache, so that the same share of them are files. Large files have
//! no content, since a start reads only their names.

use super::{
    BenchStore, Outcome,
    bench_store::{CORE_CPU, LOAD_CPU},
    thread_cpu,
};
use base::{
    checksums::BlockChecksums,
    digest::{Digest, DigestFunction, HASH_BYTES},
    settings::store::Durability,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rustix::fs::{Mode, OFlags};
use std::{
    fs::{self, File},
    path::Path,
    process::Command,
    time::Instant,
};
use store::Store;

/// Minimum size, maximum size, and how many of 10,000 blobs are in that range. The figures are
/// those of a production cache, published by BuildBuddy with its load generator (tools/cacheload).
const SIZE_DISTRIBUTION: [(u64, u64, u64); 8] = [
    (1, 9, 2),
    (10, 99, 3310),
    (100, 999, 3302),
    (1000, 9_999, 2020),
    (10_000, 99_999, 990),
    (100_000, 999_999, 320),
    (1_000_000, 9_999_999, 50),
    (10_000_000, 99_999_999, 6),
];
/// Blobs up to this size are written with their bytes.
const WRITTEN_BYTES_MAX: u64 = 64 << 10;
/// Requests in flight while the store is filled.
const IN_FLIGHT: usize = 16;

/// The size of blob `number`. Sizes within a range are equally likely.
fn blob_size(number: u64) -> u64 {
    let mut position = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
    let draw = position / 10_000;
    position %= 10_000;
    for (from, to, share) in SIZE_DISTRIBUTION {
        if position < share {
            return from + draw % (to - from + 1);
        }
        position -= share;
    }
    SIZE_DISTRIBUTION[0].0
}

fn blob_content(number: u64) -> Bytes {
    let mut bytes = vec![0x5a; blob_size(number) as usize];
    let prefix_len = bytes.len().min(8);
    bytes[..prefix_len].copy_from_slice(&number.to_le_bytes()[..prefix_len]);
    Bytes::from(bytes)
}

/// Fills a store and starts it `rounds` times with the files in the page cache, and as often
/// without.
pub(crate) fn measure_restarts(data: &Path, blobs: u64, rounds: u32) -> Outcome<()> {
    let root = data.join("restart");
    let store = BenchStore::create(&root, Durability::Epoch)?;
    store.measure(fill_store(&store.store, data, blobs))?;
    store.close()?;
    // Filling the store has pinned this thread to one CPU, and child processes inherit that.
    thread_cpu::pin_thread(&[CORE_CPU, LOAD_CPU])?;
    let empty = data.join("empty");
    BenchStore::create(&empty, Durability::Epoch)?.close()?;
    for cold in [false, true] {
        for _ in 0..rounds {
            if cold {
                rustix::fs::sync();
                fs::write("/proc/sys/vm/drop_caches", "3")?;
            }
            let (empty_result, full_result) = (start_in_child(&empty)?, start_in_child(&root)?);
            println!(
                "{} {full_result}; an empty store: {empty_result}",
                if cold { "cold" } else { "warm" }
            );
        }
    }
    Ok(())
}

async fn fill_store(store: &Store, data: &Path, blobs: u64) -> Outcome<()> {
    let put = |number: u64| async move {
        if blob_size(number) <= WRITTEN_BYTES_MAX {
            let bytes = blob_content(number);
            return Ok(store.put(Digest::of(&bytes), bytes).await?);
        }
        let mut hash = [0; HASH_BYTES];
        let number_bytes = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        hash.chunks_mut(8).for_each(|part| part.copy_from_slice(&number_bytes));
        let digest = Digest::from_parts(DigestFunction::Sha256, hash, blob_size(number));
        let (flags, mode) = (OFlags::TMPFILE | OFlags::RDWR, Mode::from_raw_mode(0o444));
        let file = File::from(rustix::fs::open(data, flags, mode)?);
        file.set_len(blob_size(number))?;
        Outcome::Ok(store.adopt_file((digest, BlockChecksums::default()), file.into()).await?)
    };
    stream::iter(0..blobs).map(put).buffer_unordered(IN_FLIGHT).try_collect().await
}

fn start_in_child(root: &Path) -> Outcome<String> {
    let program = std::env::current_exe()?;
    let output = Command::new(program).arg("--data").arg(root).arg("start").output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Opens the store, reads a blob from it, and prints how long that took.
pub(crate) fn start_and_read(root: &Path) -> Outcome<()> {
    let began = Instant::now();
    let store = BenchStore::open(root, Durability::Epoch)?;
    let number = (0..).find(|number| blob_size(*number) == 1000 + 234).unwrap_or_default();
    let bytes = blob_content(number);
    let (is_present, _, _) = store.measure(async {
        match store.store.read(Digest::of(&bytes), WRITTEN_BYTES_MAX).await {
            Ok(read) if read == bytes => Ok(true),
            Ok(_) => Err("other bytes".into()),
            Err(_) => Ok(false),
        }
    })?;
    let elapsed = began.elapsed();
    let blobs = store.measure(async { Ok(store.store.core_counts(0).await?) })?.0.shard.blobs;
    println!(
        "{blobs} blobs, first answer ({}) after {:.3} s, RSS {} KiB",
        if is_present { "the blob" } else { "absent" },
        elapsed.as_secs_f64(),
        rss_kib()?
    );
    store.close()
}

fn rss_kib() -> Outcome<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    Ok(line.unwrap_or_default().trim().trim_end_matches(" kB").parse()?)
}
