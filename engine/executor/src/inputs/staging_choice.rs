//! Chooses how an action gets its inputs, before it starts.

use action::PreparedAction;
use foldhash::HashMap;
use parking_lot::Mutex;
use sandbox::OverlaySupport;
use std::{sync::LazyLock, time::Duration};

/// Commands that are remembered. Forgetting one only costs another rerun.
const COMMANDS_MAX: usize = 8192;
/// After this time a command gets an overlay again: it may no longer change its inputs.
const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);

/// Whether Landlock keeps actions from abstract sockets outside their sandbox, as from Linux 6.12.
static HAS_SOCKET_SCOPES: LazyLock<bool> =
    LazyLock::new(|| sandbox::landlock_enforced() >= Some(6));

/// How the actions of a node can share staged inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputSharing {
    /// By overlays, and by pooled copies for the actions that can't have one.
    Overlays(OverlaySupport),
    /// By pooled copies.
    Pool {
        /// Whether all slots have the same user, so that no copy has to change its owner.
        has_one_user: bool,
    },
    /// Each action gets new copies.
    Off,
}

impl InputSharing {
    /// Whether the node can observe which inputs a run uses.
    #[must_use]
    pub const fn can_observe(self) -> bool {
        matches!(self, Self::Overlays(OverlaySupport { reveals_lookups: true, .. }))
    }
}

/// The most that an action may share. If the node can't provide that, it gets the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Staging {
    Overlay,
    PooledCopies,
    NewCopies,
}

impl Staging {
    /// For a second run, which must not be void too.
    pub(crate) const fn without_overlay(self) -> Self {
        match self {
            Self::Overlay | Self::PooledCopies => Self::PooledCopies,
            Self::NewCopies => Self::NewCopies,
        }
    }
}

/// The commands that had to run again, and when by the node's clock.
#[derive(Debug, Default)]
pub(crate) struct LearnedStaging(Mutex<HashMap<u64, Duration>>);

impl LearnedStaging {
    pub(crate) fn choose(&self, action: &PreparedAction, now: Duration) -> Staging {
        let mode = action.sandbox.mode;
        // Such an action could pass an open input to a process that outlives it.
        let can_pass_files = action.network && !*HAS_SOCKET_SCOPES;
        if action.writable_inputs || mode.containers || can_pass_files {
            return Staging::NewCopies;
        }
        // A run on an overlay may be discarded, so it must have no effect outside its sandbox.
        let has_effects = action.network
            || !action.secrets.is_empty()
            || action.devices.properties.contains(&true);
        let rerun = self.0.lock().get(&command_key(action)).copied();
        let changes_inputs = rerun.is_some_and(|time| now < time + REMEMBERED_FOR);
        // The kernel refuses an overlay as the upper layer of one that the action mounts.
        match has_effects || changes_inputs || mode.namespaces {
            true => Staging::PooledCopies,
            false => Staging::Overlay,
        }
    }

    /// Notes a rerun. It also applies to the same command with other inputs.
    pub(crate) fn remember(&self, action: &PreparedAction, now: Duration) {
        let mut commands = self.0.lock();
        if commands.len() == COMMANDS_MAX
            && let Some((&oldest, _)) = commands.iter().min_by_key(|(_, time)| **time)
        {
            commands.remove(&oldest);
        }
        commands.insert(command_key(action), now);
    }
}

fn command_key(action: &PreparedAction) -> u64 {
    action.command_digest.hash_prefix() ^ action.platform_hash
}
