//! h2spec, the conformance tests of HTTP/2 servers, against a node.

use crate::http2::{cache_node, calls::FIND};
use ringforge_tests::{Node, cache_servers::installed_program};
use std::{fs, process::Command};

const NO_BODY: &str = "expects a body, but no call sends one after a request without a message; \
                       windows.rs tries the same";

/// Cases that do not pass, as h2spec names them, and why.
const EXCEPTIONS: [(&str, &str, &str); 9] = [
    ("generic/2", "Sends a WINDOW_UPDATE frame on half-closed (remote) stream", NO_BODY),
    ("generic/2", "Sends a PRIORITY frame on half-closed (remote) stream", NO_BODY),
    (
        "http2/3.5",
        "Sends invalid connection preface",
        "expects no answer, but the node tells clients of HTTP/1 which port is theirs",
    ),
    (
        "http2/4.2",
        LONG_HEADERS,
        "sends 20 KB, but the node allows frames of 256 KiB; it is tried again with longer headers",
    ),
    (
        "http2/5.1.2",
        "Sends HEADERS frames that causes their advertised concurrent stream limit to be exceeded",
        "sends requests that the node answers at once; invalid_frames.rs keeps them open",
    ),
    ("http2/6.5.3", "Sends multiple values of SETTINGS_INITIAL_WINDOW_SIZE", NO_BODY),
    (
        "http2/6.9.1",
        "Sends SETTINGS frame to set the initial window size to 1 and sends HEADERS frame",
        NO_BODY,
    ),
    ("http2/6.9.2", "Changes SETTINGS_INITIAL_WINDOW_SIZE after sending HEADERS frame", NO_BODY),
    ("http2/6.9.2", "Sends a SETTINGS frame for window size to be negative", NO_BODY),
];
const LONG_HEADERS: &str =
    "Sends a large size HEADERS frame that exceeds the SETTINGS_MAX_FRAME_SIZE";

/// The text between two others.
fn between<'a>(text: &'a str, begin: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(begin).expect(begin);
    rest.split_once(end).expect(end).0
}

/// Runs h2spec with these arguments. Returns how many cases it tried, which of them did not pass,
/// and what it printed.
fn run(node: &Node, arguments: &[&str]) -> (usize, Vec<(String, String)>, String) {
    let report = node.directory().join("report.xml");
    let mut command = Command::new("timeout");
    command.arg("100").arg(installed_program("h2spec", "h2spec"));
    command.args(["--strict", "--path", FIND, "--port", &node.port().to_string()]);
    let output = command.arg("--junit-report").arg(&report).args(arguments).output().unwrap();
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let report = fs::read_to_string(&report).unwrap_or_else(|_| panic!("no report:\n{output}"));
    let cases: Vec<&str> = report.split("<testcase ").skip(1).collect();
    let ends = ["<failure", "<error", "<skipped"];
    let failed = cases.iter().filter(|case| ends.iter().any(|end| case.contains(end)));
    let failed = failed.map(|case| {
        let (part, name) = (between(case, "package=\"", "\""), between(case, "classname=\"", "\""));
        (part.to_owned(), name.to_owned())
    });
    (cases.len(), failed.collect(), output)
}

#[test]
fn h2spec_passes() {
    let node = cache_node(&[]);
    let (tried, failed, output) = run(&node, &[]);
    assert_eq!(tried, 146, "{output}");
    let expected = EXCEPTIONS.map(|(part, case, _)| (part.to_owned(), case.to_owned()));
    assert_eq!(failed, expected, "{output}");
    let long_headers = ["http2/4.2/3", "--max-header-length", "60000"];
    let (tried, failed, output) = run(&node, &long_headers);
    assert_eq!((tried, failed), (1, Vec::new()), "{output}");
}
