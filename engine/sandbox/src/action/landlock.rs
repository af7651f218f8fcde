//! The Landlock rules of an action: a second barrier behind the mount attributes, and the only one
//! for signals and abstract sockets. They do not replace the mounts, since Landlock has no right
//! for chmod, chown, utimes or setxattr.

use std::{
    os::fd::{BorrowedFd, OwnedFd},
    path::Path,
};

use ::landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset,
    RulesetAttr, RulesetCreated, RulesetCreatedAttr, RulesetError, Scope,
};
use nix::libc;
use rustix::fs::FileType;

use crate::{
    action::OutputStreams,
    sandbox_step::{SandboxStep, StepFailure},
    security_layer::SecurityLayer,
    spec::SandboxSpec,
    sys,
};

/// The version of Linux 6.1. Without it no action runs.
const REQUIRED_ABI: ABI = ABI::V2;

/// Newer rights are used if the kernel has them: truncation, device ioctls, scopes.
pub(crate) const NEWEST_ABI: ABI = ABI::V6;

/// The rules that need no action. The action's exec root and its streams are added later.
pub(crate) enum LandlockRules {
    /// Rules for files, and scopes.
    Complete(RulesetCreated),
    /// For an action that may mount, which the kernel denies to a process with rules for files.
    ScopesOnly,
}

impl LandlockRules {
    /// Allows reading and executing everywhere, and writing below /dev and in the `scratch`
    /// directories.
    pub(crate) fn prepare(scratch: &[OwnedFd]) -> Result<LandlockRules, StepFailure> {
        if sys::landlock_abi().is_none() {
            let text = "this kernel does not support Landlock";
            return Err(StepFailure::new(SandboxStep::Landlock, libc::ENOSYS, text));
        }
        let mut ruleset = create_ruleset().map_err(ruleset_failure)?;
        ruleset = allow_path(ruleset, "/", AccessFs::from_read(NEWEST_ABI))?;
        for view in scratch {
            ruleset = ruleset
                .add_rule(PathBeneath::new(view, write_access()))
                .map_err(ruleset_failure)?;
        }
        // The only files below /dev are devices and what lies in a scratch directory.
        let access = AccessFs::from_file(NEWEST_ABI) & !AccessFs::Execute;
        ruleset = allow_path(ruleset, "/dev", access)?;
        Ok(LandlockRules::Complete(ruleset))
    }

    /// Adds the action's exec root and streams, and enforces the rules for this process and all
    /// that it starts.
    pub(crate) fn enforce(
        self,
        spec: &SandboxSpec,
        streams: OutputStreams<'_>,
    ) -> Result<(), StepFailure> {
        let ruleset = match self {
            LandlockRules::Complete(ruleset) => [streams.0, streams.1]
                .into_iter()
                .try_fold(allow_exec_root(ruleset, spec)?, allow_reopening),
            // Without scopes in the kernel, this ruleset does nothing.
            LandlockRules::ScopesOnly => {
                Ruleset::default().scope(Scope::from_all(NEWEST_ABI)).and_then(Ruleset::create)
            }
        };
        let ruleset = ruleset.map_err(ruleset_failure)?;
        if SecurityLayer::Landlock.holds() {
            ruleset.restrict_self().map_err(ruleset_failure)?;
        }
        Ok(())
    }
}

fn ruleset_failure(error: impl ToString) -> StepFailure {
    // The crate hides the errno, but its text says more.
    StepFailure::new(SandboxStep::Landlock, libc::EPERM, error.to_string())
}

fn create_ruleset() -> Result<RulesetCreated, RulesetError> {
    Ruleset::default()
        .set_compatibility(CompatLevel::HardRequirement)
        .handle_access(AccessFs::from_all(REQUIRED_ABI))?
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::from_all(NEWEST_ABI))?
        .scope(Scope::from_all(NEWEST_ABI))?
        .create()
}

/// All rights but to create devices and to send them commands.
fn write_access() -> BitFlags<AccessFs> {
    AccessFs::from_all(NEWEST_ABI)
        & !(AccessFs::MakeChar | AccessFs::MakeBlock | AccessFs::IoctlDev)
}

/// Allows writing in the exec root, or in those of its writable directories that exist.
fn allow_exec_root(
    ruleset: RulesetCreated,
    spec: &SandboxSpec,
) -> Result<RulesetCreated, StepFailure> {
    let root = spec.visible_exec_root();
    let Some(directories) = &spec.writable_directories else {
        return allow_path(ruleset, root, write_access());
    };
    let mut paths = directories.iter().map(|name| root.join(name)).filter(|path| path.is_dir());
    paths.try_fold(ruleset, |ruleset, path| allow_path(ruleset, path, write_access()))
}

fn allow_path(
    ruleset: RulesetCreated,
    path: impl AsRef<Path>,
    access: BitFlags<AccessFs>,
) -> Result<RulesetCreated, StepFailure> {
    let opened_path = PathFd::new(path).map_err(ruleset_failure)?;
    ruleset.add_rule(PathBeneath::new(opened_path, access)).map_err(ruleset_failure)
}

/// A script with `> /dev/stderr` opens the stream's file again, which lies outside the exec root.
fn allow_reopening(
    ruleset: RulesetCreated,
    stream: BorrowedFd<'_>,
) -> Result<RulesetCreated, RulesetError> {
    let is_regular = rustix::fs::fstat(stream)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
    if !is_regular {
        // The kernel accepts no rule for a pipe and needs none.
        return Ok(ruleset);
    }
    let access = AccessFs::from_file(NEWEST_ABI) & !(AccessFs::Execute | AccessFs::IoctlDev);
    ruleset.add_rule(PathBeneath::new(stream, access))
}
