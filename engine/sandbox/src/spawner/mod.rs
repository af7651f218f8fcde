//! The spawner process. It has one thread, clones an init for each sandbox, and reaps it. It ends
//! when the node does.
//!
//! The spawner must never hold a writable descriptor of a file that somebody may execute (ETXTBSY),
//! and never parses a spec.
//!
//! As soon as an action has started, the spawner builds another sandbox of the same kind ahead of
//! time. The next action of that slot can use it if this one leaves something in its own sandbox.

pub(crate) mod clone_init;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::File,
    io::{self, Read, Write},
    num::NonZero,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixDatagram,
    },
    time::{Duration, Instant},
};

use nix::{
    libc,
    sys::{
        signal::{SigSet, SigmaskHow, Signal, sigprocmask},
        signalfd::{SfdFlags, SignalFd},
    },
    unistd::Pid,
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{PidfdFlags, Resource, Rlimit, getrlimit, pidfd_open, setrlimit},
};

use crate::{
    init,
    init::space_claims,
    messages::{
        self, ACTION_DESCRIPTORS, CgroupJoin, InitCommand, SandboxKey, SandboxNotice, SlotId,
        SpawnerRequest,
    },
    privileges,
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    seccomp::SeccompFilters,
    spawner::clone_init::{CloneResources, InitBuilder, InitProcess, KeptNamespaces},
    spec::ResourceUsage,
    sys::{self, ReapedChild},
};

/// Largest number of running actions, more than any node has worker slots.
const LIVE_SANDBOXES_MAX: usize = 4096;

/// Largest number of sandboxes that wait for an action. Each slot has at most one.
const READY_SANDBOXES_MAX: usize = 256;

/// Pause before a sandbox is built ahead. The kernel wakes the process that was told about a start
/// or an exit on the spawner's CPU, and moves it to another CPU only slowly.
const BUILD_DELAY: Duration = Duration::from_micros(250);

/// The pause when every CPU has an action: short actions end before it is over.
const BUILD_DELAY_BUSY: Duration = Duration::from_millis(5);

/// Maximum age of host mounts when an action starts with them. The operator may want to unmount
/// something, or may have replaced it.
const HOST_MOUNTS_TIME_MAX: Duration = Duration::from_secs(9);

/// Mount namespaces of ended actions that are collected before a separate process unmounts them.
const STALE_MOUNTS_MAX: usize = 32;

/// How long a busy spawner collects them. They hold the memory of the actions' files in /tmp.
const STALE_MOUNTS_TIME_MAX: Duration = Duration::from_millis(50);

/// Kept namespaces for each user: those of an action, and those of the sandbox that was built
/// beside it.
const KEPT_NAMESPACES_MAX: usize = 2;

/// Signals that the spawner reads from a signalfd or ignores. A Ctrl-C in the node's terminal must
/// not kill actions that the node still waits for.
const BLOCKED_SIGNALS: [Signal; 5] =
    [Signal::SIGCHLD, Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];

/// Runs the spawner and never returns. `main` calls it before anything else if the first argument
/// is [`crate::SPAWNER_ARGUMENT`]. Standard input is the control socket.
pub fn spawner_main() -> ! {
    uring::time_slices::request_short_time_slices();
    let stdin = io::stdin();
    let control = stdin.as_fd();
    let outcome = match SpawnerServer::start() {
        Ok(mut server) => server.serve(control),
        Err(error) => messages::send(control, &SandboxNotice::Unfit(error.to_string()), &[]),
    };
    if let Err(error) = outcome {
        let _ = writeln!(io::stderr(), "sandbox spawner: {error}");
        std::process::exit(1);
    }
    std::process::exit(0)
}

