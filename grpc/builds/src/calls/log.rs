//! The calls that the recorder has yet to collect. Each core appends to a log of its own,
//! which the recorder takes as a whole. The log is a few arrays, so that a call allocates nothing
//! here and both threads access memory in sequence. The RequestMetadata stays encoded.

use crate::calls::ActionEnd;
use base::{clock::unix_ms, digest::Digest, text::is_same_text};
use net::auth::Caller;
use parking_lot::{Mutex, MutexGuard};
use proto::node::{FailedDownload, RefusedCalls};
use std::{
    net::IpAddr,
    ops::Range,
    sync::Arc,
    time::{Instant, SystemTime},
};
use tokio::sync::Notify;

/// The entries of one log, and the bytes of their metadata. Further calls are not counted.
const ENTRIES_MAX: usize = 16_384;
const METADATA_BYTES_MAX: usize = 8 << 20;
/// With so many entries, the recorder collects them before its time.
const ENTRIES_DUE: usize = 512;

/// Who made a call, and for which instance.
#[derive(Clone)]
pub(crate) struct CallOrigin {
    /// `None` on a Unix socket.
    pub(crate) client: Option<IpAddr>,
    /// `None` if authentication failed.
    pub(crate) caller: Option<Caller>,
    /// `None` unless the call has reached a service that reads the instance. The caller may have no
    /// permission there.
    pub(crate) instance: Option<Box<str>>,
}

impl CallOrigin {
    fn is_same(&self, other: &Self) -> bool {
        self.client == other.client
            && are_same(self.caller.as_ref(), other.caller.as_ref(), Caller::is_clone_of)
            && are_same(self.instance.as_deref(), other.instance.as_deref(), is_same_text)
    }
}

/// Compares optional values with `is_same`.
pub(crate) fn are_same<T>(
    one: Option<T>,
    other: Option<T>,
    is_same: impl Fn(T, T) -> bool,
) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => is_same(one, other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// What one or more calls have done.
#[derive(Clone, Default)]
pub(crate) struct CallCounts {
    pub(crate) accepted: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// The action whose result was looked up, and whether it was a hit.
    pub(crate) lookup: Option<(Digest, bool)>,
    /// Whether that hit has standard output or standard error.
    pub(crate) has_printed: bool,
    pub(crate) refusal: Option<Box<RefusedCalls>>,
}

pub(crate) enum BuildEvent {
    /// The client begins to wait for an execution. The pool is empty if it resumes to.
    WaitBegan {
        action: Digest,
        pool: String,
    },
    /// Its call has ended before the execution.
    WaitAbandoned(Digest),
    ActionEnded(ActionEnd),
    DownloadFailed(FailedDownload),
}

struct Entry {
    /// Positions in the arrays of the log.
    metadata: Range<usize>,
    origin: usize,
    counts: CallCounts,
    /// Since the start of the node.
    ended_ms: i64,
    event: Option<Box<BuildEvent>>,
}

/// Consecutive calls with the same metadata and origin.
#[derive(Clone, Copy)]
pub(crate) struct LoggedCalls<'a> {
    /// The header with the RequestMetadata.
    pub(crate) metadata: &'a [u8],
    /// Consecutive entries refer to the same value if their origins are equal.
    pub(crate) origin: &'a CallOrigin,
    pub(crate) counts: &'a CallCounts,
    /// When the last one ended, in milliseconds since 1970.
    pub(crate) ended_ms: i64,
    pub(crate) event: Option<&'a BuildEvent>,
}

/// The calls of one core since they were last taken.
#[derive(Default)]
pub(crate) struct CallLog {
    entries: Vec<Entry>,
    metadata: Vec<u8>,
    origins: Vec<CallOrigin>,
    /// Calls for which there was no room.
    pub(crate) lost: u64,
    /// When the node started, in milliseconds since 1970. Set when the log is taken.
    node_start_ms: i64,
}

impl CallLog {
    pub(crate) fn iter(&self) -> impl Iterator<Item = LoggedCalls<'_>> {
        self.entries.iter().map(|entry| LoggedCalls {
            metadata: &self.metadata[entry.metadata.clone()],
            origin: &self.origins[entry.origin],
            counts: &entry.counts,
            ended_ms: self.node_start_ms.saturating_add(entry.ended_ms),
            event: entry.event.as_deref(),
        })
    }

    fn lengths(&self) -> (usize, usize) {
        (self.entries.len(), self.metadata.len())
    }

    /// An empty log for the same rate of calls as one with these lengths. That of an idle core has
    /// no memory.
    fn successor((entries, metadata_bytes): (usize, usize)) -> Self {
        let room = |length: usize| length + length / 8;
        Self {
            entries: Vec::with_capacity(room(entries)),
            metadata: Vec::with_capacity(room(metadata_bytes)),
            ..Self::default()
        }
    }
}

/// The logs of all cores. Clones share them.
#[derive(Clone)]
pub struct BuildLogs {
    cores: Arc<[CoreBuildLog]>,
    due: Arc<Notify>,
}

/// The log of one core. Clones share it.
#[derive(Clone)]
pub struct CoreBuildLog(Arc<SharedLog>);

struct SharedLog {
    log: Mutex<CallLog>,
    due: Arc<Notify>,
    /// When the node started.
    started: Instant,
}

impl BuildLogs {
    pub fn new(cores: u16) -> Self {
        let (started, due) = (Instant::now(), Arc::new(Notify::new()));
        let core = |_| SharedLog { log: Mutex::default(), due: due.clone(), started };
        Self { cores: (0..cores).map(core).map(Arc::new).map(CoreBuildLog).collect(), due }
    }

