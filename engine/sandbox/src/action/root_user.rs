//! Makes an action root of a user namespace below the sandbox's. That namespace owns none of the
//! sandbox's mounts or other namespaces, and maps only the action's own user. So root's
//! capabilities apply to the action's own files and processes, and to nothing else.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::libc;
use rustix::process::{DumpableBehavior, dumpable_behavior, set_dumpable_behavior};

use crate::{
    init::proc,
    privileges,
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::InsideIds,
    sys,
};

const STEP: SandboxStep = SandboxStep::BecomeUser;

/// What the action's process needs to become root.
pub(crate) struct RootUser {
    /// A writable /proc, which the action's own may not be.
    proc: OwnedFd,
    /// The action's IDs in the sandbox's user namespace. The group keeps its ID.
    ids: InsideIds,
}

impl RootUser {
    pub(crate) const fn new(proc: OwnedFd, ids: InsideIds) -> RootUser {
        RootUser { proc, ids }
    }

    /// Moves this process into the new user namespace. With `may_mount` it also gets its own mount
    /// namespace, and keeps all capabilities. `secret` lets the call through the seccomp filter.
    pub(crate) fn become_root(&self, may_mount: bool, secret: u64) -> Result<(), StepFailure> {
        let mounts = if may_mount { libc::CLONE_NEWNS } else { 0 };
        sys::unshare(libc::CLONE_NEWUSER | mounts, secret).at(STEP)?;
        self.write_id_maps()?;
        // Otherwise the working directory could be in it, by way of /proc/self/fd. This process
        // never returns to the descriptor's owner.
        let proc = self.proc.as_raw_fd().unsigned_abs();
        sys::close_range(proc, proc).at(STEP)?;
        if may_mount { Ok(()) } else { privileges::restrict_root_user() }
    }

    fn write_id_maps(&self) -> Result<(), StepFailure> {
        let InsideIds { uid, gid } = self.ids;
        // Only a dumpable process owns its files in /proc. The flag belongs to the memory, which
        // the init shares, but no program runs in the sandbox yet.
        let previous = dumpable_behavior().at(STEP)?;
        set_dumpable_behavior(DumpableBehavior::Dumpable).at(STEP)?;
        let write = |path: &str, map: String| {
            proc::write_file(self.proc.as_fd(), path.as_ref(), &map).at_path(STEP, path.as_ref())
        };
        let written = write("self/uid_map", format!("0 {uid} 1"))
            .and_then(|()| write("self/gid_map", format!("{gid} {gid} 1")));
        set_dumpable_behavior(previous).at(STEP).and(written)
    }
}
