//! Stages the inputs of one action.
//!
//! 1. Read the input root's messages, except those that the input cache has.
//! 2. Copy a small root into a plain directory: an overlay would cost more. Also copy the root of
//!    an action that is known to need a plain directory.
//! 3. For any other root, let the input cache plan which cached directories it can use.
//! 4. Write the rest into the action's diff layer, and mount the overlay.
//!    Inputs that the action is known to change are left out, and then copied into the overlay.
//! 5. If the run is sampled, watch which inputs it opens.

use crate::{
    ExecError,
    action::prepare::PreparedAction,
    inputs::{
        counts::ActionInputCounts,
        directories::open_directory,
        directory_plan::DirectoryPlan,
        exec_root::{ExecRoot, OverlayInputs},
        image_writer::ImageWriter,
        input_cache::{InputCache, OverlayPlan},
        staging_choice::Staging,
        tree::Tree,
        tree_reader::{fetch_files, read_input_root},
        tree_writer::{INPUT_TIME, TreeWriter},
    },
    run::context::{WorkerContext, WorkerSlot},
};
use rustix::fd::AsFd;
use sandbox::{LayerMedium, LowerLayers};
use std::{
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Roots up to this size are copied: an overlay costs as much as a dozen copied files.
const SMALL_ROOT_ENTRIES_MAX: u64 = 12;
const SMALL_ROOT_BYTES_MAX: u64 = 256 << 10;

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
    pub(crate) fn stage(mut self, staging: &Staging) -> Result<ExecRoot, ExecError> {
        let (context, action) = (self.context, self.action);
        let input_cache = context.disks.input_cache.as_ref();
        let tree = read_input_root(action, &context.limits, input_cache)?;
        let is_small =
            tree.size.entries <= SMALL_ROOT_ENTRIES_MAX && tree.size.bytes <= SMALL_ROOT_BYTES_MAX;
        let staged = match (input_cache, staging) {
            (Some(input_cache), Staging::Overlay(copied)) if !is_small => {
                self.mount_with_copies(input_cache, &tree, copied)
            }
            _ => self.copy(&tree),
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

    fn copy(&mut self, tree: &Arc<Tree>) -> Result<ExecRoot, ExecError> {
        let mut root = ExecRoot::open(self.context.create_root(self.slot)?)?;
        if self.action.sandbox.mode.containers {
            root.make_room_for_containers(self.context.slot_owner(self.slot.number))?;
        }
        self.copy_into(&mut root, Path::new(""), &DirectoryPlan::whole(tree))?;
        Ok(root)
    }

    /// Writes a plan into the directory at `path` of the action's root.
    fn copy_into(
        &mut self,
        root: &mut ExecRoot,
        path: &Path,
        plan: &DirectoryPlan<'_>,
    ) -> Result<(), ExecError> {
        let before = self.counts.copied;
        let writer = TreeWriter {
            blobs: &self.action.blobs,
            known_files: &self.action.prefetched_root.files,
            owner: self.context.slot_owner(self.slot.number).host_user(),
            pins: None,
            counts: self.counts,
        };
        let below =
            path.iter().next().map(|_| open_directory(&root.directory, path)).transpose()?;
        writer.fill(below.as_ref().unwrap_or(&root.directory).as_fd(), plan)?;
        root.copied.count += self.counts.copied.count - before.count;
        root.copied.bytes += self.counts.copied.bytes - before.bytes;
        Ok(())
    }

    /// The overlay takes the inputs at the paths `copied` for files of the action's own.
    fn mount_with_copies(
        &mut self,
        input_cache: &InputCache,
        tree: &Arc<Tree>,
        copied: &[PathBuf],
    ) -> Result<ExecRoot, ExecError> {
        let shared =
            copied.iter().fold(tree.clone(), |tree, path| tree.without(path).unwrap_or(tree));
        let mut root = self.mount(input_cache, &shared)?;
        for (parent, name) in copied.iter().filter_map(|path| path.parent().zip(path.file_name())) {
            let Some(directory) = Tree::directory_at(tree, parent) else { continue };
            let Some(entry) = directory.entry(name.as_bytes()) else { continue };
            let mut plan = DirectoryPlan::new(directory, LowerLayers::Merged, false);
            plan.add_whole(entry);
            self.copy_into(&mut root, parent, &plan)?;
        }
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
            _ => service
                .add_mounter(spawner, owner, has_erofs, context.disk_index)
                .map_err(failed)?,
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
