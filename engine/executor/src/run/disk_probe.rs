//! Tries whether actions can run on a disk, before the first one does.

use crate::{inputs::staging_choice::InputSharing, run::context::WorkerContext};
use action::ExecError;
use base::blob_error::BlobError;
use parking_lot::Mutex;
use sandbox::ProbeError;
use std::{error::Error, time::Duration};

/// How long actions prefer the other disks after a failed probe.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct DiskProbe {
    /// Locked during the probe.
    has_passed: Mutex<bool>,
    /// By the node's clock.
    avoided_until: Mutex<Duration>,
}

impl WorkerContext {
    pub(crate) fn has_failed_probe(&self) -> bool {
        self.clock.now() < *self.probe.avoided_until.lock()
    }

    /// The start of the node has tried the sandbox if this `is_only_disk`. May block.
    ///
    /// # Errors
    /// No action may run on this disk.
    pub(crate) fn probe_disk(&self, slot: usize, is_only_disk: bool) -> Result<(), ExecError> {
        let (node, path) = (&self.node_id, self.disk().root.path().display());
        let error = if self.disk().is_noexec_now() {
            ExecError::NoWorker(format!("{node} has {path} mounted with noexec"))
        } else if !is_only_disk && let Err(problem) = self.try_sandbox(slot) {
            match self.disk().is_full_now() {
                true => ExecError::Store(BlobError::Full),
                false => ExecError::WorkerFailed(format!("no sandbox works on {path}: {problem}")),
            }
        } else {
            return Ok(());
        };
        if !self.has_failed_probe() {
            tracing::warn!(directory = %path, %error, "actions avoid a disk");
        }
        *self.probe.avoided_until.lock() = self.clock.now() + RETRY_AFTER;
        Err(error)
    }

    fn try_sandbox(&self, slot: usize) -> Result<(), String> {
        let mut has_passed = self.probe.has_passed.lock();
        if *has_passed {
            return Ok(());
        }
        let spawner = &self.sandboxes.spawner;
        let user = self.slot_owner(slot).host_user();
        let mounts = self.sandbox_config.mounts.get().to_vec();
        match sandbox::probe_sandbox(spawner, &self.roots_dir, user.uid, user.gid, mounts) {
            // A node with images needs no programs in its toolchain.
            Ok(()) | Err(ProbeError::NotFound) => {}
            Err(error) => return Err(error.source().unwrap_or(&error).to_string()),
        }
        if matches!(self.sandboxes.input_sharing, InputSharing::Overlays(_)) {
            sandbox::probe_overlay(spawner, &self.roots_dir, user).map_err(|it| it.to_string())?;
        }
        *has_passed = true;
        Ok(())
    }
}
