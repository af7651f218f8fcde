//! The values of the section `cluster`.

/// The largest replication factor.
pub const COPIES_MAX: usize = 8;

/// Which replicas a write waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyMode {
    /// One replica. The others follow.
    Async,
    /// All replicas, or the next nodes in place of those that are down.
    Sync,
}

/// Keys at the same time: the current one, the previous one, and some for a slow rollout.
pub const GOSSIP_KEYS_MAX: usize = 8;
/// Seeds of one node.
pub const SEEDS_MAX: usize = 64;
/// Bytes of a node's name, which is the prefix of every operation name.
pub const NODE_ID_BYTES_MAX: usize = 128;
