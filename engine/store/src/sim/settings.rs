//! The random settings of a simulation: those of the store, its blobs, and the faults.

use crate::shard::StoreContext;
use base::{
    digest::{Digest, DigestFunction},
    limits::Limits,
    random::SeededRandom,
    settings::store::{Durability, StoreSettings},
};
use bytes::Bytes;
use runtime::simulated::FaultPlan;
use std::time::Duration;

/// The lease of the simulated stores.
pub const LEASE: Duration = Duration::from_secs(3);
/// Block size of the disk.
const BLOCK_BYTES: u64 = 4096;

/// The faults of a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The node stops at random points, but the disk works.
    None,
    /// Some background tasks take long.
    Slow,
    /// Some calls fail, or do only a part.
    Errors,
    /// Some syncs fail, and lose what they should have written.
    FailedSyncs,
    /// Bits flip while the node is down.
    BitFlips,
    /// Bits flip at any time.
    Damage,
    /// The file system is nearly full.
    FullDisk,
}

#[derive(Clone, Debug)]
pub struct SimulationSettings {
    pub durability: Durability,
    pub shards: u16,
    pub(crate) fault: FaultKind,
    /// Whether clients write more than the store can keep.
    pub(crate) is_overfull: bool,
    pub(crate) scrubs: bool,
    /// Whether the store compresses blobs. Most of the blobs can be compressed then.
    pub(crate) compresses: bool,
    pub small_blob_bytes_max: u64,
    pub segment_bytes: u64,
    pub bytes_max: u64,
    pub clients: usize,
    pub(crate) steps: usize,
    /// Whether the clients run on the cores, as connections do, and not on other threads.
    pub(crate) clients_on_cores: bool,
}

impl SimulationSettings {
    pub fn new(random: &mut SeededRandom) -> Self {
        let troubles = [
            FaultKind::None,
            FaultKind::None,
            FaultKind::Slow,
            FaultKind::Errors,
            FaultKind::FailedSyncs,
            FaultKind::BitFlips,
            FaultKind::Damage,
            FaultKind::FullDisk,
        ];
        let is_overfull = random.chance_per_mille(400);
        Self {
            durability: random.choose(&[Durability::Epoch, Durability::Sync]),
            shards: random.choose(&[1, 1, 2, 3]),
            fault: random.choose(&troubles),
            is_overfull,
            scrubs: random.chance_per_mille(300),
            compresses: false,
            small_blob_bytes_max: random.choose(&[512, 4096, 10_000]),
            segment_bytes: random.choose(&[20_000, 60_000, 200_000]),
            bytes_max: if is_overfull { 150_000 + random.below(300_000) } else { 0 },
            clients: 1 + random.index(5),
            steps: 4 + random.index(40),
            clients_on_cores: false,
        }
    }

    /// The settings of the store, new for each process.
    pub fn config(&self) -> StoreContext {
        let mut context = StoreContext::new(StoreSettings {
            directory: "/store".into(),
            disks: Vec::new(),
            bytes_max: self.bytes_max,
            free_bytes_min: 0,
            segment_bytes: self.segment_bytes,
            small_blob_bytes_max: self.small_blob_bytes_max,
            direct_write_bytes_min: 0,
            blob_bytes_max: 4 << 20,
            lease: LEASE,
            lease_goal: LEASE * 4,
            unused_max: Duration::ZERO,
            bytes_max_by_instance: Vec::new(),
            durability: self.durability,
            scrub_bytes_per_second: if self.scrubs { 200_000 } else { 0 },
            compress_bytes_per_second: if self.compresses { 1 << 30 } else { 0 },
        });
        if self.steps.is_multiple_of(2) {
            context.resources.open_segments_max = 1;
        }
        context
    }

    pub fn limits() -> Limits {
        Limits::FOR_TESTS
    }

    /// The faults while a node runs.
    pub(crate) fn fault_plan(&self) -> FaultPlan {
        // Derived from another number: one more random number would change the runs of all seeds.
        let links_max =
            if self.steps.is_multiple_of(4) { 2 } else { FaultPlan::default().links_max };
        let good = FaultPlan { links_max, ..FaultPlan::default() };
        match self.fault {
            FaultKind::None | FaultKind::BitFlips | FaultKind::Damage => good,
            FaultKind::Slow => {
                FaultPlan { background_delay_max: Duration::from_millis(40), slow_jobs: 20, ..good }
            }
            FaultKind::Errors => FaultPlan { failed_calls: 15, partial_calls: 40, ..good },
            FaultKind::FailedSyncs => FaultPlan { failed_syncs: 100, ..good },
            FaultKind::FullDisk => FaultPlan { disk_pages: 400_000 / BLOCK_BYTES, ..good },
        }
    }
}

/// A blob that clients know.
#[derive(Clone, Debug)]
pub(crate) struct TestBlob {
    pub digest: Digest,
    pub bytes: Bytes,
}

/// Random blobs, small and large ones. If they are `compressible`, three of four take half as much
/// then.
pub(crate) fn random_blobs(
    random: &mut SeededRandom,
    count: usize,
    compressible: bool,
) -> Vec<TestBlob> {
    let content = |at: usize| {
        let size = match random.below(20) {
            0..8 => 1 + random.index(500),
            8..14 => 1 + random.index(5000),
            14..19 => 5000 + random.index(30_000),
            _ => 100_000 + random.index(300_000),
        };
        let mut bytes = Vec::with_capacity(size + 8);
        let bits =
            if compressible && !at.is_multiple_of(4) { u64::MAX / 0xff * 0x0f } else { u64::MAX };
        while bytes.len() < size {
            bytes.extend_from_slice(&(random.next_u64() & bits).to_le_bytes());
        }
        bytes.truncate(size);
        let bytes = Bytes::from(bytes);
        // Clients with different digest functions share the store.
        let function = DigestFunction::ALL[at % DigestFunction::ALL.len()];
        TestBlob { digest: function.digest(&bytes), bytes }
    };
    (0..count).map(content).collect()
}
