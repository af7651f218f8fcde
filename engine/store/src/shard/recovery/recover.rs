//! Rebuilds the index at startup. Steps 2 and 3 run on threads for each shard.
//!
//! 1. Look for the markers of unsynced writes (`durability/unsynced_marker.rs`) that an unclean
//!    stop left. If there are any, sync the file system, so that later syncs can't lose these
//!    writes.
//! 2. Read the records of the segments (`segment_files.rs`).
//! 3. Meanwhile list the files of blobs (`blob_files.rs`).
//! 4. Create markers for this process and remove the old ones.
//!
//! A thread reads what mostly belongs to its shard, so that the index is in that shard's NUMA node.
//! It adds the rest to the other shards under their locks. Everything that is found counts as
//! unverified until it is read for the first time. Damage is skipped.

use crate::shard::{
    Durability, StoreContext,
    disk_layout::StoreLayout,
    durability::unsynced_marker::{UnsyncedMarker, UnsyncedRange},
    index::{
        action_result_index::ActionResultIndex,
        blob_index::{BlobIndex, INDEX_PARTS},
    },
    recovery::progress::RecoveryProgress,
    segments::segment_set::ShardSegment,
    space::usage::SpaceUsage,
};
use base::{
    cpu_placement::{CoreCpus, bind_thread},
    digest::{HASH_BYTES, owner_of_hash},
    env::{
        clock::{Clock, unix_seconds},
        file_system::{File, FileSystem},
    },
};
use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    thread,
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

/// A running recovery. All its threads share it.
pub(super) struct Recovery<'a> {
    pub(super) files: &'a FileSystem,
    pub(super) context: &'a StoreContext,
    pub(super) unsynced: Option<UnsyncedRange>,
    pub(super) progress: &'a RecoveryProgress,
    shards: Vec<Mutex<RecoveredShard>>,
    /// Those of each shard's data core, or none.
    cpus: &'a [CoreCpus],
}

/// Reads the store for `shards` shards, before any core runs. May block.
///
/// # Errors
/// If a directory or a segment can't be read. Damage is no error.
pub fn recover_shards(context: &StoreContext, shards: u16) -> io::Result<Vec<RecoveredShard>> {
    allow_configured_format(context)?;
    recover(&FileSystem::real(), context, shards, &[], &RecoveryProgress::default())
}

/// As [`recover_shards`], for one shard on each of these data cores, and on their CPUs.
///
/// # Errors
/// As [`recover_shards`].
pub fn recover_shards_on(
    context: &StoreContext,
    cpus: &[CoreCpus],
    progress: &RecoveryProgress,
) -> io::Result<Vec<RecoveredShard>> {
    allow_configured_format(context)?;
    let shards = u16::try_from(cpus.len()).map_err(io::Error::other)?;
    recover(&FileSystem::real(), context, shards, cpus, progress)
}

/// As [`recover_shards`], on another file system.
pub(crate) fn recover_shards_from(
    files: &FileSystem,
    context: &StoreContext,
    shards: u16,
) -> io::Result<Vec<RecoveredShard>> {
    recover(files, context, shards, &[], &RecoveryProgress::default())
}

fn allow_configured_format(context: &StoreContext) -> io::Result<()> {
    match context.settings.compress_bytes_per_second {
        0 => Ok(()),
        _ => context.layout.allow_compressed_blobs(),
    }
}

fn recover(
    files: &FileSystem,
    context: &StoreContext,
    shards: u16,
    cpus: &[CoreCpus],
    progress: &RecoveryProgress,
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
    let shards = (0..shards).map(|number| shard(number).map(Mutex::new));
    let shards = shards.collect::<io::Result<_>>()?;
    let recovery = Recovery { files, context, unsynced, progress, shards, cpus };
    let recovered = recovery.run(&next_segment)?;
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

impl Recovery<'_> {
    fn run(self, next_segment: &AtomicU32) -> io::Result<Vec<RecoveredShard>> {
        let mut segments = self.survey_segments()?;
        let last = segments.last().map_or(0, |segment| segment.id);
        next_segment.store(last.saturating_add(1), Ordering::Relaxed);
        self.remove_segments_beyond_memory(&mut segments)?;
        // Each kind of work takes about half of a start, and waits for the disk after a reboot.
        self.on_threads(2, |shard, kind| match kind {
            0 => self.read_segments(shard, &segments),
            _ => self.list_blob_files(shard),
        })?;
        self.on_threads(1, |shard, _| {
            let mut shard = self.lock(shard);
            (0..INDEX_PARTS).for_each(|part| shard.index.shrink(part));
            Ok(())
        })?;
        let unlock = |shard: Mutex<_>| shard.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(self.shards.into_iter().map(unlock).collect())
    }

    pub(super) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub(super) fn owner_of(&self, hash: &[u8; HASH_BYTES]) -> usize {
        usize::from(owner_of_hash(hash, self.shards.len() as u16).0)
    }

    pub(super) fn lock(&self, shard: usize) -> MutexGuard<'_, RecoveredShard> {
        self.shards[shard].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `job` on this many threads for each shard, with the numbers of both. A simulation runs
    /// one job after the other, so that a seed always gives the same run.
    pub(super) fn on_threads<T: Send>(
        &self,
        threads: usize,
        job: impl Fn(usize, usize) -> io::Result<T> + Sync,
    ) -> io::Result<Vec<T>> {
        let shards = 0..self.shard_count();
        let jobs = shards.flat_map(|shard| (0..threads).map(move |number| (shard, number)));
        if !self.files.is_real() {
            return jobs.map(|(shard, number)| job(shard, number)).collect();
        }
        let (job, cpus) = (&job, self.cpus);
        thread::scope(|scope| {
            let start = |(shard, number): (usize, usize)| {
                let thread = thread::Builder::new().name(format!("recovery-{shard}"));
                thread.spawn_scoped(scope, move || {
                    if let Some(cpus) = cpus.get(shard) {
                        bind_thread(&[&cpus.helpers[..], &[cpus.own]].concat())?;
                    }
                    job(shard, number)
                })
            };
            let started = jobs.map(start).collect::<io::Result<Vec<_>>>()?;
            let ended = started.into_iter().map(thread::ScopedJoinHandle::join);
            ended.map(|end| end.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    /// Converts a time of the file system to seconds of the core's clock. Jumps of the wall clock
    /// do no harm: the time only decides which of the unused blobs is evicted first.
    pub(super) fn last_use_before_start(&self, seconds: i64) -> u32 {
        let then = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let age = self.files.wall_time().duration_since(then).unwrap_or_default();
        Clock::seconds_before_start(age)
    }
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
