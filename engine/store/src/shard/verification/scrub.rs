//! Scrubbing: slowly rereads everything to find damage before a client needs it. This does not
//! count as a use.
//!
//! A pass reads the segments in order, then the files. Its reads bypass the page cache, and its
//! position is saved with the hints, so that it continues after a restart.

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        disk_layout::BLOCK_BYTES,
        index::blob_index::INDEX_PARTS,
        segments::{
            format::{self, FOOTER_ENTRY_BYTES, RECORD_HEADER_BYTES, RecordEntry, RecordKind},
            payload::content_of,
        },
    },
};
use base::{blob_error::BlobError, digest::Digest};
use bytes::Bytes;
use runtime::{device::is_damage, executor::yield_if_needed, file_system::File};
use std::{io, sync::Arc, time::Duration};

/// Bytes of a segment that are read at once, unless one record is larger.
const WINDOW_BYTES_MAX: u64 = 256 << 10;
/// The shortest time between the starts of two passes, so that an idle node stays idle.
const SCRUB_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How often the setting is checked while scrubbing is off.
const SCRUB_ENABLED_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest pause while reading: timers are not more exact than their tick.
const PACE_SLEEP_MIN: Duration = Duration::from_millis(100);

/// What was read again since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// Bytes.
    pub bytes: u64,
    /// How often everything was read.
    pub passes: u64,
    /// Damaged records and files.
    pub damaged: u64,
}

/// How far a pass is. The default is its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubPosition {
    /// The next record.
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    /// This segment and later ones are younger than the pass.
    pub(crate) end_segment: u32,
    /// The part of the index whose files are next.
    pub(crate) part: u32,
}

impl Shard {
    /// Reads everything, again and again; never returns.
    pub(crate) async fn scrub(&self) {
        loop {
            let next_pass = self.env.timers.sleep(SCRUB_INTERVAL);
            if self.scrub_once().await {
                next_pass.await;
            } else {
                // The setting can change.
                self.env.timers.next_period(SCRUB_ENABLED_CHECK_INTERVAL).await;
            }
        }
    }

    /// Bytes a second for this shard; `None` if scrubbing is off.
    pub(crate) fn scrub_rate(&self) -> Option<u64> {
        match self.context.live_settings.scrub_bytes_per_second() {
            0 => None,
            rate => Some((rate / self.space.shards().max(1)).max(1)),
        }
    }

    /// Completes a pass. Returns false if scrubbing is off or was turned off.
    pub(crate) async fn scrub_once(&self) -> bool {
        if self.scrub_rate().is_none() {
            return false;
        }
        let (position, mut pacer) = (&self.scrub_position, ReadPacer::new(self));
        if position.get() == ScrubPosition::default() {
            let end_segment = self.segments.next_segment_id();
            position.update(|at| ScrubPosition { end_segment, ..at });
        }
        for id in self.segments.set.ids_in(position.get().segment..position.get().end_segment) {
            if let Err(error) = self.scrub_segment(id, &mut pacer).await {
                tracing::warn!(segment = id, %error, "a segment can't be read to verify it");
            }
            if self.scrub_rate().is_none() {
                return false;
            }
            position.update(|at| ScrubPosition { segment: id + 1, offset: 0, ..at });
        }
        for part in position.get().part as usize..INDEX_PARTS {
            for digest in self.select_blobs(part, |entry| entry.files_and_bytes().0 > 0).await {
                for location in BlobLocation::FILES {
                    match self.scrub_file(digest, location, &mut pacer).await {
                        // The blob was evicted, or is damaged, which is already logged.
                        Ok(()) | Err(BlobError::NotFound(_)) => {}
                        Err(error) => {
                            tracing::warn!(%digest, %error, "a blob can't be read to verify it");
                        }
                    }
                }
                if self.scrub_rate().is_none() {
                    return false;
                }
            }
            position.update(|at| ScrubPosition { part: part as u32 + 1, ..at });
        }
        position.take();
        self.count_scrub(|scrubbed| scrubbed.passes += 1);
        true
    }

    async fn scrub_segment(&self, id: u32, pacer: &mut ReadPacer<'_>) -> io::Result<()> {
        let file = match self.segments.open(id).await? {
            Some(open) => Some(self.env.disk.bypassing_page_cache(&open.file).await),
            None if self.segments.set.file(id).is_none() => return Ok(()),
            None => None,
        };
        let mut records = self.list_records(id, file.clone()).await?;
        let footer_bytes = (records.len() * FOOTER_ENTRY_BYTES) as u64;
        let start = self.scrub_position.get();
        records.retain(|record| start.segment != id || record.offset >= start.offset);
        let mut rest = &records[..];
        pacer.add_unpaced(footer_bytes);
        while let Some(first) = rest.first().filter(|_| self.scrub_rate().is_some()) {
            let end = |record: &RecordEntry| u64::from(record.offset) + record.length;
            let count =
                rest.partition_point(|one| end(one) <= u64::from(first.offset) + WINDOW_BYTES_MAX);
            let window = rest.split_off(..count.max(1)).unwrap_or_default();
            let live: Vec<_> = window.iter().filter(|one| self.is_live(id, one)).copied().collect();
            let epoch = self.sync_state.failure_epoch();
            let read = self.read_window(file.as_ref(), &live).await?;
            let bytes =
                live.iter().filter(|one| one.kind == RecordKind::Blob).map(RecordEntry::size);
            self.count_scrub(|scrubbed| scrubbed.bytes += bytes.sum::<u64>());
            let mut read_bytes = 0;
            for (record, read) in live.iter().zip(read) {
                read_bytes = end(record) - u64::from(live[0].offset) + RECORD_HEADER_BYTES as u64;
                self.check_record(id, record, read, epoch);
                yield_if_needed().await;
            }
            let offset = window.last().map_or(0, |last| last.offset + 1);
            self.scrub_position.update(|at| ScrubPosition { segment: id, offset, ..at });
            pacer.pause_for_scrub(read_bytes).await;
        }
        Ok(())
    }

