//! Errors in the settings, each in one line: where the value comes from, its key, what was
//! expected, and the key that was probably meant.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, de};

use crate::{
    LogFormat, NodeSettings,
    tree::{KeyedValue, SettingOrigin, SettingValue},
};
use base::{text::hide_user, text_file::TextFileError};

/// The prefix of our variables. It has two underscores because Kubernetes names variables after
/// services: a service `ringforge` makes `RINGFORGE_PORT`.
pub(crate) const VARIABLE_PREFIX: &str = "RINGFORGE__";

/// A suggested key differs from the unknown one in at most this many letters.
const SUGGESTION_DISTANCE_MAX: usize = 3;

/// An error in the settings.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The file cannot be read.
    #[error("{}: cannot be read: {source}", path.display())]
    Unreadable {
        /// The path as given.
        path: PathBuf,
        /// Why not.
        source: TextFileError,
    },
    /// The file is no text.
    #[error("{origin}: this line is not UTF-8; save the file as UTF-8")]
    Encoding {
        /// The first such line.
        origin: SettingOrigin,
    },
    /// The file name does not say whether it is YAML or TOML.
    #[error("{}: a configuration file name must end in .yaml, .yml or .toml", path.display())]
    UnknownFormat {
        /// The path as given.
        path: PathBuf,
    },
    /// The file is not YAML or TOML.
    #[error("{origin}: expected {language}: {message}")]
    Syntax {
        /// Where the parser stopped.
        origin: SettingOrigin,
        /// The format by the file name.
        language: &'static str,
        /// The message of the parser.
        message: String,
    },
    /// A key that does not exist.
    #[error("{origin}: unknown key `{key}`; {suggestion}")]
    UnknownKey {
        /// Where the value comes from.
        origin: SettingOrigin,
        /// The key with its section.
        key: String,
        /// The most similar key, or all keys of the section.
        suggestion: String,
    },
    /// A value that its key cannot have.
    #[error("{origin}: `{key}`: expected {expected}, found {found}")]
    BadValue {
        /// Where the value comes from.
        origin: SettingOrigin,
        /// The key with its section.
        key: String,
        /// The value.
        found: String,
        /// What the key accepts.
        expected: String,
    },
}

impl SettingsError {
    /// Whether the error is in this section. An unknown section may have been meant for any.
    pub fn is_in_section(&self, name: &str) -> bool {
        match self {
            Self::UnknownKey { key, .. } | Self::BadValue { key, .. } => {
                key.split_once('.').is_none_or(|(section, _)| section == name)
            }
            _ => false,
        }
    }

    /// Orders errors as their values stand: those of the file by line, then variables, then flags.
    pub fn place(&self) -> (u8, u64) {
        match self {
            Self::Unreadable { .. } | Self::UnknownFormat { .. } => (0, 0),
            Self::Encoding { origin }
            | Self::Syntax { origin, .. }
            | Self::UnknownKey { origin, .. }
            | Self::BadValue { origin, .. } => match origin {
                SettingOrigin::File { line, .. } => (0, *line),
                SettingOrigin::Variable(_) => (1, 0),
                SettingOrigin::Flag(_) => (2, 0),
                SettingOrigin::Default => (3, 0),
            },
        }
    }

    /// Whether the error hides what the rest of its file says.
    pub(crate) fn hides_settings(&self) -> bool {
        !matches!(self, Self::UnknownKey { .. } | Self::BadValue { .. })
    }
}

/// All errors in the settings, one a line; at least one.
#[derive(Debug)]
pub struct SettingsErrors {
    pub all: Vec<SettingsError>,
    /// The format that the settings ask for, in spite of the errors.
    pub log_format: LogFormat,
    /// The settings with defaults in place of the invalid ones, if they can be read.
    pub valid_settings: Option<Box<NodeSettings>>,
}

impl SettingsErrors {
    pub fn new(all: Vec<SettingsError>, settings: &SettingValue) -> Self {
        let format = settings.entry("log.format").map(|entry| &entry.value);
        let format = format
            .and_then(|value| LogFormat::deserialize(KeyedValue { key: "log.format", value }).ok());
        Self { all, log_format: format.unwrap_or(LogFormat::Text), valid_settings: None }
    }
}

impl fmt::Display for SettingsErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, error) in self.all.iter().enumerate() {
            write!(f, "{}{error}", if n == 0 { "" } else { "\n" })?;
        }
        Ok(())
    }
}

impl std::error::Error for SettingsErrors {}

/// An invalid value of a key. Its origin is looked up in the tree later.
#[derive(Debug, derive_more::Display)]
#[display("`{key}`: expected {expected}")]
pub struct InvalidSetting {
    /// The key with its section.
    pub key: String,
    /// What the key accepts.
    pub expected: String,
    /// Another key that contradicts this one, with its section.
    pub(crate) conflicting_key: Option<&'static str>,
}

