//! Warnings about other nodes. Each is logged once a minute at most, because others can cause them
//! a thousand times a second.

use base::log_limiter::LogLimiters;
use std::{net::SocketAddr, sync::Arc, time::Instant};

/// Warnings remembered. While there are that many, no other warning is logged.
const WARNINGS_REMEMBERED_MAX: usize = 64;

/// A warning, and the node that caused it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClusterWarning {
    /// A node has another wire version, or none.
    IncompatibleNode { id: Arc<str>, address: SocketAddr, wire: Option<u32> },
    /// A node would be one too many.
    ClusterFull { id: Arc<str>, address: SocketAddr },
    /// Two processes have the same name.
    NameConflict { id: Arc<str>, known: SocketAddr, other: SocketAddr },
    /// A sender whose gossip no key opens.
    UnreadableGossip { from: SocketAddr, why: String },
    /// This node knows no other node, and a seed does not answer.
    SeedUnreachable { seed: String, why: String },
}

/// The warnings of the last minute.
#[derive(Debug)]
pub(crate) struct WarningLimiter {
    limiters: LogLimiters<ClusterWarning>,
    first_warning: Option<Instant>,
}

impl Default for WarningLimiter {
    fn default() -> Self {
        Self { limiters: LogLimiters::new(WARNINGS_REMEMBERED_MAX), first_warning: None }
    }
}

impl WarningLimiter {
    /// Logs a warning, if it is due.
    pub(crate) fn log_warning(
        &mut self,
        warning: &ClusterWarning,
        now: Instant,
        own: &str,
        wire: u32,
    ) {
        let elapsed = now.saturating_duration_since(*self.first_warning.get_or_insert(now));
        if !self.limiters.admit(warning, elapsed) {
            return;
        }
        match warning {
            ClusterWarning::IncompatibleNode { id, address, wire: Some(theirs) } => tracing::warn!(
                node = %id, %address, theirs, ours = wire,
                "refused a node: its wire version is incompatible"
            ),
            ClusterWarning::IncompatibleNode { id, address, wire: None } => tracing::warn!(
                node = %id, %address,
                "refused a node: it sent no wire version, so it is not a ringforge node"
            ),
            ClusterWarning::ClusterFull { id, address } => {
                tracing::warn!(node = %id, %address, "refused a node: the cluster is full");
            }
            ClusterWarning::NameConflict { id, known, other } if &**id == own => tracing::warn!(
                node = %id, here = %known, there = %other,
                "another address uses this node's name: either peers still remember this node's \
                 previous address, or two nodes have the same name"
            ),
            ClusterWarning::NameConflict { id, known, other } => tracing::warn!(
                node = %id, %known, %other,
                "refused a node: another live node has the same name"
            ),
            ClusterWarning::UnreadableGossip { from, why } => {
                tracing::warn!(%from, why, "ignored gossip that no configured key decrypts");
            }
            ClusterWarning::SeedUnreachable { seed, why } => tracing::warn!(
                seed,
                why,
                "this node has no peers, and a seed does not respond: check that it is running and \
                 has the same keys"
            ),
        }
    }
}
