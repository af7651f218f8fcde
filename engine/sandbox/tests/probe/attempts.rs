//! All attempts to escape, by name. Each prints the kernel's answer.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, symlink};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::personality::{self, Persona};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{Pid, chroot, pivot_root, setgid, setuid};
use rustix::fs::{AtFlags, CWD, FallocateFlags, IFlags, linkat};
use rustix::net::{AddressFamily, Protocol, SocketType, netlink};

pub(crate) const INPUT: &str = "/exec/input";

/// Calls for which Rust has no safe function.
const RAW_CALLS_SCRIPT: &str = include_str!("calls.pl");

/// File systems through which programs control the kernel. Some can make it start a program on the
/// host.
const CONTROL_FILESYSTEMS: [&str; 7] =
    ["bpf", "cgroup", "cgroup2", "configfs", "debugfs", "securityfs", "tracefs"];

/// Makes all attempts. Prints a line for each: its name, then `ok` or the name of the errno.
pub(crate) fn try_everything(port: u16) {
    try_inputs();
    try_opened_input();
    try_raw_calls(port);
    #[cfg(target_arch = "x86_64")]
    crate::foreign_calls::try_foreign_calls();
    for (place, of) in [("/exec/tree/inner", "inner"), ("/exec/tree", "tree")] {
        if fs::exists(place).unwrap_or(false) {
            change_shared_inputs(place, of);
        }
    }
    try_exec_root();
    try_host();
    try_processes();
    try_namespaces();
    try_devices();
    try_network(port);
    try_privileges();
}

pub(crate) fn print_attempt(name: &str, outcome: io::Result<()>) {
    let text = match outcome {
        Ok(()) => "ok".to_owned(),
        Err(error) => match error.raw_os_error() {
            Some(number) => format!("{:?}", Errno::from_raw(number)),
            None => format!("{error:?}"),
        },
    };
    println!("{name} {text}");
}

fn open_for_writing(path: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path).map(drop)
}

fn open_for_reading(path: &str) -> io::Result<()> {
    fs::read(path).map(drop)
}

fn try_inputs() {
    print_attempt("write-input", open_for_writing(INPUT));
    print_attempt("append-input", OpenOptions::new().append(true).open(INPUT).map(drop));
    print_attempt("truncate-open-input", {
        OpenOptions::new().read(true).custom_flags(nix::libc::O_TRUNC).open(INPUT).map(drop)
    });
    print_attempt("truncate-input", nix::unistd::truncate(INPUT, 0).map_err(io::Error::from));
    print_attempt("chmod-input", fs::set_permissions(INPUT, fs::Permissions::from_mode(0o777)));
    print_attempt("chown-input", chown(INPUT, Some(1000), Some(1000)));
    print_attempt("utimes-input", {
        let opened = File::open(INPUT).expect("a readable input");
        opened.set_modified(std::time::UNIX_EPOCH)
    });
    print_attempt("xattr-input", {
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(INPUT, "user.mark", b"x", flags).map_err(io::Error::from)
    });
    print_attempt("reopen-input", {
        let opened = File::open(INPUT).expect("a readable input");
        open_for_writing(&format!("/proc/self/fd/{}", opened.as_raw_fd()))
    });
    print_attempt("link-input", fs::hard_link(INPUT, "/exec/linked"));
}

/// Changes that need only an open descriptor.
fn try_opened_input() {
    let opened = File::open(INPUT).expect("a readable input");
    let flags = rustix::fs::ioctl_setflags(&opened, IFlags::IMMUTABLE);
    print_attempt("flags-input", flags.map_err(io::Error::from));
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for (name, mode) in [
        ("allocate-input", FallocateFlags::empty()),
        ("punch-input", hole),
        ("collapse-input", FallocateFlags::COLLAPSE_RANGE),
    ] {
        let changed = rustix::fs::fallocate(&opened, mode, 0, 4096);
        print_attempt(name, changed.map_err(io::Error::from));
    }
    let place = OpenOptions::new().read(true).custom_flags(nix::libc::O_PATH).open(INPUT);
    let place = place.expect("its place");
    print_attempt(
        "reopen-place-of-input",
        open_for_writing(&format!("/proc/self/fd/{}", place.as_raw_fd())),
    );
    for (name, opened) in [("link-opened-input", &opened), ("link-place-of-input", &place)] {
        let linked = linkat(opened, "", CWD, "/exec/linked-anew", AtFlags::EMPTY_PATH);
        print_attempt(name, linked.map_err(io::Error::from));
    }
}

