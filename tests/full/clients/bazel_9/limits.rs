//! A build's report divides its time and ranks advice, from the profile of a real Bazel. The
//! actions sleep, so the causes do not depend on the machine's speed.

use super::{BAZEL, write_workspace_for_tests};
use crate::clients::Fixture;
use ringforge_tests::{assert_contains, cache_servers::find_installed_program, require_root, skip};
use serde_json::Value;

const BUILD: &str = r#"
load(":rules.bzl", "shell")
[shell(name = str(n), src = "BUILD", command = "sleep $PAUSE; touch $1") for n in range(16)]
"#;

#[test]
fn the_report_names_a_cold_bazel_the_jobs_or_the_queue() {
    if find_installed_program(BAZEL.0, BAZEL.1).is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[("EXECUTION__SLOTS", "2")]);
    write_workspace_for_tests(&fixture);
    // As `login` writes it.
    fixture.write("../.bazelrc", "common --jobs=200");
    let node = fixture.node.address();
    let build = |pause: &str, targets: &str| {
        fixture.write("BUILD", &BUILD.replace("$PAUSE", pause));
        let script = format!(
            "id=$(cat /proc/sys/kernel/random/uuid)\n\
             bazel build --remote_executor=grpc://{node} --bes_backend=grpc://{node} \
             --invocation_id=$id {targets} >/dev/null 2>&1\n\
             curl -sSf http://{node}/build/$id?format=json | tr -d '\\n'; echo\n\
             curl -sSf http://{node}/build/$id"
        );
        let output = fixture.run(BAZEL, &script);
        let (json, page) = output.split_once('\n').unwrap();
        (serde_json::from_str::<Value>(json).unwrap(), page.to_owned())
    };
    let (cold, queue, chain) = (build("0", ":all"), build("1.5", ":all"), build("10", ":0"));
    // The project's own choice overrides that of the login.
    fixture.run(BAZEL, "echo build --jobs=1 >>.bazelrc");
    let jobs = build("2", ":0 :1 :2 :3 :4");
    fixture.run(BAZEL, "bazel shutdown");
    for ((report, page), advice, part, limit) in [
        (cold, Some("COLD_BAZEL"), "start", None),
        (queue, Some("SLOTS"), "queue", Some("QUEUE")),
        (chain, None, "execution", Some("CRITICAL_PATH")),
        (jobs, Some("JOBS"), "client", Some("JOBS")),
    ] {
        let (build, first) = (&report["build"], &report["advice"][0]);
        assert_eq!(first["kind"].as_str(), advice, "{report}");
        assert_contains(&page, &["Where the time went", first["line"].as_str().unwrap_or("")]);
        let shares = build["time_shares"].as_object().unwrap();
        let total: u64 = shares.values().filter_map(Value::as_u64).sum();
        assert_eq!(build["duration_ms"], total);
        assert!(shares[&format!("{part}_ms")].as_u64() > shares["unknown_ms"].as_u64(), "{report}");
        assert!(limit.is_none_or(|limit| report["limit"]["kind"] == limit), "{report}");
    }
}
