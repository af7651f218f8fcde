//! Starts nodes as processes of their own, for tests that use them from outside. The modules hold
//! a client, descriptions of actions, and the servers and networks around a node.

use bytes::Bytes;
use futures_util::FutureExt;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use std::{
    fs::{self, File},
    io::{self, Read},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream},
    os::fd::AsFd,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

pub mod action;
pub mod answers;
pub mod browser;
pub mod build_tools;
pub mod cache_servers;
pub mod certificates;
pub mod client;
pub mod cluster;
pub mod container;
pub mod damage;
pub mod dns;
pub mod docs;
pub mod ext4_mount;
pub mod fake_cache;
pub mod http;
pub mod image;
pub mod mock_worker;
pub mod network;
pub mod origin;
pub mod pause_point;
mod process_share;
pub mod proxy;
pub mod raw_codec;
pub mod raw_http2;
pub mod registry;
pub mod seccomp;
pub mod watchdog;

pub use process_share::free_port;

use network::Host;
use watchdog::Watchdog;

/// The port of a node on a host of a [`network::Network`].
pub const NODE_PORT: u16 = 8980;
/// How long a node may take to accept its first connection, and a condition to hold.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a node may take to exit after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a server may send nothing before it has closed the connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The program under test: `RINGFORGE_BINARY`, or what cargo built beside this test.
#[must_use]
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("RINGFORGE_BINARY") {
        return path.into();
    }
    built_binary("ringforge")
}

/// A binary of the workspace, from the same build as this test.
#[must_use]
pub fn built_binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a test knows its own path");
    let profile = test.ancestors().nth(2).expect("target/PROFILE/deps/test");
    let binary = profile.join(name);
    assert!(
        binary.exists(),
        "{} was not built: run cargo build --workspace first",
        binary.display()
    );
    binary
}

/// A copy of the program in this directory, without what debuggers need, which is more than half of
/// it.
#[must_use]
pub fn stripped_binary(directory: &Path) -> PathBuf {
    let stripped = directory.join("ringforge");
    let output = Command::new("strip").arg("-o").arg(&stripped).arg(binary()).output();
    let output = output.expect("binutils, which the linker comes with");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    stripped
}

/// Whether this process is root, which `test` needs. Without root the test fails, unless
/// `RINGFORGE_TEST_UNPRIVILEGED=1` allows it to be skipped.
#[must_use]
pub fn is_root(test: &str) -> bool {
    let root = fs::metadata("/proc/self").is_ok_and(|process| {
        use std::os::unix::fs::MetadataExt;
        process.uid() == 0
    });
    if !root {
        let skip = std::env::var("RINGFORGE_TEST_UNPRIVILEGED").is_ok_and(|value| value == "1");
        assert!(skip, "{test} needs root (or RINGFORGE_TEST_UNPRIVILEGED=1 to skip it)");
        println!("SKIPPED {test}: needs root");
    }
    root
}

/// A running node, killed when it is dropped. Every `start` waits until the node accepts
/// connections, and panics with its log if it does not.
pub struct Node {
    child: Child,
    _watchdog: Watchdog,
    address: SocketAddr,
    log: PathBuf,
}

impl Node {
    /// Starts a node with its data in `directory`.
    #[must_use]
    pub fn start(directory: &Path) -> Self {
        Self::start_with(directory, &[])
    }

    /// Starts a node with settings, given as pairs of `SECTION__KEY` and value.
    #[must_use]
    pub fn start_with(directory: &Path, settings: &[(&str, &str)]) -> Self {
        let port = free_port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let command = command(directory, port, settings);
        Self::spawn(command, directory, address, || TcpStream::connect(address).is_ok())
    }

    /// Starts a node with a configuration file. Only the address and the data directory are set
    /// outside of the file.
    #[must_use]
    pub fn start_with_config(directory: &Path, file: &Path) -> Self {
        let port = free_port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let mut command = command(directory, port, &[]);
        command.env_remove("RINGFORGE__STORE__FREE_BYTES_MIN").arg("--config").arg(file);
        Self::spawn(command, directory, address, || TcpStream::connect(address).is_ok())
    }

