//! The node's handle to the spawner process: start it, start actions through it, and replace it if
//! it dies. The node itself never forks an action.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustix::process::{Pid, Signal};

use crate::{
    cgroup::SlotCgroup,
    messages::{self, CgroupJoin, SandboxKey, SandboxNotice, SpawnerRequest},
    node::{reserved_sandbox::ReservedSandbox, sandboxed_process::SandboxedProcess},
    sandbox_step::{SandboxStep, StepFailure},
    spec::SandboxSpec,
};

/// How long the spawner may take to start. The node sees at once if it ends instead.
const SPAWNER_START_TIME_MAX: Duration = Duration::from_secs(60);

/// How long the spawner may take to start an action. It only has to clone a process and write four
/// files in /proc, so a spawner that takes longer hangs.
const SPAWNER_ANSWER_TIME_MAX: Duration = Duration::from_secs(20);

/// Why an action did not start, or cannot be waited for. This is always the node's fault, never the
/// action's.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// The spawner did not start.
    #[error("cannot start the sandbox spawner")]
    Start(#[source] io::Error),
    /// The spawner started, but cannot serve.
    #[error("the sandbox spawner failed to initialize: {0}")]
    Unfit(String),
    /// The spawner has died, and so has its replacement.
    #[error("the sandbox spawner has died")]
    SpawnerGone,
    /// A socket or a memfd failed.
    #[error("cannot send messages to the sandbox spawner")]
    Socket(#[source] io::Error),
    /// The spawner could not make this sandbox.
    #[error("the sandbox spawner cannot start the action")]
    Refused(#[source] StepFailure),
}

/// A running spawner. Dropping it ends the spawner and every action that it started. A spawner that
/// has died or hangs is replaced when the next action starts.
#[derive(Debug)]
pub struct Spawner {
    program: PathBuf,
    process: Mutex<Arc<SpawnerProcess>>,
    restarts: AtomicU64,
    /// Standard input of actions without one.
    dev_null: File,
    /// See [`SandboxKey`].
    time_factor: u32,
}

/// What an action may have besides its spec and its output streams.
#[derive(Debug, Default)]
pub struct LaunchOptions<'a> {
    /// Standard input. None: it is empty.
    pub stdin: Option<BorrowedFd<'a>>,
    /// The cgroup in which the action runs. Its limits are set.
    pub cgroup: Option<&'a SlotCgroup>,
    /// A sandbox for the action. Another one is used if this is of the wrong kind or has ended.
    pub reserved: Option<ReservedSandbox>,
    /// A mount from an [`OverlayMounter`](crate::OverlayMounter): the action's exec root is
    /// [`OVERLAY_ROOT`](crate::OVERLAY_ROOT) in it. The sandbox takes the mount, so it serves one
    /// action.
    pub overlay: Option<BorrowedFd<'a>>,
}

/// One spawner process.
#[derive(Debug)]
struct SpawnerProcess {
    // None only while it is dropped.
    control_socket: Option<OwnedFd>,
    child: std::process::Child,
}

/// An action to start: its kind of sandbox, and the descriptors that it needs.
#[derive(Clone, Copy)]
pub(crate) struct ActionLaunch<'a> {
    pub(crate) key: &'a SandboxKey,
    spec: BorrowedFd<'a>,
    streams: [BorrowedFd<'a>; 3],
    join_files: &'a [BorrowedFd<'a>],
    pub(crate) overlay: Option<BorrowedFd<'a>>,
}

impl<'a> ActionLaunch<'a> {
    /// The descriptors of the message that starts the action. An init that already has a report
    /// socket needs neither `report` nor the files of the cgroup.
    pub(crate) fn descriptors(&self, report: Option<BorrowedFd<'a>>) -> Vec<BorrowedFd<'a>> {
        let [stdin, stdout, stderr] = self.streams;
        let own = [self.spec, stdin, stdout, stderr].into_iter();
        let first =
            report.map(|report| [report].into_iter().chain(self.join_files.iter().copied()));
        own.chain(first.into_iter().flatten()).chain(self.overlay).collect()
    }
}

impl Spawner {
    /// Starts this program again as a spawner. Call it on the main thread before any other thread
    /// exists. `main` must begin with [`crate::spawner_main`].
    pub fn start() -> Result<Spawner, SpawnError> {
        Spawner::start_program(Path::new("/proc/self/exe"))
    }

    /// As [`Spawner::start`], with another program.
    pub fn start_program(program: &Path) -> Result<Spawner, SpawnError> {
        let process = Mutex::new(Arc::new(SpawnerProcess::start(program)?));
        let dev_null = File::open("/dev/null").map_err(SpawnError::Start)?;
        let (program, restarts) = (program.to_owned(), AtomicU64::new(0));
        Ok(Spawner { program, process, restarts, dev_null, time_factor: 1 })
    }

