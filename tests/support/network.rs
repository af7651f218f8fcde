//! A test network whose links a test can cut: each host is a network namespace, joined to the
//! others by a bridge in a namespace of its own. Needs root and iproute2.
//!
//! Threads and programs that are started inside [`Host::enter`] inherit the host's namespace. So a
//! `FaultProxy`, a `FakeCache`, a `DnsServer` or a runtime can run on any host.

use std::{
    fmt::Write as _,
    fs::{self, File},
    future::Future,
    io::Write as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Names of namespaces are this prefix, then process, network and host: `rftest-17-0-1`.
const NAMESPACE_PREFIX: &str = "rftest-";
/// Where iproute2 keeps namespaces.
const NAMESPACE_DIR: &str = "/run/netns";
/// Where `ip netns exec` finds the files that it mounts over /etc, by namespace.
const NAMESPACE_ETC_DIR: &str = "/etc/netns";
/// The number of the client, the last byte of its addresses.
const CLIENT_NUMBER: u8 = 254;
/// A number that no host has.
const UNUSED_NUMBER: u8 = 255;

/// The number of the next network of this process.
static NEXT_NETWORK: AtomicU32 = AtomicU32::new(0);

/// A network of hosts 1 to n and the client. Dropped, it is removed with the programs on its hosts.
pub struct Network {
    hosts: Vec<Host>,
    client: Host,
    bridge: String,
}

/// A network namespace with loopback and one interface, `eth0`.
#[derive(Clone, Debug)]
pub struct Host {
    name: String,
    number: u8,
}

/// What the kernel lacks.
#[derive(Clone, Debug)]
pub struct Unsupported(pub String);

impl Network {
    /// Creates hosts 1 to `hosts` (10.77.0.i, fd77::i), at most 99, and the client (10.77.0.254,
    /// fd77::fe). Removes first the namespaces of processes that were killed.
    #[must_use]
    pub fn new(hosts: u8) -> Self {
        assert!(hosts < 100, "a network has at most 99 hosts");
        remove_stale_namespaces();
        let stem = format!(
            "{NAMESPACE_PREFIX}{}-{}",
            process::id(),
            NEXT_NETWORK.fetch_add(1, Ordering::Relaxed)
        );
        let host = |number| Host { name: format!("{stem}-{number}"), number };
        // Its drop removes what exists if something below panics.
        let net = Self {
            hosts: (1..=hosts).map(host).collect(),
            client: host(CLIENT_NUMBER),
            bridge: format!("{stem}-b"),
        };
        ip(&["netns", "add", &net.bridge]);
        ip_batch(&net.bridge, "link set lo up\nlink add br0 type bridge\nlink set br0 up\n");
        for host in net.all_hosts() {
            net.add_host(host);
        }
        net
    }

    fn all_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().chain([&self.client])
    }

    /// Creates the namespace of a host and links it to the bridge.
    fn add_host(&self, host: &Host) {
        ip(&["netns", "add", &host.name]);
        let (name, port) = (&host.name, host.bridge_port());
        let link = format!(
            "link add {port} type veth peer name eth0 address {} netns {name}\n\
             link set {port} master br0 up\n",
            mac_address(host.number),
        );
        ip_batch(&self.bridge, &link);
        let mut commands = format!(
            "link set lo up\naddr add {}/24 dev eth0\naddr add {}/64 dev eth0 nodad\n\
             link set eth0 up\n",
            host.v4(),
            host.v6(),
        );
        // Every host has permanent neighbour entries for all others. So a direction is cut by
        // changing an entry, and no ARP or neighbour discovery has to cross the cut.
        for other in self.all_hosts().filter(|other| other.number != host.number) {
            commands.push_str(&neighbour_entries(other, other.number));
        }
        ip_batch(name, &commands);
    }

    /// Host `i`, counted from 1 as in its address.
    #[must_use]
    pub fn host(&self, i: u8) -> &Host {
        let at = usize::from(i).checked_sub(1).expect("hosts are counted from 1");
        self.hosts.get(at).expect("a host of this network")
    }

    /// The host for the clients of a test.
    #[must_use]
    pub const fn client(&self) -> &Host {
        &self.client
    }

    /// Takes host `i` off the bridge: packets from it and to it are lost without an error.
    /// Connections stay open.
    pub fn cut(&self, i: u8) {
        let port = self.host(i).bridge_port();
        ip_batch(&self.bridge, &format!("link set {port} nomaster\n"));
    }

    /// Undoes [`Self::cut`].
    pub fn heal(&self, i: u8) {
        let port = self.host(i).bridge_port();
        ip_batch(&self.bridge, &format!("link set {port} master br0\n"));
    }

    /// Cuts both directions between two hosts. All others reach both.
    pub fn cut_pair(&self, i: u8, j: u8) {
        self.cut_one_way(i, j);
        self.cut_one_way(j, i);
    }

    /// Undoes [`Self::cut_pair`].
    pub fn heal_pair(&self, i: u8, j: u8) {
        self.heal_one_way(i, j);
        self.heal_one_way(j, i);
    }

    /// Loses the packets that `from` sends to `to`, without an error. TCP between the two stops in
    /// both directions, because acknowledgements are lost too.
    pub fn cut_one_way(&self, from: u8, to: u8) {
        ip_batch(&self.host(from).name, &neighbour_entries(self.host(to), UNUSED_NUMBER));
    }

    /// Undoes [`Self::cut_one_way`].
    pub fn heal_one_way(&self, from: u8, to: u8) {
        ip_batch(&self.host(from).name, &neighbour_entries(self.host(to), to));
    }

    /// Loses the UDP packets that `from` sends to `to`. TCP still works.
    pub fn drop_udp(&self, from: u8, to: u8) {
        let rule = format!("rule add to {} ipproto udp blackhole\n", self.host(to).v4());
        ip_batch(&self.host(from).name, &rule);
    }

    /// Delays the packets that host `i` sends; 0 ends the delay. Fails where the kernel has no
    /// netem; `Fault::Delay` of a `FaultProxy` works everywhere.
    pub fn delay(&self, i: u8, milliseconds: u32) -> Result<(), Unsupported> {
        let mut tc = Command::new("tc");
        tc.args(["-n", &self.host(i).name, "qdisc", "replace", "dev", "eth0", "root"]);
        if milliseconds == 0 {
            tc.arg("noqueue");
        } else {
            tc.args(["netem", "delay", &format!("{milliseconds}ms")]);
        }
        let output = tc.output().expect("tc(8) of iproute2");
        if output.status.success() {
            return Ok(());
        }
        Err(Unsupported(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for space in self.all_hosts() {
            remove_namespace(&space.name);
        }
        remove_namespace(&self.bridge);
    }
}

impl Host {
    /// Its IPv4 address.
    #[must_use]
    pub const fn v4(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, self.number)
    }

    /// Its IPv6 address.
    #[must_use]
    pub fn v6(&self) -> Ipv6Addr {
        Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, u16::from(self.number))
    }

    /// The name of its namespace, as for `ip netns`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// A command that runs a program on this host. Its process becomes that of the program.
    #[must_use]
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]).arg(program.as_ref());
        command
    }

    /// Runs `inside` on a thread in the host's namespace, and waits for it. Its sockets, threads
    /// and programs stay in that namespace.
    pub fn enter<T: Send>(&self, inside: impl FnOnce() -> T + Send) -> T {
        let file =
            File::open(Path::new(NAMESPACE_DIR).join(&self.name)).expect("the namespace is there");
        let run = || {
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("root may enter a namespace");
            inside()
        };
        let ended = thread::scope(|scope| scope.spawn(run).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a future in the host's namespace: `network.client().run(async || …)`. It has to reach
    /// hosts by address, because names are resolved as outside.
    pub fn run<T: Send, F: Future<Output = T>>(&self, make: impl FnOnce() -> F + Send) -> T {
        self.enter(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async { make().await })
        })
    }

    /// Whether a program on this host accepts connections on this port.
    #[must_use]
    pub fn listens(&self, port: u16) -> bool {
        self.enter(|| TcpStream::connect((self.v4(), port)).is_ok())
    }

    /// Makes programs that [`Self::command`] starts from now on resolve names at this server.
    pub fn set_dns_server(&self, server: IpAddr) {
        let directory = etc_dir(&self.name);
        fs::create_dir_all(&directory).expect("/etc can be written");
        let text = format!("nameserver {server}\noptions timeout:1 attempts:2\n");
        fs::write(directory.join("resolv.conf"), text).expect("/etc can be written");
    }

    /// The interface of the bridge that leads to this host.
    fn bridge_port(&self) -> String {
        format!("port{}", self.number)
    }
}

