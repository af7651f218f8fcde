//! [`ResultEvents`]: second results and finished runs, queued for analysis off the data path.
//!
//! A writer never waits: when a queue is full, the event is dropped and counted.

use super::stored_result::current_time;
use crate::{ActionCache, action_cache::is_private_instance};
use base::{
    clock::Clock,
    digest::{Digest, DigestFunction},
};
use bytes::Bytes;
use proto::{
    node::{ActionRun, ResultWriter, result_writer::Kind},
    reapi::{self, ActionResult},
};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The mnemonic of Bazel's tests.
pub const TEST_MNEMONIC: &str = "TestRunner";
/// The memory of each queue.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// What an event counts for, besides the records in it.
const EVENT_BYTES: usize = 1 << 10;

/// A run of an action that passed, failed or timed out.
#[derive(Clone, Debug)]
pub struct FinishedRun {
    /// The instance of the action.
    pub instance: String,
    /// The action.
    pub action: Digest,
    /// How it ended.
    pub run: ActionRun,
    /// Whether this node executed it and cached the result.
    pub is_cached_execution: bool,
}

impl FinishedRun {
    /// A run with this result, without a time.
    #[must_use]
    pub fn describe(
        function: DigestFunction,
        result: &ActionResult,
        writer: Option<ResultWriter>,
    ) -> ActionRun {
        let text = |wire: Option<&reapi::Digest>| {
            let wire = wire.filter(|wire| wire.size_bytes > 0);
            let digest = wire.map(|wire| Digest::parse(function, &wire.hash, wire.size_bytes));
            digest.and_then(Result::ok).map(|digest| digest.to_string()).unwrap_or_default()
        };
        let mut files = result.output_files.iter();
        let log = files.find(|file| file.path.rsplit('/').next() == Some("test.log"));
        ActionRun {
            writer,
            exit_code: result.exit_code,
            log: text(log.and_then(|log| log.digest.as_ref()).or(result.stdout_digest.as_ref())),
            stderr: text(result.stderr_digest.as_ref()),
            ..ActionRun::default()
        }
    }
}

/// The queues of a node.
#[derive(Default)]
pub struct ResultEvents {
    pairs: Queue<[Bytes; 2]>,
    runs: Queue<FinishedRun>,
    reuses: Queue<(String, Digest)>,
}

impl ResultEvents {
    pub(super) fn report_pair(&self, one: Bytes, other: Bytes) {
        self.pairs.push(one.len() + other.len(), [one, other]);
    }

    /// Takes the queued pairs of stored records that met under one key. Either may be the newer
    /// one, or a tombstone.
    pub fn take_pairs(&self) -> impl Iterator<Item = [Bytes; 2]> {
        self.pairs.take()
    }

    /// Takes the queued runs.
    pub fn take_runs(&self) -> impl Iterator<Item = FinishedRun> {
        self.runs.take()
    }

    /// Takes the instances and actions that got a reused result.
    pub fn take_reuses(&self) -> impl Iterator<Item = (String, Digest)> {
        self.reuses.take()
    }

    /// Whether nothing is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pairs.receiver.is_empty()
            && self.runs.receiver.is_empty()
            && self.reuses.receiver.is_empty()
    }

    /// The events that were dropped since the node started.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.pairs.dropped.load(Relaxed)
            + self.runs.dropped.load(Relaxed)
            + self.reuses.dropped.load(Relaxed)
    }
}

impl ActionCache<'_> {
    /// Reports a run by this handle's writer.
    pub fn report_run(
        self,
        action: Digest,
        result: &ActionResult,
        timed_out: bool,
        is_cached_execution: bool,
    ) {
        // Its caller could make any action look flaky.
        if is_private_instance(&self.cas.instance) {
            return;
        }
        let writer = self.cas.writer.as_deref().cloned();
        let run = ActionRun {
            time_ms: (current_time(Clock::start()) / 1000).cast_signed(),
            timed_out,
            ..FinishedRun::describe(action.function(), result, writer)
        };
        // Bazel makes a missing test.xml in an action with the test's mnemonic. A test has a log.
        let is_report =
            matches!(&result.output_files[..], [one] if one.path.ends_with("/test.xml"));
        if is_report && run.log.is_empty() && run.exit_code == 0 && !timed_out {
            return;
        }
        let instance = self.cas.instance.to_string();
        let run = FinishedRun { instance, action, run, is_cached_execution };
        self.cas.tiers.events.runs.push(0, run);
    }

    /// Reports that an action has got the result of another one.
    pub fn report_reuse(self, action: Digest) {
        self.cas.tiers.events.reuses.push(0, (self.cas.instance.to_string(), action));
    }

    /// An uploaded result is a run too. Only those of tests and failures are worth the cost.
    pub(super) fn report_upload(self, action: Digest, result: &ActionResult) {
        let Some(writer) = self.cas.writer.as_deref() else { return };
        if writer.kind() == Kind::Uploaded
            && (result.exit_code != 0 || writer.mnemonic == TEST_MNEMONIC)
        {
            self.report_run(action, result, false, false);
        }
    }
}

/// A lock-free queue with a limit in bytes.
struct Queue<T> {
    sender: async_channel::Sender<(usize, T)>,
    receiver: async_channel::Receiver<(usize, T)>,
    bytes: AtomicUsize,
    dropped: AtomicU64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        let (sender, receiver) = async_channel::unbounded();
        Self { sender, receiver, bytes: AtomicUsize::new(0), dropped: AtomicU64::new(0) }
    }
}

impl<T> Queue<T> {
    fn push(&self, bytes: usize, event: T) {
        let bytes = bytes + EVENT_BYTES;
        let add = |used: usize| Some(used + bytes).filter(|sum| *sum <= QUEUE_BYTES_MAX);
        if self.bytes.try_update(Relaxed, Relaxed, add).is_err() {
            self.dropped.fetch_add(1, Relaxed);
            return;
        }
        // The queue owns the receiver, so the channel is open.
        drop(self.sender.try_send((bytes, event)));
    }

    /// Ends after the events that are queued now.
    fn take(&self) -> impl Iterator<Item = T> {
        (0..self.receiver.len()).map_while(|_| {
            let (bytes, event) = self.receiver.try_recv().ok()?;
            self.bytes.fetch_sub(bytes, Relaxed);
            Some(event)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_events_until_it_is_read() {
        let queue = Queue::default();
        (0..5).for_each(|number| queue.push(QUEUE_BYTES_MAX / 4, number));
        assert_eq!(queue.dropped.load(Relaxed), 2);
        assert!(queue.take().eq(0..3));
        queue.push(QUEUE_BYTES_MAX / 2, 5);
        assert!(queue.take().eq([5]));
    }
}
