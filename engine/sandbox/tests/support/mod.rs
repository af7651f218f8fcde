//! A place for one test: a store that only its owner can open, an exec root with a hard-linked
//! input, and a user that no other test has.
#![expect(clippy::unwrap_used, reason = "a test's scene that cannot be set fails the test")]

use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{
    fs::{self, File, Permissions},
    sync::LazyLock,
};

use rustix::process::{Pid, Signal, kill_process};
use sandbox::{
    HostMount, LaunchOptions, ReservedSandbox, SandboxLimits, SandboxSpec, SandboxedProcess,
    SlotCgroup, SpawnError, Spawner, WaitOutcome,
};
use tempfile::TempDir;

mod shared_inputs;

use shared_inputs::SharedInputs;

pub(crate) const PROBE: &str = env!("CARGO_BIN_EXE_sandbox-probe");

/// Content of the stored input.
pub(crate) const INPUT: &[u8] = b"never to be changed\n";

/// How long a condition may take to hold, and an action to end.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(180);
/// How long an interactive action may print nothing.
const LINE_TIMEOUT: Duration = Duration::from_secs(180);

/// Nothing expires during a test, even if the machine stands still for seconds.
const TIME_FACTOR: u32 = 30;

/// Host users of the actions, far from those of any account and of other test processes.
static NEXT_USER: LazyLock<AtomicU32> =
    LazyLock::new(|| AtomicU32::new(10_000_000 + std::process::id() * 100));

pub(crate) struct SandboxFixture {
    directory: TempDir,
    pub(crate) spec: SandboxSpec,
    /// Mounts the exec root of each action that shares its inputs.
    pub(crate) shared_inputs: Option<SharedInputs>,
}

/// How to run an action.
#[derive(Default)]
pub(crate) struct RunOptions<'a> {
    /// None: the spawner that all tests share.
    pub(crate) spawner: Option<&'a Spawner>,
    pub(crate) cgroup: Option<&'a SlotCgroup>,
    pub(crate) deadline: Option<Duration>,
    /// The action is killed when this is readable.
    pub(crate) cancel: Option<BorrowedFd<'a>>,
}

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) ended: WaitOutcome,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Output {
    pub(crate) fn exit_code(&self) -> i32 {
        match &self.ended {
            WaitOutcome::Exited(report) => report.exit_code,
            other => panic!("did not exit: {other:?}"),
        }
    }
}

/// An action that has printed `ready`, and goes on when the test sends a line.
pub(crate) struct InteractiveAction {
    child: SandboxedProcess,
    stdin: PipeWriter,
    stdout: Receiver<String>,
    /// Lines that it printed before `ready`.
    pub(crate) output: Vec<String>,
}

impl InteractiveAction {
    /// Lets the action go on until it exits. Gives the lines that it still prints.
    pub(crate) fn finish(mut self) -> Vec<String> {
        self.stdin.write_all(b"go on\n").unwrap();
        drop(self.stdin);
        let ended = self.child.wait_for_sandbox(Some(WAIT_MAX), None).unwrap();
        assert!(matches!(ended, WaitOutcome::Exited(report) if report.exit_code == 0), "{ended:?}");
        std::iter::from_fn(|| match self.stdout.recv_timeout(LINE_TIMEOUT) {
            Ok(line) => Some(line),
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => panic!("somebody keeps the action's output open"),
        })
        .collect()
    }
}

/// The lines of a pipe. A thread reads them, so that a test can stop waiting for them.
fn receive_lines(pipe: PipeReader) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        let mut printed = BufReader::new(pipe).lines().map(Result::unwrap);
        // An error means that the test has ended.
        let _ = printed.try_for_each(|line| sender.send(line));
    });
    lines
}

/// A spawner that is stopped as long as this lives. Dropping this continues it: a stopped spawner
/// would never end, nor would its test.
pub(crate) struct StoppedSpawner<'a> {
    spawner: &'a Spawner,
    restarts: u64,
}

