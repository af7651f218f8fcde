//! Runs one action in a persistent worker.
//!
//! 1. Read the worker's command line and the action's arguments from the command.
//! 2. Borrow a free worker that was started for the same key, or start one.
//! 3. Make its working directory hold the action's inputs.
//! 4. Send the request, and wait for the response.
//! 5. Store copies of the outputs: the worker lives on, and could still change the files.
//!
//! A success, a timeout and a cancellation are final. After anything else the action runs again in
//! its own sandbox.

use crate::{
    inputs::{directories::open_directory, trash::Trash},
    outputs::collector::OutputCollector,
    persistent_worker::{
        command_line::{WorkerAction, worker_environment},
        pipe::{RequestError, WaitLimits, WorkerPipe},
        pool::{PersistentWorkerPool, SlotNumber, WorkerClaim},
        process::{ProcessSlot, WorkerProcess},
        workdir::{Workdir, open_without_symlinks},
    },
    run::{memory_watch::MemorySample, run_in_sandbox::ActionRun},
};
use action::ExecError;
use base::{
    digest::digest_message,
    reapi::stages::{INPUTS_STAGE, OUTPUTS_STAGE},
};
use bytes::Bytes;
use proto::{node::ActionWorker, reapi::ActionResult, worker::WorkResponse};
use rustix::fs::CWD;
use sandbox::{KILLED_EXIT_CODE, LaunchOptions, NodeCgroups, SlotCgroup, SpaceReport};
use scheduler::{AttemptProgress, LiveOutput, OutputFiles, truncation_note};
use std::{
    io::{self, Write},
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering},
    },
};

/// In the root of a worker that runs several actions at once: the directory of their working
/// directories.
const SLOTS_DIR: &str = "sandbox";

/// A worker that an action uses. Dropping this gives the worker back, or ends it where it failed.
#[derive(Debug)]
pub(crate) struct BorrowedWorker {
    pool: Arc<PersistentWorkerPool>,
    process: Arc<WorkerProcess>,
    slot: Option<ProcessSlot>,
    /// Whether the worker may run another action.
    reusable: bool,
}

impl BorrowedWorker {
    fn new(
        pool: &Arc<PersistentWorkerPool>,
        process: Arc<WorkerProcess>,
        slot: Option<ProcessSlot>,
    ) -> Self {
        Self { pool: pool.clone(), process, slot, reusable: false }
    }

    /// Ends the worker when it is given back: the action failed in it, and succeeded without it.
    pub(crate) fn retire(&mut self) {
        self.reusable = false;
        self.pool.record_failure(&self.process);
    }

    fn slot(&mut self) -> Result<&mut ProcessSlot, ExecError> {
        let missing = || ExecError::WorkerFailed("a persistent worker has no slot".to_owned());
        self.slot.as_mut().ok_or_else(missing)
    }

    /// The response of a successful action. Ends the worker where it can't be used any more.
    fn check_response(
        &mut self,
        response: Result<WorkResponse, RequestError>,
    ) -> Result<WorkResponse, ExecError> {
        let why = match response {
            Ok(response) if response.was_cancelled => {
                "it reported a cancellation that was not requested".to_owned()
            }
            Ok(response) => {
                self.reusable = true;
                return match response.exit_code {
                    0 => Ok(response),
                    code => {
                        Err(ExecError::NoWorker(format!("the action failed with exit code {code}")))
                    }
                };
            }
            Err(RequestError::Cancelled { idle: true }) => {
                self.reusable = true;
                return Err(ExecError::Cancelled);
            }
            Err(RequestError::Cancelled { idle: false }) => {
                self.process.child.kill();
                return Err(ExecError::Cancelled);
            }
            Err(RequestError::TimedOut) => {
                self.process.child.kill();
                self.retire();
                return Err(ExecError::TimedOut);
            }
            Err(RequestError::Broken(why)) => why,
        };
        self.process.child.kill();
        let stderr = self.process.stderr_tail();
        tracing::info!(%why, stderr, "a persistent worker failed and will be replaced");
        self.retire();
        Err(ExecError::NoWorker(why))
    }
}

impl Drop for BorrowedWorker {
    fn drop(&mut self) {
        let cleaned =
            self.slot.as_mut().map(|slot| slot.workdir.remove_changes(&self.process.trash));
        let reusable = self.reusable && matches!(cleaned, Some(Ok(())));
        self.pool.release_slot(&self.process, self.slot.take(), reusable);
    }
}

