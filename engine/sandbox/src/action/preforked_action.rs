//! The process that becomes an action's program. The init usually starts it before the action is
//! known. It takes every step that needs no action, and then waits. It executes the program only
//! after the init has mounted the action's files.

use std::{
    convert::Infallible,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    sync::{Arc, Mutex},
};

use nix::unistd::Pid;
use rustix::io::{Errno, retry_on_intr};

use crate::{
    action::{self, ProcessSetup},
    messages::{self, InitCommand, SandboxNotice},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::SandboxSpec,
    sys,
};

/// Sent once the process waits for its action.
const WAITING: &[u8] = b"r";

/// The init's end of a preforked process.
pub(crate) struct PreforkedAction {
    pub(crate) pid: Pid,
    /// Readable only once the process has ended, because it sends nothing.
    pub(crate) command_socket: OwnedFd,
    /// The process takes its action from here.
    spec: Arc<Mutex<Option<SandboxSpec>>>,
}

/// Descriptors that the process gets: standard input, output and error, and the report socket.
const DESCRIPTORS: usize = 4;

impl PreforkedAction {
    /// Starts the process. It shares the init's memory, because copying that memory and releasing
    /// the copy would take as long as most other steps together. So the two processes take turns
    /// until the program is executed. `scratch` are mounts of the scratch directories; `stack`
    /// belongs to the process until it ends.
    pub(crate) fn prefork(
        scratch: &[OwnedFd],
        stack: &mut [u8],
    ) -> Result<PreforkedAction, StepFailure> {
        let (own_end, other_end) = messages::socket_pair().at(SandboxStep::Fork)?;
        let (command_socket, init_descriptor) = (other_end.as_fd(), own_end.as_raw_fd() as u32);
        let spec = Arc::<Mutex<Option<SandboxSpec>>>::default();
        let spec_for_process = spec.clone(); // it stays at its address even if this struct moves
        let pid = sys::clone_sharing_memory(stack, move || {
            // Otherwise the socket would stay open after the init's end.
            let _ = sys::close_range(init_descriptor, init_descriptor);
            wait_and_exec(command_socket, scratch, &spec_for_process)
        });
        drop(other_end); // the process has its own copy, which closes when it ends
        let pid = pid.at(SandboxStep::Fork)?;
        // It is the process's turn until it waits or has ended.
        let _ = retry_on_intr(|| rustix::io::read(&own_end, &mut [0_u8; WAITING.len()]));
        Ok(PreforkedAction { pid, command_socket: own_end, spec })
    }

    /// Gives the process its action. Then it is the process's turn: until it has executed its
    /// program or ended, the init may only wait for its end.
    pub(crate) fn send_action(
        &self,
        spec: SandboxSpec,
        descriptors: &[BorrowedFd<'_>; DESCRIPTORS],
    ) -> io::Result<()> {
        *self.spec.lock().map_err(|_| io::ErrorKind::Other)? = Some(spec);
        let command = InitCommand::RunAction { has_overlay: false };
        messages::send_command(self.command_socket.as_fd(), &command, descriptors)
    }
}

/// Starts the program at once if the action is already known. Gives the pid of the program. If it
/// could not be started, the process has reported why.
pub(crate) fn fork_and_exec(
    setup: ProcessSetup<'_>,
    stack: &mut [u8],
    spec: &SandboxSpec,
    streams: [BorrowedFd<'_>; 3],
    report: BorrowedFd<'_>,
) -> Result<Pid, StepFailure> {
    let become_program = || -> ! {
        let prepared = action::prepare_process(setup);
        let outcome = prepared.and_then(|prepared| prepared.exec_program(spec, streams));
        report_failure(report, outcome)
    };
    if spec.mode.containers {
        // vfork(2) would stop the init until the engine has started, which may need its checks.
        return Ok(sys::fork().at(SandboxStep::Fork)?.unwrap_or_else(|| become_program()));
    }
    sys::vfork_with_stack(stack, || become_program()).at(SandboxStep::Fork)
}

fn wait_and_exec(
    command_socket: BorrowedFd<'_>,
    scratch: &[OwnedFd],
    spec: &Mutex<Option<SandboxSpec>>,
) -> ! {
    let prepared = action::prepare_process(ProcessSetup { scratch, single_use: None });
    action::prefault_memory();
    // From here until the next message it is the init's turn, so allocate nothing.
    let _ = rustix::io::write(command_socket, WAITING);
    let Ok(Some((InitCommand::RunAction { .. }, descriptors))) = messages::receive(command_socket)
    else {
        sys::exit_now(0)
    };
    let Ok([stdin, stdout, stderr, report]) = <[OwnedFd; DESCRIPTORS]>::try_from(descriptors)
    else {
        sys::exit_now(1)
    };
    let streams = [&stdin, &stdout, &stderr].map(AsFd::as_fd);
    let outcome = prepared.and_then(|prepared| {
        let spec = spec.lock().ok().and_then(|mut spec| spec.take());
        let spec = spec.ok_or(Errno::INVAL).at(SandboxStep::ReadSpec)?;
        prepared.exec_program(&spec, streams)
    });
    report_failure(report.as_fd(), outcome)
}

fn report_failure(report: BorrowedFd<'_>, outcome: Result<Infallible, StepFailure>) -> ! {
    let Err(failure) = outcome;
    // The node reads only the first notice, so it does not see the exit that follows.
    let _ = messages::send(report, &SandboxNotice::Failed(failure), &[]);
    sys::exit_now(1)
}
