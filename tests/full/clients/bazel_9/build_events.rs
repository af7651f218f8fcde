//! Bazel 9 and Debian's Bazel 4.2.3 publish their builds: green, with a compile error, with failing
//! and flaky tests, interrupted, and across a restart of the node.

use super::{BAZEL, write_workspace_for_tests};
use crate::clients::Fixture;
use ringforge_tests::{
    Node, binary, cache_servers::find_installed_program, is_root, read_response, repository_path,
    skip, until,
};
use serde_json::{Value, json};
use std::{fs, io::Write, net::TcpStream, path::Path, process::Command};

const RULES: &str = include_str!("build_events/events.bzl");
const BUILD: &str = include_str!("build_events/BUILD");

/// Every value that must not reach the disk starts with this.
const SECRET: &str = "hunter2";
const FLAGS: &str = "\
build --spawn_strategy=local --announce_rc --verbose_failures --color=yes
build --build_metadata=BRANCH_NAME=topic --build_metadata=TOKEN=hunter2-metadata
build --build_metadata=USER=ci
build --build_metadata=REPO_URL=https://me:hunter2-url@git.example/repo
build '--remote_header=X-Key=Bearer hunter2-remote'
build --action_env=KEY=for-actions-only --test_env=KEY=for-actions-only
";

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

struct Workspace {
    fixture: Fixture,
    bazel: &'static str,
}

impl Workspace {
    /// `write_workspace` returns further lines for `.bazelrc`.
    fn new(bazel: &'static str, write_workspace: impl Fn(&Fixture) -> &'static str) -> Self {
        let fixture = Fixture::with_settings(&[CACHE_ONLY]);
        let own = write_workspace(&fixture);
        let events = fixture.snippet("builds.md", "Build events", "bazelrc");
        let cache = format!(
            "build --remote_cache=grpc://{} --remote_instance_name=team",
            fixture.node.address()
        );
        let bazelrc = fs::read_to_string(fixture.path(".bazelrc")).unwrap_or_default();
        fixture.write(".bazelrc", &format!("{bazelrc}{own}\n{FLAGS}{cache}\n{events}"));
        fixture.write("events.bzl", RULES);
        fixture.write("BUILD", &BUILD.replace("DIR", fixture.directory.path().to_str().unwrap()));
        Self { fixture, bazel }
    }

    fn script(&self, arguments: &str) -> String {
        let ci = "CI_JOB_URL=https://ci/7 CI_COMMIT_REF_NAME=overridden CI_COMMIT_SHA=abc";
        format!("PRIVATE={SECRET}-environment {ci} {} {arguments}", self.bazel)
    }

    /// Runs Bazel, and returns the events of the build and its page.
    fn run(&self, arguments: &str, exit_code: i32) -> (Value, String) {
        let script = format!("{} || echo exit code $?.", self.script(arguments));
        self.read(&self.fixture.run(BAZEL, &script), exit_code)
    }

    /// Follows the link in Bazel's output, and compares the counts with Bazel's own.
    fn read(&self, output: &str, exit_code: i32) -> (Value, String) {
        assert_eq!(output.contains("exit code "), exit_code != 0, "{output}");
        assert!(exit_code == 0 || output.contains(&format!("exit code {exit_code}.")), "{output}");
        let link = format!("http://{}/build/", self.fixture.node.address());
        let id = &output.rsplit_once(&link).expect(output).1[..36];
        let mut events = Value::Null;
        until("the stream has ended", || {
            let build: Value = serde_json::from_str(&self.ringforge(&[id, "--json"])).unwrap();
            events = build["events"].clone();
            events["summary"]["is_complete"] == true
        });
        let summary = &events["summary"];
        assert_eq!(summary["details"]["exit_code"], exit_code, "{summary}");
        let lost = [&summary["dropped_events"], &summary["missing_events"]];
        assert!(lost == [0, 0] && summary["source"]["instance_name"] == "team", "{summary}");
        let line = output
            .lines()
            .find(|line| line.contains(" processes: ") || line.contains(" process: "));
        let counts = line.map_or("", |line| line.rsplit_once(": ").unwrap().1);
        let count = |runner: &str| {
            let mut counts = counts.split('.').next().unwrap().split(", ");
            counts
                .find_map(|count| count.strip_suffix(runner)?.trim().parse::<u64>().ok())
                .unwrap_or(0)
        };
        let tests = &summary["details"]["test_count"];
        let has_tests = output.contains("\nExecuted ");
        assert_eq!(output.contains(&format!(" out of {tests} test")), has_tests, "{output}");
        let recorded = [&summary["cache_hits"], &summary["cache_misses"]];
        // Bazel's counts leave out the actions that have failed.
        let failures = events["failures"].as_array().unwrap().iter();
        let misses = count("local") + failures.filter(|it| it["mnemonic"] != "").count() as u64;
        assert_eq!(recorded, [count("remote cache hit"), misses], "{output}\n{summary}");
        self.check_lists(summary);
        (events, self.page(&format!("/build/{id}")))
    }

