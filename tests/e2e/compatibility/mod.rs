//! The stores, settings, commands and metrics of each released version still work. The folder that
//! is named after the version's commit holds the examples.

mod builds;
mod records;
mod reuse;
mod team;

use ringforge_tests::{
    Node, binary, client::digest, cluster::Cluster, eventually, free_address, repository_path,
    require_root,
};
use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Output},
};

const VERSIONS: [&str; 5] = ["7d8217f", "b26ff12a", "ae0ec03b", "dd0cacb7", "ba114e3f"];

/// The data directory that a node of a released version left.
struct ExampleStore {
    archive: &'static str,
    /// Actions with a cached result. Each wrote `out.txt` and `dir/a`, and printed `said`.
    actions: &'static [&'static str],
    blobs: Vec<Vec<u8>>,
    /// Whether it has the raw entry `key`.
    has_raw_entry: bool,
}

fn example_stores() -> [ExampleStore; 4] {
    let (small, late) = (b"a small blob".to_vec(), b"written before a kill".to_vec());
    let first = |archive, blobs| ExampleStore {
        archive,
        actions: &["592b7f753ff3f84cbd530a17a280b9c0a71e95c21b393c5b4919c2251f1909ff/158"],
        blobs,
        has_raw_entry: false,
    };
    let second = |archive, blobs| ExampleStore {
        archive,
        actions: &[
            "8f55193286f27e1632f9950c9d343d665a227eff04e2a3076a1c8c67ea715914/141",
            "blake3/6a5392b6d122e11318719837a207a3e920358140c65996fc5750b161e71a95a6/141",
        ],
        blobs,
        has_raw_entry: true,
    };
    let (late_file, large) = (text(7000, b'y'), text(200_000, b'z'));
    [
        first("7d8217f/stopped.tar.gz", vec![small.clone()]),
        first("7d8217f/killed.tar.gz", vec![late.clone(), late_file.clone()]),
        second("b26ff12a/killed.tar.gz", vec![small.clone(), large.clone(), late, late_file]),
        second("b26ff12a/compressed.tar.gz", vec![small, large]),
    ]
}

fn example(name: &str) -> PathBuf {
    repository_path("tests/e2e/compatibility").join(name)
}

