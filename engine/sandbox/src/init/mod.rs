//! The init of a sandbox (pid 1). It builds the sandbox, runs one action after the other in it, and
//! ends when the sandbox cannot be used again.
//!
//! How a sandbox is reused:
//!
//! 1. The init builds the sandbox without knowing its action, and preforks the process that will
//!    become the action ([`build_sandbox`]).
//! 2. The node or the spawner sends an action. The init mounts the action's exec root and lets the
//!    preforked process execute the program ([`run_action`]).
//! 3. When the program has exited, the init kills and reaps all other processes and reports the
//!    exit to the node.
//! 4. The init compares the sandbox with its state before the first action
//!    ([`leftovers::CleanState`]): files, modes, sockets, limits. If anything differs, the init
//!    ends, and the next action gets a new sandbox.
//! 5. Otherwise the init unmounts the exec root, preforks the next process and tells the node until
//!    when the sandbox can be used ([`reset_sandbox`]). It goes on with step 2.
//!
//! A sandbox that is not in the default mode ends after step 3 ([`single_use`]).

pub(crate) mod etc_files;
pub(crate) mod image;
pub(crate) mod leftovers;
pub(crate) mod mount_point;
pub(crate) mod mounts;
pub(crate) mod network;
pub(crate) mod proc;
pub(crate) mod reaper;
pub(crate) mod single_use;
pub(crate) mod space_claims;
pub(crate) mod space_watch;
pub(crate) mod time_watch;
pub(crate) mod writable_image;

use std::{
    ffi::CStr,
    fs::File,
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd},
        unix::fs::FileExt,
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::{libc, sched::CloneFlags};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use crate::{
    action::{
        ProcessSetup,
        preforked_action::{self, PreforkedAction},
    },
    cgroup,
    init::{
        etc_files::EtcFiles, leftovers::CleanState, mounts::HostMounts, reaper::Reaper,
        single_use::SingleUseSandbox, space_claims::SpaceClaims, space_watch::ShortageWatch,
        writable_image::WritableDirectories,
    },
    messages::{self, CgroupJoin, InitCommand, MonotonicInstant, SandboxNotice},
    privileges,
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    seccomp::SeccompFilters,
    security_layer::SecurityLayer,
    spec::{ExitReport, KILLED_EXIT_CODE},
    sys,
};

/// Process names of an init, for operators and tests.
const NAME_WAITING: &CStr = c"sandbox-ready";
const NAME_RUNNING: &CStr = c"sandbox-init";

/// Stack of an init. The process that becomes the action uses as much until it executes its
/// program.
pub(crate) const STACK_BYTES: usize = 1 << 20;

/// How long the init waits after an action before it checks for leftovers, unless the next action
/// is there. The check uses the CPU on which the node would go on with the result.
const REUSE_CHECK_DELAY: Duration = Duration::from_micros(500);

/// Memory that an action leaves in the init, besides the size of its spec. The sandbox ends when
/// the sum for all actions exceeds the maximum, because it counts as memory of the next action.
const LEAKED_BYTES_PER_ACTION: i64 = 1 << 10;
const LEAKED_BYTES_MAX: i64 = 1 << 19;

/// Written to `ns_last_pid`, so that the next process gets the same pid as in a new sandbox.
const FIRST_PID: &[u8] = b"1";

/// What an init gets from the spawner that cloned it.
pub(crate) struct InitContext<'a> {
    /// The spawner or the node sends commands here. When it is closed, the sandbox is no longer
    /// needed.
    pub(crate) command_socket: BorrowedFd<'a>,
    /// Pidfd of the spawner: readable once the spawner has ended.
    pub(crate) spawner_pidfd: BorrowedFd<'a>,
    pub(crate) space_claims: SpaceClaims<'a>,
    pub(crate) filter: &'a SeccompFilters,
    pub(crate) template: &'a [u8],
    /// Until when an action may start with the mounts that this init has of the host.
    pub(crate) good_until: Instant,
    /// Whether an action waits for this sandbox already. It is then told why the sandbox could not
    /// be built.
    pub(crate) is_awaited: bool,
    /// In version 1 the init joins the cgroup only when its action comes.
    pub(crate) cgroup: CgroupJoin,
    pub(crate) root: RootSource,
}

