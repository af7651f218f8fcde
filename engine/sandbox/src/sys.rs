//! The only unsafe code of the sandbox: system calls that `rustix`, `nix`, `landlock` and
//! `seccompiler` do not offer as safe functions. Each function makes one call, checks its arguments
//! and returns its errno. There is no policy here, and no state but that of a signal handler.
#![expect(unsafe_code, reason = "the one place where the repository talks to the kernel directly")]

use std::{
    convert::Infallible,
    ffi::CStr,
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
        unix::net::UnixDatagram,
    },
    ptr::null_mut,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use nix::{
    libc,
    sched::CloneFlags,
    sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal},
    unistd::{ForkResult, Pid},
};

/// For clone3(2). The constant in `libc` is cut off at 32 bits.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// The process in which [`clone_process`] has returned.
pub(crate) enum CloneSide {
    Parent { pid: Pid, pidfd: OwnedFd },
    Child,
}

/// Clones this process into new namespaces (`CLONE_NEW*`), and into a cgroup of version 2 if its
/// directory is given. The caller must have one thread.
pub(crate) fn clone_process(
    namespaces: u64,
    cgroup: Option<BorrowedFd<'_>>,
) -> io::Result<CloneSide> {
    let mut pidfd: RawFd = -1;
    let mut arguments = clone_arguments(namespaces, cgroup);
    arguments.flags |= libc::CLONE_PIDFD as u64;
    arguments.pidfd = std::ptr::from_mut(&mut pidfd).addr() as u64;
    let size = size_of::<libc::clone_args>();
    // SAFETY: `arguments` is a live clone_args of `size` bytes, and its `pidfd` points to a live
    // RawFd. Without CLONE_VM and without a stack the child runs on a copy of this process's
    // memory.
    let outcome = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size) };
    match outcome {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(CloneSide::Child),
        pid => {
            // SAFETY: clone3 succeeded with CLONE_PIDFD, so it stored a new descriptor that nothing
            // else owns.
            let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
            Ok(CloneSide::Parent { pid: Pid::from_raw(pid as libc::pid_t), pidfd })
        }
    }
}

/// Runs `there` in a new process that shares this one's memory and uses `stack`. This process waits
/// until the new one has ended or executed a program, as after vfork(2). The new process has its
/// own descriptors, working directory and namespaces. The caller must have one thread.
pub(crate) fn vfork_with_stack(stack: &mut [u8], there: impl FnMut()) -> nix::Result<Pid> {
    vfork_with_flags(stack, CloneFlags::empty(), there)
}

/// As [`vfork_with_stack`], but the new process also shares the descriptors until it calls
/// [`unshare_descriptors`].
pub(crate) fn vfork_sharing_descriptors(stack: &mut [u8], there: impl FnMut()) -> nix::Result<Pid> {
    vfork_with_flags(stack, CloneFlags::CLONE_FILES, there)
}

fn vfork_with_flags(
    stack: &mut [u8],
    more: CloneFlags,
    mut there: impl FnMut(),
) -> nix::Result<Pid> {
    let run = Box::new(|| {
        there();
        0
    });
    let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK | more;
    // SAFETY: the callers give a stack that is large enough for `there`. They have one thread,
    // which waits until the new process no longer uses its memory, so nobody else uses that
    // meanwhile.
    unsafe { nix::sched::clone(run, stack, flags, Some(libc::SIGCHLD)) }
}