impl<'a> StoppedSpawner<'a> {
    pub(crate) fn new(spawner: &'a Spawner) -> StoppedSpawner<'a> {
        let pid = pid_of(spawner);
        kill_process(pid, Signal::STOP).unwrap();
        let is_stopped =
            || live_processes().any(|(one, text)| one == pid && text.contains("\nState:\tT"));
        wait_until("the spawner has stopped", is_stopped);
        StoppedSpawner { spawner, restarts: spawner.restarts() }
    }
}

impl Drop for StoppedSpawner<'_> {
    fn drop(&mut self) {
        let _ = kill_process(pid_of(self.spawner), Signal::CONT);
        // A node that needs a stopped spawner replaces it after a time.
        let was_needed = self.spawner.restarts() > self.restarts;
        assert!(!was_needed || std::thread::panicking(), "an action needed the spawner");
    }
}

fn pid_of(spawner: &Spawner) -> Pid {
    i32::try_from(spawner.pid()).ok().and_then(Pid::from_raw).unwrap()
}

/// [`SandboxedProcess::wait_for_sandbox`] or [`SandboxedProcess::wait_for_action`].
pub(crate) type WaitMethod = fn(
    &mut SandboxedProcess,
    Option<Duration>,
    Option<BorrowedFd<'_>>,
) -> Result<WaitOutcome, SpawnError>;

/// Whether the kernel is older than this version.
pub(crate) fn is_linux_before(major: u32, minor: u32) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("a version");
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>());
    (
        numbers.next().expect("a version").expect("a version"),
        numbers.next().expect("a version").expect("a version"),
    ) < (major, minor)
}

pub(crate) fn runs_as_root() -> bool {
    let root = rustix::process::geteuid().is_root();
    let told = std::env::var_os("SANDBOX_TESTS_WITHOUT_ROOT").is_some();
    assert!(root || told, "not root, and SANDBOX_TESTS_WITHOUT_ROOT is not set");
    root
}

/// A spawner whose sandboxes do not expire during a test.
pub(crate) fn new_spawner() -> Spawner {
    new_spawner_of_node().with_time_factor(TIME_FACTOR)
}

/// A spawner with the time limits of a node.
pub(crate) fn new_spawner_of_node() -> Spawner {
    Spawner::start_program(Path::new(PROBE)).expect("a spawner")
}

pub(crate) fn shared_spawner() -> &'static Spawner {
    static SPAWNER: OnceLock<Spawner> = OnceLock::new();
    SPAWNER.get_or_init(new_spawner)
}

/// Polls until `condition` holds, and panics with `what` if it never does.
pub(crate) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    wait_for(what, || condition().then_some(()));
}

fn wait_for<T>(what: &str, look: impl Fn() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < WAIT_MAX, "never: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(crate) fn lines(text: &str) -> Vec<&str> {
    text.lines().collect()
}

impl SandboxFixture {
    pub(crate) fn new() -> SandboxFixture {
        let directory = TempDir::new().unwrap();
        let (uid, gid) = if runs_as_root() {
            let user = NEXT_USER.fetch_add(1, Ordering::Relaxed);
            (user, user)
        } else {
            let own = (rustix::process::geteuid(), rustix::process::getegid());
            (own.0.as_raw(), own.1.as_raw())
        };
        let roots = directory.path().join("roots");
        let (store, root) = (directory.path().join("store"), roots.join("root"));
        fs::create_dir(&store).unwrap();
        fs::create_dir(&roots).unwrap();
        fs::create_dir(&root).unwrap();
        fs::write(store.join("input"), INPUT).unwrap();
        fs::copy(PROBE, store.join("probe")).unwrap();
        for (name, mode) in [("input", 0o644), ("probe", 0o755)] {
            fs::set_permissions(store.join(name), Permissions::from_mode(mode)).unwrap();
            fs::hard_link(store.join(name), root.join(name)).unwrap();
        }
        chown(&root, Some(uid), Some(gid)).unwrap();
        fs::set_permissions(&roots, Permissions::from_mode(0o711)).unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(0o700)).unwrap();
        let toolchain = ["/usr", "/bin", "/lib", "/lib64"].map(PathBuf::from);
        let mounts = toolchain.map(HostMount::of_toolchain).into();
        let limits = SandboxLimits {
            file_bytes_max: 64 << 20,
            open_files_max: 256,
            processes_max: 64,
            tmp_bytes_max: 16 << 20,
            tmp_inodes_max: 1000,
        };
        let spec = SandboxSpec { mounts, ..SandboxSpec::new(root, uid, gid, limits) };
        SandboxFixture { directory, spec, shared_inputs: None }
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn exec_root(&self) -> &Path {
        &self.spec.exec_root
    }

