//! Divides the wall time of a build by what it waited for. Each moment counts once:
//!
//! 1. While an action of the critical path is in progress, for what that action is doing.
//! 2. Before that path, for fetching or analysis while those last. If they outlast the path, it has
//!    delayed nothing, and they come first.
//! 3. While all jobs are taken and no action queues, for the client's limits.
//! 4. While other actions are in progress, in equal parts for what each is doing.
//! 5. Otherwise for the phase that Bazel is in.
//!
//! A build that fails has no critical path. It has not waited for the calls that its failure
//! cancels, unless nothing else was running.

use proto::node::TimeShares;

/// If this part of the time has commands outside any action's thread, actions are not understood.
const DETACHED_DIVISOR: f64 = 20.0;

/// What a thread does. Of several spans that are open, the first in this order counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    /// Bazel's limit on the actions that upload concurrently.
    Throttle,
    Client,
    Queue,
    Transfer,
    Execution,
    Fetch,
    /// Short spans that a large profile has joined, or a call without the server's times.
    Unknown,
    /// Such a call that has outlasted all those with times.
    Cancelled,
    /// An Execute call, outside the times that the server reports.
    Call,
    /// Within an action, and no other span.
    Other,
}

const ACTIVITIES: usize = Activity::Other as usize + 1;

#[derive(Clone, Copy)]
pub(super) enum SpanKind {
    Activity(Activity),
    Action,
    /// The same action again, by its place in the critical path.
    Critical(u32),
}

pub(super) struct Edge {
    pub(super) time: i64,
    pub(super) thread: u32,
    pub(super) kind: SpanKind,
    pub(super) is_start: bool,
}

pub(super) fn millis(micros: f64) -> u64 {
    (micros / 1000.0) as u64
}

pub(super) struct Phases {
    pub(super) analysis_start: i64,
    pub(super) analysis_end: i64,
    pub(super) path_start: i64,
    pub(super) completion: i64,
}

/// The open spans of a thread.
#[derive(Clone, Copy, Default)]
struct Thread {
    activities: [usize; ACTIVITIES],
    actions: usize,
}

impl Thread {
    fn activity(&self) -> usize {
        self.activities.iter().position(|open| *open > 0).unwrap_or(Activity::Other as usize)
    }
}

/// What is open at one time, and the totals until then.
pub(super) struct Sweep {
    phases: Phases,
    jobs: usize,
    threads: Vec<Thread>,
    /// The number of threads with each activity: outside an action, and within one.
    open: [[usize; ACTIVITIES]; 2],
    /// The thread of the critical path, and its step.
    critical: Option<(u32, u32)>,
    start: f64,
    fetch: f64,
    analysis: f64,
    late_transfer: f64,
    pub(super) at_job_limit: f64,
    pub(super) in_actions: [f64; ACTIVITIES],
    /// Commands on threads without an action, as with dynamic execution.
    detached: f64,
    /// The critical path without its waits.
    pub(super) chain: f64,
    /// For each of its steps, the time without any other action.
    pub(super) alone: Vec<f64>,
}

impl Sweep {
    pub(super) fn new(phases: Phases, jobs: usize, thread_count: usize, step_count: usize) -> Self {
        let mut open = [[0; ACTIVITIES]; 2];
        open[0][Activity::Other as usize] = thread_count;
        Self {
            phases,
            jobs,
            threads: vec![Thread::default(); thread_count],
            open,
            critical: None,
            start: 0.0,
            fetch: 0.0,
            analysis: 0.0,
            late_transfer: 0.0,
            at_job_limit: 0.0,
            in_actions: [0.0; ACTIVITIES],
            detached: 0.0,
            chain: 0.0,
            alone: vec![0.0; step_count],
        }
    }

    pub(super) fn apply(&mut self, edge: &Edge) {
        let thread = &mut self.threads[edge.thread as usize];
        self.open[usize::from(thread.actions > 0)][thread.activity()] -= 1;
        let change =
            |count: &mut usize| *count = if edge.is_start { *count + 1 } else { *count - 1 };
        match edge.kind {
            SpanKind::Activity(activity) => change(&mut thread.activities[activity as usize]),
            SpanKind::Action => change(&mut thread.actions),
            SpanKind::Critical(step) if edge.is_start => self.critical = Some((edge.thread, step)),
            SpanKind::Critical(step) => drop(self.critical.take_if(|(_, open)| *open == step)),
        }
        self.open[usize::from(thread.actions > 0)][thread.activity()] += 1;
    }

    /// Counts the `length` from `now` on, in which nothing begins or ends.
    pub(super) fn pass(&mut self, now: i64, length: f64) {
        let [outside, mut inside] = self.open;
        let cancelled = inside[Activity::Cancelled as usize];
        if cancelled < inside.iter().sum() {
            inside[Activity::Cancelled as usize] = 0;
        }
        let is_outside = |activity: Activity| outside[activity as usize] > 0;
        let actions: usize = inside.iter().sum();
        let is_early = actions == 0 || now < self.phases.path_start;
        if is_outside(Activity::Execution) && actions > 0 {
            self.detached += length;
        }
        let counts = |(thread, _): &(u32, u32)| {
            now >= self.phases.path_start && inside[self.threads[*thread as usize].activity()] > 0
        };
        if let Some((thread, step)) = self.critical.filter(counts) {
            let activity = self.threads[thread as usize].activity();
            self.in_actions[activity] += length;
            let is_waiting = [Activity::Throttle, Activity::Queue].map(|it| it as usize);
            self.chain += if is_waiting.contains(&activity) { 0.0 } else { length };
            self.alone[step as usize] += if actions == 1 && cancelled == 0 { length } else { 0.0 };
        } else if is_early && is_outside(Activity::Fetch) {
            self.fetch += length;
        } else if now < self.phases.analysis_start {
            self.start += length;
        } else if is_early && now < self.phases.analysis_end {
            self.analysis += length;
        } else if actions >= self.jobs
            && cancelled == 0
            && inside[Activity::Queue as usize] == 0
            && inside[Activity::Throttle as usize] == 0
        {
            self.at_job_limit += length;
        } else if actions > 0 {
            for (total, count) in self.in_actions.iter_mut().zip(inside) {
                *total += length * count as f64 / actions as f64;
            }
        } else if is_outside(Activity::Transfer) {
            self.late_transfer += length;
        } else if now < self.phases.completion && !is_outside(Activity::Unknown) {
            self.analysis += length;
        }
    }

    pub(super) fn shares(&self, duration_ms: u64) -> TimeShares {
        let of = |activity: Activity| self.in_actions[activity as usize];
        let is_understood = self.detached < duration_ms as f64 * 1000.0 / DETACHED_DIVISOR;
        let own_work = if is_understood { of(Activity::Other) } else { 0.0 };
        let mut shares = TimeShares {
            start_ms: millis(self.start),
            fetch_ms: millis(self.fetch + of(Activity::Fetch)),
            analysis_ms: millis(self.analysis),
            client_ms: millis(
                self.at_job_limit + of(Activity::Throttle) + of(Activity::Client) + own_work,
            ),
            transfer_ms: millis(self.late_transfer + of(Activity::Transfer) + of(Activity::Call)),
            queue_ms: millis(of(Activity::Queue)),
            execution_ms: millis(of(Activity::Execution)),
            unknown_ms: 0,
        };
        let known: u64 = reports::time_shares::parts(&shares).iter().map(|part| part.ms).sum();
        shares.unknown_ms = duration_ms.saturating_sub(known);
        shares
    }
}