/// Starts a process that shares this one's memory until it executes a program or ends. It runs on
/// `stack`, which nobody else may use until then. The two processes take turns: while the new one
/// may run, the caller makes only system calls and allocates nothing.
pub(crate) fn clone_sharing_memory<F: FnOnce()>(stack: &mut [u8], run: F) -> nix::Result<Pid> {
    extern "C" fn begin<F: FnOnce()>(run: *mut libc::c_void) -> libc::c_int {
        // SAFETY: the pointer comes from `Box::into_raw` below, and only this function takes it
        // back.
        let run = unsafe { Box::from_raw(run.cast::<F>()) };
        run();
        0
    }
    const ALIGNMENT: usize = 16; // enough for every ABI
    let stack = stack.as_mut_ptr_range().end;
    let stack = stack.wrapping_sub(stack.addr() % ALIGNMENT);
    let run = Box::into_raw(Box::new(run)).cast();
    let flags = libc::CLONE_VM | libc::SIGCHLD;
    // SAFETY: the callers keep the stack for the new process, and only `begin` takes `run` back.
    // They make sure that this process waits while the new one allocates or uses what `run`
    // borrows.
    let pid = unsafe { libc::clone(begin::<F>, stack.cast(), flags, run) };
    if pid == -1 { Err(nix::errno::Errno::last()) } else { Ok(Pid::from_raw(pid)) }
}

/// As [`clone_process`], but the new process is a child of this process's parent. Gives its pid in
/// this process's pid namespace, and None in the new process.
pub(crate) fn clone_sibling(
    namespaces: u64,
    cgroup: Option<BorrowedFd<'_>>,
) -> io::Result<Option<Pid>> {
    let mut arguments = clone_arguments(namespaces, cgroup);
    arguments.flags |= libc::CLONE_PARENT as u64;
    arguments.exit_signal = 0; // with CLONE_PARENT it is that of this process
    let size = size_of::<libc::clone_args>();
    // SAFETY: `arguments` is a live clone_args of `size` bytes. Without CLONE_VM and without a
    // stack the child runs on a copy of this process's memory.
    let outcome = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size) };
    match outcome {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        pid => Ok(Some(Pid::from_raw(pid as libc::pid_t))),
    }
}

fn clone_arguments(namespaces: u64, cgroup: Option<BorrowedFd<'_>>) -> libc::clone_args {
    libc::clone_args {
        flags: namespaces | if cgroup.is_some() { CLONE_INTO_CGROUP } else { 0 },
        pidfd: 0,
        child_tid: 0,
        parent_tid: 0,
        exit_signal: libc::SIGCHLD as u64,
        stack: 0,
        stack_size: 0,
        tls: 0,
        set_tid: 0,
        set_tid_size: 0,
        cgroup: cgroup.map_or(0, |cgroup| cgroup.as_raw_fd().unsigned_abs().into()),
    }
}

/// Forks. The caller must have one thread. Gives None in the child.
pub(crate) fn fork() -> nix::Result<Option<Pid>> {
    // SAFETY: the callers descend from the spawner, which never starts a thread, so the child
    // inherits no lock that another thread holds.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(Some(child)),
        ForkResult::Child => Ok(None),
    }
}

/// A child that has ended.
pub(crate) struct ReapedChild {
    pub(crate) pid: Pid,
    /// As in wait(2).
    pub(crate) status: i32,
    /// What it and its reaped children have used.
    pub(crate) usage: libc::rusage,
}

/// Reaps a child that has ended, with the flags of wait4(2). None if all children still run and the
/// flags say not to wait. ECHILD if there is no child.
pub(crate) fn reap_child(flags: libc::c_int) -> nix::Result<Option<ReapedChild>> {
    let mut status = 0;
    // SAFETY: an rusage consists of numbers, for which zero is valid.
    let mut used: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers point to live variables of the types that wait4 writes.
    let outcome = unsafe { libc::wait4(-1, &raw mut status, flags, &raw mut used) };
    match outcome {
        0 => Ok(None),
        -1 => Err(nix::errno::Errno::last()),
        pid => Ok(Some(ReapedChild { pid: Pid::from_raw(pid), status, usage: used })),
    }
}

/// Ends the process at once: a cloned process must not run the destructors of the original.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit accepts any integer and reads no memory.
    unsafe { libc::_exit(code) }
}

