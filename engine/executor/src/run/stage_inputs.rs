//! Stages the inputs of one action.
//!
//! 1. Read the input root's messages, except those that the input cache has, and fetch the files
//!    that only other machines have.
//! 2. Copy a small root into a plain directory: sharing would cost more.
//! 3. If the action may have an overlay, let the input cache plan which cached directories it can
//!    use. Write the rest into the diff layer, and mount the overlay. An overlay can't rename or
//!    link a lower entry with a long path, so those are copied into the upper layer.
//! 4. Otherwise assemble a plain directory from the pool, or else from new copies.
//! 5. If the run is observed or sampled, watch which inputs it uses. Observing needs an overlay,
//!    however small the root is.
//!
//! With warm state, the inputs and the state are two plain directories, each with its own time.

use crate::{
    inputs::{
        blob_pins::BlobPins,
        counts::ActionInputCounts,
        directories::{create_directory, open_directory},
        directory_plan::DirectoryPlan,
        exec_root::{ExecRoot, NESTED_ROOT, OverlayInputs},
        footprint::Footprint,
        input_cache::{InputCache, OverlayPlan, pool::InputPool},
        staging_choice::{InputSharing, Staging},
        tree::{BYTES_PER_WEIGHT, Tree},
        tree_reader::{fetch_files, prefetch_files, read_input_root},
        tree_writer::{InputTime, TreeWriter},
    },
    reuse::Candidate,
    run::{
        context::WorkerContext, python_bytecode::Bytecode, slot::WorkerSlot, warm_state::WarmRun,
    },
};
use action::{ExecError, PreparedAction};
use rustix::{
    fd::AsFd,
    fs::{AtFlags, Mode},
};
use sandbox::{KEPT_DIRECTORIES, KEPT_SCRATCH, OverlayMounter, OverlaySupport};
use std::sync::{Arc, atomic::Ordering};

/// Roots up to this size are copied: an overlay costs as much as a dozen copied files.
const SMALL_ROOT_ENTRIES_MAX: u64 = 12;
const SMALL_ROOT_BYTES_MAX: u64 = 256 << 10;
/// Without large files, a root up to this size gets pooled copies. Checking those costs about as
/// much as a mount, and linking or changing them costs much less than on an overlay.
const LIGHT_ROOT_ENTRIES_MAX: u64 = 1024;
/// If the inputs with long paths weigh more, pooled copies of the whole root are faster than
/// copying those for each action.
const LONG_PATHS_WEIGHT_MAX: u64 = 1024;

/// The staging of one action.
pub(crate) struct InputStager<'a> {
    pub(crate) context: &'a WorkerContext,
    pub(crate) slot: &'a mut WorkerSlot,
    pub(crate) action: &'a PreparedAction,
    pub(crate) counts: &'a mut ActionInputCounts,
    pub(crate) reuse: Option<&'a Candidate<'a>>,
    pub(crate) warm: Option<&'a WarmRun>,
}

