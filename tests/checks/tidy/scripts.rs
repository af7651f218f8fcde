//! Rules about scripts and host names: scripts stop at errors, explain themselves, and run on any
//! machine.

use crate::tidy::files::File;
use crate::tidy::source::{is_word, lines_where};
use ringforge_tests::repository_path;

/// The top-level directories that a script may use, because every Linux has them.
const DIRECTORIES: [&str; 9] = ["bin", "dev", "etc", "lib", "proc", "sys", "tmp", "usr", "var"];

/// The hosts that code may name: loopback, and hosts in identifiers that are never fetched.
const HOSTS: [&str; 4] = ["127.0.0.1", "json-schema.org", "www.apache.org", "www.w3.org"];

fn scripts(files: &[File]) -> impl Iterator<Item = &File> {
    files.iter().filter(|file| file.path.starts_with("scripts/") || file.path.starts_with(".ci/"))
}

/// Whether other scripts source this file instead of running it.
fn is_library(file: &File) -> bool {
    file.path.ends_with(".sh")
}

/// Scripts that do not stop at an error, or do not say what they do.
pub(crate) fn form(files: &[File]) -> Vec<String> {
    let mut broken = Vec::new();
    for script in scripts(files).filter(|file| !is_library(file)) {
        let lines: Vec<_> = script.text.lines().collect();
        let line = |at: usize| lines.get(at).copied().unwrap_or_default();
        let shell = line(0).starts_with("#!") && line(0).ends_with("sh");
        let mut require = |held: bool, what: &str| {
            if !held {
                broken.push(format!("{}: {what}", script.path));
            }
        };
        require(script.executable, "can't be executed");
        require(shell, "is no shell script");
        require(line(1).starts_with("# "), "must start with what it does");
        require(lines.iter().any(|line| line.starts_with("set -eu")), "lacks `set -eu`");
    }
    broken
}

/// Scripts with an absolute path that only some machines have.
pub(crate) fn machine_paths(files: &[File]) -> Vec<String> {
    let foreign = |line: &str| {
        line.match_indices('/').any(|(at, _)| {
            let starts = line[..at].is_empty()
                || line[..at].ends_with([' ', '\t', '"', '\'', '=', '(', '<', '>', ':', '!']);
            let name: String = line[at + 1..].chars().take_while(|&c| is_word(c)).collect();
            let after = &line[at + 1 + name.len()..];
            let is_xml_tag = line[..at].ends_with('<') && after.starts_with('>');
            starts && !name.is_empty() && !is_xml_tag && !DIRECTORIES.contains(&name.as_str())
        })
    };
    let found = |file: &File| lines_where(&file.text, foreign);
    let line = |file: &File, line| format!("{}:{line}: a path of one machine", file.path);
    scripts(files).flat_map(|file| found(file).into_iter().map(|at| line(file, at))).collect()
}

