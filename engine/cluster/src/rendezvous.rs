//! Weighted rendezvous hashing, with integers alone so that all nodes get the same result.
//!
//! 1. Each node has a score for each partition, made from both names and the node's capacity.
//! 2. The nodes with the highest scores are chosen, from different zones as long as there are any.

use crate::NodeWeight;
use std::cmp::Reverse;

/// The capacity that counts for a node which has not named one.
const CAPACITY_UNKNOWN: u64 = 1 << 30;
/// Bits after the point of a logarithm.
const LOGARITHM_BITS: u32 = 24;

/// Nodes in the order of their scores for one partition. The scores take most of the time, so all
/// epochs share them.
pub struct Ranking<'a> {
    nodes: &'a [&'a NodeWeight],
    seeds: Vec<u64>,
    /// Scores with positions in `nodes`, best first.
    order: Vec<(Reverse<u128>, u16)>,
}

impl<'a> Ranking<'a> {
    /// Call [`Self::rank`] before [`Self::choose`].
    #[must_use]
    pub fn new(nodes: &'a [&'a NodeWeight]) -> Self {
        let seeds = nodes.iter().map(|node| name_hash(&node.node_id)).collect();
        Self { nodes, seeds, order: Vec::with_capacity(nodes.len()) }
    }

    /// Sorts the nodes for a partition.
    pub fn rank(&mut self, partition: usize) {
        self.order.clear();
        for ((node, seed), at) in self.nodes.iter().zip(&self.seeds).zip(0..u16::MAX) {
            let score = rendezvous_score(mix(seed ^ mix(partition as u64 + 1)), node.capacity);
            self.order.push((Reverse(score), at));
        }
        self.order.sort_unstable();
    }

    /// Replaces `chosen` by the positions of the best `count` nodes among the eligible ones.
    pub fn choose(&self, is_eligible: &[bool], count: usize, chosen: &mut Vec<u16>) {
        let zone = |at: u16| &self.nodes[usize::from(at)].zone;
        chosen.clear();
        while chosen.len() < count {
            let mut best = None;
            for &(_, at) in &self.order {
                if !is_eligible[usize::from(at)] || chosen.contains(&at) {
                    continue;
                }
                if zone(at).is_empty() || chosen.iter().all(|other| zone(*other) != zone(at)) {
                    best = Some(at);
                    break;
                }
                best = best.or(Some(at));
            }
            let Some(best) = best else { return };
            chosen.push(best);
        }
    }
}

/// The capacity divided by the negative logarithm of a random number: the highest score then falls
/// to each node as often as its capacity says. Never 0.
fn rendezvous_score(random: u64, capacity: u64) -> u128 {
    let capacity = if capacity == 0 { CAPACITY_UNKNOWN } else { capacity };
    (u128::from(capacity) << 40) / u128::from(negative_logarithm(random))
}

/// `-log2(random / 2^64)` with [`LOGARITHM_BITS`] after the point; at least 1.
fn negative_logarithm(random: u64) -> u64 {
    let random = random.max(1);
    let zeros = random.leading_zeros();
    // Between 1 and 2, with 63 bits after the point. Each squaring gives one more bit.
    let (mut number, mut fraction) = (random << zeros, 0_u64);
    for _ in 0..LOGARITHM_BITS {
        let square = (u128::from(number) * u128::from(number)) >> 63;
        let is_two_or_more = square >> 64 != 0;
        fraction = fraction << 1 | u64::from(is_two_or_more);
        number = u64::try_from(if is_two_or_more { square >> 1 } else { square }).unwrap_or(number);
    }
    (u64::from(zeros + 1) << LOGARITHM_BITS) - fraction
}

/// FNV-1a: it has to be the same on all nodes, and need not be cryptographic.
fn name_hash(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Spreads the bits of a number over all others (the last steps of SplitMix64).
const fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_logarithm_is_right() {
        for (random, expect) in [
            (1 << 63, 1.0),
            (1 << 62, 2.0),
            (1, 64.0),
            (0, 64.0),
            (3 << 62, 0.415_037),
            (u64::MAX, 0.0),
        ] {
            let logarithm = negative_logarithm(random) as f64 / f64::from(1 << LOGARITHM_BITS);
            assert!((logarithm - expect).abs() < 1e-5, "{random}: {logarithm}");
        }
        assert_eq!(negative_logarithm(u64::MAX), 1);
    }
}
