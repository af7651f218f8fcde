//! What one process of tests has for itself while others run beside it: a range of ports and a
//! range of user ids.

use std::{
    fs::File,
    net::TcpListener,
    path::Path,
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
};

/// How many processes can run tests at once.
const PROCESSES_MAX: u32 = 34;
/// The first port of all. The last one lies below 32768, where the kernel begins to take ports for
/// outgoing connections (ip(7), `ip_local_port_range`).
const PORT_FIRST: u32 = 15_000;
const PORTS_PER_PROCESS: u32 = 500;
/// The first user id of all. Nodes that get none of these begin at 900000.
const UID_FIRST: u32 = 1_000_000;
const UIDS_PER_PROCESS: u32 = 10_000;

/// The number of this process, and the lock by which no other one has it.
static PROCESS: LazyLock<(u32, File)> = LazyLock::new(|| {
    take_number(&std::env::temp_dir()).expect("fewer processes run tests, and may lock files")
});

/// The lowest number that no process has taken in this directory. It is free again when the file is
/// closed.
fn take_number(directory: &Path) -> Option<(u32, File)> {
    (0..PROCESSES_MAX).find_map(|number| {
        let path = directory.join(format!("ringforge-tests-{number}.lock"));
        // The file may belong to another user.
        let file = File::open(&path).or_else(|_| File::create(&path)).ok()?;
        file.try_lock().ok()?;
        Some((number, file))
    })
}

/// A port of loopback on which nobody listens.
#[must_use]
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = PORT_FIRST + PROCESS.0 * PORTS_PER_PROCESS;
    let ports = (0..PORTS_PER_PROCESS)
        // The pid makes it unlikely that a client of the previous process still uses the port.
        .map(|_| std::process::id() + NEXT.fetch_add(1, Ordering::Relaxed))
        .map(|number| first + number % PORTS_PER_PROCESS)
        .map(|port| port as u16);
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    ports.into_iter().find(is_free).expect("loopback has a free port")
}

/// HOST:PORT of a [`free_port`].
#[must_use]
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// The first of `count` user ids for the actions of one node. They come again after 10,000.
#[must_use]
pub(crate) fn next_uids(count: u32) -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = UID_FIRST + PROCESS.0 * UIDS_PER_PROCESS;
    first + NEXT.fetch_add(count, Ordering::Relaxed) % UIDS_PER_PROCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_taken_until_its_process_ends() {
        let directory = tempfile::tempdir().expect("a directory");
        let number = |taken: &Option<(u32, File)>| taken.as_ref().map(|(number, _)| *number);
        let first = take_number(directory.path());
        let second = take_number(directory.path());
        assert_eq!([number(&first), number(&second)], [Some(0), Some(1)]);
        drop(first);
        // A child that another test has forked holds the file until it executes its program.
        crate::until("the number is free", || number(&take_number(directory.path())) == Some(0));
    }
}
