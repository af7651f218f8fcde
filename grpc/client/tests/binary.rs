//! The small binary without a node. Unlike the other tests of commands, these run on every system.

#![cfg(test)]

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

/// The exit code, and stdout followed by stderr.
fn run(home: &Path, arguments: &[&str], input: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringforge-client"));
    for name in ["HOME", "USERPROFILE", "XDG_CONFIG_HOME", "LOCALAPPDATA"] {
        command.env(name, home);
    }
    command.args(arguments).current_dir(home).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[test]
fn a_command_of_the_full_binary_says_where_it_is_available() {
    let home = tempfile::tempdir().unwrap();
    for (arguments, code, expected) in [
        (&["serve", "--data", "a"][..], 2, "`ringforge serve` is only in the full binary"),
        (&["help", "invite"], 2, "`ringforge invite` is only in the full binary"),
        (&["logni"], 2, "'login'"),
        (&["--help"], 0, "Commands to use a node:\n  login"),
    ] {
        let (found, text) = run(home.path(), arguments, "");
        assert!(found == code && text.contains(expected), "{arguments:?}: {found} {text}");
    }
}

#[test]
fn the_helper_gives_a_saved_token_until_the_logout() {
    let home = tempfile::tempdir().unwrap();
    let name = if cfg!(windows) { "cache+8980" } else { "cache:8980" };
    let directory = home.path().join("ringforge/nodes").join(name);
    fs::create_dir_all(&directory).unwrap();
    let login = r#"{"node": "grpcs://cache:8980", "instance": "", "token": "rf_a"}"#;
    fs::write(directory.join("login.json"), login).unwrap();
    let get = || run(home.path(), &["get"], r#"{"uri": "https://cache:8980/a.B"}"#).1;
    assert!(get().contains("Bearer rf_a"), "{}", get());
    assert_eq!(run(home.path(), &["logout", "cache:8980"], "").0, 0);
    assert!(get().contains(r#""headers":{}"#), "{}", get());
}