impl InvalidSetting {
    /// An error of a key that is not known yet: [`InvalidSetting::in_section`] adds it.
    pub fn new(expected: impl Into<String>) -> Self {
        Self { key: String::new(), expected: expected.into(), conflicting_key: None }
    }

    /// Adds another key (`section.key`) that causes the error as well.
    pub(crate) fn conflicts_with(mut self, other: &'static str) -> Self {
        self.conflicting_key = Some(other);
        self
    }

    /// Puts a section in front of the key.
    pub(crate) fn in_section(mut self, key: &str) -> Self {
        self.key = if self.key.is_empty() { key.to_owned() } else { format!("{key}.{}", self.key) };
        self
    }

    /// The full error, with value and origin from `tree`.
    pub(crate) fn with_origin(&self, tree: &SettingValue) -> SettingsError {
        let origin_of = |key: &str| tree.entry(key).map(|entry| entry.origin.clone());
        let is_set = |origin: &SettingOrigin| *origin != SettingOrigin::Default;
        // Of two keys that contradict each other, report the one that is not a default.
        let origin = origin_of(&self.key)
            .filter(is_set)
            .or_else(|| self.conflicting_key.and_then(origin_of))
            .unwrap_or(SettingOrigin::Default);
        let found = tree.entry(&self.key).map_or(&SettingValue::Nothing, |entry| &entry.value);
        let found = display_value(&self.key, found);
        let (key, expected) = (self.key.clone(), self.expected.clone());
        SettingsError::BadValue { origin, key, found, expected }
    }
}

impl std::error::Error for InvalidSetting {}

impl de::Error for InvalidSetting {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message.to_string())
    }

    fn invalid_type(_found: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        let expected = expected.to_string();
        Self::new(match expected.as_str() {
            "a boolean" => "true or false",
            "a sequence" => "a list, like [a, b]",
            other => other,
        })
    }

    fn invalid_value(_found: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        Self::new(expected.to_string())
    }

    fn unknown_variant(_found: &str, words: &'static [&'static str]) -> Self {
        Self::new(format!("one of {}", words.join(", ")))
    }
}

/// Keys with secret values: printed settings end up in logs and tickets.
pub(crate) const SECRET_KEYS: [&str; 4] =
    ["backing.options", "backing.headers", "cluster.keys", "cluster.secret"];

/// The value for output; secrets are hidden.
pub(crate) fn display_value(key: &str, value: &SettingValue) -> String {
    let text = value.to_string();
    let is_empty = text == "[]" || text == "\"\"";
    if SECRET_KEYS.contains(&key) && !is_empty {
        return "(hidden)".to_owned();
    }
    if key == "backing.url" { hide_user(&text) } else { text }
}

/// The error for `key`, which `known` does not have.
pub(crate) fn unknown_key(
    origin: SettingOrigin,
    key: &str,
    settings: &SettingValue,
) -> SettingsError {
    let spell = |key: &str| match origin {
        SettingOrigin::Variable(_) => variable_name(key),
        _ => key.to_owned(),
    };
    let suggestion = match nearest_key(key, settings) {
        Some(similar) => format!("did you mean `{}`?", spell(&similar)),
        None => {
            let section = key.rsplit_once('.').map_or("", |(section, _)| section);
            let keys: Vec<_> = find_section(section, settings)
                .entries()
                .iter()
                .map(|entry| entry.key.as_str())
                .collect();
            format!("expected one of {}", keys.join(", "))
        }
    };
    SettingsError::UnknownKey { origin, key: key.to_owned(), suggestion }
}

fn find_section<'a>(section: &str, settings: &'a SettingValue) -> &'a SettingValue {
    settings.entry(section).map_or(settings, |entry| &entry.value)
}

/// The key that was probably meant: one with the same name in another section, or a similar one.
pub(crate) fn nearest_key(key: &str, settings: &SettingValue) -> Option<String> {
    let mut keys = Vec::new();
    for section in settings.entries() {
        keys.push(section.key.clone());
        keys.extend(
            section.value.entries().iter().map(|entry| format!("{}.{}", section.key, entry.key)),
        );
    }
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let distance = |known: &String| strsim::osa_distance(key, known);
    // Short names are all similar after one or two letters.
    let bound = SUGGESTION_DISTANCE_MAX.min(last(key).len() / 2);
    let similar =
        || keys.iter().min_by_key(|known| distance(known)).filter(|known| distance(known) <= bound);
    keys.iter().find(|known| last(known) == last(key)).or_else(similar).cloned()
}

/// The name of the variable that overrides `key`.
pub(crate) fn variable_name(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.replace('.', "__").to_uppercase())
}
