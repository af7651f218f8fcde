//! `DATA/DELETIONS` has the action results that were deleted. Each disk has a copy.

use base::state_file::replace_file_synced;
use cache::{DiskRoot, Disks, action_cache::DeletionSet};
use futures_util::future::join_all;
use std::{fs, io, io::Write, sync::Arc, time::Duration};
use tokio::{task::spawn_blocking, time::timeout};

const NAME: &str = "DELETIONS";
/// How long a save waits for a disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Merges the copies. Other nodes supply what a damaged one lacks.
pub(crate) fn load(deletions: &DeletionSet, disks: &Disks) {
    for disk in disks.current().open_disks() {
        let path = disk.layout().root().join(NAME);
        let is_damaged = match fs::read(&path) {
            Ok(file) => !deletions.load(&file),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        if is_damaged {
            tracing::warn!(path = %path.display(), "can't read the deletions; ignoring this copy");
        }
    }
}

/// Never returns.
pub(crate) async fn keep_saved(deletions: Arc<DeletionSet>, disks: Disks) {
    deletions.keep_saved(|file| save(&disks, file)).await;
}

/// Succeeds if one disk has it.
async fn save(disks: &Disks, file: Arc<[u8]>) -> io::Result<()> {
    let list = disks.current();
    let saves = list.open_disks().map(|disk| {
        let (root, file) = (disk.root.clone(), file.clone());
        async move { timeout(SAVE_TIMEOUT, spawn_blocking(move || write(&root, &file))).await?? }
    });
    let outcomes = join_all(saves).await.into_iter();
    outcomes.fold(Err(io::Error::other("no disk is in service")), io::Result::or)
}

fn write(root: &DiskRoot, content: &[u8]) -> io::Result<()> {
    root.with_path(NAME, |path| replace_file_synced(path, |file| file.write_all(content)))?;
    root.with_path("", |directory| fs::File::open(directory)?.sync_all())
}
