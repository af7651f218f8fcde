//! Runs the program of an action in a sandbox: namespaces, mounts, Landlock, seccomp and limits.
//!
//! ```text
//! node ──control socket──► spawner ──clone3──► init (pid 1) ──clone──► action
//!   └──── pidfd, report socket (one pair for each action) ────┘
//! ```
//!
//! Each of the four processes has its folder: `node`, `spawner`, `init`, `action`. The node has
//! threads and therefore never forks. It asks the spawner, a single-threaded process that was
//! started before them. There is no way to run a program without the sandbox.
//!
//! Invariant: when [`SandboxedProcess::wait_for_action`] has returned, no process of the action is
//! alive.
//!
//! `sys.rs` has all of its unsafe code.

mod action;
mod cgroup;
mod containers;
mod extended_attributes;
mod identity;
mod init;
mod messages;
mod mount_table;
mod node;
mod overlay;
mod privileges;
mod sandbox_step;
mod seccomp;
mod security_layer;
mod spawner;
mod spec;
mod sys;

pub use crate::{
    cgroup::{
        CgroupError, CgroupLimits, CgroupMemory, CgroupUsage, EnforcedLimits, NodeCgroups,
        OomKillCounter, SlotCgroup, limits_of_new_node, limits_of_running_node, own_memory_limit,
    },
    containers::{CONTAINER_SCRATCH, network::provide_tun_device},
    extended_attributes::ExtendedAttributes,
    identity::{DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK},
    init::{
        etc_files::read_account_file, mounts::is_grantable_device, writable_image::can_be_home,
    },
    mount_table::{MOUNT_TABLE, MountEntry, parse_mount_table},
    node::{
        file_lease::ensure_no_writer,
        probe::{ProbeError, landlock_enforced, probe_engine, probe_sandbox, user_namespaces_max},
        reserved_sandbox::ReservedSandbox,
        sandboxed_process::{SandboxedProcess, WaitOutcome},
        spawner_handle::{LaunchOptions, SpawnError, Spawner},
        toolchain_mounts::ToolchainMounts,
    },
    overlay::{
        HostUser, OverlayDirectories, OverlaySupport,
        file_user::FileUser,
        lookups::{cache_absence, is_absence_cached, was_never_looked_up},
        marks::{
            InputMark, LowerLayers, create_whiteout, is_copied_up, is_merged, is_stub, make_stub,
            mark_input, may_contain_inputs, read_redirect, set_opaque, set_redirect,
        },
        mounter::{ActionOverlay, OverlayMounter, OwnLayers},
        probe::probe_overlay,
        writes::{WriteQueue, WriteWatch},
    },
    sandbox_step::{SandboxStep, StepFailure},
    spawner::spawner_main,
    spec::{
        ExitReport, HostMount, InsideIds, InsideUser, KILLED_EXIT_CODE, RelaySpec, ResourceUsage,
        SandboxLimits, SandboxMode, SandboxSpec, ScratchLimit, SpaceReport, TimeReport,
    },
    sys::landlock_abi,
};
#[doc(hidden)]
pub use crate::{seccomp::denied_call_errnos, security_layer::SecurityLayer};

/// The program becomes a spawner if this is its first argument: `main` then calls [`spawner_main`].
pub const SPAWNER_ARGUMENT: &str = "sandbox-spawner";

/// The directories that an exec root must have to become `/`. The sandbox mounts its own over them.
pub const ROOT_MOUNT_POINTS: [&str; 3] = ["dev", "proc", "tmp"];

/// The directory beside an exec root that has the scratch directories which outlive an action.
pub const KEPT_SCRATCH: &str = "scratch";

/// Their names in it, and where the action sees them.
pub const KEPT_DIRECTORIES: [(&str, &str); 3] =
    [("home", DEFAULT_HOME), ("tmp", "/tmp"), ("var-tmp", "/var/tmp")];

/// The directory in an overlay that is its action's exec root.
pub const OVERLAY_ROOT: &str = "root";

/// User and group of an action as it sees them itself, unless its image names others.
pub const INSIDE_ID: u32 = 1000;

/// PATH of a command that sets none, as in a login shell.
pub const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
