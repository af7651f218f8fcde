//! The notes that `helm install` prints. Since that needs a cluster, the tests render them as a
//! part of another template, in a copy of the chart.

use crate::helm::render::{KUBERNETES, VALUES, program};
use ringforge_tests::repository_path;
use std::{fs, process::Command};

const NOTES_TEMPLATE: &str = "text: |\n  \
    {{- include (print .Template.BasePath \"/NOTES.txt\") . | nindent 2 }}\n";

/// The notes for an example of values, with further values in `set`.
fn render_notes(values: &str, set: &[&str]) -> String {
    let directory = tempfile::tempdir().unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(repository_path("charts/ringforge")).arg(directory.path());
    assert!(copy.status().unwrap().success());
    let chart = directory.path().join("ringforge");
    fs::write(chart.join("templates/notes.yaml"), NOTES_TEMPLATE).unwrap();
    let mut helm = Command::new(program("helm"));
    helm.args(["template", "demo"]).arg(&chart).args(["--kube-version", KUBERNETES]);
    helm.args(["--namespace", "builds", "--show-only", "templates/notes.yaml"]);
    if !values.is_empty() {
        helm.arg("--values").arg(chart.join(format!("ci/{values}-values.yaml")));
    }
    for value in set {
        helm.args(["--set", value]);
    }
    let output = helm.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{values}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_notes_have_the_address_and_warn_of_missing_settings() {
    for values in VALUES {
        let notes = render_notes(values, &[]);
        let executes =
            ["actions", "cluster", "executors", "farm", "host", "production"].contains(&values);
        let option = if executes { "remote_executor" } else { "remote_cache" };
        let scheme =
            if ["cluster", "production", "team"].contains(&values) { "grpcs" } else { "grpc" };
        let name = if values == "ingress" { "build-cache" } else { "demo-ringforge" };
        let address = format!("{scheme}://{name}.builds.svc:8980");
        let bazel_flag = format!("for Bazel:\n  \n    build --{option}={address}\n");
        assert!(notes.contains(&bazel_flag), "{values}: {notes}");
        let logs = format!("kubectl -n builds logs {name}-0");
        assert!(notes.contains(&logs), "{values}: {notes}");
        let is_cache = notes.contains("set config.execution.enabled: true");
        assert_eq!(is_cache, option == "remote_cache", "{values}: {notes}");
        assert!(!notes.contains("<no value>"), "{values}: {notes}");
        assert!(!notes.contains("WARNING"), "{values}: {notes}");
        assert!(!notes.contains("CreateContainerError"), "{values}: {notes}");
        let asks_for_rights = ["executors", "farm", "host", "production"].contains(&values);
        assert_eq!(notes.contains("enforce=privileged"), asks_for_rights, "{values}: {notes}");
    }
    let without_profile = render_notes("", &["access=userns"]);
    assert!(without_profile.contains("CreateContainerError"), "{without_profile}");
    let tls = ["replicas=2", "config.tls.certificate=c", "config.tls.key=k"];
    let without_secret = render_notes("", &tls);
    assert!(without_secret.contains("WARNING: clusterSecret is empty"), "{without_secret}");
    let without_clients = render_notes("", &["networkPolicy.enabled=true"]);
    assert!(
        without_clients.contains("WARNING: networkPolicy.clients is empty"),
        "{without_clients}"
    );
    let with_autoscaling = render_notes("executors", &[]);
    assert!(with_autoscaling.contains("1 to 20 node(s)"), "{with_autoscaling}");
}

#[test]
fn the_notes_say_what_each_group_lacks_and_how_to_get_it() {
    let remedies = ["seccomp.install: true", "access: privileged with", "resources: {cpu: N"];
    for (values, set, expected) in [
        ("", &[][..], [true, false, true]),
        ("production", &[], [false; 3]),
        ("production", &["executorGroups.default.access=userns"], [false, true, false]),
        ("production", &["seccomp.install=false"], [true, false, false]),
        ("production", &["pinned=false", "resources.cpu=1500m"], [false, false, true]),
    ] {
        let notes = render_notes(values, set);
        assert_eq!(remedies.map(|it| notes.contains(it)), expected, "{values} {set:?}: {notes}");
    }
}