    /// The list has the counts of a build's report, and the trends have their sums.
    fn check_lists(&self, summary: &Value) {
        let json = |arguments| serde_json::from_str::<Value>(&self.ringforge(arguments)).unwrap();
        let (list, trends) = (json(&["--json", "--count=0"]), json(&["--json", "--trends"]));
        let listed = list["invocations"].as_array().unwrap();
        let own = listed.iter().find(|it| it["source"]["id"] == summary["source"]["id"]).unwrap();
        for count in ["cache_hits", "cache_misses"] {
            assert_eq!(own[count], summary[count], "{count}: {own}");
            let is_ended = |it: &&Value| it["status"] == "SUCCEEDED" || it["status"] == "FAILED";
            let number = |it: &Value| it[count].as_u64().unwrap();
            let of_builds: u64 = listed.iter().filter(is_ended).map(number).sum();
            let of_days: u64 = trends["days"].as_array().unwrap().iter().map(number).sum();
            assert_eq!(of_days, of_builds, "{count}: {trends}");
        }
    }

    fn ringforge(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(binary());
        let output = command
            .args(["build", "--node", &self.fixture.node.address()])
            .args(arguments)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// What `ringforge build ID` prints.
    fn text(&self, events: &Value) -> String {
        self.ringforge(&[events["summary"]["source"]["id"].as_str().unwrap()])
    }

    fn page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.fixture.node.address()).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .unwrap();
        String::from_utf8(read_response(&mut stream, path).unwrap()).unwrap()
    }

    fn check_green_build(&self) {
        self.run("build //:one", 0);
        self.fixture.run(BAZEL, &self.script("clean"));
        let (events, page) = self.run("build //:one //:two", 0);
        let (summary, details) = (&events["summary"], &events["summary"]["details"]);
        let counts = [&summary["targets"], &summary["cache_hits"], &summary["cache_misses"]];
        assert!(summary["status"] == "SUCCEEDED" && counts == [2, 1, 1], "{summary}");
        let described = [&details["command"], &details["patterns"], &details["branch"]];
        assert_eq!(described, ["build", "//:one //:two", "topic"]);
        assert_eq!([&details["user"], &details["commit"]], ["ci", "abc"]);
        assert_eq!(details["job_url"], "https://ci/7");
        assert_eq!(events["command_line"], "bazel build //:one //:two");
        assert_eq!(statuses(&events), json!({ "//:one": "BUILT", "//:two": "BUILT" }));
        assert!(events["timeline"]["critical_path"][0].is_object(), "{events}");
        assert!(page.contains("topic") && page.contains("Elapsed time"), "{page}");
    }

    fn check_copied_command(&self) {
        let rule = "def _check(ctx):\n  if not ctx.build_setting_value: fail('is off')\n\
                    switch = rule(_check, build_setting = config.bool(flag = True))";
        self.fixture.write("flags/switch.bzl", rule);
        let target = "load(':switch.bzl', 'switch')\nswitch(name='on', build_setting_default=True)";
        self.fixture.write("flags/BUILD", target);
        self.fixture.write("affected.txt", "//flags:on\n");
        let (events, _) = self.run("build --no//flags:on --target_pattern_file affected.txt", 1);
        assert_eq!(events["command_line"], "bazel build --no//flags:on //flags:on");
        let has = |flag| events["options"].to_string().contains(flag);
        assert!(has("--//flags:on=false") || has("--no//flags:on"), "{events}");
        self.run(events["command_line"].as_str().unwrap().strip_prefix("bazel ").unwrap(), 1);
    }

    fn check_compile_error(&self) {
        let (events, page) = self.run("build --keep_going //:one //:broken", 1);
        assert_eq!(statuses(&events), json!({ "//:one": "BUILT", "//:broken": "FAILED_TO_BUILD" }));
        assert_eq!([&events["summary"]["failed_targets"], &events["failure_count"]], [1, 1]);
        assert_eq!(events["failures"][0]["label"], "//:broken");
        assert!(page.contains("&lt;expected&gt;") && !page.contains('\u{1b}'), "{page}");
        let text = self.text(&events);
        assert!(text.contains("<expected>") && !text.contains('\u{1b}'), "{text}");
    }

    fn check_analysis_error(&self) {
        let (events, page) = self.run("build --keep_going //:one //:invalid", 1);
        assert_eq!(
            statuses(&events),
            json!({ "//:one": "BUILT", "//:invalid": "FAILED_TO_BUILD" })
        );
        assert_eq!([&events["summary"]["targets"], &events["summary"]["failed_targets"]], [2, 1]);
        for text in [page, self.text(&events)] {
            assert!(text.contains("a command is needed"), "{text}");
        }
    }

    fn check_tests(&self) {
        let (events, page) = self.run("test //:passes //:fails //:flakes", 3);
        let expected = json!({ "//:passes": "PASSED", "//:fails": "FAILED", "//:flakes": "FLAKY" });
        assert_eq!(statuses(&events), expected);
        let summary = &events["summary"];
        assert_eq!(
            [&summary["passed_tests"], &summary["failed_tests"], &summary["flaky_tests"]],
            [1, 1, 1]
        );
        let attempts = |target: usize, key: &str| -> Vec<Value> {
            let attempts = events["targets"][target]["attempts"].as_array().unwrap();
            attempts.iter().map(|attempt| attempt[key].clone()).collect()
        };
        assert_eq!(attempts(1, "status"), ["FAILED", "PASSED"]);
        assert_eq!(attempts(2, "shard"), [1, 2]);
        assert!(page.contains("expected 1 but got 2"), "{page}");
        assert!(self.page("/flaky").contains("//:flakes"));
    }

    fn check_interruption(&self) {
        let started = self.fixture.directory.path().join("started");
        // A background command of a shell would ignore SIGINT.
        let script = format!(
            "(until [ -e {} ]; do sleep 0.1; done; kill -INT $(cat pid)) &
             sh -c 'echo $$ >pid; exec env {}' || echo exit code $?.",
            started.display(),
            self.script("build //:waits"),
        );
        let (events, page) = self.read(&self.fixture.run(BAZEL, &script), 8);
        assert_eq!(events["summary"]["status"], "INTERRUPTED");
        assert!(page.to_lowercase().contains("interrupted"), "{page}");
        fs::remove_file(started).unwrap();
    }

    fn check_restart(&mut self) {
        let directory = self.fixture.directory.path().to_owned();
        let build = self.script("build //:waits");
        let script = format!(
            "({build} || echo exit code $?.; touch ../ended) >../output 2>&1 &
             until [ -e ../started ] || [ -e ../ended ]; do sleep 0.1; done"
        );
        self.fixture.run(BAZEL, &script);
        until("the build is listed", || {
            self.ringforge(&["--status", "running"]).contains("//:waits")
        });
        self.fixture.node.signal("KILL");
        self.fixture.node.wait();
        let pages = format!("127.0.0.1:{}", self.fixture.metrics_port);
        let (store, address) =
            (directory.join("store"), self.fixture.node.address().parse().unwrap());
        let settings = [CACHE_ONLY, ("METRICS__LISTEN", &pages)];
        self.fixture.node =
            Node::start_with_command(Command::new(binary()), &store, address, &settings);
        let script = "touch ../go; until [ -e ../ended ]; do sleep 0.1; done; cat ../output";
        let (events, page) = self.read(&self.fixture.run(BAZEL, script), 0);
        assert_eq!(statuses(&events), json!({ "//:waits": "BUILT" }));
        assert!(page.contains("topic") && page.contains("Elapsed time"), "{page}");
    }

    fn check_all(mut self) {
        self.check_green_build();
        self.check_compile_error();
        self.check_copied_command();
        self.check_analysis_error();
        self.check_tests();
        self.check_interruption();
        self.check_restart();
        let store = self.fixture.directory.path().join("store");
        let files_with = |text: &str, directory: &str| {
            let mut grep = Command::new("grep");
            String::from_utf8(
                grep.args(["-rlaF", text]).arg(store.join(directory)).output().unwrap().stdout,
            )
            .unwrap()
        };
        assert_eq!(files_with(SECRET, ""), "");
        // The CAS has this value, because Bazel uploads the Command of each action.
        assert_eq!(files_with("for-actions-only", "invocations"), "");
        assert_ne!(files_with("X-Key=<redacted>", "invocations"), "");
    }
}

