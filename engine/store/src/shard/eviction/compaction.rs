//! Compacts a segment: copies the records that stay to the active segment, then removes the file.
//!
//! 1. Read the segment's records. Select those that must stay, because of a lease or a recent use,
//!    and the youngest of the others: up to half of the segment if space is needed.
//! 2. Copy them to the active segment and sync, so that the copies are as durable as the originals
//!    (`record_copies.rs`). Unused blobs may be compressed then (`segment_compression.rs`).
//! 3. Point the index to the copies.
//! 4. Evict the other blobs of the segment. Those that were used or leased meanwhile go back to
//!    step 2, at most four times.
//! 5. Remove the segment's file together with the action results that are still in it.
//!
//! Recovery treats an action's last record in the log as its result. So while any segment holds an
//! older result, the latest one must not be removed, or the older one would reappear. `superseded`
//! in the index tracks where older results are.

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        eviction::eviction_plan::{EvictionPlan, RecordAges},
        segments::{
            format::{self, RecordEntry, RecordKind},
            segment_set::{OpenSegment, SegmentFile, ShardSegment, SupersededSegments},
        },
    },
};
use futures_lite::future::yield_now;
use runtime::executor::yield_if_needed;
use std::sync::Arc;

/// Records that are looked up in the index before other tasks get a turn.
pub(super) const RECORDS_PER_TURN: usize = 128;
/// How often records that were used during the compaction are copied.
const COMPACTION_PASSES_MAX: usize = 4;

/// A segment that is being compacted.
pub(super) struct SegmentCompaction<'a> {
    pub(super) id: u32,
    file: Arc<SegmentFile>,
    /// `None` if the file is unreadable or missing.
    pub(super) open: Option<Arc<OpenSegment>>,
    /// Whether another shard has records in the segment. The file stays then.
    shared: bool,
    records: Vec<RecordEntry>,
    pub(super) plan: &'a EvictionPlan,
    /// The time at which the compaction began.
    started_at: u32,
}

/// A record to which the index points.
pub(super) struct LiveRecord {
    record: RecordEntry,
    age: u32,
    /// The record must be copied.
    pub(super) must_stay: bool,
    /// The eviction plan keeps the record, if there is room.
    worth_keeping: bool,
}

impl Shard {
    /// Copies the records that stay and removes the segment. After an error the segment stays.
    pub(crate) async fn compact_segment(&self, id: u32, plan: &EvictionPlan) -> Result<()> {
        // Two at a time could each remove the record that the other one relies on.
        let _alone = self.compaction_lock.lock().await;
        let Some((file, shared)) = self.segments.set.file(id) else { return Ok(()) };
        let open = self.segments.open(id).await?;
        let records = self.list_records(id, open.as_ref().map(|open| open.file.clone())).await?;
        let started_at = self.env.clock.seconds();
        let compaction = SegmentCompaction { id, file, open, shared, records, plan, started_at };
        let mut records = self.select_records_to_copy(&compaction).await;
        for _ in 0..COMPACTION_PASSES_MAX {
            if let Err(error) = self.move_records(&compaction, &records).await {
                self.note_superseded_results(&compaction);
                return Err(error);
            }
            records = self.evict_remaining_blobs(&compaction).await;
            if records.is_empty() {
                records = self.results_still_to_copy(&compaction);
            }
            if records.is_empty() {
                self.remove_segment(&compaction).await?;
                // The last close frees the file's pages and blocks, which takes milliseconds.
                let file = (compaction.file, compaction.open, compaction.records);
                let close = move || {
                    drop(file);
                    Ok(())
                };
                return Ok(self.env.disk.run_blocking(close).await?);
            }
        }
        self.note_superseded_results(&compaction);
        Ok(())
    }

    /// The records that must stay, and the most recently used of the others. Those may fill half of
    /// the segment, or all of it if the plan is selective.
    async fn select_records_to_copy(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let mut live = Vec::with_capacity(compaction.records.len());
        let (mut ages, mut all) = (RecordAges::new(), 0);
        for records in compaction.records.chunks(RECORDS_PER_TURN) {
            for record in records {
                let bytes = format::record_bytes(record.length);
                all += bytes;
                let Some(one) = self.live_record(compaction, record) else { continue };
                if one.must_stay || one.worth_keeping {
                    // Records that must stay take the room first.
                    ages.add(if one.must_stay { 0 } else { one.age }, bytes);
                    live.push(one);
                }
            }
            yield_now().await;
        }
        let fits = ages.youngest(if compaction.plan.is_selective() { all } else { all / 2 });
        let mut selected = Vec::with_capacity(live.len());
        for live in live.chunks(RECORDS_PER_TURN) {
            let staying = live.iter().filter(|live| live.must_stay || fits(live.age));
            selected.extend(staying.map(|live| live.record));
            yield_if_needed().await;
        }
        selected
    }

