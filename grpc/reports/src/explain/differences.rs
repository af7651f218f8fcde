//! The differences between two actions and their commands. Of many differences the first ones are
//! listed and the others counted.

use crate::secrets::{REDACTED, Secrets, WITHHELD};
use base::text::printable;
use proto::reapi::{
    Action, Command, Platform,
    command::{EnvironmentVariable, OutputDirectoryFormat},
};
use std::{collections::BTreeMap, fmt::Debug};

/// Differences that are listed.
const DIFFERENCES_SHOWN_MAX: usize = 1000;
/// Characters of one value that are shown.
const VALUE_CHARS_MAX: usize = 2000;

/// The part of an action that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DifferenceKind {
    Input,
    Argument,
    Variable,
    Output,
    Directory,
    Platform,
    Timeout,
    DoNotCache,
    Salt,
    Other,
}

impl DifferenceKind {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Input => "input",
            Self::Argument => "argument",
            Self::Variable => "variable",
            Self::Output => "output",
            Self::Directory => "working_directory",
            Self::Platform => "platform",
            Self::Timeout => "timeout",
            Self::DoNotCache => "do_not_cache",
            Self::Salt => "salt",
            Self::Other => "other",
        }
    }
}

/// One difference, with the value on each side; `None` = absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionDifference {
    pub kind: DifferenceKind,
    /// Path, number or name; empty if an action has only one such part.
    pub name: String,
    pub a: Option<String>,
    pub b: Option<String>,
}

/// All differences.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ActionDifferences {
    pub shown: Vec<ActionDifference>,
    /// The number of differences beyond the listed ones.
    pub omitted_count: u64,
}

impl ActionDifferences {
    /// Compares two actions and their commands, without their inputs. `secrets`: those of their
    /// builds.
    pub fn between(sides: [(&Action, &Command); 2], secrets: &Secrets) -> Self {
        let secrets = &secrets.clone().with_commands(sides.map(|(_, command)| command));
        let mut differences = Self::default();
        differences.compare_actions(sides[0].0, sides[1].0);
        differences.compare_commands(sides[0].1, sides[1].1, secrets);
        differences.compare_platforms(sides, secrets);
        differences
    }

    /// Adds a difference if the two sides differ.
    pub fn add(&mut self, kind: DifferenceKind, name: &str, sides: [Option<String>; 2]) {
        let [a, b] = sides;
        if a == b {
            return;
        }
        if self.shown.len() >= DIFFERENCES_SHOWN_MAX {
            self.omitted_count += 1;
            return;
        }
        let truncate = |side: Option<String>| side.map(|text| truncate_value(&text));
        let (name, a, b) = (printable(name), truncate(a), truncate(b));
        self.shown.push(ActionDifference { kind, name, a, b });
    }

    fn add_values<T: Debug + PartialEq>(
        &mut self,
        kind: DifferenceKind,
        name: &str,
        (a, b): (T, T),
    ) {
        if a != b {
            self.add(kind, name, [Some(format!("{a:?}")), Some(format!("{b:?}"))]);
        }
    }

    /// Compares the fields of the actions.
    fn compare_actions(&mut self, a: &Action, b: &Action) {
        let timeout = |action: &Action| {
            let timeout = action.timeout?;
            let duration = std::time::Duration::try_from(timeout);
            Some(duration.map_or_else(|_| format!("{timeout:?}"), |time| format!("{time:?}")))
        };
        self.add(DifferenceKind::Timeout, "", [a, b].map(timeout));
        self.add_values(DifferenceKind::DoNotCache, "", (a.do_not_cache, b.do_not_cache));
        let salt = |action: &Action| {
            (!action.salt.is_empty()).then(|| action.salt.escape_ascii().to_string())
        };
        self.add(DifferenceKind::Salt, "", [a, b].map(salt));
    }

