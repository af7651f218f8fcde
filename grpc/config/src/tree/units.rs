//! The types of values in the settings, and how people write them.

use std::{fmt, marker::PhantomData, str::FromStr, time::Duration};

use bytesize::ByteSize;
use serde::de::{self, Deserialize, Deserializer, Error as _, Visitor};

use crate::tree::{SettingValue, error::InvalidSetting};

/// The highest CPU number in Linux's `cpu_set_t`.
pub(crate) const CPU_MAX: usize = 1023;

/// A number of bytes: `65536`, `64KiB`, `1.5GiB`, `1GB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub(crate) struct Size(pub(crate) u64);

/// A length of time: `500ms`, `10m`, `1h 30m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, derive_more::Display)]
#[display("{}", humantime::format_duration(*_0))]
pub(crate) struct Period(pub(crate) Duration);

/// A whole number, zero or more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Count(pub(crate) u64);

/// A whole number, or `auto`, which is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AutoCount(pub(crate) u64);

/// `true`, `false`, or `auto`, which is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AutoBool(pub(crate) Option<bool>);

/// A number from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Ratio(pub(crate) f64);

/// Which CPUs a part of the node runs on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CpuChoice {
    /// The node decides by what the machine has.
    Auto,
    /// These CPUs, sorted, each once, at least one.
    List(Vec<usize>),
}

/// The exact size, in the largest unit that needs no fraction.
impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
        match units.iter().find(|(_, bytes)| self.0 >= *bytes && self.0.is_multiple_of(*bytes)) {
            Some((unit, bytes)) => write!(f, "{}{unit}", self.0 / bytes),
            None => write!(f, "{} bytes", self.0),
        }
    }
}

/// A value that is written as text, or as a bare number.
pub(crate) trait ParseSetting: Sized {
    const EXPECTED: &'static str;
    fn from_text(text: &str) -> Option<Self>;
    fn from_number(number: u64) -> Option<Self>;
    fn from_fraction(_: f64) -> Option<Self> {
        None
    }
    fn from_bool(_: bool) -> Option<Self> {
        None
    }
}

impl ParseSetting for Size {
    const EXPECTED: &'static str = "a size: bytes, or a number with a unit, like 64MiB";

    fn from_text(text: &str) -> Option<Self> {
        ByteSize::from_str(text.trim()).ok().map(|size| Self(size.as_u64()))
    }

    fn from_number(number: u64) -> Option<Self> {
        Some(Self(number))
    }
}

impl ParseSetting for Period {
    const EXPECTED: &'static str = "a duration: a number with a unit, like 500ms, 30s or 10m";

    fn from_text(text: &str) -> Option<Self> {
        humantime::parse_duration(text.trim()).ok().map(Self)
    }

    fn from_number(number: u64) -> Option<Self> {
        // A number without a unit could be seconds or milliseconds; only zero is clear.
        (number == 0).then_some(Self(Duration::ZERO))
    }
}

impl ParseSetting for Count {
    const EXPECTED: &'static str = "a whole number";

    fn from_text(text: &str) -> Option<Self> {
        text.trim().parse().ok().map(Self)
    }

    fn from_number(number: u64) -> Option<Self> {
        Some(Self(number))
    }
}

impl ParseSetting for AutoCount {
    const EXPECTED: &'static str = "auto or a whole number";

    fn from_text(text: &str) -> Option<Self> {
        if text == "auto" { Some(Self(0)) } else { text.trim().parse().ok().map(Self) }
    }

    fn from_number(number: u64) -> Option<Self> {
        Some(Self(number))
    }
}

impl ParseSetting for AutoBool {
    const EXPECTED: &'static str = "auto, true or false";

    fn from_text(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        if text == "auto" { Some(Self(None)) } else { text.parse().ok().and_then(Self::from_bool) }
    }

    fn from_number(_: u64) -> Option<Self> {
        None
    }

    fn from_bool(value: bool) -> Option<Self> {
        Some(Self(Some(value)))
    }
}

impl ParseSetting for Ratio {
    const EXPECTED: &'static str = "a number from 0 to 1, like 0.01";

    fn from_text(text: &str) -> Option<Self> {
        let ratio: f64 = text.trim().parse().ok()?;
        (0.0..=1.0).contains(&ratio).then_some(Self(ratio))
    }

    fn from_number(number: u64) -> Option<Self> {
        (number <= 1).then_some(Self(number as f64))
    }

    fn from_fraction(number: f64) -> Option<Self> {
        (0.0..=1.0).contains(&number).then_some(Self(number))
    }
}

impl ParseSetting for CpuChoice {
    const EXPECTED: &'static str = "auto or a list of CPUs, like 0,2-3";

    fn from_text(text: &str) -> Option<Self> {
        if text == "auto" {
            return Some(Self::Auto);
        }
        let mut cpus = Vec::new();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: usize = first.trim().parse().ok()?;
            let last: usize = last.trim().parse().ok()?;
            if first > last || last > CPU_MAX {
                return None;
            }
            cpus.extend(first..=last);
        }
        cpus.sort_unstable();
        cpus.dedup();
        Some(Self::List(cpus))
    }

    fn from_number(number: u64) -> Option<Self> {
        let cpu = usize::try_from(number).ok().filter(|cpu| *cpu <= CPU_MAX)?;
        Some(Self::List(vec![cpu]))
    }
}

/// Reads a value that is written in one of these ways.
///
/// # Errors
/// What was expected.
pub(crate) fn parse_value<T: ParseSetting>(value: &SettingValue) -> Result<T, InvalidSetting> {
    let parsed = match value {
        SettingValue::Text(text) => T::from_text(text),
        SettingValue::Integer(number) => u64::try_from(*number).ok().and_then(T::from_number),
        SettingValue::Float(number) => T::from_fraction(*number),
        SettingValue::Bool(value) => T::from_bool(*value),
        _ => None,
    };
    parsed.ok_or_else(|| InvalidSetting::new(T::EXPECTED))
}

struct SettingVisitor<T>(PhantomData<T>);

impl<T: ParseSetting> Visitor<'_> for SettingVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(T::EXPECTED)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        T::from_text(text).ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), &self))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<T, E> {
        T::from_bool(value).ok_or_else(|| E::invalid_type(de::Unexpected::Bool(value), &self))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        T::from_number(number)
            .ok_or_else(|| E::invalid_value(de::Unexpected::Unsigned(number), &self))
    }
}

impl<'de> Deserialize<'de> for CpuChoice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SettingVisitor(PhantomData))
    }
}

impl<'de> Deserialize<'de> for AutoBool {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SettingVisitor(PhantomData))
    }
}

/// Reads a count or `auto`, which is 0.
pub(crate) fn auto_count<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<u64>,
{
    let AutoCount(count) = deserializer.deserialize_any(SettingVisitor(PhantomData))?;
    T::try_from(count).map_err(|_| D::Error::custom(AutoCount::EXPECTED))
}
