//! Counts the calls of builds, on the core that serves them. Consecutive calls with the same
//! headers and the same instance share their counters. The headers are not decoded here: `builds`
//! does that, once for each header, when it collects the counts.

use crate::{metrics::counters::SingleWriterCounter, services::INSTANCE_BYTES_MAX};
use base::{digest::Digest, env::clock::unix_millis};
use config::text::is_same_text;
use crossbeam_queue::ArrayQueue;
use exec::Timestamps;
use http::HeaderValue;
use http2::Head;
use net::{
    auth::{Caller, InstanceObserver, PEER_HEADER, RequestHead},
    protocol::reapi::digest_from_proto,
};
use proto::{
    node::{FailedDownload, RefusedCalls, build_action::Lookup},
    reapi::ActionResult,
};
use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::Notify;

/// What one core has for `builds` at most. More is not counted.
const WAITING_MAX: usize = 8192;
/// With so many, `builds` collects them before its time.
const WAITING_DUE: usize = WAITING_MAX / 16;
/// Longer request metadata is that of no build tool.
const METADATA_BYTES_MAX: usize = 4096;
/// Outputs of an action whose hashes are recorded.
const OUTPUT_HASHES_MAX: usize = 16;

/// The calls that `builds` has yet to collect. Clones share them.
#[derive(Clone)]
pub struct BuildCallMetrics {
    cores: Arc<[Arc<WaitingCalls>]>,
    due: Arc<Notify>,
}

/// For the calls of one core.
#[derive(Clone)]
pub struct CoreBuildCalls(Arc<WaitingCalls>);

struct WaitingCalls {
    events: ArrayQueue<BuildEvent>,
    lost: AtomicU64,
    due: Arc<Notify>,
    /// When the node started.
    started: Instant,
}

pub enum BuildEvent {
    /// New headers. Their counters may grow as long as others refer to them.
    Calls(Arc<BuildCalls>),
    ActionEnded(Arc<BuildCalls>, Box<ActionEnd>),
    DownloadFailed(Arc<BuildCalls>, Box<FailedDownload>),
}

/// How an action of a build ended.
pub struct ActionEnd {
    pub action: Digest,
    /// Names the action where the request metadata does not; may be empty.
    pub output: String,
    /// What Execute found; `None` if the client has run the action itself.
    pub lookup: Option<Lookup>,
    /// Whether the result is in the cache.
    pub(crate) is_stored: bool,
    /// Zero if it is not known.
    pub(crate) run_time: Duration,
    pub exit_code: i32,
    /// Why there is no result; may be empty.
    pub error: String,
    /// Whether the node refused the action or its result.
    pub(crate) is_refused: bool,
    /// See `BuildAction.output_hashes`.
    pub(crate) output_hashes: Vec<u64>,
    /// In milliseconds since 1970.
    pub ended_ms: i64,
}

impl ActionEnd {
    /// The end of an action with this result.
    pub(crate) fn with_result(action: Digest, result: &ActionResult) -> Self {
        let metadata = result.execution_metadata.as_ref();
        let stages = metadata.map(|times| Timestamps::from_metadata(times).stage_durations());
        // The first stage is the queue. A client may send any times, and a sum would panic.
        let stages = stages.iter().flat_map(|stages| &stages[1..]).flatten().copied();
        let run_time = stages.fold(Duration::ZERO, Duration::saturating_add);
        let files = result.output_files.iter().map(|file| &file.digest);
        let trees = result.output_directories.iter().map(|directory| &directory.tree_digest);
        let outputs = files.chain(trees).take(OUTPUT_HASHES_MAX);
        let outputs = outputs.filter_map(|one| digest_from_proto(action.function(), one.as_ref()));
        let outputs = outputs.filter(|output| !output.is_empty());
        Self {
            action,
            is_refused: false,
            output_hashes: outputs.map(|output| output.hash_prefix()).collect(),
            output: String::new(),
            lookup: None,
            is_stored: false,
            run_time,
            exit_code: result.exit_code,
            error: String::new(),
            ended_ms: unix_ms(SystemTime::now()),
        }
    }