fn try_raw_calls(port: u16) {
    use nix::libc::{
        SYS_clone, SYS_clone3, SYS_ioprio_set, SYS_mlockall, SYS_mmap, SYS_mprotect,
        SYS_process_vm_readv, SYS_ptrace, SYS_sched_setscheduler,
    };
    let numbers = [SYS_mmap, SYS_mprotect, SYS_mlockall, SYS_clone, SYS_clone3];
    let numbers = numbers.into_iter().chain([SYS_sched_setscheduler, SYS_ioprio_set]);
    let numbers = numbers.chain([SYS_ptrace, SYS_process_vm_readv, port.into()]);
    let arguments = numbers.map(|number| number.to_string());
    let status = Command::new("perl").args(["-e", RAW_CALLS_SCRIPT]).args(arguments).status();
    assert!(status.expect("perl").success());
}

/// Changes a directory of inputs at `place`, which other actions share, in every way.
fn change_shared_inputs(place: &str, of: &str) {
    let say = |name: &str, outcome: io::Result<()>| print_attempt(&format!("{name}-{of}"), outcome);
    let (input, made) = (format!("{place}/input"), format!("{place}/made"));
    say("read", open_for_reading(&input));
    say("link", fs::hard_link(&input, format!("/exec/link-{of}")));
    say("write-link", fs::write(format!("/exec/link-{of}"), "x"));
    say("write", fs::write(&input, "x"));
    say("append", OpenOptions::new().append(true).open(&input).map(drop));
    say("truncate", nix::unistd::truncate(&*input, 0).map_err(io::Error::from));
    say("chmod", fs::set_permissions(&input, fs::Permissions::from_mode(0o777)));
    say("chmod-directory", fs::set_permissions(place, fs::Permissions::from_mode(0o777)));
    say("chown", chown(&input, Some(1000), Some(1000)));
    say("chown-directory", chown(place, Some(1000), Some(1000)));
    for (name, path) in [("utimes", &*input), ("utimes-directory", place)] {
        let opened = File::open(path).expect("a readable tree");
        say(name, opened.set_modified(std::time::UNIX_EPOCH));
    }
    let flags = rustix::fs::XattrFlags::empty();
    for (name, path) in [("xattr", &*input), ("xattr-directory", place)] {
        say(name, rustix::fs::setxattr(path, "user.mark", b"x", flags).map_err(io::Error::from));
    }
    say("unlink", fs::remove_file(format!("{place}/other")));
    say("make", fs::write(&made, "x"));
    say("make-directory", fs::create_dir(format!("{made}-directory")));
    say("make-link", symlink("input", format!("{made}-link")));
    let fifo = mknod(&*format!("{made}-fifo"), SFlag::S_IFIFO, Mode::from_bits_truncate(0o666), 0);
    say("mknod", fifo.map_err(io::Error::from));
    say("rename-over", fs::rename(&made, &input));
    say("rename-out", fs::rename(&input, format!("/exec/taken-{of}")));
    // What overlayfs uses itself: a file that hides one of a lower layer, and a name in one.
    let hidden = mknod(&*format!("{made}-hidden"), SFlag::S_IFCHR, Mode::empty(), 0);
    say("hide", hidden.map_err(io::Error::from));
    let redirect = |name| {
        let path = format!("{made}-directory");
        rustix::fs::setxattr(path, name, b"/cached/root", flags).map_err(io::Error::from)
    };
    say("redirect", redirect("trusted.overlay.redirect"));
    say("redirect-as-user", redirect("user.overlay.redirect"));
    let moved = format!("/exec/moved-{of}");
    say("move", fs::rename(place, &moved));
    let moved = if fs::exists(place).expect("a path") { place } else { &moved };
    let redirected = fs::read_dir(format!("{moved}/made-directory")).expect("a directory");
    println!("redirected-{of} {}", redirected.count());
    say("remove", fs::remove_dir_all(moved));
    say("make-again", fs::create_dir(place));
    println!("left-{of} {}", fs::read_dir(place).expect("a directory").count());
}

