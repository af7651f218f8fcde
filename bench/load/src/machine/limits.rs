//! How fast this machine can be: the parts of a request that no server can avoid, measured bare, in
//! about a second.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use crate::{
    machine::cpu_costs::{CpuCosts, beside_server},
    numbers::median,
    payload::sha256,
    process_stats::own_cpu_time,
    rows::PROGRAM,
};

/// How long each limit is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(150);
/// Samples of each limit, at least.
const SAMPLES_MIN: usize = 10;
/// Bytes of a message that makes a round trip: about a small request.
const MESSAGE_LEN: usize = 64;
/// Bytes that are read, hashed or copied at once: few enough that most samples are not interrupted
/// by other programs.
pub(super) const PIECE_LEN: usize = 64 << 10;
/// Bytes of a small file.
const FILE_LEN: usize = 4096;
const PAGE_LEN: usize = 4096;

/// The limits of this machine. Times are medians.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct MachineLimits {
    /// A small message to another thread and back, by TCP on loopback, in microseconds.
    pub round_trip_us: f64,
    /// Creation of a file of 4 KiB, in microseconds.
    pub file_creation_us: f64,
    /// From the start of `/bin/true` to its end, in microseconds.
    pub exec_us: f64,
    /// Reading a file from the page cache, in 10^9 bytes a second.
    pub page_cache_gb_per_s: f64,
    /// SHA-256 on one CPU, in 10^9 bytes a second.
    pub sha256_gb_per_s: f64,
    /// Copying 64 KiB in memory, in 10^9 bytes a second.
    pub memory_copy_gb_per_s: f64,
    /// What the parts of a request cost in CPU time.
    pub cpu: CpuCosts,
}

impl MachineLimits {
    /// Measures all limits, one after the other. Files are made in the directory for temporary
    /// files, and removed.
    pub(crate) fn measure() -> Result<Self> {
        let scratch = ScratchDirectory::create()?;
        let mut buffers = [AlignedBuffer::new(1), AlignedBuffer::new(2)];
        let [from, to] = buffers.each_mut().map(AlignedBuffer::bytes);
        let copy = median_micros(|| {
            to.copy_from_slice(std::hint::black_box(&*from));
            std::hint::black_box(&*to);
            Ok(())
        });
        let hash = median_micros(|| {
            let mut hash = sha256();
            hash.update(from);
            std::hint::black_box(hash.finish());
            Ok(())
        });
        let rate = |micros: f64| PIECE_LEN as f64 / 1e3 / micros;
        let (round_trip_us, message_us) =
            measure_round_trip().context("a round trip on loopback")?;
        let (exec_us, exec_cpu_us) = measure_exec()?;
        Ok(Self {
            round_trip_us,
            file_creation_us: measure_file_creation(&scratch.0).context("creating files")?,
            exec_us,
            page_cache_gb_per_s: rate(measure_read(&scratch.0, to).context("reading a file")?),
            sha256_gb_per_s: rate(hash?),
            memory_copy_gb_per_s: rate(copy?),
            cpu: CpuCosts::measure(message_us, exec_cpu_us, &scratch.0)?,
        })
    }

    /// Each limit with its name and unit.
    pub(crate) const fn named(&self) -> [(&'static str, f64, &'static str); 6] {
        [
            ("TCP round trip on loopback", self.round_trip_us, "µs"),
            ("create a file of 4 KiB", self.file_creation_us, "µs"),
            ("run `/bin/true`", self.exec_us, "µs"),
            ("read from the page cache", self.page_cache_gb_per_s, "GB/s"),
            ("SHA-256", self.sha256_gb_per_s, "GB/s"),
            ("copy memory", self.memory_copy_gb_per_s, "GB/s"),
        ]
    }

    /// The median of each limit.
    pub(crate) fn median_of(all: &[Self]) -> Option<Self> {
        let of = |limit: fn(&Self) -> f64| median(all.iter().map(limit));
        Some(Self {
            round_trip_us: of(|one| one.round_trip_us)?,
            file_creation_us: of(|one| one.file_creation_us)?,
            exec_us: of(|one| one.exec_us)?,
            page_cache_gb_per_s: of(|one| one.page_cache_gb_per_s)?,
            sha256_gb_per_s: of(|one| one.sha256_gb_per_s)?,
            memory_copy_gb_per_s: of(|one| one.memory_copy_gb_per_s)?,
            cpu: CpuCosts {
                message_us: of(|one| one.cpu.message_us)?,
                exec_us: of(|one| one.cpu.exec_us)?,
                receive_s_per_gb: of(|one| one.cpu.receive_s_per_gb)?,
                send_s_per_gb: of(|one| one.cpu.send_s_per_gb)?,
                write_s_per_gb: of(|one| one.cpu.write_s_per_gb)?,
            },
        })
    }
}

