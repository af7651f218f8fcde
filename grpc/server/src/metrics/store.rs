//! Metrics of the store and its cores. If a core does not answer in time, its last numbers are
//! shown.

use crate::metrics::{ANSWER_WAIT, exposition::MetricsPage};
use cache::{
    CoreCounts, DiskState, DiskStatus, Disks, InboxCounts, LiveSettings, Quotas, Retention,
    StoreMonitor,
};
use futures_util::future::join_all;
use std::{cell::RefCell, collections::BTreeMap, sync::atomic::Ordering, time::Duration};
use tokio::time::timeout;

fn write_request_metrics(page: &mut MetricsPage, sample: &CoreSample, inbox: &InboxCounts) {
    page.gauge("ringforge_core_answering", sample.answering)
        .help("1 if the core responded in time; 0 if its values are stale.");
    let received = sample.counts.requests;
    for (from, count) in [
        ("own", received.from_this_core),
        ("other", received.from_other_cores),
        ("elsewhere", received.from_other_threads),
    ] {
        page.counter("ringforge_core_requests_total", count)
            .labels(&[("from", from)])
            .help("Requests to the core: from itself, another core, or another thread.");
    }
    page.gauge("ringforge_core_inbox", inbox.len).help("Requests queued for the core.");
    page.gauge("ringforge_core_inbox_max", inbox.len_max).help("Limit on queued requests.");
    page.counter("ringforge_core_losses_total", inbox.lost_blobs)
        .help("Lost blobs: damaged, or evicted despite a lease.");
}

fn write_core_metrics(page: &mut MetricsPage, core: &CoreCounts) {
    page.counter("ringforge_core_busy_seconds_total", core.busy_time)
        .help("Time that the core was busy.");
    page.counter("ringforge_core_busy_poll_seconds_total", core.busy_poll_time)
        .help("Time that the core polled instead of sleeping (server.busy_poll).");
    page.gauge("ringforge_core_longest_turn_seconds", core.longest_turn)
        .help("Most CPU time that one task has used without yielding, after startup.");
    page.counter("ringforge_core_stalls_total", core.stalls.count)
        .help("Reactor stalls of 50 ms or more.");
    page.counter("ringforge_core_stalled_seconds_total", core.stalls.total_delay)
        .help("Total duration of reactor stalls.");
    page.gauge("ringforge_store_segment_bytes", core.shard.segment_bytes)
        .help("Size of all segments on disk.");
    page.gauge("ringforge_store_segment_live_bytes", core.shard.live_bytes)
        .help("Live bytes in segments.");
    page.gauge("ringforge_store_compressed_bytes", core.shard.compressed_bytes)
        .help("Size of compressed blobs on disk.");
    page.gauge("ringforge_store_compressed_content_bytes", core.shard.compressed_content_bytes)
        .help("Uncompressed size of compressed blobs.");
    page.gauge("ringforge_core_in_flight", core.in_flight).help("Requests in flight on the core.");
    page.gauge("ringforge_core_uploads", core.uploads).help("Open uploads.");
    page.gauge("ringforge_core_blobs", core.shard.blobs).help("Stored blobs.");
    page.gauge("ringforge_core_results", core.shard.results).help("Stored action results.");
    page.gauge("ringforge_core_index_bytes", core.shard.index_bytes).help("Memory of the index.");
    page.gauge("ringforge_core_index_bytes_max", core.shard.index_bytes_max)
        .help("Limit on the memory of the index; the shard evicts above 95 %.");
    page.gauge("ringforge_core_segments", core.shard.segments).help("Segments in the shard.");
    page.gauge("ringforge_store_unsynced_writes", core.shard.unsynced_writes)
        .help("Acknowledged writes that a power failure would lose.");
    page.counter("ringforge_store_evicted_blobs_total", core.shard.evictions.blobs)
        .help("Evicted blobs.");
    page.counter("ringforge_store_evicted_results_total", core.shard.evictions.results)
        .help("Evicted action results.");
    page.counter("ringforge_store_evicted_bytes_total", core.shard.evictions.freed_bytes)
        .help("Bytes that eviction freed on disk.");
    page.counter("ringforge_store_carried_bytes_total", core.shard.evictions.copied_bytes)
        .help("Bytes copied by segment compaction.");
    page.counter("ringforge_store_promises_broken_total", core.shard.evictions.leases_broken)
        .help("Blobs evicted despite a lease; indicates a bug.");
    page.counter("ringforge_store_refused_writes_total", core.shard.refused_writes)
        .help("Writes refused for lack of space.");
    page.gauge("ringforge_store_retention_seconds", core.shard.retention_seconds)
        .help("Retention of unused blobs at the last eviction; 0 = no eviction yet.");
    page.counter("ringforge_store_damaged_total", core.shard.damaged)
        .help("Damaged records and files found by any read.");
    page.counter("ringforge_store_scrubbed_bytes_total", core.shard.scrub.bytes)
        .help("Bytes read by scrubbing.");
    page.counter("ringforge_store_scrub_passes_total", core.shard.scrub.passes)
        .help("Completed scrubs of the shard.");
    page.counter("ringforge_store_scrub_damaged_total", core.shard.scrub.damaged)
        .help("Damaged records and files found by scrubbing.");
}

#[derive(Clone, Debug)]
pub struct StoreMetricsConfig {
    pub disks: Disks,
    pub tuning: LiveSettings,
    pub quotas: Quotas,
}

