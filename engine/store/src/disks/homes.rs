//! Spreads the parts of the action results over the disks, in proportion to their capacities.

use crate::disks::manifest::Manifest;

/// Parts that move together. Writes of their results wait meanwhile.
const MOVED_PARTS_MAX: usize = 16;

/// Some parts that are to move between two disks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HomeMove {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) parts: Vec<usize>,
}

impl Manifest {
    fn parts_of(&self, id: u64) -> impl Iterator<Item = usize> {
        (0..self.homes.len()).filter(move |part| self.homes[*part].is_some_and(|it| it.0 == id))
    }

    /// How many parts each of these disks should have (D'Hondt method).
    fn shares(&self, disks: &[u64]) -> Vec<usize> {
        let capacities: Vec<u64> =
            disks.iter().map(|id| self.entry(*id).map_or(0, |it| it.capacity)).collect();
        let mut shares = vec![0; disks.len()];
        for _ in &self.homes {
            let quotient =
                |at: &usize| (u128::from(capacities[*at].max(1)) << 16) / (shares[*at] as u128 + 1);
            if let Some(at) = (0..disks.len()).rev().max_by_key(quotient) {
                shares[at] += 1;
            }
        }
        shares
    }

    /// The first of these disks that has less than its share, and the parts that it lacks.
    fn first_below_share(&self, disks: &[u64], shares: &[usize]) -> Option<(u64, usize)> {
        let mut lacking = disks
            .iter()
            .zip(shares)
            .map(|(id, share)| (*id, share.saturating_sub(self.parts_of(*id).count())));
        lacking.find(|(_, parts)| *parts > 0)
    }

    /// Gives each part without a home to one of `disks`, from its `next_segment` on. Returns them.
    pub(super) fn assign_homes(
        &mut self,
        disks: &[u64],
        next_segment: impl Fn(u64) -> u32,
    ) -> Vec<usize> {
        let homeless: Vec<usize> =
            (0..self.homes.len()).filter(|part| self.homes[*part].is_none()).collect();
        if homeless.is_empty() || disks.is_empty() {
            return Vec::new();
        }
        let (shares, mut rest) = (self.shares(disks), homeless.iter());
        while rest.len() > 0
            && let Some((id, parts)) = self.first_below_share(disks, &shares)
        {
            let home = Some((id, next_segment(id)));
            rest.by_ref().take(parts).for_each(|part| self.homes[*part] = home);
        }
        homeless
    }

    /// The next step toward a store in which `disks` have their shares, and other disks nothing.
    pub(super) fn next_move(&self, disks: &[u64]) -> Option<HomeMove> {
        let shares = self.shares(disks);
        let (to, lacking) = self.first_below_share(disks, &shares)?;
        self.disks.iter().find_map(|entry| {
            let share = disks.iter().position(|id| *id == entry.id).map_or(0, |at| shares[at]);
            let surplus = self.parts_of(entry.id).skip(share);
            let parts: Vec<usize> = surplus.take(lacking.min(MOVED_PARTS_MAX)).collect();
            (!parts.is_empty()).then_some(HomeMove { from: entry.id, to, parts })
        })
    }

    pub(super) fn has_homes_on(&self, id: u64) -> bool {
        self.parts_of(id).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn parts_follow_the_capacities_and_move_only_once() {
        let mut manifest = Manifest::new();
        let ids = [100, 100, 200].map(|capacity| manifest.admit(None, Path::new("/"), capacity));
        let counts = |manifest: &Manifest| ids.map(|id| manifest.parts_of(id).count());
        assert_eq!(manifest.assign_homes(&ids[..2], |_| 1).len(), 256);
        assert_eq!(counts(&manifest), [128, 128, 0]);
        for (disks, expected, moved_parts) in
            [(&ids[..], [64, 64, 128], 128), (&ids[1..], [0, 85, 171], 64)]
        {
            let mut moved = 0;
            while let Some(step) = manifest.next_move(disks) {
                step.parts.iter().for_each(|part| manifest.homes[*part] = Some((step.to, 1)));
                moved += step.parts.len();
            }
            assert_eq!((counts(&manifest), moved), (expected, moved_parts));
        }
    }
}