struct SpawnerServer {
    filter: SeccompFilters,
    /// None if the kernel refuses it. Installing a filter then takes longer.
    _filter_memory: Option<UnixDatagram>,
    signals: SignalFd,
    /// Pidfd of this process, by which an init sees that the spawner has ended. A pipe would not
    /// do: each new init holds both of its ends for a moment.
    spawner_pidfd: OwnedFd,
    /// The file of [`space_claims`].
    space_claims: OwnedFd,
    /// Inits that have an action or are reserved for one, until they are reaped.
    live: BTreeMap<Pid, LiveSandbox>,
    /// Mount namespaces whose actions have ended.
    stale_mounts: Vec<File>,
    /// Since when `stale_mounts` has not been empty.
    stale_since: Option<Instant>,
    /// Sandboxes without an action, by slot.
    ready: BTreeMap<SlotId, ReadySandbox>,
    /// Sandboxes to build when there is nothing else to do, by slot.
    requested: BTreeMap<SlotId, SandboxKey>,
    /// The directories of the cgroups (version 2) in which sandboxes are built ahead, by inode.
    cgroups: BTreeMap<u64, OwnedFd>,
    /// Namespaces without a process, by user.
    kept_namespaces: BTreeMap<u32, Vec<KeptNamespaces>>,
    /// When the last action was started or ended.
    last_change: Instant,
    /// CPUs for actions.
    cpus: usize,
    clone_resources: CloneResources,
}

/// An init that has an action, or that the node has reserved for one.
struct LiveSandbox {
    report: OwnedFd,
    /// Keeps the mounts alive past the end of the init. Otherwise the init would have to unmount
    /// them before it ends, which waits for every CPU, and the node waits for the init.
    mounts: Option<File>,
    kept: Option<KeptNamespaces>,
    key: SandboxKey,
}

/// An init without an action. Dropping it ends it.
struct ReadySandbox {
    init: InitProcess,
    key: SandboxKey,
    /// When its host mounts are too old for an action.
    expires_at: Instant,
}

