//! Decides which item is uploaded next, when, and after which pause. It is a state machine without
//! clock, disk or randomness of its own: the same [`QueueEvent`]s at the same times give the same
//! [`QueueEffect`]s, so that tests can replay any history.
//!
//! ```text
//! logged --> ready --> uploading --> removed: the upstream has it, or it stays missing here
//!              ^           |
//!              |           +--> ready     the upstream is down: all items wait, with backoff
//!              |           +--> delayed   refused, missing, or it fails while others succeed
//!              +----------------'         its delay is over
//! ```
//!
//! Invariants: an item is in one of these states, once, however often it is enqueued. A result is
//! uploaded only after each blob that was enqueued before it has been tried.

pub(crate) mod event;
mod ready_items;

use crate::{
    Outbox,
    backlog::{
        BacklogItem,
        log::NumberedItem,
        queue::{
            event::{QueueConfig, QueueCounts, QueueEffect, QueueEvent, UploadOutcome},
            ready_items::ReadyItems,
        },
    },
};
use base::backoff::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The pauses during an outage, and the delays of an item that fails while others succeed.
const OUTAGE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
const ITEM_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(64));
/// How long a refused item is delayed.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a missing item is tried again: another node that has it may be restarting, and clients
/// upload again what they miss.
const MISSING_KEPT: Duration = Duration::from_secs(600);
/// The shortest and the longest pause between two of these tries.
const MISSING_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// How often an item may fail while others succeed, before it counts as refused.
const LONE_FAILURES_MAX: u32 = 8;
/// How long after a report of a refused item further ones are not reported.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The state machine. Times count from the start of the process.
pub(crate) struct BacklogQueue {
    config: QueueConfig,
    now: Duration,
    items: BTreeMap<u64, QueueEntry>,
    numbers: BTreeMap<Arc<BacklogItem>, u64>,
    blobs: usize,
    outbox: Outbox<ReadyItems>,
    /// Delayed items by the end of their delay.
    delayed: BTreeSet<(Duration, u64)>,
    refused: usize,
    refusal_reported_at: Option<Duration>,
    counts: QueueCounts,
    effects: Vec<QueueEffect>,
}

pub(crate) struct QueueEntry {
    item: Arc<BacklogItem>,
    enqueued_at: Duration,
    state: EntryState,
    /// It was enqueued again during its upload, which may have sent an older result.
    enqueued_again: bool,
    /// The count of written items when this one failed last.
    written_at_last_failure: Option<u64>,
    lone_failures: u32,
    /// Since when each upload has found it missing.
    missing_since: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryState {
    Ready,
    Uploading,
    Delayed { until: Duration, refused: bool },
}

impl BacklogQueue {
    /// An empty queue. The seed determines the jitter of pauses.
    pub(crate) fn new(config: QueueConfig, seed: u64) -> Self {
        Self {
            config,
            now: Duration::ZERO,
            items: BTreeMap::new(),
            numbers: BTreeMap::new(),
            blobs: 0,
            outbox: Outbox::new(config.uploads_max, OUTAGE_BACKOFF, seed),
            delayed: BTreeSet::new(),
            refused: 0,
            refusal_reported_at: None,
            counts: QueueCounts::default(),
            effects: Vec::new(),
        }
    }

    pub(crate) fn contains(&self, item: &BacklogItem) -> bool {
        self.numbers.contains_key(item)
    }

    /// Adds the items that are not pending yet to `new_items`, which are then written to the log.
    /// Returns false, and adds none, where the queue would have too many items.
    pub(crate) fn admit(
        &mut self,
        items: Vec<BacklogItem>,
        new_items: &mut BTreeSet<BacklogItem>,
    ) -> bool {
        let mut added = BTreeSet::new();
        for item in items {
            match self.numbers.get(&item).and_then(|number| self.items.get_mut(number)) {
                Some(entry) => entry.enqueued_again |= entry.state == EntryState::Uploading,
                None if new_items.contains(&item) => {}
                None => {
                    added.insert(item);
                }
            }
        }
        let fits = self.items.len() + new_items.len() + added.len() <= self.config.items_max;
        if fits {
            // The set sorts blobs before results: a result never gets a lower number than its
            // blobs.
            new_items.append(&mut added);
        }
        fits
    }

