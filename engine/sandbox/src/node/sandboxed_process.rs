//! The node's end of one sandbox with a running action: wait for the action, or kill it.
//!
//! A wait never returns while a process of the action is alive. The init reports the exit after it
//! has reaped all processes. If the init itself ends, the kernel has killed everything in its pid
//! namespace before.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::libc;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
    net::{Shutdown, shutdown},
    process::{Signal, pidfd_send_signal},
};

use crate::{
    messages::{self, InitCommand, SandboxKey, SandboxNotice},
    node::{reserved_sandbox::ReservedSandbox, spawner_handle::SpawnError},
    sandbox_step::{SandboxStep, StepFailure},
    spec::{ExitReport, ResourceUsage, SpaceReport},
};

/// How long the spawner may take to reap an init that has ended.
const REAP_TIME_MAX: Duration = Duration::from_secs(1);

/// How long an init may take to say whether its sandbox can be used again.
const REUSE_CHECK_TIME_MAX: Duration = Duration::from_secs(1);

/// How long an init may take to report on the space of a running action.
const SPACE_REPORT_TIME_MAX: Duration = Duration::from_secs(5);

/// A sandbox with a running action. Dropping it kills the action without waiting.
#[derive(Debug)]
pub struct SandboxedProcess {
    /// What decides how the sandbox is built.
    pub(crate) key: SandboxKey,
    pidfd: OwnedFd,
    /// When it is shut down, an init without an action ends.
    command_socket: Option<OwnedFd>,
    report_socket: OwnedFd,
    usage: Option<ResourceUsage>,
    /// What earlier actions used in the same sandbox.
    usage_before: ResourceUsage,
    /// The init has no action and will end by itself.
    is_idle: bool,
    /// It was told to end.
    is_terminated: bool,
}

/// How a wait ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitOutcome {
    /// The program exited by itself, or a signal killed it.
    Exited(ExitReport),
    /// Killed at the deadline.
    TimedOut,
    /// Killed because the caller cancelled it.
    Cancelled,
    /// The sandbox could not be built, or died. This is the node's fault, not the action's.
    Failed(StepFailure),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    InitEnded,
    /// There is a notice, or the other end of the socket is closed.
    Notified,
    TimedOut,
    Cancelled,
}

impl SandboxedProcess {
    /// A sandbox whose init has an action now.
    pub(crate) fn from_parts(
        key: SandboxKey,
        pidfd: OwnedFd,
        command_socket: OwnedFd,
        report_socket: OwnedFd,
    ) -> SandboxedProcess {
        let (command_socket, usage_before) = (Some(command_socket), ResourceUsage::default());
        SandboxedProcess {
            key,
            pidfd,
            command_socket,
            report_socket,
            usage: None,
            usage_before,
            is_idle: false,
            is_terminated: false,
        }
    }

    /// The sandbox, for another action. None if its action is not known to have exited by itself,
    /// or if [`SandboxedProcess::wait_for_sandbox`] has ended the sandbox.
    #[must_use]
    pub fn into_reserved(self) -> Option<ReservedSandbox> {
        let is_usable = self.is_idle && !self.is_terminated && self.command_socket.is_some();
        is_usable.then(|| ReservedSandbox::after_action(self))
    }

    /// Whether the init has finished its check for leftovers.
    pub(crate) fn has_checked_leftovers(&self) -> bool {
        messages::wait_readable(self.report_socket.as_fd(), Some(Duration::ZERO)).unwrap_or(true)
    }

    /// Until when another action may use the sandbox. The init says so after its check for
    /// leftovers.
    pub(crate) fn reusable_until(&self) -> Option<Instant> {
        let time_max = Some(self.key.limit(REUSE_CHECK_TIME_MAX));
        messages::wait_readable(self.report_socket.as_fd(), time_max).ok()?;
        match messages::try_receive(self.report_socket.as_fd()).ok()?? {
            (SandboxNotice::Reusable(until), _) => until?.to_instant(),
            _ => None,
        }
    }

    /// Sends the init its action.
    pub(crate) fn send_action(
        &mut self,
        has_overlay: bool,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let command_socket = self.command_socket.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let command = InitCommand::RunAction { has_overlay };
        messages::send(command_socket.as_fd(), &command, descriptors)?;
        self.usage_before = self.usage_before.merge(&self.usage.take().unwrap_or_default());
        self.is_idle = false;
        Ok(())
    }

