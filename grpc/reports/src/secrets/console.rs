//! Redacts Bazel's console output, which arrives in parts. Besides the known values, it masks the
//! places where Bazel prints secrets: its options, and the environment of a command.

use crate::secrets::{
    PIECE_BYTES_MAX, Secrets, WITHHELD,
    patterns::{REDACTED, redact_text, split_name},
    replace_marked,
};

/// How far one output stream of Bazel is.
#[derive(Default)]
pub struct ConsoleState {
    /// The end of the last event, which may be the start of a secret. It is masked only with what
    /// follows, because one secret may be the start of another.
    held_back: String,
    /// Which of its bytes are known to be secret.
    marks: Vec<bool>,
    is_in_environment: bool,
    /// Whether a variable's value goes on in the next line.
    is_in_value: bool,
    is_withheld: bool,
}

impl Secrets {
    /// Redacts a complete text.
    pub fn redact(&self, text: &str) -> String {
        let mut state = ConsoleState::default();
        self.redact_next(&mut state, text) + &state.take_rest()
    }

    /// Redacts the next part of a stream.
    pub fn redact_next(&self, state: &mut ConsoleState, text: &str) -> String {
        let mut text = std::mem::take(&mut state.held_back) + text;
        let known = std::mem::take(&mut state.marks);
        if self.is_incomplete && !text.is_empty() {
            let has_notice = std::mem::replace(&mut state.is_withheld, true);
            return if has_notice { String::new() } else { format!("{WITHHELD}\n") };
        }
        if !self.is_empty() {
            let mut marks = self.find(text.as_bytes()).unwrap_or_else(|| vec![false; text.len()]);
            marks.iter_mut().zip(known).for_each(|(mark, is_known)| *mark |= is_known);
            let mut end = text.len() - self.longest_start_at_end(&text);
            // A value that is cut there would be replaced twice.
            if marks.get(end) == Some(&true) {
                let before = marks[..end].iter().rev().take(PIECE_BYTES_MAX);
                end = text.floor_char_boundary(end - before.take_while(|mark| **mark).count());
            }
            (state.held_back, state.marks) = (text.split_off(end), marks.split_off(end));
            text = masked(&text, &marks);
        }
        text.split_inclusive('\n').map(|line| state.redact_line(line)).collect()
    }

    /// The length of the longest end of `text` that may be the start of a piece.
    fn longest_start_at_end(&self, text: &str) -> usize {
        let line = text.rsplit(['\r', '\n']).next().unwrap_or_default();
        if !self.fingerprints.is_empty() {
            // A fingerprint matches only a whole piece, and no piece spans lines.
            return line.len()
                - line.floor_char_boundary(line.len().saturating_sub(PIECE_BYTES_MAX));
        }
        let longest = |piece: &String| {
            let mut lengths = (1..piece.len().min(line.len() + 1)).rev();
            lengths.find(|length| piece.get(..*length).is_some_and(|start| line.ends_with(start)))
        };
        self.pieces.keys().filter_map(longest).max().unwrap_or(0)
    }
}

fn masked(text: &str, marks: &[bool]) -> String {
    String::from_utf8_lossy(&replace_marked(text.as_bytes(), marks, REDACTED)).into_owned()
}

impl ConsoleState {
    /// What was held back, for the end of the stream.
    pub fn take_rest(&mut self) -> String {
        masked(&std::mem::take(&mut self.held_back), &std::mem::take(&mut self.marks))
    }