impl InputStager<'_> {
    /// Creates the slot's exec root with the action's inputs.
    ///
    /// # Errors
    /// `MissingBlobs` with everything that is missing, `Invalid`, `TooLarge`; `Store` or `Disk` if
    /// the disk fails or is full.
    pub(crate) fn stage(mut self, staging: Staging) -> Result<ExecRoot, ExecError> {
        let (context, action) = (self.context, self.action);
        let input_cache = context.input_cache.as_ref();
        let tree = match (self.reuse, self.warm) {
            (Some(candidate), _) => candidate.tree.clone(),
            (None, Some(warm)) => warm.inputs.clone(),
            (None, None) => read_input_root(action, &context.limits, input_cache)?,
        };
        prefetch_files(&tree, &action.blobs);
        let observer = self.reuse.and_then(|candidate| candidate.observer(staging));
        self.counts.are_verified = tree.size.large_bytes == 0;
        let is_small =
            tree.size.entries <= SMALL_ROOT_ENTRIES_MAX && tree.size.bytes <= SMALL_ROOT_BYTES_MAX;
        let is_shared = observer.is_some() || !is_small && staging != Staging::NewCopies;
        let staged = match (self.warm, input_cache.filter(|_| is_shared)) {
            (Some(warm), _) => self.stage_with_state(&tree, warm, staging),
            (None, Some(cache)) => self.share(cache, &tree, staging, observer.is_some()),
            (None, None) => self.copy(&tree),
        };
        let (counters, counts) = (&context.input_counters, &self.counts);
        let files = counts.linked.count + counts.copied.count;
        counters.linked_files.fetch_add(files, Ordering::Relaxed);
        counters.mounted_directories.fetch_add(counts.mounted_directories, Ordering::Relaxed);
        counters.reused_directories.fetch_add(counts.reused_directories, Ordering::Relaxed);
        match staged {
            Err(ExecError::MissingBlobs(first)) => {
                let all = fetch_files(&tree, &action.blobs)?;
                Err(ExecError::MissingBlobs(if all.is_empty() { first } else { all }))
            }
            Err(error) => Err(error),
            Ok(mut root) => {
                if let Some(observer) = observer {
                    root.observe(observer);
                }
                // A warm tool may skip the inputs that it has read before.
                let is_sampled = root.observer.is_none() && self.warm.is_none();
                let sampler = context.input_sampler.as_ref().filter(|_| is_sampled);
                let directory = root.directory.as_fd();
                root.sample = sampler.and_then(|sampler| sampler.start(action, &tree, directory));
                Ok(root)
            }
        }
    }

    fn share(
        &mut self,
        input_cache: &InputCache,
        tree: &Arc<Tree>,
        staging: Staging,
        is_observed: bool,
    ) -> Result<ExecRoot, ExecError> {
        let is_light = tree.size.entries <= LIGHT_ROOT_ENTRIES_MAX && tree.size.large_bytes == 0;
        if let InputSharing::Overlays(support) = self.context.sandboxes.input_sharing
            && staging == Staging::Overlay
            && (is_observed || !is_light)
        {
            let upper = DirectoryPlan::long_paths(tree, support.path_bytes_max);
            let weight = upper.written.entries + upper.written.bytes / BYTES_PER_WEIGHT;
            if weight <= LONG_PATHS_WEIGHT_MAX {
                let plan = input_cache.plan(tree, &self.action.blobs, self.counts)?;
                return self.mount(input_cache, support, plan, &upper);
            }
        }
        let has_parts = tree.is_part() || tree.has_parts || tree.size.large_bytes > 0;
        match &input_cache.pool {
            Some(pool) if has_parts => self.assemble(pool, tree),
            _ => self.copy(tree),
        }
    }

    fn writer<'w>(&'w mut self, pins: Option<&'w mut BlobPins>) -> TreeWriter<'w> {
        TreeWriter {
            blobs: &self.action.blobs,
            known_files: &self.action.prefetched_root.files,
            owner: self.context.slot_owner(self.slot.number).host_user(),
            time: InputTime::DEFAULT,
            pins,
            counts: self.counts,
        }
    }

    fn copy(&mut self, tree: &Arc<Tree>) -> Result<ExecRoot, ExecError> {
        let mut root = ExecRoot::open(self.context.create_root(self.slot)?)?;
        if self.action.sandbox.mode.containers {
            if self.action.network
                && let Err(error) = sandbox::provide_tun_device(&root.directory)
            {
                tracing::warn!(%error, "containers can't get /dev/net/tun, which a network needs");
            }
            root.make_room_for_containers(self.context.slot_owner(self.slot.number))?;
        }
        self.writer(None).fill(root.directory.as_fd(), &DirectoryPlan::whole(tree))?;
        Ok(ExecRoot { copied: Footprint::of_copy(&tree.size), is_reusable: true, ..root })
    }

    fn assemble(&mut self, pool: &InputPool, tree: &Arc<Tree>) -> Result<ExecRoot, ExecError> {
        self.context.discard_prepared_root(self.slot);
        let name = self.slot.root_name();
        let owner = self.context.slot_owner(self.slot.number);
        let (time, blobs) = (InputTime::DEFAULT, &self.action.blobs);
        let pooled = Vec::from_iter(pool.assemble(&name, tree, owner, time, blobs, self.counts)?);
        let root = ExecRoot::open(self.context.roots_dir.join(name))?;
        Ok(ExecRoot { copied: Footprint::of_copy(&tree.size), pooled, ..root })
    }

    fn stage_with_state(
        &mut self,
        inputs: &Arc<Tree>,
        warm: &WarmRun,
        staging: Staging,
    ) -> Result<ExecRoot, ExecError> {
        let owner = self.context.slot_owner(self.slot.number);
        let pool = self.context.input_pool().filter(|_| staging != Staging::NewCopies);
        let mut root = ExecRoot::open(self.context.create_root(self.slot)?)?;
        if let Some(state) = warm.state() {
            let staged = self.add_tree(&mut root, KEPT_SCRATCH, state, warm.state_time(), pool);
            staged.map_err(|error| match error {
                // The client can't upload them.
                ExecError::MissingBlobs(_) => ExecError::WorkerFailed("warm state was lost".into()),
                other => other,
            })?;
            // The counts cover only the inputs. A damaged blob of the state matters all the same.
            *self.counts = ActionInputCounts { are_verified: false, ..Default::default() };
        } else {
            create_directory(&root.directory, KEPT_SCRATCH, owner)?;
        }
        let scratch = open_directory(&root.directory, KEPT_SCRATCH)?;
        for (name, target) in KEPT_DIRECTORIES {
            if warm.state().is_none() {
                create_directory(&scratch, name, owner)?;
            }
            if target.ends_with("/tmp") {
                rustix::fs::chmodat(&scratch, name, Mode::from_raw_mode(0o1777), AtFlags::empty())?;
            }
        }
        self.add_tree(&mut root, NESTED_ROOT, inputs, warm.input_time(), pool)?;
        root.directory = open_directory(&root.directory, NESTED_ROOT)?;
        if let Some(state) = warm.state() {
            let bytecode = Bytecode::new(self.action, &scratch, &root.directory);
            root.python_sources.compiled = bytecode.remove_outdated(state)?;
        }
        Ok(root)
    }

    /// Creates the directory `name` in `root`, with copies of a tree.
    fn add_tree(
        &mut self,
        root: &mut ExecRoot,
        name: &str,
        tree: &Arc<Tree>,
        time: InputTime,
        pool: Option<&InputPool>,
    ) -> Result<(), ExecError> {
        let owner = self.context.slot_owner(self.slot.number);
        root.copied = root.copied.plus(Footprint::of_copy(&tree.size));
        if let Some(pool) = pool {
            let (path, blobs) = (format!("{}/{name}", self.slot.root_name()), &self.action.blobs);
            root.pooled.extend(pool.assemble(&path, tree, owner, time, blobs, self.counts)?);
            return Ok(());
        }
        create_directory(&root.directory, name, owner)?;
        let directory = open_directory(&root.directory, name)?;
        TreeWriter { time, ..self.writer(None) }
            .fill(directory.as_fd(), &DirectoryPlan::whole(tree))
    }

    fn mount(
        &mut self,
        input_cache: &InputCache,
        support: OverlaySupport,
        OverlayPlan { diff, trees }: OverlayPlan<'_>,
        upper: &DirectoryPlan<'_>,
    ) -> Result<ExecRoot, ExecError> {
        let context = self.context;
        let owner = context.slot_owner(self.slot.number).host_user();
        let start = || {
            let directories = input_cache.overlay_directories();
            OverlayMounter::start(&context.sandboxes.spawner, directories, support, owner)
                .map_err(|error| ExecError::WorkerFailed(format!("mounting inputs: {error}")))
        };
        let mounter = self.slot.mounter.take().map_or_else(start, Ok)?;
        context.discard_prepared_root(self.slot);
        let write_queue = context.write_queue(self.slot.number)?;
        let mut pins = input_cache.new_pins();
        let overlay = mounter.mount(&self.slot.root_name(), |layers| {
            self.writer(Some(&mut pins)).fill(layers.diff, &diff)?;
            self.writer(None).fill(layers.upper, upper)
        })?;
        self.slot.mounter = Some(mounter);
        let inputs = OverlayInputs { trees, pins };
        let root = ExecRoot::with_overlay(overlay, diff.tree.clone(), inputs, &write_queue)?;
        Ok(ExecRoot { copied: Footprint::of_copy(&upper.written), ..root })
    }
}
