//! A node under test, as a process of its own.

use crate::{
    POLL_INTERVAL, START_TIMEOUT, binary,
    client::Client,
    free_port,
    metrics::{MetricsPage, scrape},
    network::Host,
    until,
    watchdog::{self, Watchdog},
};
use std::{
    fs::{self, File},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    thread,
    time::{Duration, Instant},
};
use tempfile::TempDir;

/// The port of a node on a host of a [`crate::network::Network`].
pub const NODE_PORT: u16 = 8980;
/// The product's default, for tests of real tools. Other nodes skip that search of `/usr`, which
/// costs a quarter of a CPU second at each start.
pub const TOOLCHAIN_LINKS: (&str, &str) = ("SANDBOX__TOOLCHAIN_LINKS", "true");
/// How long a node may take to exit after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(180);

/// A running node, killed when it is dropped. Every `start` waits until the node accepts
/// connections, and panics with its log if it does not.
pub struct Node {
    child: Child,
    _watchdog: Watchdog,
    address: SocketAddr,
    log: PathBuf,
    temporary: Option<TempDir>,
}

impl Node {
    /// Starts a node whose data is in `store` of a temporary [directory](Self::directory).
    #[must_use]
    pub fn temporary(settings: &[(&str, &str)]) -> Self {
        Self::temporary_with_command(|_| Command::new(binary()), settings)
    }

    /// Like [`Self::temporary`], by a command that gets the data directory.
    #[must_use]
    pub fn temporary_with_command(
        command: impl FnOnce(&Path) -> Command,
        settings: &[(&str, &str)],
    ) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let store = directory.path().join("store");
        let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut node = Self::start_with_command(command(&store), &store, listen, settings);
        node.temporary = Some(directory);
        node
    }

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
        let mut node = Self { child, _watchdog: watchdog, address, log, temporary: None };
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

    /// The directory of a [temporary](Self::temporary) node. It is removed with the node.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.temporary.as_ref().expect("the node is temporary").path()
    }

    /// A client on a new connection.
    pub async fn client(&self) -> Client {
        Client::connect(&self.address()).await
    }

    /// HOST:PORT of a listener, such as `http` or `metrics`, from the node's startup lines.
    #[must_use]
    pub fn listener(&self, name: &str) -> String {
        let find = || {
            let log = self.log();
            let (_, rest) = log.rsplit_once(&format!("\n  {name:<12} "))?;
            let (_, url) = rest.split_once("://")?;
            Some(url.split_once(['/', '\n'])?.0.to_owned())
        };
        until(&format!("the log has the listener {name}"), || find().is_some());
        find().expect("the log only grows")
    }

    /// The metrics of a node with `metrics.listen`.
    #[must_use]
    pub fn metrics(&self) -> MetricsPage {
        MetricsPage::parse(&scrape(&self.listener("metrics")))
    }

    /// Waits until a series has at least this value.
    pub fn wait_for_metric(&self, series: &str, minimum: f64) {
        until(series, || self.metrics().value(series).is_some_and(|value| value >= minimum));
    }

    /// `ringforge NAME --node …`. Signals have their default action again: nohup(1) and some shells
    /// have their children ignore them.
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new("env");
        command.arg("--default-signal").arg(binary());
        command.args([name, "--node", &self.address()]).current_dir(self.directory());
        command
    }

    /// Exit status, stdout and stderr of a command.
    pub fn run(&self, name: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
        status_and_output(&self.command(name).args(arguments).output().expect("it starts"))
    }

    /// The most memory that the node has had, in bytes.
    pub fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .expect("the process is readable");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .expect("the process is readable");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("the process is readable") << 10
    }

    /// How many sockets and blobs the node has open. It opens other files at any time, such as the
    /// index of builds.
    pub fn open_files(&self) -> usize {
        let descriptors =
            fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("the process is readable");
        let targets = descriptors.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        let targets = targets.map(|target| target.to_string_lossy().into_owned());
        targets.filter(|target| target.starts_with("socket:") || target.contains("/cas/")).count()
    }

    /// Sends a signal, named as for kill(1).
    pub fn signal(&self, signal: &str) {
        // A minimal system has kill(1) only in its shell.
        let kill = format!("kill -s {signal} {}", self.pid());
        let sent = Command::new("sh").args(["-c", &kill]).status();
        assert!(sent.expect("kill(1)").success());
    }

    /// Sends SIGTERM and waits until the node has exited.
    pub fn stop(mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait()
    }

    /// Stops a [temporary](Self::temporary) node, which has to succeed, and keeps its directory.
    #[must_use]
    pub fn into_directory(mut self) -> TempDir {
        let directory = self.temporary.take().expect("the node is temporary");
        assert!(self.stop().success());
        directory
    }

    /// Stops a [temporary](Self::temporary) node, and starts another one on its data.
    #[must_use]
    pub fn restart(self, settings: &[(&str, &str)]) -> Self {
        let directory = self.into_directory();
        let mut node = Self::start_with(&directory.path().join("store"), settings);
        node.temporary = Some(directory);
        node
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
    command.env(format!("RINGFORGE__{}", TOOLCHAIN_LINKS.0), "false");
    if !listen.ip().is_loopback() {
        // Only the test reaches its network. The test's own settings come later and may override.
        command.env("RINGFORGE__AUTH__MODE", "none");
    }
    for (key, value) in settings {
        command.env(format!("RINGFORGE__{key}"), value);
    }
    command
}

/// Exit status, stdout and stderr.
pub fn status_and_output(output: &Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}
