//! Remembers the commands whose runs on an overlay had to be repeated with copied inputs. They get
//! copies from the start, also when their inputs have changed.

use crate::action::prepare::PreparedAction;
use foldhash::HashMap;
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// Commands that are remembered. Forgetting one only costs another repeated run.
const COMMANDS_MAX: usize = 1 << 16;
/// After this time a command gets an overlay again: it may no longer need copies.
const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);

/// When each command diverged, by the node's clock.
#[derive(Debug, Default)]
pub(crate) struct DivergedCommands(Mutex<HashMap<u64, Duration>>);

impl DivergedCommands {
    pub(crate) fn contains(&self, action: &PreparedAction, now: Duration) -> bool {
        let key = command_key(action);
        self.lock().get(&key).is_some_and(|time| now.saturating_sub(*time) < REMEMBERED_FOR)
    }

    pub(crate) fn insert(&self, action: &PreparedAction, now: Duration) {
        let key = command_key(action);
        let mut commands = self.lock();
        if commands.len() == COMMANDS_MAX {
            commands.clear();
        }
        commands.insert(key, now);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Duration>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn command_key(action: &PreparedAction) -> u64 {
    action.command_digest.hash_prefix() ^ action.platform_hash
}