/// Adds mount attributes (`MOUNT_ATTR_*`) to `mount`, and to all mounts below it if `recursive`.
/// Also makes the mount private: what the host mounts later does not appear in it.
pub(crate) fn add_mount_attributes(
    mount: BorrowedFd<'_>,
    attributes: u64,
    recursive: bool,
) -> io::Result<()> {
    let propagation = libc::MS_PRIVATE;
    let change = libc::mount_attr { attr_set: attributes, attr_clr: 0, propagation, userns_fd: 0 };
    change_mount(mount, &change, if recursive { libc::AT_RECURSIVE } else { 0 })
}

/// Lets the files in a detached mount belong to other users, as `user_namespace` maps them.
pub(crate) fn map_mount_owners(
    mount: BorrowedFd<'_>,
    user_namespace: BorrowedFd<'_>,
) -> io::Result<()> {
    let userns_fd = user_namespace.as_raw_fd().unsigned_abs().into();
    let attr_set = libc::MOUNT_ATTR_IDMAP;
    change_mount(mount, &libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd }, 0)
}

fn change_mount(
    mount: BorrowedFd<'_>,
    change: &libc::mount_attr,
    flags: libc::c_int,
) -> io::Result<()> {
    let (call, size) = (libc::SYS_mount_setattr, size_of::<libc::mount_attr>());
    let (fd, flags) = (mount.as_raw_fd(), libc::AT_EMPTY_PATH | flags);
    let change = std::ptr::from_ref(change);
    // SAFETY: the path is an empty C string, and `change` is a live mount_attr of `size` bytes. The
    // kernel only reads both.
    check(unsafe { libc::syscall(call, fd, c"".as_ptr(), flags, change, size) })
}

/// As mount(2) with `MS_BIND`. In this and the next three calls, `secret` is a sixth argument,
/// which only a seccomp filter sees.
pub(crate) fn mount_bind(source: &CStr, target: &CStr, secret: u64) -> io::Result<()> {
    let (call, none) = (libc::SYS_mount, std::ptr::null::<libc::c_char>());
    let (source, target) = (source.as_ptr(), target.as_ptr());
    // SAFETY: the paths are C strings that live until the call returns. The type and the data may
    // be null.
    check(unsafe { libc::syscall(call, source, target, none, libc::MS_BIND, none, secret) })
}

/// Attaches a detached mount at `target`, which exists.
pub(crate) fn attach_mount(mount: BorrowedFd<'_>, target: &CStr, secret: u64) -> io::Result<()> {
    let (call, from, here) = (libc::SYS_move_mount, mount.as_raw_fd(), libc::AT_FDCWD);
    let (empty, target, flags) = (c"".as_ptr(), target.as_ptr(), libc::MOVE_MOUNT_F_EMPTY_PATH);
    // SAFETY: both paths are C strings that live until the call returns.
    check(unsafe { libc::syscall(call, from, empty, here, target, flags, secret) })
}

/// As umount2(2) with `MNT_DETACH`.
pub(crate) fn unmount(target: &CStr, secret: u64) -> io::Result<()> {
    let (call, target) = (libc::SYS_umount2, target.as_ptr());
    // SAFETY: the path is a C string that lives until the call returns.
    check(unsafe { libc::syscall(call, target, libc::MNT_DETACH, 0_u64, 0_u64, 0_u64, secret) })
}

/// Moves this process into a new namespace (`CLONE_NEW*`).
pub(crate) fn unshare(namespace: libc::c_int, secret: u64) -> io::Result<()> {
    let (call, flags) = (libc::SYS_unshare, u64::from(namespace.unsigned_abs()));
    // SAFETY: the call touches no memory.
    check(unsafe { libc::syscall(call, flags, 0_u64, 0_u64, 0_u64, 0_u64, secret) })
}