/// Bytes that begin at a page, as those of a careful server do: some CPUs copy at a tenth of the
/// speed to addresses a few bytes behind one.
pub(super) struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    /// [`PIECE_LEN`] times `byte`.
    pub(super) fn new(byte: u8) -> Self {
        Self(vec![byte; PIECE_LEN + PAGE_LEN])
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(PAGE_LEN);
        &mut self.0[start..start + PIECE_LEN]
    }
}

/// A directory that is removed with everything in it.
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn create() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("reapi-load-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("can't remove {}: {error}", self.0.display());
        }
    }
}

/// Repeats `step` and returns the median of its times, in microseconds.
fn median_micros(mut step: impl FnMut() -> io::Result<()>) -> Result<f64> {
    let (started, mut times) = (Instant::now(), Vec::new());
    while started.elapsed() < SAMPLE_TIME || times.len() < SAMPLES_MIN {
        let from = Instant::now();
        step()?;
        times.push(from.elapsed().as_secs_f64() * 1e6);
    }
    median(times.into_iter()).context("no samples")
}

/// The time of a round trip, and what it costs the server in CPU time, in microseconds.
fn measure_round_trip() -> Result<(f64, f64)> {
    beside_server(
        |server| {
            let (mut message, mut count) = ([0; MESSAGE_LEN], 0);
            // Ends with the client's connection.
            while server.read_exact(&mut message).is_ok() && server.write_all(&message).is_ok() {
                count += 1;
            }
            Ok(count)
        },
        |mut client| {
            let mut message = [1; MESSAGE_LEN];
            median_micros(|| {
                client.write_all(&message)?;
                client.read_exact(&mut message)
            })
        },
    )
}

fn measure_file_creation(scratch: &Path) -> Result<f64> {
    let content = [3; FILE_LEN];
    let mut count = 0_u64;
    median_micros(|| {
        count += 1;
        File::create_new(scratch.join(count.to_string()))?.write_all(&content)
    })
}

fn measure_read(scratch: &Path, buffer: &mut [u8]) -> Result<f64> {
    let path = scratch.join("read");
    fs::write(&path, &*buffer)?;
    let file = File::open(&path)?;
    median_micros(|| file.read_exact_at(buffer, 0))
}

/// The time of a start, and its CPU time with that of the program, in microseconds.
fn measure_exec() -> Result<(f64, f64)> {
    let (before, mut count) = (own_cpu_time()?, 0.0);
    let time = median_micros(|| {
        count += 1.0;
        let status = Command::new(PROGRAM).status()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
    });
    let time = time.with_context(|| format!("running {PROGRAM}"))?;
    ensure!(time > 0.0, "{PROGRAM} took no time");
    Ok((time, own_cpu_time()?.saturating_sub(before).as_secs_f64() * 1e6 / count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_is_measured_and_no_file_is_left() {
        let limits = MachineLimits::measure().unwrap();
        for (name, value, _) in limits.named() {
            assert!(value > 0.0 && value.is_finite(), "{name}: {value}");
        }
        // The time of a program may be below the 10 ms to which the kernel tells it.
        let CpuCosts { message_us, exec_us: _, receive_s_per_gb, send_s_per_gb, write_s_per_gb } =
            limits.cpu;
        for cost in [message_us, receive_s_per_gb, send_s_per_gb, write_s_per_gb] {
            assert!(cost > 0.0 && cost.is_finite(), "{:?}", limits.cpu);
        }
        let scratch = ScratchDirectory::create().unwrap();
        fs::write(scratch.0.join("file"), "x").unwrap();
        let path = scratch.0.clone();
        drop(scratch);
        assert!(!path.exists());
    }

    #[test]
    fn the_median_is_taken_of_each_limit() {
        let of = |value: f64| MachineLimits {
            round_trip_us: value,
            file_creation_us: 10.0 - value,
            exec_us: 1.0,
            page_cache_gb_per_s: 1.0,
            sha256_gb_per_s: 1.0,
            memory_copy_gb_per_s: 1.0,
            cpu: CpuCosts { message_us: value, ..CpuCosts::default() },
        };
        let median = MachineLimits::median_of(&[of(1.0), of(9.0), of(2.0)]).unwrap();
        assert_eq!((median.round_trip_us, median.file_creation_us), (2.0, 8.0));
        assert_eq!(median.cpu, CpuCosts { message_us: 2.0, ..CpuCosts::default() });
        assert_eq!(MachineLimits::median_of(&[]), None);
    }
}
