//! Finds what Bazel's `OptionsParsed` event leaves out, such as Starlark flags.

use crate::events::view::BUILD_COMMANDS;
use proto::bep::CommandLine;

/// The words that the user typed after the command. They follow those that Bazel's client adds.
/// Other commands may pass their arguments to any program.
pub(super) fn typed_arguments(all: &[String]) -> Option<&[String]> {
    all.first().filter(|command| BUILD_COMMANDS.contains(&command.as_str()))?;
    let last_added = all.iter().position(|word| word.starts_with("--client_cwd="))?;
    Some(&all[last_added + 1..])
}

/// Bazel's client adds it to the command for which it has started a server.
pub(super) fn restart_reason(all: &[String]) -> Option<&str> {
    let added = all.iter().take_while(|word| !word.starts_with("--client_cwd="));
    added.filter_map(|word| word.strip_prefix("--restart_reason=")).find(|it| *it != "no_restart")
}

/// Turns `--NAME VALUE` into `--NAME=VALUE`, the form in which secrets are recognized.
pub(super) fn join_values(words: Vec<String>, parsed: &[String]) -> Vec<String> {
    let mut joined: Vec<String> = Vec::new();
    for word in words {
        // This also covers options that Bazel does not list, or lists by another name.
        let is_assignment = word.contains('=') && !word.starts_with(['-', '/', ':', '@']);
        let is_value = |option: &&mut String| {
            let lacks_value = option.len() > 2 && option.starts_with("--") && !option.contains('=');
            lacks_value && (is_assignment || parsed.contains(&format!("{option}={word}")))
        };
        match joined.last_mut().filter(is_value) {
            Some(option) => *option += &format!("={word}"),
            None => joined.push(word),
        }
    }
    joined
}

pub(super) fn starlark_flags(line: CommandLine) -> Vec<String> {
    let lists = line.sections.into_iter().filter_map(|section| section.option_list);
    let flags = lists.flat_map(|list| list.option).map(|flag| flag.combined_form);
    flags.filter(|flag| is_starlark_flag(flag)).collect()
}

pub(super) fn is_starlark_flag(word: &str) -> bool {
    ["--//", "--@", "--no//", "--no@"].iter().any(|start| word.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_are_joined_to_their_options() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let all = words("test --client_cwd=/ --test_env A=b --stamp //:a --test_arg --x -c opt");
        let parsed = words("--test_env=A=b --stamp --test_arg=--x --compilation_mode=opt");
        let joined = join_values(typed_arguments(&all).unwrap().to_vec(), &parsed);
        assert_eq!(joined, words("--test_env=A=b --stamp //:a --test_arg=--x -c opt"));
        assert_eq!(typed_arguments(&words("run --client_cwd=/ //:a")), None);
    }
}
