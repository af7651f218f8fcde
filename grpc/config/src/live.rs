//! The settings that take effect without a restart, and the differences between two configurations.
//! The crate `node` applies them.

use crate::{
    NodeSettings,
    tree::{
        SettingEntry, SettingOrigin,
        error::{SettingsError, display_value},
    },
    value_kinds::{ValueKind, setting_kinds},
};

/// The settings that a reload applies; all others need a restart.
pub(crate) const LIVE_SETTINGS: [&str; 21] = [
    "server.connections_max",
    "server.batch_bytes_max",
    "server.find_missing_digests_max",
    "server.instances",
    "server.grace",
    "auth.grants",
    "auth.callers_max",
    "auth.connections_max",
    "auth.requests_max",
    "auth.bytes_per_second",
    "auth.queued_max",
    "store.disks",
    "store.bytes_max",
    "store.free_bytes_min",
    "store.lease",
    "store.lease_goal",
    "store.scrub_bytes_per_second",
    "cluster.peers",
    "cluster.pools",
    "cluster.copy_bytes_per_second",
    "log.level",
];

/// A setting with different values in two configurations.
#[derive(Debug, derive_more::Display)]
// `key: one -> other  # origin of the other`.
#[display("{key}: {} -> {}  # {origin}", values.0, values.1)]
pub struct SettingDifference {
    /// The key with its section.
    pub key: String,
    /// Both values; secrets are hidden.
    values: (String, String),
    /// Where the second value comes from.
    origin: SettingOrigin,
    /// Whether it takes effect without a restart.
    pub is_live: bool,
}

impl SettingsError {
    /// Whether it is a wrong value of a live setting.
    pub fn is_of_live_setting(&self) -> bool {
        matches!(self, Self::BadValue { key, .. } if LIVE_SETTINGS.contains(&key.as_str()))
    }
}

impl NodeSettings {
    /// Whether a node with these settings can change this one. Outside of a cluster, the pools
    /// decide whether it has a queue.
    fn is_live(&self, key: &str) -> bool {
        LIVE_SETTINGS.contains(&key) && (key != "cluster.pools" || self.cluster.listen.is_some())
    }

    /// The settings with different values in `other`, in the order of `config.yaml`. 64MiB and
    /// 65536KiB are equal.
    pub fn differences(&self, other: &Self) -> Vec<SettingDifference> {
        // Without kinds the values are compared as text.
        let kinds = setting_kinds(&self.tree).unwrap_or(ValueKind::Any);
        let mut differences = Vec::new();
        for section in self.tree.entries() {
            for entry in section.value.entries() {
                let key = format!("{}.{}", section.key, entry.key);
                let Some(other) = other.tree.entry(&key) else { continue };
                let kind = kinds.get(&key).unwrap_or(&ValueKind::Any);
                if kind.normalize(&entry.value) != kind.normalize(&other.value) {
                    let values =
                        (display_value(&key, &entry.value), display_value(&key, &other.value));
                    differences.push(SettingDifference {
                        is_live: self.is_live(&key),
                        key,
                        values,
                        origin: other.origin.clone(),
                    });
                }
            }
        }
        differences
    }

    /// This configuration with the live settings of `other`, as a reload applies them.
    ///
    /// # Errors
    /// A rule between a live setting and one that needs a restart is broken.
    pub fn with_live_settings_of(&self, other: &Self) -> Result<Self, SettingsError> {
        let mut tree = self.tree.clone();
        for key in LIVE_SETTINGS.into_iter().filter(|key| self.is_live(key)) {
            if let (Some(entry), Some(new)) = (tree.entry_mut(key), other.tree.entry(key)) {
                *entry = SettingEntry::clone(new);
            }
        }
        Self::from_tree(tree)
    }

    /// Whether anything but the defaults names the store's directory.
    pub(crate) fn has_store_directory(&self) -> bool {
        let directory = self.tree.entry("store.directory");
        directory.is_some_and(|entry| entry.origin != SettingOrigin::Default)
    }

    /// The number of settings that are not defaults.
    pub fn count_non_defaults(&self) -> usize {
        self.non_defaults().count()
    }

    /// The value of a setting in YAML, by SECTION.KEY. A secret is not hidden.
    pub fn yaml_value(&self, name: &str) -> Option<String> {
        let (section, key) = name.split_once('.')?;
        let section = self.tree.entries().iter().find(|entry| entry.key == section)?;
        Some(section.value.entries().iter().find(|entry| entry.key == key)?.value.to_string())
    }

    /// Their keys, and their values in YAML. Secrets are not hidden.
    pub fn non_defaults(&self) -> impl Iterator<Item = (String, String)> {
        self.tree.entries().iter().flat_map(|section| {
            let entries = section.value.entries().iter();
            let set = entries.filter(|entry| entry.origin != SettingOrigin::Default);
            set.map(|entry| (format!("{}.{}", section.key, entry.key), entry.value.to_string()))
        })
    }
}
