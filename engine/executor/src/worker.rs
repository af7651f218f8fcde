//! A worker thread: takes one job after the other, and reports each result to the queue.
//!
//! 1. Return a result that was cached while the action waited, or reuse one. Otherwise run the
//!    action in a persistent worker, where it asks for one and one is free.
//! 2. Else, or where that failed, run it in its own sandbox.
//!    If a disk that it uses has failed meanwhile, or its inputs may be damaged, it runs again.
//! 3. Start to write the result to the action cache, and report it.
//! 4. Prepare an execution root and a sandbox for the next action, if possible those of this one.

use crate::{
    outputs::cache_write::start_cache_write,
    persistent_worker::{
        pool::PersistentWorkerPool,
        run_action::{BorrowedWorker, run_in_persistent_worker},
    },
    reuse::{Candidate, evidence::EndedRun},
    run::{
        context::WorkerContext,
        disk_contexts::DiskContexts,
        run_in_sandbox::ActionRun,
        slot::{PreviousAction, WorkerSlot},
        usage::MeasuredUsage,
    },
};
use action::{ExecError, ExecuteOutcome};
use base::{blob_error::BlobError, reapi::stages::Timestamps};
use cache::{SpaceWatch, action_cache::TreeLimits};
use futures_lite::future::block_on;
use proto::reapi::ActionResult;
use scheduler::{AttemptProgress, AttemptReporter, JobReceiver, NoJob, WorkerJob};
use std::{sync::Arc, time::Duration};

/// Idle time before the worker prepares the next root: whoever waits for the last result runs
/// first.
const PREPARE_ROOT_AFTER: Duration = Duration::from_millis(1);
/// Further idle time before the worker reserves a sandbox: by then the last one has ended.
const RESERVE_SANDBOX_AFTER: Duration = Duration::from_millis(2);
/// How long root and sandbox are kept for a next action. An idle node keeps none.
const RESERVED_TIME_MAX: Duration = Duration::from_secs(1);

/// How often an idle worker looks whether it keeps files open on a disk that has left service.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What the worker does after some idle time.
type IdleStep = fn(&WorkerContext, &mut WorkerSlot);

/// The state of one worker thread.
pub(crate) struct Worker {
    pub(crate) contexts: Arc<DiskContexts>,
    /// That of its last action, while the disks are the same.
    pub(crate) context: Option<Arc<WorkerContext>>,
    /// `None` where every action runs in its own sandbox.
    pub(crate) persistent_workers: Option<Arc<PersistentWorkerPool>>,
    pub(crate) reporter: AttemptReporter,
    pub(crate) slot: WorkerSlot,
}

impl Worker {
    /// Runs jobs until the queue is gone.
    pub(crate) fn run(mut self, jobs: &JobReceiver<WorkerJob>) {
        while let Some(job) = self.next_job(jobs) {
            self.run_job(&job);
        }
        self.context.inspect(|context| context.remove_root(&mut self.slot));
    }

    fn leave_replaced_disks(&mut self) {
        if let Some(context) = self.context.take_if(|context| !self.contexts.is_current(context)) {
            context.leave_disks(&mut self.slot);
        }
    }

    fn hold_image(&self, job: &WorkerJob) -> Result<(), ExecError> {
        let action = &job.attempt.action;
        let Some(image) = &action.image else { return Ok(()) };
        block_on(self.contexts.node.limits.images.restore(image, &action.platform))?;
        let Some(root) = &image.current().disk else { return Ok(()) };
        let list = self.contexts.disks.current();
        let disk = list.open_disks().find(|disk| disk.root == *root);
        let failed = || ExecError::WorkerFailed("the disk of the image has failed".to_owned());
        job.disks.add([disk.ok_or_else(failed)?]);
        Ok(())
    }

    fn choose_disk(&mut self, job: &WorkerJob) -> Result<Arc<WorkerContext>, ExecError> {
        self.leave_replaced_disks();
        let chosen = self.contexts.probed_for_slot(self.slot.number, &job.disks)?;
        chosen.host_files.check(&self.contexts.disks.current(), &job.attempt.action)?;
        if let Some(earlier) = self.context.replace(chosen.clone())
            && !Arc::ptr_eq(&earlier, &chosen)
        {
            earlier.leave_disks(&mut self.slot);
        }
        Ok(chosen)
    }

