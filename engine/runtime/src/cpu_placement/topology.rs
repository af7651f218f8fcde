//! Which CPUs share a physical core, a last-level cache or a NUMA node, according to sysfs.

use std::{collections::BTreeMap, fs, path::Path};

/// One hardware thread. Cores and caches are named by their first CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// Its number in the kernel.
    pub number: usize,
    /// Its physical core.
    pub core: usize,
    /// Its level 3 cache. A socket with chiplets has several.
    pub cache: usize,
    /// Its NUMA node. This is not the socket, which may have several.
    pub node: usize,
}

/// The CPUs that a process may use, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology(pub Vec<Cpu>);

impl Topology {
    /// Reads `directory`, which is /sys/devices/system/cpu. A CPU that it does not describe counts
    /// as a physical core in the first NUMA node.
    #[must_use]
    pub fn read(directory: &Path, numbers: &[usize]) -> Self {
        let read_cpu = |&number: &usize| {
            let directory = directory.join(format!("cpu{number}"));
            let first_of = |list: &str| first_cpu(&fs::read_to_string(directory.join(list)).ok()?);
            let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
            let mut nodes = entries.filter_map(|entry| {
                entry.file_name().to_str()?.strip_prefix("node")?.parse::<usize>().ok()
            });
            Cpu {
                number,
                core: first_of("topology/thread_siblings_list").unwrap_or(number),
                cache: first_of("cache/index3/shared_cpu_list").unwrap_or(0),
                node: nodes.next().unwrap_or(0),
            }
        };
        Self(numbers.iter().map(read_cpu).collect())
    }

    /// The numbers of all CPUs.
    #[must_use]
    pub fn numbers(&self) -> Vec<usize> {
        self.0.iter().map(|cpu| cpu.number).collect()
    }

    /// The NUMA node of a CPU.
    #[must_use]
    pub fn node_of(&self, number: usize) -> usize {
        self.0.iter().find(|cpu| cpu.number == number).map_or(0, |cpu| cpu.node)
    }

    /// Those of `cpus` that are in the NUMA node of `other`, or all if there is none.
    #[must_use]
    pub fn nearest(&self, cpus: &[usize], other: usize) -> Vec<usize> {
        let node = self.node_of(other);
        let near: Vec<usize> =
            cpus.iter().copied().filter(|cpu| self.node_of(*cpu) == node).collect();
        if near.is_empty() { cpus.to_vec() } else { near }
    }

    /// The CPUs of each physical core. The order alternates between the NUMA nodes, and within a
    /// node between its caches, so that the first cores are always spread evenly.
    pub(super) fn interleaved_cores(&self) -> Vec<Vec<usize>> {
        type Cores = BTreeMap<usize, Vec<usize>>;
        let mut nodes: BTreeMap<usize, BTreeMap<usize, Cores>> = BTreeMap::new();
        for cpu in &self.0 {
            let cores = nodes.entry(cpu.node).or_default().entry(cpu.cache).or_default();
            cores.entry(cpu.core).or_default().push(cpu.number);
        }
        interleave(nodes.into_values().map(|caches| {
            interleave(caches.into_values().map(|cores| cores.into_values().collect()))
        }))
    }
}

/// The first item of each list, then the second of each, and so on.
fn interleave<T>(lists: impl Iterator<Item = Vec<T>>) -> Vec<T> {
    let mut ranked: Vec<(usize, T)> = lists.flat_map(|list| list.into_iter().enumerate()).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

/// The first number of a list such as `0-3,64-67`.
fn first_cpu(list: &str) -> Option<usize> {
    list.trim().split([',', '-']).next()?.parse().ok()
}
