//! The backlog's log on disk. It consists of segments, to which records are appended.
//!
//! ```text
//! DATA/backlog/  0000000000000001.log   sealed: read at the start, then only deleted
//!                0000000000000002.log   active: records are appended here
//! ```
//!
//! 1. `append` writes a record for each new item to the active segment. A segment of 1 MiB is
//!    sealed, and the next one starts.
//! 2. `finish` appends a record that removes items. A segment without pending items is deleted,
//!    the oldest first.
//! 3. Where few pending items keep much space in use, the oldest segment is compacted: its pending
//!    items are appended again under their old numbers and synced, and then it is deleted. So the
//!    size of the directory stays in proportion to what is pending.
//! 4. Where fsync fails, the kernel may have dropped the data. The segment is sealed, and its
//!    pending items are appended again before anything else.
//!
//! A crash may lose the last "remove" records. The next start then uploads those items again, which
//! does no harm.

use crate::backlog::{
    BacklogItem,
    record::{self, LogRecord, SEGMENT_HEADER_BYTES, SegmentHeader},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

/// Starts the extension of a segment that was set aside.
pub(super) const UNREADABLE: &str = "unreadable-";
/// Bytes from which on a segment is sealed.
pub(crate) const SEGMENT_BYTES: u64 = 1024 * 1024;
/// Segments that are never too many, however few items are pending.
const SEGMENTS_ALWAYS_KEPT: u64 = 8;
/// Items that a new log takes over in one write.
const COPY_BATCH_LEN: usize = 4096;

/// An item with its number, which grows with each item and is never used twice in one log.
pub(crate) type NumberedItem = (u64, Arc<BacklogItem>);

/// The log of one backlog.
pub(crate) struct BacklogLog {
    directory: PathBuf,
    sync: bool,
    /// The oldest first. The last one is the active one, where `active` is set.
    segments: VecDeque<LogSegment>,
    active: Option<File>,
    pending: BTreeMap<u64, PendingItem>,
    pending_bytes: u64,
    sequence_next: u64,
    segment_next: u64,
    /// Whether the active segment has bytes that were not synced yet.
    segment_unsynced: bool,
    /// Whether the directory has file names that were not synced yet.
    directory_unsynced: bool,
    /// Segments for which fsync failed.
    fsync_failed_segments: Vec<u64>,
}

/// What was wrong with the log when it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogDamage {
    /// Unreadable bytes between good records.
    pub(crate) damaged_ranges: u64,
    /// Segments that ended with an incomplete record, which was cut off.
    pub(crate) truncated_segments: u64,
    /// Other files in the directory. They are left alone.
    pub(crate) unknown_files: u64,
}

struct LogSegment {
    id: u64,
    bytes: u64,
    pending: BTreeSet<u64>,
}

struct PendingItem {
    item: Arc<BacklogItem>,
    segment: u64,
    bytes: u64,
}

impl BacklogLog {
    /// Opens the log and reads the pending items. `sync` says whether `append` waits for fsync.
    ///
    /// # Errors
    /// `InvalidData` where a later version of this program wrote a segment.
    pub(crate) fn open(directory: &Path, sync: bool) -> io::Result<(Self, LogDamage)> {
        let mut damage = LogDamage::default();
        let ids = segment_ids(directory, &mut damage)?;
        let mut log = Self::after_segments(directory, sync, &ids);
        for id in ids {
            log.replay_segment(id, &mut damage)?;
        }
        log.delete_or_compact_segments()?;
        Ok((log, damage))
    }

    /// An empty log whose segments follow those with these numbers.
    fn after_segments(directory: &Path, sync: bool, ids: &[u64]) -> Self {
        Self {
            directory: directory.to_owned(),
            sync,
            segments: VecDeque::new(),
            active: None,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            sequence_next: 1,
            segment_next: ids.last().map_or(1, |last| last + 1),
            segment_unsynced: false,
            directory_unsynced: true,
            fsync_failed_segments: Vec::new(),
        }
    }

