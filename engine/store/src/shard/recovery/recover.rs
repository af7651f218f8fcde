//! Rebuilds the index of one disk. Steps 2 to 4 run on threads for each shard.
//!
//! 1. Look for the markers of unsynced writes (`durability/unsynced_marker.rs`) that an unclean
//!    stop left. If there are any, sync the file system, so that later syncs can't lose these
//!    writes.
//! 2. Read the records of the segments (`segment_files.rs`).
//! 3. Meanwhile list the files of blobs (`blob_files.rs`).
//! 4. Apply the hints (`hints/`).
//! 5. Create markers for this process and remove the old ones.
//!
//! A thread reads what mostly belongs to its shard, so that the index is in that shard's NUMA node.
//! It adds the rest to the other shards under their locks. Everything that is found counts as
//! unverified until it is read for the first time. Damaged and unreadable files are skipped.

use crate::shard::{
    StoreContext,
    disk_layout::StoreLayout,
    durability::unsynced_marker::{UnsyncedMarker, UnsyncedRange},
    hints::load::RecoveredHints,
    index::{
        action_result_index::{ActionResultIndex, ResultFloors},
        blob_index::{BlobIndex, INDEX_PARTS},
    },
    recovery::progress::RecoveryProgress,
    segments::segment_set::ShardSegment,
    space::usage::SpaceUsage,
};
use base::{
    clock::{Clock, unix_seconds},
    digest::{HASH_BYTES, owner_of_hash},
    settings::store::Durability,
};
use parking_lot::{Mutex, MutexGuard};
use runtime::{
    cpu_placement::{CoreCpus, bind_thread},
    device::is_unreadable,
    file_system::{File, FileSystem},
};
use std::{
    collections::HashMap,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

/// How often a start tries to sync. Each failure loses some of the bytes and leaves fewer to the
/// next attempt.
const SYNC_ATTEMPTS_MAX: u32 = 8;

/// The name of the marker for [`ResultFloors::after_damage`], before the segment's number.
const RESULT_FLOOR_MARKER: &str = "RESULTS.";

/// How a disk is recovered.
pub(crate) struct RecoveryPlan<'a> {
    pub(crate) shards: u16,
    /// Those of each shard's data core, or none.
    pub(crate) cpus: &'a [CoreCpus],
    pub(crate) result_floors: ResultFloors,
    /// This disk's part of the memory for the index.
    pub(crate) index_bytes_max: u64,
    /// The time of the cores' clocks.
    pub(crate) now: u32,
}

impl RecoveryPlan<'_> {
    /// For the only disk of a store, before any core runs.
    pub(crate) fn for_only_disk(context: &StoreContext, shards: u16) -> Self {
        Self {
            shards,
            cpus: &[],
            result_floors: ResultFloors::all(0),
            index_bytes_max: context.resources.index_bytes_max,
            now: Clock::seconds_before_start(Duration::ZERO),
        }
    }
}

/// What recovery found for one shard.
pub(crate) struct RecoveredShard {
    pub(crate) index: BlobIndex,
    pub(crate) action_results: ActionResultIndex,
    pub(crate) result_floors: ResultFloors,
    pub(crate) hints: RecoveredHints,
    pub(crate) segments: HashMap<u32, ShardSegment>,
    pub(crate) next_segment: Arc<AtomicU32>,
    pub(crate) usage: SpaceUsage,
    pub(crate) shard: usize,
    /// The store's directory, open since before the shard writes, so that syncfs(2) reports all
    /// failures.
    pub(crate) store_directory: File,
    pub(crate) unsynced_marker: UnsyncedMarker,
}

/// A running recovery. All its threads share it.
pub(crate) struct Recovery<'a> {
    pub(super) files: &'a FileSystem,
    pub(crate) context: &'a StoreContext,
    pub(super) plan: &'a RecoveryPlan<'a>,
    pub(super) unsynced: Option<UnsyncedRange>,
    pub(super) progress: &'a RecoveryProgress,
    /// The first segment behind all whose records are partly unknown.
    pub(super) after_damage: AtomicU32,
    /// The wall time of [`RecoveryPlan::now`], in seconds since 1970.
    started_at: i64,
    shards: Vec<Mutex<RecoveredShard>>,
}

/// Reads a store of one disk.
#[cfg(any(test, feature = "simulation"))]
pub(crate) fn recover_shards(
    context: &StoreContext,
    shards: u16,
) -> io::Result<Vec<RecoveredShard>> {
    if context.settings.compress_bytes_per_second > 0 && context.files.is_real() {
        context.layout.allow_compressed_blobs(&context.files)?;
    }
    recover(context, &RecoveryPlan::for_only_disk(context, shards), &RecoveryProgress::new(1))
}