    /// Handles an event, and returns what the caller has to do.
    pub(crate) fn handle_event(&mut self, event: QueueEvent, now: Duration) -> Vec<QueueEffect> {
        self.now = self.now.max(now);
        match event {
            QueueEvent::ItemsLogged(items) => self.add_items(items),
            QueueEvent::UploadEnded(outcomes) => {
                self.outbox.end_batch();
                self.finish_upload(outcomes);
            }
            QueueEvent::Tick => {}
        }
        self.release_delayed();
        self.start_uploads();
        std::mem::take(&mut self.effects)
    }

    /// When the queue needs a `Tick`, if no other event comes.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        let pause = self.outbox.paused_until(self.now).filter(|_| !self.outbox.items.is_empty());
        let delayed = self.delayed.first().map(|(until, _)| *until);
        pause.into_iter().chain(delayed).min()
    }

    /// The pending items.
    pub(crate) fn items(&self) -> Vec<Arc<BacklogItem>> {
        self.items.values().map(|entry| entry.item.clone()).collect()
    }

    /// The pending items with their numbers, the oldest first.
    pub(crate) fn numbered_items(&self) -> Vec<(u64, Arc<BacklogItem>)> {
        self.items.keys().copied().zip(self.items()).collect()
    }

    /// The number of pending items.
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// The number of pending blobs.
    pub(crate) const fn blobs(&self) -> usize {
        self.blobs
    }

    /// The number of pending items that the upstream refused.
    pub(crate) const fn refused(&self) -> usize {
        self.refused
    }

    /// When the oldest pending item was enqueued.
    pub(crate) fn oldest_since(&self) -> Option<Duration> {
        self.items.first_key_value().map(|(_, entry)| entry.enqueued_at)
    }

    /// The counters since the start.
    pub(crate) const fn counts(&self) -> QueueCounts {
        self.counts
    }

    fn add_items(&mut self, items: Vec<NumberedItem>) {
        let mut duplicates = Vec::new();
        for (number, item) in items {
            // A failed append may have reached the disk; the item is then there under two numbers.
            if self.numbers.contains_key(&item) {
                duplicates.push(number);
                continue;
            }
            self.numbers.insert(Arc::clone(&item), number);
            self.blobs += usize::from(matches!(*item, BacklogItem::Blob(_)));
            self.outbox.items.insert_untried(number, &item, self.config.small_bytes_max);
            let entry = QueueEntry {
                item,
                enqueued_at: self.now,
                state: EntryState::Ready,
                enqueued_again: false,
                written_at_last_failure: None,
                lone_failures: 0,
                missing_since: None,
            };
            self.items.insert(number, entry);
        }
        if !duplicates.is_empty() {
            self.effects.push(QueueEffect::RemoveFromLog(duplicates));
        }
    }

    fn finish_upload(&mut self, outcomes: Vec<(u64, UploadOutcome)>) {
        let mut finished = Vec::new();
        let mut outage: Option<(String, Option<Duration>)> = None;
        // Successes first: a failure counts against an item only where others succeed.
        let (stored, others): (Vec<_>, Vec<_>) =
            outcomes.into_iter().partition(|(_, outcome)| *outcome == UploadOutcome::Stored);
        if !stored.is_empty() && self.outbox.is_failing() {
            self.outbox.record_success();
            self.effects.push(QueueEffect::ReportRecovery);
        }
        for (number, outcome) in stored.into_iter().chain(others) {
            if outcome != UploadOutcome::MissingLocally
                && let Some(entry) = self.items.get_mut(&number)
            {
                // Only what stays missing is given up.
                entry.missing_since = None;
            }
            match outcome {
                UploadOutcome::Stored => finished.extend(self.finish_written(number)),
                UploadOutcome::MissingLocally => finished.extend(self.finish_missing(number)),
                UploadOutcome::Refused(why) => {
                    self.counts.failures += 1;
                    self.refuse(number, why);
                }
                UploadOutcome::Failed { why, retry_after } => {
                    self.counts.failures += 1;
                    self.retry_later(number, &why);
                    let earlier = outage.as_ref().and_then(|(_, retry_after)| *retry_after);
                    outage = Some((why, earlier.max(retry_after)));
                }
            }
        }
        if !finished.is_empty() {
            self.effects.push(QueueEffect::RemoveFromLog(finished));
        }
        if let Some((why, retry_after)) = outage {
            let was_failing = self.outbox.is_failing();
            self.outbox.record_failure(self.now, retry_after);
            if !was_failing && self.outbox.is_failing() {
                self.effects.push(QueueEffect::ReportOutage(why));
            }
        }
    }

