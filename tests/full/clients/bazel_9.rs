//! A recent Bazel, with what Debian's lacks: BLAKE3, compression and modules.

mod build_events;
mod containers;
mod explain;
mod farm;
mod faults;
mod limits;
mod monorepo;
mod planted_causes;
mod proxies;
mod unused_inputs;

use crate::clients::Fixture;
use ringforge_tests::{
    cache_servers::find_installed_program,
    client::digest,
    docs::Page,
    origin::{Origin, OriginResponse},
    require_root,
    seccomp::{IO_URING_CALLS, REFUSE, with_filter},
    skip,
};
use std::{fmt::Write as _, fs};

const BAZEL: (&str, &str) = ("bazel-9", "bazel");

/// The modules that Bazel itself depends on. Empty ones do here, so that nothing is downloaded.
const MODULES: &str = "apple_support buildozer platforms protobuf rules_cc rules_java \
    rules_license rules_python rules_shell zlib";

/// Bazel's helper for local actions needs the libraries of its package.
const BAZELRC: &str = "\
startup --host_jvm_args=-Xmx700m --host_jvm_args=-XX:+UseSerialGC
startup --host_jvm_args=-XX:TieredStopAtLevel=1
common --lockfile_mode=off --repository_cache= --registry=file://%workspace%/modules
build --noshow_progress --action_env=LD_LIBRARY_PATH --spawn_strategy=remote,local
";

const RULES: &str = r#"
def _shell(ctx):
    declare = ctx.actions.declare_directory if ctx.attr.is_directory else ctx.actions.declare_file
    out = declare(ctx.attr.name + ".out")
    ctx.actions.run_shell(
        inputs = [ctx.file.src],
        outputs = [out],
        arguments = [out.path, ctx.file.src.path],
        command = ctx.attr.command,
        use_default_shell_env = True,
    )
    return DefaultInfo(files = depset([out]))

shell = rule(_shell, attrs = {
    "src": attr.label(allow_single_file = True),
    "command": attr.string(),
    "is_directory": attr.bool(),
})
"#;

/// A downloaded file becomes a large one, that a directory, and that a small file.
const BUILD: &str = r#"
load(":rules.bzl", "shell")
shell(name = "large", src = "@page//file", command = "(seq 1000000; cat $2) >$1")
shell(name = "tree", src = ":large", command = "split -n 5 $2 $1/", is_directory = True)
shell(name = "end", src = ":tree", command = "cat $2/* | tail -n 2 >$1")
"#;

const PAGE: &str = "a page\n";

/// Writes `.bazelrc`, `rules.bzl` and the modules with which Bazel needs no network.
pub(crate) fn write_offline_workspace(write: impl Fn(&str, &str)) {
    let mut bazelrc = BAZELRC.to_owned();
    for name in MODULES.split(' ') {
        write(&format!("modules/{name}/MODULE.bazel"), &format!("module(name = {name:?})"));
        writeln!(bazelrc, "common --override_module={name}=%workspace%/modules/{name}").unwrap();
    }
    let host = "platform(name = 'host', visibility = ['//visibility:public'])";
    write("modules/platforms/host/BUILD", host);
    write("modules/platforms/host/constraints.bzl", "HOST_CONSTRAINTS = []");
    write(".bazelrc", &bazelrc);
    write("rules.bzl", RULES);
}

/// The offline workspace, with what Bazel needs from its modules to run tests.
pub(crate) fn write_workspace_with_tests(write: impl Fn(&str, &str)) {
    write_offline_workspace(&write);
    write("MODULE.bazel", "");
    let windows = "package(default_visibility = ['//visibility:public'])\n\
                constraint_setting(name = 'os')\n\
                constraint_value(name = 'windows', constraint_setting = 'os')";
    write("modules/platforms/os/BUILD", windows);
    write("modules/rules_shell/shell/BUILD", "");
    let sh_binary = "def sh_binary(**args): native.filegroup(**args)";
    write("modules/rules_shell/shell/sh_binary.bzl", sh_binary);
}

fn write_workspace_for_tests(fixture: &Fixture) {
    write_workspace_with_tests(|name, text| fixture.write(name, text));
}

/// Every flag with an underscore that a sentence or table names for Bazel is one of Bazel's.
fn assert_flags_in_docs_exist(fixture: &Fixture) {
    // The docs name the versions that have the first three, and the help hides the fourth. The last
    // is a flag of workers.
    const EXCEPTIONS: [&str; 5] = [
        "--experimental_remote_cache_chunking",
        "--experimental_remote_cache_compression",
        "--experimental_remote_grpc_log",
        "--noexperimental_throttle_remote_action_building",
        "--persistent_worker",
    ];
    let help = fixture.run(BAZEL, "bazel help completion");
    let known: Vec<&str> = help.split(['\n', '=', '"']).chain(EXCEPTIONS).collect();
    let both = ["builds", "clients", "security", "execution"];
    let guides = both.into_iter().chain(["team", "troubleshooting", "operations"]);
    let references = both.into_iter().chain(["platform-properties"]);
    for page in guides.map(str::to_owned).chain(references.map(|it| format!("reference/{it}"))) {
        let spans = Page::read(&format!("docs/{page}.md")).spans.join(" ");
        let flags =
            spans.split([' ', '=']).filter(|word| word.starts_with("--") && word.contains('_'));
        let unknown: Vec<_> = flags.filter(|flag| !known.contains(flag)).collect();
        assert!(unknown.is_empty(), "docs/{page}.md: {unknown:?}");
    }
}