/// Reads a disk. May block.
///
/// # Errors
/// The disk as a whole fails. Damage is no error.
pub(crate) fn recover(
    context: &StoreContext,
    plan: &RecoveryPlan<'_>,
    progress: &RecoveryProgress,
) -> io::Result<Vec<RecoveredShard>> {
    let (files, shards) = (&context.files, plan.shards);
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
            result_floors: plan.result_floors.clone(),
            hints: RecoveredHints::default(),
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
    let (after_damage, started_at) = (AtomicU32::new(0), since);
    let recovery =
        Recovery { files, context, plan, unsynced, progress, after_damage, started_at, shards };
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
            .try_for_each(|mark| remove_file(files, mark))?;
    }
    Ok(recovered)
}

impl Recovery<'_> {
    fn run(self, next_segment: &AtomicU32) -> io::Result<Vec<RecoveredShard>> {
        let mut segments = self.survey_segments()?;
        let last = segments.last().map_or(0, |segment| segment.id);
        self.remove_segments_beyond_memory(&mut segments)?;
        // Each kind of work takes about half of a start, and waits for the disk after a reboot.
        self.on_threads(2, |shard, kind| match kind {
            0 => self.read_segments(shard, &segments),
            _ => self.list_blob_files(shard),
        })?;
        let mut names = Vec::new();
        self.files.list_directory(self.context.layout.root(), &mut |listed| {
            names.extend(listed.name.into_string());
            Ok(())
        })?;
        let after_damage = self.save_result_floor(&names)?;
        let first_allowed = self.plan.result_floors.highest().max(after_damage);
        next_segment.store(last.saturating_add(1).max(first_allowed), Ordering::Relaxed);
        self.on_threads(1, |shard, _| {
            let mut shard = self.lock(shard);
            shard.result_floors.after_damage = after_damage;
            for part in 0..INDEX_PARTS {
                shard.index.shrink(part);
                if after_damage > 0 {
                    shard.action_results.remove_below(part, after_damage);
                }
            }
            Ok(())
        })?;
        self.load_hints(&names)?;
        let unlock = |shard: Mutex<_>| shard.into_inner();
        Ok(self.shards.into_iter().map(unlock).collect())
    }

    /// Returns [`ResultFloors::after_damage`]. Its marker outlives the damaged segment.
    fn save_result_floor(&self, names: &[String]) -> io::Result<u32> {
        let floors = names.iter().filter_map(|name| name.strip_prefix(RESULT_FLOOR_MARKER));
        let saved = floors.filter_map(|floor| u32::from_str_radix(floor, 16).ok()).max();
        let (saved, found) = (saved.unwrap_or(0), self.after_damage.load(Ordering::Relaxed));
        let marker = |floor: u32| {
            self.context.layout.root().join(format!("{RESULT_FLOOR_MARKER}{floor:08x}"))
        };
        if found > saved {
            let file = self.context.layout.segment_path(found - 1);
            tracing::error!(
                file = %file.display(),
                "dropping the action results up to this segment: its unreadable records may have \
                 replaced any of them"
            );
            self.files.create_empty_file(&marker(found))?;
            self.files.open(self.context.layout.root())?.fsync_directory()?;
            if saved > 0 {
                remove_file(self.files, &marker(saved))?;
            }
        }
        Ok(found.max(saved))
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub(crate) fn owner_of(&self, hash: &[u8; HASH_BYTES]) -> usize {
        usize::from(owner_of_hash(hash, self.shards.len() as u16).0)
    }

    pub(crate) fn lock(&self, shard: usize) -> MutexGuard<'_, RecoveredShard> {
        self.shards[shard].lock()
    }

    /// Runs `job` on this many threads for each shard, with the numbers of both. A simulation runs
    /// one job after the other, so that a seed always gives the same run.
    pub(crate) fn on_threads<T: Send>(
        &self,
        threads: usize,
        job: impl Fn(usize, usize) -> io::Result<T> + Sync,
    ) -> io::Result<Vec<T>> {
        let shards = 0..self.shard_count();
        let jobs = shards.flat_map(|shard| (0..threads).map(move |number| (shard, number)));
        if !self.files.is_real() {
            return jobs.map(|(shard, number)| job(shard, number)).collect();
        }
        let (job, cpus) = (&job, self.plan.cpus);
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
    pub(crate) fn clock_time(&self, seconds: i64) -> u32 {
        let age = self.started_at.saturating_sub(seconds).clamp(0, u32::MAX.into());
        self.plan.now.saturating_sub(age as u32).max(1)
    }
}

/// Removes a file, unless damage prevents it. The disk logs that.
pub(super) fn remove_file(files: &FileSystem, path: &Path) -> io::Result<()> {
    files.unlink(path).or_else(|error| if is_unreadable(&error) { Ok(()) } else { Err(error) })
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
