//! The reference of all settings in Markdown and the JSON Schema for editors. Both are made of
//! `config.yaml` and its comments.

use std::{collections::BTreeMap, fmt::Write as _};

use serde_json::{Map, Value as Json, json};

use crate::{
    live::LIVE_SETTINGS,
    sources::{self, DEFAULT_YAML},
    tree::{SettingValue, error::SettingsError},
    value_kinds::{ValueKind, setting_kinds},
};

/// Each section and key with the comment above it.
fn default_comments() -> BTreeMap<String, String> {
    let (mut all, mut section, mut comment) = (BTreeMap::new(), "", String::new());
    for line in DEFAULT_YAML.lines() {
        let text = line.trim_start();
        if let Some(line) = text.strip_prefix('#') {
            if !comment.is_empty() {
                comment.push(' ');
            }
            comment.push_str(line.trim());
            continue;
        }
        let indent = line.len() - text.len();
        let comment = std::mem::take(&mut comment);
        match text.split_once(':') {
            Some((key, _)) if indent == 0 => {
                section = key;
                all.insert(section.to_owned(), comment);
            }
            Some((key, _)) if indent == 2 => {
                all.insert(format!("{section}.{key}"), comment);
            }
            // A comment before an empty line belongs to the whole file.
            _ => {}
        }
    }
    all
}

/// The key and purpose of each setting that the header of `config.yaml` lists as a main one.
fn main_settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    let header = DEFAULT_YAML.lines().take_while(|line| !line.is_empty());
    header.filter_map(|line| line.strip_prefix("#   ")?.split_once(": "))
}

/// The defaults, comments and kinds of all settings.
struct SettingsReference {
    defaults: SettingValue,
    comments: BTreeMap<String, String>,
    kinds: ValueKind,
}

impl SettingsReference {
    fn new() -> Result<Self, SettingsError> {
        let defaults = sources::default_tree()?;
        let kinds = setting_kinds(&defaults).map_err(|error| error.with_origin(&defaults))?;
        Ok(Self { defaults, comments: default_comments(), kinds })
    }

    fn comment(&self, key: &str) -> &str {
        self.comments.get(key).map_or("", String::as_str)
    }
}

/// The reference of all settings in Markdown: the main settings, then a table for each section.
///
/// # Errors
/// `config.yaml` and the parser contradict each other.
pub fn markdown_reference() -> Result<String, SettingsError> {
    let reference = SettingsReference::new()?;
    let mut text = String::from("## Main settings\n\nMost deployments need only these:\n\n");
    for (key, purpose) in main_settings() {
        let _ = writeln!(text, "* `{key}`: {purpose}");
    }
    for section in reference.defaults.entries() {
        let name = &section.key;
        let meaning = link_documents(reference.comment(name));
        let _ = writeln!(text, "\n## {name}\n\n{meaning}\n");
        text.push_str("| Key | Default | Meaning |\n|---|---|---|\n");
        for entry in section.value.entries() {
            let key = format!("{name}.{}", entry.key);
            let meaning = link_documents(&reference.comment(&key).replace('|', "\\|"));
            let live = if LIVE_SETTINGS.contains(&key.as_str()) { " **Live.**" } else { "" };
            let _ = writeln!(text, "| `{key}` | `{}` | {meaning}{live} |", entry.value);
        }
    }
    Ok(text)
}

/// Turns names of documents into links from docs/reference.
fn link_documents(text: &str) -> String {
    let mut linked = String::new();
    for (n, word) in text.split(' ').enumerate() {
        if n > 0 {
            linked.push(' ');
        }
        let file = word.strip_prefix("docs/").and_then(|rest| Some((rest, rest.find(".md")? + 3)));
        match file {
            Some((rest, end)) => {
                let (file, after) = rest.split_at(end);
                let _ = match file.strip_prefix("reference/") {
                    Some(file) => write!(linked, "[{file}]({file}){after}"),
                    None => write!(linked, "[{file}](../{file}){after}"),
                };
            }
            None => linked.push_str(word),
        }
    }
    linked
}

/// The JSON Schema of a configuration file, for editors and charts.
///
/// # Errors
/// `config.yaml` and the parser contradict each other.
pub fn json_schema() -> Result<Json, SettingsError> {
    let reference = SettingsReference::new()?;
    let mut schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Settings of a ringforge node",
    });
    let sections = reference.defaults.entries().iter().map(|section| {
        let name = &section.key;
        let keys = section.value.entries().iter().map(|entry| {
            let key = format!("{name}.{}", entry.key);
            let kind = reference.kinds.get(&key).unwrap_or(&ValueKind::Any);
            let mut key_schema = json!({"description": reference.comment(&key)});
            key_schema["default"] = value_to_json(&entry.value);
            merge_json(&mut key_schema, kind_schema(kind));
            (entry.key.clone(), key_schema)
        });
        let mut section = json!({"description": reference.comment(name)});
        merge_json(&mut section, object_schema(keys.collect()));
        (name.clone(), section)
    });
    let sections = object_schema(sections.collect());
    merge_json(&mut schema, sections);
    Ok(schema)
}

