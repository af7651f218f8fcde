//! Decides which disks are in service. `docs/reference/disks.md` has the operator's view.
//!
//! 1. A start locks all disks and reads their manifests (`startup.rs`, `manifest.rs`).
//! 2. One task for each disk probes it, retires it when it fails, and opens it again
//!    (`supervisor.rs`).
//! 3. The manager adds and removes disks, assigns the homes of action results, commits the
//!    manifest and tells the cores (`manager.rs`, `homes.rs`, `commit.rs`).
//!
//! Blobs need no coordination: any copy of one is right. Action results can be replaced and
//! deleted, so only the manifest's newest version says which of their records are valid.

mod commit;
mod homes;
mod host;
mod label;
pub(crate) mod manager;
mod manifest;
pub(crate) mod open_disk;
mod probe;
pub(crate) mod startup;
mod state_disk;
mod supervisor;

pub use crate::disks::{
    host::{DiskHost, DiskLock, LocalDisks},
    open_disk::{DiskHold, OpenDisk, SpaceWatch},
    probe::DiskCheck,
    startup::{ClaimedDisks, RecoveredDisks},
    state_disk::{DiskRoot, StateDisk},
};

use crate::blob::Result;
use base::blob_error::BlobError;
use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// 2⁶⁴ divided by the golden ratio. Its multiples are spread evenly.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The state of a store's disks. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Disks {
    list: watch::Sender<Arc<DiskList>>,
    next_choice: Arc<AtomicU64>,
}

/// The disks of a store at one moment.
#[derive(Debug, Default)]
pub struct DiskList {
    /// In the order of the settings at the start; later ones follow.
    pub disks: Vec<DiskStatus>,
    /// Whether the store can take all requests.
    pub is_serving: bool,
    /// Changes when the store loses a disk's content, and when that disk is replaced; 0 = never.
    pub loss_id: u64,
    /// Bytes that the store may hold. Failed disks count until they are removed from the settings.
    pub capacity: u64,
    /// Grows when a disk enters or leaves service, or starts or stops draining.
    pub generation: u64,
}

/// One disk of a [`DiskList`].
#[derive(Clone, Debug)]
pub struct DiskStatus {
    /// Its directory.
    pub path: PathBuf,
    /// What it does.
    pub state: DiskState,
    /// Why it is out of service, or can't be drained; otherwise empty.
    pub problem: String,
    /// I/O errors since the start of the process.
    pub errors: Arc<AtomicU64>,
    /// Set while it is in service.
    pub open: Option<Arc<OpenDisk>>,
}

/// What a disk does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// It was just added to the settings.
    Opening,
    /// It is in service.
    Serving,
    /// It does not respond, and the store can't do without it.
    Stalled,
    /// Its content is moving to the other disks.
    Draining,
    /// It is empty and no longer used.
    Drained,
    /// It is out of service until it works again.
    Failed,
}

impl DiskState {
    /// All states.
    pub const ALL: [Self; 6] =
        [Self::Opening, Self::Serving, Self::Stalled, Self::Draining, Self::Drained, Self::Failed];

    /// The name in metrics and on pages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Opening => "opening",
            Self::Serving => "serving",
            Self::Stalled => "stalled",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Failed => "failed",
        }
    }
}

impl DiskList {
    /// The disks in service.
    pub fn open_disks(&self) -> impl Iterator<Item = &Arc<OpenDisk>> + Clone {
        self.disks.iter().filter_map(|disk| disk.open.as_ref())
    }

    /// Disk space that blobs and results use.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.open_disks().map(|disk| disk.usage.bytes()).sum()
    }
}

impl Disks {
    /// The disks now.
    #[must_use]
    pub fn current(&self) -> Arc<DiskList> {
        self.list.borrow().clone()
    }

    /// Follows the changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<DiskList>> {
        self.list.subscribe()
    }

    /// A disk for a file that will become a blob. Each is chosen in proportion to its weight.
    ///
    /// # Errors
    /// No disk is in service.
    pub fn for_temporary_file(&self) -> Result<Arc<OpenDisk>> {
        let list = self.current();
        let preferred = best_disks(list.open_disks(), |disk| disk.drawbacks()).into_iter();
        let total: u128 = preferred.clone().map(|disk| u128::from(disk.weight())).sum();
        let fraction = self.next_choice.fetch_add(GOLDEN_STEP, Ordering::Relaxed) >> 32;
        let mut point = (total * u128::from(fraction)) >> 32;
        let mut rest = preferred.skip_while(|disk| {
            point.checked_sub(disk.weight().into()).map(|left| point = left).is_some()
        });
        rest.next().or_else(|| list.open_disks().next()).cloned().ok_or_else(no_disk_error)
    }
}

/// The candidates that have the least against them, in their order.
pub fn best_disks<T, D: Ord + Copy>(
    candidates: impl IntoIterator<Item = T>,
    drawbacks: impl Fn(&T) -> D,
) -> Vec<T> {
    let rated: Vec<(D, T)> = candidates.into_iter().map(|it| (drawbacks(&it), it)).collect();
    let least = rated.iter().map(|(drawbacks, _)| *drawbacks).min();
    rated.into_iter().filter(|(drawbacks, _)| Some(*drawbacks) == least).map(|it| it.1).collect()
}

/// The error of a write for which no disk is in service.
pub(crate) fn no_disk_error() -> BlobError {
    io::Error::other("too few of the store's disks are in service; see the node's log").into()
}
