//! Build tools as clients of a node, with the settings that the docs give to copy. No test needs a
//! network or the user's home directory. Most of Bazel's tests are in tests/e2e/bazel.

mod bazel_9;
mod buildstream;
mod caches;
mod executors;
mod first_build;
mod javascript;
mod jvm;
mod login;
mod replay;
mod single_sign_on;
mod team;

use ringforge_tests::{
    Node, TOOLCHAIN_LINKS,
    build_tools::{kill_daemons, run_to_exit},
    cache_servers::installed_program,
    client::digest,
    docs::Page,
    free_port,
    metrics::scrape,
};
use std::{fs, path::PathBuf, process::Command};
use tempfile::TempDir;

/// Seconds after which a client is killed.
const SECONDS_MAX: &str = "600";
/// The addresses of a node in the docs: gRPC, then HTTP twice.
const ADDRESSES_IN_DOCS: [&str; 3] = ["127.0.0.1:8980", "127.0.0.1:8981", "cache.example:8981"];

/// The tokens of [`Fixture::with_tokens`].
const WRITER: &str = "a-token-that-may-write";
const READER: &str = "a-token-that-may-only-read";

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

    /// A cache that admits only [`WRITER`] and [`READER`].
    fn with_tokens() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let line = |name: &str, token: &str| format!("{name} {}\n", digest(token.as_bytes()).hash);
        let tokens = directory.path().join("tokens");
        fs::write(&tokens, line("writer", WRITER) + &line("reader", READER)).unwrap();
        let settings = [
            ("AUTH__TOKENS", tokens.to_str().unwrap()),
            ("AUTH__GRANTS", "writer * read+write, reader * read"),
            ("EXECUTION__ENABLED", "false"),
        ];
        Self::in_directory(directory, &settings)
    }

    fn with_settings(more: &[(&str, &str)]) -> Self {
        Self::in_directory(tempfile::tempdir().unwrap(), more)
    }

    fn in_directory(directory: TempDir, more: &[(&str, &str)]) -> Self {
        let (http_port, metrics_port) = (free_port(), free_port());
        let addresses = [http_port, metrics_port].map(|port| format!("127.0.0.1:{port}"));
        let settings = [("HTTP__LISTEN", &*addresses[0]), ("METRICS__LISTEN", &*addresses[1])];
        let settings = [&settings, &[TOOLCHAIN_LINKS][..], more].concat();
        let node = Node::start_with(&directory.path().join("store"), &settings);
        fs::create_dir(directory.path().join("build")).unwrap();
        Self { node, http_port, metrics_port, directory }
    }

    /// The first block of a language below a heading of a page in docs/, with the addresses of this
    /// node.
    fn snippet(&self, page: &str, heading: &str, language: &str) -> String {
        self.snippets(page, heading, language).remove(0)
    }

    /// All blocks of a language below a heading, with the addresses of this node.
    fn snippets(&self, page: &str, heading: &str, language: &str) -> Vec<String> {
        let http = format!("127.0.0.1:{}", self.http_port);
        let addresses = [self.node.address(), http.clone(), http];
        let adapt = |snippet: String| {
            let pairs = ADDRESSES_IN_DOCS.iter().zip(&addresses);
            pairs.fold(snippet, |text, (in_docs, address)| text.replace(in_docs, address))
        };
        Page::read(&format!("docs/{page}")).code(heading, language).into_iter().map(adapt).collect()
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
        let page = scrape(&format!("127.0.0.1:{}", self.metrics_port));
        let values = page.lines().filter(|line| line.starts_with(series));
        values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        kill_daemons(self.directory.path());
    }
}
