//! Every `ringforge …` in a sentence, a table or a block names commands and flags that the binary
//! has. Most of them have placeholders, so they are compared with the help and not executed.

use crate::docs::pages;
use ringforge_tests::binary;
use std::{collections::HashMap, process::Command};

/// The help of each command that has been asked for; `None` if there is no such command.
#[derive(Default)]
struct Helps(HashMap<Vec<String>, Option<String>>);

impl Helps {
    fn of(&mut self, command: &[String]) -> Option<String> {
        let run = || {
            let output = Command::new(binary()).arg("help").args(command).output();
            let output = output.expect("the binary runs");
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        self.0.entry(command.to_vec()).or_insert_with(run).clone()
    }

    /// The first word of a command line that the binary does not know.
    fn unknown_word<'a>(&mut self, arguments: &'a str) -> Option<&'a str> {
        let is_end = |word: &&str| *word == "--" || word.starts_with(['#', '|', '>', '&', ';']);
        let (mut command, mut help) = (Vec::new(), self.of(&[]).expect("the main help"));
        for word in arguments.split_whitespace().take_while(|word| !is_end(word)) {
            if word.starts_with("--") {
                let flag = word.split('=').next().unwrap_or(word);
                if !help.split([' ', ',', '\n', '[', '=']).any(|known| known == flag) {
                    return Some(word);
                }
            } else if help.contains("\nCommands") && word.starts_with(char::is_lowercase) {
                command.push(word.to_owned());
                let Some(found) = self.of(&command) else { return Some(word) };
                help = found;
            }
        }
        None
    }
}

/// The arguments, if a line runs the binary.
fn arguments_of(line: &str) -> Option<&str> {
    let line = line.trim_start().trim_start_matches("$ ");
    let (before, arguments) = line.split_once("ringforge ")?;
    let mut words = before.split(' ').rev();
    let is_path = words.next().is_some_and(|path| path.is_empty() || path.contains("target/"));
    (is_path && words.all(|word| word.is_empty() || word.contains('='))).then_some(arguments)
}

#[test]
fn the_binary_has_every_command_and_flag_in_the_docs() {
    let (mut helps, mut unknown, mut count) = (Helps::default(), Vec::new(), 0);
    for page in pages() {
        let scripts = page.blocks.iter().filter(|block| block.language == "sh");
        let scripts: String = scripts.map(|block| block.text.replace("\\\n", " ")).collect();
        let lines = page.spans.iter().map(String::as_str).chain(scripts.lines());
        for arguments in lines.filter_map(arguments_of) {
            count += 1;
            if let Some(word) = helps.unknown_word(arguments) {
                unknown.push(format!("{}: {word} in `ringforge {arguments}`", page.path));
            }
        }
    }
    assert!(count > 50 && unknown.is_empty(), "{count} commands\n{}\n", unknown.join("\n"));
}

#[test]
fn an_unknown_command_or_flag_is_found() {
    let mut helps = Helps::default();
    for (line, expected) in [
        ("ringforge store stat --data DIR   # or --yaml", None),
        ("A=1 target/release/ringforge run --again -- gcc --version", None),
        ("helm test ringforge --logs", None),
        ("ringforge store list", Some("list")),
        ("$ ringforge doctor --nod HOST", Some("--nod")),
    ] {
        assert_eq!(arguments_of(line).and_then(|rest| helps.unknown_word(rest)), expected);
    }
}
