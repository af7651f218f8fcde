//! Rebuilds the index at startup.
//!
//! 1. Look for the markers of unsynced writes (`durability/unsynced_marker.rs`) that an unclean
//!    stop left. If there are any, sync the file system, so that later syncs can't lose these
//!    writes.
//! 2. List the segments, oldest first, and read the footer of each. A segment without a footer, or
//!    with records that may be unsynced, is scanned record by record and sealed.
//! 3. Meanwhile list the files of blobs. Those that may be unsynced are hashed.
//! 4. Give each record and file to the shard that owns its digest. Of several results of an action
//!    the last one wins.
//! 5. Create markers for this process and remove the old ones.
//!
//! Everything that is found counts as unverified until it is read for the first time. Damage is
//! skipped.

use crate::shard::{
    Durability, StoreContext,
    disk_layout::StoreLayout,
    durability::unsynced_marker::{UnsyncedMarker, UnsyncedRange},
    index::{
        action_result_index::{ActionResultEntry, ActionResultIndex},
        blob_entry::BlobEntry,
        blob_index::{BlobIndex, disk_bytes},
    },
    recovery::{
        blob_files::{ListedBlobFile, list_blob_files_during},
        progress_log::ProgressLog,
    },
    segments::{
        format::{self, HEADER_BYTES, RecordEntry, RecordKind},
        read_segment::{footer_start, read_segment},
        segment_set::{SegmentFile, ShardSegment},
    },
    space::usage::SpaceUsage,
};
use base::{
    digest::owner_of_hash,
    env::{
        clock::{Clock, unix_seconds},
        file_system::{File, FileSystem},
    },
};
use rustix::fs::Advice;
use std::{
    collections::HashMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

/// How often a start tries to sync. Each failure loses some of the bytes and leaves fewer to the
/// next attempt.
const SYNC_ATTEMPTS_MAX: u32 = 8;

/// What recovery found for one shard.
pub struct RecoveredShard {
    pub(crate) index: BlobIndex,
    pub(crate) action_results: ActionResultIndex,
    pub(crate) segments: HashMap<u32, ShardSegment>,
    pub(crate) next_segment: Arc<AtomicU32>,
    pub(crate) usage: SpaceUsage,
    pub(crate) shard: usize,
    /// The store's directory, open since before the shard writes, so that syncfs(2) reports all
    /// failures.
    pub(crate) store_directory: File,
    pub(crate) unsynced_marker: UnsyncedMarker,
}

impl RecoveredShard {
    /// The number of blobs.
    #[must_use]
    pub fn blob_count(&self) -> usize {
        self.index.len()
    }

    /// The number of action results.
    #[must_use]
    pub fn action_result_count(&self) -> usize {
        self.action_results.len()
    }

    /// What all shards use and may keep.
    #[must_use]
    pub fn usage(&self) -> SpaceUsage {
        self.usage.clone()
    }
}

/// Reads the store for `shards` shards, before any core runs. May block.
///
/// # Errors
/// If a directory or a segment can't be read. Damage is no error.
pub fn recover_shards(context: &StoreContext, shards: u16) -> io::Result<Vec<RecoveredShard>> {
    if context.settings.compress_bytes_per_second > 0 {
        context.layout.allow_compressed_blobs()?;
    }
    recover_shards_from(&FileSystem::real(), context, shards)
}

/// The same on another file system.
pub(crate) fn recover_shards_from(
    files: &FileSystem,
    context: &StoreContext,
    shards: u16,
) -> io::Result<Vec<RecoveredShard>> {
    let next_segment = Arc::new(AtomicU32::new(1));
    let usage = SpaceUsage::new(shards);
    let (unsynced, old_markers) = UnsyncedRange::find_markers(files, &context.layout)?;
    if unsynced.is_some() || context.settings.durability == Durability::Sync {
        if unsynced.is_some() {
            tracing::info!("the previous process was killed; syncing its writes first");
        }
        // A client that sends such a blob again is told at once that it is stored.
        sync_previous_writes(files, &context.layout)?;
    }
    let since = unix_seconds(files.wall_time());
    let shard = |shard| -> io::Result<RecoveredShard> {
        Ok(RecoveredShard {
            index: BlobIndex::default(),
            action_results: ActionResultIndex::default(),
            segments: HashMap::new(),
            next_segment: next_segment.clone(),
            usage: usage.clone(),
            shard: usize::from(shard),
            store_directory: files.open(context.layout.root())?,
            unsynced_marker: UnsyncedMarker::absent(usize::from(shard)),
        })
    };
    let mut recovered = (0..shards).map(shard).collect::<io::Result<Vec<RecoveredShard>>>()?;
    let progress = &ProgressLog::new();
    let segments = || {
        let range = (&*next_segment, unsynced);
        recover_segments(files, &context.layout, &mut recovered, range, progress)
    };
    let listed = list_blob_files_during(files, (&context.layout, unsynced), progress, segments)?;
    listed.iter().for_each(|file| assign_blob_file(files, file, &mut recovered));
    if context.settings.durability == Durability::Epoch {
        let segment = next_segment.load(Ordering::Relaxed);
        let unsynced = UnsyncedRange { first_segment: segment, changed_since: since };
        recovered
            .iter()
            .for_each(|shard| shard.unsynced_marker.create(files, &context.layout, unsynced));
    }
    let new_markers: Vec<_> =
        recovered.iter().filter_map(|shard| shard.unsynced_marker.path()).collect();
    if context.settings.durability == Durability::Sync || new_markers.len() == recovered.len() {
        old_markers
            .iter()
            .filter(|mark| !new_markers.contains(mark))
            .try_for_each(|mark| files.unlink(mark))?;
    }
    Ok(recovered)
}

/// Syncs what the last process wrote. What the kernel can't write is dropped from the page cache,
/// so that the recovery does not find it.
fn sync_previous_writes(files: &FileSystem, layout: &StoreLayout) -> io::Result<()> {
    let root = files.open(layout.root())?;
    let mut synced = Ok(());
    for _ in 0..SYNC_ATTEMPTS_MAX {
        synced = root.sync_file_system();
        match &synced {
            Ok(()) => break,
            Err(error) => {
                tracing::error!(%error, "can't sync the writes of the previous process")
            }
        }
    }
    synced
}

/// Gives a blob's file to the shard that owns it.
fn assign_blob_file(files: &FileSystem, file: &ListedBlobFile, recovered: &mut [RecoveredShard]) {
    let shards = u16::try_from(recovered.len()).expect("the configuration allows 64");
    let shard = &mut recovered[usize::from(owner_of_hash(file.digest.hash(), shards).0)];
    let used = last_use_before_start(files, file.last_use);
    shard.index.insert(&file.digest, file.index_entry().with_last_use(used));
    shard.usage.add_bytes(shard.shard, disk_bytes(file.length));
    shard.usage.add_files(shard.shard, 1);
}

/// Reads every segment, oldest first, so that the last of several results of an action wins.
fn recover_segments(
    files: &FileSystem,
    layout: &StoreLayout,
    recovered: &mut [RecoveredShard],
    (next_segment, unsynced): (&AtomicU32, Option<UnsyncedRange>),
    progress: &ProgressLog,
) -> io::Result<()> {
    let is_unsure = |id: u32| unsynced.is_some_and(|unsynced| id >= unsynced.first_segment);
    let mut ids = Vec::new();
    files.list_directory(&layout.segments_directory(), &mut |listed| {
        ids.extend(listed.name.to_str().and_then(StoreLayout::parse_segment_name));
        Ok(())
    })?;
    ids.sort_unstable();
    let (mut opened, mut records) = (Vec::with_capacity(ids.len()), 0);
    for id in ids {
        let path = layout.segment_path(id);
        let file = files.open(&path)?;
        if is_unsure(id) {
            file.advise(0, Advice::DontNeed);
        }
        let length = file.length()?;
        let start = footer_start(&file, length)?;
        if start.is_none() {
            // The last sync may have failed: read what the disk has.
            file.advise(0, Advice::DontNeed);
        }
        if let Some(start) = start {
            file.advise(start, Advice::WillNeed);
            records += format::footer_records_max(start, length);
        }
        opened.push((id, path, Arc::new(file), length));
    }
    // Reserves space in the index, which would otherwise be rebuilt several times while it grows.
    let shards = recovered.len();
    recovered.iter_mut().for_each(|shard| shard.index.reserve(records / shards));
    let total = opened.len();
    for (done, (id, path, file, length)) in opened.into_iter().enumerate() {
        progress.report("segments", done, total);
        next_segment.store(id.saturating_add(1), Ordering::Relaxed);
        let written = last_use_before_start(files, file.mtime()?);
        let found_in = read_segment(files, &path, (&file, length), is_unsure(id))?;
        let Some(entries) = found_in else {
            // The segment belongs to no shard, but uses disk space.
            recovered[0].usage.add_bytes(0, length);
            continue;
        };
        if entries.is_empty() && length <= HEADER_BYTES as u64 {
            files.unlink(&path)?;
            continue;
        }
        let used_bytes = file.length()?;
        assign_segment(id, &entries, (&SegmentFile::new(file, path), used_bytes), recovered);
        assign_records(id, &entries, written, recovered);
    }
    Ok(())
}

/// Gives a segment to the shards that own records in it. Header and footer count for the first of
/// them, an empty segment for the first shard.
fn assign_segment(
    id: u32,
    entries: &[RecordEntry],
    (file, length): (&Arc<SegmentFile>, u64),
    recovered: &mut [RecoveredShard],
) {
    let mut shares = vec![0; recovered.len()];
    for entry in entries {
        shares[shard_of(entry, recovered.len())] += format::record_bytes(entry.length);
    }
    let records: u64 = shares.iter().sum();
    let first = shares.iter().position(|&bytes| bytes > 0).unwrap_or(0);
    shares[first] += length.saturating_sub(records);
    for (shard, bytes) in recovered.iter_mut().zip(shares).filter(|(_, bytes)| *bytes > 0) {
        shard.usage.add_bytes(shard.shard, bytes);
        shard.segments.insert(id, ShardSegment::new(file, bytes));
    }
}

fn shard_of(entry: &RecordEntry, shards: usize) -> usize {
    let shards = u16::try_from(shards).expect("the configuration allows 64");
    usize::from(owner_of_hash(&entry.hash, shards).0)
}

/// Converts a time of the file system to seconds of the core's clock. Jumps of the wall clock do no
/// harm: the time only decides which of the unused blobs is evicted first.
fn last_use_before_start(files: &FileSystem, seconds: i64) -> u32 {
    let then = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let age = files.wall_time().duration_since(then).unwrap_or_default();
    Clock::seconds_before_start(age)
}

/// Gives each record of a segment that was written at `written` to the shard that owns it.
fn assign_records(
    id: u32,
    entries: &[RecordEntry],
    written: u32,
    recovered: &mut [RecoveredShard],
) {
    for entry in entries {
        let at = shard_of(entry, recovered.len());
        let (shard, place) = (&mut recovered[at], entry.location_in(id));
        let used = written.saturating_sub(entry.unused.seconds()).max(1);
        match entry.kind {
            RecordKind::Blob => {
                let digest = entry.digest();
                let blob = BlobEntry::in_segment(&digest, place, false)
                    .with_payload(entry.length, entry.packed_size.is_some())
                    .with_last_use(used);
                shard.index.insert(&digest, blob);
            }
            RecordKind::ActionResult => {
                let length = u32::try_from(entry.length).unwrap_or(u32::MAX);
                let result = ActionResultEntry::new(entry.hash, place, length, used);
                if let Some(segment) = shard.action_results.insert(result)
                    && let Some(held) = shard.segments.get_mut(&segment)
                {
                    held.superseded_results += 1;
                }
            }
        }
    }
}
