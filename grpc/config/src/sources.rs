//! Merges the sources of the settings over `config.yaml`, in this order: systemd's directories,
//! file, environment, flags.
//! This is the only file that reads environment variables.
//!
//! The code has no defaults: `config.yaml` is built into the binary as the first source, so every
//! key has a value here.

use std::{net::Ipv6Addr, path::Path, sync::Arc};

use crate::{
    SettingsFlags, home,
    systemd_defaults::systemd_defaults,
    tree::{
        SettingEntry, SettingOrigin, SettingValue,
        error::{SettingsError, VARIABLE_PREFIX},
        parse,
    },
};
use base::text_file::{TextFileError, read_text_file};

/// The defaults, with their documentation.
pub(crate) const DEFAULT_YAML: &str = include_str!("../../../config.yaml");

/// The environment of this process. Bytes that are not UTF-8 become U+FFFD, and [`merge_sources`]
/// refuses such a value in a variable of ours.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
    })
}

/// The merged sources, and what is wrong with them.
#[derive(Debug)]
pub(crate) struct MergedSources {
    pub tree: SettingValue,
    pub errors: Vec<SettingsError>,
}

/// The defaults as a tree.
pub(crate) fn default_tree() -> Result<SettingValue, SettingsError> {
    parse_text(DEFAULT_YAML, &Arc::from("config.yaml"), FileFormat::Yaml, |_| {
        SettingOrigin::Default
    })
}

/// Merges all sources over the defaults; the later one wins.
pub(crate) fn merge_sources(
    defaults: &SettingValue,
    file: Option<&Path>,
    flags: SettingsFlags,
    env: &[(String, String)],
) -> MergedSources {
    let (mut tree, mut errors) = (defaults.clone(), Vec::new());
    for (key, value, name) in systemd_defaults(env) {
        let entry = entry_at_key(key, SettingValue::Text(value), &SettingOrigin::Variable(name));
        tree.overlay(vec![entry], &mut errors);
    }
    match file.map(read_file).transpose() {
        Ok(entries) => tree.overlay(entries.unwrap_or_default(), &mut errors),
        Err(error) => errors.push(error),
    }
    for (key, value, origin) in own_variables(env) {
        if value.contains(char::REPLACEMENT_CHARACTER) {
            let expected = "UTF-8 text".to_owned();
            errors.push(SettingsError::BadValue { origin, key, found: value, expected });
            continue;
        }
        let value = variable_value(&value, defaults.entry(&key).map(|entry| &entry.value));
        tree.overlay(vec![entry_at_key(&key, value, &origin)], &mut errors);
    }
    let flags = [
        ("server.listen", "--listen", flags.listen),
        ("store.directory", "--data", flags.data),
        ("auth.mode", "--auth", flags.auth),
    ];
    for (key, name, value) in flags {
        let Some(value) = value else { continue };
        let entry = entry_at_key(key, SettingValue::Text(value), &SettingOrigin::Flag(name));
        tree.overlay(vec![entry], &mut errors);
    }
    let without_home = home::expand_settings(&mut tree);
    errors.extend(without_home.iter().map(|error| error.with_origin(&tree)));
    MergedSources { tree, errors }
}

#[derive(Clone, Copy)]
enum FileFormat {
    Yaml,
    Toml,
}

fn read_file(path: &Path) -> Result<Vec<SettingEntry>, SettingsError> {
    let ending = path.extension().and_then(|ending| ending.to_str()).unwrap_or_default();
    let language = match ending.to_ascii_lowercase().as_str() {
        "yaml" | "yml" => FileFormat::Yaml,
        "toml" => FileFormat::Toml,
        _ => return Err(SettingsError::UnknownFormat { path: path.to_owned() }),
    };
    let name: Arc<str> = Arc::from(path.to_string_lossy());
    let in_file = |line| SettingOrigin::File { path: Arc::clone(&name), line };
    let text = read_text_file(path).map_err(|source| match source {
        TextFileError::Encoding(line) => SettingsError::Encoding { origin: in_file(line) },
        source => SettingsError::Unreadable { path: path.to_owned(), source },
    })?;
    match parse_text(&text, &name, language, in_file)? {
        SettingValue::Section(entries) => nest_dotted_keys(entries),
        // The file is empty or has only comments.
        SettingValue::Nothing => Ok(Vec::new()),
        other => Err(SettingsError::Syntax {
            origin: in_file(1),
            language: "sections with keys",
            message: format!("found {other}"),
        }),
    }
}