    /// Bazel prints an environment as `exec env - \`, and then `  NAME=VALUE \` for each variable.
    fn redact_line(&mut self, line: &str) -> String {
        let content = line.trim_end_matches(['\r', '\n']);
        let (name, rest) = split_name(content.trim_start());
        let is_variable = self.is_in_environment && !name.is_empty() && rest.starts_with('=');
        if !is_variable && !self.is_in_value {
            self.is_in_environment = content.ends_with("exec env - \\");
            if content.contains("While parsing option ")
                && let Some((option, reason)) = line.rsplit_once(": ")
            {
                return format!("{}: {}", redact_text(option, true), redact_text(reason, false));
            }
            let lists_options =
                content.contains(" options: ") || content.contains("config definition");
            return redact_text(line, lists_options);
        }
        let start = if self.is_in_value { 0 } else { content.len() - rest.len() + 1 };
        let has_ended = content.ends_with(" \\");
        self.is_in_value = !has_ended && (self.is_in_value || rest.starts_with("='"));
        [&content[..start], REDACTED, if has_ended { " \\" } else { "" }, &line[content.len()..]]
            .concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::random::SeededRandom;

    #[test]
    fn console_output_loses_its_secrets_and_nothing_else() {
        let unchanged =
            "\u{1b}[31merror\u{1b}[0m: a -- b --token x ü --max_tokens=0 is small\n  a=b; \\\n\n";
        for (text, expected) in [
            (
                "a options: --bes_header=a=Bearer b --jobs=2\r\n",
                "a options: --bes_header=a=* --jobs=2\r\n",
            ),
            ("a options: --define A_TOKEN=b c --d", "a options: --define A_TOKEN=* --d"),
            (
                "ERROR: While parsing option --define=swordfish: it needs a name",
                "ERROR: While parsing option --define=*: it needs a name",
            ),
            (
                "While parsing option --run_under=a 'b: c: d",
                "While parsing option --run_under=*: d",
            ),
            ("ERROR: --headr=authorization=Bearer a :: b", "ERROR: --headr=authorization=*"),
            ("error: --token=b is too short", "error: --token=* is too short"),
            ("--test_env A=b\n--test_env=C=d", "--test_env A=*\n--test_env=C=*"),
            ("('--remote_header=a=b')\n", "('--remote_header=a=*\n"),
            ("  exec env - \\\n    A='b c' \\\n  cc a\n", "  exec env - \\\n    A=* \\\n  cc a\n"),
            (
                "exec env - \\\n A='b\nc\nd' \\\n cc a=b \\\n",
                "exec env - \\\n A=*\n*\n* \\\n cc a=b \\\n",
            ),
            ("see http://a:b@c/ and ftp://d@e", "see http://*@c/ and ftp://*@e"),
            (unchanged, unchanged),
        ] {
            assert_eq!(Secrets::default().redact(text), expected.replace('*', REDACTED));
        }
    }

    #[test]
    fn a_value_that_begins_with_another_is_masked_wherever_the_stream_is_cut() {
        let mut secrets = Secrets::default();
        let values = ["swordfish", "swordfish-pie", "eel-pie"];
        secrets.learn(&values.map(|value| format!("--test_env=TOKEN={value}")));
        let text = "1 swordfish-pie 2";
        for cut in 0..=text.len() {
            let mut state = ConsoleState::default();
            let parts = [&text[..cut], &text[cut..]].map(|it| secrets.redact_next(&mut state, it));
            assert_eq!(parts.concat() + &state.take_rest(), "1 <redacted> 2", "{cut}");
        }
    }

    #[test]
    fn a_declared_value_is_masked_wherever_the_stream_is_cut() {
        let mut random = SeededRandom::new(1);
        for option in [
            "--remote_header=X-Key=*",
            "--bes_header=Authorization=Bearer *",
            "--action_env=DATA=first line\n*\nlast line",
            "--test_env=DB_PASSWORD=it's*",
            "--client_env=GITHUB_TOKEN=*",
            "--define=NPM_TOKEN=*",
            "--copt=-DAPI_KEY=*",
            "--test_arg=--password|--test_arg=*",
        ] {
            let value = format!("ü{:x}", random.next_u64());
            let mut secrets = Secrets::default();
            let options = format!("{}|--action_env=CC=clang-17", option.replace('*', &value));
            secrets.learn(&options.split('|').map(str::to_owned).collect::<Vec<_>>());
            let text = format!("clang-17: \"'s{value}\" ü");
            for cut in (0..=text.len()).filter(|cut| text.is_char_boundary(*cut)) {
                let mut state = ConsoleState::default();
                let parts =
                    [&text[..cut], &text[cut..]].map(|part| secrets.redact_next(&mut state, part));
                let shown = parts.concat() + &state.take_rest();
                assert_eq!(shown.replace("'s", "'"), "clang-17: \"'<redacted>\" ü", "{option}");
            }
        }
    }
}
