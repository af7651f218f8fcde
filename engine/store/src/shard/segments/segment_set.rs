//! The segments that one shard reads. After the number of shards was changed, several shards can
//! have records in one segment: its file is removed with the last of them.
//!
//! Only recently read segments stay open, so that a store of any size needs few descriptors. They
//! are closed by the CLOCK algorithm.

use runtime::{device::is_unreadable, direct_file::DirectFile, disk::Disk, file_system::File};
use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
    io,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

/// The file of a segment, shared by the shards that have records in it.
pub(crate) struct SegmentFile {
    pub(crate) path: PathBuf,
    /// Number of those shards.
    shard_count: AtomicUsize,
    /// Set before the file is removed, for the reads that are opening it meanwhile.
    removed: OnceLock<Arc<OpenSegment>>,
}

/// The descriptors of a segment.
pub(crate) struct OpenSegment {
    pub(crate) file: Arc<File>,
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
    open: Option<Arc<OpenSegment>>,
    /// Whether it was read since the search for a segment to close last passed it.
    was_read: bool,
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
    pub(crate) fn new(path: PathBuf) -> Arc<Self> {
        Arc::new(Self { path, shard_count: AtomicUsize::new(0), removed: OnceLock::new() })
    }

    /// Keeps the file readable for the current holders after its name is removed.
    pub(crate) fn keep_after_removal(&self, open: &Arc<OpenSegment>) {
        self.removed.get_or_init(|| open.clone());
    }
}

impl OpenSegment {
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
            open: None,
            was_read: false,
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
    /// The open segments, and some that were released since.
    open_ids: RefCell<VecDeque<u32>>,
    open_max: usize,
}

impl SegmentSet {
    pub(crate) fn new(segments: HashMap<u32, ShardSegment>, open_max: usize) -> Self {
        Self {
            segments: RefCell::new(segments),
            released: RefCell::default(),
            open_ids: RefCell::default(),
            open_max,
        }
    }

    pub(crate) fn insert(&self, id: u32, segment: ShardSegment) {
        self.segments.borrow_mut().insert(id, segment);
    }

    /// The file of a segment, if it is open.
    pub(crate) fn open_file(&self, id: u32) -> Option<Arc<File>> {
        self.if_open(id, |open| open.file.clone())
    }

    fn if_open<T>(&self, id: u32, take: impl FnOnce(&Arc<OpenSegment>) -> T) -> Option<T> {
        let mut segments = self.segments.borrow_mut();
        let segment = segments.get_mut(&id)?;
        segment.was_read = true;
        segment.open.as_ref().map(take)
    }

    /// The files of all open segments, which include the active one.
    pub(crate) fn open_files(&self) -> Vec<Arc<File>> {
        let segments = self.segments.borrow();
        let ids = self.open_ids.borrow();
        ids.iter().filter_map(|id| Some(segments.get(id)?.open.as_ref()?.file.clone())).collect()
    }

    /// Opens a segment unless it is open. `None` if the shard does not have it, or if its file is
    /// unreadable or was deleted from outside.
    ///
    /// # Errors
    /// As open(2).
    pub(crate) async fn open(&self, id: u32, disk: &Disk) -> io::Result<Option<Arc<OpenSegment>>> {
        if let Some(open) = self.if_open(id, Arc::clone) {
            return Ok(Some(open));
        }
        let Some((file, _)) = self.file(id) else { return Ok(None) };
        // Boxed, because it is rare and would enlarge the future of every read.
        match Box::pin(disk.open(file.path.clone())).await {
            Ok(opened) => Ok(Some(self.keep_open(id, opened))),
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_unreadable(&error) => {
                Ok(file.removed.get().cloned())
            }
            Err(error) => Err(error),
        }
    }

    /// Keeps a segment open, and closes others if there are too many.
    pub(crate) fn keep_open(&self, id: u32, file: Arc<File>) -> Arc<OpenSegment> {
        let open = Arc::new(OpenSegment { file, direct: OnceLock::new() });
        let mut segments = self.segments.borrow_mut();
        let Some(segment) = segments.get_mut(&id).filter(|segment| segment.open.is_none()) else {
            return open;
        };
        segment.open = Some(open.clone());
        segment.was_read = true;
        let mut ids = self.open_ids.borrow_mut();
        ids.push_back(id);
        for _ in 0..2 * ids.len() {
            if ids.len() <= self.open_max {
                break;
            }
            let Some(id) = ids.pop_front() else { break };
            let Some(segment) = segments.get_mut(&id) else { continue };
            match std::mem::take(&mut segment.was_read) || segment.is_active {
                true => ids.push_back(id),
                false => segment.open = None,
            }
        }
        open
    }

    /// The segments within a range, in ascending order.
    pub(crate) fn ids_in(&self, range: Range<u32>) -> Vec<u32> {
        let mut ids: Vec<u32> = self.segments.borrow().keys().copied().collect();
        ids.retain(|id| range.contains(id));
        ids.sort_unstable();
        ids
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
