//! Warm state: the home and temporary directories that actions with `recycle-runner` pass on. A
//! state is a tree in the CAS, so it is staged, replicated and evicted like any other.
//!
//! 1. Find the state that the same command has left, or else the shared one of its platform.
//! 2. Choose a time for the inputs that no other run has. Tools take a file with the same name,
//!    size and time for unchanged. One time for all inputs keeps `make` from regenerating.
//! 3. Stage the state beside the inputs, with an earlier time than theirs, and run the command.
//! 4. If the run has succeeded and changed the state, and its caller may store results, save it.
//!    What other callers leave is discarded, so their results can be shared. So is the state of a
//!    run that has given a file a time that a later run may give to another.
//!
//! After any error here, the action runs cold, or saves nothing.

use crate::{
    inputs::{
        directories::open_directory,
        exec_root::ExecRoot,
        tree::Tree,
        tree_reader::{fetch_files, read_tree},
        tree_writer::InputTime,
    },
    outputs::collector::{OutputCollector, OutputLocation},
    run::{
        bytecode_check::BytecodeCheck,
        context::WorkerContext,
        go_cache::expire_test_results,
        leftover_scan::{LeftoverScan, Leftovers},
        python_bytecode::{Bytecode, interpreter_digests},
        slot::WorkerSlot,
    },
};
use action::{
    ExecError, PreparedAction,
    output_spec::{OutputKind, OutputPath},
    prepare::parse_digest,
};
use base::{clock::unix_ms, digest::Digest};
use futures_lite::future::block_on;
use prost::Message;
use proto::{
    any::{any, of_any},
    node::{WarmStart, WarmState},
    reapi::{ActionResult, ExecutedActionMetadata, command::OutputDirectoryFormat},
};
use rustix::fs::CWD;
use sandbox::{KEPT_DIRECTORIES, KEPT_SCRATCH, TimeReport};
use scheduler::WorkerJob;
use std::{sync::Arc, thread, time::Duration};

/// 1990-01-01. Each save adds a second, so a rewritten file never has the time of its predecessor.
const STATE_TIME_FIRST: i64 = 631_152_000;
/// The limits of one state. It also takes at most this fraction of its disk's store.
const ENTRIES_MAX: u64 = 50_000;
const BYTES_MAX: u64 = 2 << 30;
const STORE_DIVISOR: u64 = 32;
/// Inputs get one of the seconds in about 17 years after the usual time.
const INPUT_TIME_BITS: u32 = 29;
/// Every new command stages the shared state, so beyond this size only a long run adds to it.
const SHARED_ENTRIES_MAX: u64 = 8192;
const LONG_RUN_MIN: Duration = Duration::from_secs(10);
/// A run may remove this much from the shared state. Go removes all old files that it has not used.
const SHARED_LOSS_BYTES_MAX: u64 = 1 << 20;
/// File times lag behind the clock by up to a tick of the kernel.
const TICK_MS: i64 = 20;
/// A longer wait for the next second means that the clocks of two nodes differ.
const WAIT_MS_MAX: u64 = 2000;

/// The state that a run starts from.
struct FoundState {
    key: Digest,
    tree: Arc<Tree>,
    facts: WarmState,
}

/// A run whose scratch directories are staged.
pub(crate) struct WarmRun {
    command_key: Digest,
    shared_key: Digest,
    interpreter_key: Digest,
    action: Digest,
    pub(crate) may_save: bool,
    pub(crate) inputs: Arc<Tree>,
    /// `None` if the directories are empty.
    found: Option<FoundState>,
}

/// A state whose blobs are in the store.
pub(crate) struct CollectedState {
    record: ActionResult,
    facts: WarmState,
    /// Those of the state that its run started from.
    predecessor: Option<WarmState>,
    is_for_all: bool,
}

impl WarmRun {
    /// Step 1. `None` if the action gets an ordinary sandbox.
    pub(crate) fn look_up(context: &WorkerContext, action: &PreparedAction) -> Option<Self> {
        let cache = action.blobs.action_cache();
        let epoch = action.recycles_runner.then(|| cache.warm_state_epoch())??;
        let inputs = context.input_reader().read(action).ok()?;
        let interpreters = interpreter_digests(&inputs);
        let command = [&action.command_digest.hash()[..], &interpreters].concat();
        let [command_key, shared_key, interpreter_key] =
            [&command[..], &[], &interpreters].map(|part| state_key(action, epoch, part));
        let may_save = action.worker_owner.as_ref().is_some_and(|owner| !owner.is_private);
        let own = get_record(action, command_key);
        let is_suspended =
            own.as_ref().is_some_and(|(record, _)| record.output_directories.is_empty());
        let shared = || read_state(context, action, shared_key, get_record(action, shared_key)?);
        let own = own.and_then(|own| read_state(context, action, command_key, own));
        let found = if is_suspended { None } else { own.or_else(shared) };
        if !may_save && found.is_none() {
            return None;
        }
        let action = action.digest;
        Some(Self { command_key, shared_key, interpreter_key, action, may_save, inputs, found })
    }

