//! Remembers where actions last ran: that node has most inputs of their successors.

use crate::peer::PeerId;
use action::size::SizeKeys;
use foldhash::{HashMap, HashMapExt};

/// Entries of one generation. Two generations are kept.
const GENERATION_MAX: usize = 1 << 17;

#[derive(Default)]
pub(super) struct Affinity {
    current: HashMap<u64, PeerId>,
    previous: HashMap<u64, PeerId>,
}

/// The first output names an action across edits. Without outputs, the command has to do.
fn key(SizeKeys([command, output, _]): SizeKeys) -> Option<u64> {
    [output, command].into_iter().find(|key| *key != 0)
}

impl Affinity {
    pub(super) fn get(&self, keys: SizeKeys) -> Option<PeerId> {
        let key = key(keys)?;
        self.current.get(&key).or_else(|| self.previous.get(&key)).copied()
    }

    pub(super) fn record(&mut self, keys: SizeKeys, node: PeerId) {
        if self.current.len() >= GENERATION_MAX {
            self.previous = std::mem::replace(&mut self.current, HashMap::new());
        }
        self.current.extend(key(keys).map(|key| (key, node)));
    }
}
