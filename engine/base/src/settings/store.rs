//! The section `store`.

use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The largest number of quotas.
pub const QUOTAS_MAX: usize = 63;

/// The settings of a store, as the settings file has them. Sizes in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreSettings {
    /// The first disk.
    pub directory: PathBuf,
    /// Further disks, and options for any disk. Can change while the store runs.
    pub disks: Vec<DiskSetting>,
    /// Bytes that one disk may hold; 0 = down to `free_bytes_min`. Can change while the store runs.
    pub bytes_max: u64,
    /// Bytes that stay free on each file system. Can change while the store runs.
    pub free_bytes_min: u64,
    /// A segment is sealed when the next record would make it larger than this.
    pub segment_bytes: u64,
    /// The largest blob that goes to a segment; larger ones get files of their own.
    pub small_blob_bytes_max: u64,
    /// The smallest upload that bypasses the page cache; 0 = none does.
    pub direct_write_bytes_min: u64,
    /// The largest blob that is accepted.
    pub blob_bytes_max: u64,
    /// How long a blob stays after a client was told that it is present, in whole seconds. If such
    /// blobs fill the store, it refuses writes. Can change while the store runs.
    pub lease: Duration,
    /// How long a blob stays if there is room: until then everything older is evicted first. Can
    /// change while the store runs.
    pub lease_goal: Duration,
    /// Blobs that nobody used for this long are evicted even if there is room; zero = never.
    pub unused_max: Duration,
    /// Bytes that an instance may use for blobs that no other instance uses, by instance name.
    pub bytes_max_by_instance: Vec<(String, u64)>,
    /// When an upload is acknowledged.
    pub durability: Durability,
    /// Bytes a second that are read again from each disk to find damage; 0 = none. Can change while
    /// the store runs.
    pub scrub_bytes_per_second: u64,
    /// Bytes a second of unused blobs that are compressed on each disk; 0 = none.
    pub compress_bytes_per_second: u64,
}

/// One entry of `store.disks`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DiskSetting {
    /// Its directory.
    pub path: PathBuf,
    /// Bytes that it may hold; 0 = [`StoreSettings::bytes_max`].
    pub bytes_max: u64,
    /// Whether its content is to move to the other disks.
    pub drains: bool,
}

/// When an upload is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// When it is written. A power failure may lose the uploads of the last second, a killed
    /// process none.
    Epoch,
    /// When it would survive a power failure.
    Sync,
}

/// The process that starts sandboxes has another working directory.
pub fn absolute_path(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

impl StoreSettings {
    /// All disks with absolute paths, the first of which is `directory`.
    #[must_use]
    pub fn all_disks(&self) -> Vec<DiskSetting> {
        let path = absolute_path(&self.directory);
        let mut all = vec![DiskSetting { path, bytes_max: 0, drains: false }];
        for disk in &self.disks {
            let disk = DiskSetting { path: absolute_path(&disk.path), ..*disk };
            match all.iter_mut().find(|other| other.path == disk.path) {
                Some(same) => *same = disk,
                None => all.push(disk),
            }
        }
        all
    }
}

/// The disks that one store can have.
pub const DISKS_MAX: usize = 24;
/// The longest path of a disk. The manifest has room for all of them.
pub const DISK_PATH_BYTES_MAX: usize = 200;
