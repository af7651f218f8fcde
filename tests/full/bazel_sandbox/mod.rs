//! Runs ordinary commands in Bazel's own sandbox and on a node. Exit code, output and files have to
//! be the same, except for the differences that `commands.sh` and docs/reference/execution.md list.
//!
//! 1. `machine` starts a node on this machine, as a developer has it.
//! 2. `bazel.sh` runs each command there in Bazel's sandbox, with inputs as Bazel lays them out.
//! 3. The node runs it with the same arguments, inputs and variables.
//! 4. Both runs end with `action.sh`, which lists the files.
//!
//! `RINGFORGE_COMMANDS=TEXT` runs only the commands whose names contain the text.

mod commands;
mod runs;

use commands::{Difference, OrdinaryCommand};
use futures_util::{StreamExt, stream};
use ringforge_tests::{repository_path, require_root};
use runs::Machine;
use std::{fs, io::Write};

/// With fewer commands the test proves little.
const COMMANDS_MIN: usize = 150;
/// How many commands run at once.
const COMMANDS_AT_ONCE: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_do_the_same_in_bazels_sandbox_and_on_a_node() {
    require_root!();
    let only = std::env::var("RINGFORGE_COMMANDS").unwrap_or_default();
    let machine = Machine::start().await;
    let commands =
        OrdinaryCommand::all().into_iter().filter(|command| command.name.contains(&only));
    let (commands, skipped): (Vec<_>, Vec<_>) =
        commands.partition(|command| command.programs.iter().all(|name| machine.has(name)));
    let count = commands.len();
    let results = stream::iter(commands).map(|command| compare(&machine, command));
    let results: Vec<_> = results.buffer_unordered(COMMANDS_AT_ONCE).collect().await;
    let failures: Vec<String> = results.into_iter().flatten().collect();
    let skipped: Vec<&str> = skipped.iter().map(|command| command.name.as_str()).collect();
    // Not println: the test harness would capture it.
    let _ = writeln!(std::io::stdout(), "{count} commands, {} skipped {skipped:?}", skipped.len());
    assert!(failures.is_empty(), "{} differ:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= COMMANDS_MIN || !only.is_empty(), "this machine lacks too many programs");
}

/// Runs a command both ways. Returns what is wrong: a difference that is not listed, or none where
/// one is listed.
async fn compare(machine: &Machine, command: OrdinaryCommand) -> Option<String> {
    let with_links = command.difference != Some(Difference::Inputs);
    let (expected, found) = tokio::join!(
        machine.run_in_bazels_sandbox(&command, with_links),
        machine.run_on_node(&command)
    );
    let differences = expected.differences(&found);
    let name = &command.name;
    match &command.difference {
        None | Some(Difference::Inputs) if differences.is_empty() => None,
        None | Some(Difference::Inputs) => Some(format!("## {name}\n{differences}")),
        Some(Difference::Listed { .. }) if differences.is_empty() => {
            Some(format!("## {name}\nno longer differs"))
        }
        Some(Difference::Listed { says, .. }) => {
            let stderr = String::from_utf8_lossy(&found.stderr);
            (!stderr.contains(says)).then(|| format!("## {name}\n{says:?} is not in: {stderr}"))
        }
    }
}

#[test]
fn the_manual_has_the_differences_that_the_commands_have() {
    let manual = repository_path("docs/reference/execution.md");
    let manual = fs::read_to_string(manual).unwrap();
    let table = commands::table();
    assert!(
        manual.contains(&format!("\n\n{table}\n")),
        "docs/reference/execution.md lacks this:\n{table}"
    );
    let listed = OrdinaryCommand::all();
    for row in table.lines().skip(2) {
        let name = row.split('|').nth(1).unwrap().trim();
        let shown = listed.iter().any(|command| command.difference_name() == Some(name));
        assert!(shown, "no command shows the difference {name:?}");
    }
}
