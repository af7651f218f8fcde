//! The redaction that all pages, commands and stored events use.
//!
//! 1. `patterns` recognizes secrets by their names and places.
//! 2. [`Secrets`] learns the values that a build or an action declares in such places, and masks
//!    them wherever they appear. Quoting changes only quotes, backslashes, line ends and XML's
//!    special characters, so each piece between those is masked by itself.
//! 3. The values are never stored. A stream that resumes, and a page that reads from the CAS,
//!    recognize them by their `fingerprints`.

pub(crate) mod console;
pub(crate) mod fingerprints;
pub(crate) mod patterns;
#[cfg(test)]
mod tests;

pub use self::{fingerprints::FINGERPRINTS_FILE, patterns::REDACTED};

use self::{
    fingerprints::{Fingerprint, Fingerprints},
    patterns::{
        PRIVATE_KEY, is_revision_name, is_secret_name, redact_text, secret_starts, split_name,
        url_secrets,
    },
};
use aho_corasick::{AhoCorasick, MatchKind};
use bytes::Bytes;
use proto::reapi::Command;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

/// Shorter pieces would mask ordinary text.
const PIECE_BYTES_MIN: usize = 6;
/// A value of this length may be random, and is too long to be guessed from its fingerprint.
const RANDOM_BYTES_MIN: usize = 20;
/// The size of all pieces, and so of the longest.
pub const BYTES_MAX: usize = 32 << 10;
const INHERITED_VARIABLES_MAX: usize = 1000;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// Options whose values become part of commands, besides `--copt` and its like.
const COMMAND_OPTIONS: [&str; 8] = [
    "--action_env",
    "--host_action_env",
    "--test_env",
    "--test_arg",
    "--define",
    "--remote_default_exec_properties",
    "--//",
    "--@",
];

/// The secret values of builds and actions.
#[derive(Clone, Default)]
pub struct Secrets {
    /// Each with whether its fingerprint may be stored.
    pieces: BTreeMap<String, bool>,
    bytes: usize,
    searcher: Option<AhoCorasick>,
    fingerprints: Vec<Arc<Fingerprints>>,
    has_new_fingerprints: bool,
    /// Variables that actions get from the client's environment, as with `--test_env=NAME`.
    inherited: BTreeSet<String>,
}

impl Secrets {
    pub(crate) fn with_fingerprints(all: impl IntoIterator<Item = Arc<Fingerprints>>) -> Self {
        Self { fingerprints: all.into_iter().collect(), ..Self::default() }
    }