    fn is_live(&self, id: u32, record: &RecordEntry) -> bool {
        let location = match record.kind {
            RecordKind::Blob => {
                self.index.borrow().get(&record.digest()).and_then(|blob| blob.record_location())
            }
            RecordKind::ActionResult => {
                let mut results = self.action_results.borrow_mut();
                results.get_mut(&record.hash).filter(|it| it.is_present()).map(|it| it.location)
            }
        };
        location == Some(record.location_in(id))
    }

    /// Each of these neighbouring records with its header. An unreadable one is empty.
    async fn read_window(
        &self,
        file: Option<&Arc<File>>,
        records: &[RecordEntry],
    ) -> io::Result<Vec<Bytes>> {
        let range = |record: &RecordEntry| {
            let start = record.location_in(0).header_position() as usize;
            start..start + RECORD_HEADER_BYTES + record.length as usize
        };
        let read = async |start: usize, end: usize| {
            let Some(file) = file else { return Ok(None) };
            match self.env.disk.read(file, start as u64, end - start).await {
                Err(error) if is_damage(&error) => Ok(None),
                read => read.map(Some),
            }
        };
        let Some((first, last)) = records.first().zip(records.last()) else {
            return Ok(Vec::new());
        };
        let start = range(first).start;
        let window = read(start, range(last).end).await?;
        let mut all = Vec::with_capacity(records.len());
        for record in records.iter().map(range) {
            all.push(match &window {
                Some(window) => window.slice(record.start - start..record.end - start),
                None => read(record.start, record.end).await?.unwrap_or_default(),
            });
        }
        Ok(all)
    }

    /// Marks a record as verified, or forgets it.
    fn check_record(&self, id: u32, record: &RecordEntry, read: Bytes, epoch: u64) {
        let (digest, location) = (record.digest(), record.location_in(id));
        let is_blob = record.kind == RecordKind::Blob;
        let is_intact = match is_blob {
            true => (read.len() >= RECORD_HEADER_BYTES)
                .then(|| content_of(read.slice(RECORD_HEADER_BYTES..), digest.size()))
                .is_some_and(|blob| blob.is_some_and(|blob| digest.matches(&blob))),
            false => format::verified_payload(&read, &record.hash).is_some(),
        };
        if !self.is_live(id, record) {
            return;
        }
        if !is_intact {
            self.count_scrub(|scrubbed| scrubbed.damaged += 1);
            self.forget_unreadable_record(record, location);
        } else if is_blob
            && self.sync_state.is_trusted_since(epoch)
            && let Some(mut entry) = self.index.borrow_mut().get_mut(&digest)
        {
            entry.set_verified(BlobLocation::Segment);
        }
    }

    async fn scrub_file(
        &self,
        digest: Digest,
        location: BlobLocation,
        pacer: &mut ReadPacer<'_>,
    ) -> Result<()> {
        if !self.index.borrow().get(&digest).is_some_and(|entry| entry.is_in(location)) {
            return Ok(());
        }
        let epoch = self.sync_state.failure_epoch();
        let file = self.open_blob_file(&digest, location).await?;
        let file = self.env.disk.bypassing_page_cache(&file).await;
        pacer.add_unpaced(BLOCK_BYTES);
        let pause = async |length| pacer.add_read(length as u64).await;
        let (hashed, checksums) = self.env.disk.hash_file(&file, &digest, pause).await?;
        if hashed != digest {
            self.count_scrub(|scrubbed| scrubbed.damaged += 1);
            self.remove_damaged_file(&digest, location, &file).await;
        } else if self.sync_state.is_trusted_since(epoch) {
            self.record_verification(digest, location, Some(checksums)).await;
        }
        Ok(())
    }

    fn count_scrub(&self, add: impl FnOnce(&mut ScrubCounts)) {
        let mut scrubbed = self.scrub_counts.get();
        add(&mut scrubbed);
        self.scrub_counts.set(scrubbed);
    }
}

/// Slows work in the background down to a configured rate.
pub(crate) struct ReadPacer<'a> {
    shard: &'a Shard,
    /// Bytes for which the pause is still to come.
    unpaced_bytes: u64,
}

impl<'a> ReadPacer<'a> {
    pub(crate) const fn new(shard: &'a Shard) -> Self {
        Self { shard, unpaced_bytes: 0 }
    }

    /// Counts bytes that were read to find damage, and pauses for them.
    pub(crate) async fn add_read(&mut self, bytes: u64) {
        self.shard.count_scrub(|scrubbed| scrubbed.bytes += bytes);
        self.pause_for_scrub(bytes).await;
    }

    /// Adds bytes to the next pause.
    const fn add_unpaced(&mut self, bytes: u64) {
        self.unpaced_bytes += bytes;
    }

    async fn pause_for_scrub(&mut self, bytes: u64) {
        // Without a rate the rest of the file is read at once, and the pass ends.
        if let Some(rate) = self.shard.scrub_rate() {
            self.pause(bytes, rate).await;
        }
        yield_if_needed().await;
    }

    /// Pauses for as long as `bytes` take at `rate` bytes a second.
    pub(crate) async fn pause(&mut self, bytes: u64, rate: u64) {
        self.unpaced_bytes += bytes;
        let owes = Duration::from_secs_f64(self.unpaced_bytes as f64 / rate as f64);
        if owes >= PACE_SLEEP_MIN {
            self.shard.env.timers.sleep(owes).await;
            self.unpaced_bytes = 0;
        }
    }
}
