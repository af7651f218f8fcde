//! What cached trees count toward the limits of the input cache.

use sandbox::LayerMedium;

/// An amount for each limit.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Footprint {
    pub(super) entries: u64,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) disk_files: u64,
}

impl Footprint {
    /// The footprint of a tree with `entries` that takes `bytes` in `medium`.
    pub(super) fn new(medium: LayerMedium, entries: u64, bytes: u64) -> Self {
        match medium {
            LayerMedium::Memory => Self { entries, memory_bytes: bytes, ..Self::default() },
            LayerMedium::Disk => {
                Self { entries, memory_bytes: 0, disk_bytes: bytes, disk_files: entries }
            }
        }
    }

    pub(super) fn sum(all: impl Iterator<Item = Self>) -> Self {
        all.fold(Self::default(), |sum, one| sum.combine(one, u64::saturating_add))
    }

    pub(super) fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            entries: combine(self.entries, other.entries),
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
            disk_bytes: combine(self.disk_bytes, other.disk_bytes),
            disk_files: combine(self.disk_files, other.disk_files),
        }
    }

    /// The part whose limits apply to a tree in `medium`.
    pub(super) fn in_medium(self, medium: LayerMedium) -> Self {
        match medium {
            LayerMedium::Memory => Self { disk_bytes: 0, disk_files: 0, ..self },
            LayerMedium::Disk => Self { memory_bytes: 0, ..self },
        }
    }
}