    /// Adds the values that commands pass under secret names.
    #[must_use]
    pub fn with_commands<'a>(mut self, commands: impl IntoIterator<Item = &'a Command>) -> Self {
        for command in commands {
            let variables = command.environment_variables.iter();
            let options = variables.map(|one| format!("--client_env={}={}", one.name, one.value));
            self.learn(&options.collect::<Vec<_>>());
            self.learn(&command.arguments);
        }
        self
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.fingerprints.is_empty()
    }

    /// Learns the values in Bazel's options, which include `--client_env=NAME=VALUE`.
    pub(crate) fn learn(&mut self, options: &[String]) {
        let known = self.pieces.len();
        let names = options.iter().filter(|option| is_command_option(option));
        let names = names.filter_map(|option| Some(split_name(option.split_once("_env=")?.1)));
        let names = names.filter(|(_, value)| value.is_empty()).map(|(name, _)| name.to_owned());
        self.inherited.extend(names.take(INHERITED_VARIABLES_MAX - self.inherited.len()));
        for (option, start) in options.iter().zip(secret_starts(options)) {
            self.learn_option(option, start);
        }
        if self.pieces.len() > known {
            let mut builder = AhoCorasick::builder();
            builder.match_kind(MatchKind::LeftmostLongest);
            self.searcher = builder.build(self.pieces.keys()).ok();
        }
    }

    /// `start`: where a value begins that may be secret.
    fn learn_option(&mut self, option: &str, start: Option<usize>) {
        let variable = option.strip_prefix("--client_env=").map(|rest| split_name(rest).0);
        let is_inherited = variable.is_some_and(|name| self.inherited.contains(name));
        let is_in_commands = is_inherited || is_command_option(option);
        for secret in url_secrets(option) {
            let is_login = option[secret.end..].starts_with('@');
            match option[secret.clone()].split_once(':').filter(|_| is_login) {
                Some((_, password)) => self.add(password, is_in_commands),
                // A login without a password is a user's name, or a token.
                None if is_login && secret.len() < RANDOM_BYTES_MIN => {}
                None => self.add(&option[secret], is_in_commands),
            }
        }
        let Some((name, value)) = start.map(|start| option.split_at(start)) else { return };
        let is_marked = !split_name(name).0.ends_with("_env")
            || is_secret_name(name)
            || value.contains(PRIVATE_KEY);
        let is_random = value.len() >= RANDOM_BYTES_MIN
            && !value.contains(['/', ' '])
            && !is_revision_name(name);
        let is_declared = variable.is_none() || is_inherited;
        // The paths of credentials are not secret, and switches are too common.
        if is_marked && !is_path(value) || is_declared && (is_random || value.contains('\n')) {
            self.add(value.strip_prefix("Bearer ").unwrap_or(value), is_in_commands);
        }
    }

    /// A password could be guessed from its fingerprint. So it gets one only if it is in commands,
    /// which Bazel uploads to the CAS as they are.
    fn add(&mut self, value: &str, is_in_commands: bool) {
        for piece in value.split(['\'', '"', '\\', '\r', '\n', '&', '<', '>']).map(str::trim) {
            let added_bytes = if self.pieces.contains_key(piece) { 0 } else { piece.len() };
            if piece.len() < PIECE_BYTES_MIN || self.bytes + added_bytes > BYTES_MAX {
                continue;
            }
            self.bytes += added_bytes;
            let is_password = piece.len() < RANDOM_BYTES_MIN || piece.starts_with("Basic ");
            let has_fingerprint = self.pieces.entry(piece.to_owned()).or_default();
            if !*has_fingerprint && (is_in_commands || !is_password) {
                *has_fingerprint = true;
                self.has_new_fingerprints = true;
            }
        }
    }

    /// All fingerprints in their stored form, if some were added since the last call.
    pub(crate) fn take_fingerprints(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.has_new_fingerprints).then(|| {
            let own = self.pieces.iter().filter(|(_, has_fingerprint)| **has_fingerprint);
            let restored = self.fingerprints.iter().flat_map(|set| set.all()).cloned();
            let all = restored.chain(own.map(|(piece, _)| Fingerprint::of(piece)));
            fingerprints::encode(all.take(BYTES_MAX / PIECE_BYTES_MIN).collect())
        })
    }

    /// The arguments of a command, or Bazel's options, as they may be shown.
    pub fn redact_arguments(&self, arguments: &[String]) -> Vec<String> {
        let pairs = arguments.iter().zip(secret_starts(arguments));
        let redacted = pairs.map(|(argument, start)| match start {
            Some(start) => self.mask(&argument[..start]) + REDACTED,
            // Values come first: a pattern may end inside one, whose rest would then be unknown.
            None if argument.contains(['=', '@']) => redact_text(&self.mask(argument), false),
            None => self.mask(argument),
        });
        redacted.collect()
    }

    /// The value of a variable or a platform property, as it may be shown.
    pub fn redact_variable(&self, name: &str, value: &str) -> String {
        let is_secret = is_secret_name(name) && !value.is_empty() || value.contains(PRIVATE_KEY);
        if is_secret { REDACTED.to_owned() } else { redact_text(&self.mask(value), false) }
    }

    /// Replaces only the known values.
    pub(crate) fn mask(&self, text: &str) -> String {
        match self.replace(text.as_bytes(), REDACTED) {
            Some(masked) => String::from_utf8_lossy(&masked).into_owned(),
            None => text.to_owned(),
        }
    }

    /// Replaces the known values in a file, which may be XML. A compressed file stays intact.
    pub fn mask_file(&self, content: Bytes) -> Bytes {
        if content.starts_with(GZIP_MAGIC) {
            return content;
        }
        self.replace(&content, "[redacted]").map_or(content, Bytes::from)
    }

    /// The last `length` bytes of a log as masked text. A value may begin before them.
    pub fn mask_end(&self, log: &[u8], length: usize) -> String {
        let log = &log[log.len().saturating_sub(length + BYTES_MAX)..];
        let start = log.len().saturating_sub(length);
        let marks = self.find(log);
        let masked = marks.map(|marks| replace_marked(&log[start..], &marks[start..], REDACTED));
        String::from_utf8_lossy(masked.as_deref().unwrap_or(&log[start..])).into_owned()
    }

    fn replace(&self, text: &[u8], replacement: &str) -> Option<Vec<u8>> {
        Some(replace_marked(text, &self.find(text)?, replacement))
    }

    /// For each byte, whether it belongs to a value. `None` if none does.
    fn find(&self, text: &[u8]) -> Option<Vec<bool>> {
        let mut marks: Option<Vec<bool>> = None;
        let mut mark = |range: Range<usize>| {
            marks.get_or_insert_with(|| vec![false; text.len()])[range].fill(true);
        };
        let matches = self.searcher.iter().flat_map(|searcher| searcher.find_iter(text));
        matches.for_each(|found| mark(found.range()));
        self.fingerprints.iter().for_each(|set| set.find(text, &mut mark));
        marks
    }
}

/// One key in 64 begins with a slash if it is in Base64.
fn is_path(value: &str) -> bool {
    let is_base64 = value.len() >= RANDOM_BYTES_MIN
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
        && value.bytes().filter(u8::is_ascii_uppercase).count() >= value.len() / 8;
    value.starts_with('/') && !is_base64
}

fn is_command_option(option: &str) -> bool {
    COMMAND_OPTIONS.iter().any(|name| option.starts_with(name))
        || split_name(option).0.ends_with("opt")
}

fn replace_marked(mut text: &[u8], marks: &[bool], replacement: &str) -> Vec<u8> {
    let mut masked = Vec::with_capacity(text.len());
    for run in marks.chunk_by(PartialEq::eq) {
        masked.extend_from_slice(if run[0] { replacement.as_bytes() } else { &text[..run.len()] });
        text = &text[run.len()..];
    }
    masked
}
