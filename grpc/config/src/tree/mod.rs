//! Settings as a tree in which each value has its origin, and the merge of one tree over another.
//! `config.yaml` defines which keys exist.

pub(crate) mod error;
pub(crate) mod parse;
pub(crate) mod units;

use std::{fmt, sync::Arc};

use serde::{
    de::{
        self, DeserializeSeed, IntoDeserializer, MapAccess, Visitor,
        value::{SeqDeserializer, StrDeserializer},
    },
    forward_to_deserialize_any,
};

use crate::tree::{
    error::{InvalidSetting, SettingsError, unknown_key},
    units::{Count, Period, Ratio, Size, parse_value},
};

/// The name under which serde asks for a `Duration`.
pub(crate) const DURATION: &str = "Duration";

/// The same for an entry of `store.disks`.
const DISK_SETTING: &str = "DiskSetting";

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingOrigin {
    /// The built-in `config.yaml`.
    Default,
    /// A line of the file in `--config`.
    File {
        /// The path as given.
        path: Arc<str>,
        /// The line of the key, from 1.
        line: u64,
    },
    /// An environment variable, with its full name.
    Variable(String),
    /// A flag, with its dashes.
    Flag(&'static str),
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } => write!(f, "{path}:{line}"),
            Self::Variable(name) => write!(f, "env {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// One key with its value.
#[derive(Debug, Clone, PartialEq)]
pub struct SettingEntry {
    /// The key without its section.
    pub key: String,
    /// The origin of the value; of a section, where its key stands.
    pub origin: SettingOrigin,
    /// The value.
    pub value: SettingValue,
}

/// A value of YAML, TOML or the environment.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum SettingValue {
    /// A key without a value.
    #[default]
    Nothing,
    /// `true` or `false`.
    Bool(bool),
    /// A whole number.
    Integer(i128),
    /// Any other number.
    Float(f64),
    /// Text, quoted or not.
    Text(String),
    /// A list.
    List(Vec<SettingValue>),
    /// Keys with values, in the order of the file.
    Section(Vec<SettingEntry>),
}

impl SettingValue {
    /// The entry at `key` (`section.key`), if there is one.
    pub fn entry(&self, key: &str) -> Option<&SettingEntry> {
        let (first, rest) = match key.split_once('.') {
            Some((first, rest)) => (first, Some(rest)),
            None => (key, None),
        };
        let entry = self.entries().iter().find(|entry| entry.key == first)?;
        rest.map_or(Some(entry), |rest| entry.value.entry(rest))
    }

    /// As [`Self::entry`], mutable.
    pub(crate) fn entry_mut(&mut self, key: &str) -> Option<&mut SettingEntry> {
        let Self::Section(entries) = self else { return None };
        let (first, rest) = match key.split_once('.') {
            Some((first, rest)) => (first, Some(rest)),
            None => (key, None),
        };
        let entry = entries.iter_mut().find(|entry| entry.key == first)?;
        match rest {
            Some(rest) => entry.value.entry_mut(rest),
            None => Some(entry),
        }
    }

    /// The keys of a section; none for any other value.
    pub fn entries(&self) -> &[SettingEntry] {
        match self {
            Self::Section(entries) => entries,
            _ => &[],
        }
    }

    /// As [`Self::entries`], mutable.
    pub(crate) fn entries_mut(&mut self) -> &mut [SettingEntry] {
        match self {
            Self::Section(entries) => entries,
            _ => &mut [],
        }
    }

    /// Replaces the values in this tree by those of `layer`. What this tree has no place for
    /// becomes an error.
    pub(crate) fn overlay(&mut self, layer: Vec<SettingEntry>, errors: &mut Vec<SettingsError>) {
        let known = self.clone();
        overlay_entries(self, layer, "", &known, errors);
    }
}

fn overlay_entries(
    target: &mut SettingValue,
    layer: Vec<SettingEntry>,
    path: &str,
    known: &SettingValue,
    errors: &mut Vec<SettingsError>,
) {
    let SettingValue::Section(target) = target else { return };
    for new in layer {
        let key = if path.is_empty() { new.key.clone() } else { format!("{path}.{}", new.key) };
        let Some(existing) = target.iter_mut().find(|entry| entry.key == new.key) else {
            errors.push(unknown_key(new.origin, &key, known));
            continue;
        };
        let is_section = matches!(existing.value, SettingValue::Section(_));
        match new.value {
            SettingValue::Section(entries) if is_section => {
                overlay_entries(&mut existing.value, entries, &key, known, errors);
            }
            // A section whose keys are all comments.
            SettingValue::Nothing if is_section => {}
            found if is_section || matches!(found, SettingValue::Section(_)) => {
                let expected = if is_section { "a section with keys" } else { "a value" };
                let found = found.to_string();
                let expected = expected.to_owned();
                errors.push(SettingsError::BadValue { origin: new.origin, key, found, expected });
            }
            found => (existing.value, existing.origin) = (found, new.origin),
        }
    }
}

/// YAML on one line that can be read back as the same value.
impl fmt::Display for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nothing => f.write_str("nothing"),
            Self::Bool(value) => write!(f, "{value}"),
            Self::Integer(value) => write!(f, "{value}"),
            Self::Float(value) => write!(f, "{value:?}"),
            Self::Text(text) if needs_no_quotes(text) => f.write_str(text),
            // A JSON string is a YAML string.
            Self::Text(text) => write!(f, "{}", serde_json::Value::from(text.as_str())),
            Self::List(list) => {
                f.write_str("[")?;
                for (n, value) in list.iter().enumerate() {
                    write!(f, "{}{value}", if n == 0 { "" } else { ", " })?;
                }
                f.write_str("]")
            }
            Self::Section(_) => f.write_str("a section with keys"),
        }
    }
}