    /// The pending blobs of a log that is out of use. Its action results are left out: they may
    /// have been written and recalled since.
    pub(crate) fn into_blobs(self) -> BTreeSet<Arc<BacklogItem>> {
        let items = self.pending.into_values().map(|it| it.item);
        items.filter(|item| matches!(**item, BacklogItem::Blob(_))).collect()
    }

    /// Opens the log, or a new one after renaming the segments of one that can't be read.
    fn open_or_set_aside(directory: &Path) -> io::Result<Self> {
        let opened = Self::open(directory, false).or_else(|error| {
            let extension = format!("{UNREADABLE}{}", uuid::Uuid::new_v4());
            tracing::error!(%error, extension, "setting an earlier log of the backlog aside");
            for id in segment_ids(directory, &mut LogDamage::default())? {
                let path = segment_path(directory, id);
                fs::rename(&path, path.with_extension(&extension))?;
            }
            Self::open(directory, false)
        });
        Ok(opened?.0)
    }

    /// Continues the log of another disk, in place of any log in `directory`. The other blobs of
    /// that one are added, and returned.
    pub(crate) fn create(
        directory: &Path,
        sync: bool,
        items: &[NumberedItem],
    ) -> io::Result<(Self, Vec<NumberedItem>)> {
        let earlier = Self::open_or_set_aside(directory)?;
        let sequence_next = items.last().map_or(1, |(last, _)| last + 1).max(earlier.sequence_next);
        let mut blobs = earlier.into_blobs();
        items.iter().for_each(|(_, item)| _ = blobs.remove(item));
        let earlier = segment_ids(directory, &mut LogDamage::default())?;
        let mut log = Self::after_segments(directory, sync, &earlier);
        log.sequence_next = sequence_next;
        // These come first: after a crash, `items` replace the earlier ones with equal numbers.
        let added = log.append(blobs.into_iter().collect())?;
        items.chunks(COPY_BATCH_LEN).try_for_each(|items| log.append_items(items))?;
        log.flush()?;
        earlier.into_iter().try_for_each(|id| log.delete_segment(id))?;
        File::open(directory)?.sync_all()?;
        Ok((log, added))
    }

    /// The pending items, the oldest first.
    pub(crate) fn pending_items(&self) -> Vec<NumberedItem> {
        self.pending
            .iter()
            .map(|(sequence, pending)| (*sequence, Arc::clone(&pending.item)))
            .collect()
    }

    /// The size of all segments.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Appends items by one write. After that they survive the end of the process, and with `sync`
    /// a power failure.
    ///
    /// # Errors
    /// No item is pending. The next start may still find some of them.
    pub(crate) fn append(&mut self, items: Vec<Arc<BacklogItem>>) -> io::Result<Vec<NumberedItem>> {
        self.rewrite_fsync_failed_segments()?;
        let first = self.sequence_next;
        let numbered: Vec<NumberedItem> = (first..).zip(items).collect();
        // The next start may find the items of a failed write: their numbers are not used again.
        self.sequence_next += numbered.len() as u64;
        self.append_items(&numbered)?;
        if self.sync
            && let Err(error) = self.flush()
        {
            numbered.iter().for_each(|(sequence, _)| self.remove_pending(*sequence));
            return Err(error);
        }
        Ok(numbered)
    }

    /// Removes items by one write.
    ///
    /// # Errors
    /// The items are removed in memory, and the next start may find them again.
    pub(crate) fn finish(&mut self, sequences: &[u64]) -> io::Result<()> {
        let mut buffer = Vec::new();
        for sequence in sequences {
            self.remove_pending(*sequence);
            record::encode_remove(&mut buffer, *sequence);
        }
        self.append_bytes(&buffer)?;
        self.delete_or_compact_segments()
    }

    /// Whether `flush` has work to do.
    pub(crate) const fn needs_sync(&self) -> bool {
        self.segment_unsynced || self.directory_unsynced || !self.fsync_failed_segments.is_empty()
    }

