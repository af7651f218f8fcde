//! Checks at the start of a node whether the sandbox works on this machine, and if not, why. It
//! runs a program in the same sandbox that actions get.

use std::{
    fs, io,
    os::{
        fd::AsFd,
        unix::fs::{PermissionsExt, chown},
    },
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use crate::{
    CONTAINER_SCRATCH,
    action::landlock::NEWEST_ABI,
    node::{
        sandboxed_process::WaitOutcome,
        spawner_handle::{LaunchOptions, SpawnError, Spawner},
    },
    spec::{HostMount, SandboxLimits, SandboxMode, SandboxSpec},
    sys,
};

/// Much longer than the milliseconds that it takes.
const PROBE_TIME_MAX: Duration = Duration::from_secs(30);

/// Exit code of a shell for a missing program, and of the loader for a missing library.
const EXIT_NOT_FOUND: i32 = 127;

/// Mode of a directory through which every user may pass.
const PASS_THROUGH_MODE: u32 = 0o711;

/// Why actions cannot run on this machine.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The probe has no directory to run in.
    #[error("cannot prepare the probe's directory")]
    Scratch(#[source] io::Error),
    /// The spawner failed.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
    /// A step of building the sandbox failed.
    #[error("cannot create a sandbox on this machine")]
    Step(#[source] crate::StepFailure),
    /// The mounts do not contain the program or its libraries.
    #[error("`true` was not found in the sandbox")]
    NotFound,
    /// The program failed. Most likely the mounts do not contain what it needs.
    #[error("`true` did not succeed in the sandbox: {0}")]
    Program(String),
}

/// Runs `true` in a complete sandbox, in a new directory below `scratch`.
pub fn probe_sandbox(
    spawner: &Spawner,
    scratch: &Path,
    uid: u32,
    gid: u32,
    mounts: Vec<HostMount>,
) -> Result<(), ProbeError> {
    in_probe_root(scratch, (uid, gid), |root| {
        let limits = SandboxLimits {
            file_bytes_max: 1 << 20,
            open_files_max: 64,
            processes_max: 16,
            tmp_bytes_max: 1 << 20,
            tmp_inodes_max: 64,
        };
        let spec = SandboxSpec {
            arguments: vec!["true".to_owned()],
            mounts,
            ..SandboxSpec::new(root.to_owned(), uid, gid, limits)
        };
        run_true(spawner, &spec, "/dev/null".as_ref())
    })
}

/// Starts the container engine, as for an action with this `PATH`. `uid` is also its group.
pub fn probe_engine(
    spawner: &Spawner,
    scratch: &Path,
    uid: u32,
    mounts: Vec<HostMount>,
    path: String,
) -> Result<(), ProbeError> {
    in_probe_root(scratch, (uid, uid), |root| {
        let files = root.with_file_name(CONTAINER_SCRATCH);
        fs::create_dir(&files)
            .and_then(|()| chown(&files, Some(uid), Some(uid)))
            .map_err(ProbeError::Scratch)?;
        let limits = SandboxLimits {
            file_bytes_max: 1 << 30,
            open_files_max: 4096,
            processes_max: 4096,
            tmp_bytes_max: 1 << 24,
            tmp_inodes_max: 1024,
        };
        let spec = SandboxSpec {
            arguments: vec!["true".to_owned()],
            environment: vec![("PATH".to_owned(), path)],
            mounts,
            mode: SandboxMode {
                root_user: true,
                namespaces: true,
                containers: true,
                ..SandboxMode::default()
            },
            ..SandboxSpec::new(root.to_owned(), uid, uid, limits)
        };
        let log = root.with_file_name("log");
        run_true(spawner, &spec, &log).map_err(|error| {
            let log = fs::read_to_string(&log).unwrap_or_default();
            log.lines().last().map_or(error, |cause| ProbeError::Program(cause.to_owned()))
        })
    })
}

fn in_probe_root(
    scratch: &Path,
    user: (u32, u32),
    probe: impl FnOnce(&Path) -> Result<(), ProbeError>,
) -> Result<(), ProbeError> {
    let roots = scratch.join(probe_name("sandbox"));
    let root = roots.join("root");
    let prepared = create_probe_root(&roots, &root, user).map_err(ProbeError::Scratch);
    let outcome = prepared.and_then(|()| probe(&root));
    let removed = fs::remove_dir_all(&roots).map_err(ProbeError::Scratch);
    outcome.and(removed)
}

/// A new name for each probe: a sandbox that was built ahead keeps the removed directory of an
/// earlier one mounted.
pub(crate) fn probe_name(kind: &str) -> String {
    static PROBES: AtomicU64 = AtomicU64::new(0);
    format!("{kind}-probe-{}-{}", std::process::id(), PROBES.fetch_add(1, Ordering::Relaxed))
}

fn create_probe_root(roots: &Path, root: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
    fs::create_dir(roots)?;
    fs::set_permissions(roots, fs::Permissions::from_mode(PASS_THROUGH_MODE))?;
    fs::create_dir(root)?;
    chown(root, Some(uid), Some(gid))
}

fn run_true(spawner: &Spawner, spec: &SandboxSpec, log: &Path) -> Result<(), ProbeError> {
    let log = fs::File::create(log).map_err(ProbeError::Scratch)?;
    let mut process = spawner.spawn(spec, [log.as_fd(); 2], LaunchOptions::default())?;
    match process.wait_for_sandbox(Some(PROBE_TIME_MAX), None)? {
        WaitOutcome::Exited(report) if report.exit_code == 0 => Ok(()),
        WaitOutcome::Exited(report) if report.exit_code == EXIT_NOT_FOUND => {
            Err(ProbeError::NotFound)
        }
        WaitOutcome::Failed(failure) => Err(ProbeError::Step(failure)),
        outcome => Err(ProbeError::Program(format!("{outcome:?}"))),
    }
}

/// The Landlock version that is enforced for an action: the kernel's, but at most the newest that
/// the sandbox uses. None without Landlock. Below 6, an action with the host's network can reach
/// abstract unix sockets of the host.
pub fn landlock_enforced() -> Option<u32> {
    sys::landlock_abi().map(|version| version.min(NEWEST_ABI as u32))
}

/// How many user namespaces this user may create. None if the kernel does not say, Some(0) if they
/// are forbidden.
pub fn user_namespaces_max() -> Option<u64> {
    fs::read_to_string("/proc/sys/user/max_user_namespaces").ok()?.trim().parse().ok()
}
