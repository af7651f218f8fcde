//! How long the store retains unused blobs, as measured at its last eviction. If that is less than
//! `store.lease_goal`, the store is too small for its builds. The node saves it in a file, so that
//! `ringforge doctor` can report it.

use crate::shard::{SpaceUsage, StoreLayout};
use base::text::{format_duration, format_size};
use std::{fs, io, time::Duration};

/// What the last eviction for lack of space has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The time from a blob's last use to its eviction.
    pub time: Duration,
    /// Disk space that blobs and results used.
    pub bytes: u64,
}

impl Retention {
    /// The retention of a running store; `None` if it evicted nothing yet.
    #[must_use]
    pub fn of(usage: &SpaceUsage) -> Option<Self> {
        let seconds = usage.retention_seconds()?;
        Some(Self { time: Duration::from_secs(u64::from(seconds)), bytes: usage.bytes() })
    }

    /// The size with which blobs would stay for `wanted`, if builds write as much as they do now.
    #[must_use]
    pub fn bytes_for(&self, wanted: Duration) -> u64 {
        let bytes = u128::from(self.bytes) * u128::from(wanted.as_secs());
        u64::try_from(bytes / u128::from(self.time.as_secs().max(1))).unwrap_or(u64::MAX)
    }

    /// What the last node in this store has kept.
    #[must_use]
    pub fn load(layout: &StoreLayout) -> Option<Self> {
        let text = fs::read_to_string(layout.retention_path()).ok()?;
        let (seconds, bytes) = text.trim_end().split_once(' ')?;
        let time = Duration::from_secs(seconds.parse().ok()?);
        Some(Self { time, bytes: bytes.parse().ok()? })
    }

    pub(crate) fn save(&self, layout: &StoreLayout) -> io::Result<()> {
        fs::write(layout.retention_path(), format!("{} {}\n", self.time.as_secs(), self.bytes))
    }
}

/// Says that unused blobs stay for less than `goal`, and what size the store needs.
pub fn retention_problem(retention: &Retention, goal: Duration) -> String {
    format!(
        "unused blobs are retained for {}, less than store.lease_goal ({}), which needs about {}",
        format_duration(retention.time),
        format_duration(goal),
        format_size(retention.bytes_for(goal)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_store_of_a_third_of_the_size_keeps_blobs_for_a_third_of_the_time() {
        let retention = Retention { time: HOUR, bytes: 1 << 40 };
        assert_eq!(retention.bytes_for(HOUR * 3), 3 << 40);
        let none = Retention { time: Duration::ZERO, bytes: u64::MAX };
        assert_eq!(none.bytes_for(HOUR), u64::MAX);
    }

    #[test]
    fn it_is_loaded_as_it_was_saved() {
        let directory = tempfile::tempdir().unwrap();
        let layout = StoreLayout::new(directory.path());
        assert_eq!(Retention::load(&layout), None);
        let retention = Retention { time: HOUR, bytes: 1 << 40 };
        retention.save(&layout).unwrap();
        assert_eq!(Retention::load(&layout), Some(retention));
        for damaged in ["", "3600", "3600 x\n", "-1 5\n"] {
            fs::write(layout.retention_path(), damaged).unwrap();
            assert_eq!(Retention::load(&layout), None, "{damaged:?}");
        }
    }

    #[test]
    fn a_store_that_is_too_small_is_told_its_size() {
        let retention = Retention { time: Duration::from_secs(2400), bytes: 100 << 30 };
        assert_eq!(
            retention_problem(&retention, Duration::from_secs(10_800)),
            "unused blobs are retained for 40 min 0 s, less than store.lease_goal (3 h 0 min), \
             which needs about 450.0 GiB"
        );
    }
}
