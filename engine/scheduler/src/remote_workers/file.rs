//! The file with the offers of the remote workers, so that their actions wait for them after a
//! restart. It has a `QueueUpdate`. No error here stops a node.

use base::state_file::replace_file_synced;
use cache::StateDisk;
use prost::Message;
use proto::node::{QueueUpdate, SeenOffer};
use std::{
    fs::File,
    io::{Read, Write},
    path::PathBuf,
    thread::{self, JoinHandle},
};

const NAME: &str = "WORKERS";
const BYTES_MAX: u64 = 16 << 20;

pub(crate) struct WorkerFile {
    disk: StateDisk,
    /// What was read or written last, and on which disk.
    pub(crate) offers: Vec<SeenOffer>,
    directory: PathBuf,
    writer: Option<JoinHandle<()>>,
}

impl WorkerFile {
    /// Blocks. A file that is missing or damaged has no offers.
    pub(crate) fn open(disk: StateDisk) -> Self {
        let directory = disk.current().path().to_owned();
        let mut bytes = Vec::new();
        drop(
            File::open(directory.join(NAME))
                .map(|file| file.take(BYTES_MAX).read_to_end(&mut bytes)),
        );
        let offers = QueueUpdate::decode(&*bytes).unwrap_or_default().offers;
        Self { disk, offers, directory, writer: None }
    }

    /// Starts a write if the offers or the disk have changed, and the last write has ended.
    pub(crate) fn update(&mut self, offers: Vec<SeenOffer>) {
        let disk = self.disk.current();
        let is_saved =
            offers == self.offers && (offers.is_empty() || disk.path() == self.directory);
        if is_saved || self.writer.as_ref().is_some_and(|writer| !writer.is_finished()) {
            return;
        }
        self.offers.clone_from(&offers);
        self.directory = disk.path().to_owned();
        let bytes = QueueUpdate { offers, ..QueueUpdate::default() }.encode_to_vec();
        let write = move || {
            let saved = disk
                .with_path(NAME, |path| replace_file_synced(path, |file| file.write_all(&bytes)));
            if let Err(error) = saved {
                tracing::warn!(%error, "can't save the list of remote workers");
            }
        };
        self.writer = thread::Builder::new().name("workers".to_owned()).spawn(write).ok();
    }

    /// Saves the last changes, and waits for that.
    pub(crate) fn finish(&mut self, offers: Vec<SeenOffer>) {
        drop(self.writer.take().map(JoinHandle::join));
        self.update(offers);
        drop(self.writer.take().map(JoinHandle::join));
    }
}