    /// Syncs the log to disk.
    ///
    /// # Errors
    /// A power failure may lose what was appended since the last sync.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.rewrite_fsync_failed_segments()?;
        self.flush_active()?;
        if self.directory_unsynced {
            File::open(&self.directory)?.sync_all()?;
            self.directory_unsynced = false;
        }
        Ok(())
    }

    fn flush_active(&mut self) -> io::Result<()> {
        if let Some(file) = &self.active
            && self.segment_unsynced
            && let Err(error) = file.sync_data()
        {
            self.fsync_failed_segments.extend(self.segments.back().map(|segment| segment.id));
            self.seal_segment();
            return Err(error);
        }
        self.segment_unsynced = false;
        Ok(())
    }

    /// Step 4 of the module's comment.
    fn rewrite_fsync_failed_segments(&mut self) -> io::Result<()> {
        while let Some(id) = self.fsync_failed_segments.last().copied() {
            self.compact_segment(id)?;
            self.fsync_failed_segments.pop();
        }
        Ok(())
    }

    /// Steps 2 and 3 of the module's comment.
    fn delete_or_compact_segments(&mut self) -> io::Result<()> {
        if !self.fsync_failed_segments.is_empty() {
            // They may hold the only copy of items from an older segment.
            return Ok(());
        }
        for _ in 0..self.segments.len() {
            let sealed = self.segments.len() - usize::from(self.active.is_some());
            let Some(oldest) = self.segments.front().filter(|_| sealed > 0) else { break };
            let id = oldest.id;
            if oldest.pending.is_empty() {
                self.delete_segment(id)?;
            } else if self.needs_compaction() {
                self.compact_segment(id)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    fn needs_compaction(&self) -> bool {
        let files_max = SEGMENTS_ALWAYS_KEPT + 4 * self.pending_bytes / SEGMENT_BYTES;
        self.disk_bytes() > 2 * self.pending_bytes + 2 * SEGMENT_BYTES
            || self.segments.len() as u64 > files_max
    }

    /// Appends the pending items of a segment again, and deletes it once they are synced.
    fn compact_segment(&mut self, id: u64) -> io::Result<()> {
        let Some(segment) = self.segments.iter().find(|segment| segment.id == id) else {
            return Ok(());
        };
        let pending: Vec<NumberedItem> = segment
            .pending
            .iter()
            .filter_map(|sequence| Some((*sequence, Arc::clone(&self.pending.get(sequence)?.item))))
            .collect();
        if !pending.is_empty() {
            self.append_items(&pending)?;
            self.flush_active()?;
            File::open(&self.directory)?.sync_all()?;
        }
        self.delete_segment(id)
    }

    fn delete_segment(&mut self, id: u64) -> io::Result<()> {
        match fs::remove_file(segment_path(&self.directory, id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.segments.retain(|segment| segment.id != id);
        Ok(())
    }

    /// Appends records of items, and notes in which segment they are.
    fn append_items(&mut self, items: &[NumberedItem]) -> io::Result<()> {
        let mut buffer = Vec::new();
        let lengths: Vec<usize> = items
            .iter()
            .map(|(sequence, item)| record::encode_add(&mut buffer, *sequence, item))
            .collect();
        self.append_bytes(&buffer)?;
        for ((sequence, item), length) in items.iter().zip(lengths) {
            self.record_location(*sequence, Arc::clone(item), length as u64);
        }
        Ok(())
    }

    /// Notes that an item is in the last segment.
    fn record_location(&mut self, sequence: u64, item: Arc<BacklogItem>, bytes: u64) {
        self.remove_pending(sequence);
        if let Some(segment) = self.segments.back_mut() {
            segment.pending.insert(sequence);
            self.pending_bytes += bytes;
            self.pending.insert(sequence, PendingItem { item, segment: segment.id, bytes });
        }
    }

    fn remove_pending(&mut self, sequence: u64) {
        let Some(pending) = self.pending.remove(&sequence) else { return };
        self.pending_bytes -= pending.bytes;
        // Segments are sorted by their numbers.
        if let Ok(at) = self.segments.binary_search_by_key(&pending.segment, |segment| segment.id) {
            self.segments[at].pending.remove(&sequence);
        }
    }

    /// Appends records to the active segment. After an error none of them is in the log.
    fn append_bytes(&mut self, buffer: &[u8]) -> io::Result<()> {
        if self.segments.back().is_some_and(|segment| segment.bytes >= SEGMENT_BYTES) {
            self.flush_active()?;
            self.seal_segment();
        }
        if self.active.is_none() {
            self.start_segment()?;
        }
        let (Some(file), Some(segment)) = (&mut self.active, self.segments.back_mut()) else {
            return Err(io::Error::other("no segment is active"));
        };
        if let Err(error) = file.write_all(buffer) {
            // With more records behind it, half a record would look like damage to the next start.
            if file.set_len(segment.bytes).is_err() {
                self.seal_segment();
            }
            return Err(error);
        }
        segment.bytes += buffer.len() as u64;
        self.segment_unsynced = true;
        Ok(())
    }

    fn seal_segment(&mut self) {
        self.active = None;
        self.segment_unsynced = false;
    }

    fn start_segment(&mut self) -> io::Result<()> {
        let id = self.segment_next;
        self.segment_next += 1;
        let name = segment_path(&self.directory, id);
        // O_APPEND: after `set_len` the next write continues at the new end of the file.
        let mut file = OpenOptions::new().append(true).create_new(true).open(&name)?;
        if let Err(error) = file.write_all(&record::encode_segment_header()) {
            // It has no records. Where this fails, the next start deletes it.
            let _ = fs::remove_file(&name);
            return Err(error);
        }
        self.active = Some(file);
        self.directory_unsynced = true;
        let bytes = SEGMENT_HEADER_BYTES as u64;
        self.segments.push_back(LogSegment { id, bytes, pending: BTreeSet::new() });
        Ok(())
    }

    /// Reads a segment of an earlier process, and cuts off an incomplete record at its end.
    fn replay_segment(&mut self, id: u64, damage: &mut LogDamage) -> io::Result<()> {
        let name = segment_path(&self.directory, id);
        let bytes = fs::read(&name)?;
        match record::decode_segment_header(&bytes) {
            SegmentHeader::Supported => {}
            SegmentHeader::UnsupportedVersion(version) => {
                let message = format!(
                    "{}: written by a later version of ringforge (format {version})",
                    name.display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            // The process was killed while it wrote the header. Records behind a damaged header are
            // good.
            SegmentHeader::Damaged if bytes.len() < SEGMENT_HEADER_BYTES => {
                damage.truncated_segments += 1
            }
            SegmentHeader::Damaged => damage.damaged_ranges += 1,
        }
        let segment = record::decode_records(&bytes);
        damage.damaged_ranges += segment.damaged_ranges;
        if bytes.len() > segment.end {
            OpenOptions::new().write(true).open(&name)?.set_len(segment.end as u64)?;
            damage.truncated_segments += 1;
        }
        let end = segment.end.min(bytes.len()) as u64;
        self.segments.push_back(LogSegment { id, bytes: end, pending: BTreeSet::new() });
        for record in segment.records {
            let sequence = match record {
                LogRecord::Add(sequence, item) => {
                    let length = record::encode_add(&mut Vec::new(), sequence, &item);
                    self.record_location(sequence, Arc::new(item), length as u64);
                    sequence
                }
                LogRecord::Remove(sequence) => {
                    self.remove_pending(sequence);
                    sequence
                }
            };
            self.sequence_next = self.sequence_next.max(sequence.saturating_add(1));
        }
        Ok(())
    }
}

fn segment_path(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("{id:016x}.log"))
}

/// The numbers of the segments in a directory, sorted.
fn segment_ids(directory: &Path, damage: &mut LogDamage) -> io::Result<Vec<u64>> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let id = name
            .to_str()
            .and_then(|name| name.strip_suffix(".log"))
            .filter(|stem| stem.len() == 16)
            .and_then(|stem| u64::from_str_radix(stem, 16).ok())
            // The name must be the one that this number gets, and a higher number must exist.
            .filter(|id| *id < u64::MAX && segment_path(directory, *id).file_name() == Some(&name));
        match id {
            Some(id) if entry.file_type()?.is_file() => ids.push(id),
            _ => damage.unknown_files += 1,
        }
    }
    ids.sort_unstable();
    Ok(ids)
}

#[cfg(test)]
mod tests;
