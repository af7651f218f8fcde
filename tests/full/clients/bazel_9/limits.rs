//! A build's page names its limit from the profile of a real Bazel. The actions sleep, so the limit
//! does not depend on the machine's speed.

use super::{BAZEL, write_workspace_for_tests};
use crate::clients::Fixture;
use ringforge_tests::{cache_servers::find_installed_program, require_root, skip};

const BUILD: &str = r#"
load(":rules.bzl", "shell")
[shell(name = str(n), src = "BUILD", command = "sleep $PAUSE; touch $1") for n in range(16)]
"#;

#[test]
fn the_page_names_the_jobs_the_queue_or_the_critical_path() {
    if find_installed_program(BAZEL.0, BAZEL.1).is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[("EXECUTION__SLOTS", "2")]);
    write_workspace_for_tests(&fixture);
    fixture.write("BUILD", BUILD);
    // As `login` writes it.
    fixture.write("../.bazelrc", "common --jobs=200");
    let node = fixture.node.address();
    let build = |pause: &str, targets: &str| {
        let script = format!(
            "id=$(cat /proc/sys/kernel/random/uuid)\n\
             bazel build --remote_executor=grpc://{node} --bes_backend=grpc://{node} \
             --invocation_id=$id --action_env=PAUSE={pause} {targets}\n\
             curl -sSf http://{node}/build/$id"
        );
        fixture.run(BAZEL, &script)
    };
    build("0", ":all");
    let (queue, chain) = (build("1.5", ":all"), build("10", ":0"));
    // The project's own choice overrides that of the login.
    fixture.run(BAZEL, "echo build --jobs=1 >>.bazelrc");
    let jobs = build("2", ":0 :1 :2 :3 :4");
    fixture.run(BAZEL, "bazel shutdown");
    for (page, limit) in [(queue, "queue"), (chain, "critical path"), (jobs, "client's jobs")] {
        assert!(page.contains(&format!("Limited by the {limit}")), "{limit}: {page}");
    }
}