/// Where the root comes from, the part of a sandbox that no action can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RootSource {
    /// This init builds the root for itself.
    BuildPrivate,
    /// This init builds the root, and the spawner keeps it for others.
    BuildShared,
    /// Another init built the root, and this one was cloned into a copy of it.
    UseShared,
}

/// The descriptors that come with an action.
struct ActionDescriptors {
    spec: OwnedFd,
    /// Standard input, output and error. None once the action has them.
    streams: Option<[OwnedFd; 3]>,
    /// Report socket of the sandbox. It comes with the first action.
    report: OwnedFd,
    /// Files by which the init joins the action's cgroup, if it was not cloned into it.
    join_files: Vec<OwnedFd>,
    /// A mount that contains the exec root ([`crate::OverlayMounter`]). None once it is mounted,
    /// and for an exec root without one.
    overlay: Option<OwnedFd>,
}

/// A sandbox that is ready for an action.
struct BuiltSandbox {
    scratch: Vec<OwnedFd>,
    /// Stack of the processes that share the init's memory. Only one exists at a time.
    stack: Vec<u8>,
    /// None if the action is already there, or if the init has yet to join the action's cgroup.
    preforked: Option<PreforkedAction>,
    /// Whether the init has joined the cgroup of its actions.
    has_cgroup: bool,
    /// The state of the sandbox before its first action. None if the kernel does not tell enough:
    /// the sandbox then serves one action.
    clean_state: Option<CleanState>,
    last_pid_file: Option<File>,
    /// Whether the last action had an overlay.
    has_overlay: bool,
    /// Has the stopped calls, which [`ShortageWatch`] answers.
    listener: Option<OwnedFd>,
    /// None in the default mode.
    single_use: Option<SingleUseSandbox>,
}

/// Builds the sandbox and runs actions in it until it cannot be used again. Exits with 0 if its
/// root and its network can be used by other sandboxes.
pub(crate) fn run(context: &InitContext<'_>) -> ! {
    let _ = rustix::thread::set_name(NAME_WAITING); // for people who look at the process list
    let mut sandbox = build_sandbox(context);
    if sandbox.is_err() && !context.is_awaited {
        sys::exit_now(1)
    }
    let preforked = sandbox.as_ref().ok().and_then(|sandbox| sandbox.preforked.as_ref());
    let mut next_action = receive_action(context.command_socket, preforked, None);
    let mut leaked_bytes = 0_i64;
    while let Some(mut action) = next_action {
        let _ = rustix::thread::set_name(NAME_RUNNING);
        let outcome = match &mut sandbox {
            Ok(sandbox) => run_action(sandbox, &mut action, context),
            Err(failure) => Err(failure.clone()),
        };
        // The kernel may have killed the process for lack of memory within an allocation, while it
        // still shared the init's heap.
        let is_intact = outcome.as_ref().is_ok_and(|report| report.exit_code != KILLED_EXIT_CODE);
        let notice = outcome.map_or_else(SandboxNotice::Failed, SandboxNotice::Ended);
        // If nobody listens, there is nobody to tell. The same holds below.
        let _ = messages::send(action.report.as_fd(), &notice, &[]);
        let _ = messages::wait_readable(context.command_socket, Some(REUSE_CHECK_DELAY));
        let spec_bytes = rustix::fs::fstat(&action.spec).map_or(i64::MAX, |file| file.st_size);
        leaked_bytes =
            leaked_bytes.saturating_add(LEAKED_BYTES_PER_ACTION).saturating_add(spec_bytes);
        let is_reusable =
            is_intact && leaked_bytes < LEAKED_BYTES_MAX && Instant::now() < context.good_until;
        let reusable = sandbox.as_mut().ok().filter(|_| is_reusable);
        let good_until = reusable.and_then(|sandbox| reset_sandbox(sandbox, context).ok()?);
        let _ = messages::send(action.report.as_fd(), &SandboxNotice::Reusable(good_until), &[]);
        let sandbox = sandbox.as_ref().ok();
        if good_until.is_none() {
            let clean_state = sandbox.and_then(|sandbox| sandbox.clean_state.as_ref());
            sys::exit_now(if clean_state.is_some_and(CleanState::has_no_socket) { 0 } else { 1 })
        }
        let preforked = sandbox.and_then(|sandbox| sandbox.preforked.as_ref());
        next_action = receive_action(context.command_socket, preforked, Some(action.report));
    }
    sys::exit_now(0)
}

