//! The limits on stored build events: for one invocation, and for all of them.

use foldhash::HashMap;
use proto::node::{
    EventBatch, InvocationSource, StoredEvent, invocation_target::Status, stored_event::Content,
};
use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

/// Invocations on one node. Each takes about 1 KiB of memory.
pub(crate) const INVOCATIONS_MAX: usize = 20_000;
/// The log of one invocation, unless that is more than half of all space.
const LOG_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, Copy)]
pub(super) struct Retention {
    pub age_max: Duration,
    pub bytes_max: u64,
}

/// What retention needs to know of an invocation.
pub(super) struct Usage<'a> {
    pub source: &'a InvocationSource,
    pub updated_ms: i64,
    pub bytes: u64,
}

impl Retention {
    /// Drops the events that do not fit a log of this length. The last quarter of a log is reserved
    /// for failures. Returns false if the log is full, and the batch only changes the summary.
    pub(super) fn drop_excess_events(&self, batch: &mut EventBatch, mut log_bytes: u64) -> bool {
        let log_bytes_max = LOG_BYTES_MAX.min(self.bytes_max / 2);
        let is_logged = log_bytes < log_bytes_max;
        drop_events(batch, |event| {
            let limit = match &event.content {
                Some(Content::Details(_) | Content::Dropped(_)) => return false,
                _ if is_about_failure(event) => log_bytes_max,
                _ => log_bytes_max / 4 * 3,
            };
            let with_event = log_bytes + prost::Message::encoded_len(event) as u64;
            if with_event <= limit {
                log_bytes = with_event;
            }
            with_event > limit
        });
        is_logged
    }

    /// How often an idle node looks for expired invocations.
    pub(super) fn check_interval_ms(&self) -> i64 {
        self.age_max.min(Duration::from_secs(60)).as_millis() as i64
    }

    /// Selects the invocations to remove: those that are too old, and then the oldest of the caller
    /// and instance that use most, so that one caller can't push out the builds of the others.
    pub(super) fn select_expired<'a>(
        &self,
        mut all: Vec<Usage<'a>>,
        now_ms: i64,
    ) -> Vec<&'a InvocationSource> {
        let oldest_ms = now_ms - self.age_max.as_millis() as i64;
        let too_old = all.extract_if(.., |usage| usage.updated_ms < oldest_ms);
        let mut expired: Vec<_> = too_old.map(|usage| usage.source).collect();
        let (mut count, mut bytes) = (all.len(), all.iter().map(|usage| usage.bytes).sum::<u64>());
        if count <= INVOCATIONS_MAX && bytes <= self.bytes_max {
            return expired;
        }
        let is_over_size = bytes > self.bytes_max;
        let weight = |usage: &Usage<'_>| if is_over_size { usage.bytes } else { 1 };
        all.sort_by_key(|usage| Reverse(usage.updated_ms));
        let mut by_owner = HashMap::<_, Vec<Usage<'a>>>::default();
        for usage in all {
            by_owner
                .entry((&usage.source.instance_name, &usage.source.caller))
                .or_default()
                .push(usage);
        }
        let mut owners: Vec<_> = by_owner.into_values().collect();
        let totals = owners.iter().map(|owned| owned.iter().map(weight).sum::<u64>());
        let mut largest: BinaryHeap<_> = totals.zip(0..).collect();
        while (count > INVOCATIONS_MAX || bytes > self.bytes_max)
            && let Some((total, owner)) = largest.pop()
        {
            let owned: &mut Vec<Usage<'a>> = &mut owners[owner];
            let Some(oldest) = owned.pop() else { continue };
            (count, bytes) = (count - 1, bytes - oldest.bytes);
            largest.push((total - weight(&oldest), owner));
            expired.push(oldest.source);
        }
        expired
    }
}

/// Whether an event is kept when others are dropped.
pub(super) fn is_about_failure(event: &StoredEvent) -> bool {
    match &event.content {
        Some(Content::Target(target)) => target.status() > Status::Passed,
        Some(Content::Console(_) | Content::FileSet(_)) | None => false,
        Some(_) => true,
    }
}

/// Replaces events by their count.
pub(super) fn drop_events(
    batch: &mut EventBatch,
    mut is_dropped: impl FnMut(&StoredEvent) -> bool,
) {
    let (before, mut sequence) = (batch.events.len(), 0);
    batch.events.retain(|event| {
        sequence = event.sequence;
        !is_dropped(event)
    });
    if batch.events.len() < before {
        let content = Some(Content::Dropped((before - batch.events.len()) as u64));
        batch.events.push(StoredEvent { sequence, content, ..StoredEvent::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_invocations_go_first_and_then_those_of_the_largest_owner() {
        let invocations =
            [("old", "a", 1, 1), ("small", "a", 20, 10), ("b1", "b", 30, 50), ("b2", "b", 40, 50)];
        let sources = invocations.map(|(id, caller, ..)| InvocationSource {
            id: id.to_owned(),
            caller: caller.to_owned(),
            ..InvocationSource::default()
        });
        for (bytes_max, expected) in [
            (110, &["old"][..]),
            (109, &["old", "b1"]),
            (59, &["old", "b1", "b2"]),
            (0, &["old", "b1", "b2", "small"]),
        ] {
            let usage = sources.iter().zip(invocations);
            let usage =
                usage.map(|(source, (.., updated_ms, bytes))| Usage { source, updated_ms, bytes });
            let retention = Retention { age_max: Duration::from_millis(90), bytes_max };
            let expired = retention.select_expired(usage.collect(), 100);
            assert_eq!(expired.iter().map(|source| &*source.id).collect::<Vec<_>>(), expected);
        }
    }
}