fn write_disk_metrics(page: &mut MetricsPage, disk: &DiskSample) {
    for state in DiskState::ALL {
        page.gauge("ringforge_disk_state", disk.state == state)
            .labels(&[("state", state.name())])
            .help("1 for the disk's current state.");
    }
    page.gauge("ringforge_disk_used_bytes", disk.used).help("The store's usage of the disk.");
    page.gauge("ringforge_disk_limit_bytes", disk.limit).help("The limit of that usage.");
    page.gauge("ringforge_disk_free_bytes", disk.free).help("Free space on the disk.");
    page.counter("ringforge_disk_errors_total", disk.errors).help("I/O errors of the disk.");
}

/// The numbers of one disk; sizes in bytes, and 0 while it is out of service.
#[derive(Clone, Debug)]
pub struct DiskSample {
    pub path: String,
    pub state: DiskState,
    pub problem: String,
    pub used: u64,
    pub limit: u64,
    pub free: u64,
    pub errors: u64,
}

impl DiskSample {
    /// Touches no disk, because it may hang.
    fn of(status: &DiskStatus) -> Self {
        let open = status.open.as_deref();
        Self {
            path: status.path.display().to_string(),
            state: status.state,
            problem: status.problem.clone(),
            used: open.map_or(0, |disk| disk.usage.bytes()),
            limit: open.map_or(0, |disk| disk.limit()),
            free: open.map_or(0, |disk| disk.usage.free_bytes()),
            errors: status.errors.load(Ordering::Relaxed),
        }
    }
}

/// In bytes, for all disks together.
#[derive(Clone, Debug, Default)]
pub struct StoreDiskUsage {
    /// By blobs and results.
    pub used: u64,
    /// What blobs and results may use.
    pub limit: u64,
    pub disks: Vec<DiskSample>,
    /// Free bytes of the file systems.
    pub free: u64,
    /// How long unused blobs stay, and how long they should; `None` if nothing had to be evicted.
    pub retention: Option<(Retention, Duration)>,
}

/// The numbers of a core, and whether they are current.
#[derive(Clone, Copy, Debug, Default)]
pub struct CoreSample {
    pub answering: bool,
    pub counts: CoreCounts,
}

/// Reads the numbers of all cores, and keeps the last ones.
pub struct StoreCollector {
    store: StoreMonitor,
    config: StoreMetricsConfig,
    last_counts: RefCell<Vec<CoreCounts>>,
}

impl StoreCollector {
    pub fn new(store: StoreMonitor, config: StoreMetricsConfig) -> Self {
        let last = vec![CoreCounts::default(); usize::from(store.shards())];
        Self { store, config, last_counts: RefCell::new(last) }
    }

    pub const fn store(&self) -> &StoreMonitor {
        &self.store
    }

    pub async fn sample_cores(&self) -> Vec<CoreSample> {
        let sample = |core| timeout(ANSWER_WAIT, self.store.core_counts(core));
        let answers = join_all((0..self.store.shards()).map(sample)).await;
        let mut last = self.last_counts.borrow_mut();
        let merged = answers.into_iter().zip(last.iter_mut()).map(|(answer, last)| {
            let answering = matches!(answer, Ok(Ok(_)));
            if let Ok(Ok(counts)) = answer {
                *last = counts;
            }
            CoreSample { answering, counts: *last }
        });
        merged.collect()
    }

    pub fn store_space(&self, answers: &[CoreSample]) -> StoreDiskUsage {
        let list = self.config.disks.current();
        let disks: Vec<_> = list.disks.iter().map(DiskSample::of).collect();
        let sum = |bytes: fn(&DiskSample) -> u64| disks.iter().map(bytes).sum();
        // Directories on one file system share its free space.
        let free = list.open_disks().map(|disk| (disk.file_system, disk.usage.free_bytes()));
        let free: u64 = BTreeMap::from_iter(free).values().sum();
        let used: u64 = sum(|it| it.used);
        let limit = used.saturating_add(free).min(sum(|it| it.limit));
        let seconds = answers.iter().map(|core| core.counts.shard.retention_seconds);
        let retention = seconds.filter(|seconds| *seconds > 0).min().map(|seconds| {
            let time = Duration::from_secs(u64::from(seconds));
            (Retention { time, bytes: used }, self.config.tuning.lease_goal())
        });
        StoreDiskUsage { used, limit, disks, free, retention }
    }

    pub async fn collect(&self, page: &mut MetricsPage) {
        let answers = self.sample_cores().await;
        for (core, answer) in (0..).zip(&answers) {
            let inbox = self.store.inbox_counts(core).unwrap_or_default();
            page.with_labels(&[("core", &core.to_string())], |page| {
                write_request_metrics(page, answer, &inbox);
                write_core_metrics(page, &answer.counts);
            });
        }
        let room = self.store_space(&answers);
        page.gauge("ringforge_store_used_bytes", room.used).help("The store's disk usage.");
        page.gauge("ringforge_store_limit_bytes", room.limit).help("The store's disk usage limit.");
        page.gauge("ringforge_store_disk_free_bytes", room.free)
            .help("Free space on the store's disks.");
        for disk in &room.disks {
            page.with_labels(&[("disk", &disk.path)], |page| write_disk_metrics(page, disk));
        }
        for quota in self.config.quotas.iter() {
            let labels = [("instance", quota.instance.as_str())];
            page.gauge("ringforge_store_instance_bytes", quota.used_bytes())
                .labels(&labels)
                .help("Bytes that count towards the instance's quota.");
            page.gauge("ringforge_store_instance_limit_bytes", quota.bytes_max)
                .labels(&labels)
                .help("The instance's quota.");
        }
    }
}
