//! The steps by which a sandbox is built, and the failure of a step.

use std::{fmt, path::Path};

use nix::libc;
use serde::{Deserialize, Serialize};

/// Longest subject of a failure, in bytes. A failure must fit into one datagram.
const SUBJECT_BYTES_MAX: usize = 1024;

/// A step of building a sandbox, in the order in which they are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxStep {
    /// The spawner has as many running actions as it may have.
    Admit,
    /// Clone the init into new namespaces.
    CloneNamespaces,
    /// Join the action's cgroup.
    JoinCgroup,
    /// Write the user and group maps and the OOM score.
    MapUser,
    /// Read the spec.
    ReadSpec,
    /// Open the exec root and the toolchains with the rights of the node.
    OpenSources,
    /// Become the action's user.
    BecomeUser,
    /// Have the kernel kill the sandbox when the spawner ends.
    DieWithSpawner,
    /// Create the empty root and leave the host's.
    NewRoot,
    /// Mount the exec root, toolchains, devices and scratch space.
    PlaceMounts,
    /// Mount the action's exec root.
    MountExecRoot,
    /// Mount /proc and hide entries.
    Proc,
    /// Write the generated files in /etc.
    WriteEtc,
    /// Make the root read-only.
    MakeRootReadOnly,
    /// Set up loopback and the host name.
    Network,
    /// Drop every capability.
    DropPrivileges,
    /// Fork the action's process.
    Fork,
    /// Set up session, umask, streams and signals.
    Session,
    /// Enter the working directory. If it is missing, the action's command is wrong.
    WorkingDirectory,
    /// Install the Landlock rules.
    Landlock,
    /// Set the resource limits.
    Limits,
    /// Install the seccomp filter.
    Seccomp,
    /// The kernel accepts no program with these arguments.
    Exec,
    /// The sandbox died before it reported, killed from outside or by the OOM killer.
    Vanished,
    /// The action's container engine did not start. The sandbox is intact, so no metric counts it.
    StartEngine,
}

impl SandboxStep {
    /// The steps in their order. Metrics count failures by these short names.
    pub const ALL: [(SandboxStep, &'static str); 24] = [
        (SandboxStep::Admit, "admit"),
        (SandboxStep::CloneNamespaces, "isolate"),
        (SandboxStep::JoinCgroup, "join_cgroup"),
        (SandboxStep::MapUser, "map_user"),
        (SandboxStep::ReadSpec, "read_spec"),
        (SandboxStep::OpenSources, "open_sources"),
        (SandboxStep::BecomeUser, "become_user"),
        (SandboxStep::DieWithSpawner, "tie_life"),
        (SandboxStep::NewRoot, "new_root"),
        (SandboxStep::PlaceMounts, "place_mounts"),
        (SandboxStep::MountExecRoot, "mount_cached_inputs"),
        (SandboxStep::Proc, "proc"),
        (SandboxStep::WriteEtc, "generate"),
        (SandboxStep::MakeRootReadOnly, "seal_root"),
        (SandboxStep::Network, "network"),
        (SandboxStep::DropPrivileges, "drop_privileges"),
        (SandboxStep::Fork, "fork"),
        (SandboxStep::Session, "session"),
        (SandboxStep::WorkingDirectory, "working_directory"),
        (SandboxStep::Landlock, "landlock"),
        (SandboxStep::Limits, "limits"),
        (SandboxStep::Seccomp, "seccomp"),
        (SandboxStep::Exec, "exec"),
        (SandboxStep::Vanished, "vanished"),
    ];
}

impl fmt::Display for SandboxStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SandboxStep::StartEngine => "start the container engine",
            SandboxStep::Admit => "admit the action",
            SandboxStep::CloneNamespaces => "clone into new namespaces",
            SandboxStep::JoinCgroup => "join the action's cgroup",
            SandboxStep::MapUser => "map the action's user",
            SandboxStep::ReadSpec => "read the spec",
            SandboxStep::OpenSources => "open the mount sources",
            SandboxStep::BecomeUser => "become the action's user",
            SandboxStep::DieWithSpawner => "bind the sandbox's lifetime to its spawner",
            SandboxStep::NewRoot => "create the new root",
            SandboxStep::PlaceMounts => "set up the mounts",
            SandboxStep::MountExecRoot => "mount the exec root",
            SandboxStep::Proc => "mount /proc",
            SandboxStep::WriteEtc => "generate /etc",
            SandboxStep::MakeRootReadOnly => "make the root read-only",
            SandboxStep::Network => "set up the network",
            SandboxStep::DropPrivileges => "drop privileges",
            SandboxStep::Fork => "fork the action",
            SandboxStep::Session => "set up the session",
            SandboxStep::WorkingDirectory => "enter the working directory",
            SandboxStep::Landlock => "install the Landlock ruleset",
            SandboxStep::Limits => "set the resource limits",
            SandboxStep::Seccomp => "install the seccomp filter",
            SandboxStep::Exec => "prepare the arguments",
            SandboxStep::Vanished => "wait for the report",
        })
    }
}

/// A failed step and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct StepFailure {
    /// The step.
    pub step: SandboxStep,
    /// The errno.
    pub errno: i32,
    /// What the step worked on, such as a path; may be empty.
    pub subject: String,
}

impl fmt::Display for StepFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}", self.step)?;
        if !self.subject.is_empty() {
            write!(f, ": {}", self.subject)?;
        }
        write!(f, ": {}", std::io::Error::from_raw_os_error(self.errno))
    }
}

impl StepFailure {
    pub(crate) fn new(step: SandboxStep, errno: i32, subject: impl Into<String>) -> StepFailure {
        let mut subject = subject.into();
        while subject.len() > SUBJECT_BYTES_MAX {
            subject.pop();
        }
        StepFailure { step, errno, subject }
    }

    pub(crate) fn invalid(step: SandboxStep, subject: impl Into<String>) -> StepFailure {
        StepFailure::new(step, libc::EINVAL, subject)
    }
}

/// Gets the errno out of the error types of rustix, nix and std.
pub(crate) trait ErrnoNumber {
    fn errno_number(&self) -> i32;
}

impl ErrnoNumber for rustix::io::Errno {
    fn errno_number(&self) -> i32 {
        self.raw_os_error()
    }
}

impl ErrnoNumber for nix::errno::Errno {
    fn errno_number(&self) -> i32 {
        *self as i32
    }
}

impl ErrnoNumber for std::io::Error {
    fn errno_number(&self) -> i32 {
        self.raw_os_error().unwrap_or(libc::EIO)
    }
}

/// Turns an error into the failure of a step.
pub(crate) trait StepContext<T> {
    fn at(self, step: SandboxStep) -> Result<T, StepFailure>;
    fn at_path(self, step: SandboxStep, subject: &Path) -> Result<T, StepFailure>;
}

impl<T, E: ErrnoNumber> StepContext<T> for Result<T, E> {
    fn at(self, step: SandboxStep) -> Result<T, StepFailure> {
        self.map_err(|error| StepFailure::new(step, error.errno_number(), ""))
    }

    fn at_path(self, step: SandboxStep, subject: &Path) -> Result<T, StepFailure> {
        self.map_err(|error| {
            StepFailure::new(step, error.errno_number(), subject.to_string_lossy().into_owned())
        })
    }
}