/// The hardware address of a host, a locally administered one.
fn mac_address(number: u8) -> String {
    format!("02:77:00:00:00:{number:02x}")
}

/// The commands for neighbour entries that send packets for `host` to a hardware address.
fn neighbour_entries(host: &Host, hardware_of: u8) -> String {
    let mut lines = String::new();
    for address in [IpAddr::from(host.v4()), IpAddr::from(host.v6())] {
        let lladdr = mac_address(hardware_of);
        writeln!(lines, "neigh replace {address} lladdr {lladdr} dev eth0 nud permanent")
            .expect("a string takes all");
    }
    lines
}

fn etc_dir(name: &str) -> PathBuf {
    Path::new(NAMESPACE_ETC_DIR).join(name)
}

fn ip(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().expect("ip(8) of iproute2");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {arguments:?}: {stderr}");
}

/// Runs several ip(8) commands in a namespace, in one process.
fn ip_batch(name: &str, lines: &str) {
    let mut ip = Command::new("ip");
    ip.args(["-n", name, "-batch", "-"]).stdin(Stdio::piped());
    ip.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut ip = ip.spawn().expect("ip(8) of iproute2");
    let mut stdin = ip.stdin.take().expect("it is piped");
    // Where ip has exited already, its status says why.
    let _ = stdin.write_all(lines.as_bytes());
    drop(stdin);
    let output = ip.wait_with_output().expect("it is our child");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip -n {name}:\n{lines}{stderr}");
}

