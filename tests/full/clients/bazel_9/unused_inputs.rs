//! The report on unused inputs for real builds: a clean workspace, and one with a planted cause.

use super::{BAZEL, write_offline_workspace};
use crate::clients::Fixture;
use ringforge_tests::{binary, cache_servers::find_installed_program, require_root, skip};
use serde_json::Value;

/// `tool` has runfiles, for which Bazel adds inputs of its own.
const RULES: &str = r#"
def _tool(ctx):
    script = ctx.actions.declare_file(ctx.attr.name + ".sh")
    ctx.actions.write(script, '#!/bin/sh\ncat $0.runfiles/_main/header.txt $1 >$2', True)
    return DefaultInfo(executable = script, runfiles = ctx.runfiles(ctx.files.data))

tool = rule(_tool, executable = True, attrs = {"data": attr.label_list(allow_files = True)})

def _page(ctx):
    out = ctx.actions.declare_file(ctx.attr.name + ".out")
    ctx.actions.run(
        inputs = ctx.files.srcs,
        outputs = [out],
        executable = ctx.executable._tool,
        arguments = [ctx.files.srcs[0].path, out.path],
    )
    return DefaultInfo(files = depset([out]))

page = rule(_page, attrs = {
    "srcs": attr.label_list(allow_files = True),
    "_tool": attr.label(default = ":tool", executable = True, cfg = "exec"),
})
"#;

const BUILD: &str = r#"
load(":pages.bzl", "page", "tool")
tool(name = "tool", data = ["header.txt"])
page(name = "intro", srcs = ["intro.txt"])
page(name = "manual", srcs = [":intro", PLANTED])
"#;

#[test]
fn bazel_reruns_for_an_unused_input_and_the_report_names_it() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[("BUILDS__INPUT_SAMPLE_PERCENT", "100")]);
    write_offline_workspace(|name, text| fixture.write(name, text));
    for name in ["MODULE.bazel", "header.txt", "intro.txt", "notes.txt"] {
        fixture.write(name, &format!("# {name}\n"));
    }
    fixture.write("pages.bzl", RULES);
    let (node, ringforge) = (fixture.node.address(), binary());
    let build_and_report = |executed: usize| -> Value {
        let output =
            fixture.run(BAZEL, &format!("bazel build --remote_executor=grpc://{node} //:manual"));
        assert!(output.contains(&format!(" {executed} remote.")), "{output}");
        let command = format!("{} unused-inputs --node {node} --json", ringforge.display());
        serde_json::from_str::<Value>(&fixture.run(BAZEL, &command)).unwrap()["targets"].take()
    };
    fixture.write("BUILD", &BUILD.replace("PLANTED", ""));
    assert_eq!(build_and_report(2), Value::Array(Vec::new()), "a clean workspace");
    fixture.write("BUILD", &BUILD.replace("PLANTED", "'notes.txt'"));
    // Adding the input causes the first rerun, and editing it the second.
    for (edited, executed, reruns) in
        [(None, 1, 1), (Some("notes.txt"), 1, 2), (Some("intro.txt"), 2, 2)]
    {
        edited.into_iter().for_each(|name| fixture.write(name, "edited\n"));
        let targets = build_and_report(executed);
        let [target] = &targets.as_array().unwrap()[..] else { panic!("{targets}") };
        let [input] = &target["inputs"].as_array().unwrap()[..] else { panic!("{targets}") };
        assert!(target["target"] == "//:manual" && input["path"] == "notes.txt", "{targets}");
        assert!(target["reruns"] == reruns && input["reruns"] == reruns, "{edited:?}: {targets}");
    }
}
