//! The roster as a message, for other nodes and for this node's next process.

use super::{EPOCHS_MAX, Entry, Roster};
use crate::{
    NODES_MAX,
    storage_view::{Availability, Epoch, NodeWeight, StorageMember},
};
use base::clock::millis;
use proto::node::{self, EpochMember, RosterEntry};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

impl Roster {
    /// What the states of the live members do not tell another node.
    #[must_use]
    pub fn for_peers(&self, now: Instant) -> node::Roster {
        let entries = self.entries.values().filter(|entry| entry.down_since.is_some());
        encode(entries, self.previous.iter(), now)
    }

    /// What this node's next process needs, which may start before any other node.
    #[must_use]
    pub fn for_restart(&self, now: Instant) -> node::Roster {
        let entries = self.entries.iter().filter(|(node_id, _)| **node_id != self.own_id);
        encode(entries.map(|(_, entry)| entry), self.previous.iter().chain([&self.current]), now)
    }

    /// Adds what another roster knows. It takes effect with the next [`Self::update`].
    pub fn merge(&mut self, other: &node::Roster, now: Instant) {
        for entry in other.entries.iter().filter_map(|entry| decode_entry(entry, now)) {
            let has_capacity = self.entries.len() < NODES_MAX;
            match self.entries.get_mut(&entry.member.weight.node_id) {
                Some(known) if known.down_since.is_none() => {}
                Some(known) if known.member.started == entry.member.started => {
                    known.down_since = known.down_since.min(entry.down_since);
                    known.member.is_out |= entry.member.is_out;
                    known.may_be_serving &= entry.may_be_serving;
                }
                Some(known) if known.member.started < entry.member.started => *known = entry,
                None if has_capacity => {
                    self.entries.insert(entry.member.weight.node_id.clone(), entry);
                }
                _ => {}
            }
        }
        let members = other.epoch_members.iter().take(2 * NODES_MAX);
        let members: Vec<NodeWeight> = members.map(decode_weight).collect();
        for epoch in other.previous.iter().take(EPOCHS_MAX + 1) {
            let weights = epoch.members.iter().filter_map(|&at| members.get(at as usize));
            let weights: BTreeSet<&NodeWeight> = weights.collect();
            self.remember_epoch(weights.into_iter().take(NODES_MAX).cloned().collect());
        }
    }
}

fn encode<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    epochs: impl Iterator<Item = &'a Epoch>,
    now: Instant,
) -> node::Roster {
    let entries = entries.map(|Entry { member, down_since, may_be_serving, .. }| {
        let down = now.duration_since(down_since.unwrap_or(now));
        RosterEntry {
            member: Some(encode_weight(&member.weight)),
            started: member.started,
            store_id: member.store_id,
            down_millis: millis(down),
            out: member.is_out,
            may_be_serving: *may_be_serving,
        }
    });
    let (mut indexes, mut epoch_members) = (BTreeMap::new(), Vec::new());
    let mut index_of = |weight: &'a NodeWeight| {
        *indexes.entry(weight).or_insert_with(|| {
            epoch_members.push(encode_weight(weight));
            u32::try_from(epoch_members.len() - 1).unwrap_or(u32::MAX)
        })
    };
    let previous =
        epochs.map(|epoch| node::Epoch { members: epoch.iter().map(&mut index_of).collect() });
    let previous = previous.collect();
    node::Roster { entries: entries.collect(), epoch_members, previous, ..Default::default() }
}

fn encode_weight(NodeWeight { node_id, zone, capacity }: &NodeWeight) -> EpochMember {
    EpochMember { node_id: node_id.to_string(), zone: zone.to_string(), bytes_max: *capacity }
}

fn decode_weight(EpochMember { node_id, zone, bytes_max }: &EpochMember) -> NodeWeight {
    NodeWeight {
        node_id: node_id.as_str().into(),
        zone: zone.as_str().into(),
        capacity: *bytes_max,
    }
}

fn decode_entry(entry: &RosterEntry, now: Instant) -> Option<Entry> {
    let member = StorageMember {
        weight: decode_weight(entry.member.as_ref()?),
        store_id: entry.store_id,
        started: entry.started,
        availability: Availability::Down,
        is_out: entry.out,
    };
    let down_since = now.checked_sub(Duration::from_millis(entry.down_millis))?;
    Some(Entry {
        member,
        down_since: Some(down_since),
        is_older: false,
        may_be_serving: entry.may_be_serving,
        has_vanished: false,
    })
}