    /// What the init has seen since the action started. None if the action has ended, or the init
    /// does not reply.
    pub fn space_so_far(&self) -> Option<SpaceReport> {
        let ((own, theirs), report) = (messages::socket_pair().ok()?, self.report_socket.as_fd());
        messages::send(report, &InitCommand::ReportSpace, &[theirs.as_fd()]).ok()?;
        let time_max = Some(self.key.limit(SPACE_REPORT_TIME_MAX));
        messages::wait_first_readable(own.as_fd(), report, time_max).ok()?;
        match messages::try_receive(own.as_fd()).ok()?? {
            (SandboxNotice::Space(space), _) => Some(space),
            _ => None,
        }
    }

    /// Marks the sandbox as one without an action.
    pub(crate) fn into_idle(mut self) -> SandboxedProcess {
        self.is_idle = true;
        self
    }

    /// As [`SandboxedProcess::wait_for_action`], but also ends the sandbox and waits for its end.
    pub fn wait_for_sandbox(
        &mut self,
        deadline: Option<Duration>,
        cancel: Option<BorrowedFd<'_>>,
    ) -> Result<WaitOutcome, SpawnError> {
        let outcome = self.wait_for_action(deadline, cancel)?;
        self.end_commands();
        messages::wait_readable(self.pidfd.as_fd(), None).map_err(SpawnError::Socket)?;
        Ok(outcome)
    }

    /// Tells the init that no further action comes. To close the socket would not do: the spawner
    /// has a copy until it runs again after the handover, and so has each child that is forked.
    fn end_commands(&mut self) {
        if let Some(command_socket) = self.command_socket.take() {
            // An error means that the init has ended.
            let _ = shutdown(command_socket, Shutdown::Both);
        }
    }

    /// Whether the action still runs after `time` and was not cancelled. Returns early if it ends
    /// or `cancel` becomes readable: [`SandboxedProcess::wait_for_action`] then gives the outcome,
    /// and kills the action if it was cancelled.
    pub fn is_running_after(
        &mut self,
        time: Duration,
        cancel: Option<BorrowedFd<'_>>,
    ) -> Result<bool, SpawnError> {
        Ok(self.wait_for_event(Some(time), cancel).map_err(SpawnError::Socket)?
            == WakeReason::TimedOut)
    }

    /// Waits until the action has ended, `deadline` has passed, or `cancel` is readable. In the
    /// last two cases it kills the action. If the action exited before it could be killed, the
    /// outcome is its exit. Afterwards no process of the action is alive; the init of the sandbox
    /// may be.
    pub fn wait_for_action(
        &mut self,
        deadline: Option<Duration>,
        cancel: Option<BorrowedFd<'_>>,
    ) -> Result<WaitOutcome, SpawnError> {
        let reason = self.wait_for_event(deadline, cancel).map_err(SpawnError::Socket)?;
        let notice = if reason == WakeReason::Notified { self.receive_notice()? } else { None };
        if let Some(SandboxNotice::Ended(report)) = notice {
            return Ok(self.record_exit(report));
        }
        if reason != WakeReason::InitEnded {
            self.kill();
            messages::wait_readable(self.pidfd.as_fd(), None).map_err(SpawnError::Socket)?;
        }
        match notice.map_or_else(|| self.receive_notice(), |notice| Ok(Some(notice)))? {
            Some(SandboxNotice::Ended(report)) => return Ok(self.record_exit(report)),
            Some(SandboxNotice::Failed(failure)) => return Ok(WaitOutcome::Failed(failure)),
            Some(SandboxNotice::Reaped(usage)) => self.usage = Some(usage),
            _ => self.usage = self.receive_reaped_usage().map_err(SpawnError::Socket)?,
        }
        self.usage = self.usage.map(|usage| usage.difference_from(&self.usage_before));
        Ok(match reason {
            WakeReason::TimedOut => WaitOutcome::TimedOut,
            WakeReason::Cancelled => WaitOutcome::Cancelled,
            WakeReason::InitEnded | WakeReason::Notified => {
                WaitOutcome::Failed(StepFailure::new(SandboxStep::Vanished, libc::ECHILD, ""))
            }
        })
    }

