//! What starts the sandboxes of a node, and their settings.

use crate::inputs::{directories::DirectoryOwner, staging_choice::InputSharing};
use action::{ExecError, PreparedAction, resource_limits};
use sandbox::{CgroupLimits, EnforcedLimits, NodeCgroups, SlotCgroup, Spawner};
use std::io;

/// What starts sandboxes, and the cgroups that limit them.
#[derive(Debug)]
pub struct Sandboxes {
    /// The process that starts sandboxes.
    pub spawner: Spawner,
    /// `None` where this process may not create cgroups.
    pub cgroups: Option<NodeCgroups>,
    /// How actions can share staged inputs.
    pub input_sharing: InputSharing,
}

impl Sandboxes {
    /// Which resource limits cgroups enforce on this node.
    #[must_use]
    pub fn enforced(&self) -> EnforcedLimits {
        self.cgroups.as_ref().map(NodeCgroups::enforced).unwrap_or_default()
    }

    /// The action's limits, as far as this node enforces them.
    pub(super) fn limits_of(&self, action: &PreparedAction) -> CgroupLimits {
        resource_limits::enforceable_limits(action.resource_limits, self.enforced())
    }

    /// Sets `cgroup` up for an action, after creating it if need be. `None` where this node has no
    /// cgroups, or the kernel refuses one that would only measure the action.
    ///
    /// # Errors
    /// `WorkerFailed` where the kernel refuses a cgroup for an action with limits.
    pub(crate) fn prepare_cgroup<'a>(
        &self,
        cgroup: &'a mut Option<SlotCgroup>,
        action: &PreparedAction,
        create: impl FnOnce(&NodeCgroups) -> io::Result<SlotCgroup>,
    ) -> Result<Option<&'a mut SlotCgroup>, ExecError> {
        let Some(cgroups) = &self.cgroups else { return Ok(None) };
        let limits = self.limits_of(action);
        let prepared = cgroup.take().map_or_else(|| create(cgroups), Ok).and_then(|created| {
            let created = cgroup.insert(created);
            created.set_limits(&limits)?;
            created.reserve_cpus(action.reservation.cpu_millis)
        });
        match prepared {
            Ok(()) => Ok(cgroup.as_mut()),
            Err(error) if limits.is_unlimited() => {
                tracing::debug!(%error, "running an action without a cgroup");
                Ok(None)
            }
            Err(error) => Err(ExecError::WorkerFailed(format!("cgroup: {error}"))),
        }
    }
}

/// Settings of every action's sandbox.
#[derive(Clone, Debug)]
pub struct SandboxConfig {
    /// What actions see of the host, read-only.
    pub mounts: sandbox::ToolchainMounts,
    /// Limits of one action.
    pub limits: sandbox::SandboxLimits,
    /// The user ID of the first worker's actions, where this process is root. Each further worker
    /// has the next one.
    pub uid_first: u32,
}

impl SandboxConfig {
    /// The user of the worker or persistent worker with this number.
    pub(crate) fn user(&self, number: usize) -> DirectoryOwner {
        let own = DirectoryOwner::of_this_process();
        if own.uid != 0 {
            return own;
        }
        let number = u32::try_from(number).expect("slots are bounded by the configuration");
        DirectoryOwner { uid: self.uid_first + number }
    }
}