/// The outcome of a system call that gives 0.
fn check(outcome: libc::c_long) -> io::Result<()> {
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Closes every descriptor from `first` to `last`. The caller must not use an owner of one again.
pub(crate) fn close_range(first: u32, last: u32) -> io::Result<()> {
    change_descriptor_range(first, last, 0)
}

/// Gives this process its own descriptor table after it has shared one. Only descriptors below
/// `first` are copied.
pub(crate) fn unshare_descriptors(first: u32) -> io::Result<()> {
    change_descriptor_range(first, u32::MAX, libc::CLOSE_RANGE_UNSHARE)
}

/// Marks every descriptor from `first` on as close-on-exec.
pub(crate) fn close_on_exec_from(first: u32) -> io::Result<()> {
    change_descriptor_range(first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC)
}

fn change_descriptor_range(first: u32, last: u32, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call touches no memory. The callers are all at the start of a new process and use
    // no owner of a closed descriptor again.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) })
}

/// Brings up the loopback interface in the network namespace of `socket`.
pub(crate) fn loopback_up(socket: BorrowedFd<'_>) -> io::Result<()> {
    let mut name = [0; libc::IFNAMSIZ];
    (name[0], name[1]) = (b'l' as libc::c_char, b'o' as libc::c_char);
    let flags = libc::__c_anonymous_ifr_ifru { ifru_flags: libc::IFF_UP as libc::c_short };
    let request = libc::ifreq { ifr_name: name, ifr_ifru: flags };
    // SAFETY: SIOCSIFFLAGS reads one ifreq; `request` is one, with the flags field set.
    let outcome =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Enables huge pages for this process as the host configures them.
pub(crate) fn allow_huge_pages() {
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}

/// Disables huge pages for this process.
pub(crate) fn forbid_huge_pages() {
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Loads a socket filter and keeps it as long as the returned socket lives. The kernel puts
/// compiled filters into shared executable memory and frees that with the last filter. To make it
/// executable again for the next filter would stop every CPU.
pub(crate) fn keep_filter_memory() -> io::Result<UnixDatagram> {
    const REFUSE_ALL: libc::sock_filter =
        libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 0 };
    let (mut steps, socket) = ([REFUSE_ALL], UnixDatagram::unbound()?);
    let program = libc::sock_fprog { len: 1, filter: steps.as_mut_ptr() };
    let (level, option) = (libc::SOL_SOCKET, libc::SO_ATTACH_FILTER);
    let size = size_of::<libc::sock_fprog>() as libc::socklen_t;
    let fd = socket.as_raw_fd();
    // SAFETY: the kernel reads `program`, a sock_fprog, and the `len` steps that it points to. Both
    // live until the call returns.
    let outcome = unsafe { libc::setsockopt(fd, level, option, (&raw const program).cast(), size) };
    if outcome == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
}

/// Resets every signal to its default disposition. An ignored signal would stay ignored after exec.
pub(crate) fn reset_signals() -> nix::Result<()> {
    for signal in Signal::iterator() {
        if signal != Signal::SIGKILL && signal != Signal::SIGSTOP {
            // SAFETY: SIG_DFL installs no code of this program.
            unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl) }?;
        }
    }
    Ok(())
}

/// Installs a seccomp filter, and returns its listener. Once the listener has received a call, only
/// a fatal signal interrupts that call.
pub(crate) fn install_listener(steps: &[seccompiler::sock_filter]) -> io::Result<OwnedFd> {
    let len = u16::try_from(steps.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: steps.as_ptr().cast_mut().cast() };
    let flags =
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let (call, operation) = (libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER);
    // SAFETY: the kernel only reads `program` and its `len` steps, which have the layout of
    // sock_filter. Both live until the call returns.
    match unsafe { libc::syscall(call, operation, flags, &raw const program) } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: with this flag the call returns a new descriptor that nothing else owns.
        listener => Ok(unsafe { OwnedFd::from_raw_fd(listener as RawFd) }),
    }
}

/// Lets a stopped call hand its CPU to the listener. That shortens the wait in which a signal can
/// interrupt the call.
pub(crate) fn wake_on_same_cpu(listener: BorrowedFd<'_>) -> io::Result<()> {
    const SYNC_WAKE_UP: u64 = 1;
    let (fd, command) = (listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS);
    // SAFETY: the command takes the flags as a number, and uses no memory.
    check(unsafe { libc::ioctl(fd, command, SYNC_WAKE_UP) }.into())
}

