//! Computes each shard's allowance from the usage of all shards and the file system's free space.
//! The shards choose what to evict (see `shard/eviction`).
//!
//! Ten times a second during writes, eviction and actions, otherwise once a second, and whenever a
//! write waits for space:
//!
//! 1. The capacity is what the shards use plus what is free beyond `free_bytes_min`, but at most
//!    `bytes_max`.
//! 2. Above 95 % of it, the shards evict what no client has a lease on, down to 90 %.
//! 3. Above 98 %, writes will be refused soon: the shards copy more to free less, and cached input
//!    directories, whose links keep evicted blobs on the disk, go too.
//! 4. Each shard gets a part of the target, in proportion to what it uses.
//! 5. The input cache may grow until the store is 97 % full, up to a quarter of the store. The
//!    shards then evict to make room for it.
//!
//! On a disk above 1 TiB, the distances from the capacity are those of 1 TiB.

use crate::{
    retention::Retention,
    shard::{SpaceAllowance, SpaceUsage, StoreContext},
    shortage_sampler::sample_during_watches,
};
use runtime::{Env, device::Device, executor::request_short_time_slices, file_system::FreeSpace};
use std::{io, sync::atomic::Ordering, thread, time::Duration};
use tokio::time::{Instant, sleep_until, timeout};

/// Time between two checks, in a busy store and in an idle one.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A store is idle this long after its last eviction or report of writes. Shards report them once
/// a second.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The shortest time between two checks, however many writes wait for space.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(5);
/// Percentage of the capacity above which blobs without a lease are evicted.
const EVICT_ABOVE_PERCENT: u64 = 95;
/// Eviction ends at this percentage, so that each round frees enough to be worth its search.
pub(crate) const EVICT_TO_PERCENT: u64 = 90;
/// Percentage of the capacity above which the store is nearly full.
const NEARLY_FULL_ABOVE_PERCENT: u64 = 98;
/// The input cache grows only below this percentage, so that it never makes writes fail.
const INPUT_CACHE_BELOW_PERCENT: u64 = 97;
/// The largest share of the input cache.
const INPUT_CACHE_PERCENT_MAX: u64 = 25;
/// The largest capacity that the percentages refer to.
const LEVELS_BYTES_MAX: u64 = 1 << 40;
/// The shortest time between two reports of how long unused blobs stay.
const RETENTION_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The limits of [`reserved_files`].
const FREE_FILES_MIN: u64 = 1024;
const FREE_FILES_MAX: u64 = 1 << 20;
/// With less, a file system is full, whatever `store.free_bytes_min` is.
const FULL_BELOW_BYTES: u64 = 64 << 10;
/// With half of `store.free_bytes_min` left, a disk may run out of space and recover before the
/// next measurement.
const EXHAUSTED_BELOW_BYTES_MAX: u64 = 2 << 30;

/// Watches the space of one disk.
#[derive(Debug)]
pub(crate) struct DiskSpaceMonitor {
    usage: SpaceUsage,
    context: StoreContext,
    eviction: EvictionState,
}

/// Whether shards are evicting: they go on down to the lower mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EvictionState {
    bytes: bool,
    files: bool,
}

/// What the shards use and what is free, at one moment.
#[derive(Clone, Copy, Debug)]
struct DiskSpaceSample {
    used_bytes: u64,
    /// Bytes that writes wait for.
    waiting_bytes: u64,
    used_files: u64,
    free_bytes: u64,
    /// `None` if the file system does not count files.
    free_files: Option<u64>,
    total_files: u64,
}

/// What all shards together may keep; `u64::MAX` is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SpaceTargets {
    bytes: u64,
    files: u64,
    nearly_full: bool,
}

/// The inodes that the store leaves to actions and other programs. A disk is full with a quarter
/// of them left, which has to last from one check to the next.
fn reserved_files(total_files: u64) -> u64 {
    (total_files / 32).clamp(FREE_FILES_MIN, FREE_FILES_MAX)
}

/// With less free space, writes may have failed. `reserve` is `store.free_bytes_min`.
pub(crate) fn margin_bytes(reserve: u64) -> u64 {
    (reserve / 2).clamp(FULL_BELOW_BYTES, EXHAUSTED_BELOW_BYTES_MAX)
}