    /// The same run without its state.
    pub(crate) fn cold(&self) -> Option<Self> {
        self.may_save.then(|| Self { inputs: self.inputs.clone(), found: None, ..*self })
    }

    /// The same run without saving, from the state that its first try has left, if any.
    pub(crate) fn again(
        self,
        context: &WorkerContext,
        action: &PreparedAction,
        left: Option<&CollectedState>,
    ) -> Self {
        let stored = left.map(|left| (left.record.clone(), left.facts));
        let found = stored.and_then(|it| read_state(context, action, self.command_key, it));
        Self { may_save: false, found: found.or(self.found), ..self }
    }

    pub(crate) fn state(&self) -> Option<&Arc<Tree>> {
        self.found.as_ref().map(|found| &found.tree)
    }

    /// How many runs have made its state; 0 without one.
    pub(crate) fn saves(&self) -> u32 {
        self.found.as_ref().map_or(0, |found| found.facts.saves)
    }

    /// Step 2. With a counter, an archive of another action's inputs could have the same time.
    pub(crate) fn input_time(&self) -> InputTime {
        let hash = Digest::of(&[self.action.hash(), &self.saves().to_le_bytes()[..]].concat());
        InputTime(InputTime::DEFAULT.0 + 1 + (hash.hash_prefix() >> (64 - INPUT_TIME_BITS)) as i64)
    }

    pub(crate) fn state_time(&self) -> InputTime {
        InputTime(STATE_TIME_FIRST + i64::from(self.saves()))
    }

    /// Fails if a later run may give another file a time that this run has set.
    fn check_times(&self, times: &TimeReport) -> Result<(), ExecError> {
        let own = [self.input_time().0, self.state_time().0];
        let why = if times.set_times.is_some_and(|set| own.iter().all(|it| set != (*it, *it))) {
            "it has given a file a fixed time, as tar does"
        } else if times.has_unseen_call {
            "the sandbox could not check the times of its files"
        } else {
            return Ok(());
        };
        Err(ExecError::InvalidOutput(why.to_owned()))
    }

    /// Ends the use of the state that this run started from.
    pub(crate) fn drop_state(&self, action: &PreparedAction) {
        if let Some(found) = &self.found {
            put_record(action, found.key, &ActionResult::default());
        }
    }

    /// After a timeout. No second run tells the cause, and the next must not repeat it. Any edit
    /// may hang, so a caller who saves no state makes only this command cold, until the next save.
    pub(crate) fn drop_after_timeout(&self, action: &PreparedAction) {
        if self.found.is_none() {
            return;
        }
        tracing::info!(action = %action.digest, "dropping a warm state after a timeout");
        if self.may_save {
            for key in [self.command_key, self.shared_key] {
                put_record(action, key, &ActionResult::default());
            }
        } else {
            put_record(action, self.command_key, &record_of(&WarmState::default()));
        }
    }

    /// Stores the files of the new state, if there is one. No process may be alive. The error says
    /// why the state is not saved.
    pub(crate) fn collect(
        &self,
        context: &WorkerContext,
        job: &WorkerJob,
        slot: &mut WorkerSlot,
        root: &ExecRoot,
        (times, run_time): (&TimeReport, Duration),
        report: &mut WarmStart,
    ) -> Result<Option<CollectedState>, ExecError> {
        let (action, parent) = (&*job.attempt.action, open_directory(CWD, &root.own_files)?);
        let ended_ms = unix_ms(context.clock.wall_time());
        let scratch = open_directory(&parent, KEPT_SCRATCH)?;
        let scan = LeftoverScan { state_time: self.state_time(), entries_max: ENTRIES_MAX };
        let state = scan.run(&scratch)?;
        // Neither count includes the root. A new state has the three directories.
        let staged = self.state().map_or(KEPT_DIRECTORIES.len() as u64, |it| it.size.entries - 1);
        if !state.has_new_file && state.entries == staged {
            return Ok(None);
        }
        self.check_size(context, action, &state)?;
        self.check_times(times)?;
        if !state.new_bytecode.is_empty() {
            let bytecode = Bytecode::new(action, &scratch, &root.directory);
            state.new_bytecode.iter().try_for_each(|path| bytecode.unbind(path))?;
            let changes = root.python_sources.changes(&root.directory);
            let mut files =
                Vec::from_iter(state.new_bytecode.iter().filter_map(|path| bytecode.parse(path)));
            let count = files.len();
            files.retain(|file| !changes.affect(&file.source));
            let (bytecode, interpreter_key) = (&bytecode, self.interpreter_key);
            let mut check = BytecodeCheck { context, job, slot, bytecode, interpreter_key, report };
            let kept = check.bind_confirmed(files, &state.python_libraries)?;
            report.modules_not_kept = (count - kept) as u32;
        }
        state.new_go_caches.iter().try_for_each(|path| expire_test_results(&scratch, path))?;
        let (store, directories) = (action.blobs.local(), (&parent, &*context.roots_dir));
        let mut collector = OutputCollector::new(&store, &context.limits, directories, &job.cancel);
        collector.function = action.digest.function();
        collector.may_adopt = context.may_adopt_files_of(action);
        let facts = WarmState { saves: self.saves() + 1, ended_ms, bytes: state.bytes };
        Ok(Some(CollectedState {
            record: store_state(&mut collector, &facts)?,
            facts,
            predecessor: self.found.as_ref().map(|found| found.facts),
            // Python does not note the options with which it has compiled a module.
            is_for_all: !state.has_bytecode
                && (state.entries <= SHARED_ENTRIES_MAX || run_time >= LONG_RUN_MIN),
        }))
    }

