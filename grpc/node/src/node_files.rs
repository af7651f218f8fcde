//! Keeps the node's own files on a healthy disk, the state disk.
//!
//! 1. A start continues on the disk that got `builds/` last, wherever that is mounted now.
//! 2. When that disk fails, is drained or is full, the best other one takes the role. The owners
//!    of the files continue there with what they have in memory.
//! 3. Files on any other disk are copied to the state disk, synced, and removed. That completes a
//!    drain, also after a crash, and brings back the builds of a disk that returns.

use crate::upstream::save_upstream_since;
use builds::{BuildContext, EVENTS_DIRECTORY, RECORDS_DIRECTORY, findings};
use cache::{Backlog, DiskList, DiskRoot, Disks, OpenDisk, StateDisk, StoreLayout};
use fetch::images;
use scheduler::{InputSampleTable, SizeFile};
use std::{
    cmp::Reverse,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

/// How often the state disk is checked for free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a move for lack of space, so that the files do not go back and forth.
const FULL_PAUSE: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Their owners always write them whole, so the newer one wins.
const REPLACED_FILES: [&str; 3] =
    [SizeFile::NAME, InputSampleTable::FILE_NAME, findings::DIRECTORY];

/// Step 1.
pub(crate) fn find_state_disk(list: &DiskList) -> Option<&Arc<OpenDisk>> {
    list.open_disks().min_by_key(|disk| {
        let records = fs::metadata(disk.root.path().join(RECORDS_DIRECTORY)).ok();
        (Reverse(records.map(|it| it.created().ok())), disk.drawbacks_for_node_files(true))
    })
}

pub(crate) fn best_disk(list: &DiskList, for_programs: bool) -> Option<&Arc<OpenDisk>> {
    list.open_disks().min_by_key(|disk| disk.drawbacks_for_node_files(for_programs))
}

pub(crate) struct NodeFiles {
    pub(crate) disks: Disks,
    pub(crate) state_disk: StateDisk,
    pub(crate) builds: BuildContext,
    /// With the time since which the store has an upstream.
    pub(crate) backlog: Option<(Backlog, u64)>,
    pub(crate) has_images: bool,
    /// Held while files go to the trash. Their disk must not get the role back meanwhile.
    pub(crate) removing: Mutex<()>,
}

impl NodeFiles {
    /// Never returns.
    pub(crate) async fn run(self) {
        let mut root = self.state_disk.current();
        let mut former: Vec<DiskRoot> = Vec::new();
        let mut stays_until = Instant::now();
        loop {
            let next = tokio::select! {
                biased;
                next = self.wait_for_next(&root, &mut stays_until) => next,
                () = self.collect_files(&root, &former) => return,
            };
            former.push(std::mem::replace(&mut root, next));
            former.retain(|root| !root.is_retired());
            self.builds.move_to(root.clone()).await;
            self.state_disk.set(root.clone());
            if root.is_retired() {
                let has_disk = |list: &Arc<DiskList>| list.open_disks().next().is_some();
                drop(self.disks.subscribe().wait_for(has_disk).await);
            }
        }
    }

    /// Step 2. Returns the retired disk itself if there is no other, so that its files are closed.
    async fn wait_for_next(&self, root: &DiskRoot, stays_until: &mut Instant) -> DiskRoot {
        let mut lists = self.disks.subscribe();
        loop {
            let list = lists.borrow_and_update().clone();
            let Some(best) = best_disk(&list, self.has_images) else { return root.clone() };
            let own = list.open_disks().find(|disk| disk.root == *root);
            // A slow disk recovers or is retired soon.
            let may_leave = Instant::now() >= *stays_until;
            let faults = |disk: &OpenDisk| {
                (disk.is_draining(), self.has_images && disk.is_noexec, may_leave && disk.is_full())
            };
            if own.is_none_or(|own| faults(best) < faults(own)) {
                if own.is_some_and(|own| own.is_full()) {
                    *stays_until = Instant::now() + FULL_PAUSE;
                }
                let directory = best.root.path().display();
                tracing::info!(%directory, "builds, images and the backlog continue on this disk");
                drop(self.removing.lock().await);
                best.may_have_node_files.store(true, Relaxed);
                return best.root.clone();
            }
            let pause = if list.disks.len() > 1 { CHECK_INTERVAL } else { Duration::MAX };
            drop(timeout(pause, lists.changed()).await);
        }
    }

    /// Step 3. Never returns. Actions may still use the images on `former` state disks.
    async fn collect_files(&self, to: &DiskRoot, former: &[DiskRoot]) {
        let mut lists = self.disks.subscribe();
        loop {
            let list = lists.borrow_and_update().clone();
            let mut has_failed = false;
            for disk in list.open_disks().filter(|disk| disk.may_have_node_files.load(Relaxed)) {
                let collect = self.collect_from(disk, to, former.contains(&disk.root));
                if let Ok(Err(error)) = self.state_disk.unless_retired(&disk.root, collect).await {
                    let directory = disk.root.path().display();
                    tracing::warn!(%directory, %error, "can't move the node's files off a disk");
                    has_failed = true;
                }
            }
            match has_failed {
                true => sleep(RETRY_PAUSE).await,
                false => drop(lists.changed().await),
            }
        }
    }

    async fn collect_from(
        &self,
        disk: &OpenDisk,
        to: &DiskRoot,
        is_former: bool,
    ) -> io::Result<()> {
        let since = self.backlog.as_ref().map(|(_, since)| *since);
        let mut names = [&REPLACED_FILES[..], &[EVENTS_DIRECTORY, RECORDS_DIRECTORY]].concat();
        names.extend(since.map(|_| Backlog::DIRECTORY));
        names.extend((!is_former).then_some(images::DIRECTORY));
        let names = on_disk(&disk.root, move |root| {
            since.into_iter().for_each(|since| save_upstream_since(root, since));
            names.retain(|name| !matches!(root.join(name).try_exists(), Ok(false)));
            Ok(names)
        });
        let names = names.await?;
        if disk.root == *to {
            return Ok(());
        }
        if is_former || !names.is_empty() {
            self.move_files(&disk.root, to, names).await?;
        }
        disk.may_have_node_files.store(false, Relaxed);
        Ok(())
    }

    async fn move_files(
        &self,
        from: &DiskRoot,
        to: &DiskRoot,
        names: Vec<&'static str>,
    ) -> io::Result<()> {
        let target = to.clone();
        let copied = on_disk(from, move |root| {
            let copy = |name| target.with_path(name, |path| copy_newer(&root.join(name), path));
            REPLACED_FILES.into_iter().try_for_each(copy)
        });
        copied.await.and(self.builds.adopt(from.clone()).await)?;
        if let Some((backlog, _)) = &self.backlog
            && names.contains(&Backlog::DIRECTORY)
        {
            backlog.adopt(from).await?;
            let target = to.clone();
            on_disk(from, move |root| copy_unreadable_logs(root, &target)).await?;
        }
        on_disk(to, |root| Ok(rustix::fs::syncfs(File::open(root)?)?)).await?;
        let removing = self.removing.lock().await;
        let directories = on_disk(from, move |root| move_to_trash(root, &names)).await?;
        drop(removing);
        let remove = move |root: &Path| {
            let trash = StoreLayout::new(root).trash_directory();
            // The next start removes what is left.
            directories.into_iter().for_each(|name| drop(fs::remove_dir_all(trash.join(name))));
            Ok(())
        };
        on_disk(from, remove).await
    }
}

async fn on_disk<T: Send + 'static>(
    root: &DiskRoot,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let root = root.clone();
    spawn_blocking(move || root.with_path("", work)).await?
}

