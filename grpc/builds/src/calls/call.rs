//! Gathers what one call does for its build, and adds it to the log of its core.

use crate::calls::{
    ActionEnd,
    log::{BuildEvent, CallCounts, CallOrigin, CoreBuildLog},
    metadata::clean_text,
};
use base::digest::Digest;
use http::HeaderValue;
use http2::Head;
use net::auth::{Caller, InstanceObserver, PEER_HEADER, RequestHead};
use parking_lot::Mutex;
use proto::node::{FailedDownload, RefusedCalls};
use protocol::reapi::INSTANCE_BYTES_MAX;
use std::{net::IpAddr, sync::Arc, time::Instant};

/// Longer request metadata is that of no build tool.
const METADATA_BYTES_MAX: usize = 4096;

/// How a call of a build ended.
pub enum BuildCallEnd {
    Accepted,
    /// The client went away, perhaps before the node knew who it was.
    Cancelled,
    Refused(RefusedCalls),
}

/// Begins the calls of one connection that share their headers, apart from the deadline and the
/// RequestMetadata.
pub struct HeadBuildCalls {
    log: CoreBuildLog,
    client: Option<IpAddr>,
}

impl HeadBuildCalls {
    /// `None` if requests with these headers count for no build.
    pub fn new(log: &CoreBuildLog, head: &Head) -> Option<Self> {
        // The node that forwards a request has counted it. Health checks need no permission, and
        // strangers must not fill the history with them.
        let is_other_protocol =
            ["/grpc.", "/google.devtools."].map(|start| head.uri.path().starts_with(start));
        if head.headers.contains_key(PEER_HEADER) || is_other_protocol.contains(&true) {
            return None;
        }
        let client = RequestHead::new(&head.headers, &head.extensions).client_address();
        Some(Self { log: log.clone(), client: client.map(|client| client.ip().to_canonical()) })
    }

    /// `None` for a request without RequestMetadata.
    pub fn begin(&self, head: RequestHead<'_>) -> Option<Arc<BuildCall>> {
        let metadata = head.request_metadata_value();
        let metadata = metadata.filter(|value| value.len() <= METADATA_BYTES_MAX)?.clone();
        let origin = CallOrigin { client: self.client, caller: None, instance: None };
        let state = Mutex::new(CallState { origin, counts: CallCounts::default(), awaited: None });
        Some(Arc::new(BuildCall { log: self.log.clone(), metadata, state }))
    }
}

/// A call with RequestMetadata. Services that use tonic's codec see it on another thread.
pub struct BuildCall {
    log: CoreBuildLog,
    /// The encoded RequestMetadata.
    pub metadata: HeaderValue,
    state: Mutex<CallState>,
}

struct CallState {
    origin: CallOrigin,
    /// What is not in the log yet.
    counts: CallCounts,
    /// The action for whose execution the call waits.
    awaited: Option<Digest>,
}

impl InstanceObserver for BuildCall {
    fn observe_instance(&self, instance: &str) {
        if instance.len() <= INSTANCE_BYTES_MAX {
            self.state.lock().origin.instance.get_or_insert_with(|| instance.into());
        }
    }
}

impl BuildCall {
    pub fn set_caller(&self, caller: &Caller) {
        self.state.lock().origin.caller = Some(caller.clone());
    }

    /// Counts the lookup of a result.
    pub fn count_lookup(&self, action: Digest, is_hit: bool) {
        self.state.lock().counts.lookup = Some((action, is_hit));
    }

    /// Notes that the result of the lookup has standard output or standard error.
    pub fn note_printed(&self) {
        self.state.lock().counts.has_printed = true;
    }

    pub fn count_received(&self, bytes: u64) {
        self.state.lock().counts.received_bytes += bytes;
    }

    /// Ends the call. The received bytes are those that were not counted before.
    pub fn end(&self, now: Instant, (received, sent): (u64, u64), end: BuildCallEnd) {
        let mut state = self.state.lock();
        state.counts.accepted = matches!(end, BuildCallEnd::Accepted).into();
        state.counts.received_bytes += received;
        state.counts.sent_bytes = sent;
        if let BuildCallEnd::Refused(refusal) = end {
            state.counts.refusal = Some(Box::new(refusal));
        }
        let event = state.awaited.take().map(|action| Box::new(BuildEvent::WaitAbandoned(action)));
        self.append(&mut state, now, event);
    }

    /// Records that the call waits for an execution. `pool`: empty if it is not known.
    pub fn begin_wait(&self, action: Digest, pool: &str) {
        let event = Box::new(BuildEvent::WaitBegan { action, pool: clean_text(pool).into_owned() });
        let mut state = self.state.lock();
        state.awaited = Some(action);
        self.append(&mut state, Instant::now(), Some(event));
    }

    /// Records the end of an action that was executed, or whose result the client has stored.
    pub fn end_action(&self, end: ActionEnd) {
        let mut state = self.state.lock();
        state.awaited = None;
        self.append(&mut state, Instant::now(), Some(Box::new(BuildEvent::ActionEnded(end))));
    }

    /// Records a Fetch request whose content the node could not download.
    pub fn fail_download(&self, download: FailedDownload) {
        let event = Box::new(BuildEvent::DownloadFailed(download));
        self.append(&mut self.state.lock(), Instant::now(), Some(event));
    }

    /// Each event takes the counts with it: the client may query its build as soon as it has a
    /// result, before the call ends.
    fn append(&self, state: &mut CallState, now: Instant, event: Option<Box<BuildEvent>>) {
        let counts = std::mem::take(&mut state.counts);
        self.log.append((self.metadata.as_bytes(), &state.origin), now, counts, event);
    }
}
