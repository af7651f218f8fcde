//! Keeps a current [`ToolchainScan`] of the host's toolchain and of the images in directories.

use crate::reuse::toolchain_scan::ToolchainScan;
use action::container_images::ContainerImages;
use base::clock::Clock;
use parking_lot::{Condvar, Mutex};
use runtime::cpu_placement;
use sandbox::ToolchainMounts;
use std::{path::PathBuf, sync::Arc, thread, time::Duration};

/// For this long after the node's start, actions wait for the first scan.
const FIRST_SCAN_WAIT: Duration = Duration::from_secs(10);
/// Sandboxes keep the mounts of a replaced toolchain for up to 10 s.
const STALE_MOUNT_TIME: Duration = Duration::from_secs(11);
const RETRY_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct HostToolchain {
    mounts: ToolchainMounts,
    images: Vec<PathBuf>,
    /// Whether other machines may reuse this one's runs, for which the contents have to be known.
    is_in_cluster: bool,
    /// Those of actions, so that a scan delays no request.
    cpus: Vec<usize>,
    clock: Clock,
    state: Mutex<State>,
    has_scanned: Condvar,
}

#[derive(Clone)]
enum State {
    FirstScan,
    Rescan,
    Known(Arc<ToolchainScan>),
    Failed(Duration),
}

impl HostToolchain {
    pub(crate) fn start(
        mounts: ToolchainMounts,
        images: &ContainerImages,
        is_in_cluster: bool,
        cpus: Vec<usize>,
    ) -> Arc<Self> {
        let toolchain = Arc::new(Self {
            mounts,
            images: images.directories().cloned().collect(),
            is_in_cluster,
            cpus,
            clock: Clock::start(),
            state: Mutex::new(State::FirstScan),
            has_scanned: Condvar::new(),
        });
        toolchain.start_scan(&mut toolchain.state.lock(), Duration::ZERO);
        toolchain
    }

    /// `None` while the files are unknown.
    pub(super) fn current(self: &Arc<Self>) -> Option<Arc<ToolchainScan>> {
        let mut state = self.state.lock();
        let is_first = |state: &mut State| matches!(state, State::FirstScan);
        let patience = FIRST_SCAN_WAIT.saturating_sub(self.clock.now());
        self.has_scanned.wait_while_for(&mut state, is_first, patience);
        let seen = state.clone();
        drop(state);
        match seen {
            State::Known(scan) if scan.is_current() => return Some(scan),
            State::Known(_) => {}
            State::Failed(time) if self.clock.now() > time + RETRY_AFTER => {}
            _ => return None,
        }
        let mut state = self.state.lock();
        if !matches!(std::mem::replace(&mut *state, State::Rescan), State::Rescan) {
            tracing::info!("scanning the toolchain again; no results are reused meanwhile");
            self.start_scan(&mut state, STALE_MOUNT_TIME);
        }
        None
    }

    fn start_scan(self: &Arc<Self>, state: &mut State, valid_after: Duration) {
        let toolchain = self.clone();
        let thread = thread::Builder::new().name("toolchain".to_owned());
        if thread.spawn(move || toolchain.scan(valid_after)).is_err() {
            *state = State::Failed(self.clock.now());
        }
    }

    fn scan(&self, valid_after: Duration) {
        // The workers report it if that fails.
        let _ = cpu_placement::bind_thread(&self.cpus);
        let mounts = self.mounts.get().iter().map(|mount| mount.source.clone());
        // Unlike a part of the toolchain, an image may be behind a symlink.
        let roots = mounts.chain(self.images.iter().map(|image| image.join(".")));
        let scan = ToolchainScan::new(roots.collect()).map(Arc::new).inspect_err(|error| {
            tracing::warn!(%error, "can't watch the toolchain, so its results are not reused");
        });
        let scan = scan.ok();
        thread::sleep(valid_after);
        *self.state.lock() =
            scan.clone().map_or_else(|| State::Failed(self.clock.now()), State::Known);
        self.has_scanned.notify_all();
        if let Some(scan) = scan.filter(|_| self.is_in_cluster) {
            match scan.hash_contents() {
                Ok(()) => tracing::info!("nodes with an equal toolchain now share observed runs"),
                Err(error) => tracing::warn!(%error, "only this node reuses its observed runs"),
            }
        }
    }
}
