//! Section `store`: the rules of the engine's [`StoreSettings`]. Sections `cpus` and `limits`: the
//! data cores that serve a store.

use std::time::Duration;

use base::settings::store::{DISK_PATH_BYTES_MAX, DISKS_MAX, QUOTAS_MAX, StoreSettings};
use serde::Deserialize;

use crate::{
    sections::{
        DAY, GIB, KIB, MIB, MILLION, SECOND, SettingResult, TIB, check_counts, check_periods,
        check_sizes, invalid_setting,
    },
    tree::units::{CpuChoice, Size},
};

/// With fewer segments a store could not free one while it fills the next.
const SEGMENTS_MIN: u64 = 4;
/// Shards of one store; also the most data CPUs.
const SHARDS_MAX: usize = 64;

pub(crate) fn validate_store(settings: &StoreSettings) -> SettingResult<()> {
    let directory = settings.directory.as_os_str().as_encoded_bytes();
    if directory.is_empty() || directory.contains(&0) {
        return Err(invalid_setting("directory", "the path of a directory"));
    }
    let (segment, small) = (settings.segment_bytes, settings.small_blob_bytes_max);
    check_sizes(&[
        ("segment_bytes", segment, MIB..=GIB),
        ("small_blob_bytes_max", small, 0..=32 * MIB),
    ])?;
    if small > segment / 4 {
        let quarter = Size(segment / 4);
        let expected = format!("at most {quarter}, a quarter of store.segment_bytes");
        return Err(
            invalid_setting("small_blob_bytes_max", expected).conflicts_with("store.segment_bytes")
        );
    }
    let least = segment * SEGMENTS_MIN;
    if settings.bytes_max != 0 && settings.bytes_max < least {
        let expected = format!("0, or at least {SEGMENTS_MIN} segments, {}", Size(least));
        return Err(invalid_setting("bytes_max", expected).conflicts_with("store.segment_bytes"));
    }
    validate_disks(settings, least)?;
    check_sizes(&[("blob_bytes_max", settings.blob_bytes_max, MIB..=16 * TIB)])?;
    if settings.blob_bytes_max < small {
        let small = Size(small);
        let expected = format!("at least store.small_blob_bytes_max, which is {small}");
        return Err(invalid_setting("blob_bytes_max", expected)
            .conflicts_with("store.small_blob_bytes_max"));
    }
    check_periods(&[
        ("lease", settings.lease, Duration::ZERO..=DAY),
        ("lease_goal", settings.lease_goal, Duration::ZERO..=DAY * 30),
        ("unused_max", settings.unused_max, Duration::ZERO..=DAY * 3650),
    ])?;
    let quotas = &settings.bytes_max_by_instance;
    if quotas.len() > QUOTAS_MAX {
        let expected = format!("at most {} instances", QUOTAS_MAX);
        return Err(invalid_setting("bytes_max_by_instance", expected));
    }
    for (_, bytes) in quotas {
        check_sizes(&[("bytes_max_by_instance", *bytes, MIB..=u64::MAX)])?;
    }
    check_sizes(&[
        ("scrub_bytes_per_second", settings.scrub_bytes_per_second, 0..=TIB),
        ("compress_bytes_per_second", settings.compress_bytes_per_second, 0..=TIB),
    ])
}

fn validate_disks(settings: &StoreSettings, bytes_min: u64) -> SettingResult<()> {
    let (listed, all) = (&settings.disks, settings.all_disks());
    let refuse = |expected: String| Err(invalid_setting("disks", expected));
    if listed.is_empty() {
        return Ok(());
    }
    if all.len() > DISKS_MAX {
        return refuse(format!("at most {DISKS_MAX} disks, with store.directory"));
    }
    if all.iter().all(|disk| disk.drains) {
        return refuse("at least one disk that is not drained".to_owned());
    }
    for (at, disk) in listed.iter().enumerate() {
        if disk.path.as_os_str().is_empty() || disk.path.as_os_str().as_encoded_bytes().contains(&0)
        {
            return refuse("paths of directories".to_owned());
        }
        if listed[..at].iter().any(|other| other.path == disk.path) {
            return refuse(format!("{} only once", disk.path.display()));
        }
        if (1..bytes_min).contains(&disk.bytes_max) {
            return refuse(format!(
                "sizes of at least {SEGMENTS_MIN} segments, {}",
                Size(bytes_min)
            ));
        }
    }
    for disk in &all {
        if disk.path.to_str().is_none_or(|path| path.len() > DISK_PATH_BYTES_MAX) {
            return refuse(format!("absolute paths of at most {DISK_PATH_BYTES_MAX} bytes"));
        }
        if let Some(outer) =
            all.iter().find(|it| it.path != disk.path && disk.path.starts_with(&it.path))
        {
            let [inner, outer] = [disk, outer].map(|disk| disk.path.display());
            return refuse(format!("separate directories, but {inner} is inside {outer}"));
        }
    }
    Ok(())
}

/// Which CPU does what.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuSettings {
    /// CPUs of the data cores.
    pub data: CpuChoice,
    /// CPUs of the control core.
    pub control: CpuChoice,
    /// CPUs on which actions run.
    pub actions: CpuChoice,
    /// Shards of the store; 0 = one for each data CPU.
    pub shards: usize,
}

impl CpuSettings {
    pub fn validate(&self) -> SettingResult<()> {
        if let CpuChoice::List(cpus) = &self.data
            && cpus.len() > SHARDS_MAX
        {
            let expected = format!("at most {SHARDS_MAX} CPUs, the shard limit");
            return Err(invalid_setting("data", expected));
        }
        check_counts(&[("shards", self.shards as u64, 0..=SHARDS_MAX as u64)])
    }
}

/// Limits inside the node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitSettings {
    /// Memory of the node, without its actions; 0 = that of its cgroup or the machine.
    pub memory_bytes_max: u64,
    /// Requests in the queue of one data core.
    pub inbox_len_max: usize,
    /// Requests in progress on one data core.
    pub in_flight_max: usize,
    /// Open uploads of one data core.
    pub uploads_max: usize,
    /// An upload that receives no byte for this long is dropped.
    pub upload_idle: Duration,
    /// Bytes of all directories of one tree.
    pub tree_bytes_max: u64,
    /// Directories of one tree.
    pub tree_directories_max: usize,
}

impl LimitSettings {
    pub fn validate(&self) -> SettingResult<()> {
        check_counts(&[
            ("inbox_len_max", self.inbox_len_max as u64, 1..=MILLION),
            ("in_flight_max", self.in_flight_max as u64, 1..=100_000),
            ("uploads_max", self.uploads_max as u64, 1..=MILLION),
            ("tree_directories_max", self.tree_directories_max as u64, 1..=100 * MILLION),
        ])?;
        if self.memory_bytes_max > 0 {
            check_sizes(&[("memory_bytes_max", self.memory_bytes_max, 64 * MIB..=1024 * TIB)])?;
        }
        check_periods(&[("upload_idle", self.upload_idle, SECOND..=DAY)])?;
        check_sizes(&[("tree_bytes_max", self.tree_bytes_max, 64 * KIB..=16 * GIB)])
    }
}
