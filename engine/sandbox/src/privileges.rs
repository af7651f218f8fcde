//! Takes privileges away: from the spawner, from the init, and from the process that becomes the
//! action. An action has one user, one group and no capability, and cannot gain any. The node's
//! user does not exist in the sandbox. An action that runs as root has capabilities only in a
//! nested user namespace ([`crate::action::root_user`]).

use nix::unistd::{Gid, Uid, setresgid, setresuid};
use rustix::{
    io::Errno,
    process::DumpableBehavior,
    thread::{CapabilitiesSecureBits, CapabilitySet, CapabilitySets},
};

use crate::{
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::SecurityLayer,
    spec::InsideIds,
};

/// Bits of a capability set. The kernel knows fewer capabilities and says which one is unknown.
const CAPABILITY_BITS: u32 = 64;

/// What the spawner needs of root's capabilities: to map other users than its own (but not root),
/// to keep actions from undoing their OOM score, and to make namespaces on hosts where only root
/// may do so.
const SPAWNER_CAPABILITIES: CapabilitySet = CapabilitySet::SETUID
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SYS_RESOURCE)
    .union(CapabilitySet::SYS_ADMIN);

/// What an action that runs as root may do, unless it may create namespaces: ignore the modes of
/// its own files, and make the calls by which servers drop their privileges.
const ROOT_USER_CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID);

/// Becomes the action's user and group. The process keeps its capabilities in the sandbox's user
/// namespace: user 0 does not exist there, so the kernel does not drop them.
pub(crate) fn become_action_user(ids: InsideIds) -> Result<(), StepFailure> {
    let (user, group) = (Uid::from_raw(ids.uid), Gid::from_raw(ids.gid));
    setresgid(group, group, group).at(SandboxStep::BecomeUser)?;
    setresuid(user, user, user).at(SandboxStep::BecomeUser)?;
    // Until the exec no process of this user may look into this one. The exec resets it.
    let behavior = match SecurityLayer::Undumpable.holds() {
        true => DumpableBehavior::NotDumpable,
        false => DumpableBehavior::Dumpable,
    };
    rustix::process::set_dumpable_behavior(behavior).at(SandboxStep::BecomeUser)
}

/// Keeps the capability to mount and drops all others, for this process and those that it starts.
pub(crate) fn restrict_to_mounting() -> Result<(), StepFailure> {
    if SecurityLayer::Capabilities.holds() {
        lock_capabilities()
            .and_then(|()| set_capabilities(CapabilitySet::SYS_ADMIN))
            .at(SandboxStep::DropPrivileges)?;
    }
    rustix::thread::set_no_new_privs(true).at(SandboxStep::DropPrivileges)
}

/// Drops the last capability.
pub(crate) fn drop_capabilities() -> Result<(), StepFailure> {
    let capabilities = SecurityLayer::Capabilities.holds().then(CapabilitySet::empty);
    capabilities.map_or(Ok(()), set_capabilities).at(SandboxStep::DropPrivileges)
}

/// Keeps only [`ROOT_USER_CAPABILITIES`] of those that a new user namespace gives.
pub(crate) fn restrict_root_user() -> Result<(), StepFailure> {
    shrink_bounding_set(ROOT_USER_CAPABILITIES)
        .and_then(|()| set_capabilities(ROOT_USER_CAPABILITIES))
        .at(SandboxStep::DropPrivileges)
}

/// Drops the capabilities that the spawner does not need, for all its life.
pub(crate) fn restrict_spawner() -> std::io::Result<()> {
    if rustix::process::geteuid().is_root() {
        nix::unistd::setgroups(&[])?;
    }
    let own = rustix::thread::capabilities(None)?;
    match shrink_bounding_set(SPAWNER_CAPABILITIES) {
        // The spawner may not do that without root. No harm: with no-new-privileges no program
        // gains a capability.
        Err(Errno::PERM) => {}
        outcome => outcome?,
    }
    Ok(set_capabilities(own.permitted & SPAWNER_CAPABILITIES)?)
}

fn set_capabilities(capabilities: CapabilitySet) -> rustix::io::Result<()> {
    let no_capabilities = CapabilitySet::empty();
    let sets = CapabilitySets {
        effective: capabilities,
        permitted: capabilities,
        inheritable: no_capabilities,
    };
    rustix::thread::set_capabilities(None, sets)
}

/// Removes all capabilities but `kept` from what an executed program can gain.
fn shrink_bounding_set(kept: CapabilitySet) -> rustix::io::Result<()> {
    let all = (0..CAPABILITY_BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in all.filter(|capability| !kept.contains(*capability)) {
        match rustix::thread::remove_capability_from_bounding_set(capability) {
            // The kernel does not know this capability, nor any higher one.
            Err(Errno::INVAL) => break,
            outcome => outcome?,
        }
    }
    Ok(())
}

fn lock_capabilities() -> rustix::io::Result<()> {
    shrink_bounding_set(CapabilitySet::empty())?;
    rustix::thread::clear_ambient_capability_set()?;
    rustix::thread::set_capabilities_secure_bits(
        CapabilitiesSecureBits::NO_ROOT
            | CapabilitiesSecureBits::NO_ROOT_LOCKED
            | CapabilitiesSecureBits::NO_SETUID_FIXUP
            | CapabilitiesSecureBits::NO_SETUID_FIXUP_LOCKED
            | CapabilitiesSecureBits::KEEP_CAPS_LOCKED
            | CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE
            | CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE_LOCKED,
    )
}