    pub(crate) fn stored_input(&self) -> PathBuf {
        self.directory().join("store/input")
    }

    /// Gives the following actions [`SharedInputs`]. Needs root.
    pub(crate) fn share_inputs(&mut self) {
        self.shared_inputs = Some(SharedInputs::create(self));
    }

    /// The overlay of the next action; None if it shares no inputs.
    fn mount_overlay(&self) -> Option<OwnedFd> {
        self.shared_inputs.as_ref().map(SharedInputs::mount)
    }

    /// The state of the stored input and of the cached inputs, as far as others could see a change.
    pub(crate) fn shared_file_states(&self) -> Vec<String> {
        let shared = self.shared_inputs.as_ref().map(SharedInputs::paths).unwrap_or_default();
        let paths = [vec![self.stored_input()], shared].concat();
        assert_eq!(fs::read(&paths[0]).unwrap(), INPUT);
        let describe = |path: &PathBuf| {
            let metadata = fs::metadata(path).unwrap();
            let times =
                (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec());
            let rest = (
                metadata.mode(),
                metadata.uid(),
                metadata.gid(),
                metadata.size(),
                metadata.nlink(),
            );
            let mut names = Vec::with_capacity(4096);
            rustix::fs::listxattr(path, rustix::buffer::spare_capacity(&mut names)).unwrap();
            format!("{times:?} {rest:?} {}", String::from_utf8_lossy(&names))
        };
        paths.iter().filter(|path| path.exists()).map(describe).collect()
    }

    pub(crate) fn spec_of(&self, arguments: &[&str]) -> SandboxSpec {
        let arguments = arguments.iter().map(ToString::to_string).collect();
        SandboxSpec { arguments, ..self.spec.clone() }
    }

    /// Starts an action that prints `ready` and then reads a line.
    pub(crate) fn start_interactive(
        &self,
        spawner: &Spawner,
        arguments: &[&str],
    ) -> InteractiveAction {
        let (stdin, stdin_writer) = std::io::pipe().unwrap();
        let (stdout_reader, stdout) = std::io::pipe().unwrap();
        let stderr = File::create(self.directory().join("stderr")).unwrap();
        let overlay = self.mount_overlay();
        let overlay = overlay.as_ref().map(AsFd::as_fd);
        let options =
            LaunchOptions { stdin: Some(stdin.as_fd()), overlay, ..LaunchOptions::default() };
        let streams = [stdout.as_fd(), stderr.as_fd()];
        let child = spawner.spawn(&self.spec_of(arguments), streams, options).unwrap();
        drop((stdin, stdout));
        let (stdout, mut output) = (receive_lines(stdout_reader), Vec::new());
        loop {
            let line = stdout.recv_timeout(LINE_TIMEOUT).unwrap_or_else(|error| {
                let errors = fs::read_to_string(self.directory().join("stderr")).unwrap();
                panic!("the action does not print `ready`: {error}: {output:?} {errors}")
            });
            match line.trim_end() {
                "ready" => {
                    return InteractiveAction { child, stdin: stdin_writer, stdout, output };
                }
                other => output.push(other.to_owned()),
            }
        }
    }

    /// Runs a script that must succeed, in the given sandbox if it is of the right kind. Gives what
    /// it printed.
    pub(crate) fn run_script_in(
        &self,
        spawner: &Spawner,
        sandbox: Option<ReservedSandbox>,
        script: &str,
        wait: WaitMethod,
    ) -> (SandboxedProcess, String) {
        let path = self.directory().join("said");
        let printed = File::create(&path).unwrap();
        chown(&path, Some(self.spec.uid), Some(self.spec.gid)).unwrap();
        let (spec, streams) =
            (self.spec_of(&["sh", "-c", script]), [printed.as_fd(), printed.as_fd()]);
        let overlay = self.mount_overlay();
        let overlay = overlay.as_ref().map(AsFd::as_fd);
        let options = LaunchOptions { reserved: sandbox, overlay, ..LaunchOptions::default() };
        let mut child = spawner.spawn(&spec, streams, options).unwrap();
        let ended = wait(&mut child, Some(WAIT_MAX), None).unwrap();
        let printed = fs::read_to_string(path).unwrap();
        let has_succeeded = matches!(&ended, WaitOutcome::Exited(report) if report.exit_code == 0);
        assert!(has_succeeded, "{ended:?} {printed}");
        (child, printed)
    }