fn create_workspace(fixture: &Fixture, origin: &Origin) {
    write_offline_workspace(|name, text| match name {
        ".bazelrc" => fixture.write(name, &format!("startup --digest_function=blake3\n{text}")),
        _ => fixture.write(name, text),
    });
    let (address, sha256) = (origin.address(), digest(PAGE.as_bytes()).hash);
    let module = format!(
        "http_file = use_repo_rule('@bazel_tools//tools/build_defs/repo:http.bzl', 'http_file')\n\
         http_file(name = 'page', url = 'http://{address}/page', sha256 = '{sha256}')\n"
    );
    fixture.write("MODULE.bazel", &module);
    fixture.write("BUILD", BUILD);
}

/// Builds everything, and asserts where the three actions ran.
fn assert_built(fixture: &Fixture, script: &str, runner: &str) {
    let output = fixture.run(BAZEL, &format!("{script} //:end"));
    let summary = output.lines().find_map(|line| Some(line.split_once(" processes: ")?.1));
    let mut counts: Vec<&str> = summary.unwrap().trim_end_matches('.').split(", ").collect();
    counts.sort_unstable();
    assert_eq!(counts, ["1 internal", &format!("3 {runner}")], "{script}: {output}");
    assert!(!output.contains("WARNING: Remote"), "{script}: {output}");
    let end = fs::read_to_string(fixture.path("bazel-bin/end.out")).unwrap();
    assert_eq!(end, format!("1000000\n{PAGE}"), "{script}");
}

#[test]
fn bazel_builds_with_blake3_compression_and_downloads() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let origin = Origin::start(|_| OriginResponse::new(200, PAGE));
    let host = origin.address();
    let settings = [("ASSETS__HOSTS", &*host), ("STORE__COMPRESS_BYTES_PER_SECOND", "8MiB")];
    let fixture = Fixture::with_settings(&settings);
    create_workspace(&fixture, &origin);
    let node = format!("grpc://{}", fixture.node.address());
    let flags = fixture.snippet("clients.md", "Bazel", "bazelrc").replace("build ", " ");
    let flags = flags.replace('\n', "");
    let execute =
        format!("build {flags} --remote_cache_compression --experimental_remote_downloader={node}");

    assert_built(&fixture, &format!("bazel {execute}"), "remote");
    assert_eq!(origin.requests().len(), 1);
    drop(origin);
    assert_flags_in_docs_exist(&fixture);
    assert_built(&fixture, &format!("bazel clean --expunge; bazel {execute}"), "remote cache hit");
    let http = format!("--remote_cache=http://127.0.0.1:{}/other", fixture.http_port);
    for cache in [
        format!("--remote_cache={node} --remote_instance_name=own --remote_cache_compression"),
        format!("{http} --remote_header=X-Digest-Function=blake3"),
    ] {
        for runner in ["local", "remote cache hit"] {
            assert_built(&fixture, &format!("bazel clean; bazel build {cache}"), runner);
        }
    }
    let by_sha256 = digest(format!("1000000\n{PAGE}").as_bytes()).hash;
    let head = format!("curl -sI http://127.0.0.1:{}/cas/{by_sha256}", fixture.http_port);
    assert!(fixture.run(BAZEL, &head).starts_with("HTTP/1.1 404"), "Bazel has used SHA-256");
}

/// The default seccomp profiles of Docker and containerd refuse io_uring.
#[test]
fn bazel_builds_with_a_node_that_may_not_use_io_uring() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let origin = Origin::start(|_| OriginResponse::new(200, PAGE));
    let fixture = with_filter(&IO_URING_CALLS, REFUSE, Fixture::new);
    assert!(fixture.node.log().contains("uses epoll"), "{}", fixture.node.log());
    create_workspace(&fixture, &origin);
    let node = format!("grpc://{}", fixture.node.address());
    for (flags, first_runner) in [
        (format!("--remote_executor={node}"), "remote"),
        (format!("--remote_cache={node} --remote_instance_name=own"), "local"),
    ] {
        for runner in [first_runner, "remote cache hit"] {
            assert_built(&fixture, &format!("bazel clean; bazel build {flags}"), runner);
        }
    }
}
