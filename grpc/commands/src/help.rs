//! The main help, with the commands grouped by task. clap can only list them under one heading.

use crate::Cli;
use clap::{Command, CommandFactory};

const GROUPS: [(&str, &[&str]); 5] = [
    ("set up a node", &["serve", "init", "invite", "join", "members", "revoke", "renew", "token"]),
    ("use a node", &["login", "logout", "status", "run"]),
    (
        "understand builds",
        &["build", "explain", "flaky", "nonreproducible", "unused-inputs", "trace"],
    ),
    (
        "operate nodes",
        &[
            "doctor",
            "check",
            "config",
            "cluster",
            "drain",
            "decommission",
            "delete",
            "recall",
            "store",
            "bench",
        ],
    ),
    ("set up a shell", &["completions", "man"]),
];

const EXAMPLES: &str = "Examples:
  ringforge serve                       a node for this machine, with pages
  ringforge init --host cache.example   before `serve`: TLS and tokens for a team
  ringforge invite alice                prints Alice's invitation
  ringforge login INVITATION            in her workspace: sets up Bazel
  ringforge explain                     why her latest build missed the cache
";

pub(crate) fn command_with_groups() -> Command {
    let command = Cli::command();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (task, names) in GROUPS {
        template += &format!("Commands to {task}:\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().cloned().unwrap_or_default();
            template += &format!("  {:<16} {about}\n", subcommand.get_name());
        }
        template += "\n";
    }
    command.help_template(format!("{template}{EXAMPLES}\nOptions:\n{{options}}{{after-help}}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|one| !one.is_hide_set());
        let mut names: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }
}
