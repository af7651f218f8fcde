//! Placements on the topologies of common machines, which are read from a copy of their sysfs.

use super::*;
use NodeWork::{Actions, Both, Cache};
use std::{collections::BTreeMap, fs};

/// How the kernel numbers the threads of a core.
#[derive(Clone, Copy)]
enum Siblings {
    None,
    /// The first threads of all cores come before the second ones, as on most servers.
    Apart,
    /// As in many virtual machines.
    Adjacent,
}

struct Machine {
    cores: usize,
    siblings: Siblings,
    cores_per_cache: usize,
    cores_per_node: usize,
}

const TWO_SOCKETS: Machine =
    Machine { cores: 64, siblings: Siblings::Apart, cores_per_cache: 32, cores_per_node: 32 };
const TWO_SOCKETS_ADJACENT: Machine = Machine { siblings: Siblings::Adjacent, ..TWO_SOCKETS };
const CHIPLETS: Machine =
    Machine { cores: 96, siblings: Siblings::Apart, cores_per_cache: 8, cores_per_node: 24 };
const ARM: Machine =
    Machine { cores: 128, siblings: Siblings::None, cores_per_cache: 128, cores_per_node: 128 };

impl Machine {
    fn threads_of(&self, core: usize) -> Vec<usize> {
        match self.siblings {
            Siblings::None => vec![core],
            Siblings::Apart => vec![core, core + self.cores],
            Siblings::Adjacent => vec![2 * core, 2 * core + 1],
        }
    }

    fn topology(&self, is_allowed: impl Fn(&usize) -> bool) -> Topology {
        let sysfs = tempfile::tempdir().unwrap();
        let mut numbers = Vec::new();
        for core in 0..self.cores {
            let threads = self.threads_of(core);
            let list = threads.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
            let cache = self.threads_of(core - core % self.cores_per_cache)[0];
            for number in threads {
                let cpu = sysfs.path().join(format!("cpu{number}"));
                for name in
                    ["topology", "cache/index3", &format!("node{}", core / self.cores_per_node)]
                {
                    fs::create_dir_all(cpu.join(name)).unwrap();
                }
                fs::write(cpu.join("topology/thread_siblings_list"), format!("{list}\n")).unwrap();
                fs::write(
                    cpu.join("cache/index3/shared_cpu_list"),
                    format!("{cache}-{}\n", cache + 7),
                )
                .unwrap();
                numbers.push(number);
            }
        }
        numbers.retain(is_allowed);
        Topology::read(sysfs.path(), &sorted(numbers))
    }
}

fn without_sysfs(cpus: &[usize]) -> Topology {
    Topology::read(Path::new("/absent"), cpus)
}

/// The placement before step 5.
fn plan(work: NodeWork, topology: &Topology) -> CpuPlacement {
    plan_cpu_placement(
        &CpuPlacementRequest { work, busy_polls: true, ..Default::default() },
        topology,
    )
    .unwrap()
}

/// How many of the CPUs each group has.
fn counts(topology: &Topology, cpus: &[usize], group: fn(&Cpu) -> usize) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for cpu in &topology.0 {
        *counts.entry(group(cpu)).or_default() += usize::from(cpus.contains(&cpu.number));
    }
    counts.into_values().collect()
}

#[test]
fn a_large_machine_is_used_whole_and_evenly() {
    // The numbers of data, helper, control and action CPUs.
    for (machine, work, expected) in [
        (TWO_SOCKETS, Cache, [63, 63, 2, 0]),
        (TWO_SOCKETS, Both, [16, 16, 2, 94]),
        (TWO_SOCKETS, Actions, [8, 8, 2, 110]),
        (TWO_SOCKETS_ADJACENT, Cache, [63, 63, 2, 0]),
        (TWO_SOCKETS_ADJACENT, Both, [16, 16, 2, 94]),
        (CHIPLETS, Cache, [64, 126, 2, 0]),
        (CHIPLETS, Both, [24, 24, 2, 142]),
        (ARM, Cache, [64, 63, 1, 0]),
        (ARM, Both, [32, 95, 1, 95]),
    ] {
        let topology = machine.topology(|_| true);
        let placement = plan(work, &topology);
        let CpuPlacement { data, helpers, control, .. } = &placement;
        let actions = if work == Cache { &Vec::new() } else { &placement.actions };
        let all = [data, helpers, control, actions];
        assert_eq!(all.map(Vec::len), expected, "{placement:?}");
        assert_eq!(sorted(all.into_iter().flatten().copied().collect()), topology.numbers());
        assert!(!helpers.iter().any(|cpu| control.contains(cpu) || data.contains(cpu)));
        let busy = [&data[..], actions].concat();
        let by_core = counts(&topology, data, |cpu| cpu.core);
        let mut cores = by_core.into_iter().zip(counts(&topology, &busy, |cpu| cpu.core));
        assert!(cores.all(|(data, busy)| data == 0 || busy == 1), "a data core shares its core");
        for group in [|cpu: &Cpu| cpu.node, |cpu: &Cpu| cpu.cache] {
            let counts = sorted(counts(&topology, data, group));
            assert!(counts[counts.len() - 1] - counts[0] <= 1, "{counts:?}");
        }
        for CoreCpus { own, helpers, .. } in placement.cores() {
            assert!(helpers.iter().all(|cpu| topology.node_of(*cpu) == topology.node_of(own)));
        }
    }
}

