//! The redaction that all pages, commands and stored events use.
//!
//! The value of a variable is shown only if the `allow_list` has its name. Free text is masked as
//! far as possible:
//!
//! 1. `patterns` recognizes secrets by their names and places.
//! 2. [`Secrets`] learns the values that a build or an action declares in such places, and masks
//!    them wherever they appear. Quoting changes only quotes, backslashes, line ends and XML's
//!    special characters, so each piece between those is masked by itself.
//! 3. The values are never stored. A stream that resumes, and a page that reads from the CAS,
//!    recognize them by their `fingerprints`.
//! 4. If some values are not known, because of a limit or a failed read, all text is withheld.

mod allow_list;
pub mod console;
pub mod fingerprints;
mod free_form;
pub mod patterns;
#[cfg(test)]
mod tests;

pub use self::{fingerprints::FINGERPRINTS_FILE, patterns::REDACTED};

use self::{
    allow_list::AllowList,
    fingerprints::{Fingerprint, Fingerprints},
    free_form::FreeFormValue,
    patterns::{
        PRIVATE_KEY, ends_with_scheme, has_random_word, is_identifier, is_revision_name,
        is_secret_name, redact_text, secret_starts, split_name, url_secrets,
    },
};
use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};
use bytes::Bytes;
use proto::reapi::{Command, command::EnvironmentVariable};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

/// Shorter pieces would mask ordinary text.
const PIECE_BYTES_MIN: usize = 6;
/// A value of this length may be random, and is too long to be guessed from its fingerprint.
const RANDOM_BYTES_MIN: usize = 20;
/// A longer piece is divided.
pub const PIECE_BYTES_MAX: usize = 32 << 10;
/// The size of all pieces. By default, Linux allows no larger environment.
pub const BYTES_MAX: usize = 2 << 20;
/// Replaces a text that can't be masked.
pub const WITHHELD: &str =
    "[withheld: the secrets to mask here are evicted, unreadable or too large]";
/// Passwords of local test services. Masking one would garble paths, and so give it away.
const COMMON_PASSWORDS: [&str; 6] =
    ["postgres", "password", "example", "testing", "default", "docker"];
const FINGERPRINTS_MAX: usize = 50_000;
const INHERITED_VARIABLES_MAX: usize = 1000;
const FILE_ENDINGS: [&str; 3] = ["_FILE", "_PATH", "_DIR"];
const TEST_WRAPPER: &str = "tools/test/test-setup.sh";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// Options whose values become part of commands, besides `--copt` and its like.
const COMMAND_OPTIONS: [&str; 9] = [
    "--run_under",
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
    pub pieces: BTreeMap<String, bool>,
    pub bytes: usize,
    pub searcher: Option<AhoCorasick>,
    pub fingerprints: Vec<Arc<Fingerprints>>,
    pub has_new_fingerprints: bool,
    /// Variables that actions get from the client's environment, as with `--test_env=NAME`.
    pub inherited: BTreeSet<String>,
    pub allowed: AllowList,
    /// Whether there may be further values.
    pub is_incomplete: bool,
}

impl Secrets {
    /// Secrets that withhold all text.
    pub fn unknown() -> Self {
        Self { is_incomplete: true, ..Self::default() }
    }

    /// Forgets all values.
    #[must_use]
    pub fn only_allow_list(self) -> Self {
        Self { allowed: self.allowed, ..Self::default() }
    }

    /// `builds`: the fingerprints of each build, if it has any.
    pub fn new(
        shown_variables: &[String],
        builds: impl IntoIterator<Item = Option<Arc<Fingerprints>>>,
    ) -> Self {
        let mut secrets = Self::default();
        secrets.allowed.of_operator = shown_variables.to_vec();
        for stored in builds {
            let allowed = stored.as_ref().map(|stored| stored.allowed_variables.clone());
            secrets.allowed.of_builds.push(allowed.unwrap_or_default());
            secrets.is_incomplete |= stored.as_ref().is_some_and(|stored| stored.is_incomplete);
            secrets.fingerprints.extend(stored.filter(|stored| !stored.all().is_empty()));
        }
        secrets
    }

