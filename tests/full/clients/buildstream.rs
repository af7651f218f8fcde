//! BuildStream with a node that executes its commands in the root file system that they bring.

use crate::clients::Fixture;
use ringforge_tests::{image, require_root};
use std::fs;

const CLIENT: (&str, &str) = ("buildstream", "bst");

/// Its integration command changes the root, which BuildStream then takes back as a whole.
const BASE: &str = "
kind: import
sources: [{kind: local, path: root}]
public: {bst: {integration-commands: ['echo integrated >/etc/state']}}
";

fn element(commands: &str, more: &str) -> String {
    format!(
        "kind: manual\nbuild-depends: [base.bst]\nconfig: {{install-commands: {commands}}}\n{more}"
    )
}

#[test]
fn buildstream_builds_at_the_node_with_only_its_own_tools() {
    require_root!();
    let fixture = Fixture::with_settings(&[("SANDBOX__ROOT_ON_REQUEST", "true")]);
    let execution = &fixture.snippets("clients.md", "BuildStream", "yaml")[1];
    fixture.write("buildstream.conf", &format!("{execution}cache: {{reserved-disk-space: 1%}}\n"));
    fixture.write("project.conf", "{name: hello, min-version: '2.0'}\n");
    image::create_with_programs(&fixture.path("root"), &["sh", "cat", "id", "ls", "mkdir", "rm"]);
    let report = "['(cat /etc/state; id -u; pwd; ls /) >%{install-root}/report']";
    for (name, text) in [
        ("base", BASE.to_owned()),
        ("user", element(report, "")),
        ("admin", element(report, "sandbox: {build-uid: 0, build-gid: 0}")),
        ("host-tool", element("['/usr/bin/env']", "")),
        ("no-destdir", element("['echo >/usr/bin/tool']", "")),
    ] {
        fixture.write(&format!("{name}.bst"), &text);
    }
    let output = fixture.run(
        CLIENT,
        "bst() { command bst --config buildstream.conf --on-error continue \"$@\"; }
         if bst build user.bst admin.bst host-tool.bst no-destdir.bst; then exit 1; fi
         bst show --deps none --format '%{name} %{state}' host-tool.bst no-destdir.bst
         for name in user admin; do bst artifact checkout $name.bst --directory $name; done",
    );
    for (name, uid) in [("user", 1000), ("admin", 0)] {
        let report = fs::read_to_string(fixture.path(&format!("{name}/report"))).unwrap();
        let expected = format!(
            "integrated {uid} /buildstream/hello/{name}.bst \
             bin buildstream buildstream-install dev etc lib lib64 proc tmp usr var "
        );
        assert_eq!(report.replace('\n', " "), expected);
    }
    for expected in [
        "host-tool.bst failed",
        "/usr/bin/env: not found",
        "no-destdir.bst failed",
        "/usr/bin/tool: Permission denied",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert!(fixture.metric("ringforge_executions_ended_total{end=\"success\"}") >= 4.0);
}