    /// Lets sandboxes wait for their actions longer, and the node for the spawner, so that a test
    /// does not depend on the speed of its machine.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_time_factor(mut self, time_factor: u32) -> Spawner {
        self.time_factor = time_factor;
        self
    }

    /// Starts an action. It runs when this returns. If the spawner has died, starts another one.
    pub fn spawn(
        &self,
        spec: &SandboxSpec,
        [stdout, stderr]: [BorrowedFd<'_>; 2],
        options: LaunchOptions<'_>,
    ) -> Result<SandboxedProcess, SpawnError> {
        let spec_file = messages::spec_to_file(spec).map_err(SpawnError::Socket)?;
        let (cgroup, join_files) = options
            .cgroup
            .map_or_else(|| (CgroupJoin::NoCgroup, Vec::new()), SlotCgroup::join_files);
        let key = &SandboxKey {
            uid: spec.uid,
            gid: spec.gid,
            inside: spec.user.ids,
            network: spec.host_network,
            is_single_use: spec.mode.is_single_use() || spec.exec_root_path.is_some(),
            has_containers: spec.mode.containers,
            cgroup,
            template: encode_template(spec)?,
            time_factor: self.time_factor,
        };
        let stdin = options.stdin.unwrap_or(self.dev_null.as_fd());
        let launch = ActionLaunch {
            key,
            spec: spec_file.as_fd(),
            streams: [stdin, stdout, stderr],
            join_files: &join_files,
            overlay: options.overlay,
        };
        if let Some(process) = options.reserved.and_then(|sandbox| sandbox.start_action(&launch)) {
            return Ok(process);
        }
        options.cgroup.into_iter().for_each(SlotCgroup::wait_for_previous_sandbox);
        let spawner = self.current_process().clone();
        match spawner.spawn(launch) {
            // The action has not started, so it can be started again.
            Err(SpawnError::SpawnerGone) => self.restart(&spawner)?.spawn(launch),
            outcome => outcome,
        }
    }

    /// Gives the sandbox of an action that has exited, or another one of the same kind, in which
    /// the next action starts sooner. None if there is none. Use it within a second or drop it,
    /// because it holds mounts of the host.
    pub fn reserve(&self, ended: SandboxedProcess) -> Option<ReservedSandbox> {
        let key = ended.key.clone();
        if let Some(reserved) = ended.into_reserved().and_then(ReservedSandbox::wait_until_reusable)
        {
            return Some(reserved);
        }
        let key = Some(key).filter(|key| key.builds_ahead())?;
        let process = self.current_process().clone();
        ReservedSandbox::request(process.control_socket(), key).ok()?
    }

    /// Asks the spawner to build another sandbox like that of a long-running action.
    pub fn build_ahead(&self, running: &SandboxedProcess) {
        // Does not block: a spawner that hangs must not keep the caller from the action's deadline.
        messages::try_send(
            self.current_process().control_socket(),
            &SpawnerRequest::BuildAhead(running.key.clone()),
        );
    }

    /// Gives a user namespace in which root is the user `uid`.
    pub(crate) fn map_root_to(&self, uid: u32) -> Result<OwnedFd, SpawnError> {
        let spawner = self.current_process().clone();
        match spawner.map_root_to(uid) {
            Err(SpawnError::SpawnerGone) => self.restart(&spawner)?.map_root_to(uid),
            outcome => outcome,
        }
    }

    /// The pid of the spawner.
    pub fn pid(&self) -> u32 {
        self.current_process().child.id()
    }

    /// How often a dead spawner was replaced.
    pub fn restarts(&self) -> u64 {
        self.restarts.load(Ordering::Relaxed)
    }

    fn current_process(&self) -> MutexGuard<'_, Arc<SpawnerProcess>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts another spawner in the place of `gone`, unless another thread has done so.
    fn restart(&self, gone: &Arc<SpawnerProcess>) -> Result<Arc<SpawnerProcess>, SpawnError> {
        let mut process = self.current_process();
        if Arc::ptr_eq(&process, gone) {
            gone.kill();
            *process = Arc::new(SpawnerProcess::start(&self.program)?);
            self.restarts.fetch_add(1, Ordering::Relaxed);
        }
        Ok(process.clone())
    }
}

impl SpawnerProcess {
    fn start(program: &Path) -> Result<SpawnerProcess, SpawnError> {
        let (own_end, spawner_end) = messages::socket_pair().map_err(SpawnError::Start)?;
        let mut command = Command::new(program);
        command.arg(crate::SPAWNER_ARGUMENT).env_clear();
        command.stdin(Stdio::from(spawner_end)).stdout(Stdio::null());
        let child = command.spawn().map_err(SpawnError::Start)?;
        let process = SpawnerProcess { control_socket: Some(own_end), child };
        process.wait_until_ready()?;
        Ok(process)
    }

