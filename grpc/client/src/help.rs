//! The main help, with the commands grouped by task. clap can only list them under one heading.

use clap::{
    Command,
    error::{ContextKind, ContextValue},
};

/// The commands of the full binary.
pub const GROUPS: [(&str, &[&str]); 5] = [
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

const NODE_EXAMPLES: &str =
    "  ringforge serve                       a node for this machine, with pages
  ringforge init --host cache.example   before `serve`: TLS and tokens for a team
  ringforge invite alice                prints Alice's invitation
  ringforge login INVITATION            in her workspace: sets up Bazel
  ringforge explain                     why her latest build missed the cache
";
const CLIENT_EXAMPLES: &str = "  ringforge login INVITATION   in your workspace: sets up Bazel
  ringforge explain            why your latest build missed the cache
";

pub(crate) fn has_all_commands(command: &Command) -> bool {
    command.find_subcommand("serve").is_some()
}

pub(crate) fn with_groups(command: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (task, names) in GROUPS {
        let line = |subcommand: &Command| {
            let about = subcommand.get_about().cloned().unwrap_or_default();
            format!("  {:<16} {about}\n", subcommand.get_name())
        };
        let subcommands = names.iter().filter_map(|name| command.find_subcommand(name));
        let lines: String = subcommands.map(line).collect();
        if !lines.is_empty() {
            template += &format!("Commands to {task}:\n{lines}\n");
        }
    }
    let examples = if has_all_commands(&command) { NODE_EXAMPLES } else { CLIENT_EXAMPLES };
    template += &format!("Examples:\n{examples}\nOptions:\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Says where a command is available, if the error is about one that only the full binary has.
pub(crate) fn explain_absent_command(error: &clap::Error) -> Option<String> {
    let ContextValue::String(name) = error.get(ContextKind::InvalidSubcommand)? else {
        return None;
    };
    let is_known = GROUPS.iter().any(|(_, names)| names.contains(&name.as_str()));
    is_known.then(|| {
        format!(
            "this is the client, and `ringforge {name}` is only in the full binary: run it on a \
             node, or on another Linux machine with that binary\n"
        )
    })
}
