//! The loop that owns a backlog's log and queue. It runs on the tier thread, where fetches run
//! too: it does all work on the disk on other threads, so that no fetch waits for an fsync.

use super::{
    Backlog, BacklogConfig, BacklogError, BacklogItem, BacklogSource, BacklogStatus,
    EnqueueRequest, PendingQuery, PublishedStatus,
    log::BacklogLog,
    queue::{
        BacklogQueue,
        event::{QueueConfig, QueueEffect, QueueEvent, UploadOutcome},
    },
    record::INSTANCE_BYTES_MAX,
    uploader::{BacklogUploader, UPLOAD_BATCH_LEN_MAX},
};
use base::{limits::BLOB_READ_BYTES, tier::Tier};
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use runtime::device::retired_error;
use std::{collections::BTreeSet, io, sync::Arc, time::Duration};
use store::disks::{DiskRoot, StateDisk};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

/// Calls whose items are written to the log together.
const ENQUEUE_BATCH_LEN_MAX: usize = 256;
/// How often the leases of pending items are extended.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Items whose leases are extended by one call.
const LEASE_BATCH_LEN_MAX: usize = 4096;
/// How long the log may be unsynced, where `enqueue` does not wait for fsync.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

type EnqueueReply = oneshot::Sender<Result<(), BacklogError>>;
type UploadFuture = BoxFuture<'static, Vec<(u64, UploadOutcome)>>;

/// The writer of a backlog, before it runs. It can be dropped at any time, and so can the future of
/// [`BacklogWriter::run`]: the items of answered calls are in the log.
pub struct BacklogWriter {
    pub(super) disk: StateDisk,
    pub(super) root: DiskRoot,
    pub(super) log: BacklogLog,
    pub(super) config: BacklogConfig,
    pub(super) inbox: mpsc::Receiver<EnqueueRequest>,
    pub(super) query_inbox: mpsc::Receiver<PendingQuery>,
    pub(super) status_sender: watch::Sender<PublishedStatus>,
}

impl BacklogWriter {
    /// Uploads the pending items from `source` to `client`. Returns when every [`super::Backlog`]
    /// is dropped. The next start finds in the log what is pending then.
    pub(crate) async fn run(self, client: Arc<dyn Tier>, source: Arc<dyn BacklogSource>) {
        let batch_bytes_max = client.properties().batch_bytes_max;
        let small_bytes_max = batch_bytes_max.min(BLOB_READ_BYTES as u64);
        let config = QueueConfig {
            items_max: self.config.items_max,
            uploads_max: self.config.in_flight_max.max(1),
            batch_len_max: UPLOAD_BATCH_LEN_MAX,
            batch_bytes_max,
            small_bytes_max,
        };
        let damaged_ranges = self.status_sender.borrow().status.damaged_ranges;
        let seed = uuid::Uuid::new_v4().as_u64_pair().1;
        let mut backlog_loop = BacklogLoop {
            queue: BacklogQueue::new(config, seed),
            disk: self.disk,
            root: self.root,
            log: Some(self.log),
            config: self.config,
            finished: Vec::new(),
            started: Instant::now(),
            sync_due: None,
            lease_renewal_due: Instant::now(),
            damaged_ranges,
            uploads: FuturesUnordered::new(),
            uploader: BacklogUploader { client, source, small_bytes_max },
            status_sender: self.status_sender,
        };
        backlog_loop.run(self.inbox, self.query_inbox).await;
    }
}

struct BacklogLoop {
    queue: BacklogQueue,
    disk: StateDisk,
    /// The disk of the log.
    root: DiskRoot,
    /// `None` while another thread uses it, and after the loss of its disk.
    log: Option<BacklogLog>,
    config: BacklogConfig,
    /// Items to remove from the log.
    finished: Vec<u64>,
    started: Instant,
    sync_due: Option<Instant>,
    lease_renewal_due: Instant,
    damaged_ranges: u64,
    uploads: FuturesUnordered<UploadFuture>,
    uploader: BacklogUploader,
    status_sender: watch::Sender<PublishedStatus>,
}