#[test]
fn a_cpuset_is_divided_by_its_physical_cores() {
    let topology = TWO_SOCKETS.topology(|cpu| matches!(cpu % 64, 30..34) || *cpu == 40);
    let CpuPlacement { data, helpers, control, actions, .. } = plan(Both, &topology);
    assert_eq!([data, helpers, control], [[30], [94], [32]]);
    assert_eq!(actions, [31, 33, 40, 95, 96, 97]);
}

#[test]
fn a_small_machine_shares_its_cpus() {
    let cases: [(&[usize], _, [&[usize]; 4]); 7] = [
        (&[0], Both, [&[0], &[0], &[0], &[0]]),
        (&[0], Cache, [&[0], &[0], &[0], &[0]]),
        (&[0, 1], Both, [&[0], &[1], &[1], &[1]]),
        (&[0, 1], Cache, [&[0], &[1], &[1], &[1]]),
        (&[2, 3, 6, 7], Both, [&[2], &[3, 6, 7], &[3], &[3, 6, 7]]),
        (&[2, 3, 6, 7], Cache, [&[2, 3], &[7], &[6], &[6, 7]]),
        (&[0, 1, 2, 3, 4, 5, 6, 7], Both, [&[0, 1], &[3, 4, 5, 6, 7], &[2], &[3, 4, 5, 6, 7]]),
    ];
    for (cpus, work, expected) in cases {
        let CpuPlacement { data, helpers, control, actions, .. } = plan(work, &without_sysfs(cpus));
        assert_eq!([data, helpers, control, actions], expected, "{cpus:?} {work:?}");
    }
}

#[test]
fn listed_cpus_are_used_and_no_others() {
    let topology = TWO_SOCKETS.topology(|_| true);
    let cases: [(_, [&[usize]; 3], _, &[usize]); 5] = [
        (Both, [&[0, 1], &[2], &[3, 4]], 0, &[3, 4]),
        (Cache, [&[0, 1], &[2], &[]], 0, &[2]),
        (Cache, [&[0, 1], &[2, 3], &[]], 0, &[3]),
        (Cache, [&[0, 1, 2, 3], &[4], &[]], 0, &[0, 1, 2, 3, 4]),
        (Cache, [&[1], &[0], &[]], 4, &[0, 1]),
    ];
    for (work, lists, shards, helpers) in cases {
        let [data, control, actions] = lists.map(<[usize]>::to_vec);
        let request =
            CpuPlacementRequest { data, control, actions, shards, work, ..Default::default() };
        let placement = plan_cpu_placement(&request, &topology).unwrap();
        assert_eq!([&placement.data, &placement.control], [&request.data, &request.control]);
        assert_eq!(placement.helpers, helpers, "{request:?}");
    }
    let request = CpuPlacementRequest { data: vec![1], ..Default::default() };
    let refused = plan_cpu_placement(&request, &without_sysfs(&[0])).unwrap_err();
    assert!(refused.to_string().contains("CPU 1"), "{refused}");
}

#[test]
fn actions_get_all_cpu_time_unless_the_settings_reserve_some() {
    use Pinning::{BeforeActions, Pinned, Unpinned};
    let topology = TWO_SOCKETS.topology(|_| true);
    for (work, data, quota, expected) in [
        (Both, vec![], None, (16, 128, BeforeActions)),
        (Actions, vec![], None, (8, 128, BeforeActions)),
        (Both, vec![0, 64], None, (2, 124, Pinned)),
        (Both, vec![], Some(16), (2, 16, Unpinned)),
        (Cache, vec![], Some(16), (7, 16, Unpinned)),
        (Actions, vec![], Some(1), (1, 1, Unpinned)),
        (Both, vec![0, 1, 2], Some(16), (3, 16, Pinned)),
    ] {
        let request = CpuPlacementRequest { work, data, quota, ..Default::default() };
        let placement = plan_cpu_placement(&request, &topology).unwrap();
        let found = (placement.shards, placement.action_cpu_count(), placement.pinning);
        assert_eq!(found, expected, "{request:?}");
        assert_eq!(placement.cores()[0].helpers.len() == 128, found.2 == Unpinned);
    }
}