    /// Returns the number if the item leaves the queue.
    fn finish_written(&mut self, number: u64) -> Option<u64> {
        self.counts.written += 1;
        let entry = self.items.get(&number)?;
        // The uploaded result may be the older one. A blob never changes.
        if entry.enqueued_again && matches!(*entry.item, BacklogItem::ActionResult { .. }) {
            self.make_ready(number);
            return None;
        }
        self.remove(number);
        Some(number)
    }

    fn finish_missing(&mut self, number: u64) -> Option<u64> {
        let now = self.now;
        let entry = self.items.get_mut(&number)?;
        if entry.enqueued_again {
            // The client may have uploaded the blob again, too.
            entry.missing_since = None;
            self.make_ready(number);
            return None;
        }
        let missing_for = now.saturating_sub(*entry.missing_since.get_or_insert(now));
        if missing_for < MISSING_KEPT {
            let (shortest, longest) = MISSING_PAUSES;
            self.delay(number, missing_for.clamp(shortest, longest), false);
            return None;
        }
        self.counts.missing_locally += 1;
        self.effects.push(QueueEffect::ReportMissing(Arc::clone(&entry.item)));
        self.remove(number);
        Some(number)
    }

    fn refuse(&mut self, number: u64, why: String) {
        let Some(item) = self.items.get(&number).map(|entry| Arc::clone(&entry.item)) else {
            return;
        };
        self.delay(number, REFUSED_RETRY_INTERVAL, true);
        let is_reported =
            self.refusal_reported_at.is_some_and(|at| self.now < at + REFUSAL_REPORT_INTERVAL);
        if !is_reported {
            self.refusal_reported_at = Some(self.now);
            self.effects.push(QueueEffect::ReportRefused(item, why));
        }
    }

    /// An item that fails while others succeed is delayed by itself, longer each time, so that it
    /// does not delay the others.
    fn retry_later(&mut self, number: u64, why: &str) {
        let written = self.counts.written;
        let Some(entry) = self.items.get_mut(&number) else { return };
        let others_succeed =
            entry.written_at_last_failure.replace(written).is_some_and(|before| before < written);
        if !others_succeed {
            self.make_ready(number);
            return;
        }
        entry.lone_failures += 1;
        if entry.lone_failures >= LONE_FAILURES_MAX {
            self.refuse(number, format!("it fails while others succeed: {why}"));
        } else {
            let delay = ITEM_BACKOFF.pause(entry.lone_failures);
            self.delay(number, delay, false);
        }
    }

    fn release_delayed(&mut self) {
        while let Some((until, number)) = self.delayed.first().copied() {
            if until > self.now {
                break;
            }
            self.make_ready(number);
        }
    }

    fn start_uploads(&mut self) {
        let is_failing = self.outbox.is_failing();
        while let Some(batch) = self.outbox.start_batch(self.now, |ready| {
            if !is_failing {
                ready.rewind();
            }
            ready.take_batch(&self.config, &self.items)
        }) {
            for (number, _) in &batch {
                if let Some(entry) = self.items.get_mut(number) {
                    entry.state = EntryState::Uploading;
                    entry.enqueued_again = false;
                }
            }
            self.counts.attempts += batch.len() as u64;
            self.effects.push(QueueEffect::Upload(batch));
        }
    }

    fn make_ready(&mut self, number: u64) {
        self.end_delay(number);
        if let Some(entry) = self.items.get_mut(&number) {
            entry.state = EntryState::Ready;
            self.outbox.items.insert(number, &entry.item, self.config.small_bytes_max);
        }
    }

    fn delay(&mut self, number: u64, delay: Duration, refused: bool) {
        let until = self.now + delay;
        if let Some(entry) = self.items.get_mut(&number) {
            entry.state = EntryState::Delayed { until, refused };
            self.outbox.items.remove(number);
            self.delayed.insert((until, number));
            self.refused += usize::from(refused);
        }
    }

    fn end_delay(&mut self, number: u64) {
        let Some(entry) = self.items.get(&number) else { return };
        if let EntryState::Delayed { until, refused } = entry.state {
            self.delayed.remove(&(until, number));
            self.refused -= usize::from(refused);
        }
    }

    fn remove(&mut self, number: u64) {
        self.end_delay(number);
        self.outbox.items.remove(number);
        if let Some(entry) = self.items.remove(&number) {
            self.numbers.remove(&entry.item);
            self.blobs -= usize::from(matches!(*entry.item, BacklogItem::Blob(_)));
        }
    }
}

#[cfg(test)]
mod tests;