/// Takes every step that needs no action. The order matters; the comments say why.
fn build_sandbox(context: &InitContext<'_>) -> Result<BuiltSandbox, StepFailure> {
    wait_for_user_map(context.command_socket)?;
    // Also closes the spawner's control socket.
    close_inherited(context).at(SandboxStep::CloneNamespaces)?;
    sys::pass_on_termination().at(SandboxStep::CloneNamespaces)?;
    let template = messages::template_from_bytes(context.template).at(SandboxStep::ReadSpec)?;
    let new_root = match context.root {
        RootSource::UseShared => None,
        // While the host's paths are still visible.
        _ => Some((mounts::open_host_mounts(&template)?, EtcFiles::read(&template))),
    };
    // Before the mounts, so that their files belong to the action.
    privileges::become_action_user(template.user.ids)?;
    die_with_spawner(context.spawner_pidfd)?; // after the change of user, which resets the signal
    if let Some((host_mounts, etc_files)) = new_root {
        build_root(&host_mounts, &etc_files)?;
        network::set_up_network(template.host_network)?;
    }
    if context.root == RootSource::BuildShared {
        // Mounts from here on belong to this sandbox alone, not to the shared root.
        nix::sched::unshare(CloneFlags::CLONE_NEWNS).at(SandboxStep::NewRoot)?;
    }
    let writable = WritableDirectories::plan(&template);
    let mut scratch = mounts::mount_scratch(&template, &writable)?;
    if template.mode.keeps_scratch {
        scratch.extend(mounts::mount_kept_scratch(&template)?);
    }
    mounts::mount_terminals()?;
    let last_pid_file = proc::open_last_pid_file();
    let single_use = SingleUseSandbox::prepare(&template)?;
    // A nested sandbox can mount its own /proc only while a complete one is visible.
    if !template.mode.namespaces {
        proc::mount_proc()?;
    }
    privileges::restrict_to_mounting()?; // from here on only CAP_SYS_ADMIN is needed
    let has_own_network = !network::uses_host_network(template.host_network);
    let record = || CleanState::record(has_own_network, writable.copied_paths()).ok();
    let clean_state = single_use.is_none().then(record).flatten();
    drop(writable);
    let mut stack = vec![0; STACK_BYTES];
    let has_cgroup = !matches!(context.cgroup, CgroupJoin::V1 { .. });
    if has_cgroup {
        enter_cgroup(context, &[])?;
    }
    let mut listener = None;
    if single_use.is_none() {
        // What later steps need of the calls that it denies, they make with the secret.
        listener = context.filter.install_for_sandbox(template.mode)?;
    }
    let preforked = if has_cgroup && !context.is_awaited && single_use.is_none() {
        Some(PreforkedAction::prefork(&scratch, &mut stack)?)
    } else {
        None
    };
    Ok(BuiltSandbox {
        scratch,
        stack,
        preforked,
        has_cgroup,
        clean_state,
        last_pid_file,
        has_overlay: false,
        listener,
        single_use,
    })
}

/// Builds the root. It contains nothing of any action.
fn build_root(host_mounts: &HostMounts, etc_files: &EtcFiles) -> Result<(), StepFailure> {
    let root = mounts::create_root(host_mounts)?;
    // The kernel allows it only while the host's /proc is visible.
    let proc = proc::create_detached_proc()?;
    mounts::switch_root(&root)?; // from here on every path is inside the sandbox
    etc_files.write().at(SandboxStep::WriteEtc)?;
    proc::attach_complete_proc(&proc)?;
    mounts::place_host_mounts(host_mounts)
}

