//! The command line: docs/reference/cli.md has the help texts, each command has completions and a
//! manual page, and exit statuses are as the help promises.

use ringforge_tests::{binary, check_generated_part, command, free_port, until};
use std::{
    fmt::Write as _,
    fs,
    path::Path,
    process::{Child, Command, Output},
};

fn run(arguments: &[&str]) -> Output {
    let directory = tempfile::tempdir().unwrap();
    Command::new(binary()).args(arguments).current_dir(directory.path()).output().unwrap()
}

fn stdout_of(arguments: &[&str]) -> String {
    let output = run(arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// The subcommands that a help text lists.
fn subcommands(help: &str) -> Vec<String> {
    let groups = help.split("\n\n").filter(|paragraph| paragraph.starts_with("Commands"));
    let listed = groups.flat_map(|group| group.lines().skip(1));
    // The second line of a long description has a larger indent.
    let listed = listed.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names = listed.filter_map(|line| line.split_whitespace().next());
    names.filter(|name| *name != "help").map(str::to_owned).collect()
}

/// The program and all its subcommands, as the arguments that choose them, with their help texts.
fn all_commands() -> Vec<(Vec<String>, String)> {
    let (mut all, mut left) = (Vec::new(), vec![Vec::new()]);
    while let Some(path) = left.pop() {
        let arguments: Vec<&str> = path.iter().map(String::as_str).chain(["--help"]).collect();
        let help = stdout_of(&arguments);
        let commands = subcommands(&help).into_iter().rev();
        left.extend(commands.map(|name| path.iter().cloned().chain([name]).collect()));
        all.push((path, help));
    }
    all
}

/// An option in a help text as a row of a table. `None` for other lines.
fn option_row(line: &str) -> Option<String> {
    let (option, meaning) = line.strip_prefix("  ")?.trim_start().split_once("  ")?;
    option.starts_with('-').then(|| format!("| `{option}` | {} |", meaning.trim()))
}

/// The page describes an option once if at least three commands have it.
#[test]
fn docs_cli_has_the_help_text_of_every_command() {
    let commands = all_commands();
    let rows = commands.iter().flat_map(|(_, help)| help.lines().filter_map(option_row));
    let rows: Vec<String> = rows.collect();
    let is_shared = |row: &String| rows.iter().filter(|other| *other == row).count() >= 3;
    let mut page =
        "## Options of several commands\n\n| Option | Meaning | Of |\n|---|---|---|\n".to_owned();
    for (at, row) in rows.iter().enumerate() {
        if is_shared(row) && !rows[..at].contains(row) {
            let has_row = |help: &str| help.lines().filter_map(option_row).any(|one| one == *row);
            let paths = commands.iter().filter(|(_, help)| has_row(help)).map(|(path, _)| path);
            let mut names: Vec<&str> = paths.filter_map(|path| Some(&**path.first()?)).collect();
            names.dedup();
            let _ = writeln!(page, "{row} {} |", names.join(", "));
        }
    }
    for (path, help) in &commands {
        let name = ["ringforge"].into_iter().chain(path.iter().map(String::as_str));
        let name = name.collect::<Vec<_>>().join(" ");
        let lines = help.trim_end().lines().map(str::trim_end);
        let (shared, own): (Vec<_>, Vec<_>) =
            lines.partition(|line| option_row(line).as_ref().is_some_and(is_shared));
        let text = own.join("\n").replace("Options:\n\n", "");
        let text = text.strip_suffix("\n\nOptions:").unwrap_or(&text);
        let _ = writeln!(page, "\n## `{name}`\n\n```text\n{text}\n```");
        let shared = shared.iter().filter_map(|line| line.split_whitespace().next());
        let shared = shared.filter(|option| option.starts_with("--"));
        let shared: Vec<String> = shared.map(|option| format!("`{option}`")).collect();
        if !shared.is_empty() {
            let _ = writeln!(page, "\nAlso {}.", shared.join(", "));
        }
    }
    check_generated_part("docs/reference/cli.md", &page);
}

#[test]
fn completions_have_every_command() {
    let names = subcommands(&stdout_of(&["--help"]));
    assert!(names.len() > 5, "{names:?}");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let text = stdout_of(&["completions", shell]);
        for name in &names {
            assert!(text.contains(name), "{shell}: {name}");
        }
    }
    assert_eq!(run(&["completions", "cmd"]).status.code(), Some(2));
}

/// A node that ends with its test, also if that fails.
struct KilledNode(Child);

impl Drop for KilledNode {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// As when standard output is a file on a full disk, or a pipe to a program that has ended.
#[test]
fn a_command_that_can_not_print_says_so_and_a_node_serves() {
    let full_disk = || fs::File::options().write(true).open("/dev/full").unwrap();
    for arguments in [&["check"][..], &["token", "ci"], &["config", "print"]] {
        let output = Command::new(binary()).args(arguments).stdout(full_disk()).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let expected = "ringforge: printing: No space left on device (os error 28)\n";
        assert_eq!((output.status.code(), &*stderr), (Some(1), expected), "{arguments:?}");
    }
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let settings = [("EXECUTION__ENABLED", "false")];
    let node = command(directory.path(), port, &settings).stdout(full_disk()).spawn().unwrap();
    let mut node = KilledNode(node);
    let address = format!("127.0.0.1:{port}");
    until("the node answers or ends", || {
        node.0.try_wait().unwrap().is_some()
            || run(&["cluster", "--address", &address]).status.success()
    });
    assert_eq!(node.0.try_wait().unwrap(), None);
}

/// What bash offers for the last of these words.
fn bash_completions(script: &Path, words: &[&str]) -> Vec<String> {
    let body = "compopt() { :; }; source \"$1\"; shift; COMP_WORDS=(\"$@\")\n\
                COMP_CWORD=$(($# - 1)); _ringforge ringforge \"${@: -1}\" \"${@: -2:1}\"\n\
                printf '%s\\n' \"${COMPREPLY[@]}\"";
    let output = Command::new("bash").args(["-c", body, "bash"]).arg(script).args(words).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn a_shell_completes_values() {
    let parent = tempfile::tempdir().unwrap();
    let script = parent.path().join("ringforge.bash");
    fs::write(&script, stdout_of(&["completions", "bash"])).unwrap();
    let file = parent.path().join("node.yaml");
    fs::write(&file, "").unwrap();
    let (file, begin) = (file.to_str().unwrap(), parent.path().join("no"));
    for (words, expected) in [
        (&["ringforge", "serve", "--auth", ""][..], &["auto", "required", "none"][..]),
        (&["ringforge", "serve", "--auth", "r"], &["required"]),
        (&["ringforge", "completions", "b"], &["bash"]),
        (&["ringforge", "check", "--config", begin.to_str().unwrap()], &[file]),
    ] {
        assert_eq!(bash_completions(&script, words), expected, "{words:?}");
    }
}

#[test]
fn every_command_has_a_manual_page() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("man1");
    stdout_of(&["man", directory.to_str().unwrap()]);
    for (path, _) in all_commands() {
        let name = ["ringforge".to_owned()].into_iter().chain(path).collect::<Vec<_>>().join("-");
        let page = fs::read_to_string(directory.join(format!("{name}.1")));
        let page = page.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(page.contains(".TH ") && page.contains("DESCRIPTION"), "{name}");
    }
    assert!(stdout_of(&["man"]).contains("Exit status"));
}

#[test]
fn the_version_names_the_commit() {
    let printed = stdout_of(&["--version"]);
    let version = concat!("ringforge ", env!("CARGO_PKG_VERSION"));
    assert!(printed.starts_with(version), "{printed}");
    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/.git");
    let head = Command::new("git").args(["--git-dir", repository, "rev-parse", "HEAD"]).output();
    // Sources from an archive have no history to compare with.
    if let Some(head) = head.ok().filter(|head| head.status.success()) {
        let commit = String::from_utf8(head.stdout).unwrap();
        assert_eq!(printed, format!("{version} ({commit:.8})\n"));
    }
}

#[test]
fn exit_statuses_are_those_that_the_help_promises() {
    for (arguments, expected) in [
        (&["--version"][..], 0),
        (&["help", "store"], 0),
        (&["check"], 0),
        (&["config", "diff"], 0),
        (&["config", "schema"], 0),
        (&["check", "--config", "absent.yaml"], 1),
        (&["store", "verify"], 1),
        (&["cluster", "--address", "127.0.0.1:1"], 1),
        (&["doctor", "--config", "absent.yaml"], 1),
        (&["bench", "--node", "127.0.0.1:1"], 1),
        (&["man", "/proc/absent"], 1),
        (&["run", "--node", "127.0.0.1:1", "--", "true"], 125),
        (&[], 2),
        (&["nonsense"], 2),
        (&["serve", "--nonsense"], 2),
        (&["config", "diff", "a.yaml", "b.yaml", "c.yaml"], 2),
    ] {
        let output = run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(expected), "{arguments:?}: {stderr}");
        let has_error_message = expected != 0 && arguments.first() != Some(&"doctor");
        assert_eq!(!stderr.is_empty(), has_error_message, "{arguments:?}: {stderr}");
    }
}

#[test]
fn check_names_the_obsolete_settings_that_are_set() {
    assert!(!stdout_of(&["check"]).contains("no effect"));
    for (key, value) in [("input_erofs", "true"), ("tree_cache_memory_bytes_max", "1GiB")] {
        let variable = format!("RINGFORGE__EXECUTION__{}", key.to_uppercase());
        let output = Command::new(binary()).arg("check").env(variable, value).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(stdout.contains(&format!("execution.{key} has no effect")), "{stdout}");
    }
}