    /// Adds the values that commands pass under secret names, or that look like credentials.
    #[must_use]
    pub fn with_commands<'a>(mut self, commands: impl IntoIterator<Item = &'a Command>) -> Self {
        let known = self.pieces.len();
        for command in commands {
            self.learn_variables(command);
            for (argument, start) in command.arguments.iter().zip(secret_starts(&command.arguments))
            {
                self.learn_option(argument, start);
            }
        }
        self.update_searcher(known);
        self
    }

    pub fn learn_variables(&mut self, command: &Command) {
        for EnvironmentVariable { name, value } in &command.environment_variables {
            self.learn_urls(value, true);
            free_form::inner_passwords(value).for_each(|password| self.add(password, true));
            if self.allowed.contains(name) {
                continue;
            }
            match is_secret_name(name) && !is_path(value) || value.contains(PRIVATE_KEY) {
                true => self.add(value, true),
                false => generated_parts(name, value).for_each(|part| self.add(part, true)),
            }
        }
    }

    /// As [`Self::learn_variables`], but a value needs a name that says so, or the form of a token.
    /// With the commands of many actions, ordinary values would garble the messages of the others.
    pub fn learn_credentials(&mut self, command: &Command) {
        let all = command.environment_variables.iter();
        let named = all.filter(|EnvironmentVariable { name, value }| {
            let names_file = FILE_ENDINGS.iter().any(|ending| name.ends_with(ending));
            is_secret_name(name) && !is_identifier(name, value) && !names_file
                || !url_secrets(value).is_empty()
                || free_form::inner_passwords(value).next().is_some()
                || !value.contains(['.', ' ']) && generated_parts(name, value).next().is_some()
        });
        let environment_variables = named.cloned().collect();
        self.learn_variables(&Command { environment_variables, ..Command::default() });
    }

    /// Treats all that an action has printed as secret, because its command is not known. Words
    /// count by themselves too, because another part of their line may be masked already.
    pub fn learn_output(&mut self, output: &str) {
        self.add(output, true);
        let words = output.split(|letter: char| letter.is_whitespace() || letter == '=');
        words.filter(|word| has_random_word(word)).for_each(|word| self.add(word, true));
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.fingerprints.is_empty() && !self.is_incomplete
    }

    /// Whether all text is withheld.
    pub const fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    fn set_incomplete(&mut self) {
        self.has_new_fingerprints |= !self.is_incomplete;
        self.is_incomplete = true;
    }

    /// Learns the values in Bazel's options, which include `--client_env=NAME=VALUE`.
    pub fn learn(&mut self, options: &[String]) {
        let known = self.pieces.len();
        let names = options.iter().filter(|option| is_command_option(option));
        let names = names.filter_map(|option| Some(split_name(option.split_once("_env=")?.1)));
        let names = names.filter(|(_, value)| value.is_empty()).map(|(name, _)| name.to_owned());
        for name in names {
            match self.inherited.len() < INHERITED_VARIABLES_MAX {
                true => _ = self.inherited.insert(name),
                false => self.set_incomplete(),
            }
        }
        if let Some(names) = allow_list::names_in(options) {
            self.has_new_fingerprints |= self.allowed.of_builds.first() != Some(&names);
            self.allowed.of_builds = vec![names];
        }
        for (option, start) in options.iter().zip(secret_starts(options)) {
            self.learn_option(option, start);
        }
        // Without quotes, a token after its scheme becomes a word of its own.
        for [_, token] in options.array_windows().filter(|[option, _]| ends_with_scheme(option)) {
            let from_file =
                token.strip_prefix("--default_override=").and_then(|it| it.split_once('='));
            self.add(from_file.map_or(token, |(_, word)| word), false);
        }
        self.update_searcher(known);
    }

    /// `known`: the number of pieces that it has.
    pub fn update_searcher(&mut self, known: usize) {
        if self.pieces.len() > known && !self.is_incomplete {
            let mut builder = AhoCorasick::builder();
            // A DFA would take up to a kilobyte for each byte.
            builder
                .match_kind(MatchKind::LeftmostLongest)
                .kind(Some(AhoCorasickKind::ContiguousNFA));
            match builder.build(self.pieces.keys()) {
                Ok(searcher) => self.searcher = Some(searcher),
                Err(_) => self.set_incomplete(),
            }
        }
    }

    fn learn_urls(&mut self, option: &str, is_in_commands: bool) {
        for secret in url_secrets(option) {
            let is_login = option[secret.end..].starts_with('@');
            match option[secret.clone()].split_once(':').filter(|_| is_login) {
                Some((_, password)) => self.add(password, is_in_commands),
                // A login without a password is a user's name, or a token.
                None if is_login && secret.len() < RANDOM_BYTES_MIN => {}
                None => self.add(&option[secret], is_in_commands),
            }
        }
    }

    /// `start`: where a value begins that may be secret.
    fn learn_option(&mut self, option: &str, start: Option<usize>) {
        let variable = option.strip_prefix("--client_env=").map(|rest| split_name(rest).0);
        let is_inherited = variable.is_some_and(|name| self.inherited.contains(name));
        let is_in_commands = is_inherited || is_command_option(option);
        self.learn_urls(option, is_in_commands);
        if is_in_commands && let Some((name, value)) = option.split_once('=') {
            let value =
                value.split_once('=').filter(|_| name.ends_with("_env")).map_or(value, |it| it.1);
            free_form::inner_passwords(value).for_each(|password| self.add(password, true));
        }
        if let Some(FreeFormValue { name, start }) = self.hidden_value(option) {
            let parts = free_form::secret_parts(name, &option[start..]);
            parts.into_iter().for_each(|part| self.add(part, is_in_commands));
        }
        let Some((name, value)) = start.map(|start| option.split_at(start)) else { return };
        if self.sets_allowed_variable(name)
            || !is_inherited && variable.is_some_and(|name| is_identifier(name, value))
        {
            return;
        }
        let is_marked = !split_name(name).0.ends_with("_env")
            || is_secret_name(name)
            || value.contains(PRIVATE_KEY);
        let is_random = value.len() >= RANDOM_BYTES_MIN
            && !value.contains(['/', ' '])
            && !is_revision_name(name);
        let is_declared = variable.is_none() || is_inherited;
        // The paths of credentials are not secret, and switches are too common.
        if is_marked && !is_path(value) || is_declared && (is_random || value.contains('\n')) {
            self.add(value, is_in_commands);
        } else if is_declared {
            generated_parts(name, value).for_each(|part| self.add(part, is_in_commands));
        }
    }

    fn hidden_value<'a>(&self, option: &'a str) -> Option<FreeFormValue<'a>> {
        free_form::find_value(option, str::len).filter(|value| !self.allowed.contains(value.name))
    }

    /// `start`: such as `--test_env=NAME=`.
    fn sets_allowed_variable(&self, start: &str) -> bool {
        let (option, rest) = split_name(start);
        let name = rest.strip_prefix('=').and_then(|rest| rest.strip_suffix('='));
        option.ends_with("_env") && name.is_some_and(|name| self.allowed.contains(name))
    }

    /// A password could be guessed from its fingerprint. So it gets one only if it is in commands,
    /// which Bazel uploads to the CAS as they are.
    fn add(&mut self, value: &str, is_in_commands: bool) {
        if !is_in_commands && COMMON_PASSWORDS.contains(&value) {
            return;
        }
        for piece in pieces_of(value.strip_prefix("Bearer ").unwrap_or(value)) {
            let added_bytes = if self.pieces.contains_key(piece) { 0 } else { piece.len() };
            if self.bytes + added_bytes > BYTES_MAX {
                return self.set_incomplete();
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
    pub fn take_fingerprints(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.has_new_fingerprints).then(|| {
            let own = self.pieces.iter().filter(|(_, has_fingerprint)| **has_fingerprint);
            let restored = self.fingerprints.iter().flat_map(|set| set.all()).cloned();
            let all = restored.chain(own.map(|(piece, _)| Fingerprint::of(piece)));
            let all: Vec<Fingerprint> = all.take(FINGERPRINTS_MAX).collect();
            let is_incomplete = self.is_incomplete || all.len() == FINGERPRINTS_MAX;
            fingerprints::encode(all, self.allowed.of_builds.concat(), is_incomplete)
        })
    }

    /// The arguments of a command, or Bazel's options, as they may be shown.
    pub fn redact_arguments(&self, arguments: &[String]) -> Vec<String> {
        let pairs = arguments.iter().zip(secret_starts(arguments));
        // In the command of a test, `--test_arg` and `--run_under` follow its first program.
        let is_test = arguments.first().is_some_and(|first| first.ends_with(TEST_WRAPPER));
        let pairs = pairs.enumerate().map(|(at, (argument, start))| {
            let option = if is_test && at >= 2 { "--test_arg=" } else { "" };
            let free_form =
                self.hidden_value(&format!("{option}{argument}")).map(|it| it.start - option.len());
            (argument, start.into_iter().chain(free_form).min())
        });
        let redacted = pairs.map(|(argument, start)| match start {
            _ if self.is_incomplete => WITHHELD.to_owned(),
            Some(start) if self.sets_allowed_variable(&argument[..start]) => {
                argument[..start].to_owned() + &self.redact_value(&argument[start..])
            }
            Some(start) => self.mask(&argument[..start]) + REDACTED,
            // Values come first: a pattern may end inside one, whose rest would then be unknown.
            None if argument.contains(['=', '@']) => redact_text(&self.mask(argument), false),
            None => self.mask(argument),
        });
        redacted.collect()
    }

    /// The value of a variable, as it may be shown.
    pub fn redact_variable(&self, name: &str, value: &str) -> String {
        let is_shown = value.is_empty() || self.allowed.contains(name);
        if is_shown { self.redact_value(value) } else { REDACTED.to_owned() }
    }

    /// The value of a platform property, as it may be shown. `env-overrides` has variables.
    pub fn redact_property(&self, name: &str, value: &str) -> String {
        let is_secret = is_secret_name(name) || name.contains("env-overrides");
        if is_secret && !value.is_empty() { REDACTED.to_owned() } else { self.redact_value(value) }
    }

    fn redact_value(&self, value: &str) -> String {
        if value.contains(PRIVATE_KEY) {
            REDACTED.to_owned()
        } else {
            redact_text(&self.mask(value), false)
        }
    }

    /// A field with a known meaning, such as a branch or a link. Only the login, the parameters
    /// and random segments of a URL can be secret there.
    pub fn redact_field(&self, value: &str) -> String {
        let (start, parameters) = value.split_at(value.find('?').unwrap_or(value.len()));
        let (path, fragment) = start.split_at(start.find('#').unwrap_or(start.len()));
        let is_url = path.contains("://");
        let segments = path.split_inclusive('/').map(|segment| {
            if is_url && has_random_word(segment) { self.mask(segment) } else { segment.to_owned() }
        });
        redact_text(&(segments.collect::<String>() + fragment + &self.mask(parameters)), false)
    }

    /// Replaces only the known values.
    pub fn mask(&self, text: &str) -> String {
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
        let log = &log[log.len().saturating_sub(length + PIECE_BYTES_MAX)..];
        self.mask_part(log, log.len().saturating_sub(length)..log.len())
    }

    /// A part of a log as masked text.
    pub fn mask_part(&self, log: &[u8], part: Range<usize>) -> String {
        let Some(text) = log.get(part.clone()).filter(|_| !self.is_incomplete) else {
            return WITHHELD.to_owned();
        };
        let masked = self.find(log).map(|marks| replace_marked(text, &marks[part], REDACTED));
        String::from_utf8_lossy(masked.as_deref().unwrap_or(text)).into_owned()
    }

    fn replace(&self, text: &[u8], replacement: &str) -> Option<Vec<u8>> {
        if self.is_incomplete && !text.is_empty() {
            return Some(WITHHELD.into());
        }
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

/// The parts of a value that no quoting changes.
fn pieces_of(value: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    for mut rest in value.split(['\'', '"', '\\', '\r', '\n', '&', '<', '>']).map(str::trim) {
        while rest.len() > PIECE_BYTES_MAX {
            let (piece, after) = rest.split_at(rest.floor_char_boundary(PIECE_BYTES_MAX / 2));
            pieces.push(piece);
            rest = after;
        }
        pieces.extend((rest.len() >= PIECE_BYTES_MIN).then_some(rest));
    }
    pieces
}

/// What looks like a credential under any name. Paths and revisions have hashes too.
fn generated_parts<'a>(name: &'a str, value: &'a str) -> impl Iterator<Item = &'a str> {
    value.split_whitespace().filter(|part| {
        let may_be_path = part.contains('/') && !part.contains("://");
        has_random_word(part) && !may_be_path && !is_revision_name(name)
    })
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