    /// Compares the fields of the commands.
    #[expect(deprecated, reason = "what clients of API 2.1 and before say it by")]
    fn compare_commands(&mut self, a: &Command, b: &Command, secrets: &Secrets) {
        self.compare_arguments(&a.arguments, &b.arguments, secrets);
        self.compare_pairs(
            DifferenceKind::Variable,
            [a, b].map(|command| {
                let all = command.environment_variables.iter();
                all.map(|EnvironmentVariable { name, value }| (name.as_str(), value.as_str()))
                    .collect()
            }),
            secrets,
        );
        let lists: [fn(&Command) -> &[String]; 3] = [
            |command| &command.output_paths,
            |command| &command.output_files,
            |command| &command.output_directories,
        ];
        for list in lists {
            self.compare_sets(DifferenceKind::Output, [list(a), list(b)]);
        }
        let sides = (&a.working_directory, &b.working_directory);
        self.add_values(DifferenceKind::Directory, "", sides);
        let sides = (&a.output_node_properties, &b.output_node_properties);
        self.add_values(DifferenceKind::Other, "output_node_properties", sides);
        let format = |command: &Command| {
            let format = OutputDirectoryFormat::try_from(command.output_directory_format);
            format.map_or("unknown", |format| format.as_str_name())
        };
        self.add_values(DifferenceKind::Other, "output_directory_format", (format(a), format(b)));
    }

    /// Compares the platforms: that of the action, or of its command if the action has none (REAPI,
    /// Action).
    #[expect(deprecated, reason = "what clients of API 2.1 and before say it by")]
    fn compare_platforms(&mut self, sides: [(&Action, &Command); 2], secrets: &Secrets) {
        let counts = sides.map(|(action, command)| {
            platform_pairs(action.platform.as_ref().or(command.platform.as_ref()))
        });
        if counts[0] != counts[1] {
            return self.compare_pairs(DifferenceKind::Platform, counts, secrets);
        }
        // Equal platforms in different messages still give different digests.
        let sources = sides.map(|(action, command)| {
            let at = [(&action.platform, "action"), (&command.platform, "command")];
            let at = at.into_iter().filter(|(platform, _)| platform.is_some());
            Some(at.map(|(_, name)| name).collect::<Vec<_>>().join(" and "))
        });
        self.add(DifferenceKind::Other, "platform is set in", sources);
    }

    /// Skips equal arguments at the start and the end, so that one inserted argument is one
    /// difference.
    fn compare_arguments(&mut self, a: &[String], b: &[String], secrets: &Secrets) {
        let alike = |pair: &(&String, &String)| pair.0 == pair.1;
        let front = a.iter().zip(b).take_while(alike).count();
        let rest = (&a[front..], &b[front..]);
        let back = rest.0.iter().rev().zip(rest.1.iter().rev()).take_while(alike).count();
        let (a, b) = (&a[..a.len() - back], &b[..b.len() - back]);
        let shown = [a, b].map(|arguments| secrets.redact_arguments(arguments));
        for at in (front..a.len().max(b.len())).filter(|at| a.get(*at) != b.get(*at)) {
            let sides = shown.each_ref().map(|list| list.get(at).map(|one| format!("{one:?}")));
            self.add_redacted(DifferenceKind::Argument, &at.to_string(), sides);
        }
    }

    /// Adds sides that differed before their secrets were removed.
    fn add_redacted(&mut self, kind: DifferenceKind, name: &str, [a, b]: [Option<String>; 2]) {
        let mark = |text: String| text.replace(WITHHELD, REDACTED).replace(REDACTED, "<changed>");
        let b = if a == b { b.map(mark) } else { b };
        self.add(kind, name, [a, b]);
    }

    fn compare_pairs(
        &mut self,
        kind: DifferenceKind,
        [a, b]: [Vec<(&str, &str)>; 2],
        secrets: &Secrets,
    ) {
        let mut names: BTreeMap<&str, [Vec<&str>; 2]> = BTreeMap::new();
        for (side, pairs) in [a, b].into_iter().enumerate() {
            for (name, value) in pairs {
                names.entry(name).or_default()[side].push(value);
            }
        }
        for (name, sides) in names.into_iter().filter(|(_, [a, b])| a != b) {
            let text = |values: Vec<String>| match values.as_slice() {
                [] => None,
                [value] => Some(format!("{value:?}")),
                several => Some(format!("{several:?}")),
            };
            let redact = |values: Vec<&str>| {
                let shown = values.iter().map(|value| match kind {
                    DifferenceKind::Platform => secrets.redact_property(name, value),
                    _ => secrets.redact_variable(name, value),
                });
                shown.collect()
            };
            self.add_redacted(kind, name, sides.map(redact).map(text));
        }
    }

