//! The values of the section `backing`.

/// When a write to this node is also written to the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteMode {
    /// Before the client gets its response.
    Sync,
    /// Later, from the backlog on this node's disk.
    Async,
    /// Never.
    LocalOnly,
}
