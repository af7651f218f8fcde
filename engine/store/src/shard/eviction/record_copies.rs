//! Moves records from a segment that is being compacted to the active segment.

use crate::{
    blob::Result,
    shard::{
        Shard,
        eviction::{
            compaction::{RECORDS_PER_TURN, SegmentCompaction},
            segment_compression::CopiedPayload,
        },
        files::name_locks::RemoveLock,
        index::action_result_index::DELETED_RESULT,
        segments::{
            format::{
                self, RECORD_HEADER_BYTES, Record, RecordEntry, RecordKind, RecordLocation,
                UnusedTime,
            },
            payload::content_of,
            writer::AppendedRecords,
        },
    },
};
use base::{blob_error::BlobError, settings::store::Durability};
use bytes::Bytes;
use futures_lite::future::yield_now;
use futures_util::{
    future::join_all,
    stream::{FuturesOrdered, StreamExt},
};
use runtime::{device::is_damage, executor::yield_if_needed};

/// Records that are copied together, in one write of the active segment.
const BATCH_RECORDS_MAX: usize = 128;
/// Their bytes, decompressed. Clients' records wait for that write, so it is short.
const BATCH_BYTES_MAX: u64 = 128 << 10;
/// The same if each write is synced, or if writes will be refused soon.
const LARGE_BATCH_BYTES_MAX: u64 = 4 << 20;

/// A copied record. For an action result the lock is held until the index points to the copy: the
/// copy of an old result must not follow a new result in the log.
struct RecordCopy<'a> {
    record: RecordEntry,
    copy: AppendedRecords<'a>,
    /// Length of the copy's payload, and whether nobody has to try again to make it smaller.
    payload: (u64, bool),
    _result_lock: Option<RemoveLock<'a>>,
}

/// A verified payload for the copy of a record.
struct LoadedPayload {
    bytes: Bytes,
    packed_size: Option<u32>,
}

impl Shard {
    /// Copies the records, syncs, and points the index to the copies. After an error some records
    /// may have moved.
    pub(super) async fn move_records(
        &self,
        compaction: &SegmentCompaction<'_>,
        records: &[RecordEntry],
    ) -> Result<()> {
        let epoch = self.sync_state.failure_epoch();
        let (copies, copied) = self.copy_records(compaction, records).await;
        // Files that were created from records must be durable, too, before the records go.
        let is_synced = self.sync_writes().await;
        let is_durable = || is_synced && self.sync_state.failure_epoch() == epoch;
        for (count, one) in (1..).zip(copies) {
            if is_durable() {
                self.switch_to_copy(compaction, &one);
            } else {
                self.note_superseded_copy(&one.record, one.copy.location);
            }
            drop(one);
            if count % RECORDS_PER_TURN == 0 {
                yield_now().await;
            }
        }
        if !is_durable() {
            return Err(std::io::Error::other("can't sync the compacted records").into());
        }
        copied
    }

    /// Copies records until one fails. Returns the copies.
    async fn copy_records(
        &self,
        compaction: &SegmentCompaction<'_>,
        records: &[RecordEntry],
    ) -> (Vec<RecordCopy<'_>>, Result<()>) {
        let (mut rest, mut copies) = (records, Vec::with_capacity(records.len()));
        while !rest.is_empty() {
            let lengths = rest.iter().take(BATCH_RECORDS_MAX).map(RecordEntry::size);
            let count = format::records_within(lengths, self.batch_bytes_max());
            let (batch, later) = rest.split_at(count);
            rest = later;
            if compaction.plan.copies_all() && self.space.has_waiting_writes() {
                // Eviction needs its turn.
                return (copies, Err(BlobError::Full));
            }
            // All payloads first: a copy that is appended may have to write for clients too, and
            // must not wait behind the hashing of others.
            let file = compaction.open.as_ref().map(|open| &open.file);
            let payloads = self.compress_payloads(file, batch).await;
            let load = |(record, payload)| self.load_payload(compaction, record, payload);
            let loads: FuturesOrdered<_> = batch.iter().zip(payloads).map(load).collect();
            let payloads: Vec<_> = loads.collect().await;
            let copy = |(record, payload)| self.copy_record(compaction, record, payload);
            let mut failed = Ok(());
            for copy in join_all(batch.iter().zip(payloads).map(copy)).await {
                match copy {
                    Ok(copy) => copies.extend(copy),
                    Err(error) => failed = Err(error),
                }
            }
            if failed.is_err() {
                return (copies, failed);
            }
            yield_now().await;
        }
        (copies, Ok(()))
    }

    fn batch_bytes_max(&self) -> u64 {
        let is_synced = self.context.settings.durability == Durability::Sync;
        if is_synced || self.space.allowance().nearly_full {
            LARGE_BATCH_BYTES_MAX
        } else {
            BATCH_BYTES_MAX
        }
    }

    /// The payload for the copy of a record; `None` if the record is damaged.
    async fn load_payload(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
        payload: CopiedPayload,
    ) -> Result<Option<LoadedPayload>> {
        let packed_size = match payload {
            CopiedPayload::Same => record.packed_size,
            _ => u32::try_from(record.size()).ok(),
        };
        let bytes = match payload {
            CopiedPayload::Compressed(payload) => Some(Bytes::from(payload)),
            _ => self.read_record_payload(compaction, record).await?,
        };
        Ok(bytes.map(|bytes| LoadedPayload { bytes, packed_size }))
    }

