//! Sets of sequence numbers, as sorted ranges that neither overlap nor touch.

use proto::node::SequenceRange;

pub(crate) fn insert(set: &mut Vec<SequenceRange>, mut new: SequenceRange) {
    let from = set.partition_point(|range| range.last.saturating_add(1) < new.first);
    let to = set.partition_point(|range| range.first <= new.last.saturating_add(1));
    if from < to {
        new.first = new.first.min(set[from].first);
        new.last = new.last.max(set[to - 1].last);
    }
    set.splice(from..to, [new]);
}

/// Whether the set has all numbers from `first` to `last`.
pub(crate) fn covers(set: &[SequenceRange], first: u64, last: u64) -> bool {
    let at = set.partition_point(|range| range.last < first);
    set.get(at).is_some_and(|range| range.first <= first && last <= range.last)
}

pub(crate) fn is_subset(part: &[SequenceRange], set: &[SequenceRange]) -> bool {
    part.iter().all(|range| covers(set, range.first, range.last))
}

pub(crate) fn count(set: &[SequenceRange]) -> u64 {
    set.iter().map(|range| range.last - range.first + 1).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn any_three_ranges_make_the_same_set_as_their_numbers() {
        let ranges = || (1..=7).flat_map(|first| (first..=7).map(move |last| (first, last)));
        let triples = ranges().flat_map(|one| {
            ranges().flat_map(move |two| ranges().map(move |three| [one, two, three]))
        });
        for triple in triples {
            let (mut set, mut numbers) = (Vec::new(), BTreeSet::new());
            for (first, last) in triple {
                insert(&mut set, SequenceRange { first, last });
                numbers.extend(first..=last);
            }
            assert_eq!(count(&set), numbers.len() as u64, "{triple:?}");
            for (first, last) in ranges() {
                let has_all = (first..=last).all(|number| numbers.contains(&number));
                assert_eq!(covers(&set, first, last), has_all, "{triple:?} {first} {last}");
            }
        }
    }
}
