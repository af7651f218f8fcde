//! Removes builds, each with all of its parts: those that are too old, and then the oldest of the
//! caller and instance that use most, so that one caller can't push out the builds of the others.

use crate::{
    now_ms,
    store::{BuildStore, Key, Part},
};
use base::clock::millis;
use std::{io, time::Duration};

/// Records all of whose calls were refused. Any client can send such calls, and they must not push
/// out other builds.
pub(crate) const REFUSED_BUILDS_MAX: usize = 20;
/// Builds that one round of maintenance removes for their size.
const REMOVALS_MAX: usize = 5000;

#[derive(Clone, Copy)]
pub(crate) struct Retention {
    pub age_max: Duration,
    pub bytes_max: u64,
}

impl Retention {
    pub(super) fn oldest_ms(&self) -> i64 {
        now_ms().saturating_sub_unsigned(millis(self.age_max))
    }
}

impl BuildStore {
    pub(super) fn apply_retention(&self) -> io::Result<()> {
        for part in self.index.excess_refusals(REFUSED_BUILDS_MAX)? {
            let _writing = self.lock_for_writing(part.key());
            self.remove_part(&part)?;
        }
        for key in self.index.unchanged_since(self.retention.oldest_ms())? {
            self.remove_build(key)?;
        }
        for _ in 0..REMOVALS_MAX {
            let Some(key) = self.index.excess_build(self.retention.bytes_max)? else { break };
            self.remove_build(key)?;
        }
        Ok(())
    }

    fn remove_build(&self, key: Key) -> io::Result<()> {
        let _writing = self.lock_for_writing(key);
        self.index.parts_of(key)?.iter().try_for_each(|part| self.remove_part(part))
    }

    /// A file that can't be removed must not stop retention. The next start imports it again.
    fn remove_part(&self, part: &Part) -> io::Result<()> {
        match part {
            Part::Events(_) => self.remove_events(part.key()),
            Part::Calls(record) => self.remove_record(record),
        }
    }
}
