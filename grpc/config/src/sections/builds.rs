//! Section `builds`: what the node records about builds.

use std::time::Duration;

use serde::Deserialize;

use crate::sections::{DAY, SECOND, SettingResult, check_counts, check_periods};

/// The retention of builds, and analyses of actions.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildSettings {
    /// How long a build is kept.
    pub retention: Duration,
    /// Disk space for builds; 0 = a share of the store's.
    pub bytes_max: u64,
    /// Percentage of targets that are watched for unused inputs.
    pub input_sample_percent: u64,
    /// The share of executions that are run again on an idle slot.
    pub rerun_percent: u64,
    /// Further variables whose values may be shown.
    pub shown_variables: Vec<String>,
}

impl BuildSettings {
    pub fn validate(&self) -> SettingResult<()> {
        check_counts(&[("input_sample_percent", self.input_sample_percent, 0..=100)])?;
        check_counts(&[("rerun_percent", self.rerun_percent, 0..=100)])?;
        check_periods(&[("retention", self.retention, SECOND..=DAY.saturating_mul(3650))])
    }

    /// The disk space for builds, beside a store with this `store.bytes_max`.
    pub fn disk_bytes_max(&self, store_bytes_max: u64) -> u64 {
        match (self.bytes_max, store_bytes_max) {
            (0, 0) => 2 << 30,
            (0, store) => store / 50 + (256 << 20),
            (bytes, _) => bytes,
        }
    }
}