impl BacklogLoop {
    async fn run(
        &mut self,
        mut inbox: mpsc::Receiver<EnqueueRequest>,
        mut queries: mpsc::Receiver<PendingQuery>,
    ) {
        let pending = self.log.as_ref().map(BacklogLog::pending_items).unwrap_or_default();
        self.handle_event(QueueEvent::ItemsLogged(pending));
        self.renew_leases_if_due().await;
        let mut requests = Vec::new();
        let mut roots = self.disk.subscribe();
        loop {
            if let Err(error) = self.follow_disk().await {
                tracing::error!(%error, "can't move the backlog's log to another disk");
            }
            self.remove_finished().await;
            self.publish_status();
            let due = self.next_due();
            tokio::select! {
                len = inbox.recv_many(&mut requests, ENQUEUE_BATCH_LEN_MAX) => {
                    if len == 0 {
                        break;
                    }
                    self.enqueue(std::mem::take(&mut requests)).await;
                }
                _ = roots.changed() => {}
                Some((item, reply)) = queries.recv() => {
                    // The caller may be gone.
                    let _ = reply.send(self.queue.contains(&item));
                }
                Some(outcomes) = self.uploads.next() => {
                    self.handle_event(QueueEvent::UploadEnded(outcomes));
                }
                () = tokio::time::sleep_until(due.unwrap_or(self.started)), if due.is_some() => {
                    self.handle_event(QueueEvent::Tick);
                }
            }
            self.sync_if_due().await;
            self.renew_leases_if_due().await;
        }
        self.flush().await;
    }

    /// Step 7. The log of a retired disk is closed even if no other disk can take it.
    async fn follow_disk(&mut self) -> io::Result<()> {
        let close = |log: BacklogLog| drop(tokio::task::spawn_blocking(move || drop(log)));
        self.log.take_if(|_| self.root.is_retired()).into_iter().for_each(close);
        let root = self.disk.current();
        if root == self.root || root.is_retired() {
            return Ok(());
        }
        let (target, sync, items) = (root.clone(), self.config.sync, self.queue.numbered_items());
        let task = tokio::task::spawn_blocking(move || {
            BacklogLog::create(&target.create_directory(Backlog::DIRECTORY)?, sync, &items)
        });
        let (log, added) = self.disk.unless_retired(&root, task).await???;
        self.log.replace(log).into_iter().for_each(close);
        self.root = root;
        self.finished.clear();
        self.handle_event(QueueEvent::ItemsLogged(added));
        Ok(())
    }