/// Takes every step that needs the action, in this order, and runs it.
fn run_action(
    sandbox: &mut BuiltSandbox,
    action: &mut ActionDescriptors,
    context: &InitContext<'_>,
) -> Result<ExitReport, StepFailure> {
    if !sandbox.has_cgroup {
        // Limits and counts what follows.
        enter_cgroup(context, &action.join_files)?;
        sandbox.has_cgroup = true;
    }
    let spec = messages::spec_from_file(action.spec.as_fd()).at(SandboxStep::ReadSpec)?;
    sandbox.has_overlay = action.overlay.is_some();
    mounts::mount_exec_root(&spec, action.overlay.take(), context.filter.init_secret)?;
    if let Some(single_use) = &sandbox.single_use {
        single_use.isolate_exec_root(sandbox.has_overlay)?;
        sandbox.listener = context.filter.install_for_sandbox(single_use.mode)?;
    }
    let (listener, claims) = (sandbox.listener.as_ref(), context.space_claims);
    let mut space = ShortageWatch::new(&spec, &sandbox.scratch, listener, claims, &action.report);
    let started = SystemTime::now();
    // The init keeps no copy of the streams: who reads them sees at once when the action closes
    // them.
    let streams = action.streams.take();
    let [stdin, stdout, stderr] = streams.ok_or(Errno::BADF).at(SandboxStep::Vanished)?;
    let program = match &sandbox.preforked {
        Some(preforked) => {
            let descriptors = [&stdin, &stdout, &stderr, &action.report];
            preforked.send_action(spec, &descriptors.map(AsFd::as_fd)).at(SandboxStep::Vanished)?;
            preforked.pid
        }
        None => {
            let streams = [&stdin, &stdout, &stderr].map(AsFd::as_fd);
            let single_use = sandbox.single_use.as_ref();
            let setup = ProcessSetup {
                scratch: &sandbox.scratch,
                single_use: single_use.map(|sandbox| (sandbox, context.filter.init_secret)),
            };
            let (stack, report) = (&mut sandbox.stack, action.report.as_fd());
            preforked_action::fork_and_exec(setup, stack, &spec, streams, report)?
        }
    };
    drop((stdin, stdout, stderr));
    let mut reaper = Reaper::new();
    let exit_code = reaper.wait_for_exit_code(program, &mut space).at(SandboxStep::Vanished)?;
    let ended = SystemTime::now();
    // Before the other processes are killed, which frees their unnamed files.
    space.measure_scratch();
    // Before the report, on which the node goes on.
    let usage = reaper.kill_remaining().at(SandboxStep::Vanished)?;
    space.find_interruptions().at(SandboxStep::Vanished)?;
    Ok(ExitReport {
        exit_code,
        usage,
        started_unix_nanoseconds: unix_nanoseconds(started),
        ended_unix_nanoseconds: unix_nanoseconds(ended),
        space: space.report,
        times: space.times.report,
    })
}

/// Joins the action's cgroup. In version 2 the action can read its limits.
fn enter_cgroup(context: &InitContext<'_>, join_files: &[OwnedFd]) -> Result<(), StepFailure> {
    cgroup::enter_cgroup(join_files, context.filter.init_secret).at(SandboxStep::JoinCgroup)?;
    if matches!(context.cgroup, CgroupJoin::V2 { .. }) {
        mounts::mount_cgroup();
    }
    Ok(())
}

/// Makes the sandbox ready for another action. Gives until when it can be used, or None if the last
/// action left something in it.
fn reset_sandbox(
    sandbox: &mut BuiltSandbox,
    context: &InitContext<'_>,
) -> Result<Option<MonotonicInstant>, StepFailure> {
    sandbox.preforked = None; // closes its socket too
    let Some(clean_state) = sandbox.clean_state.as_ref().filter(|state| state.is_clean()) else {
        return Ok(None);
    };
    let secret = context.filter.init_secret;
    mounts::unmount_exec_root(sandbox.has_overlay, secret)?;
    // An IPC namespace that root made has no usable POSIX message queues: their directory belongs
    // to a user that does not exist in the sandbox.
    let may_have_queues = context.root == RootSource::BuildPrivate;
    if SecurityLayer::Ipc.holds() && (may_have_queues || !matches!(sys::count_ipc_objects(), Ok(0)))
    {
        sys::unshare(libc::CLONE_NEWIPC, secret).at(SandboxStep::CloneNamespaces)?;
    }
    clean_state.reset_times().at(SandboxStep::PlaceMounts)?;
    sys::forbid_huge_pages(); // the program of the last action was allowed them
    if let Some(last_pid_file) = &sandbox.last_pid_file {
        // Output may depend on pids, and must not depend on earlier actions.
        last_pid_file.write_at(FIRST_PID, 0).at(SandboxStep::Proc)?;
    }
    // If the next action is already there, preforking would save nothing.
    if !messages::wait_readable(context.command_socket, Some(Duration::ZERO))
        .at(SandboxStep::Fork)?
    {
        let preforked = PreforkedAction::prefork(&sandbox.scratch, &mut sandbox.stack)?;
        sandbox.preforked = Some(preforked);
    }
    let _ = rustix::thread::set_name(NAME_WAITING);
    MonotonicInstant::from_instant(context.good_until).map(Some).at(SandboxStep::Vanished)
}