    /// Runs an action until it ends.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        let deadline = Some(WAIT_MAX);
        self.run_with(arguments, RunOptions { deadline, ..RunOptions::default() })
    }

    /// Runs an action until it ends or is killed.
    pub(crate) fn run_with(&self, arguments: &[&str], options: RunOptions<'_>) -> Output {
        let streams = ["stdout", "stderr"].map(|name| self.directory().join(name));
        let files = streams.clone().map(|path| {
            let file = File::options().create(true).truncate(true).write(true).open(&path).unwrap();
            chown(&path, Some(self.spec.uid), Some(self.spec.gid)).unwrap();
            file
        });
        let spawner = options.spawner.unwrap_or_else(|| shared_spawner());
        let overlay = self.mount_overlay();
        let overlay = overlay.as_ref().map(AsFd::as_fd);
        let launch = LaunchOptions { cgroup: options.cgroup, overlay, ..LaunchOptions::default() };
        let [stdout, stderr] = &files;
        let process =
            spawner.spawn(&self.spec_of(arguments), [stdout.as_fd(), stderr.as_fd()], launch);
        let ended = process.unwrap().wait_for_sandbox(options.deadline, options.cancel).unwrap();
        let [stdout, stderr] =
            streams.map(|path| String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned());
        Output { ended, stdout, stderr }
    }
}

/// The pid and `/proc/PID/status` of every live process. One that has ended is in state Z until it
/// is reaped, and in state X meanwhile.
pub(crate) fn live_processes() -> impl Iterator<Item = (Pid, String)> {
    let entries = fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    entries.filter_map(|entry| {
        let pid = entry.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw)?;
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let has_ended = ["\nState:\tZ", "\nState:\tX"].iter().any(|state| status.contains(state));
        (!has_ended).then_some((pid, status))
    })
}

/// Counts the live processes of the fixture's user. Inits that wait for an action do not count.
/// Without root all tests have the same user, so only processes in the fixture's exec root count.
pub(crate) fn count_processes(fixture: &SandboxFixture) -> usize {
    let root = fs::metadata(fixture.exec_root()).unwrap();
    let is_there = |found: fs::Metadata| (found.dev(), found.ino()) == (root.dev(), root.ino());
    let of_user = |path: &Path| {
        fs::metadata(path).is_ok_and(|found| found.uid() == fixture.spec.uid)
            && (runs_as_root() || fs::metadata(path.join("cwd")).is_ok_and(is_there))
    };
    live_processes()
        .filter(|(_, status)| !status.starts_with("Name:\tsandbox-ready\n"))
        .filter(|(pid, _)| of_user(&Path::new("/proc").join(pid.to_string())))
        .count()
}

/// The inits of the fixture's user that wait for an action. An init changes its user before it
/// builds the sandbox.
pub(crate) fn ready_sandboxes(fixture: &SandboxFixture) -> Vec<Pid> {
    let user = format!("\nUid:\t{}\t", fixture.spec.uid);
    // Not the process that will become the action: it has the same name and user.
    let is_init = |line: &str| line.starts_with("NSpid:") && line.ends_with("\t1");
    let is_ready = |status: &str| {
        let is_of_user = status.starts_with("Name:\tsandbox-ready\n") && status.contains(&user);
        is_of_user && status.lines().any(is_init)
    };
    live_processes().filter(|(_, status)| is_ready(status)).map(|(pid, _)| pid).collect()
}

/// Waits for a sandbox that was built ahead for the fixture's user, and gives the pid of its init.
pub(crate) fn wait_for_ready_sandbox(fixture: &SandboxFixture) -> Pid {
    wait_for("a sandbox is ready", || ready_sandboxes(fixture).pop())
}
