//! Removes the secrets of one build from its console log, its messages and its kept files.
//!
//! 1. Values that the build's options or environment declare as secret are masked wherever they
//!    appear, also across events. Quoting changes only quotes, backslashes, line ends and XML's
//!    special characters, so each piece between those is masked by itself.
//! 2. A stream that resumes at another node has not seen those options. So the places where Bazel
//!    prints secrets are masked too: its options, and the environment of a command.

use crate::redact::{
    REDACTED, is_secret_name, redact_text, secret_starts, split_name, url_secrets,
};
use aho_corasick::{AhoCorasick, MatchKind};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Shorter pieces would mask ordinary text.
const PIECE_BYTES_MIN: usize = 6;
/// The same for the value of a variable whose name does not mark it as secret.
const UNMARKED_BYTES_MIN: usize = 20;
/// The size of all pieces of a build.
const BYTES_MAX: usize = 32 << 10;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// The secret values of a build.
#[derive(Default)]
pub(super) struct Secrets {
    pieces: BTreeSet<String>,
    bytes: usize,
    searcher: Option<AhoCorasick>,
}

/// How far one output stream of Bazel is.
#[derive(Default)]
pub(super) struct ConsoleState {
    /// The end of the last event, which may be the start of a secret.
    pub(super) held_back: String,
    is_in_environment: bool,
    /// Whether a variable's value goes on in the next line.
    is_in_value: bool,
}

impl Secrets {
    /// Learns the values in options, which include `--client_env=NAME=VALUE`.
    pub(super) fn learn(&mut self, options: &[String]) {
        let known = self.pieces.len();
        for (option, start) in options.iter().zip(secret_starts(options)) {
            for secret in url_secrets(option) {
                let is_login = option[secret.end..].starts_with('@');
                match option[secret.clone()].split_once(':').filter(|_| is_login) {
                    Some((_, password)) => self.add(password),
                    // A login without a password is a user's name, or a token.
                    None if is_login && secret.len() < UNMARKED_BYTES_MIN => {}
                    None => self.add(&option[secret]),
                }
            }
            let Some((name, value)) = start.map(|start| option.split_at(start)) else { continue };
            let is_marked = !split_name(name).0.ends_with("_env") || is_secret_name(name);
            let is_random = value.len() >= UNMARKED_BYTES_MIN && !value.contains(['/', ' ']);
            let is_declared = !name.starts_with("--client_env");
            // The paths of credentials are not secret, and switches are too common.
            if is_marked && !value.starts_with('/')
                || is_declared && (is_random || value.contains('\n'))
            {
                self.add(value.strip_prefix("Bearer ").unwrap_or(value));
            }
        }
        if self.pieces.len() > known {
            let mut builder = AhoCorasick::builder();
            self.searcher = builder.match_kind(MatchKind::LeftmostLongest).build(&self.pieces).ok();
        }
    }

    fn add(&mut self, value: &str) {
        for piece in value.split(['\'', '"', '\\', '\r', '\n', '&', '<', '>']).map(str::trim) {
            let is_wanted = piece.len() >= PIECE_BYTES_MIN && self.bytes + piece.len() <= BYTES_MAX;
            if is_wanted && self.pieces.insert(piece.to_owned()) {
                self.bytes += piece.len();
            }
        }
    }

    /// Replaces only the known values.
    pub(super) fn mask(&self, text: &str) -> String {
        let Some(searcher) = &self.searcher else { return text.to_owned() };
        searcher.replace_all(text, &vec![REDACTED; self.pieces.len()])
    }

    /// Replaces the known values in a file, which may be XML. A compressed file stays intact.
    pub(super) fn mask_file(&self, content: Bytes) -> Bytes {
        match &self.searcher {
            Some(searcher) if !content.starts_with(GZIP_MAGIC) && searcher.is_match(&content) => {
                searcher.replace_all_bytes(&content, &vec!["[redacted]"; self.pieces.len()]).into()
            }
            _ => content,
        }
    }

    /// Redacts a complete text.
    pub(super) fn redact(&self, text: &str) -> String {
        let mut state = ConsoleState::default();
        self.redact_next(&mut state, text) + &state.held_back
    }

    /// Redacts the next part of a stream.
    pub(super) fn redact_next(&self, state: &mut ConsoleState, text: &str) -> String {
        let mut text = std::mem::take(&mut state.held_back) + text;
        if self.searcher.is_some() {
            text = self.mask(&text);
            state.held_back = text.split_off(text.len() - self.longest_start_at_end(&text));
        }
        text.split_inclusive('\n').map(|line| state.redact_line(line)).collect()
    }

    /// The length of the longest start of a piece with which `text` ends.
    fn longest_start_at_end(&self, text: &str) -> usize {
        let line = text.rsplit('\n').next().unwrap_or_default();
        let longest = |piece: &String| {
            let mut lengths = (1..piece.len().min(line.len() + 1)).rev();
            lengths.find(|length| piece.get(..*length).is_some_and(|start| line.ends_with(start)))
        };
        self.pieces.iter().filter_map(longest).max().unwrap_or(0)
    }
}

impl ConsoleState {
    /// Bazel prints an environment as `exec env - \`, and then `  NAME=VALUE \` for each variable.
    fn redact_line(&mut self, line: &str) -> String {
        let content = line.trim_end_matches(['\r', '\n']);
        let (name, rest) = split_name(content.trim_start());
        let is_variable = self.is_in_environment && !name.is_empty() && rest.starts_with('=');
        if !is_variable && !self.is_in_value {
            self.is_in_environment = content.ends_with("exec env - \\");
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
                let shown = parts.concat() + &state.held_back;
                assert_eq!(shown.replace("'s", "'"), "clang-17: \"'<redacted>\" ü", "{option}");
            }
        }
    }
}
