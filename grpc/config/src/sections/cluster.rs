//! Section `cluster`: the other nodes, and how they know each other.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use base::settings::{
    cluster::{COPIES_MAX, CopyMode, GOSSIP_KEYS_MAX, SEEDS_MAX},
    seeds::Seed,
};
use serde::Deserialize;

use crate::sections::{
    DAY, SECOND, SettingResult, check_periods, invalid_setting, optional_address,
};

/// Characters of a zone's name. Each node sends it to the others in every packet about itself.
const ZONE_CHARS_MAX: usize = 64;
/// Each pool is a series of metrics.
const POOLS_MAX: usize = 64;
/// With this factor, a dead node is noticed after more than a minute.
const TIMEOUT_SCALE_MAX: u32 = 20;
/// A secret of this many characters can't be guessed.
const SECRET_CHARS_MIN: usize = 16;

/// The cluster of this node.
#[derive(Clone, Deserialize, derive_more::Debug)]
#[serde(deny_unknown_fields)]
// Without keys and secret.
#[debug("ClusterSettings({listen:?})")]
pub struct ClusterSettings {
    /// The gossip address; `None` = no cluster.
    #[serde(deserialize_with = "optional_address")]
    pub listen: Option<SocketAddr>,
    /// The gossip address that other nodes use; `None` = `listen`.
    #[serde(deserialize_with = "optional_address")]
    pub advertise: Option<SocketAddr>,
    /// The gRPC address that other nodes use, HOST:PORT; empty = derived from the listeners.
    pub endpoint: String,
    /// Nodes to join, HOST:PORT.
    pub peers: Vec<String>,
    /// How often their names are resolved.
    pub resolve_every: Duration,
    /// Keys of gossip, base64; the first encrypts.
    pub keys: Vec<String>,
    /// The shared secret of all nodes; empty = none.
    pub secret: String,
    /// The certificate authority of nodes; `None` = that of clients.
    pub ca: Option<PathBuf>,
    /// What the node does besides accepting requests.
    pub role: ClusterRole,
    /// Whether queued actions are forwarded to other nodes.
    pub offload: bool,
    /// Pools whose actions wait for a node even if none was ever seen.
    pub pools: Vec<String>,
    /// How long an action waits while no node can take it.
    pub pool_wait: Duration,
    /// The instruction set of actions that name none; empty = x86-64 if any node has it.
    pub default_isa: String,
    /// Whether the caches of all nodes are one.
    pub share: bool,
    /// Nodes that keep each blob and result.
    pub copies: usize,
    /// Which copies a client waits for.
    pub write: CopyMode,
    /// What fails together with this node; empty = nothing is known.
    pub zone: String,
    /// Bandwidth for copies after nodes have joined or left.
    pub copy_bytes_per_second: u64,
    /// How long a storage node may be down before its partitions are reassigned.
    pub out_after: Duration,
    /// How long a starting node looks for peers before it serves alone.
    pub join_timeout: Duration,
    /// Whether the node stays ready after most storage nodes have vanished.
    pub ready_when_isolated: bool,
    /// The factor on all timeouts that detect failed nodes.
    pub timeout_scale: u32,
}

/// What a node does besides accepting requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterRole {
    Both,
    Storage,
    Executor,
    Frontend,
}

impl ClusterSettings {
    /// Whether the cluster's cache places replicas on this node.
    pub const fn holds_replicas(&self) -> bool {
        self.share && self.has_storage_role()
    }

    /// Whether the node would hold replicas with `cluster.share`.
    pub const fn has_storage_role(&self) -> bool {
        matches!(self.role, ClusterRole::Both | ClusterRole::Storage)
    }

    /// A warning, if the secret is the placeholder from the manual of 1.0.0.
    pub fn secret_warning(&self) -> Option<&'static str> {
        (self.secret == "put-the-output-of-openssl-rand-hex-32-here")
            .then_some("cluster.secret is a public example, so anyone can act as a node")
    }

    /// Replaces a zone of the form `file:PATH` by the content of that file.
    pub fn read_zone(&mut self) -> SettingResult<()> {
        let Some(path) = self.zone.strip_prefix("file:") else { return Ok(()) };
        let unreadable = |error| invalid_setting("zone", format!("a readable file ({error})"));
        let text = base::text_file::read_text_file(path.as_ref()).map_err(unreadable)?;
        self.zone = text.trim().to_owned();
        Ok(())
    }

    pub fn validate(&self) -> SettingResult<()> {
        let unreachable = |address: SocketAddr| address.ip().is_unspecified();
        if self.advertise.is_some_and(|address| unreachable(address) || address.port() == 0) {
            let expected = "an address and port that peers can reach";
            return Err(invalid_setting("advertise", expected));
        }
        let is_unspecified = self.endpoint.parse().is_ok_and(unreachable);
        let is_endpoint = self.endpoint.parse::<Seed>().is_ok() && !is_unspecified;
        if !self.endpoint.is_empty() && !is_endpoint {
            let expected = "the HOST:PORT at which peers can reach this node";
            return Err(invalid_setting("endpoint", expected));
        }
        let secret_chars = self.secret.chars().count();
        if secret_chars > 0 && secret_chars < SECRET_CHARS_MIN {
            let expected = format!("an empty value, or at least {SECRET_CHARS_MIN} characters");
            return Err(invalid_setting("secret", expected));
        }
        if self.peers.len() > SEEDS_MAX {
            return Err(invalid_setting("peers", format!("at most {SEEDS_MAX} entries")));
        }
        if !(1..=COPIES_MAX).contains(&self.copies) {
            return Err(invalid_setting("copies", format!("1 to {COPIES_MAX}")));
        }
        if !(1..=TIMEOUT_SCALE_MAX).contains(&self.timeout_scale) {
            return Err(invalid_setting("timeout_scale", format!("1 to {TIMEOUT_SCALE_MAX}")));
        }
        if self.zone.chars().count() > ZONE_CHARS_MAX {
            return Err(invalid_setting("zone", format!("at most {ZONE_CHARS_MAX} characters")));
        }
        let is_name = |pool: &String| !pool.is_empty() && !pool.contains(['=', '*']);
        if self.pools.len() > POOLS_MAX || !self.pools.iter().all(is_name) {
            return Err(invalid_setting(
                "pools",
                format!("at most {POOLS_MAX} names, such as gpu"),
            ));
        }
        check_periods(&[("pool_wait", self.pool_wait, SECOND..=DAY)])?;
        if self.keys.len() > GOSSIP_KEYS_MAX {
            return Err(invalid_setting("keys", format!("at most {GOSSIP_KEYS_MAX} entries")));
        }
        check_periods(&[
            ("resolve_every", self.resolve_every, SECOND..=DAY),
            ("out_after", self.out_after, Duration::ZERO..=DAY),
            ("join_timeout", self.join_timeout, Duration::ZERO..=DAY),
        ])
    }
}