    /// Copies a record with this payload unless it is damaged or no longer live. A deletion takes
    /// the place of a hidden result that keeps older ones from coming back.
    async fn copy_record(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
        payload: Result<Option<LoadedPayload>>,
    ) -> Result<Option<RecordCopy<'_>>> {
        let mut result_lock = None;
        if record.kind == RecordKind::ActionResult {
            result_lock = Some(self.result_locks.lock_to_remove(&record.hash).await);
            if self.live_record(compaction, record).is_none() {
                return Ok(None);
            }
        }
        let payload = payload?;
        if payload.is_none() {
            self.forget_unreadable_record(record, record.location_in(compaction.id));
        }
        let payload = if self.is_hidden_result(record) {
            let hides_older = self.live_record(compaction, record).is_some_and(|it| it.must_stay);
            let bytes = Bytes::from_static(DELETED_RESULT);
            hides_older.then_some(LoadedPayload { bytes, packed_size: None })
        } else {
            payload
        };
        let Some(LoadedPayload { bytes: payload, packed_size }) = payload else { return Ok(None) };
        let unused = self.unused_time(record);
        let copy = Record { unused, packed_size, ..record.with_payload(&payload) };
        let appended = self.segments.append(&[copy]).await?;
        let length = payload.len() as u64;
        let bytes = format::record_bytes(length);
        self.count_evictions(|evictions| evictions.copied_bytes += bytes);
        self.count_write();
        Ok(Some(RecordCopy {
            record: *record,
            copy: appended,
            payload: (length, packed_size.is_some()),
            _result_lock: result_lock,
        }))
    }

    fn is_hidden_result(&self, record: &RecordEntry) -> bool {
        record.kind == RecordKind::ActionResult
            && self
                .action_results
                .borrow_mut()
                .get_mut(&record.hash)
                .is_some_and(|it| it.is_hidden())
    }

    /// Points the index to a copy.
    fn switch_to_copy(&self, compaction: &SegmentCompaction<'_>, copy: &RecordCopy<'_>) {
        let RecordCopy { record, copy: appended, payload, .. } = copy;
        let old = record.location_in(compaction.id);
        match record.kind {
            RecordKind::Blob => {
                let (digest, move_to) = (record.digest(), (old, appended.location));
                self.index.borrow_mut().move_record(&digest, move_to, *payload);
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                match results.get_mut(&record.hash) {
                    Some(entry) if entry.location == old => {
                        results.move_record(&record.hash, appended.location, payload.0 as u32);
                    }
                    _ => {
                        drop(results);
                        self.note_superseded_copy(record, appended.location);
                    }
                }
            }
        }
    }

    /// How long nobody has used what a record contains.
    fn unused_time(&self, record: &RecordEntry) -> UnusedTime {
        let last_use = match record.kind {
            RecordKind::Blob => {
                self.index.borrow().get(&record.digest()).map(|entry| entry.last_use)
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                results.get_mut(&record.hash).map(|entry| entry.last_use)
            }
        };
        let now = self.env.clock.seconds();
        UnusedTime::of_seconds(now.saturating_sub(last_use.unwrap_or(now)))
    }

    /// The payload of a record; `None` if it is damaged.
    async fn read_record_payload(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
    ) -> Result<Option<Bytes>> {
        let length = usize::try_from(record.length).map_err(|_| BlobError::Stopped)?;
        let start = record.location_in(compaction.id).header_position();
        yield_if_needed().await;
        let Some(open) = &compaction.open else { return Ok(None) };
        let read = self.env.disk.read(&open.file, start, RECORD_HEADER_BYTES + length);
        let read = match read.await {
            Ok(read) => read,
            Err(error) if is_damage(&error) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Reads that waited for the disk end together.
        yield_if_needed().await;
        let payload = format::verified_payload(&read, &record.hash);
        let right = |payload: &Bytes| match record.kind {
            RecordKind::Blob => {
                let blob = content_of(payload.clone(), record.size());
                blob.is_some_and(|blob| record.digest().matches(&blob))
            }
            RecordKind::ActionResult => true,
        };
        Ok(payload.filter(right))
    }

    pub(crate) fn forget_unreadable_record(&self, record: &RecordEntry, location: RecordLocation) {
        match record.kind {
            RecordKind::Blob => self.forget_damaged_record(&record.digest(), location),
            RecordKind::ActionResult => self.forget_damaged_result(&record.hash, location),
        }
    }

    /// Notes that a copy which the index does not point to is left in a segment.
    fn note_superseded_copy(&self, record: &RecordEntry, copy: RecordLocation) {
        let mut results = self.action_results.borrow_mut();
        let entry =
            results.get_mut(&record.hash).filter(|_| record.kind == RecordKind::ActionResult);
        if let Some(entry) = entry {
            entry.superseded = entry.superseded.with_segment(copy.segment);
            self.segments.set.count_superseded(copy.segment);
        }
    }
}