    pub fn on_core(&self, core: u16) -> CoreBuildLog {
        self.cores[usize::from(core)].clone()
    }

    /// Returns when a core has many entries.
    pub(crate) async fn wait_until_due(&self) {
        self.due.notified().await;
    }

    /// What the cores have appended until now.
    pub(crate) fn take(&self) -> Vec<CallLog> {
        self.cores.iter().map(CoreBuildLog::take).collect()
    }
}

impl CoreBuildLog {
    fn lock(&self) -> MutexGuard<'_, CallLog> {
        self.0.log.lock()
    }

    fn take(&self) -> CallLog {
        // Counted back from now: since the start the clock may have been set, or the machine have
        // slept.
        let start = SystemTime::now().checked_sub(self.0.started.elapsed());
        // Allocated without the lock, because the core would wait for this thread's page faults.
        let lengths = self.lock().lengths();
        let successor = CallLog::successor(lengths);
        let taken = std::mem::replace(&mut *self.lock(), successor);
        CallLog { node_start_ms: start.map_or(0, unix_ms), ..taken }
    }

    /// The calls of one action share an entry, unless they add more than numbers.
    pub(super) fn append(
        &self,
        (metadata, origin): (&[u8], &CallOrigin),
        now: Instant,
        counts: CallCounts,
        event: Option<Box<BuildEvent>>,
    ) {
        let ended_ms = now.saturating_duration_since(self.0.started).as_millis();
        let ended_ms = i64::try_from(ended_ms).unwrap_or(i64::MAX);
        let log = &mut *self.lock();
        let is_same_origin = log.origins.last().is_some_and(|last| last.is_same(origin));
        if is_same_origin
            && event.is_none()
            && counts.lookup.is_none()
            && counts.refusal.is_none()
            && let Some(last) = log.entries.last_mut()
            && log.metadata[last.metadata.clone()] == *metadata
        {
            last.counts.accepted += counts.accepted;
            last.counts.received_bytes += counts.received_bytes;
            last.counts.sent_bytes += counts.sent_bytes;
            last.ended_ms = ended_ms;
            return;
        }
        let range = log.metadata.len()..log.metadata.len() + metadata.len();
        if log.entries.len() == ENTRIES_MAX || range.end > METADATA_BYTES_MAX {
            log.lost += 1;
            return;
        }
        log.metadata.extend_from_slice(metadata);
        if !is_same_origin {
            log.origins.push(origin.clone());
        }
        let origin = log.origins.len() - 1;
        log.entries.push(Entry { metadata: range, origin, counts, ended_ms, event });
        if log.entries.len() == ENTRIES_DUE {
            self.0.due.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn origin(instance: &str) -> CallOrigin {
        CallOrigin { client: None, caller: None, instance: Some(instance.into()) }
    }

    const READ: CallCounts = CallCounts {
        accepted: 1,
        received_bytes: 10,
        sent_bytes: 100,
        lookup: None,
        has_printed: false,
        refusal: None,
    };

    #[test]
    fn only_calls_that_add_nothing_but_counts_share_an_entry() {
        let lookup = CallCounts { lookup: Some((Digest::of(b"action"), true)), ..READ };
        let other_caller = CallOrigin { caller: Some(Caller::peer("other")), ..origin("main") };
        let other_client = CallOrigin { client: Some([10, 0, 0, 1].into()), ..origin("main") };
        let refused = CallCounts { refusal: Some(Box::default()), ..READ };
        let failed = Some(Box::new(BuildEvent::DownloadFailed(FailedDownload::default())));
        for (case, metadata, second_origin, counts, event, sent) in [
            ("read", "a", origin("main"), READ, None, &[200][..]),
            ("metadata", "b", origin("main"), READ, None, &[100, 100]),
            ("instance", "a", origin(""), READ, None, &[100, 100]),
            ("caller", "a", other_caller, READ, None, &[100, 100]),
            ("client", "a", other_client, READ, None, &[100, 100]),
            ("lookup", "a", origin("main"), lookup.clone(), None, &[100, 100]),
            ("refusal", "a", origin("main"), refused, None, &[100, 100]),
            ("event", "a", origin("main"), READ, failed, &[100, 100]),
        ] {
            let (core, now) = (BuildLogs::new(1).on_core(0), Instant::now());
            core.append((b"a", &origin("main")), now, lookup.clone(), None);
            core.append((metadata.as_bytes(), &second_origin), now, counts, event);
            let log = core.take();
            let entries: Vec<_> = log.iter().collect();
            let found: Vec<_> = entries.iter().map(|calls| calls.counts.sent_bytes).collect();
            assert_eq!(found, sent, "{case}");
            assert_eq!(entries[0].counts.lookup, lookup.lookup, "{case}");
            let last = entries.last().unwrap();
            assert!(last.metadata == metadata.as_bytes() && last.origin.is_same(&second_origin));
        }
    }

    #[test]
    fn a_full_log_counts_lost_calls_and_an_idle_one_has_no_memory() {
        for (length, kept) in [(8, ENTRIES_MAX), (4096, METADATA_BYTES_MAX / 4096)] {
            let logs = BuildLogs::new(1);
            let core = logs.on_core(0);
            assert!(logs.wait_until_due().now_or_never().is_none());
            for number in 0..kept + 3 {
                let metadata = format!("{number:length$}");
                core.append((metadata.as_bytes(), &origin("")), Instant::now(), READ, None);
            }
            assert!(logs.wait_until_due().now_or_never().is_some());
            let log = core.take();
            assert_eq!((log.iter().count(), log.lost), (kept, 3));
            assert_eq!(core.take().iter().count(), 0);
            assert_eq!(core.lock().metadata.capacity(), 0);
        }
    }
}
