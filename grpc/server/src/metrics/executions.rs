//! Metrics of executions. If the scheduler does not answer in time, its last numbers are shown.

use crate::metrics::{
    ANSWER_WAIT,
    exposition::{HistogramValues, MetricsPage},
};
use base::reapi::stages::{DurationHistogram, STAGE_BUCKETS, STAGES};
use proto::node::QueueSummary;
use sandbox::SandboxStep;
use scheduler::{
    ACTION_ENDS, EndedActionCounts, ExecutionCounts, Executions, InputTotals, RERUN_CAUSES,
    ReuseCounters, SchedulerCounts,
};
use std::{
    cell::RefCell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::time::timeout;

/// Requests that wait for the scheduler, and how many may.
fn write_execution_inbox_metrics(page: &mut MetricsPage, (waiting, limit): (usize, usize)) {
    page.gauge("ringforge_executions_inbox", waiting).help("Requests queued for the scheduler.");
    page.gauge("ringforge_executions_inbox_max", limit).help("Scheduler inbox limit.");
}

/// Inputs, and cached input directories.
fn write_input_metrics(page: &mut MetricsPage, counts: &InputTotals) {
    page.counter("ringforge_inputs_linked_total", counts.linked_files)
        .help("Input files linked or copied.");
    page.counter("ringforge_inputs_reruns_total", counts.repeated_runs.iter().sum::<u64>())
        .help("Runs on an overlay that were repeated with copied inputs.");
    for (cause, count) in RERUN_CAUSES.into_iter().zip(counts.repeated_runs) {
        page.counter("ringforge_inputs_rerun_causes_total", count)
            .labels(&[("cause", cause)])
            .help("Repeated runs, by cause.");
    }
    page.counter("ringforge_trees_bound_total", counts.mounted_directories)
        .help("Cached input directories mounted into actions.");
    page.counter("ringforge_trees_laid_out_total", counts.created_directories)
        .help("Input directories staged for the cache.");
    page.counter("ringforge_trees_reused_total", counts.reused_directories)
        .help("Input directory cache hits, excluding nested directories.");
    page.counter("ringforge_trees_dropped_total", counts.evicted_directories)
        .help("Input directories evicted from the cache.");
    page.gauge("ringforge_trees", counts.cached_directories).help("Cached input directories.");
    page.gauge("ringforge_trees_entries", counts.cached_entries)
        .help("Files, directories and symlinks in cached directories.");
    page.gauge("ringforge_trees_memory_bytes", 0_u64)
        .help("Always 0: cached directories are on disk.");
    page.gauge("ringforge_trees_disk_bytes", counts.cached_disk_bytes)
        .help("Disk space used by cached directories.");
}

fn write_reuse_metrics(page: &mut MetricsPage, counts: &ReuseCounters) {
    let seconds = |microseconds: &AtomicU64| microseconds.load(Relaxed) as f64 / 1e6;
    page.counter("ringforge_reuse_observed_total", counts.observed.load(Relaxed))
        .help("Runs whose used inputs were recorded.");
    page.counter("ringforge_reuse_lookups_total", counts.lookups.load(Relaxed))
        .help("Searches for a result to reuse.");
    page.counter("ringforge_reuse_lookup_seconds_total", seconds(&counts.lookup_microseconds))
        .help("Time spent searching for results to reuse.");
    page.counter("ringforge_reuse_hits_total", counts.reused.load(Relaxed))
        .help("Actions that got a reused result.");
    page.counter("ringforge_reuse_saved_seconds_total", seconds(&counts.saved_microseconds))
        .help("Run time of reused results.");
    page.counter("ringforge_reuse_checked_total", counts.checked.load(Relaxed))
        .help("Reused results that were compared with real runs.");
    page.counter("ringforge_reuse_wrong_total", counts.wrong.load(Relaxed))
        .help("Reused results that real runs proved wrong.");
}

fn write_persistent_worker_metrics(page: &mut MetricsPage, executions: &Executions) {
    let counts = executions.persistent_worker_counts();
    page.gauge("ringforge_persistent_workers", counts.running).help("Running persistent workers.");
    page.counter("ringforge_persistent_workers_started_total", counts.started)
        .help("Persistent workers started.");
    page.counter("ringforge_persistent_workers_failed_total", counts.failed)
        .help("Persistent workers replaced after a failure.");
    page.counter("ringforge_persistent_workers_actions_total", counts.done)
        .help("Actions run by persistent workers.");
    page.counter("ringforge_persistent_workers_declined_total", counts.fallbacks)
        .help("Actions that requested a persistent worker but ran without one.");
    page.counter(
        "ringforge_persistent_workers_disabled_total",
        executions.disabled_worker_requests(),
    )
    .help("Actions that requested a persistent worker while persistent workers were off.");
}

fn write_schedule_metrics(page: &mut MetricsPage, counts: &SchedulerCounts) {
    page.gauge("ringforge_executions_slots", counts.slots).help("Action slots.");
    page.gauge("ringforge_executions_running", counts.executing).help("Running actions.");
    page.gauge("ringforge_executions_queued", counts.queued).help("Queued actions.");
    page.gauge("ringforge_executions_queued_max", counts.queue_max)
        .help("Limit on queued actions.");
    page.gauge("ringforge_executions_memory_bytes", counts.used.memory_bytes)
        .help("Memory that running actions declare.");
    page.gauge("ringforge_executions_memory_bytes_max", counts.capacity.memory_bytes)
        .help("Limit on reserved memory.");
    page.gauge("ringforge_executions_cpus", counts.used.cpu_millis as f64 / 1000.0)
        .help("CPUs that running actions declare.");
    page.gauge("ringforge_executions_cpus_max", counts.capacity.cpu_millis as f64 / 1000.0)
        .help("Limit on reserved CPUs.");
    page.gauge("ringforge_executions_away", counts.forwarded).help("Actions running on peers.");
    page.gauge("ringforge_operations", counts.operations)
        .help("Unfinished operations; several may share an action.");
    page.counter("ringforge_operations_joined_total", counts.joined)
        .help("Operations that joined a running action.");
    page.gauge("ringforge_operations_kept", counts.remembered)
        .help("Finished operations that clients can still query.");
    page.gauge("ringforge_executions_draining", counts.draining)
        .help("1 while the node is draining.");
    page.gauge("ringforge_executions_drained", counts.paused)
        .help("1 while an operator has drained the node.");
    page.counter("ringforge_offload_sent_total", counts.forwarding.sent)
        .help("Actions forwarded to peers, counting repeats.");
    page.counter("ringforge_offload_taken_back_total", counts.forwarding.taken_back)
        .help("Actions reclaimed from peers that failed, drained or disappeared.");
    page.counter("ringforge_offload_declined_total", counts.forwarding.declined)
        .help("Actions that a peer refused for lack of capacity.");
    page.counter("ringforge_offload_unreached_total", counts.forwarding.unreachable)
        .help("Actions not forwarded because a peer was unreachable or refuses this node.");
    page.counter("ringforge_offload_received_total", counts.forwarding.received)
        .help("Operations accepted from peers.");
}

/// Every node has the same figures, up to a second old.
fn write_pool_metrics(page: &mut MetricsPage, queue: &QueueSummary) {
    page.gauge("ringforge_queue_settled", queue.settled)
        .help("1 if all nodes report to the same owner of the queue.");
    for pool in &queue.pools {
        let labels = [("pool", &*pool.name)];
        page.gauge("ringforge_pool_nodes", u64::from(pool.nodes))
            .labels(&labels)
            .help("Nodes in the cluster that take the pool's actions.");
        page.gauge("ringforge_pool_slots", pool.slots)
            .labels(&labels)
            .help("Action slots of these nodes.");
        page.gauge("ringforge_pool_running", pool.running)
            .labels(&labels)
            .help("The pool's running actions in the cluster.");
        page.gauge("ringforge_pool_queued", pool.queued)
            .labels(&labels)
            .help("The pool's queued actions in the cluster.");
        page.gauge("ringforge_pool_demand", pool.running + pool.queued)
            .labels(&labels)
            .help("Running plus queued actions: the slots that the pool needs.");
        page.gauge("ringforge_pool_wait_seconds", pool.wait_millis as f64 / 1000.0)
            .labels(&labels)
            .help("How long the pool's oldest queued action has waited.");
    }
}

/// Reads the numbers of the scheduler, and keeps the last ones.
pub struct ExecutionCollector {
    executions: Executions,
    last_counts: RefCell<Option<ExecutionCounts>>,
    last_queue: RefCell<Option<QueueSummary>>,
}

impl ExecutionCollector {
    pub fn new(executions: Executions) -> Self {
        Self { executions, last_counts: RefCell::new(None), last_queue: RefCell::new(None) }
    }

    pub const fn executions(&self) -> &Executions {
        &self.executions
    }

    /// The current numbers, or the last ones if the scheduler does not answer in time.
    pub async fn sample_counts(&self) -> Option<ExecutionCounts> {
        current_or_last(self.executions.counts(), &self.last_counts).await
    }

    /// The current summary, or the last one if the scheduler does not answer in time.
    pub async fn sample_queue(&self) -> Option<QueueSummary> {
        current_or_last(self.executions.queue_summary(), &self.last_queue).await
    }

    pub async fn collect(&self, page: &mut MetricsPage) {
        write_execution_inbox_metrics(page, self.executions.inbox_usage());
        write_input_metrics(page, &self.executions.input_totals());
        write_reuse_metrics(page, self.executions.reuse_counters());
        write_persistent_worker_metrics(page, &self.executions);
        let (enforced, replaced) = self.executions.sandbox_status();
        for (bound, held) in enforced.by_name() {
            page.gauge("ringforge_sandbox_bounds", held)
                .labels(&[("bound", bound)])
                .help("1 if a cgroup enforces this limit.");
        }
        page.counter("ringforge_sandbox_spawners_replaced_total", replaced)
            .help("Restarts of the sandbox spawner.");
        if let Some(counts) = self.sample_counts().await {
            write_schedule_metrics(page, &counts.schedule);
            write_ended(page, &counts.ended);
        }
        if let Some(queue) = self.sample_queue().await {
            write_pool_metrics(page, &queue);
        }
    }
}

/// A series that misses a scrape goes stale in Prometheus, and an autoscaler loses its input.
async fn current_or_last<T: Clone, E>(
    current: impl Future<Output = Result<T, E>>,
    last: &RefCell<Option<T>>,
) -> Option<T> {
    if let Ok(Ok(current)) = timeout(ANSWER_WAIT, current).await {
        last.replace(Some(current));
    }
    last.borrow().clone()
}

fn write_ended(page: &mut MetricsPage, ended: &EndedActionCounts) {
    for (end, count) in ACTION_ENDS.into_iter().zip(ended.ends) {
        page.counter("ringforge_executions_ended_total", count)
            .labels(&[("end", end)])
            .help("Execution attempts, by outcome.");
    }
    for (stage, spread) in STAGES.into_iter().zip(&ended.stages) {
        page.histogram("ringforge_execution_stage_seconds", stage_histogram(spread))
            .labels(&[("stage", stage)])
            .help("Duration of each execution stage.");
    }
    for ((_, step), count) in SandboxStep::ALL.into_iter().zip(ended.sandbox_failures) {
        page.counter("ringforge_sandbox_failures_total", count)
            .labels(&[("step", step)])
            .help("Sandboxes that failed to start, by step.");
    }
}

fn stage_histogram(spread: &DurationHistogram) -> HistogramValues {
    let mut cumulative = 0;
    let buckets = STAGE_BUCKETS.iter().zip(spread.buckets).map(|(bound, count)| {
        cumulative += count;
        (bound.as_secs_f64(), cumulative)
    });
    let buckets = buckets.collect();
    HistogramValues { buckets, count: spread.count(), sum: spread.sum.as_secs_f64() }
}
