//! Takes CPU profiles of this process: samples the stacks of all threads for some seconds.
//!
//! A timer of the process's CPU time sends SIGPROF to a running thread, and the signal handler
//! records its stack. Idle threads are not interrupted. An interrupted system call returns EINTR;
//! the executors and this program then try again.

pub(crate) mod formats;
pub(crate) mod symbols;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};
use tokio::sync::oneshot;

pub(crate) const SECONDS_MAX: u64 = 60;
const SECONDS_DEFAULT: u64 = 10;
/// Not 100, because many tasks run a hundred times a second: samples at the same rate would always
/// or never hit them.
const SAMPLES_PER_SECOND_MAX: u64 = 99;
/// Each takes 4 KiB.
const SAMPLES_MAX: u64 = 50_000;
/// The unwinder can't leave the kernel's vDSO.
const UNWIND_BLOCKLIST: [&str; 1] = ["vdso"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProfileFormat {
    /// One line for each stack, for flame graphs.
    Folded,
    Pprof,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProfileRequest {
    /// From 1 to [`SECONDS_MAX`].
    pub seconds: u64,
    pub format: ProfileFormat,
}

impl ProfileRequest {
    /// Parses a URL query `seconds=N&format=folded|pprof`.
    pub(crate) fn parse(query: &str) -> Result<Self, String> {
        let mut request = Self { seconds: SECONDS_DEFAULT, format: ProfileFormat::Folded };
        for (key, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            match (key, value) {
                ("seconds", text) => {
                    let seconds = text.parse().ok();
                    let in_range = seconds.filter(|seconds| (1..=SECONDS_MAX).contains(seconds));
                    let error = || format!("seconds must be a number from 1 to {SECONDS_MAX}\n");
                    request.seconds = in_range.ok_or_else(error)?;
                }
                ("format", "folded") => request.format = ProfileFormat::Folded,
                ("format", "pprof") => request.format = ProfileFormat::Pprof,
                ("format", _) => return Err("format must be folded or pprof\n".to_owned()),
                _ => return Err("unknown parameter; use seconds and format\n".to_owned()),
            }
        }
        Ok(request)
    }
}

/// Takes one profile at a time: a process has only one profiling timer.
#[derive(Debug, Default)]
pub(crate) struct Profiler {
    is_running: Arc<AtomicBool>,
}

/// Allows the next profile when it is dropped.
struct RunningProfile(Arc<AtomicBool>);

impl Drop for RunningProfile {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

pub(crate) type ProfileResult = io::Result<Vec<u8>>;

impl Profiler {
    /// Starts a profile on a thread of its own. `None` if another one is running.
    pub(crate) fn start(
        &self,
        request: ProfileRequest,
    ) -> Option<oneshot::Receiver<ProfileResult>> {
        if self.is_running.swap(true, Ordering::AcqRel) {
            return None;
        }
        let running = RunningProfile(self.is_running.clone());
        let (sender, receiver) = oneshot::channel();
        let work = move || {
            let outcome = take_profile(request);
            drop(running);
            // The client may have disconnected.
            let _ = sender.send(outcome);
        };
        // Without a thread the sender is dropped, and the client gets an error.
        let spawned = thread::Builder::new().name("profile".to_owned()).spawn(work);
        if let Err(error) = spawned {
            tracing::warn!(%error, "can't start a thread for a profile");
        }
        Some(receiver)
    }
}

/// Limits the samples of all CPUs together to [`SAMPLES_MAX`].
fn samples_per_second(seconds: u64, cpus: u64) -> u64 {
    (SAMPLES_MAX / (seconds.max(1) * cpus.max(1))).clamp(1, SAMPLES_PER_SECOND_MAX)
}

fn take_profile(request: ProfileRequest) -> ProfileResult {
    let cpus = thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
    let rate = samples_per_second(request.seconds, cpus);
    let frequency = i32::try_from(rate).unwrap_or(1);
    let profile =
        pprof::ProfilerGuardBuilder::default().frequency(frequency).blocklist(&UNWIND_BLOCKLIST);
    let profile = profile.build().map_err(io::Error::other)?;
    thread::sleep(Duration::from_secs(request.seconds));
    let report = profile.report().build_unresolved().map_err(io::Error::other)?;
    // Stops the timer first, because finding names takes longer than sampling.
    drop(profile);
    let stacks = symbols::resolve_stacks(report.data.iter().map(|(sample, count)| {
        let thread = sample.thread_name.get(..sample.thread_name_length).unwrap_or_default();
        (thread, sample.frames.as_slice(), u64::try_from(*count).unwrap_or_default())
    }));
    Ok(match request.format {
        ProfileFormat::Folded => formats::write_folded(&stacks).into_bytes(),
        ProfileFormat::Pprof => {
            formats::write_pprof(&stacks, Duration::from_secs(request.seconds), rate)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_parsed_or_refused() {
        let good = |query: &str, seconds, form| {
            assert_eq!(
                ProfileRequest::parse(query),
                Ok(ProfileRequest { seconds, format: form }),
                "{query}"
            );
        };
        good("", 10, ProfileFormat::Folded);
        good("seconds=1", 1, ProfileFormat::Folded);
        good("seconds=60&format=pprof", 60, ProfileFormat::Pprof);
        good("format=folded", 10, ProfileFormat::Folded);
        for query in ["seconds=0", "seconds=61", "seconds=-1", "seconds=", "format=svg", "hz=1000"]
        {
            assert!(ProfileRequest::parse(query).is_err(), "{query}");
        }
    }

    #[test]
    fn the_number_of_samples_is_limited() {
        assert_eq!(samples_per_second(1, 2), SAMPLES_PER_SECOND_MAX);
        for (seconds, cpus) in [(60, 2), (60, 64), (60, 1024), (1, 1024), (0, 0)] {
            let rate = samples_per_second(seconds, cpus);
            assert!(rate >= 1);
            assert!(rate == 1 || rate * seconds * cpus <= SAMPLES_MAX, "{seconds} {cpus}");
        }
    }
}
