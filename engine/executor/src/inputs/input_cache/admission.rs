//! Decides which directories of an input root become cached trees. A cached tree costs as much to
//! write as a diff layer, and also takes space, so it has to be used again to pay off.
//!
//! 1. A large directory that is new to this node is admitted at once: such are toolchains and sets
//!    of dependencies.
//! 2. For every other directory, an account adds up what actions have written for it, or for nearly
//!    equal ones. It is admitted when that reaches twice its own weight. As in the ski rental
//!    problem, wrong decisions then add at most half to the cost.
//! 3. The path that leads to the bulk of a directory is left out, because it differs from action to
//!    action.

use crate::inputs::{
    directory_plan::DirectoryPlan,
    footprint::Footprint,
    input_cache::index::{SIMILAR_WEIGHT_MIN, TreeIndex},
    tree::Tree,
};
use std::{collections::HashMap, sync::Arc};

/// A new directory of this weight is admitted at once.
const LARGE_WEIGHT_MIN: u64 = 512;
/// So is one that takes this much space, even if it resembles a cached one.
const LARGE_BYTES_MIN: u64 = 32 << 20;
/// The weight that may be left out above the bulk of a directory.
const PATH_WEIGHT_MAX: u64 = 24;
/// When there are this many accounts, all start again.
const ACCOUNTS_MAX: usize = 1 << 16;

/// What actions have written into diff layers, by the signature of the directory.
#[derive(Debug, Default)]
pub(super) struct Admission {
    accounts: HashMap<u64, u64>,
}

impl Admission {
    /// Adds a planned diff layer to the accounts, and returns the directories to cache.
    pub(super) fn admit(&mut self, index: &TreeIndex, diff: &DirectoryPlan<'_>) -> Vec<Arc<Tree>> {
        let mut admitted = Vec::new();
        self.visit(index, diff, &mut admitted);
        admitted
    }

    fn visit(
        &mut self,
        index: &TreeIndex,
        plan: &DirectoryPlan<'_>,
        admitted: &mut Vec<Arc<Tree>>,
    ) {
        let written = plan.written.entries;
        if written < SIMILAR_WEIGHT_MIN {
            return;
        }
        let candidate = bulk_of(plan);
        let price = plan.tree.size.entries;
        let is_new = written >= price - price / 8
            && (Footprint::of_layer(&plan.written).bytes >= LARGE_BYTES_MIN
                || written >= LARGE_WEIGHT_MIN && index.similar(candidate).is_empty());
        if is_new || self.charge(plan.tree, written, price) {
            if !admitted.iter().any(|tree| tree.digest == candidate.digest) {
                admitted.push(candidate.clone());
            }
            return;
        }
        plan.subdirectories.iter().for_each(|(_, plan)| self.visit(index, plan, admitted));
    }

    /// Whether the account of a directory has reached the amount for admission. That closes it.
    fn charge(&mut self, tree: &Tree, written: u64, price: u64) -> bool {
        if self.accounts.len() >= ACCOUNTS_MAX {
            self.accounts.clear();
        }
        let signature = tree.sketch.signature();
        let paid = self.accounts.remove(&signature).unwrap_or(0) + written;
        if paid < 2 * price {
            self.accounts.insert(signature, paid);
        }
        paid >= 2 * price
    }
}

/// The deepest directory that has nearly all the weight of the planned one.
fn bulk_of<'a>(plan: &DirectoryPlan<'a>) -> &'a Arc<Tree> {
    let least = plan.tree.size.entries.saturating_sub(PATH_WEIGHT_MAX).max(SIMILAR_WEIGHT_MIN);
    let mut bulk = plan;
    while let Some((_, child)) =
        bulk.subdirectories.iter().find(|(_, child)| child.tree.size.entries >= least)
    {
        bulk = child;
    }
    bulk.tree
}
