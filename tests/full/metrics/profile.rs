//! `/debug/profile`: CPU profiles of a node under load, as folded stacks and for Go's pprof.

use crate::metrics::Fixture;
use bytes::Bytes;
use futures_util::future::{Either, select};
use proto::reapi::Digest;
use ringforge_tests::{TIME_LIMIT, client::Client, random_bytes, read_response};
use std::{
    fs,
    io::Write,
    net::TcpStream,
    path::{Path, PathBuf},
    pin::pin,
    process::Command,
    time::Duration,
};
use tokio::task::spawn_blocking;

/// The head and the body of the response to a GET.
fn get_bytes(address: &str, path: &str) -> (String, Vec<u8>) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut response = read_response(&mut stream, path).unwrap();
    let head_len = response.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
    let body = response.split_off(head_len + 4);
    (String::from_utf8(response).unwrap(), body)
}

/// Reads the same blobs again and again, so that the node has work.
async fn read_forever(client: &Client, digests: &[Digest]) {
    loop {
        for digest in digests {
            client.read(digest).await.unwrap();
        }
    }
}

/// A profile of a node that serves reads.
async fn profile_under_load(fixture: &Fixture, time: Duration, format: &str) -> Vec<u8> {
    let blobs: Vec<Bytes> = (0..16)
        .map(|number| random_bytes(&format!("profile {number}"), 300_000 * (number % 2) + 1000))
        .collect();
    let digests = fixture.client.put(blobs).await;
    let path = format!("/debug/profile?seconds={}&format={format}", time.as_secs());
    let address = fixture.metrics_address.clone();
    let profile = spawn_blocking(move || get_bytes(&address, &path));
    match select(profile, pin!(read_forever(&fixture.client, &digests))).await {
        Either::Left((profile, _)) => {
            let (head, body) = profile.unwrap();
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
            body
        }
        Either::Right(_) => unreachable!("the reads never end"),
    }
}

fn go_program() -> PathBuf {
    let home = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    let installed = home.join(".local/share/ringforge/helm/python/bin/go");
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&paths).map(|directory| directory.join("go"));
    let mut candidates = in_path.chain([Path::new("/usr/local/go/bin/go").into(), installed]);
    candidates
        .find(|go_program| go_program.exists())
        .expect("Go is missing: run scripts/install helm")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folded_stacks_name_what_a_core_does() {
    let fixture = Fixture::start(&[]).await;
    let time = TIME_LIMIT;
    let text = String::from_utf8(profile_under_load(&fixture, time, "folded").await).unwrap();
    let samples = |line: &str| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap();
    assert!(text.lines().map(samples).sum::<u64>() > 0);
    let core: Vec<_> = text.lines().filter(|line| line.starts_with("core-0")).collect();
    let named = |function: &str| core.iter().any(|line| line.contains(function));
    // Most samples have each of these, so none is missed by chance. `run` is the event loop.
    assert!(named("store::start::"), "{text}");
    assert!(named(";run<(), runtime::executor::"), "{text}");
    assert!(named(";<http2::connection::Connection<"), "{text}");
    // The profiler's own frames are left out.
    assert!(!text.contains("perf_signal_handler"), "{text}");
    // The node still serves: the profiler's signals have not interrupted a call.
    fixture.client.ping().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gos_pprof_reads_a_profile() {
    let fixture = Fixture::start(&[]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("profile");
    let time = TIME_LIMIT;
    fs::write(&file, profile_under_load(&fixture, time, "pprof").await).unwrap();
    let mut command = Command::new(go_program());
    command.args(["tool", "pprof", "-top", "-cum", "-nodecount=500"]).arg(&file);
    let output = command.env("PPROF_TMPDIR", directory.path()).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(stdout.contains("Type: cpu"), "{stdout}{stderr}");
    assert!(stdout.contains("start_thread"), "{stdout}{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_profile_is_refused_and_so_are_clients_without_access_to_pages() {
    let fixture = Fixture::start(&[]).await;
    let status = |path: &str| fixture.get(path).status;
    for query in ["seconds=0", "seconds=61", "seconds=x", "format=svg", "what=ever"] {
        assert_eq!(status(&format!("/debug/profile?{query}")), 400, "{query}");
    }
    let time = TIME_LIMIT;
    let request_profile = || {
        let address = fixture.metrics_address.clone();
        let path = format!("/debug/profile?seconds={}", time.as_secs());
        spawn_blocking(move || get_bytes(&address, &path))
    };
    let (one, other) = (request_profile(), request_profile());
    let answers = [one.await.unwrap(), other.await.unwrap()].map(|(head, body)| {
        (head.split(' ').nth(1).map(str::to_owned), String::from_utf8(body).unwrap())
    });
    let [profile, refused] = ["200", "409"].map(|status| {
        let answer = answers.iter().find(|(code, _)| code.as_deref() == Some(status));
        answer.unwrap_or_else(|| panic!("no response has status {status}")).1.as_str()
    });
    assert!(!profile.contains("another profile is running"));
    assert!(refused.contains("another profile is running"), "{refused:?}");
    assert_eq!(status("/debug/profile?seconds=1"), 200);

    let without_pages = Fixture::start(&[("METRICS__PAGES", "none")]).await;
    assert_eq!(without_pages.get("/debug/profile?seconds=1").status, 403);
}
