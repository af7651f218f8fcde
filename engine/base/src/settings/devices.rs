//! The setting `sandbox.devices`: the devices that belong to platform properties.

use crate::settings::platform_names::has_own_meaning;
use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

/// Platform properties that stand for devices.
pub const PROPERTIES_MAX: usize = 8;
/// Characters of an entry that an error message repeats.
const SHOWN_CHARS_MAX: usize = 200;

/// The entries of `sandbox.devices`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceSettings(pub Vec<DeviceEntry>);

impl DeviceSettings {
    /// Parses entries of the forms `NAME=DEVICE` and `NAME+=DEVICE`.
    ///
    /// # Errors
    /// What was expected, and the entry that was found instead.
    pub fn new(entries: &[String]) -> Result<Self, String> {
        let entries = entries.iter().map(|entry| DeviceEntry::parse(entry));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        let names: BTreeSet<&str> = entries.iter().map(|entry| &*entry.property).collect();
        if names.len() > PROPERTIES_MAX {
            return Err(format!("at most {PROPERTIES_MAX} names"));
        }
        Ok(Self(entries))
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// One device, or a pattern for several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceEntry {
    /// The platform property that requests it.
    pub property: String,
    /// Whether any number of actions may use the device at once.
    pub is_shared: bool,
    /// Below /dev. The last name may be a pattern, as for a shell.
    pub path: PathBuf,
}

impl DeviceEntry {
    fn parse(entry: &str) -> Result<Self, String> {
        let malformed = || {
            let shown: String = entry.chars().take(SHOWN_CHARS_MAX).collect();
            format!("NAME=/dev/DEVICE or NAME+=/dev/DEVICE entries, not `{shown}`")
        };
        let (name, path) = entry.split_once('=').ok_or_else(malformed)?;
        let shared_name = name.trim().strip_suffix('+');
        let (name, path) = (shared_name.unwrap_or(name).trim(), Path::new(path.trim()));
        let is_plain = |inside: &Path| {
            inside.file_name().is_some()
                && inside.components().all(|part| matches!(part, Component::Normal(_)))
        };
        let is_name = !name.is_empty() && !name.contains(['<', '>']);
        if !is_name || !path.strip_prefix("/dev").is_ok_and(is_plain) {
            return Err(malformed());
        }
        if has_own_meaning(name) {
            return Err(format!("property names that are not reserved, not `{name}`"));
        }
        let is_shared = shared_name.is_some();
        Ok(Self { property: name.to_owned(), is_shared, path: path.to_owned() })
    }
}
