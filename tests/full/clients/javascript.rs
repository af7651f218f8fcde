//! Nx and Turborepo with a node as their cache. The node requires tokens.

use crate::clients::{Fixture, READER, WRITER};
use ringforge_tests::cache_servers::installed_program;
use std::{fs, os::unix::fs::symlink};

/// The build's output differs from run to run, so an equal output came from the cache.
const BUILD: &str = "date +%s%N >out.txt";

fn take_output(fixture: &Fixture) -> String {
    let output = fs::read_to_string(fixture.path("out.txt")).unwrap();
    fs::remove_file(fixture.path("out.txt")).unwrap();
    output
}

#[test]
fn nx_gets_outputs_from_the_node_and_shows_why_a_token_is_refused() {
    let fixture = Fixture::with_tokens();
    let nx = installed_program("nx", "nx").canonicalize().unwrap();
    let modules = nx.ancestors().find(|path| path.ends_with("node_modules")).unwrap();
    symlink(modules, fixture.path("node_modules")).unwrap();
    fixture.write("package.json", r#"{"name": "web"}"#);
    fixture.write("nx.json", r#"{"neverConnectToCloud": true, "analytics": false}"#);
    fixture.write(".gitignore", "out.txt\nnode_modules\n.nx\n");
    let target =
        format!(r#""command": "{BUILD}", "cache": true, "outputs": ["{{workspaceRoot}}/out.txt"]"#);
    fixture.write(
        "project.json",
        &format!(r#"{{"name": "web", "targets": {{"build": {{{target}}}}}}}"#),
    );
    let lines = fixture.snippet("reference/clients.md", "Nx", "sh");
    let build = |token: &str, ending: &str| {
        let script = format!(
            "export CI=true NX_DAEMON=false NX_NO_CLOUD=true NX_ISOLATE_PLUGINS=false\n\
             export NX_CACHE_DIRECTORY=$PWD/.nx/cache NX_WORKSPACE_DATA_DIRECTORY=$PWD/.nx/data\n\
             rm -rf .nx\nCACHE_TOKEN={token}\n{}{ending}",
            lines.trim_end()
        );
        fixture.run(("nx", "nx"), &script)
    };
    build(READER, "");
    let not_uploaded = take_output(&fixture);
    build(WRITER, "");
    let uploaded = take_output(&fixture);
    assert_ne!(uploaded, not_uploaded);
    let output = build(READER, "");
    assert_eq!(take_output(&fixture), uploaded, "{output}");
    let output = build("revoked", " || echo it failed");
    assert!(output.contains("token is unknown") && output.contains("it failed"), "{output}");
}

#[test]
fn turborepo_gets_signed_artifacts_of_its_team() {
    let fixture = Fixture::with_tokens();
    let scripts = format!(r#""scripts": {{"build": "{BUILD}"}}"#);
    fixture.write(
        "package.json",
        &format!(r#"{{"name": "web", "packageManager": "npm@9.0.0", {scripts}}}"#),
    );
    fixture.write("package-lock.json", r#"{"lockfileVersion": 3, "packages": {}}"#);
    fixture.write(".gitignore", "out.txt\n.turbo\n");
    let tasks = r#""tasks": {"build": {"outputs": ["out.txt"]}}"#;
    let config = format!(r#"{{{tasks}, "remoteCache": {{"signature": true}}}}"#);
    fixture.write("turbo.json", &config);
    let author = "git -c user.name=test -c user.email=test@localhost";
    fixture.run(("nx", "turbo"), &format!("git init -q; git add .; {author} commit -qm first"));
    let lines = fixture.snippet("reference/clients.md", "Turborepo", "sh");
    let build = |token: &str, team: &str, flags: &str| {
        let script = format!(
            "export TURBO_TELEMETRY_DISABLED=1 TURBO_NO_UPDATE_NOTIFIER=1\n\
             export TURBO_GLOBAL_WARNING_DISABLED=1\n\
             export TURBO_REMOTE_CACHE_SIGNATURE_KEY=0123456789abcdef0123456789abcdef\n\
             echo update-notifier=false >~/.npmrc\n\
             rm -rf .turbo\nCACHE_TOKEN={token}\n{} {flags}",
            lines.trim_end().replace("TEAM=web", &format!("TEAM={team}"))
        );
        fixture.run(("nx", "turbo"), &script)
    };
    let assert_clean = |output: &str| {
        assert!(output.contains("Remote caching enabled") && !output.contains("WARN"), "{output}");
    };
    assert_clean(&build(WRITER, "web", ""));
    let uploaded = take_output(&fixture);
    for (team, flags, is_hit) in [
        ("web", "", true),
        ("web", "--preflight", true),
        ("mobile", "--cache=local:rw,remote:r", false),
    ] {
        let output = build(READER, team, flags);
        assert_clean(&output);
        assert_eq!(take_output(&fixture) == uploaded, is_hit, "{team} {flags}: {output}");
    }
    let plan = build(READER, "web", "--dry-run=json");
    assert!(plan.contains(r#""remote": true"#), "{plan}");
    let output = build(READER, "mobile", "");
    assert!(output.contains("reads remain enabled") && !output.contains("parse"), "{output}");
    let output = build("revoked", "web", "");
    assert!(output.contains("Remote caching unavailable"), "{output}");
}
