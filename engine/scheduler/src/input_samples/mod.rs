//! The samples of the inputs that actions open. The executor adds them, and queries read them.

pub(crate) mod report;
pub(crate) mod table;

use action::size::hash_parts;

/// Opened paths of a target, at four bytes each.
pub const OPENED_MAX: usize = 32 << 10;
/// Unopened inputs of a target.
pub const UNOPENED_MAX: usize = 500;
/// An action that has not run for this long may no longer exist.
pub const RUN_AGE_MAX_MILLIS: i64 = 14 * 24 * 3600 * 1000;

/// An input with a certain content: the hashes of its path and of that content.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct InputVersion(pub u64);

impl InputVersion {
    pub fn new(path: &str, content: [&[u8]; 2]) -> Self {
        Self(u64::from(hash_path(path)) << 32 | hash_parts(content) >> 32)
    }

    pub const fn path_hash(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// What it adds to a fingerprint.
    pub fn summand(self) -> u64 {
        hash_parts([&self.0.to_le_bytes()[..]])
    }
}

pub fn hash_path(path: &str) -> u32 {
    (hash_parts([path.as_bytes()]) >> 32) as u32
}
