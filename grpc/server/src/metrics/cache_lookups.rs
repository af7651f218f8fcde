//! Counts by instance how many results and blobs clients asked for, and how many the node had. The
//! first instances are counted by name and all others together, so that clients can't add series.

use crate::metrics::{
    Collector, counters::SingleWriterCounter, exposition::MetricsPage, recent_misses::RecentMisses,
};
use base::text::is_same_text;
use crossbeam_utils::CachePadded;
use std::sync::{Arc, OnceLock};

const NAMED_INSTANCES_MAX: usize = 16;
/// An instance with a longer name is counted with the others.
const NAME_BYTES_MAX: usize = 80;
/// Label of the others.
pub(crate) const OTHER_INSTANCES: &str = "other";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupKind {
    Result,
    /// FindMissingBlobs.
    Presence,
    /// Reads of blobs.
    Blob,
}

/// The kinds with their labels.
pub const LOOKUP_KINDS: [(LookupKind, &str); 3] = [
    (LookupKind::Result, "result"),
    (LookupKind::Presence, "presence"),
    (LookupKind::Blob, "blob"),
];

type HitsAndMisses = [SingleWriterCounter; 2];
type CoreLookupCounters = [[HitsAndMisses; LOOKUP_KINDS.len()]; NAMED_INSTANCES_MAX + 1];

/// Readable on any thread. Clones share the counts.
#[derive(Clone)]
pub struct CacheLookups {
    /// Each name is set once, by the first request of the instance.
    instances: Arc<[OnceLock<Box<str>>; NAMED_INSTANCES_MAX]>,
    cores: Arc<[CachePadded<CoreLookupCounters>]>,
    recent_misses: Arc<RecentMisses>,
}

/// Counts the lookups of one core. Only that core may write.
#[derive(Clone)]
pub struct CoreCacheLookups {
    all: CacheLookups,
    core: usize,
}

/// Counts by [`LOOKUP_KINDS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceLookups {
    pub instance: String,
    pub counts: [[u64; 2]; LOOKUP_KINDS.len()],
}

impl CacheLookups {
    pub fn new(cores: u16) -> Self {
        let cores = (0..cores).map(|_| CachePadded::default()).collect();
        Self { instances: Arc::default(), cores, recent_misses: Arc::default() }
    }

    pub fn on_core(&self, core: u16) -> CoreCacheLookups {
        CoreCacheLookups { all: self.clone(), core: usize::from(core) }
    }

    /// The other instances come last.
    pub fn counts_by_instance(&self) -> Vec<InstanceLookups> {
        let names = self.instances.iter().map_while(|name| name.get()).map(|name| &**name);
        let named = names.enumerate().chain([(NAMED_INSTANCES_MAX, OTHER_INSTANCES)]);
        let count = |at: usize, kind: usize, found: usize| {
            self.cores.iter().map(|core| core[at][kind][found].get()).sum()
        };
        let of = |(at, name): (usize, &str)| InstanceLookups {
            instance: name.to_owned(),
            counts: std::array::from_fn(|kind| [count(at, kind, 0), count(at, kind, 1)]),
        };
        named.map(of).collect()
    }

    fn instance_index(&self, instance: &str) -> usize {
        if instance.len() > NAME_BYTES_MAX || instance == OTHER_INSTANCES {
            return NAMED_INSTANCES_MAX;
        }
        let mut names = self.instances.iter();
        let is_instance = |name: &OnceLock<Box<str>>| {
            is_same_text(name.get_or_init(|| instance.into()), instance)
        };
        names.position(is_instance).unwrap_or(NAMED_INSTANCES_MAX)
    }
}

impl CoreCacheLookups {
    /// Shared by all cores.
    pub(crate) fn recent_misses(&self) -> &RecentMisses {
        &self.all.recent_misses
    }

    pub fn add(&self, kind: LookupKind, instance: &str, found: usize, absent: usize) {
        let kind = LOOKUP_KINDS.iter().position(|(one, _)| *one == kind).unwrap_or_default();
        let hits_and_misses = &self.all.cores[self.core][self.all.instance_index(instance)][kind];
        hits_and_misses[0].add(found as u64);
        hits_and_misses[1].add(absent as u64);
    }
}

impl Collector for CacheLookups {
    fn collect(&self, page: &mut MetricsPage) {
        for of in self.counts_by_instance() {
            for ((_, kind), counts) in LOOKUP_KINDS.into_iter().zip(of.counts) {
                for (found, count) in [("true", counts[0]), ("false", counts[1])] {
                    let labels = [("instance", &*of.instance), ("asked", kind), ("found", found)];
                    page.counter("ringforge_lookups_total", count)
                        .labels(&labels)
                        .help("Action cache and CAS lookups, by hit or miss.");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_instances_are_counted_by_name() {
        let lookups = CacheLookups::new(2);
        for number in 0..100 {
            lookups.on_core(number % 2).add(LookupKind::Result, &format!("i{number}"), 1, 2);
        }
        lookups.on_core(0).add(LookupKind::Blob, "i0", 5, 0);
        lookups.on_core(0).add(LookupKind::Blob, &"x".repeat(NAME_BYTES_MAX + 1), 7, 0);
        lookups.on_core(0).add(LookupKind::Blob, OTHER_INSTANCES, 1, 0);
        let counts = lookups.counts_by_instance();
        assert_eq!(counts.len(), NAMED_INSTANCES_MAX + 1);
        assert_eq!(counts[0].instance, "i0");
        assert_eq!(counts[0].counts, [[1, 2], [0, 0], [5, 0]]);
        let other_instances = counts.last().unwrap();
        assert_eq!(
            (&*other_instances.instance, other_instances.counts),
            (OTHER_INSTANCES, [[84, 168], [0, 0], [8, 0]])
        );
    }
}
