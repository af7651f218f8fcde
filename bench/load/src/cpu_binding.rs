//! The CPUs that a thread may run on. Scripts bind the client to one CPU; a thread that plays a
//! server takes the others, as the measured servers do.

use rustix::{
    io,
    thread::{CpuSet, sched_getaffinity},
};

/// All possible CPUs; the kernel ignores those that do not exist.
pub fn all_cpus() -> CpuSet {
    let mut cpus = CpuSet::new();
    (0..CpuSet::MAX_CPU).for_each(|cpu| cpus.set(cpu));
    cpus
}

/// The CPUs that the calling thread is not bound to; none if it is not bound.
pub fn cpus_without_client() -> io::Result<CpuSet> {
    let own = sched_getaffinity(None)?;
    let mut cpus = all_cpus();
    (0..CpuSet::MAX_CPU).filter(|cpu| own.is_set(*cpu)).for_each(|cpu| cpus.unset(cpu));
    Ok(cpus)
}
