//! Parses the command line of either binary.

use crate::{help, output};
use clap::{Parser, error::ErrorKind};
use protocol::invitation::Invitation;
#[cfg(unix)]
use std::ffi::OsString;
use std::{env, process::ExitCode};

/// Parses the arguments, runs their command, and prints its error. `version` includes the commit.
pub fn run_command_line<Cli: Parser>(
    version: &'static str,
    run: impl FnOnce(Cli) -> anyhow::Result<ExitCode>,
) -> ExitCode {
    let arguments = env::args_os();
    #[cfg(unix)]
    let arguments = expand_arguments(arguments);
    let command = help::with_groups(Cli::command()).version(version);
    let has_all_commands = help::has_all_commands(&command);
    let matches = command.try_get_matches_from(arguments).unwrap_or_else(|error| {
        if error.use_stderr() && Invitation::may_be_in(&error.to_string()) {
            let text = "only `ringforge login` and `ringforge join` take an invitation\n";
            clap::Error::raw(error.kind(), text).exit();
        }
        // In the full binary the name is a misplaced one, as in `ringforge config serve`.
        if !has_all_commands && let Some(text) = help::explain_absent_command(&error) {
            clap::Error::raw(ErrorKind::InvalidSubcommand, text).exit();
        }
        error.exit()
    });
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    run(cli).unwrap_or_else(|error| {
        output::print_message(&format!("{error:#}"));
        ExitCode::FAILURE
    })
}

/// Expands `--flag=~/FILE` before the arguments are parsed. What follows `--` is a command.
#[cfg(unix)]
fn expand_arguments(arguments: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    use std::os::unix::ffi::{OsStrExt, OsStringExt};
    let mut is_own = true;
    arguments.map(move |argument| {
        is_own &= argument != "--";
        let bytes = argument.as_bytes();
        let start = bytes.windows(3).position(|three| three == b"=~/").map(|at| at + 1);
        match start.filter(|_| is_own && bytes.starts_with(b"--")) {
            Some(start) => {
                let (flag, path) = bytes.split_at(start);
                let path = base::home::expand_path(path).unwrap_or_else(|| path.to_owned());
                OsString::from_vec([flag, &path].concat())
            }
            None => argument,
        }
    })
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_with_a_path_in_the_home_directory_are_expanded() {
        let home = std::env::home_dir().unwrap().display().to_string();
        let arguments = ["serve", "--data=~/cache", "--listen=~", "~/x", "--", "cc", "--ld=~/ld"];
        let expanded: Vec<_> = expand_arguments(arguments.into_iter().map(Into::into)).collect();
        let data = format!("--data={home}/cache");
        assert_eq!(expanded, ["serve", &data, "--listen=~", "~/x", "--", "cc", "--ld=~/ld"]);
    }
}