/// The status of each target.
fn statuses(events: &Value) -> Value {
    let targets = events["targets"].as_array().unwrap().iter();
    targets.map(|one| (one["label"].as_str().unwrap(), one["status"].clone())).collect()
}

fn can_run() -> bool {
    if find_installed_program(BAZEL.0, "bazel").is_none() || !Path::new("/usr/bin/bazel").exists() {
        skip("run scripts/install bazel bazel-9");
        return false;
    }
    is_root()
}

#[test]
fn bazel_9_publishes_its_builds() {
    if can_run() {
        let workspace = Workspace::new("bazel", |fixture| {
            write_workspace_for_tests(fixture);
            // A busy machine may need longer to restart the node than the default retries last.
            "build --build_event_upload_max_retries=10 --test_env=LD_LIBRARY_PATH"
        });
        workspace.check_all();
    }
}

#[test]
fn bazel_4_publishes_its_builds() {
    if can_run() {
        let workspace = Workspace::new("/usr/bin/bazel", |fixture| {
            let workspace = repository_path("tests/e2e/bazel/workspace");
            fixture.run(BAZEL, &format!("cp -r '{0}/WORKSPACE' '{0}/deps' .", workspace.display()));
            "startup --host_jvm_args=-Xmx700m --host_jvm_args=-XX:TieredStopAtLevel=1\n\
             startup --host_jvm_args=-DBAZEL_BES_NUM_RETRIES_ON_RPC_FAILURE=10\n\
             build --noshow_progress --experimental_repository_disable_download"
        });
        workspace.check_all();
    }
}
