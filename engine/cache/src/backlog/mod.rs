//! The backlog: blobs and action results that clients were told are stored, and that still have to
//! be written to the upstream cache. The blobs' bytes stay in this node's store.
//!
//! 1. [`Backlog::enqueue`] sends items to the [`BacklogWriter`], which runs on the tier thread.
//! 2. The writer appends them to the log on disk ([`log`]) and then answers. From here on they
//!    survive the end of the process.
//! 3. It extends the leases of their blobs again and again, so that the store does not evict them.
//! 4. The queue ([`queue`]) decides what is uploaded next, when, and after which pause.
//! 5. The uploader ([`uploader`]) writes blobs first, and a result only after all of its blobs.
//! 6. Items that the upstream has leave the queue and the log.
//! 7. When the state disk changes, the writer starts a log there with the items of its queue.
//!
//! Invariant: either all items of a call are in the log when it succeeds, or the caller gets an
//! error and has to write them itself.
//! Invariant: an item that stays missing for ten minutes is given up, logged and counted. An item
//! that the upstream refuses stays, and is tried again every hour.

mod log;
mod queue;
mod record;
mod source;
mod uploader;
mod writer;

pub(crate) use self::source::{BacklogSource, CasBacklogSource};
pub use self::writer::BacklogWriter;

use self::log::{BacklogLog, LogDamage};
use base::{blob_error::BlobError, digest::Digest};
use std::{fs::DirEntry, io, path::Path, sync::Arc, time::Duration};
use store::disks::{DiskRoot, StateDisk};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// Calls that wait for the writer; the next one waits until there is capacity.
const ENQUEUE_REQUESTS_MAX: usize = 1024;

/// What has to be written to the upstream. Blobs sort before results.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum BacklogItem {
    /// A blob of this node's store.
    #[display("blob {_0}")]
    Blob(Digest),
    /// The result that this node has stored for an action.
    #[display("result of {action} in {instance:?}")]
    ActionResult {
        /// The instance under which it is stored.
        instance: String,
        /// The action.
        action: Digest,
    },
}

/// The limits of a backlog.
#[derive(Clone, Debug)]
pub struct BacklogConfig {
    /// Items that may be pending; further ones are refused. Each takes about 300 bytes of memory.
    pub items_max: usize,
    /// Whether `enqueue` waits for fsync. Without it a power failure may lose the last second; the
    /// end of the process loses nothing.
    pub sync: bool,
    /// Uploads at the same time. An upload is a batch of small blobs, one large blob or one result.
    pub in_flight_max: usize,
}

/// Why items were not added.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BacklogError {
    /// `items_max` items are pending.
    #[error("the backlog of writes to the upstream cache is full")]
    Full,
    /// A record can't hold the name of the instance.
    #[error("the instance name has {0} bytes, more than {max}", max = record::INSTANCE_BYTES_MAX)]
    InstanceNameTooLong(usize),
    /// The log could not be written.
    #[error("backlog: {0}")]
    Disk(Arc<io::Error>),
    /// The writer has ended.
    #[error("the backlog has stopped")]
    Stopped,
}

impl From<BacklogError> for BlobError {
    fn from(error: BacklogError) -> Self {
        match error {
            BacklogError::Full => Self::Overloaded,
            BacklogError::Disk(error) => Self::Disk(error),
            BacklogError::Stopped => Self::Stopped,
            BacklogError::InstanceNameTooLong(_) => {
                Self::Upstream(format!("can't write to the upstream cache: {error}").into())
            }
        }
    }
}

/// The state and the counters of a backlog, for metrics. Counters start with the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogStatus {
    /// Pending blobs.
    pub blobs: usize,
    /// Pending action results.
    pub action_results: usize,
    /// Pending items that the upstream refused. They are tried again every hour and at each start.
    pub refused: usize,
    /// The age of the oldest pending item, within this process.
    pub oldest_age: Option<Duration>,
    /// Items that may be pending.
    pub items_max: usize,
    /// Bytes of the log on disk.
    pub disk_bytes: u64,
    /// Attempts to upload an item.
    pub attempts: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// Items that the upstream has.
    pub written: u64,
    /// Items given up because they stayed missing.
    pub missing_locally: u64,
    /// Damaged ranges found in the log at the start. Each may have been an item.
    pub damaged_ranges: u64,
}

/// The handle to a backlog. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Backlog {
    requests: mpsc::Sender<EnqueueRequest>,
    queries: mpsc::Sender<PendingQuery>,
    status_receiver: watch::Receiver<PublishedStatus>,
}

/// Items to add, and the channel for the answer.
#[derive(Debug)]
struct EnqueueRequest {
    items: Vec<BacklogItem>,
    reply: oneshot::Sender<Result<(), BacklogError>>,
}

/// An item, and the channel for whether it is pending.
type PendingQuery = (BacklogItem, oneshot::Sender<bool>);

/// The last status, without the age of the oldest item, which grows by itself.
#[derive(Clone, Copy, Debug, Default)]
struct PublishedStatus {
    status: BacklogStatus,
    oldest_since: Option<Instant>,
}

