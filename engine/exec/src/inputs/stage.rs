//! Stages the inputs of one action.
//!
//! 1. Read the input root's messages, except those that the input cache has.
//! 2. Copy a small root into a plain directory: an overlay would cost more. Also copy the root of
//!    an action that is known to need a plain directory.
//! 3. For any other root, let the input cache plan which cached directories it can use.
//! 4. Write the rest into the action's diff layer, and mount the overlay.
//! 5. If the run is sampled, watch which inputs it opens.

use crate::{
    ExecError,
    action::prepare::PreparedAction,
    inputs::{
        counts::ActionInputCounts,
        directory_plan::DirectoryPlan,
        exec_root::{ExecRoot, OverlayInputs},
        image_writer::ImageWriter,
        input_cache::{InputCache, OverlayPlan},
        tree::Tree,
        tree_reader::{fetch_files, read_input_root},
        tree_writer::{INPUT_TIME, TreeWriter},
    },
    run::context::{WorkerContext, WorkerSlot},
};
use rustix::fd::AsFd;
use sandbox::LayerMedium;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Roots up to this size are copied: an overlay costs as much as a dozen copied files.
const SMALL_ROOT_ENTRIES_MAX: u64 = 12;
const SMALL_ROOT_BYTES_MAX: u64 = 256 << 10;

/// Whether an action may get an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Staging {
    Fastest,
    Copies,
}

/// The staging of one action.
pub(crate) struct InputStager<'a> {
    pub(crate) context: &'a WorkerContext,
    pub(crate) slot: &'a mut WorkerSlot,
    pub(crate) action: &'a PreparedAction,
    pub(crate) counts: &'a mut ActionInputCounts,
}

impl InputStager<'_> {
    /// Creates the slot's exec root with the action's inputs.
    ///
    /// # Errors
    /// `MissingBlobs` with everything that is missing, `Invalid`, `TooLarge`; `Store` or `Disk` if
    /// the disk fails or is full.
    pub(crate) fn stage(mut self, staging: Staging) -> Result<ExecRoot, ExecError> {
        let (context, action) = (self.context, self.action);
        let input_cache = context.input_cache.as_deref();
        let tree = read_input_root(action, &context.limits, input_cache)?;
        let is_small =
            tree.size.entries <= SMALL_ROOT_ENTRIES_MAX && tree.size.bytes <= SMALL_ROOT_BYTES_MAX;
        let may_mount = staging == Staging::Fastest && !is_small && !self.needs_copies();
        let staged = match input_cache.filter(|_| may_mount) {
            Some(input_cache) => self.mount(input_cache, &tree),
            None => self.copy(&tree),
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
                let (sampler, directory) = (context.input_sampler.as_ref(), root.directory.as_fd());
                root.sample = sampler.and_then(|sampler| sampler.start(action, &tree, directory));
                Ok(root)
            }
        }
    }

    /// An action that may mount could use its root as a layer of another overlay, which the kernel
    /// refuses for an overlay.
    fn needs_copies(&self) -> bool {
        let (context, action) = (self.context, self.action);
        action.writable_inputs
            || action.sandbox.mode.namespaces
            || context.diverged_commands.contains(action, context.clock.now())
    }

    fn copy(&mut self, tree: &Arc<Tree>) -> Result<ExecRoot, ExecError> {
        let root = ExecRoot::open(self.context.create_root(self.slot)?)?;
        let writer = TreeWriter {
            blobs: &self.action.blobs,
            known_files: &self.action.prefetched_root.files,
            owner: self.context.slot_owner(self.slot.number).host_user(),
            pins: None,
            counts: self.counts,
        };
        writer.fill(root.directory.as_fd(), &DirectoryPlan::whole(tree))?;
        Ok(root)
    }

    fn mount(&mut self, input_cache: &InputCache, tree: &Arc<Tree>) -> Result<ExecRoot, ExecError> {
        let (context, blobs) = (self.context, &self.action.blobs);
        let spawner = &context.sandboxes.spawner;
        let failed = |error| ExecError::WorkerFailed(format!("mounting inputs: {error}"));
        let service = input_cache.overlay_service(spawner).map_err(failed)?;
        let OverlayPlan { diff, layers, trees } =
            input_cache.plan(&service, tree, blobs, self.counts)?;
        let owner = context.slot_owner(self.slot.number).host_user();
        let has_erofs = context.sandboxes.overlays.is_some_and(|overlays| overlays.erofs);
        let mut mounter = match self.slot.mounter.take() {
            Some((of, mounter)) if of.as_ptr() == Arc::as_ptr(&service) => mounter,
            _ => service.add_mounter(spawner, owner, has_erofs).map_err(failed)?,
        };
        context.discard_prepared_root(self.slot);
        let (name, mut pins) = (self.slot.root_name(), input_cache.new_pins());
        let counts = &mut *self.counts;
        let mount = match pins.as_mut() {
            // An image is encoded in memory.
            Some(pins) if has_erofs && layers.diff == LayerMedium::Memory => {
                let time = Duration::from_secs(INPUT_TIME.tv_sec.cast_unsigned());
                mounter.mount_on_image(&name, time, |image| {
                    ImageWriter { image, pins, counts }.encode(&diff, blobs)
                })?
            }
            pins => {
                let writer = TreeWriter { blobs, known_files: &[], owner, pins, counts };
                mounter.mount(&name, layers, |layer| writer.fill_layer(layer, &diff))?
            }
        };
        self.slot.mounter = Some((Arc::downgrade(&service), mounter));
        let inputs = OverlayInputs { _trees: trees, _pins: pins };
        ExecRoot::with_overlay(mount, tree.clone(), inputs)
    }
}