/// Reads `metrics.pages: login` as the key `pages` of the section `metrics`.
fn nest_dotted_keys(entries: Vec<SettingEntry>) -> Result<Vec<SettingEntry>, SettingsError> {
    let is_in_section = |key: &str| {
        let Some((section, key)) = key.split_once('.') else { return false };
        entries.iter().any(|entry| entry.key == section && entry.value.entry(key).is_some())
    };
    if let Some(repeated) = entries.iter().find(|entry| is_in_section(&entry.key)) {
        return Err(SettingsError::Syntax {
            origin: repeated.origin.clone(),
            language: "sections with keys",
            message: format!("`{}` is also set in its section; remove one of them", repeated.key),
        });
    }
    let nest = |entry: SettingEntry| entry_at_key(&entry.key, entry.value, &entry.origin);
    Ok(entries.into_iter().map(nest).collect())
}

fn parse_text(
    text: &str,
    path: &Arc<str>,
    language: FileFormat,
    origin: impl Fn(u64) -> SettingOrigin,
) -> Result<SettingValue, SettingsError> {
    let (name, tree) = match language {
        FileFormat::Yaml => ("YAML", parse::parse_yaml(text, &origin)),
        FileFormat::Toml => ("TOML", parse::parse_toml(text, &origin)),
    };
    let failed = |line, message| {
        let origin = SettingOrigin::File { path: Arc::clone(path), line };
        Err(SettingsError::Syntax { origin, language: name, message })
    };
    // It looks like a space, and web pages are full of it.
    let no_break =
        || "the line contains a no-break space; replace it with a regular space".to_owned();
    match tree {
        Ok(tree) => match (1..).zip(text.lines()).find(|(_, line)| hides_a_key(line)) {
            Some((line, _)) => failed(line, no_break()),
            None => Ok(tree),
        },
        Err(error) => {
            let before = usize::try_from(error.line.saturating_sub(1)).unwrap_or(usize::MAX);
            let line = text.lines().nth(before);
            let has_no_break = line.is_some_and(|line| line.contains('\u{a0}'));
            failed(error.line, if has_no_break { no_break() } else { error.message })
        }
    }
}

/// Whether YAML takes a key for text, because a no-break space follows its colon.
fn hides_a_key(line: &str) -> bool {
    line.split(['#', '"', '\'']).next().is_some_and(|plain| plain.contains(":\u{a0}"))
}

/// Key, text and origin of each variable of ours, sorted by name: the first error must not depend
/// on the order of the environment.
fn own_variables(env: &[(String, String)]) -> Vec<(String, String, SettingOrigin)> {
    let mut variables: Vec<_> = env
        .iter()
        .filter_map(|(name, value)| {
            let key = name.strip_prefix(VARIABLE_PREFIX)?.to_lowercase().replace("__", ".");
            Some((key, value.clone(), SettingOrigin::Variable(name.clone())))
        })
        .collect();
    variables.sort_by(|left, right| left.0.cmp(&right.0));
    variables
}

/// The value of a variable, typed by the default of its key, since the environment has only text.
fn variable_value(text: &str, default: Option<&SettingValue>) -> SettingValue {
    let scalar = parse::parse_scalar(text);
    // `[::1]:1,[::1]:2` begins like a YAML list and is none.
    let in_brackets = text.trim_start().strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let is_address = in_brackets.is_some_and(|(inside, _)| inside.parse::<Ipv6Addr>().is_ok());
    match (default, scalar) {
        (Some(SettingValue::List(_)), list @ SettingValue::List(_)) if !is_address => list,
        (Some(SettingValue::List(_)), _) if is_address || !text.trim_start().starts_with('[') => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            SettingValue::List(parts.map(|part| SettingValue::Text(part.to_owned())).collect())
        }
        // Quotes belong to the shell or to YAML; a bare 007 stays text.
        (Some(SettingValue::Text(_)), SettingValue::Text(text)) => SettingValue::Text(text),
        (Some(SettingValue::Text(_)), _) => SettingValue::Text(text.to_owned()),
        (_, scalar) => scalar,
    }
}

fn entry_at_key(key: &str, value: SettingValue, origin: &SettingOrigin) -> SettingEntry {
    let entry =
        |key: &str, value| SettingEntry { key: key.to_owned(), origin: origin.clone(), value };
    match key.split_once('.') {
        Some((section, rest)) => {
            entry(section, SettingValue::Section(vec![entry_at_key(rest, value, origin)]))
        }
        None => entry(key, value),
    }
}