/// Copies a file or a directory of files. What can't be read is left out.
fn copy_newer(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        let mut files = fs::read_dir(from)?.flatten().filter(|file| file.path().is_file());
        return files.try_for_each(|file| copy_newer(&file.path(), &to.join(file.file_name())));
    }
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    if modified(from) > modified(to)
        && let Ok(content) = fs::read(from)
    {
        replace_file(to, &content)?;
    }
    Ok(())
}

/// They are the only record of their writes, so one that can't be copied keeps its disk in use.
fn copy_unreadable_logs(root: &Path, to: &DiskRoot) -> io::Result<()> {
    for log in Backlog::unreadable_logs(root) {
        let content = fs::read(log.path()).map_err(|error| {
            io::Error::other(format!("{}: {error}; move or delete it", log.path().display()))
        })?;
        to.with_path(Backlog::DIRECTORY, |directory| {
            fs::create_dir_all(directory)?;
            replace_file(&directory.join(log.file_name()), &content)
        })?;
    }
    Ok(())
}

fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    // The owner may be writing the file with the extension `new`.
    let copy = path.with_extension("copy");
    fs::write(&copy, content)?;
    fs::rename(&copy, path)
}

/// Removes files, and returns the names of the directories in the trash.
fn move_to_trash(root: &Path, names: &[&str]) -> io::Result<Vec<PathBuf>> {
    let trash = StoreLayout::new(root).trash_directory();
    let mut directories = Vec::new();
    for name in names {
        let path = root.join(name);
        if !path.is_dir() {
            fs::remove_file(path)?;
            continue;
        }
        let aside = PathBuf::from(uuid::Uuid::new_v4().to_string());
        fs::rename(path, trash.join(&aside))?;
        directories.push(aside);
    }
    Ok(directories)
}