    /// Starts a node by a command of the test, to which `serve` and its arguments are added.
    #[must_use]
    pub fn start_with_command(
        command: Command,
        directory: &Path,
        listen: SocketAddr,
        settings: &[(&str, &str)],
    ) -> Self {
        Self::start_reached_at(command, directory, (listen, listen), settings)
    }

    /// Starts a node by a command of the test. Clients reach it at another address than the one in
    /// its settings, as when a supervisor opened its sockets.
    #[must_use]
    pub fn start_reached_at(
        command: Command,
        directory: &Path,
        (listen, reached): (SocketAddr, SocketAddr),
        settings: &[(&str, &str)],
    ) -> Self {
        let command = add_serve_arguments(command, directory, listen, settings);
        Self::spawn(command, directory, reached, || TcpStream::connect(reached).is_ok())
    }

    /// Starts a node on a host of a test network. It listens on [`NODE_PORT`] of all addresses,
    /// IPv4 and IPv6. Only the hosts of that network reach it: use `network.client().run(…)`.
    #[must_use]
    pub fn start_on_host(host: &Host, directory: &Path, settings: &[(&str, &str)]) -> Self {
        let listen = SocketAddr::from((Ipv6Addr::UNSPECIFIED, NODE_PORT));
        let command = add_serve_arguments(host.command(binary()), directory, listen, settings);
        let address = SocketAddr::from((IpAddr::from(host.v4()), NODE_PORT));
        Self::spawn(command, directory, address, || host.listens(NODE_PORT))
    }

    fn spawn(
        mut command: Command,
        directory: &Path,
        address: SocketAddr,
        listens: impl Fn() -> bool,
    ) -> Self {
        let log = directory.with_extension("log");
        let output = File::options().create(true).append(true).open(&log).expect("a log file");
        // Of an earlier node with the same data.
        let logged_before = fs::read_to_string(&log).unwrap_or_default().len();
        command.stdout(output.try_clone().expect("a second handle")).stderr(output);
        let child = command.spawn().expect("the node can be started");
        let watchdog = Watchdog::start(child.id());
        let mut node = Self { child, _watchdog: watchdog, address, log };
        let started = Instant::now();
        // It listens before it has read its store, and says when it serves.
        let serves =
            |log: &str| log.get(logged_before..).is_some_and(|new| new.contains("serving "));
        while !serves(&node.log()) || !listens() {
            let exited = node.child.try_wait().expect("it is our child");
            let late = started.elapsed() > START_TIMEOUT;
            assert!(exited.is_none() && !late, "the node did not start:\n{}", node.log());
            thread::sleep(POLL_INTERVAL);
        }
        node
    }

    /// Where it listens, as HOST:PORT.
    #[must_use]
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// The port on which it listens.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.address.port()
    }

    /// The id of its process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Everything that it has logged so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends a signal, named as for kill(1).
    pub fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").args(["-s", signal, &pid]).status();
        assert!(sent.expect("kill(1)").success());
    }

    /// Sends SIGTERM and waits until the node has exited.
    pub fn stop(mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait()
    }

    /// Sends SIGKILL and waits until the node is gone.
    pub fn kill(mut self) {
        // An error means that it has exited already.
        let _ = self.child.kill();
        self.wait();
    }

    /// Waits until the node exits by itself.
    pub fn wait(&mut self) -> ExitStatus {
        if let Some(status) = self.wait_for_exit(STOP_TIMEOUT) {
            return status;
        }
        panic!("the node does not exit:\n{}{}", watchdog::describe_threads(self.pid()), self.log());
    }

    fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let started = Instant::now();
        loop {
            let status = self.child.try_wait().expect("it is our child");
            if status.is_some() || started.elapsed() > timeout {
                return status;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        if self.wait_for_exit(STOP_TIMEOUT).is_none() {
            let threads = watchdog::describe_threads(self.pid());
            eprintln!("a killed node does not exit:\n{threads}");
        }
        if thread::panicking() {
            eprintln!("---- log of the node:\n{}", self.log());
        }
    }
}