/// URLs of hosts that a build or a node might come to depend on. Documents may cite their sources,
/// and cargo writes the lock file.
pub(crate) fn hosts(files: &[File]) -> Vec<String> {
    let foreign = |line: &str| {
        line.match_indices("://").any(|(at, _)| {
            let host = |c: &char| c.is_alphanumeric() || ".-".contains(*c);
            let host: String = line[at + 3..].chars().take_while(host).collect();
            let web = line[..at].ends_with("http") || line[..at].ends_with("https");
            web && host.contains('.') && !HOSTS.contains(&host.as_str())
        })
    };
    let prose = |path: &str| path.ends_with(".md") || path == "Cargo.lock";
    let code = files.iter().filter(|file| !prose(&file.path));
    let found = |file: &File| lines_where(&file.text, foreign);
    let line = |file: &File, line| format!("{}:{line}: names a host", file.path);
    code.flat_map(|file| found(file).into_iter().map(|at| line(file, at))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::{REPOSITORY, files::made_up};
    use std::{path::Path, process::Command};

    const WHOLE: &str = "#!/usr/bin/env bash\n# Does it.\nset -eu\ndo it >/dev/null\n";

    #[test]
    fn a_script_without_form_is_found() {
        let check = |path: &str, text: &str, expect: &[&str]| {
            assert_eq!(form(&[made_up(path, text)]), expect);
        };
        check("scripts/a", WHOLE, &[]);
        check("scripts/a", &WHOLE.replace("# ", ""), &["scripts/a: must start with what it does"]);
        check(".ci/run", &WHOLE.replace("set -eu", ""), &[".ci/run: lacks `set -eu`"]);
        check("tests/a.sh", "", &[]);
        check("scripts/lib.sh", "", &[]);
        let expect = ["scripts/a: can't be executed", "scripts/a: is no shell script"];
        check("scripts/a", &WHOLE.replace("#!", "# !"), &expect);
    }

    #[test]
    fn every_script_prints_its_usage_for_help_and_for_bad_arguments() {
        const WITHOUT_ARGUMENTS: [&str; 6] =
            ["run", "build-release", "reference", "serve", "test", "test-kubernetes"];
        for script in scripts(&REPOSITORY).filter(|file| !is_library(file)) {
            let mut cases: Vec<(&[&str], i32)> = vec![(&["--help"], 0), (&["nonsense"], 2)];
            if !WITHOUT_ARGUMENTS.iter().any(|name| Path::new(&script.path).ends_with(name)) {
                cases.push((&[], 2));
            }
            for (arguments, status) in cases {
                let path = repository_path(&script.path);
                let output = Command::new(path).args(arguments).output().expect("a script runs");
                let text = if status == 0 { &output.stdout } else { &output.stderr };
                let text = String::from_utf8_lossy(text);
                let case = format!("{} {arguments:?}: {text}", script.path);
                assert_eq!(output.status.code(), Some(status), "{case}");
                assert!(text.contains("\nUsage: scripts/"), "{case}");
            }
        }
    }

    #[test]
    fn every_script_that_a_file_names_exists() {
        // The changelog names removed scripts, and this file names made-up ones.
        const EXEMPT: [&str; 2] = ["docs/changes.md", file!()];
        let is_missing = |rest: &str| {
            let name: String = rest.chars().take_while(|&c| is_word(c) || c == '-').collect();
            let paths = [format!("scripts/{name}"), format!("scripts/{name}.sh")];
            !name.is_empty() && !scripts(&REPOSITORY).any(|script| paths.contains(&script.path))
        };
        let mut broken = Vec::new();
        for file in REPOSITORY.iter().filter(|file| !EXEMPT.contains(&file.path.as_str())) {
            let lines =
                lines_where(&file.text, |line| line.split("scripts/").skip(1).any(is_missing));
            broken.extend(lines.iter().map(|line| format!("{}:{line}: no such script", file.path)));
        }
        crate::tidy::none(&broken);
    }

    #[test]
    fn a_path_of_one_machine_is_found() {
        let check = |line: &str, expect: &[&str]| {
            assert_eq!(machine_paths(&[made_up("scripts/a", line)]), expect, "{line}");
        };
        check("cd /somewhere/else", &["scripts/a:1: a path of one machine"]);
        check("x=\"/srv\"", &["scripts/a:1: a path of one machine"]);
        check("cat </dev/null >/tmp/x; target/release/a; $x/y", &[]);
        check("<version>1</version>", &[]);
        check("cat </srv/file", &["scripts/a:1: a path of one machine"]);
    }

    #[test]
    fn a_host_is_found() {
        let check = |path: &str, text: &str, expect: &[&str]| {
            assert_eq!(hosts(&[made_up(path, text)]), expect, "{text}");
        };
        let url = format!("https:{}somewhere.example/x", "//"); // in two parts: this file obeys
        check("a.rs", &format!("//! x\nget(\"{url}\")\n"), &["a.rs:2: names a host"]);
        check("a.rs", "http://127.0.0.1:8980 http://[::1]:80 http://{address} https://", &[]);
        check("docs/a.md", &url, &[]);
    }
}
