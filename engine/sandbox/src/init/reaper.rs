//! Waits for an action's main process, kills and reaps all others, and adds up what they used.

use std::{io, os::fd::AsFd};

use nix::{
    libc,
    sys::{
        ptrace,
        signal::{SigSet, Signal, kill},
        signalfd::{SfdFlags, SignalFd},
    },
    unistd::Pid,
};

use crate::{
    init::space_watch::ShortageWatch,
    spec::ResourceUsage,
    sys::{self, ReapedChild},
};

/// What the processes that were reaped so far have used.
pub(crate) struct Reaper(ResourceUsage);

impl Reaper {
    /// Call it for a new action, when no process of an earlier one is alive.
    pub(crate) fn new() -> Reaper {
        Reaper(ResourceUsage::default())
    }

    /// Reaps processes until `main` has exited. Gives its exit code as a shell does.
    pub(crate) fn wait_for_exit_code(
        &mut self,
        main: Pid,
        space: &mut ShortageWatch<'_>,
    ) -> io::Result<i32> {
        let child_signal = SigSet::from(Signal::SIGCHLD);
        child_signal.thread_block()?;
        let exits =
            SignalFd::with_flags(&child_signal, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        loop {
            match self.reap(libc::WNOHANG) {
                Ok(Some((pid, status))) if pid == main => {
                    let signal = libc::WTERMSIG(status);
                    return Ok(if signal == 0 { libc::WEXITSTATUS(status) } else { 128 + signal });
                }
                Ok(None) => {
                    space.wait(exits.as_fd())?;
                    exits.read_signal()?;
                }
                Ok(_) | Err(nix::Error::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Kills and reaps every other process. A process that loses its parent becomes a child of the
    /// init, so no process of the action is alive once the init has no child. Gives what all of
    /// them used.
    ///
    /// After a timeout they have been told to end, and get the time that is left for it. Then the
    /// node kills the whole sandbox.
    pub(crate) fn kill_remaining(mut self) -> nix::Result<ResourceUsage> {
        let mut flags = libc::__WALL | libc::WNOHANG;
        loop {
            match self.reap(flags) {
                Err(nix::Error::ECHILD) => return Ok(self.0),
                Ok(None) if sys::is_terminated() => flags = libc::__WALL,
                Ok(None) => {
                    // -1 means every process but this one. The kernel also kills processes that are
                    // being forked at this moment. ESRCH: the last one has just ended.
                    match kill(Pid::from_raw(-1), Signal::SIGKILL) {
                        Ok(()) | Err(nix::Error::ESRCH) => flags = libc::__WALL,
                        Err(error) => return Err(error),
                    }
                }
                Ok(_) | Err(nix::Error::EINTR) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn reap(&mut self, flags: libc::c_int) -> nix::Result<Option<(Pid, i32)>> {
        loop {
            let Some(reaped) = sys::reap_child(flags)? else { return Ok(None) };
            if !libc::WIFSTOPPED(reaped.status) {
                self.0 = self.0.merge(&ResourceUsage::from_rusage(&reaped.usage));
                return Ok(Some((reaped.pid, reaped.status)));
            }
            release_tracee(&reaped);
        }
    }
}

/// Lets a process go on that has made its parent its tracer (PTRACE_TRACEME), and stopped at a
/// signal.
fn release_tracee(stopped: &ReapedChild) {
    let signal = Signal::try_from(libc::WSTOPSIG(stopped.status)).ok();
    // The kernel sends it to tell the tracer that the process has executed a program.
    let signal = signal.filter(|signal| *signal != Signal::SIGTRAP);
    // ESRCH: it was killed meanwhile.
    let _ = ptrace::detach(stopped.pid, signal);
}