/// Waits for an action. None if there will be none, or if the preforked process has died. `report`
/// is the sandbox's report socket, which comes only with the first action, as do the files of the
/// cgroup.
fn receive_action(
    command_socket: BorrowedFd<'_>,
    preforked: Option<&PreforkedAction>,
    report: Option<OwnedFd>,
) -> Option<ActionDescriptors> {
    if let Some(preforked) = preforked
        && !messages::wait_first_readable(command_socket, preforked.command_socket.as_fd(), None)
            .ok()?
    {
        return None;
    }
    let Ok(Some((InitCommand::RunAction { has_overlay }, mut descriptors))) =
        messages::receive(command_socket)
    else {
        return None;
    };
    let overlay = if has_overlay { Some(descriptors.pop()?) } else { None };
    let mut received = descriptors.into_iter();
    let (spec, streams) =
        (received.next()?, [received.next()?, received.next()?, received.next()?]);
    let report = report.or_else(|| received.next())?;
    let (streams, join_files) = (Some(streams), received.collect());
    Some(ActionDescriptors { spec, streams, report, join_files, overlay })
}

/// Points the standard streams at /dev/null and closes all other descriptors. Descriptor 0 was the
/// spawner's control socket.
fn close_inherited(context: &InitContext<'_>) -> io::Result<()> {
    let dev_null = rustix::fs::open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    rustix::stdio::dup2_stdin(&dev_null)?;
    rustix::stdio::dup2_stdout(&dev_null)?;
    rustix::stdio::dup2_stderr(&dev_null)?;
    // `close_descriptors_except` closes it.
    let _ = dev_null.into_raw_fd();
    close_descriptors_except(&[
        context.command_socket,
        context.spawner_pidfd,
        context.space_claims.0,
    ])
}

/// Closes all descriptors but the standard streams and `kept`.
pub(crate) fn close_descriptors_except(kept: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut kept: Vec<_> = kept.iter().map(|fd| fd.as_raw_fd() as u32).collect();
    kept.sort_unstable();
    let mut next = 3;
    for fd in kept {
        if fd > next {
            sys::close_range(next, fd - 1)?;
        }
        next = fd + 1;
    }
    sys::close_range(next, u32::MAX)
}

/// The same for a process that shares its descriptors with another one. The other process keeps all
/// of them.
pub(crate) fn unshare_descriptors_except(kept: &[BorrowedFd<'_>]) -> io::Result<()> {
    let highest = kept.iter().map(AsRawFd::as_raw_fd).max().unwrap_or_default();
    sys::unshare_descriptors(highest as u32 + 1)?;
    close_descriptors_except(kept)
}

fn wait_for_user_map(command_socket: BorrowedFd<'_>) -> Result<(), StepFailure> {
    match messages::receive(command_socket).at(SandboxStep::MapUser)? {
        Some((InitCommand::UserMapped, _)) => Ok(()),
        // The spawner has reported the failure, or is dead.
        _ => sys::exit_now(1),
    }
}

/// Has the kernel kill this process when the spawner ends. `spawner` tells whether it ended before
/// this call.
fn die_with_spawner(spawner: BorrowedFd<'_>) -> Result<(), StepFailure> {
    let signal = rustix::process::Signal::KILL;
    rustix::process::set_parent_process_death_signal(Some(signal))
        .at(SandboxStep::DieWithSpawner)?;
    let now = Some(Duration::ZERO);
    match messages::wait_readable(spawner.as_fd(), now).at(SandboxStep::DieWithSpawner)? {
        false => Ok(()),
        true => sys::exit_now(1),
    }
}

fn unix_nanoseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