/// The command that starts a node, for tests in which it refuses to start.
#[must_use]
pub fn command(directory: &Path, port: u16, settings: &[(&str, &str)]) -> Command {
    let listen = SocketAddr::from(([127, 0, 0, 1], port));
    add_serve_arguments(Command::new(binary()), directory, listen, settings)
}

fn add_serve_arguments(
    mut command: Command,
    directory: &Path,
    listen: SocketAddr,
    settings: &[(&str, &str)],
) -> Command {
    command.arg("serve").args(["--listen", &listen.to_string()]);
    // A node names variables that look like settings, as those of the tests do.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("RINGFORGE_") && !name.starts_with("RINGFORGE__") {
            command.env_remove(&*name);
        }
    }
    // The servers of a test are not behind the proxy of the machine. A test may set its own.
    for name in ["http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
        if command.get_envs().all(|(set, _)| set != name) {
            command.env_remove(name);
        }
    }
    command.arg("--data").arg(directory).stdin(Stdio::null());
    // The file system of a test may be small.
    command.env("RINGFORGE__STORE__FREE_BYTES_MIN", "0");
    if !listen.ip().is_loopback() {
        // Only the test reaches its network. The test's own settings come later and may override.
        command.env("RINGFORGE__AUTH__MODE", "none");
    }
    for (key, value) in settings {
        command.env(format!("RINGFORGE__{key}"), value);
    }
    command
}

/// Polls until `condition` holds, and panics with `what` after a generous time.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < START_TIMEOUT, "waited in vain: {what}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`until`], for a condition that is awaited.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < START_TIMEOUT, "waited in vain: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs a check in which something has to happen before a time limit of the node is over. The check
/// gets the limit. If it fails, it is repeated with a longer one: the machine may have stood still.
/// A node that is wrong fails each time.
pub async fn with_more_time(check: impl AsyncFn(Duration)) {
    for seconds in [1, 10] {
        let check = check(Duration::from_secs(seconds));
        if AssertUnwindSafe(check).catch_unwind().await.is_ok() {
            return;
        }
    }
    check(Duration::from_secs(60)).await;
}

/// Reads until the server closes the connection. An error, which names `what`, if nothing comes for
/// minutes.
pub fn read_response(stream: &mut (impl Read + AsFd), what: &str) -> io::Result<Vec<u8>> {
    set_socket_timeout(&*stream, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Ok(_) => Ok(response),
        Err(error) => Err(io::Error::new(error.kind(), format!("waited for {what}: {error}"))),
    }
}

/// How many processes of this machine run `sleep SECONDS`. Tests give each action a number of
/// seconds of its own, and so recognise its processes.
#[must_use]
pub fn count_sleep_processes(seconds: &str) -> usize {
    let expected = format!("sleep\0{seconds}\0");
    let Ok(processes) = fs::read_dir("/proc") else { return 0 };
    let lines = processes.flatten().map(|process| fs::read(process.path().join("cmdline")));
    lines.flatten().filter(|line| line == expected.as_bytes()).count()
}

/// Compares the generated part of a document with `text`. With `RINGFORGE_BLESS=1`, as in
/// `scripts/reference`, writes `text` into the document instead.
pub fn check_generated_part(document: &str, text: &str) {
    const BEGIN: &str = "<!-- generated by scripts/reference from here on -->\n\n";
    const END: &str = "\n<!-- generated up to here -->";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(document);
    let whole = fs::read_to_string(&path).expect("a document of the repository");
    let (head, rest) = whole.split_once(BEGIN).expect("the comment that begins the part");
    let (current, tail) = rest.split_once(END).expect("the comment that ends the part");
    if current == text {
        return;
    }
    let bless = std::env::var("RINGFORGE_BLESS").is_ok_and(|value| value == "1");
    assert!(bless, "{document} is not current: run scripts/reference");
    fs::write(&path, format!("{head}{BEGIN}{text}{END}{tail}")).expect("the document is written");
}

/// Pseudo-random bytes, the same for the same seed and length.
#[must_use]
pub fn random_bytes(seed: &str, length: usize) -> Bytes {
    let mut state = seed.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |state, byte| {
        (state ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&(state >> 16).to_be_bytes()[2..]);
    }
    bytes.truncate(length);
    bytes.into()
}