impl SpawnerServer {
    fn start() -> io::Result<SpawnerServer> {
        // Fails only if this process already leads a process group.
        let _ = rustix::process::setsid();
        // Huge pages make sparsely used memory larger, and every fork copies its page tables.
        sys::forbid_huge_pages();
        sys::close_range(3, u32::MAX)?;
        privileges::restrict_spawner()?;
        // Each worker slot needs about fifteen descriptors. Actions get their own limit.
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
        // Actions would inherit ignored signals. The spawner does not rely on SIGPIPE: it sends
        // with MSG_NOSIGNAL.
        sys::reset_signals()?;
        let blocked = BLOCKED_SIGNALS.into_iter().collect::<SigSet>();
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&blocked), None)?;
        let mut children = SigSet::empty();
        children.add(Signal::SIGCHLD);
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        let filter = SeccompFilters::compile(random_number()?).map_err(io::Error::other)?;
        filter.install_for_spawner().map_err(io::Error::other)?;
        Ok(SpawnerServer {
            filter,
            _filter_memory: sys::keep_filter_memory().ok(),
            signals: SignalFd::with_flags(&children, flags)?,
            spawner_pidfd: pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?,
            space_claims: space_claims::create_file()?,
            live: BTreeMap::new(),
            stale_mounts: Vec::new(),
            stale_since: None,
            ready: BTreeMap::new(),
            requested: BTreeMap::new(),
            cgroups: BTreeMap::new(),
            kept_namespaces: BTreeMap::new(),
            last_change: Instant::now(),
            cpus: std::thread::available_parallelism().map_or(1, NonZero::get),
            clone_resources: CloneResources::new()?,
        })
    }

    fn serve(&mut self, control: BorrowedFd<'_>) -> io::Result<()> {
        loop {
            let mut watched = [
                PollFd::new(&control, PollFlags::IN),
                PollFd::from_borrowed_fd(self.signals.as_fd(), PollFlags::IN),
            ];
            match poll(&mut watched, self.poll_timeout().as_ref()) {
                Ok(_) => {}
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            }
            let (has_request, has_signal) =
                (!watched[0].revents().is_empty(), !watched[1].revents().is_empty());
            if has_signal {
                self.reap_inits()?;
            }
            self.expire_host_mounts();
            self.unmount_overdue();
            if !has_request {
                self.build_ahead();
                continue;
            }
            match messages::receive(control)? {
                None => return Ok(()),
                Some((SpawnerRequest::Hello { from_main_thread }, _)) => {
                    answer_hello(control, from_main_thread)?;
                }
                Some((SpawnerRequest::Spawn { key, has_overlay }, descriptors)) => {
                    self.handle_spawn(key, has_overlay, descriptors)
                }
                Some((SpawnerRequest::Reserve(key), report)) => self.handle_reserve(key, report),
                Some((SpawnerRequest::BuildAhead(key), _)) => self.request_build(key),
                Some((SpawnerRequest::MapRoot { uid }, report)) => answer_map_root(uid, report),
            }
        }
    }

    /// How long the spawner may sleep if no request comes; None for ever.
    fn poll_timeout(&self) -> Option<Timespec> {
        let ready = self.ready.values().map(|ready| ready.expires_at);
        let shared_roots =
            self.kept_namespaces.values().flatten().filter_map(KeptNamespaces::root_expires_at);
        let next = ready.chain(shared_roots).min();
        let next = next.map(|next| next.saturating_duration_since(Instant::now()));
        let is_idle = self.requested.is_empty() && self.stale_mounts.is_empty();
        let build =
            (!is_idle).then(|| self.build_delay().saturating_sub(self.last_change.elapsed()));
        let timeout = next.into_iter().chain(build).min()?;
        Timespec::try_from(timeout).ok()
    }

    fn build_delay(&self) -> Duration {
        if self.live.len() < self.cpus { BUILD_DELAY } else { BUILD_DELAY_BUSY }
    }

    /// Drops sandboxes and shared roots whose host mounts are too old.
    fn expire_host_mounts(&mut self) {
        let now = Instant::now();
        self.ready.retain(|_, ready| ready.expires_at > now);
        let kept = self.kept_namespaces.values_mut().flatten();
        self.stale_mounts.extend(kept.filter_map(|namespaces| namespaces.take_expired_root(now)));
    }

    /// Builds one requested sandbox. If none is requested, unmounts the mounts of one ended action.
    fn build_ahead(&mut self) {
        if self.last_change.elapsed() < self.build_delay() {
            return;
        }
        if self.requested.is_empty() {
            self.stale_mounts.pop();
        }
        if let Some((slot, key)) = self.requested.pop_first()
            && self.ready.len() < READY_SANDBOXES_MAX
            // Ignore a failure here: if it persists, the next action that needs a sandbox reports
            // it.
            && let Ok(init) = self.clone_init(&key, None)
        {
            let built_at = init
                .kept
                .as_ref()
                .and_then(KeptNamespaces::root_built_at)
                .unwrap_or_else(Instant::now);
            let expires_at = built_at + key.limit(HOST_MOUNTS_TIME_MAX);
            self.ready.insert(slot, ReadySandbox { init, key, expires_at });
        }
    }

    /// Starts an action and answers on its report socket.
    fn handle_spawn(&mut self, key: SandboxKey, has_overlay: bool, mut descriptors: Vec<OwnedFd>) {
        let further = descriptors.split_off(descriptors.len().min(ACTION_DESCRIPTORS));
        let Ok(streams) = <[OwnedFd; ACTION_DESCRIPTORS]>::try_from(descriptors) else {
            // The node sees that its descriptors are closed.
            return;
        };
        match self.start_action(&key, &streams, (&further, has_overlay)) {
            Ok(InitProcess { pid, kept, mounts, .. }) => {
                if self.live.len() < self.cpus {
                    std::thread::yield_now(); // the init may wait for this CPU
                }
                let [.., report] = streams;
                self.request_build(key.clone());
                self.live.insert(pid, LiveSandbox { report, mounts, kept, key });
                self.last_change = Instant::now();
            }
            Err(failure) => {
                // If nobody listens, the node has ended, and the spawner will end too.
                let report = streams[ACTION_DESCRIPTORS - 1].as_fd();
                let _ = messages::send(report, &SandboxNotice::Failed(failure), &[]);
            }
        }
    }

    /// Gives a sandbox to the node, which starts an action in it or drops it.
    fn handle_reserve(&mut self, key: SandboxKey, mut descriptors: Vec<OwnedFd>) {
        let Some(report) = descriptors.pop() else { return };
        let ready = match self.take_ready(&key) {
            Some(init) => Ok(init),
            None if self.live.len() < LIVE_SANDBOXES_MAX => self.clone_init(&key, None),
            None => Err(StepFailure::new(SandboxStep::Admit, libc::EAGAIN, "")),
        };
        // If nobody listens, the node has ended, and the spawner will end too.
        match ready {
            Ok(InitProcess { pid, pidfd, command_socket, kept, mounts }) => {
                let given = [pidfd.as_fd(), command_socket.as_fd()];
                let _ = messages::send(report.as_fd(), &SandboxNotice::Started, &given);
                self.live.insert(pid, LiveSandbox { report, mounts, kept, key });
            }
            Err(failure) => {
                drop(messages::send(report.as_fd(), &SandboxNotice::Failed(failure), &[]))
            }
        }
    }

    /// Remembers to build a sandbox for the next action of this kind, unless there is one.
    fn request_build(&mut self, key: SandboxKey) {
        if key.builds_ahead() && !self.ready.contains_key(&key.slot()) {
            self.requested.insert(key.slot(), key);
        }
    }

    fn start_action(
        &mut self,
        key: &SandboxKey,
        streams: &[OwnedFd; ACTION_DESCRIPTORS],
        (further, has_overlay): (&[OwnedFd], bool),
    ) -> Result<InitProcess, StepFailure> {
        if self.live.len() >= LIVE_SANDBOXES_MAX {
            return Err(StepFailure::new(SandboxStep::Admit, libc::EAGAIN, ""));
        }
        let (init_cgroup, further) = match (key.cgroup, further) {
            (CgroupJoin::V2 { .. }, [cgroup, further @ ..]) => (Some(cgroup.as_fd()), further),
            _ => (None, further),
        };
        if let (CgroupJoin::V2 { inode, builds_ahead: true }, Some(cgroup)) =
            (key.cgroup, init_cgroup)
            && self.cgroups.len() < LIVE_SANDBOXES_MAX
            && let Entry::Vacant(entry) = self.cgroups.entry(inode)
        {
            entry.insert(cgroup.try_clone_to_owned().at(SandboxStep::JoinCgroup)?);
        }
        let init = match self.take_ready(key) {
            Some(init) => init,
            None => self.clone_init(key, Some(init_cgroup))?,
        };
        let report = streams[ACTION_DESCRIPTORS - 1].as_fd();
        let descriptors = [init.pidfd.as_fd(), init.command_socket.as_fd()];
        messages::send(report, &SandboxNotice::Started, &descriptors)
            .at(SandboxStep::CloneNamespaces)?;
        let given: Vec<_> = streams.iter().chain(further).map(AsFd::as_fd).collect();
        let command = InitCommand::RunAction { has_overlay };
        match messages::send(init.command_socket.as_fd(), &command, &given) {
            // The node may have killed the init meanwhile. It will hear of its end.
            Err(error) if messages::is_peer_gone(&error) => Ok(init),
            outcome => outcome.map(|()| init).at(SandboxStep::CloneNamespaces),
        }
    }

    /// Gives a live sandbox that was built for this kind of action.
    fn take_ready(&mut self, key: &SandboxKey) -> Option<InitProcess> {
        let ready = self.ready.remove(&key.slot()).filter(|ready| ready.key == *key)?;
        let ended = messages::wait_readable(ready.init.pidfd.as_fd(), Some(Duration::ZERO));
        matches!(ended, Ok(false)).then_some(ready.init)
    }

    /// Clones an init, which starts to build. `awaited` is set if an action already waits for it,
    /// and holds the cgroup into which it is cloned.
    fn clone_init(
        &mut self,
        key: &SandboxKey,
        awaited: Option<Option<BorrowedFd<'_>>>,
    ) -> Result<InitProcess, StepFailure> {
        let cgroup = match (awaited, key.cgroup) {
            (None, CgroupJoin::V2 { inode, .. }) => Some(
                self.cgroups.get(&inode).ok_or(Errno::NOENT).at(SandboxStep::JoinCgroup)?.as_fd(),
            ),
            _ => awaited.flatten(),
        };
        let kept = self.kept_namespaces.get_mut(&key.uid).filter(|_| !key.is_single_use);
        let mut namespaces = kept.and_then(Vec::pop).filter(|namespaces| namespaces.matches(key));
        let now = Instant::now();
        let take_unfit_root = |namespaces: &mut KeptNamespaces| {
            namespaces.take_expired_root(now).or_else(|| namespaces.take_mismatched_root(key))
        };
        if let Some(mounts) = namespaces.as_mut().and_then(take_unfit_root) {
            self.stale_mounts.push(mounts);
        }
        let mounts_since = namespaces.as_ref().and_then(KeptNamespaces::root_built_at);
        let builder = InitBuilder {
            key,
            filter: &self.filter,
            spawner_pidfd: self.spawner_pidfd.as_fd(),
            space_claims: self.space_claims.as_fd(),
            good_until: mounts_since.unwrap_or(now) + key.limit(HOST_MOUNTS_TIME_MAX),
            cgroup,
            is_awaited: awaited.is_some(),
        };
        let init = builder.clone_init(namespaces, &mut self.clone_resources)?;
        init.allow_build()?;
        Ok(init)
    }

    /// Unmounts the collected mounts if the spawner has had no idle time for them.
    fn unmount_overdue(&mut self) {
        let is_overdue = |since: Instant| since.elapsed() > STALE_MOUNTS_TIME_MAX;
        if !self.stale_mounts.is_empty() && self.stale_since.is_some_and(is_overdue) {
            self.unmount_stale();
        }
        let since = || self.stale_since.unwrap_or_else(Instant::now);
        self.stale_since = (!self.stale_mounts.is_empty()).then(since);
    }

    /// Unmounts the collected mounts in a separate process, so that the spawner does not wait.
    fn unmount_stale(&mut self) {
        // Without a socket pair or a new process, the spawner unmounts them itself.
        let Ok((own_end, other_end)) = messages::socket_pair() else {
            return self.stale_mounts.clear();
        };
        if let Ok(None) = sys::fork() {
            drop(own_end);
            let mut kept: Vec<_> = self.stale_mounts.iter().map(AsFd::as_fd).collect();
            kept.push(other_end.as_fd());
            let _ = init::close_descriptors_except(&kept);
            // Wait until the spawner has closed its descriptors: the last process to close them
            // does the unmounting.
            let _ = messages::wait_readable(other_end.as_fd(), None);
            sys::exit_now(0)
        }
        self.stale_mounts.clear();
    }

    fn reap_inits(&mut self) -> io::Result<()> {
        // Signals are merged, so one may stand for several children.
        while self.signals.read_signal()?.is_some() {}
        loop {
            match sys::reap_child(libc::WNOHANG) {
                Ok(None) | Err(nix::Error::ECHILD) => return Ok(()),
                Ok(Some(reaped)) => self.finish_sandbox(&reaped),
                Err(nix::Error::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Reports what the init used, and keeps what other sandboxes can use.
    fn finish_sandbox(&mut self, reaped: &ReapedChild) {
        self.ready.retain(|_, ready| ready.init.pid != reaped.pid);
        let Some(sandbox) = self.live.remove(&reaped.pid) else { return };
        let LiveSandbox { report, mounts, kept, key } = sandbox;
        let uid = key.uid;
        self.last_change = Instant::now();
        messages::try_send(
            report.as_fd(),
            &SandboxNotice::Reaped(ResourceUsage::from_rusage(&reaped.usage)),
        );
        self.stale_mounts.extend(mounts);
        if self.stale_mounts.len() >= STALE_MOUNTS_MAX {
            self.unmount_stale();
        }
        if let Some(kept) = kept.filter(|_| reaped.status == 0)
            && (self.kept_namespaces.contains_key(&uid)
                || self.kept_namespaces.len() < READY_SANDBOXES_MAX)
        {
            let of_user = self.kept_namespaces.entry(uid).or_default();
            of_user.push(kept);
            of_user.truncate(KEPT_NAMESPACES_MAX);
        }
        // The sandbox that was built beside a long action has expired by now.
        self.request_build(key);
    }
}

fn random_number() -> io::Result<u64> {
    let mut bytes = [0; size_of::<u64>()];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Gives the node a user namespace, if it can be made.
fn answer_map_root(uid: u32, mut report: Vec<OwnedFd>) {
    let Some(report) = report.pop() else { return };
    // If nobody listens, the node has ended, and the spawner will end too.
    let _ = match clone_init::map_root_to(uid) {
        Ok(namespace) => {
            messages::send(report.as_fd(), &SandboxNotice::RootMapped, &[namespace.as_fd()])
        }
        Err(failure) => messages::send(report.as_fd(), &SandboxNotice::Failed(failure), &[]),
    };
}

fn answer_hello(control: BorrowedFd<'_>, from_main_thread: bool) -> io::Result<()> {
    if from_main_thread {
        // If the node died before this call, no signal comes, but the control socket is closed.
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    }
    messages::send(control, &SandboxNotice::Ready, &[])
}
