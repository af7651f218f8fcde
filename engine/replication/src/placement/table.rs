//! Computes the nodes of every partition for one [`StorageView`], so that a request only looks them
//! up.

use super::PlacementConfig;
use cluster::{Availability, NodeWeight, Ranking, StorageMember, StorageView};
use std::collections::BTreeSet;

/// Nodes that are ranked after the replicas, to replace those that fail.
pub(super) const FALLBACKS: usize = 3;
/// Nodes that are queried for one partition, over all epochs.
const QUERIED_MAX: usize = 64;

/// A list of member positions for each partition.
#[derive(Debug, Default)]
pub(super) struct Lists {
    positions: Vec<u16>,
    ends: Vec<usize>,
}

impl Lists {
    fn push(&mut self, list: &[u16]) {
        self.positions.extend_from_slice(list);
        self.ends.push(self.positions.len());
    }

    pub(super) fn get(&self, partition: usize) -> &[u16] {
        let start = if partition == 0 { 0 } else { self.ends[partition - 1] };
        &self.positions[start..self.ends[partition]]
    }
}

/// The nodes of each partition.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The replicas, best first, and then up to [`FALLBACKS`] more nodes.
    pub(super) ranks: Lists,
    pub(super) owners: Lists,
    /// The nodes that may have data, in the order in which this node queries them.
    pub(super) queried: Lists,
    /// The replicas of the oldest previous epoch that are up.
    pub(super) oldest: Lists,
}

/// The weights of the members, followed by those that only previous epochs have.
fn all_weights(view: &StorageView) -> Vec<&NodeWeight> {
    let mut weights: Vec<&NodeWeight> = view.members.iter().map(|member| &member.weight).collect();
    let mut known: BTreeSet<&NodeWeight> = weights.iter().copied().collect();
    let previous = view.previous.iter().flat_map(|epoch| epoch.iter());
    weights.extend(previous.filter(|weight| known.insert(weight)));
    weights
}

impl Table {
    pub(super) fn new(config: &PlacementConfig, view: &StorageView, partitions: usize) -> Self {
        let (weights, members, copies) = (all_weights(view), &view.members, config.copies);
        let select = |is: fn(&StorageMember) -> bool| -> Vec<bool> {
            (0..weights.len()).map(|at| members.get(at).is_some_and(is)).collect()
        };
        let (accepts, owns) = (select(StorageMember::accepts_replicas), select(|one| !one.is_out));
        let epochs = view.previous.iter().map(|epoch| -> Vec<bool> {
            weights.iter().map(|weight| epoch.binary_search(weight).is_ok()).collect()
        });
        let epochs: Vec<Vec<bool>> = epochs.collect();
        let readable = weights.iter().map(|weight| {
            super::position(view, &weight.node_id)
                .filter(|at| members[usize::from(*at)].is_readable())
        });
        let readable: Vec<Option<u16>> = readable.collect();
        let member = |at: &u16| &members[usize::from(*at)];
        let is_far = |at: &u16| config.zone.is_empty() || member(at).weight.zone != config.zone;

        let (mut table, mut ranking) = (Self::default(), Ranking::new(&weights));
        let [mut ranks, mut owners, mut former, mut queried] = [const { Vec::new() }; 4];
        for partition in 0..partitions {
            ranking.rank(partition);
            ranking.choose(&accepts, copies + FALLBACKS, &mut ranks);
            ranking.choose(&owns, copies, &mut owners);
            queried.clear();
            queried.extend(ranks.iter().take(copies));
            // A substitute has only what was written since the owner went down.
            queried.sort_by_key(|at| (!owners.contains(at), is_far(at)));
            let mut add = |nodes: &[u16]| {
                for at in nodes.iter().filter_map(|at| readable[usize::from(*at)]) {
                    if !queried.contains(&at) && queried.len() < QUERIED_MAX {
                        queried.push(at);
                    }
                }
            };
            add(&owners);
            former.clear();
            // This ends with the oldest epoch.
            for epoch in epochs.iter().rev() {
                ranking.choose(epoch, copies, &mut former);
                add(&former);
            }
            let oldest = former.iter().filter_map(|at| readable[usize::from(*at)]);
            let oldest = oldest.filter(|at| member(at).availability == Availability::Up);
            table.oldest.push(&oldest.collect::<Vec<_>>());
            table.ranks.push(&ranks);
            table.owners.push(&owners);
            table.queried.push(&queried);
        }
        table
    }
}