    /// Uses the log on a thread that may block.
    async fn with_log<T: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&mut BacklogLog) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let stopped = || io::Error::other("the node is stopping");
        let mut log = self.log.take().ok_or_else(retired_error)?;
        let root = self.root.clone();
        let task = tokio::task::spawn_blocking(move || {
            let result = root.run(|| operation(&mut log));
            (log, result)
        });
        let (log, result) =
            self.disk.unless_retired(&self.root, task).await?.map_err(|_| stopped())?;
        self.log = Some(log);
        result
    }

    async fn remove_finished(&mut self) {
        if self.finished.is_empty() {
            return;
        }
        let numbers = std::mem::take(&mut self.finished);
        if let Err(error) = self.with_log(move |log| log.finish(&numbers)).await {
            tracing::warn!(%error, "can't remove uploaded items from the backlog's log");
        }
    }

    /// Adds the items of many calls to the log by one write, and answers the calls.
    async fn enqueue(&mut self, requests: Vec<EnqueueRequest>) {
        let mut replies: Vec<EnqueueReply> = Vec::new();
        let mut new_items = BTreeSet::new();
        for EnqueueRequest { items, reply } in requests {
            match self.admit(items, &mut new_items) {
                Ok(()) => replies.push(reply),
                // The caller may have gone.
                Err(error) => drop(reply.send(Err(error))),
            }
        }
        let new_items: Vec<_> = new_items.into_iter().map(Arc::new).collect();
        let mut appended = self.append_to_log(new_items.clone()).await;
        if appended.is_err() && self.disk.wait_for_successor(&self.root).await {
            appended = self.append_to_log(new_items).await;
        }
        let answer = appended.map_err(|error| {
            tracing::error!(%error, "can't write the backlog's log");
            BacklogError::Disk(Arc::new(error))
        });
        // Before the answers: a caller that then asks for the status must see its items.
        self.publish_status();
        for reply in replies {
            drop(reply.send(answer.clone()));
        }
    }

    fn admit(
        &mut self,
        items: Vec<BacklogItem>,
        new_items: &mut BTreeSet<BacklogItem>,
    ) -> Result<(), BacklogError> {
        for item in &items {
            if let BacklogItem::ActionResult { instance, .. } = item
                && instance.len() > INSTANCE_BYTES_MAX
            {
                return Err(BacklogError::InstanceNameTooLong(instance.len()));
            }
        }
        // Every cache has the empty blob.
        let is_empty =
            |item: &BacklogItem| matches!(item, BacklogItem::Blob(digest) if digest.is_empty());
        let items = items.into_iter().filter(|item| !is_empty(item)).collect();
        if self.queue.admit(items, new_items) { Ok(()) } else { Err(BacklogError::Full) }
    }

    async fn append_to_log(&mut self, new_items: Vec<Arc<BacklogItem>>) -> io::Result<()> {
        self.follow_disk().await?;
        if !new_items.is_empty() {
            let items = new_items.clone();
            let numbered = self.with_log(|log| log.append(new_items)).await?;
            self.extend_leases(items).await;
            self.handle_event(QueueEvent::ItemsLogged(numbered));
        }
        Ok(())
    }

    fn handle_event(&mut self, event: QueueEvent) {
        let now = self.started.elapsed();
        for effect in self.queue.handle_event(event, now) {
            self.perform_effect(effect);
        }
    }

    fn perform_effect(&mut self, effect: QueueEffect) {
        let below = self.uploader.client.name();
        match effect {
            QueueEffect::Upload(items) => {
                self.uploads.push(Box::pin(self.uploader.clone().upload(items)));
            }
            QueueEffect::RemoveFromLog(numbers) => self.finished.extend(numbers),
            QueueEffect::ReportMissing(item) => {
                tracing::warn!(below, %item, "not written upstream: it is gone");
            }
            QueueEffect::ReportRefused(item, why) => {
                tracing::error!(below, %item, why, "the upstream refused an item; trying hourly");
            }
            QueueEffect::ReportOutage(why) => {
                let pending = self.queue.len();
                tracing::warn!(below, why, pending, "writes to the upstream are paused");
            }
            QueueEffect::ReportRecovery => {
                tracing::info!(below, "writes to the upstream have resumed");
            }
        }
    }

    /// When the loop has work to do, even if no event comes.
    fn next_due(&self) -> Option<Instant> {
        let tick = self.queue.next_tick().map(|tick| self.started + tick);
        let lease_renewal = (self.queue.len() > 0).then_some(self.lease_renewal_due);
        tick.into_iter().chain(self.sync_due).chain(lease_renewal).min()
    }

    async fn sync_if_due(&mut self) {
        let now = Instant::now();
        if !self.log.as_ref().is_some_and(BacklogLog::needs_sync) {
            self.sync_due = None;
        } else if *self.sync_due.get_or_insert(now + SYNC_INTERVAL) <= now {
            self.sync_due = None;
            self.flush().await;
        }
    }

    async fn renew_leases_if_due(&mut self) {
        let now = Instant::now();
        if self.lease_renewal_due <= now {
            self.lease_renewal_due = now + LEASE_RENEWAL_INTERVAL;
            let pending = self.queue.items();
            self.extend_leases(pending).await;
        }
    }

    async fn extend_leases(&mut self, items: Vec<Arc<BacklogItem>>) {
        for items in items.chunks(LEASE_BATCH_LEN_MAX) {
            self.uploader.source.extend_leases(items.to_vec()).await;
        }
    }

    async fn flush(&mut self) {
        if let Err(error) = self.with_log(BacklogLog::flush).await {
            tracing::error!(%error, "can't sync the backlog's log; a power failure may lose items");
        }
    }

    fn publish_status(&self) {
        let counts = self.queue.counts();
        let blobs = self.queue.blobs();
        let status = BacklogStatus {
            blobs,
            action_results: self.queue.len() - blobs,
            refused: self.queue.refused(),
            oldest_age: None,
            items_max: self.config.items_max,
            disk_bytes: self.log.as_ref().map(BacklogLog::disk_bytes).unwrap_or_default(),
            attempts: counts.attempts,
            failures: counts.failures,
            written: counts.written,
            missing_locally: counts.missing_locally,
            damaged_ranges: self.damaged_ranges,
        };
        let oldest_since = self.queue.oldest_since().map(|since| self.started + since);
        self.status_sender.send_replace(PublishedStatus { status, oldest_since });
    }
}
