//! Build tools as clients of a node, with the settings that the docs give to copy. No test needs a
//! network or the user's home directory. Most of Bazel's tests are in tests/bazel.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on ends there")]

mod bazel_9;
mod caches;
mod executors;

use ringforge_tests::{
    Node,
    build_tools::{kill_daemons, run_to_exit},
    cache_servers::installed_program,
    free_port, read_response,
};
use std::{
    fs,
    io::Write,
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// Seconds after which a client is killed.
const SECONDS_MAX: &str = "180";
/// The addresses of a node in the docs: gRPC, then HTTP twice.
const ADDRESSES_IN_DOCS: [&str; 3] = ["127.0.0.1:8980", "127.0.0.1:8981", "cache.example:8981"];

/// A node with an empty store, and a directory to build in.
struct Fixture {
    node: Node,
    http_port: u16,
    metrics_port: u16,
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::with_settings(&[])
    }

    fn with_settings(more: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (http_port, metrics_port) = (free_port(), free_port());
        let addresses = [http_port, metrics_port].map(|port| format!("127.0.0.1:{port}"));
        let settings = [("HTTP__LISTEN", &*addresses[0]), ("METRICS__LISTEN", &*addresses[1])];
        let settings = [&settings, more].concat();
        let node = Node::start_with(&directory.path().join("store"), &settings);
        fs::create_dir(directory.path().join("build")).unwrap();
        Self { node, http_port, metrics_port, directory }
    }

    /// The first block of a language below a heading of a page in docs/, with the addresses of this
    /// node.
    fn snippet(&self, page: &str, heading: &str, language: &str) -> String {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
        let text = fs::read_to_string(path).unwrap();
        let (_, rest) = text.split_once(&format!("\n## {heading}\n")).expect("a heading");
        let (_, rest) = rest.split_once(&format!("\n```{language}\n")).expect("a snippet");
        let (snippet, _) = rest.split_once("```\n").unwrap();
        let http = format!("127.0.0.1:{}", self.http_port);
        let addresses = [self.node.address(), http.clone(), http];
        let pairs = ADDRESSES_IN_DOCS.iter().zip(&addresses);
        pairs.fold(snippet.to_owned(), |text, (in_docs, address)| text.replace(in_docs, address))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join("build").join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs a script with the client in `PATH` and a new environment. Returns its output.
    fn run(&self, (package, name): (&str, &str), script: &str) -> String {
        let client = installed_program(package, name);
        let client_directory = client.parent().unwrap().display();
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=10", SECONDS_MAX, "sh", "-euc", script])
            .current_dir(self.path(""))
            .env_clear()
            .env("PATH", format!("{client_directory}:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"))
            .env("HOME", self.directory.path())
            .env("LANG", "C.UTF-8");
        let output = run_to_exit(&mut command);
        let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let text = text.join("\n");
        assert!(output.status.success(), "{name}: {}\n{text}\n{}", output.status, self.node.log());
        text
    }

    /// The sum of the node's series that begin with `series`.
    fn metric(&self, series: &str) -> f64 {
        let mut stream = TcpStream::connect(("127.0.0.1", self.metrics_port)).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let page = String::from_utf8(read_response(&mut stream, "the metrics").unwrap()).unwrap();
        let values = page.lines().filter(|line| line.starts_with(series));
        values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        kill_daemons(self.directory.path());
    }
}