    /// Evicts the blobs that were not copied. Returns those that were used or leased meanwhile.
    async fn evict_remaining_blobs(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let mut late = Vec::new();
        for records in compaction.records.chunks(RECORDS_PER_TURN) {
            // A file that was created since the last sync can't replace the record yet.
            let made = self.sync_state.blobs_with_unsynced_files();
            for record in records.iter().filter(|record| record.kind == RecordKind::Blob) {
                match self.live_record(compaction, record) {
                    Some(live) if live.must_stay || made.contains(&record.digest()) => {
                        late.push(*record);
                    }
                    Some(_) => {
                        self.forget_evicted_location(&record.digest(), BlobLocation::Segment)
                    }
                    None => {}
                }
            }
            yield_now().await;
        }
        late
    }

    /// Action results that must stay and are not copied yet.
    fn results_still_to_copy(&self, compaction: &SegmentCompaction<'_>) -> Vec<RecordEntry> {
        let must_stay = |record: &&RecordEntry| {
            record.kind == RecordKind::ActionResult
                && self.live_record(compaction, record).is_some_and(|live| live.must_stay)
        };
        compaction.records.iter().filter(must_stay).copied().collect()
    }

    /// The record, if the index still points to it.
    pub(super) fn live_record(
        &self,
        compaction: &SegmentCompaction<'_>,
        record: &RecordEntry,
    ) -> Option<LiveRecord> {
        let (record, location, now) =
            (*record, record.location_in(compaction.id), self.env.clock.seconds());
        match record.kind {
            RecordKind::Blob => {
                let entry = self.index.borrow().get(&record.digest());
                let entry = entry.filter(|entry| entry.record_location() == Some(location))?;
                let must_stay = self.is_protected(compaction.plan, &entry)
                    || entry.last_use > compaction.started_at;
                let worth_keeping = !compaction.plan.evicts(&entry);
                let age = entry.eviction_age(now, self.context.live_settings.leases().goal);
                Some(LiveRecord { record, age, must_stay, worth_keeping })
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                let entry =
                    results.get_mut(&record.hash).filter(|entry| entry.location == location)?;
                let hides_older = self.segments.set.has_superseded(entry.superseded, compaction.id);
                let is_used = compaction.plan.keeps_result(entry.last_use)
                    || entry.last_use > compaction.started_at;
                let must_stay = compaction.shared || hides_older || is_used && !entry.is_hidden();
                let worth_keeping =
                    !entry.is_hidden() && !compaction.plan.evicts_result(entry.last_use);
                Some(LiveRecord {
                    record,
                    age: now.saturating_sub(entry.last_use),
                    must_stay,
                    worth_keeping,
                })
            }
        }
    }

    /// Removes the segment and its remaining action results. They are only hidden as long as the
    /// next start would find their records.
    async fn remove_segment(&self, compaction: &SegmentCompaction<'_>) -> Result<()> {
        let Some((bytes, path)) = self.segments.set.release(compaction.id) else {
            return Ok(());
        };
        let results = compaction.records.iter().filter(|record| {
            record.kind == RecordKind::ActionResult
                && self.live_record(compaction, record).is_some()
        });
        results.clone().for_each(|record| self.evict_result(&record.hash));
        if compaction.shared {
            self.note_superseded_results(compaction);
        }
        if let Some(open) = compaction.open.as_ref().filter(|_| path.is_some()) {
            compaction.file.keep_after_removal(open);
        }
        if let Some(path) = path
            && let Err(error) = self.env.disk.remove_name(path).await
        {
            // The file is still there with its superseded results, so the segment stays in the set.
            self.segments.set.insert(compaction.id, ShardSegment::new(&compaction.file, bytes));
            self.note_superseded_results(compaction);
            return Err(error.into());
        }
        for record in results {
            self.action_results.borrow_mut().remove(&record.hash);
        }
        self.space.sub_bytes(bytes);
        self.count_evictions(|evictions| evictions.freed_bytes += bytes);
        Ok(())
    }

    /// Notes that older copies of action results are left in the segment.
    fn note_superseded_results(&self, compaction: &SegmentCompaction<'_>) {
        let mut results = self.action_results.borrow_mut();
        for record in
            compaction.records.iter().filter(|record| record.kind == RecordKind::ActionResult)
        {
            if let Some(entry) = results.get_mut(&record.hash)
                && entry.location.segment != compaction.id
                && entry.superseded != SupersededSegments::One(compaction.id)
            {
                entry.superseded = entry.superseded.with_segment(compaction.id);
                self.segments.set.count_superseded(compaction.id);
            }
        }
    }
}