    /// The end of an action that the node refused to execute, or whose result it refused to store.
    pub(crate) fn refused(action: Digest, error: String) -> Self {
        Self { error, is_refused: true, ..Self::with_result(action, &ActionResult::default()) }
    }
}

/// How a call of a build ended.
pub(super) enum BuildCallEnd {
    Accepted,
    /// The client went away, perhaps before the node knew who it was.
    Cancelled,
    /// Without a count.
    Refused(RefusedCalls),
}

/// The counters of calls with the same headers. One thread writes all but `received_bytes`.
pub struct BuildCalls {
    core: Arc<WaitingCalls>,
    /// The encoded RequestMetadata.
    pub metadata: HeaderValue,
    /// `None` on a Unix socket.
    pub client: Option<IpAddr>,
    is_announced: AtomicBool,
    accepted: SingleWriterCounter,
    refused: SingleWriterCounter,
    hits: SingleWriterCounter,
    misses: SingleWriterCounter,
    /// Services that use tonic's codec receive their requests on another thread.
    received_bytes: AtomicU64,
    sent_bytes: SingleWriterCounter,
    /// When the last call ended, in milliseconds since the start of the node.
    ended_ms: AtomicU64,
    /// Unset if authentication failed.
    caller: OnceLock<Caller>,
    /// Unset until a call has reached a service that reads the instance.
    instance: OnceLock<Box<str>>,
    /// The first action whose result was looked up.
    action: OnceLock<Digest>,
    /// Why the first call was refused; without a count.
    refusal: OnceLock<RefusedCalls>,
}

/// The counters of one call. It starts with those of its headers, and moves to counters of its own
/// if it names another instance than the calls before it.
pub(crate) struct CallCounters {
    shared: Arc<BuildCalls>,
    own: OnceLock<Arc<BuildCalls>>,
}

impl CallCounters {
    pub(crate) fn get(&self) -> &Arc<BuildCalls> {
        self.own.get().unwrap_or(&self.shared)
    }
}

impl InstanceObserver for CallCounters {
    fn observe_instance(&self, instance: &str) {
        let shared = &self.shared;
        shared.observe_instance(instance);
        if !shared.instance().is_some_and(|name| is_same_text(name, instance)) {
            let own = BuildCalls::new(&shared.core, &shared.metadata, shared.client);
            shared.caller().inspect(|caller| own.set_caller(caller));
            own.observe_instance(instance);
            self.own.get_or_init(|| own);
        }
    }
}

impl InstanceObserver for BuildCalls {
    fn observe_instance(&self, instance: &str) {
        if instance.len() <= INSTANCE_BYTES_MAX {
            self.instance.get_or_init(|| instance.into());
        }
    }
}

/// The counters at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BuildCallTotals {
    pub(crate) accepted: u64,
    pub refused: u64,
    pub hits: u64,
    pub misses: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

impl BuildCallMetrics {
    pub fn new(cores: u16) -> Self {
        let (started, due) = (Instant::now(), Arc::new(Notify::new()));
        let core = |_| {
            Arc::new(WaitingCalls {
                events: ArrayQueue::new(WAITING_MAX),
                lost: AtomicU64::new(0),
                due: due.clone(),
                started,
            })
        };
        Self { cores: (0..cores).map(core).collect(), due }
    }

    /// Returns when a core has gathered many events.
    pub(crate) async fn wait_until_due(&self) {
        self.due.notified().await;
    }

    pub fn on_core(&self, core: u16) -> CoreBuildCalls {
        CoreBuildCalls(self.cores[usize::from(core)].clone())
    }

    /// What has come until now, in the order of each core.
    pub fn take(&self) -> impl Iterator<Item = BuildEvent> {
        self.cores
            .iter()
            .flat_map(|core| (0..core.events.len()).map_while(move |_| core.events.pop()))
    }

