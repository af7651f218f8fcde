//! A store with one running core.

use super::{Outcome, thread_cpu};
use base::{
    clock::Clock,
    limits::Limits,
    settings::store::{Durability, StoreSettings},
};
use runtime::{
    cpu_placement::{CoreCpus, allowed_cpus},
    executor::IoBackend,
};
use std::{fs, path::Path, sync::Arc, time::Duration};
use store::{
    RunningCores, Store,
    disks::{ClaimedDisks, LocalDisks},
    shard::{RecoveryProgress, StoreContext},
};

/// The CPU on which the core runs.
pub(crate) const CORE_CPU: usize = 0;
/// The CPU on which the load runs.
pub(crate) const LOAD_CPU: usize = 1;
const INBOX_LEN_MAX: usize = 4096;

pub(crate) struct BenchStore {
    pub(crate) store: Store,
    cores: RunningCores,
}

impl BenchStore {
    /// Creates a store in a new directory.
    pub(crate) fn create(root: &Path, durability: Durability) -> Outcome<Self> {
        fs::create_dir(root).map_err(|error| format!("{}: {error}", root.display()))?;
        Self::open(root, durability)
    }

    /// Opens the store in a directory, or creates one there.
    pub(crate) fn open(root: &Path, durability: Durability) -> Outcome<Self> {
        let context = StoreContext::new(settings(root, durability));
        let cpus =
            [CoreCpus { own: CORE_CPU, helpers: allowed_cpus()?.numbers(), ..Default::default() }];
        let (now, progress) = (Clock::start().seconds(), Arc::new(RecoveryProgress::new(1)));
        let disks = ClaimedDisks::claim(&context, Arc::new(LocalDisks))?;
        let disks = disks.recover((&cpus, now), Duration::ZERO, &progress)?;
        let cores = store::prepare_cores(1, &limits());
        let store = cores.store();
        let frontend: store::CoreFrontend = Arc::new(|_| Box::pin(async {}));
        let cores =
            store::start_cores(cores, IoBackend::IoUring, &cpus, &limits(), disks, &frontend)?;
        Ok(Self { store, cores })
    }

    pub(crate) fn close(self) -> Outcome<()> {
        self.store.close();
        self.cores.join().map_err(|faults| format!("{faults} core ended by a fault").into())
    }

    /// Runs a load on this thread, pinned to [`LOAD_CPU`]. Returns the load's result, the time that
    /// it took, and the CPU time of the core during it.
    pub(crate) fn measure<T>(
        &self,
        load: impl Future<Output = Outcome<T>>,
    ) -> Outcome<(T, Duration, Duration)> {
        thread_cpu::pin_thread(&[LOAD_CPU])?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        // Once the core has answered, its thread exists and has its name.
        runtime.block_on(self.store.core_counts(0))?;
        let (began, core_before) =
            (std::time::Instant::now(), thread_cpu::cpu_time_of_thread("core-0")?);
        let value = runtime.block_on(load)?;
        let wall = began.elapsed();
        Ok((value, wall, thread_cpu::cpu_time_of_thread("core-0")?.saturating_sub(core_before)))
    }
}

fn settings(directory: &Path, durability: Durability) -> StoreSettings {
    StoreSettings {
        directory: directory.to_owned(),
        disks: Vec::new(),
        bytes_max: 0,
        free_bytes_min: 0,
        segment_bytes: 256 << 20,
        small_blob_bytes_max: 64 << 10,
        direct_write_bytes_min: 512 << 10,
        blob_bytes_max: 1 << 30,
        lease: Duration::from_secs(3600),
        lease_goal: Duration::ZERO,
        unused_max: Duration::ZERO,
        bytes_max_by_instance: Vec::new(),
        durability,
        scrub_bytes_per_second: 0,
        compress_bytes_per_second: 0,
    }
}

const fn limits() -> Limits {
    Limits {
        inbox_len_max: INBOX_LEN_MAX,
        in_flight_max: 1024,
        uploads_max: 64,
        waiting_upload_bytes: 0,
        upload_queue_bytes: 128 << 20,
        upload_idle: Duration::from_secs(60),
        blob_bytes_max: 1 << 30,
        tree_bytes_max: 1 << 26,
        tree_directories_max: 100_000,
    }
}
