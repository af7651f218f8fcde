//! Drops the events that do not fit the log of their invocation.

use proto::node::{EventBatch, StoredEvent, invocation_target::Status, stored_event::Content};

/// The log of one invocation, unless that is more than half of the space for all.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// Drops the events that do not fit a log of this length. The last quarter of a log is reserved
/// for failures. Returns false if the log is full, and the batch only changes the summary.
pub(crate) fn drop_excess_events(batch: &mut EventBatch, mut log_bytes: u64, space: u64) -> bool {
    let log_bytes_max = LOG_BYTES_MAX.min(space / 2);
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

/// Whether an event is kept when others are dropped.
pub(crate) fn is_about_failure(event: &StoredEvent) -> bool {
    match &event.content {
        Some(Content::Target(target)) => target.status() > Status::Passed,
        Some(Content::Console(_) | Content::FileSet(_)) | None => false,
        Some(_) => true,
    }
}

/// Replaces events by their count.
pub(crate) fn drop_events(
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
