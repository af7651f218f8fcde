//! Chooses which inputs of an action are copied, after a run on an overlay has diverged:
//!
//! 1. If the run only changed a few inputs, the next one gets an overlay with copies of those.
//! 2. After any other divergence, and after the second one, all inputs are copied.
//! 3. The choice is remembered for the command, also when its inputs differ.

use crate::action::prepare::PreparedAction;
use foldhash::HashMap;
use std::{
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The limits of the paths that are copied one by one.
pub(crate) const COPIED_PATHS_MAX: usize = 64;
const COPIED_PATHS_BYTES_MAX: usize = 4096;
/// Commands that are remembered. Forgetting one only costs another repeated run.
const COMMANDS_MAX: usize = 8192;
/// After this time a command starts without copies again: it may no longer need them.
const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);

/// How an action gets its inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Staging {
    /// By an overlay, where that is possible and faster. The inputs at these paths are copied into
    /// it. No path is below another one.
    Overlay(Vec<PathBuf>),
    Copies,
}

impl Staging {
    /// Also copies the inputs at the paths `changed`.
    pub(crate) fn with_copies_of(self, changed: Vec<PathBuf>) -> Self {
        let Self::Overlay(mut paths) = self else { return self };
        if changed.len() > COPIED_PATHS_MAX {
            return Self::Copies;
        }
        paths.extend(changed);
        paths.sort_unstable();
        paths.dedup_by(|path, previous| path.starts_with(previous));
        let bytes: usize = paths.iter().map(|path| path.as_os_str().len()).sum();
        let has_root = paths.first().is_some_and(|path| path.as_os_str().is_empty());
        match has_root || paths.len() > COPIED_PATHS_MAX || bytes > COPIED_PATHS_BYTES_MAX {
            true => Self::Copies,
            false => Self::Overlay(paths),
        }
    }
}

/// The staging that commands have needed, and when by the node's clock.
#[derive(Debug, Default)]
pub(crate) struct LearnedStaging(Mutex<HashMap<u64, (Staging, Duration)>>);

impl LearnedStaging {
    /// For the first run of an action. One that may mount could use its root as a layer of another
    /// overlay, which the kernel refuses for an overlay.
    pub(crate) fn choose(&self, action: &PreparedAction, now: Duration) -> Staging {
        if action.writable_inputs || action.sandbox.mode.namespaces {
            return Staging::Copies;
        }
        match self.lock().get(&command_key(action)) {
            Some((staging, time)) if now.saturating_sub(*time) < REMEMBERED_FOR => staging.clone(),
            _ => Staging::Overlay(Vec::new()),
        }
    }

    pub(crate) fn remember(&self, action: &PreparedAction, staging: Staging, now: Duration) {
        let mut commands = self.lock();
        if commands.len() == COMMANDS_MAX {
            commands.clear();
        }
        commands.insert(command_key(action), (staging, now));
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, (Staging, Duration)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn command_key(action: &PreparedAction) -> u64 {
    action.command_digest.hash_prefix() ^ action.platform_hash
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(paths: &str) -> Vec<PathBuf> {
        paths.split(' ').map(PathBuf::from).collect()
    }

    #[test]
    fn a_few_changed_inputs_are_copied_alone() {
        let many: Vec<_> = (0..COPIED_PATHS_MAX).map(|n| n.to_string()).collect();
        for (changed, expected) in [
            ("c", Staging::Overlay(paths("a/b c"))),
            ("a/b/c a/b.txt", Staging::Overlay(paths("a/b a/b.txt"))),
            ("a.txt a", Staging::Overlay(paths("a a.txt"))),
            ("", Staging::Copies),
            (&many.join(" "), Staging::Copies),
            (&"long/".repeat(1000), Staging::Copies),
        ] {
            assert_eq!(Staging::Overlay(paths("a/b")).with_copies_of(paths(changed)), expected);
        }
    }
}
