//! Which I/O backend a node selects, and that the store works on each and where io_uring cancels.

use crate::restart::{
    blob,
    startup_errors::{command_with_limit, expect_error},
};
use bytes::Bytes;
use ringforge_tests::{
    Node, assert_contains, binary,
    client::digest,
    command, free_port, require_root,
    seccomp::{IO_URING_CALLS, REFUSE, with_filter},
};
use rustix::fs::{Advice, fadvise};
use seccompiler::SeccompAction;
use std::{fs, net::SocketAddr, os::unix::fs::chown, path::Path, process::Command};

const OPENAT2: i64 = 437;
const ENOSYS: SeccompAction = SeccompAction::Errno(38);
/// Each write is synced, so that syncs are tested too.
const CACHE: [(&str, &str); 2] = [("EXECUTION__ENABLED", "false"), ("STORE__DURABILITY", "sync")];

/// One blob for a segment, and one for a file of its own.
fn blobs(name: &str) -> [Bytes; 2] {
    [blob(name, 1000), blob(name, 1 << 20)]
}

async fn write(node: &Node, blobs: &[Bytes]) {
    node.client().await.put(blobs.iter().cloned()).await;
}

pub(crate) async fn assert_readable(node: &Node, blobs: &[Bytes]) {
    let client = node.client().await;
    for blob in blobs {
        assert!(client.read(&digest(blob)).await.unwrap() == blob);
    }
}

pub(crate) fn drop_from_page_cache(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => drop_from_page_cache(&entry.path()),
            false => {
                fadvise(fs::File::open(entry.path()).unwrap(), 0, None, Advice::DontNeed).unwrap();
            }
        }
    }
}

fn has_ring(node: &Node) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let mut targets = descriptors.flatten().flat_map(|entry| fs::read_link(entry.path()));
    targets.any(|target| target == Path::new("anon_inode:[io_uring]"))
}

/// The only line of the log that mentions io_uring.
fn io_uring_line(node: &Node) -> String {
    let log = node.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("io_uring")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    lines[0].to_owned()
}

fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

#[tokio::test]
async fn a_node_uses_epoll_if_any_call_of_io_uring_is_refused() {
    let [setup, enter, register] = IO_URING_CALLS;
    for (calls, action) in [
        (&[setup][..], REFUSE),
        (&[enter], REFUSE),
        (&[register], REFUSE),
        (&[setup, enter, register, OPENAT2], ENOSYS),
    ] {
        let parent = tempfile::tempdir().unwrap();
        let store = parent.path().join("store");
        let node = with_filter(calls, action, || Node::start_with(&store, &CACHE));
        assert_contains(&io_uring_line(&node), &["seccomp", "uses epoll", "allow io_uring_setup"]);
        assert!(!has_ring(&node), "{calls:?}");
        write(&node, &blobs("filtered")).await;
        assert_readable(&node, &blobs("filtered")).await;
        assert!(node.stop().success());
    }
}

#[tokio::test]
async fn a_node_uses_epoll_with_too_little_locked_memory() {
    let parent = tempfile::tempdir().unwrap();
    let mut prlimit = Command::new("prlimit");
    prlimit.arg("--memlock=65536:65536").arg(binary());
    let node = Node::start_with_command(prlimit, &parent.path().join("store"), any_port(), &CACHE);
    assert_contains(&io_uring_line(&node), &["locked memory", "uses epoll", "ulimit -l"]);
    write(&node, &blobs("unlocked")).await;
}

#[test]
fn a_node_that_must_use_io_uring_does_not_start_without_it() {
    let parent = tempfile::tempdir().unwrap();
    let forced = command(parent.path(), 0, &[("SERVER__IO_BACKEND", "io_uring")]);
    let error = with_filter(&IO_URING_CALLS, REFUSE, || expect_error(forced));
    assert_contains(&error, &["allow io_uring_setup", "server.io_backend"]);

    let mut limited = command_with_limit("--memlock=65536:65536", parent.path());
    limited.env("RINGFORGE__SERVER__IO_BACKEND", "io_uring");
    assert_contains(&expect_error(limited), &["locked memory", "65536", "ulimit -l"]);
}

#[tokio::test]
async fn each_backend_reads_from_the_disk_what_the_others_wrote() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let mut written = Vec::new();
    for (round, backend) in
        ["auto", "epoll", "glommio", "io_uring", "epoll", "glommio"].into_iter().enumerate()
    {
        let settings = [CACHE[0], CACHE[1], ("SERVER__IO_BACKEND", backend)];
        let start = || Node::start_with(&store, &settings);
        let node = match backend {
            // As systemd's SystemCallFilter does.
            "epoll" => with_filter(&IO_URING_CALLS, SeccompAction::KillProcess, start),
            _ => start(),
        };
        assert_eq!(has_ring(&node), backend != "epoll", "{backend}");
        let new = blobs(&round.to_string());
        write(&node, &new).await;
        written.extend(new);
        drop_from_page_cache(&store);
        assert_readable(&node, &written).await;
        node.kill();
    }
}

/// Signals make only kernels before 6.14 cancel. At the limit of tasks every kernel does the same.
#[tokio::test]
async fn operations_that_io_uring_cancels_are_repeated() {
    const USER: u32 = 65534;
    require_root!();
    let home = tempfile::tempdir().unwrap();
    chown(home.path(), Some(USER), Some(USER)).unwrap();
    let (program, store) = (home.path().join("ringforge"), home.path().join("store"));
    fs::copy(binary(), &program).unwrap();
    // The limit does not apply to root.
    let as_user = |program: &Path| {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={USER}"), format!("--regid={USER}")]);
        command.arg("--clear-groups").arg(program);
        command
    };
    let node = Node::start_with_command(as_user(&program), &store, any_port(), &CACHE);
    assert!(has_ring(&node), "{}", node.log());
    let limit = [format!("--pid={}", node.pid()), "--nproc=1".to_owned()];
    assert!(as_user(Path::new("prlimit")).args(limit).status().unwrap().success());

    write(&node, &blobs("cancelled")).await;
    drop_from_page_cache(&store);
    assert_readable(&node, &blobs("cancelled")).await;
}