fn needs_no_quotes(text: &str) -> bool {
    let safe = |c: char| c.is_ascii_alphanumeric() || "_./:+-".contains(c);
    // Some YAML parsers take text that begins with a zero for a number.
    let is_number = text.parse::<f64>().is_ok();
    !text.is_empty()
        && !is_number
        && text.chars().all(safe)
        && parse::parse_scalar(text) == SettingValue::Text(text.to_owned())
}

/// A value with its key, to deserialize from. Elements of a list have the key of the list.
#[derive(Clone, Copy)]
pub(crate) struct KeyedValue<'de> {
    pub key: &'de str,
    pub value: &'de SettingValue,
}

impl KeyedValue<'_> {
    /// Whether a number is a size: its key has the word `bytes`.
    pub(crate) fn is_size(&self) -> bool {
        self.key.split('_').any(|word| word == "bytes")
    }

    fn number(&self) -> Result<u64, InvalidSetting> {
        match self.is_size() {
            true => parse_value::<Size>(self.value).map(|size| size.0),
            false => parse_value::<Count>(self.value).map(|count| count.0),
        }
    }
}

impl<'de> IntoDeserializer<'de, InvalidSetting> for KeyedValue<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> de::Deserializer<'de> for KeyedValue<'de> {
    type Error = InvalidSetting;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        match self.value {
            SettingValue::Nothing => visitor.visit_unit(),
            SettingValue::Bool(value) => visitor.visit_bool(*value),
            SettingValue::Integer(value) => match u64::try_from(*value) {
                Ok(value) => visitor.visit_u64(value),
                Err(_) => visitor.visit_i128(*value),
            },
            SettingValue::Float(value) => visitor.visit_f64(*value),
            SettingValue::Text(text) => visitor.visit_borrowed_str(text),
            SettingValue::List(list) => {
                let values = list.iter().map(|value| KeyedValue { key: self.key, value });
                visitor.visit_seq(SeqDeserializer::new(values))
            }
            SettingValue::Section(entries) => {
                visitor.visit_map(SectionAccess { entries: entries.iter(), current: None })
            }
        }
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        visitor.visit_u64(self.number()?)
    }

    /// A number that is too large stays too large for the range of its key.
    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        visitor.visit_u64(self.number()?.min(u32::MAX.into()))
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        visitor.visit_f64(parse_value::<Ratio>(self.value)?.0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        match self.value {
            SettingValue::Text(text) => visitor.visit_borrowed_str(text),
            _ => Err(InvalidSetting::new("a string")),
        }
    }

    /// A pair is `NAME=VALUE`.
    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _length: usize,
        visitor: V,
    ) -> Result<V::Value, InvalidSetting> {
        let pair = match self.value {
            SettingValue::Text(text) => text.split_once('='),
            _ => None,
        };
        let (name, value) = pair.ok_or_else(|| InvalidSetting::new("NAME=VALUE entries"))?;
        let parts = [name, value].map(|text| PairPart { key: self.key, text: text.trim() });
        visitor.visit_seq(SeqDeserializer::new(parts.into_iter()))
    }

    /// An empty text is `None`.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        match self.value {
            SettingValue::Text(text) if text.is_empty() => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    /// A section, a disk, or a `Duration`, which is a struct of seconds and nanoseconds.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, InvalidSetting> {
        if name == DISK_SETTING {
            let fields = parse_disk(self.value)?;
            return de::Deserializer::deserialize_any(fields, visitor).map_err(de::Error::custom);
        }
        if name != DURATION {
            return self.deserialize_any(visitor);
        }
        let Period(duration) = parse_value(self.value)?;
        let parts = [duration.as_secs(), duration.subsec_nanos().into()];
        visitor.visit_seq(SeqDeserializer::new(parts.into_iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, InvalidSetting> {
        let word = match self.value {
            SettingValue::Text(text) => text.as_str(),
            // In YAML 1.1, which Helm uses, a bare `off` means false.
            SettingValue::Bool(false) => "off",
            other => return Err(de::Error::unknown_variant(&other.to_string(), words)),
        };
        visitor.visit_enum(StrDeserializer::new(word))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u128 f32 char str bytes byte_buf unit unit_struct
        newtype_struct seq tuple_struct map identifier ignored_any
    }
}

/// The fields of `PATH`, `PATH=SIZE` or `PATH=drain`.
fn parse_disk(value: &SettingValue) -> Result<serde_json::Value, InvalidSetting> {
    let invalid = || InvalidSetting::new("entries of the form PATH, PATH=SIZE or PATH=drain");
    let SettingValue::Text(text) = value else { return Err(invalid()) };
    let split = text.rsplit_once('=').filter(|(_, option)| !option.contains('/'));
    let (path, option) = split.map_or((&**text, "0"), |(path, option)| (path, option.trim()));
    let size =
        || parse_value::<Size>(&SettingValue::Text(option.to_owned())).map_err(|_| invalid());
    let drains = option == "drain";
    let bytes_max = if drains { 0 } else { size()?.0 };
    Ok(serde_json::json!({"path": path.trim(), "bytes_max": bytes_max, "drains": drains}))
}

/// The name or the value of a `NAME=VALUE` entry in the list of `key`.
struct PairPart<'de> {
    key: &'de str,
    text: &'de str,
}

impl<'de> IntoDeserializer<'de, InvalidSetting> for PairPart<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> de::Deserializer<'de> for PairPart<'de> {
    type Error = InvalidSetting;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        visitor.visit_borrowed_str(self.text)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, InvalidSetting> {
        let value = SettingValue::Text(self.text.to_owned());
        visitor.visit_u64(KeyedValue { key: self.key, value: &value }.number()?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, InvalidSetting> {
        visitor.visit_enum(StrDeserializer::new(self.text))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

struct SectionAccess<'de> {
    entries: std::slice::Iter<'de, SettingEntry>,
    current: Option<&'de SettingEntry>,
}

impl<'de> MapAccess<'de> for SectionAccess<'de> {
    type Error = InvalidSetting;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, InvalidSetting> {
        self.current = self.entries.next();
        let Some(entry) = self.current else { return Ok(None) };
        seed.deserialize(StrDeserializer::<InvalidSetting>::new(&entry.key)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, InvalidSetting> {
        let Some(SettingEntry { key, value, .. }) = self.current.take() else {
            return Err(InvalidSetting::new("a key before its value"));
        };
        seed.deserialize(KeyedValue { key, value }).map_err(|error| error.in_section(key))
    }
}
