//! The last steps before an action's program runs. [`prepare_process`] takes the steps that need no
//! action, and [`PreparedProcess::exec_program`] takes the rest and executes the program.

pub(crate) mod exec;
pub(crate) mod landlock;
pub(crate) mod preforked_action;
pub(crate) mod rlimits;
pub(crate) mod root_user;

use std::{
    convert::Infallible,
    os::fd::{BorrowedFd, OwnedFd},
};

use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use rustix::{
    fs::{FileType, Mode, OFlags},
    thread::{CpuSet, sched_setaffinity},
};

use crate::{
    DEFAULT_PATH,
    action::{exec::ExecArguments, landlock::LandlockRules},
    containers,
    init::single_use::SingleUseSandbox,
    privileges,
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::SandboxSpec,
    sys,
};

/// Standard output and standard error of the action.
pub(crate) type OutputStreams<'a> = (BorrowedFd<'a>, BorrowedFd<'a>);

/// What the action's process needs of its sandbox.
#[derive(Clone, Copy)]
pub(crate) struct ProcessSetup<'a> {
    /// Mounts of the scratch directories.
    pub(crate) scratch: &'a [OwnedFd],
    /// With the init's secret. None in the default mode.
    pub(crate) single_use: Option<(&'a SingleUseSandbox, u64)>,
}

/// A process that only lacks its action.
pub(crate) struct PreparedProcess {
    landlock: LandlockRules,
}

/// Takes every step that needs no action. The order matters. The process has the seccomp filters of
/// its init.
pub(crate) fn prepare_process(setup: ProcessSetup<'_>) -> Result<PreparedProcess, StepFailure> {
    let may_mount = setup.single_use.is_some_and(|(sandbox, _)| sandbox.mode.namespaces);
    // Either way the process loses the init's right to change the sandbox's mounts.
    match setup.single_use {
        Some((SingleUseSandbox { root_user: Some(user), .. }, secret)) => {
            user.become_root(may_mount, secret)?;
        }
        Some((SingleUseSandbox { containers: Some(containers), .. }, _)) => containers.enter()?,
        _ => privileges::drop_capabilities()?,
    }
    start_session().at(SandboxStep::Session)?;
    let landlock = match may_mount {
        true => LandlockRules::ScopesOnly,
        false => LandlockRules::prepare(setup.scratch)?,
    };
    Ok(PreparedProcess { landlock })
}

/// Prepares a made-up command, so that the code for the real one has its memory pages. A process
/// that was just cloned pays for each page that it touches first, and nobody waits for it yet.
pub(crate) fn prefault_memory() {
    let arguments = ["/bin/true", "-", "-"].map(str::to_owned);
    let environment = [("PATH".to_owned(), DEFAULT_PATH.to_owned())];
    std::hint::black_box(ExecArguments::new(&arguments, &environment, "/").is_ok());
}

impl PreparedProcess {
    /// Replaces this process by the action's program. Returns only when a step failed.
    pub(crate) fn exec_program(
        self,
        spec: &SandboxSpec,
        [stdin, stdout, stderr]: [BorrowedFd<'_>; 3],
    ) -> Result<Infallible, StepFailure> {
        let streams = (stdout, stderr);
        // Only descriptors 0, 1 and 2 survive the exec.
        redirect_streams(stdin, streams).at(SandboxStep::Session)?;
        let directory = spec.visible_exec_root().join(&spec.working_directory);
        rustix::process::chdir(&directory).at_path(SandboxStep::WorkingDirectory, &directory)?;
        let command = ExecArguments::new(&spec.arguments, &spec.environment, spec.default_home())?;
        self.landlock.enforce(spec, streams)?;
        rlimits::set_rlimits(&spec.limits)?; // after the sandbox's own last open(2)
        pin_to_cpus(&spec.cpus);
        sys::allow_huge_pages(); // the spawner runs without them
        if spec.mode.containers {
            containers::start_engine(spec)?;
        }
        exec::exec_first_candidate(&command)
    }
}

fn pin_to_cpus(cpus: &[usize]) {
    if cpus.is_empty() {
        return;
    }
    let mut set = CpuSet::new();
    cpus.iter().filter(|cpu| **cpu < CpuSet::MAX_CPU).for_each(|cpu| set.set(*cpu));
    // It fails if the node's cpuset has lost these CPUs. The action then runs on the others.
    let _ = sched_setaffinity(None, &set);
}

fn start_session() -> std::io::Result<()> {
    rustix::process::setsid()?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
    Ok(())
}

fn redirect_streams(stdin: BorrowedFd<'_>, streams: OutputStreams<'_>) -> std::io::Result<()> {
    if FileType::from_raw_mode(rustix::fs::fstat(stdin)?.st_mode) == FileType::CharacterDevice {
        // The node's /dev/null is shared: the action could change its timestamps for everybody.
        let null = rustix::fs::open("/dev/null", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        rustix::stdio::dup2_stdin(&null)?;
    } else {
        rustix::stdio::dup2_stdin(stdin)?;
    }
    rustix::stdio::dup2_stdout(streams.0)?;
    rustix::stdio::dup2_stderr(streams.1)?;
    sys::close_on_exec_from(3)
}
