//! Hints let eviction and the scrub continue after a restart: when each entry was last used,
//! whether it was reused, whose quota pays for it, and how far the scrub is.
//!
//! Without a hint, recovery estimates the last use from the time of a file. Hints never decide
//! what the store has, so a damaged or missing file does no harm.

pub(crate) mod format;
pub(crate) mod load;
pub(crate) mod save;
#[cfg(test)]
mod tests;
