//! The last measurements under one key, the estimate that follows from them, and their encoding.

use action::size::ActionSize;
use bytes::{Buf, BufMut};
use std::time::Duration;

/// Measurements that are kept under a key. A peak is forgotten after this many smaller runs.
pub(super) const SAMPLES_MAX: usize = 4;
/// The margin on a memory peak is the peak divided by this.
const MARGIN_DIVISOR: u64 = 8;
/// Waiting for free CPUs would cost a shorter action more than sharing them.
const PARALLEL_MILLISECONDS_MIN: u64 = 1000;

/// Bytes of a record: the key, the samples and a checksum, all little-endian.
pub(super) const RECORD_BYTES: usize = 8 + SAMPLES_MAX * 10 + 4;
/// The initial value of a record's checksum. A new format takes another one, so that each version
/// skips the records of the other.
const FORMAT: u32 = 1;

/// One measurement. Without memory it is an unused place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sample {
    memory_kibibytes: u32,
    milliseconds: u32,
    cpu_hundredths: u16,
}

/// The last measurements, latest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Samples([Sample; SAMPLES_MAX]);

/// Which of the measured peaks of memory an estimate follows.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peak {
    Highest,
    /// For a key that unrelated actions share: a single outlier must not hold up all others.
    SecondHighest,
}

impl Samples {
    pub(super) fn add(&mut self, size: ActionSize) {
        self.push(Sample {
            memory_kibibytes: to_kibibytes(size.memory_bytes),
            milliseconds: size.duration.as_millis().try_into().unwrap_or(u32::MAX).max(1),
            cpu_hundredths: (size.cpu_millis / 10).try_into().unwrap_or(u16::MAX),
        });
    }

    /// Adds a run that was killed, which says nothing about CPUs and duration.
    pub(super) fn add_memory(&mut self, bytes: u64) {
        self.push(Sample { memory_kibibytes: to_kibibytes(bytes), ..self.0[0] });
    }

    fn push(&mut self, sample: Sample) {
        self.0.rotate_right(1);
        self.0[0] = sample;
    }

    pub(super) fn estimate(&self, peak: Peak) -> ActionSize {
        let mut peaks = self.0.map(|sample| u64::from(sample.memory_kibibytes) << 10);
        peaks.sort_unstable_by(|one, other| other.cmp(one));
        let memory = match peak {
            Peak::SecondHighest if peaks[1] > 0 => peaks[1],
            _ => peaks[0],
        };
        let timed = self.0.iter().filter(|sample| sample.milliseconds > 0);
        let total: u64 = timed.clone().map(|sample| u64::from(sample.milliseconds)).sum();
        let milliseconds = total / timed.clone().count().max(1) as u64;
        // Unlike memory, CPUs can be shared, so a low estimate costs less than an idle slot. Thus
        // their mean use counts, and no fraction of one.
        let cpus = timed.map(Sample::cpu_microseconds).sum::<u64>() / (1000 * total.max(1));
        let is_long = milliseconds >= PARALLEL_MILLISECONDS_MIN;
        ActionSize {
            memory_bytes: memory + memory / MARGIN_DIVISOR,
            // The first CPU is that of the slot.
            cpu_millis: if is_long { 1000 * cpus.saturating_sub(1) } else { 0 },
            duration: Duration::from_millis(milliseconds),
        }
    }

    /// Appends a record of [`RECORD_BYTES`].
    pub(super) fn encode(&self, key: u64, records: &mut Vec<u8>) {
        let start = records.len();
        records.put_u64_le(key);
        for sample in self.0 {
            records.put_u32_le(sample.memory_kibibytes);
            records.put_u32_le(sample.milliseconds);
            records.put_u16_le(sample.cpu_hundredths);
        }
        records.put_u32_le(checksum(&records[start..]));
    }

    /// The key and the samples of a record; `None` if it is corrupt.
    pub(super) fn decode(record: &[u8; RECORD_BYTES]) -> Option<(u64, Self)> {
        let (mut body, expected) = record.split_last_chunk()?;
        if checksum(body) != u32::from_le_bytes(*expected) {
            return None;
        }
        let key = body.get_u64_le();
        let samples = std::array::from_fn(|_| Sample {
            memory_kibibytes: body.get_u32_le(),
            milliseconds: body.get_u32_le(),
            cpu_hundredths: body.get_u16_le(),
        });
        (key != 0).then_some((key, Self(samples)))
    }
}

impl Sample {
    fn cpu_microseconds(&self) -> u64 {
        u64::from(self.cpu_hundredths) * 10 * u64::from(self.milliseconds)
    }
}

/// Never 0.
fn to_kibibytes(bytes: u64) -> u32 {
    bytes.div_ceil(1024).try_into().unwrap_or(u32::MAX).max(1)
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(FORMAT);
    hasher.update(bytes);
    hasher.finalize()
}
