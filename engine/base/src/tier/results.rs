//! What a node and a tier agree on about action results.

use crate::digest::{Digest, HASH_BYTES};

/// The outputs that a client wants inside of a result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InlineOutputs {
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
    /// Files, by their paths.
    pub files: Vec<String>,
}

/// Asks for the confirmation. Other servers and earlier versions ignore it.
pub const EDGE_HEADER: &str = "ringforge-check-outputs";
/// How many microseconds ago an edge accepted the result that it writes. Unlike a time, that does
/// not depend on the two clocks agreeing.
pub const RESULT_AGE_HEADER: &str = "ringforge-result-age";

/// The value of [`RESULT_AGE_HEADER`] for a result that is sent now.
#[must_use]
pub fn result_age_micros(written_at: std::time::SystemTime) -> u64 {
    written_at.elapsed().unwrap_or_default().as_micros().try_into().unwrap_or(u64::MAX)
}

/// The key of a result in the store. Instances do not share results. The size of the action is not
/// part of the key: some clients name an action by its hash alone.
#[must_use]
pub fn result_key(instance: &str, action: Digest) -> [u8; HASH_BYTES] {
    // An instance name contains no NUL byte, which therefore ends it.
    let named = [instance.as_bytes(), &[0, action.function() as u8], action.hash()].concat();
    *Digest::of(&named).hash()
}