/// The body of the response to a GET.
fn http_get(address: &str, path: &str) -> String {
    let mut connection = TcpStream::connect(address).unwrap();
    write!(connection, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn run(arguments: &[&str]) -> Output {
    Command::new(binary()).args(arguments).output().expect("the program starts")
}

/// Unpacks the store into `directory`, as the node of that version left it.
fn unpack(name: &str, directory: &Path) {
    fs::create_dir(directory).unwrap();
    let mut tar = Command::new("tar");
    let status = tar.arg("-C").arg(directory).arg("-xzf").arg(example(name)).status();
    assert!(status.expect("tar starts").success(), "{name} can't be unpacked");
}

fn text(length: usize, letter: u8) -> Vec<u8> {
    vec![letter; length]
}

/// Takes the result of `action` from the cache of `node`, with its outputs.
fn download_result(node: &Node, action: &str, into: &Path) {
    let address = node.address();
    let download = into.to_str().unwrap();
    let arguments = [
        "run",
        "--node",
        &address,
        "--instance",
        "main",
        "--action",
        action,
        "--download",
        download,
    ];
    let output = run(&arguments);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert!(said.contains("cache"), "the result was made anew: {said}");
    assert_eq!(output.stdout, b"said\n");
    let written = [b"fn main() {}\n".to_vec(), text(6000, b'x')].concat();
    assert_eq!(fs::read(into.join("out.txt")).unwrap(), written);
    assert_eq!(fs::read(into.join("dir/a")).unwrap(), text(6000, b'x'));
}

#[test]
fn a_store_of_an_earlier_version_opens_whole_with_any_shards() {
    require_root!();
    let stores = ["1", "5", "64"].map(|shards| example_stores().map(|store| (store, shards)));
    for (ExampleStore { archive: name, actions, blobs, has_raw_entry }, shards) in
        stores.into_iter().flatten()
    {
        let place = tempfile::tempdir().unwrap();
        let store = place.path().join("store");
        unpack(name, &store);
        let http = free_address();
        let node = Node::start_with(&store, &[("HTTP__LISTEN", &http), ("CPUS__SHARDS", shards)]);
        for (number, action) in actions.iter().enumerate() {
            download_result(&node, action, &place.path().join(format!("outputs-{number}")));
        }
        assert_eq!(http_get(&http, "/raw/key") == "a raw entry", has_raw_entry, "{name}");
        drop(node);
        let directory = store.to_str().unwrap();
        let verified = run(&["store", "--data", directory, "verify"]);
        assert!(verified.status.success(), "{name}: {}", String::from_utf8_lossy(&verified.stdout));
        for bytes in &blobs {
            let digest = format!("{}/{}", sha256(bytes), bytes.len());
            let got = run(&["store", "--data", directory, "get", &digest]);
            assert_eq!(got.stdout, *bytes, "{name}: {digest}");
        }
    }
}

#[test]
fn a_store_with_several_disks_opens_whole() {
    let place = tempfile::tempdir().unwrap();
    let (store, http) = (place.path().join("store"), free_address());
    unpack("dd0cacb7/disks.tar.gz", &store);
    let disks = format!("{0}/b,{0}/c", store.display());
    let settings =
        [("STORE__DISKS", &*disks), ("HTTP__LISTEN", &http), ("EXECUTION__ENABLED", "false")];
    // The second start reads the manifest that this version has written.
    for _ in 0..2 {
        let node = Node::start_with(&store.join("a"), &settings);
        for number in 0..30 {
            let expected = format!("new {number},").repeat(number * number * 20 + 1);
            assert!(http_get(&http, &format!("/raw/{number}")) == expected, "entry {number}");
        }
        assert!(node.stop().success());
    }
}

fn sha256(bytes: &[u8]) -> String {
    use sha2::Digest;
    sha2::Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn every_setting_of_an_earlier_version_is_accepted() {
    for version in VERSIONS {
        let file = example(&format!("{version}/settings.yaml"));
        let checked = run(&["check", "--config", file.to_str().unwrap()]);
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    }
}

#[test]
fn every_command_and_flag_of_an_earlier_version_is_known() {
    let lost: Vec<String> = lines("commands.txt")
        .into_iter()
        .filter(|line| {
            let (command, flag) = match line.split_once(" --") {
                Some((command, flag)) => (command, Some(format!("--{flag}"))),
                None => (line.as_str(), None),
            };
            let mut arguments: Vec<&str> = command.split(' ').collect();
            arguments.push("--help");
            let help = run(&arguments);
            let help_text = String::from_utf8_lossy(&help.stdout);
            let mut words = help_text.split([' ', '\n', ',']);
            !help.status.success() || flag.is_some_and(|flag| !words.any(|word| word == flag))
        })
        .collect();
    assert!(lost.is_empty(), "no longer known: {lost:#?}");
}

#[test]
fn every_metric_of_an_earlier_version_is_shown() {
    let [listen, http] = [(); 2].map(|()| free_address());
    let settings = [("METRICS__LISTEN", &*listen), ("HTTP__LISTEN", &*http)];
    let _node = Node::temporary(&settings);
    let page = http_get(&listen, "/metrics");
    let shown: BTreeSet<String> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned).collect();
    let lost: Vec<_> =
        lines("metrics.txt").into_iter().filter(|line| !shown.contains(line)).collect();
    assert!(lost.is_empty(), "no longer shown: {lost:#?}");
}

#[tokio::test]
async fn every_metric_of_an_optional_feature_is_shown_with_its_labels() {
    let upstream = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let url = format!("grpc://{}", upstream.address());
    let settings = [
        ("BACKING__URL", &*url),
        ("BACKING__WRITE", "async"),
        ("ASSETS__HOSTS", &upstream.address()),
        ("TRACES__ENDPOINT", &url),
        ("STORE__BYTES_MAX_BY_INSTANCE", "main=1GiB"),
    ];
    let cluster = Cluster::start(2, &settings);
    cluster.wait_until_copied().await;
    cluster.client(1).find_missing(vec![digest(b"absent")]).await.unwrap();
    let expected = fs::read_to_string(example("b26ff12a/optional-metrics.txt")).unwrap();
    let mut reported = Vec::new();
    eventually("every series is shown", async || {
        let page = http_get(&cluster.metrics_address(1), "/metrics");
        let lost: Vec<&str> = expected.lines().filter(|line| !has_series(&page, line)).collect();
        if lost != reported {
            println!("not shown: {lost:#?}");
            reported = lost;
        }
        reported.is_empty()
    })
    .await;
}

/// Whether the page has the series that `line` describes as NAME TYPE LABEL….
fn has_series(page: &str, line: &str) -> bool {
    let words: Vec<&str> = line.split(' ').collect();
    let (name, labels) = (words[0], &words[2..]);
    let series = page.lines().filter_map(|line| line.strip_prefix(name));
    let mut series = series.filter(|rest| rest.starts_with([' ', '{']));
    page.contains(&format!("# TYPE {name} {}\n", words[1]))
        && series.any(|rest| labels.iter().all(|label| rest.contains(&format!("{label}=\""))))
}

/// The lines of this file in all versions.
fn lines(name: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for version in VERSIONS {
        let text = fs::read_to_string(example(&format!("{version}/{name}"))).unwrap();
        assert!(!text.is_empty(), "{version}/{name} is empty");
        lines.extend(text.lines().map(str::to_owned));
    }
    lines
}