/// Removes a namespace and kills the programs in it. It does not panic, because drops call it.
fn remove_namespace(name: &str) {
    if !Path::new(NAMESPACE_DIR).join(name).exists() {
        return;
    }
    if let Ok(listed) = Command::new("ip").args(["netns", "pids", name]).output() {
        let pids = String::from_utf8_lossy(&listed.stdout).into_owned();
        let own = process::id().to_string();
        for pid in pids.split_whitespace().filter(|pid| *pid != own) {
            let _ = Command::new("kill").args(["-s", "KILL", pid]).stderr(Stdio::null()).status();
        }
    }
    match Command::new("ip").args(["netns", "delete", name]).stderr(Stdio::null()).status() {
        Ok(status) if status.success() => {}
        // Another test may have removed the same stale namespace meanwhile.
        _ if !Path::new(NAMESPACE_DIR).join(name).exists() => {}
        failed => eprintln!("ip netns delete {name}: {failed:?}"),
    }
    // Its parent stays: another test may be about to use it.
    let _ = fs::remove_dir_all(etc_dir(name));
}

/// Removes the namespaces of processes that are gone.
fn remove_stale_namespaces() {
    let Ok(entries) = fs::read_dir(NAMESPACE_DIR) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(NAMESPACE_PREFIX).and_then(|rest| rest.split('-').next());
        let alive = pid.is_none_or(|pid| Path::new("/proc").join(pid).exists());
        if !alive {
            remove_namespace(&name);
        }
    }
}
