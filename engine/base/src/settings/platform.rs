//! The setting `execution.platform`: the platform properties that a node declares.

use crate::settings::platform_names::{IMAGE_PROPERTY, POOL_PROPERTIES, has_own_meaning};
use std::collections::{BTreeMap, BTreeSet};

/// Entries that the settings may declare.
pub const ENTRIES_MAX: usize = 100;
/// Bytes of one entry.
pub const ENTRY_BYTES_MAX: usize = 200;

/// The values of one property that an action may ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedValues {
    /// Any value.
    pub any: bool,
    /// Whole numbers up to this one.
    pub max: Option<u64>,
    /// Exactly these.
    pub exact: BTreeSet<String>,
}

impl AllowedValues {
    /// Whether it is one of them.
    pub fn allow(&self, value: &str) -> bool {
        let is_within = |max| value.parse::<u64>().is_ok_and(|number| number <= max);
        self.any || self.exact.contains(value) || self.max.is_some_and(is_within)
    }

    /// The entries that declare them for the property `name`.
    pub fn entries(&self, name: &str) -> impl Iterator<Item = String> {
        let max = self.max.map(|max| format!("{name}<={max}"));
        let any = self.any.then(|| format!("{name}=*"));
        let exact = self.exact.iter().map(move |value| format!("{name}={value}"));
        max.into_iter().chain(any).chain(exact)
    }
}

/// The allowed values of each property.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredProperties(pub BTreeMap<String, AllowedValues>);

impl DeclaredProperties {
    /// Parses entries of the forms `NAME=VALUE`, `NAME<=NUMBER` and `NAME=*`.
    ///
    /// # Errors
    /// What was expected, and the entry that was found instead.
    pub fn new(entries: &[String]) -> Result<Self, String> {
        if entries.len() > ENTRIES_MAX {
            return Err(format!("at most {ENTRIES_MAX} entries"));
        }
        Self::parse(entries)
    }

    /// As [`Self::new`], for any number of entries.
    pub fn parse(entries: &[String]) -> Result<Self, String> {
        let mut properties = BTreeMap::<String, AllowedValues>::new();
        for entry in entries {
            let malformed = || {
                let shown: String = entry.chars().take(ENTRY_BYTES_MAX).collect();
                format!("NAME=VALUE, NAME<=NUMBER or NAME=* entries, not `{shown}`")
            };
            let (name, value) = entry.split_once('=').ok_or_else(malformed)?;
            let (name, value) = (name.trim(), value.trim());
            let numeric_name = name.strip_suffix('<').map(str::trim);
            let name = numeric_name.unwrap_or(name);
            let is_name = !name.is_empty() && !name.contains(['<', '>']);
            if !is_name || entry.len() > ENTRY_BYTES_MAX || entry.contains(char::is_control) {
                return Err(malformed());
            }
            if has_own_meaning(name) {
                let instead = match name {
                    IMAGE_PROPERTY => " (sandbox.images takes IMAGE=toolchain)",
                    _ => "",
                };
                let expected = "property names that are not reserved";
                return Err(format!("{expected}, not `{name}`{instead}"));
            }
            let values = properties.entry(name.to_owned()).or_default();
            match (numeric_name, value) {
                (Some(_), number) => {
                    let number = number.parse().map_err(|_| malformed())?;
                    values.max = values.max.max(Some(number));
                }
                (None, "*") => values.any = true,
                (None, value) => _ = values.exact.insert(value.to_owned()),
            }
        }
        Ok(Self(properties))
    }

    /// Whether one of them names a pool.
    #[must_use]
    pub fn declares_pool(&self) -> bool {
        POOL_PROPERTIES.into_iter().any(|name| self.0.contains_key(name))
    }
}
