//! The harness of the end-to-end tests: a [`Node`] as a process of its own, a client, descriptions
//! of actions, and the servers and networks around a node.

use bytes::Bytes;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use std::{
    fs,
    io::{self, Read},
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::Command,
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
pub mod connected_node;
pub mod container;
pub mod damage;
pub mod dns;
pub mod docs;
pub mod ext4_mount;
pub mod fake_cache;
pub mod http;
pub mod image;
pub mod metrics;
pub mod mock_worker;
pub mod network;
mod node;
pub mod origin;
pub mod pause_point;
mod process_share;
pub mod proxy;
pub mod raw_codec;
pub mod raw_http2;
pub mod registry;
pub mod rootless;
pub mod seccomp;
mod skipping;
pub mod watchdog;

pub use node::{NODE_PORT, Node, TOOLCHAIN_LINKS, command, status_and_output};
pub use process_share::{free_address, free_port};
pub use skipping::{is_root, skip};

/// A time limit of a node that a test has to wait for, and within which a few requests have to
/// finish on a busy machine.
pub const TIME_LIMIT: Duration = Duration::from_secs(10);
/// How long a node may take to accept its first connection, and a condition to hold.
const START_TIMEOUT: Duration = Duration::from_secs(180);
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
    let profile = test.ancestors().nth(5).expect("target/PROFILE/build/PACKAGE/HASH/out/test");
    let binary = profile.join(name);
    assert!(
        binary.exists(),
        "{} was not built: run cargo test at the root of the repository",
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

/// A path in the repository.
#[must_use]
pub fn repository_path(path: impl AsRef<Path>) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Whether `scripts/reference` has asked the tests to rewrite generated files.
#[must_use]
pub fn is_generating() -> bool {
    std::env::var("RINGFORGE_BLESS").is_ok_and(|value| value == "1")
}

/// Asserts that `text` contains each of `words`.
#[track_caller]
pub fn assert_contains(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "{word:?} is not in:\n{text}");
    }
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
    let path = repository_path(document);
    let whole = fs::read_to_string(&path).expect("a document of the repository");
    let (head, rest) = whole.split_once(BEGIN).expect("the comment that begins the part");
    let (current, tail) = rest.split_once(END).expect("the comment that ends the part");
    if current == text {
        return;
    }
    assert!(is_generating(), "{document} is not current: run scripts/reference");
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
