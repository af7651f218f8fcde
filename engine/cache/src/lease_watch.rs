//! [`LeaseWatch`]: follows the lease epoch of a ringforge upstream. Only leases of the current
//! epoch hold, and none while the upstream is silent.
//!
//! 1. A lease starts the watch, so other servers never get the call.
//! 2. The upstream streams its epoch, after each change and as a heartbeat.
//! 3. When the stream ends or falls silent, the watch pauses, and then waits for another lease.

use crate::{Tier, TierHandle};
use futures_util::StreamExt;
use parking_lot::RwLock;
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// Four heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Limits the calls if a proxy does not pass them on.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Following(u64),
    Paused,
}

#[derive(Clone)]
pub(crate) struct LeaseWatch {
    state: Arc<RwLock<State>>,
    starts: async_channel::Sender<()>,
}

impl LeaseWatch {
    /// Also returns its work, for the tier thread.
    pub(crate) fn new(tier: TierHandle) -> (Self, impl Future<Output = ()> + Send) {
        let (starts, requested) = async_channel::bounded(1);
        let state = Arc::new(RwLock::new(State::Idle));
        let watch = Self { state: state.clone(), starts };
        let work = async move {
            while requested.recv().await.is_ok() {
                follow(tier.client(), &state).await;
                *state.write() = State::Paused;
                sleep(PAUSE).await;
                *state.write() = State::Idle;
            }
        };
        (watch, work)
    }

    /// Starts an idle watch. The lease that has just arrived counts as its first heartbeat.
    pub(crate) fn start(&self, epoch: u64) {
        let mut state = self.state.write();
        if *state == State::Idle && self.starts.try_send(()).is_ok() {
            *state = State::Following(epoch);
        }
    }

    pub(crate) fn epoch(&self) -> Option<u64> {
        match *self.state.read() {
            State::Following(epoch) => Some(epoch),
            State::Idle | State::Paused => None,
        }
    }
}

async fn follow(upstream: &dyn Tier, state: &RwLock<State>) {
    let mut epochs = upstream.lease_epochs();
    while let Ok(Some(epoch)) = timeout(SILENCE_MAX, epochs.next()).await {
        *state.write() = State::Following(epoch);
    }
    tracing::debug!(tier = upstream.name(), "the upstream no longer confirms its leases");
}
