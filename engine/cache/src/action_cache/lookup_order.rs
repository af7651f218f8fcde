//! [`LookupOrder`]: predicts the next results that a build looks up at an edge node. Builds of
//! similar commits need them in a similar order.

use base::digest::Digest;
use std::collections::{HashMap, VecDeque};

/// Results that are remembered, with about 100 bytes each.
const RESULTS_MAX: usize = 1 << 17;
/// Half of the default `backing.concurrency_max`, so that the calls of clients do not wait.
pub(crate) const PREDICTED_MAX: usize = 64;

/// The actions that hit, in the order of their first lookups.
#[derive(Default)]
pub(crate) struct LookupOrder {
    actions: VecDeque<Digest>,
    /// By a prefix of the hash. They count forgotten actions too.
    positions: HashMap<u64, usize>,
    forgotten: usize,
}

impl LookupOrder {
    pub(crate) fn add(&mut self, action: Digest) {
        if self.positions.contains_key(&action.hash_prefix()) {
            return;
        }
        self.positions.insert(action.hash_prefix(), self.forgotten + self.actions.len());
        self.actions.push_back(action);
        if self.actions.len() > RESULTS_MAX
            && let Some(oldest) = self.actions.pop_front()
        {
            self.positions.remove(&oldest.hash_prefix());
            self.forgotten += 1;
        }
    }

    /// The actions that have followed this one.
    pub(crate) fn after(&self, action: &Digest) -> Vec<Digest> {
        let Some(position) = self.positions.get(&action.hash_prefix()) else { return Vec::new() };
        self.actions.range(position - self.forgotten + 1..).take(PREDICTED_MAX).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::DigestFunction;

    #[test]
    fn the_newest_actions_keep_their_first_order() {
        let action = |number: usize| {
            let hash = number.to_le_bytes().repeat(4).try_into().unwrap();
            Digest::from_parts(DigestFunction::Sha256, hash, 1)
        };
        let mut order = LookupOrder::default();
        (0..=RESULTS_MAX).chain([5]).for_each(|number| order.add(action(number)));
        assert_eq!(order.after(&action(0)), []);
        assert_eq!(order.after(&action(1)), Vec::from_iter((2..).take(PREDICTED_MAX).map(action)));
        assert_eq!(order.after(&action(RESULTS_MAX)), []);
    }
}
