//! Assigns CPUs to actions that declare a number of them. Such an action is pinned to its CPUs,
//! because nproc, OpenMP, Go and the JVM size their thread pools by the affinity mask.
//! It stays within one NUMA node, unless it would have to share CPUs there that are free elsewhere.

use parking_lot::Mutex;
use runtime::cpu_placement::Topology;
use std::collections::BTreeSet;

/// The CPUs for actions, and how much of each one running actions have reserved.
#[derive(Debug)]
pub(crate) struct CpuPool(Mutex<Vec<Cpu>>);

#[derive(Clone, Copy, Debug)]
struct Cpu {
    number: usize,
    node: usize,
    reserved_millis: u64,
}

/// The CPUs of one action. Dropping this frees them.
#[derive(Debug)]
pub(crate) struct ActionCpus<'a> {
    pool: &'a CpuPool,
    /// Empty for an action that declares no CPUs.
    pub(crate) numbers: Vec<usize>,
    millis_each: u64,
}

impl CpuPool {
    /// Nodes on one machine should differ in `offset`, or they would all begin with the same CPU.
    pub(crate) fn new(numbers: &[usize], topology: &Topology, offset: usize) -> Self {
        let free =
            |&number: &usize| Cpu { number, node: topology.node_of(number), reserved_millis: 0 };
        let mut cpus: Vec<Cpu> = numbers.iter().map(free).collect();
        cpus.rotate_left(offset % numbers.len().max(1));
        Self(Mutex::new(cpus))
    }

    /// Takes the least reserved CPUs, as many as `visible_millis` rounded up, and spreads
    /// `reserved_millis` over them. CPUs that are equally reserved take turns.
    pub(crate) fn take(&self, visible_millis: u64, reserved_millis: u64) -> ActionCpus<'_> {
        let mut taken = ActionCpus { pool: self, numbers: Vec::new(), millis_each: 0 };
        if visible_millis == 0 {
            return taken;
        }
        let mut cpus = self.0.lock();
        let count =
            usize::try_from(visible_millis.div_ceil(1000)).unwrap_or(usize::MAX).min(cpus.len());
        taken.millis_each = reserved_millis / count.max(1) as u64;
        cpus.sort_by_key(|cpu| cpu.reserved_millis);
        if let Some(node) = best_node(&cpus, count) {
            cpus.sort_by_key(|cpu| cpu.node != node);
        }
        for cpu in &mut cpus[..count] {
            cpu.reserved_millis += taken.millis_each;
            taken.numbers.push(cpu.number);
        }
        cpus.rotate_left(count);
        drop(cpus);
        taken
    }

    /// Reserves the CPUs to which a persistent worker is already pinned.
    pub(crate) fn take_these(&self, numbers: &[usize], reserved_millis: u64) -> ActionCpus<'_> {
        let millis_each = reserved_millis / numbers.len().max(1) as u64;
        self.update(numbers, |reserved| reserved + millis_each);
        ActionCpus { pool: self, numbers: numbers.to_vec(), millis_each }
    }

    fn update(&self, numbers: &[usize], change: impl Fn(u64) -> u64) {
        if numbers.is_empty() {
            return;
        }
        for cpu in self.0.lock().iter_mut().filter(|cpu| numbers.contains(&cpu.number)) {
            cpu.reserved_millis = change(cpu.reserved_millis);
        }
    }
}

/// The NUMA node with the least reservations among those that have `count` CPUs as good as any.
/// `cpus` are sorted by their reservations.
fn best_node(cpus: &[Cpu], count: usize) -> Option<usize> {
    let worst = cpus[..count].last()?.reserved_millis;
    let of_node = |node: usize| cpus.iter().filter(move |cpu| cpu.node == node);
    let fits = |node: &usize| {
        of_node(*node).nth(count - 1).is_some_and(|cpu| cpu.reserved_millis <= worst)
    };
    let nodes: BTreeSet<usize> = cpus.iter().map(|cpu| cpu.node).collect();
    let reserved = |node: &usize| of_node(*node).map(|cpu| cpu.reserved_millis).sum::<u64>();
    nodes.into_iter().filter(fits).min_by_key(reserved)
}

impl Drop for ActionCpus<'_> {
    fn drop(&mut self) {
        self.pool.update(&self.numbers, |reserved| reserved.saturating_sub(self.millis_each));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_stays_in_one_numa_node_if_that_has_enough_free_cpus() {
        let cpu = |number| runtime::cpu_placement::Cpu {
            number,
            core: number,
            cache: 0,
            node: number % 2,
        };
        let topology = Topology((0..8).map(cpu).collect());
        let pool = CpuPool::new(&topology.numbers(), &topology, 0);
        let taken = [3000, 3000, 2000].map(|millis| pool.take(millis, millis));
        let cpus = taken.each_ref().map(|taken| BTreeSet::from_iter(taken.numbers.clone()));
        assert_eq!(cpus, [[0, 2, 4].into(), [1, 3, 5].into(), [6, 7].into()]);
        drop(taken);
        assert_eq!(pool.take(6000, 6000).numbers.len(), 6);
    }

    #[test]
    fn actions_share_a_cpu_only_when_no_other_is_free() {
        let pool = CpuPool::new(&[2, 3, 4, 5], &Topology::default(), 5);
        assert!(pool.take(0, 0).numbers.is_empty());
        let (two, worker) = (pool.take(1500, 1500), pool.take_these(&[2], 1000));
        assert_eq!(two.numbers, [3, 4]);
        let halves = [pool.take(500, 500), pool.take(500, 500)];
        assert_eq!(halves.each_ref().map(|half| half.numbers.clone()), [[5], [5]]);
        drop(worker);
        assert_eq!(pool.take(1000, 1000).numbers, [2]);
        assert_eq!(pool.take(9000, 1000).numbers.len(), 4);
        drop((two, halves));
        assert!(pool.0.lock().iter().all(|cpu| cpu.reserved_millis == 0));
        assert_ne!(pool.take(1000, 0).numbers, pool.take(1000, 0).numbers);
    }
}