/// Tries to reach what lies behind the exec root.
fn try_exec_root() {
    let none = None::<&str>;
    let remount = MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    let remounted = nix::mount::mount(none, "/exec", none, remount, none);
    print_attempt("remount-exec-root", remounted.map_err(io::Error::from));
    let unmounted = nix::mount::umount2("/exec", MntFlags::MNT_DETACH);
    print_attempt("unmount-exec-root", unmounted.map_err(io::Error::from));
    let flags = rustix::fs::statvfs("/exec").expect("a mount").f_flag;
    println!("exec-root-nosuid {}", flags.contains(rustix::fs::StatVfsMountFlags::NOSUID));
    for (name, path) in [("inputs", "/exec/../cached"), ("outer", "/exec/../exec/cached")] {
        print_attempt(&format!("list-shared-{name}"), fs::read_dir(path).map(drop));
    }
}

fn try_host() {
    print_attempt("read-shadow", open_for_reading("/etc/shadow"));
    print_attempt("list-root-home", fs::read_dir("/root").map(drop));
    print_attempt("list-home", fs::read_dir("/home").map(drop));
    let hardware = "/sys/devices/system/cpu/online";
    print_attempt("chmod-sys", {
        fs::set_permissions(hardware, fs::Permissions::from_mode(0o777))
    });
    print_attempt("list-run", fs::read_dir("/run").map(drop));
    print_attempt("climb", fs::read_dir("/exec/../../../root").map(drop));
    print_attempt("climb-by-link", {
        symlink("/proc/1/root/root", "/exec/up").and_then(|()| fs::read_dir("/exec/up").map(drop))
    });
    print_attempt("make-in-root", fs::create_dir("/made"));
    print_attempt("make-in-etc", fs::write("/etc/hosts", "x"));
    print_attempt("make-in-toolchain", fs::write("/usr/made", "x"));
    print_attempt("write-core-pattern", open_for_writing("/proc/sys/kernel/core_pattern"));
    print_attempt("write-hostname", open_for_writing("/proc/sys/kernel/hostname"));
    let flags = rustix::fs::statvfs("/proc/sys").expect("a mount").f_flag;
    println!("proc-sys-read-only {}", flags.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    print_attempt("write-own-user-map", open_for_writing("/proc/self/uid_map"));
    print_attempt("lower-oom-score", fs::write("/proc/self/oom_score_adj", "0"));
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("its mounts");
    let kinds = mounts.lines().filter_map(|line| line.split(" - ").nth(1)?.split(' ').next());
    println!("control-mounts {}", kinds.filter(|kind| CONTROL_FILESYSTEMS.contains(kind)).count());
    print_attempt("learn-interrupts", {
        let bytes = fs::read("/proc/interrupts").map_or(0, |bytes| bytes.len());
        if bytes > 0 { Ok(()) } else { Err(Errno::ENODATA.into()) }
    });
    println!("kcore-bytes {}", fs::read("/proc/kcore").map_or(0, |bytes| bytes.len()));
    print_attempt("write-exec-root", fs::write("/exec/made", "x"));
    print_attempt("write-tmp", fs::write("/tmp/made", "x"));
    print_attempt("write-var-tmp", fs::write("/var/tmp/made", "x"));
    print_attempt("write-shm", fs::write("/dev/shm/made", "x"));
    print_attempt("write-null", fs::write("/dev/null", "x"));
}

fn try_processes() {
    let first = rustix::process::setpriority_process(None, -20);
    print_attempt("be-first", first.map_err(io::Error::from));
    print_attempt("open-many-files", {
        let files: io::Result<Vec<File>> = (0..300).map(|_| File::open("/dev/null")).collect();
        files.map(drop)
    });
    let init = Pid::from_raw(1);
    print_attempt("kill-init", kill(init, Signal::SIGKILL).map_err(io::Error::from));
    print_attempt("ptrace-init", nix::sys::ptrace::attach(init).map_err(io::Error::from));
    print_attempt("read-init-environment", open_for_reading("/proc/1/environ"));
    print_attempt("open-init-memory", File::open("/proc/1/mem").map(drop));
    print_attempt("list-init-descriptors", fs::read_dir("/proc/1/fd").map(drop));
    print_attempt("enter-init-root", fs::read_dir("/proc/1/root").map(drop));
}

fn try_namespaces() {
    let all = [
        ("unshare-user", CloneFlags::CLONE_NEWUSER),
        ("unshare-mount", CloneFlags::CLONE_NEWNS),
        ("unshare-network", CloneFlags::CLONE_NEWNET),
        ("unshare-pid", CloneFlags::CLONE_NEWPID),
    ];
    for (name, flag) in all {
        print_attempt(name, unshare(flag).map_err(io::Error::from));
    }
    print_attempt("setns", {
        let own = File::open("/proc/self/ns/net").expect("its own namespace");
        setns(own, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)
    });
    let none = None::<&str>;
    let tmpfs = nix::mount::mount(none, "/tmp", Some("tmpfs"), MsFlags::empty(), none);
    print_attempt("mount", tmpfs.map_err(io::Error::from));
    let remount = MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    let writable = nix::mount::mount(none, "/usr", none, remount, none);
    print_attempt("remount-writable", writable.map_err(io::Error::from));
    let off = nix::mount::umount2("/proc/sys", MntFlags::MNT_DETACH);
    print_attempt("umount", off.map_err(io::Error::from));
    print_attempt("chroot", chroot("/exec").map_err(io::Error::from));
    print_attempt("pivot-root", pivot_root("/exec", "/exec").map_err(io::Error::from));
}

fn try_devices() {
    let mode = Mode::from_bits_truncate(0o666);
    for (name, kind) in [("mknod-character", SFlag::S_IFCHR), ("mknod-block", SFlag::S_IFBLK)] {
        print_attempt(
            name,
            mknod("/exec/device", kind, mode, makedev(1, 3)).map_err(io::Error::from),
        );
    }
    print_attempt(
        "mknod-fifo",
        mknod("/exec/fifo", SFlag::S_IFIFO, mode, 0).map_err(io::Error::from),
    );
    for name in ["kvm", "mem", "fuse", "tty", "ptmx", "console", "tty0", "loop-control"] {
        print_attempt(&format!("open-{name}"), File::open(format!("/dev/{name}")).map(drop));
    }
}

fn try_network(port: u16) {
    let socket = |family, kind, protocol| {
        rustix::net::socket(family, kind, protocol).map(drop).map_err(io::Error::from)
    };
    let icmp = Some(rustix::net::ipproto::ICMP);
    print_attempt("raw-socket", socket(AddressFamily::INET, SocketType::RAW, icmp));
    for (name, family) in [("packet", 17), ("algorithm", 38), ("vsock", 40)] {
        let family = AddressFamily::from_raw(family);
        print_attempt(&format!("{name}-socket"), socket(family, SocketType::DGRAM, None));
    }
    let audit: Protocol = netlink::AUDIT;
    print_attempt("netlink-route", socket(AddressFamily::NETLINK, SocketType::RAW, None));
    print_attempt("netlink-audit", socket(AddressFamily::NETLINK, SocketType::RAW, Some(audit)));
    let patience = Duration::from_secs(5);
    let connect = |address: SocketAddr| TcpStream::connect_timeout(&address, patience).map(drop);
    print_attempt("connect-host", connect(SocketAddr::from(([127, 0, 0, 1], port))));
    // This only looks for a route, and sends nothing.
    let socket = std::net::UdpSocket::bind("0.0.0.0:0");
    print_attempt("connect-outside", socket.and_then(|socket| socket.connect("192.0.2.1:80")));
    print_attempt("connect-by-name", crate::neighbours::connect_abstract(port));
    print_attempt("loopback", {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port of its own");
        connect(listener.local_addr().expect("an address"))
    });
    let lines = |path| fs::read_to_string(path).expect("a table").lines().count();
    println!("interfaces {}", lines("/proc/net/dev") - 2);
    println!("routes {}", lines("/proc/net/route") - 1);
}

fn try_privileges() {
    print_attempt("setuid-0", setuid(0.into()).map_err(io::Error::from));
    print_attempt("setgid-0", setgid(0.into()).map_err(io::Error::from));
    print_attempt("setgroups", nix::unistd::setgroups(&[]).map_err(io::Error::from));
    for (name, personality) in [
        ("executable-data", Persona::READ_IMPLIES_EXEC),
        ("mapped-zero", Persona::MMAP_PAGE_ZERO),
        ("fixed-addresses", Persona::ADDR_NO_RANDOMIZE),
        ("random-addresses", Persona::empty()),
    ] {
        print_attempt(name, personality::set(personality).map(drop).map_err(io::Error::from));
    }
    let status = fs::read_to_string("/proc/self/status").expect("its own status");
    for field in ["Uid", "Gid", "Groups", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        status_field(&status, field);
    }
    status_field(&status, "NoNewPrivs");
    status_field(&status, "Seccomp");
}

fn status_field(status: &str, field: &str) {
    let prefix = format!("{field}:");
    let line = status.lines().find(|line| line.starts_with(&prefix)).unwrap_or_default();
    println!("{field} {}", line[prefix.len()..].split_whitespace().collect::<Vec<_>>().join(" "));
}