impl PublishedStatus {
    const fn pending(&self) -> usize {
        self.status.blobs + self.status.action_results
    }
}

impl Backlog {
    /// The directory of the log.
    pub const DIRECTORY: &str = "backlog";

    /// Opens the log on the state disk, and creates it if it is missing. Nothing is uploaded, and
    /// no call is answered, until [`BacklogWriter::run`] runs.
    ///
    /// # Errors
    /// The disk's; `InvalidData` where a later version of this program wrote the log.
    pub fn open(disk: StateDisk, config: BacklogConfig) -> io::Result<(Self, BacklogWriter)> {
        let root = disk.current();
        let directory = root.create_directory(Self::DIRECTORY)?;
        let (log, damage) = BacklogLog::open(&directory, config.sync)?;
        let pending = log.pending_items();
        if damage != LogDamage::default() {
            tracing::error!(
                directory = %directory.display(),
                damaged = damage.damaged_ranges,
                torn = damage.truncated_segments,
                strangers = damage.unknown_files,
                pending = pending.len(),
                "the backlog's log is damaged; the readable items are used",
            );
        }
        let is_blob = |item: &BacklogItem| matches!(item, BacklogItem::Blob(_));
        let blobs = pending.iter().filter(|(_, item)| is_blob(item)).count();
        let status = BacklogStatus {
            blobs,
            action_results: pending.len() - blobs,
            items_max: config.items_max,
            disk_bytes: log.disk_bytes(),
            damaged_ranges: damage.damaged_ranges,
            ..BacklogStatus::default()
        };
        let oldest_since = (!pending.is_empty()).then(Instant::now);
        let (requests, inbox) = mpsc::channel(ENQUEUE_REQUESTS_MAX);
        let (status_sender, status_receiver) =
            watch::channel(PublishedStatus { status, oldest_since });
        let (queries, query_inbox) = mpsc::channel(ENQUEUE_REQUESTS_MAX);
        let writer = BacklogWriter { disk, root, log, config, inbox, query_inbox, status_sender };
        Ok((Self { requests, queries, status_receiver }, writer))
    }

    /// A backlog whose writer has ended.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn stopped() -> Self {
        let status_receiver = watch::channel(PublishedStatus::default()).1;
        Self { requests: mpsc::channel(1).0, queries: mpsc::channel(1).0, status_receiver }
    }

    /// Adds items, and returns when the log has them. An item that is pending already is kept once.
    ///
    /// # Errors
    /// No item is certain to be uploaded. The caller has to write them itself, or to fail the
    /// client's request.
    pub(crate) async fn enqueue(&self, items: Vec<BacklogItem>) -> Result<(), BacklogError> {
        let (reply, answer) = oneshot::channel();
        let request = EnqueueRequest { items, reply };
        self.requests.send(request).await.map_err(|_| BacklogError::Stopped)?;
        answer.await.map_err(|_| BacklogError::Stopped)?
    }

    /// Takes over the blobs in the log of a former state disk, which can then be removed.
    pub async fn adopt(&self, from: &DiskRoot) -> io::Result<()> {
        // After this, the writer has left that log.
        self.enqueue(Vec::new()).await.map_err(io::Error::other)?;
        let from = from.clone();
        let read = move || {
            from.with_path(Self::DIRECTORY, |path| {
                Ok(BacklogLog::open(path, false)?.0.into_blobs())
            })
        };
        let blobs = tokio::task::spawn_blocking(read).await??.into_iter().map(Arc::unwrap_or_clone);
        self.enqueue(blobs.collect()).await.map_err(io::Error::other)
    }

    /// The files on a disk that were set aside for an operator, because they could not be read.
    #[must_use]
    pub fn unreadable_logs(root: &Path) -> Vec<DirEntry> {
        let files = root.join(Self::DIRECTORY).read_dir().into_iter().flatten().flatten();
        files.filter(|file| file.file_name().to_string_lossy().contains(log::UNREADABLE)).collect()
    }

    /// Whether an item still has to be written to the upstream.
    pub(crate) async fn is_pending(&self, item: BacklogItem) -> bool {
        let (reply, answer) = oneshot::channel();
        self.pending() > 0
            && self.queries.send((item, reply)).await.is_ok()
            && answer.await.unwrap_or(false)
    }

    /// The number of pending items, refused ones included.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.status_receiver.borrow().pending()
    }

    /// The state and the counters.
    #[must_use]
    pub fn status(&self) -> BacklogStatus {
        let published = *self.status_receiver.borrow();
        let oldest_age = published.oldest_since.map(|since| since.elapsed());
        BacklogStatus { oldest_age, ..published.status }
    }

    /// Waits until only refused items are pending, or the writer has ended. During an outage that
    /// takes as long as the outage.
    pub async fn wait_until_idle(&self) {
        let mut status = self.status_receiver.clone();
        // An error means that the writer has ended.
        let _ = status.wait_for(|status| status.pending() == status.status.refused).await;
    }
}

#[cfg(test)]
mod tests;