    /// When the node started, counted back from now: since then the clock may have been set, or the
    /// machine have slept.
    pub(crate) fn node_start(&self) -> SystemTime {
        let age = self.cores.first().map(|core| core.started.elapsed()).unwrap_or_default();
        SystemTime::now().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// How many times a core had no room, since this was last asked.
    pub(crate) fn take_lost(&self) -> u64 {
        self.cores.iter().map(|core| core.lost.swap(0, Ordering::Relaxed)).sum()
    }
}

/// Finds the counters for the requests of one connection that share their headers, apart from the
/// deadline and the RequestMetadata.
pub(crate) struct HeadBuildCalls {
    core: Arc<WaitingCalls>,
    client: Option<IpAddr>,
    /// Only the connection's thread uses it, but the extensions of a request have to be `Sync`.
    last: Mutex<Option<Arc<BuildCalls>>>,
}

impl CoreBuildCalls {
    /// `None` if requests with these headers count for no build.
    pub(crate) fn for_head(&self, head: &Head) -> Option<HeadBuildCalls> {
        // The node that forwards a request has counted it. Health checks need no permission, and
        // strangers must not fill the history with them.
        let is_other_protocol =
            ["/grpc.", "/google.devtools."].map(|start| head.uri.path().starts_with(start));
        if head.headers.contains_key(PEER_HEADER) || is_other_protocol.contains(&true) {
            return None;
        }
        let client = RequestHead::new(&head.headers, &head.extensions).client_address();
        let client = client.map(|client| client.ip().to_canonical());
        Some(HeadBuildCalls { core: self.0.clone(), client, last: Mutex::new(None) })
    }
}

impl HeadBuildCalls {
    /// `None` for a request without RequestMetadata. Only requests that have arrived whole share
    /// counters, because a streamed one counts its bytes before its instance is known.
    pub(crate) fn of_request(&self, head: RequestHead<'_>, is_whole: bool) -> Option<CallCounters> {
        let metadata = head.request_metadata_value();
        let metadata = metadata.filter(|value| value.len() <= METADATA_BYTES_MAX)?;
        let new = || BuildCalls::new(&self.core, metadata, self.client);
        let shared = if is_whole {
            let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
            let same = last.take().filter(|calls| calls.metadata == metadata);
            last.insert(same.unwrap_or_else(new)).clone()
        } else {
            new()
        };
        Some(CallCounters { shared, own: OnceLock::new() })
    }
}

impl WaitingCalls {
    fn send(&self, event: BuildEvent) -> bool {
        let is_sent = self.events.push(event).is_ok();
        if !is_sent {
            self.lost.fetch_add(1, Ordering::Relaxed);
        } else if self.events.len() >= WAITING_DUE {
            self.due.notify_one();
        }
        is_sent
    }
}

impl BuildCalls {
    fn new(core: &Arc<WaitingCalls>, metadata: &HeaderValue, client: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self {
            core: core.clone(),
            metadata: metadata.clone(),
            client,
            is_announced: AtomicBool::new(false),
            accepted: SingleWriterCounter::default(),
            refused: SingleWriterCounter::default(),
            hits: SingleWriterCounter::default(),
            misses: SingleWriterCounter::default(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: SingleWriterCounter::default(),
            ended_ms: AtomicU64::new(0),
            caller: OnceLock::new(),
            instance: OnceLock::new(),
            action: OnceLock::new(),
            refusal: OnceLock::new(),
        })
    }

    pub(crate) fn set_caller(&self, caller: &Caller) {
        self.caller.get_or_init(|| caller.clone());
    }

    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.caller.get()
    }

    /// The instance that the calls name. The caller may have no permission there.
    pub(crate) fn instance(&self) -> Option<&str> {
        self.instance.get().map(|name| &**name)
    }

    /// Counts the lookup of a result.
    pub(crate) fn count_lookup(&self, action: Digest, is_hit: bool) {
        let lookups = if is_hit { &self.hits } else { &self.misses };
        lookups.add(1);
        self.action.get_or_init(|| action);
    }