    fn check_size(
        &self,
        context: &WorkerContext,
        action: &PreparedAction,
        state: &Leftovers,
    ) -> Result<(), ExecError> {
        let bytes_max = BYTES_MAX.min(context.disk().limit() / STORE_DIVISOR);
        let exceeds = |entries: u64, bytes: u64| entries > ENTRIES_MAX || bytes > bytes_max;
        if !exceeds(state.entries, state.bytes) {
            return Ok(());
        }
        // Otherwise a nearly full state would keep all its successors from being saved.
        if self.state().is_some_and(|start| exceeds(2 * start.size.entries, 2 * start.size.bytes)) {
            self.drop_state(action);
        }
        Err(ExecError::TooLarge(format!("it exceeds {ENTRIES_MAX} entries or {bytes_max} bytes")))
    }

    /// Step 4. The shared state is replaced by its own successor, or by a larger one.
    pub(crate) fn save(&self, action: &PreparedAction, state: &CollectedState) {
        put_record(action, self.command_key, &state.record);
        let replaces = |(_, shared): (ActionResult, WarmState)| {
            let is_successor = state.predecessor == Some(shared);
            shared.bytes <= state.facts.bytes + if is_successor { SHARED_LOSS_BYTES_MAX } else { 0 }
        };
        if state.is_for_all && get_record(action, self.shared_key).is_none_or(replaces) {
            put_record(action, self.shared_key, &state.record);
        }
    }
}

/// `command` is empty for the shared state. The key has the digest function of the state's blobs.
fn state_key(action: &PreparedAction, epoch: u64, command: &[u8]) -> Digest {
    let image = action.image.as_ref().map_or("", |image| &image.digest);
    let place = format!("{epoch} {:?}", [&action.instance, image, &action.working_directory]);
    let platform = action.platform.encode_length_delimited_to_vec();
    action.digest.function().digest(&[place.as_bytes(), &platform, command].concat())
}

fn get_record(action: &PreparedAction, key: Digest) -> Option<(ActionResult, WarmState)> {
    let record = block_on(action.blobs.action_cache().get_warm_state(key)).ok()??;
    let facts = record.execution_metadata.as_ref()?.auxiliary_metadata.iter().find_map(of_any)?;
    Some((record, facts))
}

fn put_record(action: &PreparedAction, key: Digest, record: &ActionResult) {
    if let Err(error) = block_on(action.blobs.action_cache().put_warm_state(key, record)) {
        tracing::warn!(action = %action.digest, %error, "can't replace a warm state");
    }
}

/// A state whose files are on this node.
fn read_state(
    context: &WorkerContext,
    action: &PreparedAction,
    key: Digest,
    (record, facts): (ActionResult, WarmState),
) -> Option<FoundState> {
    let root = record.output_directories.first()?.root_directory_digest.as_ref();
    let root = parse_digest(key.function(), root, "").ok()?;
    let tree = read_tree(action, root, &context.limits, context.input_cache.as_ref()).ok()?;
    fetch_files(&tree, &action.blobs).ok().filter(Vec::is_empty)?;
    // A file that the action writes must not get a second that the state has seen.
    let next_second = (facts.ended_ms / 1000 + 1) * 1000 + TICK_MS;
    let wait = u64::try_from(next_second - unix_ms(context.clock.wall_time())).unwrap_or(0);
    thread::sleep((wait <= WAIT_MS_MAX).then(|| Duration::from_millis(wait))?);
    Some(FoundState { key, tree, facts })
}

/// Stores the blobs of a state, and returns its record.
fn store_state(
    collector: &mut OutputCollector<'_>,
    facts: &WarmState,
) -> Result<ActionResult, ExecError> {
    let path = KEPT_SCRATCH.to_owned();
    let output = OutputPath { location: path.clone(), path, kind: OutputKind::Directory };
    let location = OutputLocation { parent: collector.root, name: KEPT_SCRATCH, output: &output };
    let tree = collector.collect_directory(&location, OutputDirectoryFormat::TreeAndDirectory)?;
    collector.flush()?;
    Ok(ActionResult { output_directories: vec![tree], ..record_of(facts) })
}

/// A record without blobs.
fn record_of(facts: &WarmState) -> ActionResult {
    let auxiliary_metadata = vec![any(facts)];
    let metadata = ExecutedActionMetadata { auxiliary_metadata, ..Default::default() };
    ActionResult { execution_metadata: Some(metadata), ..ActionResult::default() }
}