/// Runs the action in a persistent worker, if it asks for one. `None`: it has to run in its own
/// sandbox. `borrowed` gets the worker, also where the action failed in it.
pub(crate) fn run_in_persistent_worker(
    run: &mut ActionRun<'_>,
    pool: &Arc<PersistentWorkerPool>,
    output: &Arc<OutputFiles>,
    borrowed: &mut Option<BorrowedWorker>,
) -> Option<Result<(), ExecError>> {
    run.attempt().action.persistent_worker.as_ref()?;
    match try_worker(run, pool, output, borrowed) {
        Ok(result) => {
            output.end(true);
            pool.counters.done.fetch_add(1, Ordering::Relaxed);
            run.result = result;
            Some(Ok(()))
        }
        Err(error @ (ExecError::Cancelled | ExecError::TimedOut)) => {
            output.end(true);
            Some(Err(error))
        }
        Err(why) => {
            pool.counters.fallbacks.fetch_add(1, Ordering::Relaxed);
            let action = &run.attempt().action.digest;
            tracing::debug!(%action, %why, "running an action without a persistent worker");
            None
        }
    }
}

fn try_worker(
    run: &mut ActionRun<'_>,
    pool: &Arc<PersistentWorkerPool>,
    output: &Arc<OutputFiles>,
    borrowed: &mut Option<BorrowedWorker>,
) -> Result<ActionResult, ExecError> {
    let (job, context) = (run.job, run.context);
    let span = job.attempt.enter_stage_span(INPUTS_STAGE);
    let action = WorkerAction::read(&job.attempt.action, &context.limits)?;
    let worker = borrowed.insert(borrow_worker(run, pool, &action)?);
    let slot = worker.slot()?;
    let previous_inputs = slot.workdir.totals();
    slot.process.disk_watch.add_inputs(action.files.manifest.totals());
    let update = slot.process.updates.fetch_add(1, Ordering::Relaxed);
    slot.workdir.update_to(action.files.manifest, &context.store, &slot.process.trash, update)?;
    slot.process.disk_watch.remove_inputs(previous_inputs);
    run.usage.inputs = std::mem::take(&mut slot.workdir.counts);
    drop(span);
    run.times.input_fetch_completed = run.now();
    run.times.execution_start = run.times.input_fetch_completed;
    (run.report)(AttemptProgress::Executing(run.times, LiveOutput::Local(output.clone())));
    let wait_limits = WaitLimits {
        timeout: job.attempt.action.timeout,
        cancel: &job.cancel,
        supports_cancellation: slot.process.requested.supports_cancellation,
    };
    let cpus =
        context.cpus.take_these(&slot.process.cpus, job.attempt.action.reservation.cpu_millis);
    let response = run_and_measure(run, slot, action.arguments, wait_limits);
    drop(cpus);
    let response = match worker.check_response(response) {
        Err(ExecError::TimedOut) => return Err(end_after_timeout(run, worker, output)),
        response => response?,
    };
    run.times.output_upload_start = run.now();
    let _span = job.attempt.enter_stage_span(OUTPUTS_STAGE);
    let result = store_outputs(run, worker.slot()?, response, output)?;
    run.times.output_upload_completed = run.now();
    let process = &worker.process;
    run.usage.resource_limits = process.cgroup.as_ref().map(SlotCgroup::limits).unwrap_or_default();
    record_worker(run, pool.record_success(process));
    Ok(result)
}

/// Marks the result as one of a worker. This decides who gets it.
fn record_worker(run: &mut ActionRun<'_>, actions_before: u64) {
    let private_to = run.attempt().action.private_owner().unwrap_or_default().to_owned();
    run.usage.persistent_worker = Some(ActionWorker { actions_before, private_to });
}