    fn spawn(&self, launch: ActionLaunch<'_>) -> Result<SandboxedProcess, SpawnError> {
        let (own_end, init_end) = messages::socket_pair().map_err(SpawnError::Socket)?;
        let descriptors = launch.descriptors(Some(init_end.as_fd()));
        let (key, has_overlay) = (launch.key.clone(), launch.overlay.is_some());
        messages::send(
            self.control_socket(),
            &SpawnerRequest::Spawn { key: key.clone(), has_overlay },
            &descriptors,
        )
        .map_err(socket_error)?;
        // Otherwise the report socket would stay open after the sandbox's end.
        drop(init_end);
        let time_max = key.limit(SPAWNER_ANSWER_TIME_MAX);
        let [pidfd, command_socket] = receive_answer(own_end.as_fd(), time_max)?;
        Ok(SandboxedProcess::from_parts(key, pidfd, command_socket, own_end))
    }

    fn map_root_to(&self, uid: u32) -> Result<OwnedFd, SpawnError> {
        let (own_end, spawner_end) = messages::socket_pair().map_err(SpawnError::Socket)?;
        let request = SpawnerRequest::MapRoot { uid };
        messages::send(self.control_socket(), &request, &[spawner_end.as_fd()])
            .map_err(socket_error)?;
        drop(spawner_end);
        receive_answer(own_end.as_fd(), SPAWNER_ANSWER_TIME_MAX).map(|[namespace]| namespace)
    }

    fn wait_until_ready(&self) -> Result<(), SpawnError> {
        let from_main_thread = rustix::thread::gettid() == rustix::process::getpid();
        messages::send(self.control_socket(), &SpawnerRequest::Hello { from_main_thread }, &[])
            .map_err(socket_error)?;
        if !messages::wait_readable(self.control_socket(), Some(SPAWNER_START_TIME_MAX))
            .map_err(SpawnError::Start)?
        {
            return Err(SpawnError::Start(io::ErrorKind::TimedOut.into()));
        }
        match messages::receive(self.control_socket()).map_err(SpawnError::Start)? {
            Some((SandboxNotice::Ready, _)) => Ok(()),
            Some((SandboxNotice::Unfit(why), _)) => Err(SpawnError::Unfit(why)),
            Some(_) => Err(SpawnError::Start(io::ErrorKind::InvalidData.into())),
            None => Err(SpawnError::SpawnerGone),
        }
    }

    fn control_socket(&self) -> BorrowedFd<'_> {
        self.control_socket.as_ref().expect("taken by drop alone").as_fd()
    }

    /// Kills the spawner and with it every action that it started.
    fn kill(&self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // It is reaped only when it is dropped, so the pid cannot belong to another process.
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        }
    }
}

impl Drop for SpawnerProcess {
    fn drop(&mut self) {
        // The spawner ends when this end of the socket is closed. Reap it.
        drop(self.control_socket.take());
        let _ = self.child.wait();
    }
}

/// Waits for the spawner's answer, which comes with `N` descriptors.
fn receive_answer<const N: usize>(
    socket: BorrowedFd<'_>,
    time_max: Duration,
) -> Result<[OwnedFd; N], SpawnError> {
    let answered = messages::wait_readable(socket, Some(time_max));
    if !answered.map_err(SpawnError::Socket)? {
        return Err(SpawnError::SpawnerGone);
    }
    let invalid = || SpawnError::Socket(io::ErrorKind::InvalidData.into());
    match messages::receive(socket).map_err(SpawnError::Socket)? {
        None => Err(SpawnError::SpawnerGone),
        Some((SandboxNotice::Failed(failure), _)) => Err(SpawnError::Refused(failure)),
        Some((SandboxNotice::Started | SandboxNotice::RootMapped, received)) => {
            received.try_into().map_err(|_| invalid())
        }
        Some(_) => Err(invalid()),
    }
}

fn encode_template(spec: &SandboxSpec) -> Result<Vec<u8>, SpawnError> {
    let no_parent =
        || StepFailure::invalid(SandboxStep::OpenSources, spec.exec_root.to_string_lossy());
    let template = spec.template().ok_or_else(no_parent).map_err(SpawnError::Refused)?;
    messages::template_to_bytes(&template).map_err(SpawnError::Socket)
}

fn socket_error(error: io::Error) -> SpawnError {
    if messages::is_peer_gone(&error) { SpawnError::SpawnerGone } else { SpawnError::Socket(error) }
}