/// Takes a stopped call from a listener, and blocks if there is none. It fails with `ENOENT` once
/// for each call that a signal has ended before it was received.
pub(crate) fn receive_call(listener: BorrowedFd<'_>) -> io::Result<libc::seccomp_notif> {
    // SAFETY: a seccomp_notif consists of numbers, for which zero is valid.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    let (fd, command) = (listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV);
    // SAFETY: the command writes one seccomp_notif.
    check(unsafe { libc::ioctl(fd, command, &raw mut call) }.into())?;
    Ok(call)
}

/// Runs `work`, in which a blocking call fails with `EINTR` after `first`, or else after a multiple
/// of `interval`. Both are less than a second.
pub(crate) fn with_interruptions<T>(
    first: Duration,
    interval: Duration,
    work: impl FnOnce() -> T,
) -> io::Result<T> {
    extern "C" fn interrupt(_: libc::c_int) {}
    let set_timer = |first: Duration, interval: Duration| {
        let time = |it: Duration| libc::timeval { tv_sec: 0, tv_usec: it.subsec_micros().into() };
        let timer = libc::itimerval { it_value: time(first), it_interval: time(interval) };
        // SAFETY: the call only reads `timer`.
        check(unsafe { libc::setitimer(libc::ITIMER_REAL, &raw const timer, null_mut()) }.into())
    };
    let action = SigAction::new(SigHandler::Handler(interrupt), SaFlags::empty(), SigSet::empty());
    // SAFETY: the handler does nothing.
    let previous = unsafe { nix::sys::signal::sigaction(Signal::SIGALRM, &action) }?;
    SigSet::from(Signal::SIGALRM).thread_unblock()?;
    set_timer(first, interval)?;
    let outcome = work();
    set_timer(Duration::ZERO, Duration::ZERO)?;
    // SAFETY: this disposition was in effect before.
    unsafe { nix::sys::signal::sigaction(Signal::SIGALRM, &previous) }?;
    Ok(outcome)
}

/// Fails a received call with `errno`, or with `None` lets the kernel make it.
pub(crate) fn answer_call(listener: BorrowedFd<'_>, id: u64, errno: Option<i32>) -> io::Result<()> {
    let flags = if errno.is_none() { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 } else { 0 };
    let answer = libc::seccomp_notif_resp { id, val: 0, error: -errno.unwrap_or(0), flags };
    let (fd, command) = (listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND);
    // SAFETY: the command reads one seccomp_notif_resp.
    check(unsafe { libc::ioctl(fd, command, &raw const answer) }.into())
}

/// Whether the handler of [`pass_on_termination`] has run.
static IS_TERMINATED: AtomicBool = AtomicBool::new(false);

/// From here on, SIGTERM makes this init send SIGTERM to every other process of its pid namespace.
/// Only the host's processes can do that: the action may signal the init too.
pub(crate) fn pass_on_termination() -> nix::Result<()> {
    extern "C" fn pass_on(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
        // SAFETY: the kernel gives the handler a valid siginfo_t, and kill(2) sets this field.
        let sender = unsafe { (*info).si_pid() };
        // The host's processes have no pid in this namespace.
        if sender == 0 {
            let errno = nix::errno::Errno::last_raw();
            IS_TERMINATED.store(true, Ordering::Relaxed);
            for signal in [Signal::SIGTERM, Signal::SIGCONT] {
                // The only possible error is ESRCH: there is no other process.
                let _ = nix::sys::signal::kill(Pid::from_raw(-1), signal);
            }
            nix::errno::Errno::set_raw(errno);
        }
    }
    let handler = SigHandler::SigAction(pass_on);
    let action = SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler only calls kill(2), which is safe in a handler, and sets an atomic. It
    // restores errno.
    unsafe { nix::sys::signal::sigaction(Signal::SIGTERM, &action) }?;
    SigSet::from(Signal::SIGTERM).thread_unblock()
}

/// Whether the node has told the action of this init to end.
pub(crate) fn is_terminated() -> bool {
    IS_TERMINATED.load(Ordering::Relaxed)
}