/// Sends the request and waits for the response. After a kill for lack of memory the response is
/// void, and the run in the action's own sandbox shows which limit is to blame.
fn run_and_measure(
    run: &mut ActionRun<'_>,
    slot: &ProcessSlot,
    arguments: Vec<String>,
    limits: WaitLimits<'_>,
) -> Result<WorkResponse, RequestError> {
    let (process, machine_kills) = (&slot.process, &run.context.oom_kills);
    let kills_before = process.has_lost_process().is_none().then(|| machine_kills.refresh());
    let response = slot.run_action(arguments, limits);
    run.times.execution_completed = run.now();
    let may_have_lost_process = process
        .has_lost_process()
        .unwrap_or_else(|| kills_before.is_some_and(|before| machine_kills.refresh() > before));
    if may_have_lost_process && !matches!(response, Err(RequestError::Cancelled { .. })) {
        return Err(RequestError::Broken("a process was killed for lack of memory".to_owned()));
    }
    if response.is_ok() && process.child.space_so_far() != Some(SpaceReport::default()) {
        let why = "it may have lacked space, or seen an interrupted fallocate";
        return Err(RequestError::Broken(why.to_owned()));
    }
    // A multiplex worker's memory belongs to all of its actions.
    let sharers = process.slots_created.load(Ordering::Relaxed).max(1);
    let memory = MemorySample::take(process.child.as_fd(), process.cgroup.as_ref());
    process.memory_bytes.store(memory.bytes(), Ordering::Relaxed);
    run.usage.peak_bytes = memory.bytes() / sharers;
    response
}

/// Keeps the outputs so far and the end of the killed worker's stderr, which may show why it hung.
fn end_after_timeout(
    run: &mut ActionRun<'_>,
    worker: &BorrowedWorker,
    output: &OutputFiles,
) -> ExecError {
    let process = &worker.process;
    // The stderr of a multiplex worker may be that of other actions, but of the same caller.
    let response = WorkResponse { output: process.stderr_tail(), ..WorkResponse::default() };
    let slot = worker.slot.as_ref();
    let stored = slot.map(|slot| store_outputs(run, slot, response, output));
    // Without the outputs the action has timed out all the same.
    let result = stored.and_then(Result::ok).unwrap_or_default();
    run.result = ActionResult { exit_code: KILLED_EXIT_CODE, ..result };
    record_worker(run, process.actions_done.load(Ordering::Relaxed));
    run.note_timeout();
    ExecError::TimedOut
}

/// Stores the declared outputs, and what the worker says of the action as its stderr.
fn store_outputs(
    run: &ActionRun<'_>,
    slot: &ProcessSlot,
    response: WorkResponse,
    output: &OutputFiles,
) -> Result<ActionResult, ExecError> {
    let (action, context) = (&run.attempt().action, run.context);
    let (mut result, root, trash) =
        (ActionResult::default(), slot.workdir.root(), &slot.process.trash);
    let store = run.job.attempt.action.blobs.local();
    let mut collector =
        OutputCollector::new(&store, &context.limits, (root, &trash.roots_dir), &run.job.cancel);
    collector.function = action.digest.function();
    collector.may_adopt = false;
    collector.collect(action, &mut result)?;
    if !collector.left_out.is_empty() {
        // Reported where the action runs by itself.
        return Err(ExecError::InvalidOutput(collector.left_out.to_string()));
    }
    let mut stderr = response.output.into_bytes();
    let bytes_max = context.limits.stream_bytes_max;
    if let Some(note) = truncation_note(stderr.len() as u64, bytes_max) {
        stderr.truncate(usize::try_from(bytes_max).unwrap_or(usize::MAX));
        stderr.extend_from_slice(note.as_bytes());
    }
    let stderr = Bytes::from(stderr);
    if !stderr.is_empty() {
        result.stderr_digest = Some(digest_message(&collector.store_bytes(stderr.clone())?));
    }
    collector.flush()?;
    // For clients that read the output live. The result has it even if this fails.
    let _ = (&output.stderr).write_all(&stderr);
    Ok(result)
}

fn borrow_worker(
    run: &ActionRun<'_>,
    pool: &Arc<PersistentWorkerPool>,
    action: &WorkerAction,
) -> Result<BorrowedWorker, ExecError> {
    let context = run.context;
    let is_multiplex = action.requested.supports_multiplex;
    match pool.claim(&action.key, is_multiplex, context.files_generation()) {
        WorkerClaim::FreeSlot(slot) => {
            Ok(BorrowedWorker::new(pool, slot.process.clone(), Some(slot)))
        }
        WorkerClaim::SharedProcess(process) => {
            let mut worker = BorrowedWorker::new(pool, process.clone(), None);
            worker.slot = Some(add_process_slot(process)?);
            Ok(worker)
        }
        WorkerClaim::AllBusy => {
            Err(ExecError::NoWorker("all persistent workers are busy".to_owned()))
        }
        WorkerClaim::Suspended => {
            Err(ExecError::NoWorker("its previous workers failed on their first action".to_owned()))
        }
        WorkerClaim::NewProcess(number) => {
            let root = Trash::next_name("persistent");
            let started = start_process(run, action, (number, &root));
            if started.is_err() {
                context.remover.remove(&context.roots_dir, &root);
            }
            let (process, workdir) = started?;
            pool.add_process(process.clone());
            let mut worker = BorrowedWorker::new(pool, process.clone(), None);
            worker.slot = Some(match is_multiplex {
                true => add_process_slot(process)?,
                false => ProcessSlot { workdir, directory: String::new(), process },
            });
            Ok(worker)
        }
    }
}