    /// Waits for a job, and prepares for it meanwhile. `None` once there will be no more.
    fn next_job(&mut self, jobs: &JobReceiver<WorkerJob>) -> Option<WorkerJob> {
        // Nothing is prepared before the first action, nor after one that needed nothing of it.
        let has_run =
            self.slot.previous_action.output.is_some() || self.slot.reserved_sandbox.is_some();
        let steps: [(Duration, IdleStep); 3] = [
            (PREPARE_ROOT_AFTER, WorkerContext::prepare_next_root),
            (RESERVE_SANDBOX_AFTER, WorkerContext::reserve_sandbox),
            (RESERVED_TIME_MAX, WorkerContext::release_reserved),
        ];
        for (idle_time, step) in steps.into_iter().filter(|_| has_run) {
            match jobs.receive(Some(idle_time)) {
                Err(NoJob::TimedOut) => self.context.iter().for_each(|it| step(it, &mut self.slot)),
                job => return job.ok(),
            }
        }
        loop {
            match jobs.receive(self.context.as_ref().map(|_| DISK_CHECK_INTERVAL)) {
                Err(NoJob::TimedOut) => self.leave_replaced_disks(),
                job => return job.ok(),
            }
        }
    }

    /// Runs one job. The queue is told of its end whatever happens.
    fn run_job(&mut self, job: &WorkerJob) {
        let (attempt, reporter) = (job.attempt.id, self.reporter.clone());
        let report = |progress| reporter.report_progress(attempt, progress);
        let report_end = |outcome| reporter.report_end(attempt, outcome);
        if let Some(outcome) = block_on(job.attempt.find_cached()) {
            return report_end(outcome);
        }
        let span = job.attempt.enter_span();
        let mut outcome = match self.hold_image(job).and_then(|()| self.choose_disk(job)) {
            Ok(context) => self.run_action(&context, job, &report),
            Err(error) => ExecuteOutcome { error: Some(error), ..ExecuteOutcome::default() },
        };
        if outcome.cached {
            return report_end(outcome);
        }
        let limits = &self.contexts.node.limits;
        let tree_limits = TreeLimits {
            bytes_max: limits.tree_bytes_max,
            directories_max: limits.tree_directories_max,
        };
        let cache_write = start_cache_write(
            &job.attempt.action,
            &self.contexts.node.node_id,
            tree_limits,
            &mut outcome,
        );
        drop(span);
        report_end(outcome);
        if let Some(cache_write) = cache_write {
            cache_write.finish();
        }
        self.context.iter().for_each(|context| context.leave_root(&mut self.slot));
    }

    fn run_action(
        &mut self,
        context: &WorkerContext,
        job: &WorkerJob,
        report: &dyn Fn(AttemptProgress),
    ) -> ExecuteOutcome {
        let started = Some(context.clock.wall_time());
        let mut reuse =
            context.reuse.as_ref().and_then(|it| it.look_up(context.for_reuse(), &job.attempt));
        if let Some(outcome) = reuse.as_mut().and_then(Candidate::reuse_result) {
            return outcome;
        }
        let (pool, slot) = (self.persistent_workers.clone(), self.slot.number);
        let set_memory = |bytes| pool.iter().for_each(|pool| pool.set_action_memory(slot, bytes));
        let action = &*job.attempt.action;
        let mut run = ActionRun {
            context,
            job,
            report,
            report_memory: &|bytes| set_memory(action.reservation.memory_bytes.max(bytes)),
            times: Timestamps::queued_at(job.attempt.queued),
            usage: MeasuredUsage { may_be_reused: context.reuse.is_some(), ..Default::default() },
            result: ActionResult::default(),
            note: String::new(),
            space: Default::default(),
            unchecked_allocation_bytes: None,
            is_doubtful: false,
            secrets: None,
            reuse: reuse.as_ref(),
            used_inputs: None,
            warm: None,
            new_state: None,
        };
        run.times.worker_start = started;
        run.times.input_fetch_start = started;
        // Given back before the queue is told of the end.
        let mut borrowed = None;
        job.disks.add(&context.disks.disks);
        let generation = context.damage_generation();
        let space = context.disk().watch_space();
        let ended = run.read_secrets().and_then(|()| self.run_somewhere(&mut run, &mut borrowed));
        set_memory(0);
        let ended = run.mask_messages(ended);
        let ended = self.check_disks(context, job, ended, run.result.exit_code);
        let ended = self.check_space(&run, &space, ended);
        let ended = ended.and(run.check_damage(generation));
        let ended = ended.inspect(|()| run.save_warm_state());
        run.times.worker_completed = run.now();
        let mut metadata = run.times.metadata(&context.node_id);
        run.usage.add_to_metadata(action.image.as_deref(), &mut metadata);
        run.result.execution_metadata = Some(metadata);
        let (start, end) = (run.times.execution_start, run.times.execution_completed);
        let duration = start.zip(end).and_then(|(start, end)| end.duration_since(start).ok());
        let has_run = matches!(ended, Ok(()) | Err(ExecError::TimedOut));
        let outcome = ExecuteOutcome {
            measured: duration.filter(|_| has_run).map(|duration| run.usage.size(duration)),
            result: Some(run.result),
            error: ended.err(),
            note: run.note,
            is_doubtful: run.is_doubtful,
            ..ExecuteOutcome::default()
        };
        let observed = run.reuse.and_then(|it| it.observed_run(run.used_inputs, &outcome));
        let (candidate, attempt) = (run.reuse, &job.attempt);
        let (reuse, inputs) = (context.reuse.as_ref(), context.input_reader());
        EndedRun { reuse, inputs, attempt, outcome: &outcome, candidate, observed }.record();
        outcome
    }