/// execve(2) for the process that becomes the action. It returns only if that fails.
///
/// SIGTERM ends the process only during the call. The process shares the init's heap, which would
/// be corrupt if it died within an allocation. If the node has told the action to end before, it
/// ends now: the init passes the signal on only once, so the program would not get it.
pub(crate) fn exec_unless_terminated(
    path: &CStr,
    arguments: &[impl AsRef<CStr>],
    environment: &[impl AsRef<CStr>],
) -> nix::Result<Infallible> {
    fn pointers(strings: &[impl AsRef<CStr>]) -> Vec<*const libc::c_char> {
        strings.iter().map(|string| string.as_ref().as_ptr()).chain([std::ptr::null()]).collect()
    }
    let (arguments, environment) = (pointers(arguments), pointers(environment));
    // SAFETY: SIG_DFL installs no code of this program.
    unsafe { nix::sys::signal::signal(Signal::SIGTERM, SigHandler::SigDfl) }?;
    if is_terminated() {
        nix::sys::signal::kill(Pid::this(), Signal::SIGTERM)?;
    }
    // SAFETY: both arrays end with a null pointer, and their strings live until the call returns.
    unsafe { libc::execve(path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    let error = nix::errno::Errno::last();
    // SAFETY: SIG_IGN installs no code of this program.
    unsafe { nix::sys::signal::signal(Signal::SIGTERM, SigHandler::SigIgn) }?;
    Err(error)
}

/// Counts the System V shared memory segments, semaphore sets and message queues in this process's
/// IPC namespace.
pub(crate) fn count_ipc_objects() -> io::Result<u32> {
    const SHM_INFO: libc::c_int = 14; // from include/uapi/linux/shm.h
    // Each is larger than what the kernel writes: a shm_info, a seminfo, a msginfo.
    let mut found = [[0_u32; 32]; 3];
    let [segments, semaphores, queues] = &mut found;
    // SAFETY: these commands ignore the identifier. Each writes one struct, for which there is
    // room.
    let outcomes = unsafe {
        [
            libc::syscall(libc::SYS_shmctl, 0, SHM_INFO, segments),
            libc::syscall(libc::SYS_semctl, 0, 0, libc::SEM_INFO, semaphores),
            libc::syscall(libc::SYS_msgctl, 0, libc::MSG_INFO, queues),
        ]
    };
    if outcomes.contains(&-1) {
        return Err(io::Error::last_os_error());
    }
    // The fields used_ids, semusz and msgpool.
    Ok(found[0][0] + found[1][7] + found[2][0])
}

/// The Landlock version of the kernel; None without Landlock.
pub fn landlock_abi() -> Option<u32> {
    const VERSION_FLAG: u32 = 1;
    let call = libc::SYS_landlock_create_ruleset;
    // SAFETY: with this flag and without attributes the call reads no memory and creates nothing.
    let outcome =
        unsafe { libc::syscall(call, std::ptr::null::<libc::c_void>(), 0_usize, VERSION_FLAG) };
    u32::try_from(outcome).ok().filter(|version| *version > 0)
}

/// Makes a denied system call with arguments that can do nothing, and gives its errno.
pub(crate) fn probe_denied_call(number: libc::c_long) -> i32 {
    const NOTHING: libc::c_long = -1;
    let n = NOTHING;
    // SAFETY: the callers pass only numbers of denied calls. To none of them is -1 a valid
    // descriptor, address or command, so the call changes nothing even if it is let through.
    let outcome = unsafe { libc::syscall(number, n, n, n, n, n, n) };
    if outcome == -1 { nix::errno::Errno::last_raw() } else { 0 }
}

/// Takes (`F_RDLCK`) or gives back (`F_UNLCK`) a lease on an open file.
pub(crate) fn set_lease(file: BorrowedFd<'_>, kind: i32) -> io::Result<()> {
    // SAFETY: F_SETLEASE takes an int and reads no memory. The descriptor is open during the call.
    let outcome = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) };
    if outcome == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
