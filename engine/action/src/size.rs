//! The size of an action, and the keys under which it is recorded. Those are stored on disk and
//! compared between nodes, so they must not depend on the process that computes them.

use crate::PreparedAction;
use base::digest::Digest;
use proto::reapi::Platform;
use std::time::Duration;

/// The variable in which Bazel gives a test its declared size.
const TEST_SIZE_VARIABLE: &str = "TEST_SIZE";

/// Hashes that identify similar actions, from the most to the least specific; 0 = none.
///
/// | Index | Made of | Survives |
/// |---|---|---|
/// | 0 | command digest, instance, platform | changed inputs |
/// | 1 | platform, first output path | changed arguments |
/// | 2 | mnemonic, size of a test | a new target |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SizeKeys(pub [u64; 3]);

impl PreparedAction {
    /// Whether Bazel only converts a test's log with it. That has the mnemonic of the test, takes
    /// milliseconds, and precedes the test's verdict.
    pub fn is_test_report(&self) -> bool {
        self.arguments.first().is_some_and(|program| program.ends_with("/generate-xml.sh"))
    }

    /// The keys of this action's size. Call it after [`PreparedAction::set_requester`].
    #[must_use]
    pub fn size_keys(&self) -> SizeKeys {
        let platform = &self.platform_hash.to_le_bytes();
        let command = hash_parts([
            b"command",
            &self.command_digest.hash()[..],
            self.instance.as_bytes(),
            platform,
        ]);
        let output = self.outputs.paths.first();
        let output =
            output.map_or(0, |first| hash_parts([b"output", first.location.as_bytes(), platform]));
        let test_size = self.environment.iter().find(|(name, _)| name == TEST_SIZE_VARIABLE);
        let kind = match (&*self.requester.mnemonic, test_size.map_or("", |(_, size)| size)) {
            _ if self.is_test_report() => hash_parts([&b"test report"[..]]),
            ("", "") => 0,
            (mnemonic, size) => hash_parts([&b"kind"[..], mnemonic.as_bytes(), size.as_bytes()]),
        };
        SizeKeys([command, output, kind])
    }
}

/// A hash of all properties of a platform.
pub fn hash_platform(platform: &Platform) -> u64 {
    let properties = platform.properties.iter();
    hash_parts(properties.flat_map(|one| [one.name.as_bytes(), one.value.as_bytes()]))
}

/// A hash of an action's salt; 0 without one.
pub(crate) fn hash_salt(salt: &[u8]) -> u64 {
    if salt.is_empty() { 0 } else { hash_parts([salt]) }
}

/// A hash that is the same in every process, and never 0.
pub fn hash_parts<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut joined = Vec::with_capacity(128);
    for part in parts {
        joined.extend_from_slice(&(part.len() as u64).to_le_bytes());
        joined.extend_from_slice(part);
    }
    Digest::of(&joined).hash_prefix().max(1)
}

/// What an action used, or is expected to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActionSize {
    /// Peak memory, without the page cache.
    pub memory_bytes: u64,
    /// Thousandths of a CPU. A measurement has the average over the run. An estimate has only what
    /// the action needs beyond the one CPU that its slot stands for.
    pub cpu_millis: u64,
    /// The run time of the command; zero if it is unknown.
    pub duration: Duration,
}
