//! Setbacks: executors that can't run the actions of a platform now, and get none for some time.
//!
//! A broken executor is idle, and would otherwise attract every action. A setback applies to the
//! actions of all members. It concerns one platform, because a node without one image can still run
//! actions that need another.

use crate::{
    dispatcher::{Dispatcher, classes::Class},
    peer::PeerId,
};
use base::backoff::Backoff;
use std::{collections::BTreeMap, time::Duration};

/// How long an executor gets no actions after a failure. The time doubles until an action succeeds.
pub(crate) const FAILURE_PAUSE: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
/// How long failures are remembered after their pause.
const MEMORY: Duration = Duration::from_secs(60);
/// Clients choose the platforms. Beyond this number, failures cause no new setbacks.
const SETBACKS_MAX: usize = 1 << 16;

/// A time in which an executor gets no actions.
#[derive(Default)]
pub(super) struct Pause {
    pub(super) until: Duration,
    pub(super) failures: u32,
}

impl Pause {
    pub(super) fn add_failure(&mut self, now: Duration) {
        // Attempts that were sent together and fail together count once.
        if self.until <= now {
            self.failures = self.failures.saturating_add(1);
            self.until = now + FAILURE_PAUSE.pause(self.failures);
        }
    }
}

#[derive(Default)]
struct Setback {
    pause: Pause,
    /// Waiting tickets whose actions the executor has been sent, and has not accepted.
    pending: u32,
}

/// By the hash of the platform, and the executor.
#[derive(Default)]
pub(super) struct Setbacks(BTreeMap<(u64, PeerId), Setback>);

impl Setbacks {
    pub(super) fn add_failure(&mut self, platform: u64, node: PeerId, now: Duration) {
        if self.0.len() < SETBACKS_MAX || self.0.contains_key(&(platform, node)) {
            self.0.entry((platform, node)).or_default().pause.add_failure(now);
        }
    }

    pub(super) fn add_success(&mut self, platform: u64, node: PeerId) {
        if let Some(setback) = self.0.get_mut(&(platform, node)) {
            setback.pause = Pause::default();
        }
    }

    pub(super) fn add_pending(&mut self, platform: u64, node: PeerId) {
        self.0.entry((platform, node)).or_default().pending += 1;
    }

    pub(super) fn remove_pending(&mut self, platform: u64, node: PeerId) {
        self.0.entry((platform, node)).and_modify(|setback| setback.pending -= 1);
    }

    pub(super) fn is_pending(&self, class: &Class, node: PeerId) -> bool {
        self.0.get(&(class.platform_hash, node)).is_some_and(|setback| setback.pending > 0)
    }

    /// If all nodes of a class fail, none is paused: its actions get their errors without delay.
    pub(super) fn is_paused(&self, class: &Class, node: PeerId, now: Duration) -> bool {
        let setback = self.0.get(&(class.platform_hash, node));
        !class.fails_everywhere && setback.is_some_and(|setback| now < setback.pause.until)
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, Setback { pause, pending }| {
            *pending > 0 || (pause.failures > 0 && now < pause.until + MEMORY)
        });
    }
}

impl Dispatcher {
    /// Updates the offers of the classes that have waiting tickets, and whether their nodes fail.
    pub(super) fn refresh_classes(&mut self) {
        self.classes.refresh(&self.executors, &self.config);
        for class in self.classes.all.values_mut().filter(|class| !class.waiting.is_empty()) {
            let platform = class.platform_hash;
            let setbacks = self.setbacks.0.range((platform, PeerId(0))..=(platform, PeerId(!0)));
            let failing = setbacks.filter(|((_, node), setback)| {
                setback.pause.failures > 0 && class.is_taken_by(*node, &self.executors)
            });
            let failing = failing.count();
            class.fails_everywhere = failing >= class.active_nodes(&self.executors) as usize;
        }
    }
}