/// Adds a working directory to a worker that runs several actions at once.
fn add_process_slot(process: Arc<WorkerProcess>) -> Result<ProcessSlot, ExecError> {
    let number = process.slots_created.fetch_add(1, Ordering::Relaxed);
    let directory = format!("{SLOTS_DIR}/{number}");
    let parent = open_without_symlinks(&process.root, SLOTS_DIR)?;
    let workdir = Workdir::create(&parent, &number.to_string(), process.owner)?;
    Ok(ProcessSlot { workdir, directory, process })
}

/// Starts a worker, in a root that holds the files which it is made of.
fn start_process(
    run: &ActionRun<'_>,
    action: &WorkerAction,
    (number, root_name): (SlotNumber, &str),
) -> Result<(Arc<WorkerProcess>, Workdir), ExecError> {
    let (context, prepared) = (run.context, &run.attempt().action);
    let root = context.roots_dir.join(root_name);
    let owner = context.sandbox_config.user(number.number);
    let roots = open_directory(CWD, &*context.roots_dir)?;
    let mut workdir = Workdir::create(&roots, root_name, owner)?;
    let files = match action.requested.supports_multiplex {
        true => action.files.tools.with_parents(SLOTS_DIR),
        false => action.files.manifest.clone(),
    };
    workdir.update_to(files, &context.store, &context.trash, 0)?;
    let mut spec = context.sandbox_spec(&root, prepared, owner);
    spec.arguments.clone_from(&action.program);
    spec.environment = worker_environment(prepared).cloned().collect();
    let stderr = context.create_output_file(owner)?;
    let (child_stdin, stdin) = io::pipe()?;
    let (stdout, child_stdout) = io::pipe()?;
    // The concurrent actions of a multiplex worker share its limit, but each has a reservation.
    if !action.requested.supports_multiplex || prepared.resource_limits.cpu_millis > 0 {
        spec.cpus.clone_from(&context.take_cpus(prepared).numbers);
    }
    let mut cgroup = None;
    let create = |cgroups: &NodeCgroups| cgroups.create_slot(number.number);
    let has_cgroup = context.sandboxes.prepare_cgroup(&mut cgroup, prepared, create)?.is_some();
    let cgroup = cgroup.filter(|_| has_cgroup);
    let options = LaunchOptions {
        stdin: Some(child_stdin.as_fd()),
        cgroup: cgroup.as_ref(),
        ..LaunchOptions::default()
    };
    let streams = [child_stdout.as_fd(), stderr.as_fd()];
    let child = context.sandboxes.spawner.spawn(&spec, streams, options);
    let child = child.map_err(|error| ExecError::WorkerFailed(error.to_string()))?;
    let watch = context.disk_watch.watch(&root, (owner, workdir.totals()), &child)?;
    // These copies would keep the pipes open after the worker's end.
    drop((child_stdin, child_stdout));
    let process = WorkerProcess {
        key: action.key,
        program: action.program.first().cloned().unwrap_or_default(),
        generation: context.files_generation(),
        requested: action.requested.clone(),
        pipe: WorkerPipe::new(action.requested.protocol, context.clock, stdin, stdout)?,
        child,
        stderr,
        actions_done: AtomicU64::new(0),
        has_failed: AtomicBool::new(false),
        last_request: AtomicI32::new(0),
        slots_created: AtomicU64::new(0),
        memory_bytes: AtomicU64::new(0),
        updates: AtomicU32::new(0),
        trash: context.trash.clone(),
        root_name: root_name.to_owned(),
        root: workdir.root().try_clone()?,
        owner,
        cgroup,
        cpus: spec.cpus,
        disk_watch: watch,
        _number: number,
    };
    Ok((Arc::new(process), workdir))
}