/// Also notes the result in `usage`.
pub(crate) fn measure_free_space(
    usage: &SpaceUsage,
    context: &StoreContext,
) -> io::Result<FreeSpace> {
    let free = context.files.free_space(context.layout.root())?;
    let reserve = context.live_settings.free_bytes_min();
    let lacks_files = free.files.is_some_and(|files| files < reserved_files(free.total_files) / 4);
    let is_full = free.bytes < reserve.max(FULL_BELOW_BYTES) || lacks_files;
    if is_full {
        let is_exhausted = free.bytes < margin_bytes(reserve) || lacks_files;
        usage.disk.times_full.fetch_add(1, Ordering::Relaxed);
        usage.disk.times_exhausted.fetch_add(is_exhausted.into(), Ordering::Relaxed);
    }
    usage.disk.free_bytes.store(free.bytes, Ordering::Relaxed);
    usage.disk.is_full.store(is_full, Ordering::Relaxed);
    Ok(free)
}

impl DiskSpaceMonitor {
    /// Watches the disk whose shards report to `usage`.
    pub(crate) fn new(usage: SpaceUsage, context: StoreContext) -> Self {
        Self { usage, context, eviction: EvictionState::default() }
    }

    /// Runs on a thread of its own, because it blocks on a stalled disk, or in a simulation as part
    /// of this future. Returns only if the thread can't be started.
    pub(crate) async fn run_beside(mut self, env: &Env) -> io::Result<()> {
        while !self.context.files.is_real() {
            // If the file system fails, the next check tries again.
            drop(self.update_allowances());
            env.timers.sleep(CHECK_INTERVAL).await;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = thread::Builder::new().name("disk-space".to_owned());
        let sampler = sample_during_watches(self.usage.clone(), self.context.clone());
        let run = async {
            request_short_time_slices();
            tokio::select! { () = self.run() => {}, never = sampler => match never {} }
        };
        thread.spawn(move || runtime.block_on(run))?;
        std::future::pending().await
    }

    /// Updates the allowances at intervals and when a write waits for space, until the disk leaves
    /// service.
    async fn run(mut self) {
        let usage = self.usage.clone();
        let (mut next_report, mut reported) = (Instant::now(), None);
        let mut busy_at = Instant::now();
        while !self.context.files.device().is_some_and(Device::is_retired) {
            if let Err(error) = self.update_allowances() {
                let directory = self.context.layout.root().display();
                tracing::error!(%error, "the free space of {directory} can't be determined");
            }
            let checked_at = Instant::now();
            if let Some(retention) = Retention::of(&usage)
                && checked_at >= next_report
                && reported != Some(retention.time)
            {
                next_report = checked_at + RETENTION_REPORT_INTERVAL;
                self.report_retention(&retention, reported.replace(retention.time));
            }
            // Set first: a watch that starts now either is counted, or wakes this loop.
            let is_idle = checked_at > busy_at + IDLE_AFTER;
            usage.disk.is_monitor_idle.store(is_idle, Ordering::SeqCst);
            let is_idle = is_idle && usage.disk.watches.load(Ordering::SeqCst) == 0;
            let interval = if is_idle { IDLE_CHECK_INTERVAL } else { CHECK_INTERVAL };
            let has_writes = timeout(interval, usage.wait_for_writes()).await.is_ok();
            let has_actions = usage.disk.watches.load(Ordering::Relaxed) > 0;
            if has_writes || has_actions || self.eviction != EvictionState::default() {
                busy_at = Instant::now();
            }
            sleep_until(checked_at + CHECK_PAUSE_MIN).await;
        }
    }

    /// Keeps for `ringforge doctor` how long unused blobs stay, and warns once they stay for too
    /// short a time.
    fn report_retention(&self, retention: &Retention, earlier: Option<Duration>) {
        let goal = self.context.live_settings.lease_goal();
        if retention.time < goal && earlier.is_none_or(|earlier| earlier >= goal) {
            tracing::warn!(
                stay_seconds = retention.time.as_secs(),
                lease_goal_seconds = goal.as_secs(),
                bytes = retention.bytes,
                bytes_needed = retention.bytes_for(goal),
                "the store is too small to keep unused blobs for store.lease_goal"
            );
        }
        if self.context.layout.exists()
            && let Err(error) = retention.save(&self.context.layout)
        {
            tracing::debug!(%error, "can't save the measured retention time");
        }
    }

    /// Tells each shard what it may keep.
    ///
    /// # Errors
    /// As statvfs(3). The allowances stay as they are then.
    pub(crate) fn update_allowances(&mut self) -> io::Result<()> {
        let free = measure_free_space(&self.usage, &self.context)?;
        let shards: Vec<_> =
            (0..self.usage.shards()).map(|shard| self.usage.shard_bytes_and_files(shard)).collect();
        let sample = DiskSpaceSample {
            used_bytes: shards.iter().map(|(bytes, _)| bytes).sum(),
            waiting_bytes: self.usage.waiting_bytes()
                + self.usage.disk.wanted_by_actions.load(Ordering::Relaxed),
            used_files: shards.iter().map(|(_, files)| files).sum(),
            free_bytes: free.bytes,
            free_files: free.files,
            total_files: free.total_files,
        };
        let targets = self.compute_targets(&sample);
        for (shard, (bytes, files)) in shards.into_iter().enumerate() {
            let allowance = SpaceAllowance {
                bytes: shard_target(targets.bytes, bytes, sample.used_bytes),
                files: shard_target(targets.files, files, sample.used_files),
                nearly_full: targets.nearly_full,
            };
            self.usage.set_allowance(shard, allowance);
        }
        Ok(())
    }

    fn compute_targets(&mut self, sample: &DiskSpaceSample) -> SpaceTargets {
        let settings = &self.context.live_settings;
        let (bytes_max, free_min) = (settings.bytes_max(), settings.free_bytes_min());
        let available = sample.free_bytes.saturating_sub(free_min);
        let shortage = free_min.saturating_sub(sample.free_bytes);
        let possible = sample.used_bytes.saturating_add(available).saturating_sub(shortage);
        let temporary = self.usage.unindexed_bytes();
        let input_cache = self.usage.input_cache();
        let cached = input_cache.bytes.load(Ordering::Relaxed);
        let limit =
            if bytes_max > 0 { bytes_max.saturating_sub(temporary + cached) } else { u64::MAX };
        let capacity = possible.min(limit);
        self.usage.disk.capacity.store(capacity, Ordering::Relaxed);
        let cached_max = input_cache_limit(capacity.saturating_add(cached), sample.used_bytes);
        input_cache.bytes_max.store(cached_max, Ordering::Relaxed);
        let demand = sample.used_bytes.saturating_add(sample.waiting_bytes);
        let evict_above = level(capacity, EVICT_ABOVE_PERCENT);
        let evict_to = level(capacity, EVICT_TO_PERCENT);
        self.eviction.bytes = demand > if self.eviction.bytes { evict_to } else { evict_above };
        let target = evict_to.saturating_sub(sample.waiting_bytes);
        SpaceTargets {
            bytes: if self.eviction.bytes { target } else { u64::MAX },
            nearly_full: demand > level(capacity, NEARLY_FULL_ABOVE_PERCENT),
            files: self.compute_file_target(sample),
        }
    }

    fn compute_file_target(&mut self, sample: &DiskSpaceSample) -> u64 {
        let input_cache = self.usage.input_cache();
        let Some(free) = sample.free_files else {
            input_cache.files_max.store(u64::MAX, Ordering::Relaxed);
            return u64::MAX;
        };
        let reserve = reserved_files(sample.total_files);
        let available = free.saturating_sub(reserve);
        let shortage = reserve.saturating_sub(free);
        let capacity = sample.used_files.saturating_add(available).saturating_sub(shortage);
        let shared = capacity.saturating_add(input_cache.files.load(Ordering::Relaxed));
        input_cache
            .files_max
            .store(input_cache_limit(shared, sample.used_files), Ordering::Relaxed);
        let evict_above = level(capacity, EVICT_ABOVE_PERCENT);
        let evict_to = level(capacity, EVICT_TO_PERCENT);
        let limit = if self.eviction.files { evict_to } else { evict_above };
        self.eviction.files = sample.used_files > limit;
        if self.eviction.files { evict_to } else { u64::MAX }
    }
}

/// What the input cache may have of a capacity of which the shards have `used`.
fn input_cache_limit(capacity: u64, used: u64) -> u64 {
    let free = level(capacity, INPUT_CACHE_BELOW_PERCENT).saturating_sub(used);
    free.min(percent_of(capacity, INPUT_CACHE_PERCENT_MAX))
}

/// The amount at which a disk counts as `percent` full.
pub(crate) fn level(capacity: u64, percent: u64) -> u64 {
    let scaled = capacity.min(LEVELS_BYTES_MAX);
    capacity - scaled + percent_of(scaled, percent)
}

/// `percent` of `whole`, without overflow.
fn percent_of(whole: u64, percent: u64) -> u64 {
    whole / 100 * percent + whole % 100 * percent / 100
}

/// The part of `target` for a shard that uses `used` of the `total`.
fn shard_target(target: u64, used: u64, total: u64) -> u64 {
    if target >= total || total == 0 {
        return u64::MAX;
    }
    let part = u128::from(target) * u128::from(used) / u128::from(total);
    u64::try_from(part).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::config_with;
    use base::settings::store::StoreSettings;
    use std::path::Path;

    const ALL: u64 = u64::MAX;

    fn monitor_with(bytes_max: u64, free_bytes_min: u64) -> DiskSpaceMonitor {
        let context = config_with(Path::new("/"), |settings| {
            (settings.bytes_max, settings.free_bytes_min) = (bytes_max, free_bytes_min);
        });
        DiskSpaceMonitor::new(SpaceUsage::new(2), context)
    }

    fn change_settings(monitor: &DiskSpaceMonitor, bytes_max: u64, free_bytes_min: u64) {
        let settings = StoreSettings::clone(&monitor.context.settings);
        let changed = StoreSettings { bytes_max, free_bytes_min, ..settings };
        monitor.context.live_settings.set(&changed);
    }

    fn sample(used_bytes: u64, waiting_bytes: u64, free_bytes: u64) -> DiskSpaceSample {
        DiskSpaceSample {
            used_bytes,
            waiting_bytes,
            used_files: 0,
            free_bytes,
            free_files: None,
            total_files: 0,
        }
    }

    #[test]
    fn eviction_starts_at_a_part_of_what_is_allowed_or_of_what_the_disk_has() {
        let table = [
            // (bytes_max, free_bytes_min), (used, waiting, free), (bytes to keep, nearly full)
            ((1000, 0), (950, 0, 10_000), (ALL, false)),
            ((1000, 0), (951, 0, 10_000), (900, false)),
            ((1000, 0), (400, 551, 10_000), (349, false)),
            ((1000, 0), (981, 0, 10_000), (900, true)),
            ((1000, 0), (900, 200, 10_000), (700, true)),
            ((1000, 0), (400, 0, 100), (ALL, false)),
            ((1000, 0), (400, 0, 5), (364, true)),
            ((0, 0), (900, 0, 100), (ALL, false)),
            ((0, 0), (960, 0, 40), (900, false)),
            ((0, 100), (900, 0, 100), (810, true)),
            ((0, 100), (900, 0, 0), (720, true)),
            ((0, 5000), (900, 0, 10), (0, true)),
            ((0, 0), (199 << 40, 0, 1 << 40), (ALL, false)),
            ((0, 0), ((200 << 40) - (40 << 30), 0, 40 << 30), (219_792_374_392_422, false)),
        ];
        for ((bytes_max, reserve), (used, waiting, free), (bytes, nearly_full)) in table {
            let found =
                monitor_with(bytes_max, reserve).compute_targets(&sample(used, waiting, free));
            assert_eq!(
                (found.bytes, found.nearly_full),
                (bytes, nearly_full),
                "{bytes_max} {reserve} {used} {waiting} {free}"
            );
        }
    }

    #[test]
    fn the_input_cache_counts_and_gets_only_space_that_is_free() {
        let table = [
            // (used by shards, used by the input cache), (bytes to keep, limit of the input cache)
            ((100, 0), (ALL, 250)),
            ((900, 0), (ALL, 70)),
            ((900, 70), (837, 70)),
            ((700, 250), (ALL, 250)),
            ((740, 250), (675, 230)),
            ((990, 0), (900, 0)),
        ];
        for ((used, cached), expected) in table {
            let mut monitor = monitor_with(1000, 0);
            monitor.usage.input_cache().bytes.store(cached, Ordering::Relaxed);
            let keep = monitor.compute_targets(&sample(used, 0, 10_000)).bytes;
            let cached_max = monitor.usage.input_cache().bytes_max.load(Ordering::Relaxed);
            assert_eq!((keep, cached_max), expected, "{used} {cached}");
        }
    }

    #[test]
    fn changed_settings_count_from_the_next_check_on() {
        let mut monitor = monitor_with(1000, 0);
        assert_eq!(monitor.compute_targets(&sample(900, 0, 10_000)).bytes, ALL);
        change_settings(&monitor, 500, 0);
        assert_eq!(monitor.compute_targets(&sample(900, 0, 10_000)).bytes, 450);
        change_settings(&monitor, 0, 10_500);
        assert_eq!(monitor.compute_targets(&sample(900, 0, 10_000)).bytes, 360);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_store_is_checked_less_often_until_its_next_write() {
        let monitor = monitor_with(1000, 0);
        let usage = monitor.usage.clone();
        tokio::spawn(monitor.run());
        // Each check overwrites the limit of the input cache.
        let count_checks = async |duration: Duration| {
            let (end, mut checks) = (Instant::now() + duration, 0);
            while Instant::now() < end {
                sleep_until(Instant::now() + CHECK_PAUSE_MIN).await;
                checks += u32::from(usage.input_cache().bytes_max.swap(0, Ordering::Relaxed) > 0);
            }
            checks
        };
        count_checks(IDLE_AFTER + CHECK_INTERVAL * 5).await;
        assert_eq!(count_checks(IDLE_CHECK_INTERVAL * 10).await, 10);
        usage.note_writes();
        assert_eq!(count_checks(CHECK_INTERVAL * 21 / 2).await, 11);
    }

    #[test]
    fn an_eviction_goes_on_down_to_the_lower_mark() {
        let mut monitor = monitor_with(1000, 0);
        let keeps = [960, 930, 901, 900, 930, 950, 951].map(|used| {
            let keep = monitor.compute_targets(&sample(used, 0, 10_000)).bytes;
            if keep == ALL { 0 } else { keep }
        });
        assert_eq!(keeps, [900, 900, 900, 0, 0, 0, 900]);
    }

    #[test]
    fn the_number_of_files_is_limited_by_the_file_system() {
        let mut monitor = monitor_with(0, 0);
        let files = |used_files, free| DiskSpaceSample {
            used_files,
            free_files: free,
            ..sample(0, 0, 1 << 30)
        };
        assert_eq!(monitor.compute_targets(&files(1 << 40, None)).files, ALL);
        assert_eq!(monitor.compute_targets(&files(10_000, Some(10_000))).files, ALL);
        assert_eq!(monitor.compute_targets(&files(10_000, Some(FREE_FILES_MIN))).files, 9000);
        assert_eq!(
            monitor.compute_targets(&files(10_000, Some(0))).files,
            (10_000 - FREE_FILES_MIN) * 9 / 10
        );
        let large = DiskSpaceSample { total_files: 3_200_000, ..files(10_000, Some(100_000)) };
        assert_eq!(monitor.compute_targets(&large).files, 9000);
    }

    #[test]
    fn each_shard_evicts_in_proportion_to_what_it_uses() {
        assert_eq!(shard_target(ALL, 10, 100), ALL);
        assert_eq!(shard_target(100, 10, 100), ALL);
        assert_eq!((shard_target(90, 10, 100), shard_target(90, 90, 100)), (9, 81));
        assert_eq!(shard_target(u64::MAX - 1, u64::MAX / 2, u64::MAX), u64::MAX / 2 - 1);
        assert_eq!(shard_target(0, 0, 0), ALL);
    }
}