    fn receive_notice(&self) -> Result<Option<SandboxNotice>, SpawnError> {
        let notice =
            messages::try_receive(self.report_socket.as_fd()).map_err(SpawnError::Socket)?;
        Ok(notice.map(|(notice, _)| notice))
    }

    fn record_exit(&mut self, report: ExitReport) -> WaitOutcome {
        (self.usage, self.is_idle) = (Some(report.usage), true);
        WaitOutcome::Exited(report)
    }

    /// What the action used, known after a wait. None if the spawner has died and nobody could say.
    pub const fn usage(&self) -> Option<ResourceUsage> {
        self.usage
    }

    /// Asks the spawner what an action used that could not report it itself.
    fn receive_reaped_usage(&self) -> io::Result<Option<ResourceUsage>> {
        let time_max = Some(self.key.limit(REAP_TIME_MAX));
        if !messages::wait_readable(self.report_socket.as_fd(), time_max)? {
            return Ok(None);
        }
        Ok(match messages::try_receive(self.report_socket.as_fd())? {
            Some((SandboxNotice::Reaped(usage), _)) => Some(usage),
            _ => None,
        })
    }

    /// Whether the sandbox has ended, and with it every process of the action.
    pub fn has_ended(&self) -> bool {
        // A sandbox that cannot be asked is of no use.
        messages::wait_readable(self.pidfd.as_fd(), Some(Duration::ZERO)).unwrap_or(true)
    }

    /// Asks every process of the action to end (SIGTERM). Those that have stopped go on for it.
    pub fn terminate(&mut self) {
        self.is_terminated = true;
        // The only possible error is ESRCH: the init is already dead.
        let _ = pidfd_send_signal(&self.pidfd, Signal::TERM);
    }

    /// Kills every process of the action without waiting.
    pub fn kill(&self) {
        if self.is_idle {
            return; // the network can be used again only if the init ends by itself
        }
        // The only possible error is ESRCH: the init is already dead.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
    }

    fn wait_for_event(
        &self,
        deadline: Option<Duration>,
        cancel: Option<BorrowedFd<'_>>,
    ) -> io::Result<WakeReason> {
        let started = Instant::now();
        loop {
            let always = [self.pidfd.as_fd(), self.report_socket.as_fd()];
            let watched = always.into_iter().chain(cancel);
            let mut watched: Vec<_> =
                watched.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
            let time_left = deadline.map(|deadline| deadline.saturating_sub(started.elapsed()));
            let ready = match poll(&mut watched, messages::timespec(time_left).as_ref()) {
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
                Ok(_) => watched.iter().position(|fd| !fd.revents().is_empty()),
            };
            match ready {
                None => return Ok(WakeReason::TimedOut),
                Some(0) => return Ok(WakeReason::InitEnded),
                Some(1) => return Ok(WakeReason::Notified),
                Some(_) => return Ok(WakeReason::Cancelled),
            }
        }
    }
}

/// The pidfd of the init. Killing the init kills the whole action.
impl AsFd for SandboxedProcess {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

impl Drop for SandboxedProcess {
    fn drop(&mut self) {
        self.kill();
        self.end_commands();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::CgroupJoin;

    #[test]
    fn an_idle_init_hears_of_the_end_while_the_spawner_has_a_copy_of_its_socket() {
        let (command_socket, init_end) = messages::socket_pair().unwrap();
        let _spawners_copy = command_socket.try_clone().unwrap();
        let (no_pidfd, report_socket) = messages::socket_pair().unwrap();
        let (cgroup, template) = (CgroupJoin::NoCgroup, Vec::new());
        let inside = crate::InsideIds::default();
        let key = SandboxKey {
            has_containers: false,
            uid: 1,
            gid: 1,
            inside,
            network: false,
            is_single_use: false,
            cgroup,
            template,
            time_factor: 1,
        };
        drop(
            SandboxedProcess::from_parts(key, no_pidfd, command_socket, report_socket).into_idle(),
        );
        assert!(messages::wait_readable(init_end.as_fd(), Some(Duration::ZERO)).unwrap());
    }
}