    pub(crate) fn count_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a call that has ended.
    pub(super) fn end_call(
        self: &Arc<Self>,
        (began, took): (Instant, Duration),
        sent_bytes: u64,
        end: BuildCallEnd,
    ) {
        match end {
            BuildCallEnd::Accepted => self.accepted.add(1),
            BuildCallEnd::Cancelled => {}
            BuildCallEnd::Refused(refusal) => {
                self.refused.add(1);
                self.refusal.get_or_init(|| refusal);
            }
        }
        self.sent_bytes.add(sent_bytes);
        self.announce(began.saturating_duration_since(self.core.started) + took);
    }

    /// Passes the counters to `builds`. `ended`: the time since the start of the node.
    fn announce(self: &Arc<Self>, ended: Duration) {
        let ended_ms = u64::try_from(ended.as_millis()).unwrap_or(u64::MAX);
        self.ended_ms.store(ended_ms, Ordering::Relaxed);
        if !self.is_announced.load(Ordering::Relaxed) {
            let is_sent = self.core.send(BuildEvent::Calls(self.clone()));
            self.is_announced.store(is_sent, Ordering::Relaxed);
        }
    }

    /// Records the end of an action that was executed, or whose result the client has stored.
    pub(crate) fn end_action(self: &Arc<Self>, end: ActionEnd) {
        // The client may query its build as soon as it has the result, before the call ends.
        self.announce(self.core.started.elapsed());
        self.core.send(BuildEvent::ActionEnded(self.clone(), Box::new(end)));
    }

    /// Records a Fetch request whose content the node could not download.
    pub(crate) fn fail_download(self: &Arc<Self>, download: FailedDownload) {
        self.core.send(BuildEvent::DownloadFailed(self.clone(), Box::new(download)));
    }

    pub(crate) fn totals(&self) -> BuildCallTotals {
        BuildCallTotals {
            accepted: self.accepted.get(),
            refused: self.refused.get(),
            hits: self.hits.get(),
            misses: self.misses.get(),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.get(),
        }
    }

    /// When the last call ended, in milliseconds since 1970. `node_start` is from
    /// [`BuildCallMetrics::node_start`].
    pub(crate) fn ended_unix_ms(&self, node_start: SystemTime) -> i64 {
        unix_ms(node_start + Duration::from_millis(self.ended_ms.load(Ordering::Relaxed)))
    }

    /// The first action whose result was looked up.
    pub fn action(&self) -> Option<&Digest> {
        self.action.get()
    }

    /// Why the first call was refused.
    pub fn refusal(&self) -> Option<&RefusedCalls> {
        self.refusal.get()
    }
}

impl std::ops::Sub for BuildCallTotals {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            accepted: self.accepted - before.accepted,
            refused: self.refused - before.refused,
            hits: self.hits - before.hits,
            misses: self.misses - before.misses,
            received_bytes: self.received_bytes - before.received_bytes,
            sent_bytes: self.sent_bytes - before.sent_bytes,
        }
    }
}

/// Milliseconds since 1970, as messages about builds have them.
pub fn unix_ms(at: SystemTime) -> i64 {
    i64::try_from(unix_millis(at)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::Timestamp;
    use proto::reapi::ExecutedActionMetadata;

    #[test]
    fn impossible_times_of_a_client_do_no_harm() {
        let start = Some(Timestamp::default());
        let end = Some(Timestamp { seconds: i64::MAX, nanos: 0 });
        let times = ExecutedActionMetadata {
            input_fetch_start_timestamp: start,
            input_fetch_completed_timestamp: end,
            execution_start_timestamp: start,
            execution_completed_timestamp: end,
            output_upload_start_timestamp: start,
            output_upload_completed_timestamp: end,
            ..ExecutedActionMetadata::default()
        };
        let result = ActionResult { execution_metadata: Some(times), ..ActionResult::default() };
        let ended = ActionEnd::with_result(Digest::of(b"x"), &result);
        assert_eq!(ended.run_time, Duration::MAX);
    }
}