    /// Replaces the end of an action during which a disk has failed.
    fn check_disks(
        &self,
        context: &WorkerContext,
        job: &WorkerJob,
        ended: Result<(), ExecError>,
        exit_code: i32,
    ) -> Result<(), ExecError> {
        if matches!(ended, Err(ExecError::Cancelled)) {
            return ended;
        }
        if let Err(error) = job.disks.check(context.disk(), ended.is_err() || exit_code != 0) {
            self.contexts.wait_for_change(context);
            return Err(ExecError::WorkerFailed(format!(
                "a disk failed while the action ran: {error}"
            )));
        }
        ended
    }

    /// Replaces the end of an action that may have lacked space. Many scripts hide write errors, so
    /// even a success is discarded if the disk had hardly anything left.
    fn check_space(
        &self,
        run: &ActionRun<'_>,
        space: &SpaceWatch<'_>,
        ended: Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        if !matches!(ended, Ok(()) | Err(ExecError::Disk(_) | ExecError::Store(BlobError::Full))) {
            return ended;
        }
        let context = run.context;
        let disk = context.disk();
        let lacked_bytes = run.space.lacked_disk_bytes;
        let was_full = disk.is_full_now() || space.was_full();
        let was_exhausted = space.was_exhausted() || lacked_bytes > 0;
        let has_failed = ended.is_err() || run.result.exit_code != 0;
        if !(was_exhausted || was_full && has_failed) {
            return ended;
        }
        let has_evicted = lacked_bytes > 0 && disk.evict_for_action(lacked_bytes);
        if !has_evicted {
            context.note_shortage();
        }
        let may_fit_here = lacked_bytes == 0 || has_evicted;
        let has_space = |next: Arc<WorkerContext>| {
            !next.disk().is_full() && (may_fit_here || next.disk().root != disk.root)
        };
        if self.contexts.for_slot(self.slot.number).is_ok_and(has_space) {
            let path = disk.root.path().display();
            return Err(ExecError::WorkerFailed(format!("the disk {path} is full")));
        }
        if was_exhausted { ended.and(Err(ExecError::Store(BlobError::Full))) } else { ended }
    }

    fn run_somewhere(
        &mut self,
        run: &mut ActionRun<'_>,
        borrowed: &mut Option<BorrowedWorker>,
    ) -> Result<(), ExecError> {
        let slot = &mut self.slot;
        let mut output = run.context.next_output(slot)?;
        let pool = self.persistent_workers.as_ref();
        if let Some(ended) =
            pool.and_then(|pool| run_in_persistent_worker(run, pool, &output, borrowed))
        {
            // They are of no use to a persistent worker, and must not be held while it is used.
            (slot.reserved_sandbox, slot.previous_action) = (None, PreviousAction::default());
            if let Some(sampler) = &run.context.input_sampler {
                sampler.note_persistent_worker(&run.attempt().action);
            }
            return ended;
        }
        let ended = run.run_in_sandbox(slot, &mut output);
        // Without effect where the command ran. Else somebody may still follow what the persistent
        // worker began.
        output.end(false);
        slot.previous_action.output = Some(output);
        if let (Ok(()), 0, Some(worker)) = (&ended, run.result.exit_code, borrowed) {
            worker.retire();
        }
        ended
    }
}
