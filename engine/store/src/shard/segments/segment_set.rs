//! The segments that one shard reads. After the number of shards was changed, several shards can
//! have records in one segment: its file is removed with the last of them.

use base::env::{direct_file::DirectFile, file_system::File};
use std::{
    cell::RefCell,
    collections::HashMap,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The file of a segment, shared by the shards that have records in it.
pub(crate) struct SegmentFile {
    pub(crate) file: Arc<File>,
    pub(crate) path: PathBuf,
    /// Number of those shards.
    shard_count: AtomicUsize,
    direct: OnceLock<Option<DirectFile>>,
}

/// A segment as one shard sees it.
pub(crate) struct ShardSegment {
    pub(crate) file: Arc<SegmentFile>,
    /// This shard's part of the file's length.
    pub(crate) bytes: u64,
    /// Records that are written and not in the index yet.
    unindexed_records: usize,
    /// Whether records are still appended to the segment.
    is_active: bool,
    /// Action results in the segment that were replaced since.
    pub(crate) superseded_results: usize,
}

/// The segments that hold superseded results of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SupersededSegments {
    None,
    /// This segment.
    One(u32),
    /// Several, the first of which is this one.
    From(u32),
}

impl SupersededSegments {
    /// The same with another segment.
    pub(crate) fn with_segment(self, segment: u32) -> Self {
        match self {
            Self::None => Self::One(segment),
            Self::One(same) if same == segment => self,
            Self::One(first) | Self::From(first) => Self::From(first.min(segment)),
        }
    }
}

impl SegmentFile {
    pub(crate) fn new(file: Arc<File>, path: PathBuf) -> Arc<Self> {
        Arc::new(Self { file, path, shard_count: AtomicUsize::new(0), direct: OnceLock::new() })
    }

    /// The file for direct reads, which the first call opens.
    pub(crate) fn direct(&self) -> Option<&DirectFile> {
        self.direct.get_or_init(|| DirectFile::open(&self.file)).as_ref()
    }
}

impl ShardSegment {
    pub(crate) fn new(file: &Arc<SegmentFile>, bytes: u64) -> Self {
        file.shard_count.fetch_add(1, Ordering::Relaxed);
        Self {
            file: file.clone(),
            bytes,
            unindexed_records: 0,
            is_active: false,
            superseded_results: 0,
        }
    }

    /// The same segment, with records still to come.
    pub(crate) fn active(self) -> Self {
        Self { is_active: true, ..self }
    }
}

pub(crate) struct SegmentSet {
    segments: RefCell<HashMap<u32, ShardSegment>>,
    /// Segments that this shard has released and another one still uses.
    released: RefCell<Vec<(u32, Weak<SegmentFile>)>>,
}

impl SegmentSet {
    pub(crate) fn new(segment: HashMap<u32, ShardSegment>) -> Self {
        Self { segments: RefCell::new(segment), released: RefCell::default() }
    }

    pub(crate) fn insert(&self, id: u32, segment: ShardSegment) {
        self.segments.borrow_mut().insert(id, segment);
    }

    pub(crate) fn reader(&self, id: u32) -> Option<Arc<File>> {
        self.segments.borrow().get(&id).map(|segment| segment.file.file.clone())
    }

    pub(crate) fn readers(&self) -> Vec<Arc<File>> {
        self.segments.borrow().values().map(|segment| segment.file.file.clone()).collect()
    }

    pub(crate) fn files_in(&self, ids: Range<u32>) -> Vec<(u32, Arc<SegmentFile>)> {
        let segments = self.segments.borrow();
        let within = segments.iter().filter(|(id, _)| ids.contains(id));
        within.map(|(&id, segment)| (id, segment.file.clone())).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.segments.borrow().len()
    }

    /// Notes that `records` were written, which are not in the index yet.
    pub(crate) fn add_written(&self, id: u32, bytes: u64, records: usize) {
        if let Some(segment) = self.segments.borrow_mut().get_mut(&id) {
            segment.bytes += bytes;
            segment.unindexed_records += records;
        }
    }

    /// Notes that so many records are in the index, or that nobody waits for them any more.
    pub(crate) fn records_indexed(&self, id: u32, records: usize) {
        if let Some(segment) = self.segments.borrow_mut().get_mut(&id) {
            segment.unindexed_records = segment.unindexed_records.saturating_sub(records);
        }
    }

    /// Notes that no further records are appended.
    pub(crate) fn mark_inactive(&self, id: u32) {
        if let Some(segment) = self.segments.borrow_mut().get_mut(&id) {
            segment.is_active = false;
        }
    }

    /// Segments that can be compacted, with this shard's part of each.
    pub(crate) fn evictable(&self) -> Vec<(u32, u64)> {
        let segments = self.segments.borrow();
        let settled = segments
            .iter()
            .filter(|(_, segment)| segment.unindexed_records == 0 && !segment.is_active);
        settled.map(|(&id, segment)| (id, segment.bytes)).collect()
    }

    /// This shard's part of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.borrow().values().map(|segment| segment.bytes).sum()
    }

    /// The segment that records are appended to, and this shard's part of it.
    pub(crate) fn active(&self) -> Option<(u32, u64)> {
        let segments = self.segments.borrow();
        segments
            .iter()
            .find(|(_, segment)| segment.is_active)
            .map(|(&id, segment)| (id, segment.bytes))
    }

    pub(crate) fn count_superseded(&self, id: u32) {
        if let Some(segment) = self.segments.borrow_mut().get_mut(&id) {
            segment.superseded_results += 1;
        }
    }

    /// The file of a segment, and whether another shard uses it, too.
    pub(crate) fn file(&self, id: u32) -> Option<(Arc<SegmentFile>, bool)> {
        let segments = self.segments.borrow();
        let file = segments.get(&id)?.file.clone();
        let shared = file.shard_count.load(Ordering::Acquire) > 1;
        Some((file, shared))
    }

    /// Whether any segment other than `current` may hold a superseded result, in whichever shard.
    pub(crate) fn has_superseded(&self, superseded: SupersededSegments, current: u32) -> bool {
        let mut released = self.released.borrow_mut();
        released.retain(|(_, file)| file.strong_count() > 0);
        let segments = self.segments.borrow();
        match superseded {
            SupersededSegments::None => false,
            SupersededSegments::One(id) => {
                id != current
                    && (segments.contains_key(&id)
                        || released.iter().any(|(other, _)| *other == id))
            }
            SupersededSegments::From(first) => {
                let within = |id: &u32| *id != current && *id >= first;
                segments.iter().any(|(id, segment)| within(id) && segment.superseded_results > 0)
                    || released.iter().any(|(id, _)| within(id))
            }
        }
    }

    /// Releases a segment to which no record is on its way. Returns this shard's part of it and, if
    /// no other shard uses the file, the path to remove.
    pub(crate) fn release(&self, id: u32) -> Option<(u64, Option<PathBuf>)> {
        let mut segments = self.segments.borrow_mut();
        let segment = segments.get(&id)?;
        if segment.unindexed_records > 0 || segment.is_active {
            return None;
        }
        let segment = segments.remove(&id)?;
        if segment.file.shard_count.fetch_sub(1, Ordering::AcqRel) == 1 {
            return Some((segment.bytes, Some(segment.file.path.clone())));
        }
        self.released.borrow_mut().push((id, Arc::downgrade(&segment.file)));
        Some((segment.bytes, None))
    }
}