    fn compare_sets(&mut self, kind: DifferenceKind, lists: [&[String]; 2]) {
        let mut sides: BTreeMap<&str, [bool; 2]> = BTreeMap::new();
        for (side, paths) in lists.into_iter().enumerate() {
            for path in paths {
                sides.entry(path).or_default()[side] = true;
            }
        }
        for (path, sides) in sides {
            let presence = |is_present: bool| is_present.then(|| "promised".to_owned());
            self.add(kind, path, sides.map(presence));
        }
    }
}

fn platform_pairs(platform: Option<&Platform>) -> Vec<(&str, &str)> {
    let properties = platform.into_iter().flat_map(|platform| &platform.properties);
    properties.map(|property| (property.name.as_str(), property.value.as_str())).collect()
}

fn truncate_value(text: &str) -> String {
    let mut text = printable(text);
    if let Some((end, _)) = text.char_indices().nth(VALUE_CHARS_MAX) {
        text.truncate(end);
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(differences: &ActionDifferences) -> Vec<String> {
        let side = |side: &Option<String>| side.clone().unwrap_or_else(|| "-".to_owned());
        let line = |difference: &ActionDifference| {
            format!(
                "{} {} {} {}",
                difference.kind.word(),
                difference.name,
                side(&difference.a),
                side(&difference.b)
            )
        };
        differences.shown.iter().map(line).collect()
    }

    #[test]
    fn one_argument_more_is_one_difference() {
        for (a, b, expect) in [
            ("cc -O2 -c a.c", "cc -O2 -c a.c", &[][..]),
            ("cc -O2 -c a.c", "cc -O3 -c a.c", &["argument 1 \"-O2\" \"-O3\""]),
            ("cc -c a.c", "cc -g -c a.c", &["argument 1 - \"-g\""]),
            ("a --token x", "a --token y", &["argument 2 \"<redacted>\" \"<changed>\""]),
            ("cc a a", "cc a", &["argument 2 \"a\" -"]),
            ("a b", "c", &["argument 0 \"a\" \"c\"", "argument 1 \"b\" -"]),
        ] {
            let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
            let mut differences = ActionDifferences::default();
            differences.compare_arguments(&words(a), &words(b), &Secrets::default());
            assert_eq!(lines(&differences), expect, "{a} {b}");
        }
    }

    #[test]
    fn a_name_that_is_said_twice_is_compared_with_all_its_values() {
        let mut differences = ActionDifferences::default();
        let a = vec![("p", "1"), ("p", "2"), ("q", "1")];
        differences.compare_pairs(
            DifferenceKind::Platform,
            [a, vec![("p", "1"), ("r", "")]],
            &Secrets::default(),
        );
        let expect = ["platform p [\"1\", \"2\"] \"1\"", "platform q \"1\" -", "platform r - \"\""];
        assert_eq!(lines(&differences), expect);
    }

    #[test]
    fn a_changed_secret_is_shown_as_changed() {
        let mut differences = ActionDifferences::default();
        let sides = ["old", "new"].map(|value| vec![("DB_PASSWORD", value), ("TOKEN", "same")]);
        differences.compare_pairs(DifferenceKind::Variable, sides, &Secrets::default());
        assert_eq!(lines(&differences), ["variable DB_PASSWORD \"<redacted>\" \"<changed>\""]);
    }

    #[test]
    fn there_is_a_bound_and_what_is_shown_is_harmless() {
        let mut differences = ActionDifferences::default();
        for number in 0..DIFFERENCES_SHOWN_MAX + 5 {
            let a = Some("\u{1b}[2J".repeat(VALUE_CHARS_MAX));
            differences.add(DifferenceKind::Input, &format!("\n{number}"), [a, None]);
        }
        assert_eq!(
            (differences.shown.len(), differences.omitted_count),
            (DIFFERENCES_SHOWN_MAX, 5)
        );
        let difference = &differences.shown[0];
        assert_eq!(difference.name, " 0");
        let text = difference.a.as_ref().unwrap();
        assert!(text.starts_with(" [2J") && text.chars().count() == VALUE_CHARS_MAX + 1);
    }
}