fn object_schema(properties: Map<String, Json>) -> Json {
    json!({"type": "object", "additionalProperties": false, "properties": properties})
}

fn merge_json(target: &mut Json, addition: Json) {
    if let (Some(target), Json::Object(addition)) = (target.as_object_mut(), addition) {
        target.extend(addition);
    }
}

/// The schema of one kind of value. Patterns accept more than the parser: a schema must not refuse
/// what a node accepts.
fn kind_schema(kind: &ValueKind) -> Json {
    let written = |pattern: &str| json!({"type": ["string", "integer"], "pattern": pattern});
    match kind {
        ValueKind::Any => json!({}),
        ValueKind::Text => json!({"type": "string"}),
        ValueKind::Bool => json!({"type": "boolean"}),
        ValueKind::AutoBool => json!({"enum": ["auto", true, false]}),
        ValueKind::OneOf(words) => json!({"enum": words}),
        ValueKind::Size => written(r"^\s*[0-9]+(\.[0-9]+)?\s*[A-Za-z]*\s*$"),
        ValueKind::Count => written(r"^\s*[0-9]+\s*$"),
        ValueKind::Ratio => json!({"type": ["string", "number"], "minimum": 0, "maximum": 1}),
        ValueKind::AutoCount => written(r"^(auto|\s*[0-9]+\s*)$"),
        ValueKind::Cpus => written(r"^(auto|[-0-9, ]+)$"),
        ValueKind::Period => {
            let mut form = written(r"^\s*([0-9]+\s*[a-zA-Zµ]+\s*)+$|^\s*0\s*$");
            // Without a unit only zero is clear.
            merge_json(&mut form, json!({"minimum": 0, "maximum": 0}));
            form
        }
        ValueKind::List => json!({"type": "array", "items": {"type": "string"}}),
        ValueKind::Section(keys) => object_schema(
            keys.iter().map(|(key, kind)| ((*key).to_owned(), kind_schema(kind))).collect(),
        ),
    }
}

fn value_to_json(value: &SettingValue) -> Json {
    match value {
        SettingValue::Nothing => Json::Null,
        SettingValue::Bool(value) => json!(value),
        SettingValue::Integer(value) => {
            i64::try_from(*value).map_or(Json::Null, |value| json!(value))
        }
        SettingValue::Float(value) => json!(value),
        SettingValue::Text(text) => json!(text),
        SettingValue::List(list) => list.iter().map(value_to_json).collect(),
        SettingValue::Section(entries) => {
            entries.iter().map(|entry| (entry.key.clone(), value_to_json(&entry.value))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_section_and_key_is_described() {
        let reference = SettingsReference::new().unwrap();
        for section in reference.defaults.entries() {
            assert!(reference.comment(&section.key).ends_with('.'), "{}", section.key);
            for entry in section.value.entries() {
                let key = format!("{}.{}", section.key, entry.key);
                assert!(!reference.comment(&key).is_empty(), "{key}");
            }
        }
        assert!(!reference.comment("server").contains("built into"), "that is of the whole file");
    }

    #[test]
    fn the_main_settings_exist() {
        let reference = SettingsReference::new().unwrap();
        assert!(main_settings().next().is_some());
        for (key, _) in main_settings() {
            assert!(!reference.comment(key).is_empty(), "{key}");
        }
    }

    #[test]
    fn names_of_documents_become_links() {
        for (text, expect) in [
            ("See docs/reference/upstream.md.", "See [upstream.md](upstream.md)."),
            ("docs/team.md says more.", "[team.md](../team.md) says more."),
            ("docs alone, a/docs/a.md", "docs alone, a/docs/a.md"),
        ] {
            assert_eq!(link_documents(text), expect);
        }
    }

    #[test]
    fn the_schema_has_kinds_words_and_defaults() {
        let schema = json_schema().unwrap();
        let at = |path: &str| schema.pointer(path).unwrap_or_else(|| panic!("{path}"));
        let log = "/properties/log/properties";
        assert_eq!(at(&format!("{log}/format/enum")), &json!(["text", "json", "journald"]));
        assert_eq!(at(&format!("{log}/level/default")), &json!("info"));
        let store = "/properties/store/properties";
        assert_eq!(at(&format!("{store}/lease/type")), &json!(["string", "integer"]));
        assert_eq!(at("/additionalProperties"), &json!(false));
    }
}
