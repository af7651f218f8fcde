//! The disks on which a run depends. Only the failure of one of these starts it again, and their
//! drains wait for it.

use cache::{DiskCheck, DiskHold, OpenDisk};
use parking_lot::Mutex;
use std::{io, sync::Arc};

/// The worker sets them, and the scheduler loop reads them.
#[derive(Clone, Default)]
pub struct UsedDisks(Arc<Mutex<Vec<DiskHold>>>);

impl UsedDisks {
    pub fn add<'a>(&self, disks: impl IntoIterator<Item = &'a Arc<OpenDisk>>) {
        let mut holds = self.0.lock();
        for disk in disks {
            if holds.iter().all(|hold| !Arc::ptr_eq(&hold.disk, disk)) {
                holds.push(disk.hold());
            }
        }
    }

    pub fn retain(&self, is_used: impl Fn(&OpenDisk) -> bool) {
        self.0.lock().retain(|hold| is_used(&hold.disk));
    }

    pub(crate) fn has_retired(&self) -> bool {
        self.0.lock().iter().any(|hold| hold.disk.is_retired())
    }

    /// Finds a disk that has failed during the run, which may have got errors from it. May block.
    pub fn check(&self, own: &OpenDisk, has_action_failed: bool) -> io::Result<()> {
        own.check(DiskCheck::OpenToWrite)?;
        let check = if has_action_failed { DiskCheck::Read } else { DiskCheck::Open };
        let mut disks: Vec<_> = self.0.lock().iter().map(|hold| hold.disk.clone()).collect();
        disks.retain(|disk| has_action_failed || disk.root != own.root);
        disks.iter().try_for_each(|disk| disk.check(check))
    }
}
