//! Appends records to the active segment.
//!
//! Records that arrive during a write are gathered and written together next, with one sync if
//! durability is `sync`. The first waiting request writes for all. Invariants:
//! - A record is acknowledged only after the write, and the sync, that contained it succeeded.
//! - After a failed write or sync nothing more is appended to that segment, and the sync is not
//!   repeated: the kernel would report success.
//! - A segment can be compacted only when all of its records are in the index.

use crate::{
    blob::Result,
    shard::{
        StoreContext,
        segments::{
            format::{
                self, HEADER_BYTES, RECORD_HEADER_BYTES, Record, RecordEntry, RecordLocation,
                SegmentNonce,
            },
            segment_set::{OpenSegment, SegmentFile, SegmentSet, ShardSegment},
        },
        space::reservation::ShardSpace,
    },
};
use base::{
    blob_error::BlobError, limits::SEGMENT_BATCH_BYTES_MAX, settings::store::Durability, trace,
};
use runtime::{Env, disk::AppendFile};
use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    io,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};
use tokio::sync::{Notify, oneshot};

/// The most room that a batch gets before its records have arrived.
const PREALLOCATED_BYTES_MAX: usize = 1 << 20;
/// A segment with this many records is sealed. Sealing, recovery and compaction hold a list of all
/// records of a segment in memory, and returning a long one to the kernel stalls the core.
const SEGMENT_RECORDS_MAX: usize = 1 << 14;

/// Writes the segments of one shard.
pub(crate) struct SegmentWriter {
    env: Rc<Env>,
    context: StoreContext,
    next_id: Arc<AtomicU32>,
    space: Rc<ShardSpace>,
    pub(crate) set: SegmentSet,
    active: RefCell<Option<ActiveSegment>>,
    pending: RefCell<RecordBatch>,
    /// Bytes of the last batch. The next one starts with as much room, because growing copies it.
    batch_bytes: Cell<usize>,
    writing: Cell<bool>,
    /// Notified when `pending` was emptied, or nobody writes any more.
    has_room: Notify,
    /// How often an active segment was abandoned after a failed sync.
    abandoned: Cell<u64>,
    /// Records that are appended from now on go to this segment or a later one.
    first_id: Cell<u32>,
    /// The nonce of all segments that this process creates.
    nonce: SegmentNonce,
}

/// The segment that records are appended to.
struct ActiveSegment {
    id: u32,
    file: AppendFile,
    end: u64,
    entries: Vec<RecordEntry>,
}

/// Records that wait for the next write. Their offsets are relative to `bytes`.
#[derive(Default)]
struct RecordBatch {
    bytes: Vec<u8>,
    entries: Vec<RecordEntry>,
    waiters: Vec<Waiter>,
}

/// A request that waits until its records are written.
struct Waiter {
    turn: oneshot::Sender<WriteTurn>,
    records: usize,
}

/// Records that are written and not in the index yet. Their segment can't be compacted while this
/// lives.
pub(crate) struct AppendedRecords<'a> {
    /// Where the payload of the first one lies.
    pub(crate) location: RecordLocation,
    count: usize,
    segments: &'a SegmentSet,
}

impl AppendedRecords<'_> {
    /// Where the payload of each record lies. `records` are those that were appended.
    pub(crate) fn locations(&self, records: &[Record<'_>]) -> impl Iterator<Item = RecordLocation> {
        let RecordLocation { segment, mut offset } = self.location;
        records.iter().map(move |record| {
            let location = RecordLocation { segment, offset };
            offset += record.encoded_len() as u32;
            location
        })
    }
}

impl Drop for AppendedRecords<'_> {
    fn drop(&mut self) {
        self.segments.records_indexed(self.location.segment, self.count);
    }
}

/// What a waiting request is told.
enum WriteTurn {
    /// The write before is done: write the next batch.
    WriteNext,
    /// The records are written: the segment, and where their batch begins.
    Written(Result<(u32, u32)>),
}

impl SegmentWriter {
    pub(crate) fn new(
        env: Rc<Env>,
        context: StoreContext,
        next_id: Arc<AtomicU32>,
        space: Rc<ShardSpace>,
        segments: HashMap<u32, ShardSegment>,
    ) -> Self {
        let shards = space.shards() as usize * context.disk_count();
        let open_max = context.resources.open_segments_max / shards;
        Self {
            env,
            context,
            next_id,
            space,
            set: SegmentSet::new(segments, open_max.max(1)),
            active: RefCell::default(),
            pending: RefCell::default(),
            batch_bytes: Cell::new(0),
            writing: Cell::new(false),
            has_room: Notify::new(),
            abandoned: Cell::new(0),
            first_id: Cell::new(0),
            nonce: SegmentNonce::new(),
        }
    }

    /// See [`SegmentSet::open`].
    pub(crate) async fn open(&self, segment: u32) -> io::Result<Option<Arc<OpenSegment>>> {
        self.set.open(segment, &self.env.disk).await
    }

    /// Appends one record behind the other. Waits while the next batch is full.
    pub(crate) async fn append(&self, records: &[Record<'_>]) -> Result<AppendedRecords<'_>> {
        let length: usize = records.iter().map(Record::encoded_len).sum();
        if length > SEGMENT_BATCH_BYTES_MAX {
            return Err(BlobError::Overloaded);
        }
        let is_full = || self.pending.borrow().bytes.len() + length > SEGMENT_BATCH_BYTES_MAX;
        // Without a writer, the batch has only records of cancelled requests: this one writes them.
        while is_full() && self.writing.get() {
            self.has_room.notified().await;
        }
        let (offset, turn) = self.enqueue(records, length);
        let (segment, start) = match turn {
            None => self.write_batch().await?,
            Some(turn) => match turn.await.map_err(|_| BlobError::Stopped)? {
                WriteTurn::Written(written) => written?,
                WriteTurn::WriteNext => self.write_batch().await?,
            },
        };
        let location = RecordLocation { segment, offset: start + offset };
        Ok(AppendedRecords { location, count: records.len(), segments: &self.set })
    }

    /// Adds records of `length` bytes to the next batch. Returns where the payload of the first one
    /// lies there. Without a receiver, the caller has to write the batch.
    fn enqueue(
        &self,
        records: &[Record<'_>],
        length: usize,
    ) -> (u32, Option<oneshot::Receiver<WriteTurn>>) {
        let mut pending = self.pending.borrow_mut();
        let RecordBatch { bytes, entries, waiters } = &mut *pending;
        let offset = u32::try_from(bytes.len() + RECORD_HEADER_BYTES).expect("a batch is bounded");
        bytes.reserve(length.max(self.batch_bytes.take()));
        entries.extend(records.iter().map(|record| record.encode(self.nonce, bytes)));
        if !self.writing.replace(true) {
            return (offset, None);
        }
        let (turn, receiver) = oneshot::channel();
        waiters.push(Waiter { turn, records: records.len() });
        (offset, Some(receiver))
    }

    /// Writes the gathered records, tells the requests that waited, and lets the next one write.
    async fn write_batch(&self) -> Result<(u32, u32)> {
        // Lets the other requests of a batch add their records first.
        futures_lite::future::yield_now().await;
        let batch = self.pending.take();
        self.batch_bytes.set(batch.bytes.len().min(PREALLOCATED_BYTES_MAX));
        self.has_room.notify_waiters();
        let written = self.write_records(batch.bytes, batch.entries).await;
        for Waiter { turn, records } in batch.waiters {
            if turn.send(WriteTurn::Written(written.clone())).is_err()
                && let Ok((segment, _)) = written
            {
                self.set.records_indexed(segment, records);
            }
        }
        self.wake_next_writer();
        written
    }

    /// Lets the first request that still waits write the next batch.
    fn wake_next_writer(&self) {
        let mut pending = self.pending.borrow_mut();
        while !pending.waiters.is_empty() {
            if pending.waiters.remove(0).turn.send(WriteTurn::WriteNext).is_ok() {
                return;
            }
        }
        self.writing.set(false);
        self.has_room.notify_waiters();
    }

    async fn write_records(&self, bytes: Vec<u8>, entries: Vec<RecordEntry>) -> Result<(u32, u32)> {
        let abandoned = self.abandoned.get();
        let mut active = self.take_segment_with_room(bytes.len(), entries.len()).await?;
        let begin = u32::try_from(active.end).expect("a segment is far below 4 GiB");
        let (length, count) = (bytes.len() as u64, entries.len());
        if let Err(error) = self.write_durably(&active, bytes).await {
            // The end of the segment may be damaged. The page cache may have bytes that the disk
            // has not, and a node that starts next would read them.
            self.set.mark_inactive(active.id);
            self.env
                .disk
                .drop_page_cache(self.set.open_file(active.id).into_iter().collect())
                .await;
            return Err(error.into());
        }
        active.end += length;
        active.entries.extend(entries.into_iter().map(|mut entry| {
            entry.offset += begin;
            entry
        }));
        let id = active.id;
        self.set.add_written(id, length, count);
        self.space.add_bytes(length);
        if self.abandoned.get() == abandoned {
            *self.active.borrow_mut() = Some(active);
        } else {
            self.set.mark_inactive(id);
        }
        Ok((id, begin))
    }

    async fn write_durably(&self, active: &ActiveSegment, bytes: Vec<u8>) -> io::Result<()> {
        // The span belongs to the request that writes for all.
        let _span = trace::start_span_with_bytes("disk.write", bytes.len() as u64);
        self.env.disk.append(&active.file, bytes, active.end).await?;
        match self.context.settings.durability {
            Durability::Sync => self.env.disk.sync_append_file(&active.file).await,
            Durability::Epoch => Ok(()),
        }
    }

    /// Takes the active segment, or creates a new one if the records don't fit.
    async fn take_segment_with_room(&self, bytes: usize, records: usize) -> Result<ActiveSegment> {
        let active = self.active.borrow_mut().take();
        match active {
            Some(active)
                if active.end + bytes as u64 <= self.context.settings.segment_bytes
                    && active.entries.len() + records <= SEGMENT_RECORDS_MAX
                    && active.id >= self.first_id.get() =>
            {
                return Ok(active);
            }
            Some(segment) => {
                // Without a footer the next start scans the records.
                if let Err(error) = self.seal_segment(segment).await {
                    tracing::error!(%error, "a full segment could not be sealed");
                }
            }
            None => {}
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let segment = self.create_segment(id).await;
        if segment.is_err() {
            // The segment is empty; the next append creates another.
            drop(self.env.disk.remove_name(self.context.layout.segment_path(id)).await);
        }
        Ok(segment?)
    }

    async fn create_segment(&self, id: u32) -> io::Result<ActiveSegment> {
        let file = self.env.disk.create_append_file(&self.context.layout.segment_path(id)).await?;
        self.env.disk.append(&file, self.nonce.header(), 0).await?;
        self.space.add_bytes(HEADER_BYTES as u64);
        if self.context.settings.durability == Durability::Sync {
            self.env.disk.sync_directory(self.context.layout.segments_directory()).await?;
        }
        let path = self.context.layout.segment_path(id);
        let reader = self.env.disk.open(path.clone()).await?;
        let shared = SegmentFile::new(path);
        self.set.insert(id, ShardSegment::new(&shared, HEADER_BYTES as u64).active());
        self.set.keep_open(id, reader);
        // Growing the list would copy megabytes in one turn. Its unused pages cost nothing.
        let records_max = self.context.settings.segment_bytes as usize / RECORD_HEADER_BYTES;
        let entries = Vec::with_capacity(records_max.min(SEGMENT_RECORDS_MAX));
        Ok(ActiveSegment { id, file, end: HEADER_BYTES as u64, entries })
    }

    /// The segment that the next record goes to, or a lower one.
    pub(crate) fn active_segment_id(&self) -> u32 {
        let next = self.next_id.load(Ordering::Relaxed);
        self.set.active().map_or(next, |(id, _)| id)
    }

    /// The number that the next new segment of any shard gets.
    pub(crate) fn next_segment_id(&self) -> u32 {
        self.next_id.load(Ordering::Relaxed)
    }

    /// Has further records go to the segment `id` or a later one. It is at most the next number.
    pub(crate) fn continue_from(&self, id: u32) {
        self.first_id.set(id);
    }

    /// Abandons the active segment after a failed sync, also while it is being written. Returns the
    /// number of the first later segment.
    pub(crate) fn abandon_active_segment(&self) -> u32 {
        self.abandoned.set(self.abandoned.get() + 1);
        if let Some(active) = self.active.borrow_mut().take() {
            self.set.mark_inactive(active.id);
        }
        self.next_id.load(Ordering::Relaxed)
    }

    /// Writes the footer behind the records.
    async fn seal_segment(&self, segment: ActiveSegment) -> io::Result<()> {
        let id = segment.id;
        let sealed = self.write_footer(segment).await;
        self.set.mark_inactive(id);
        sealed
    }

    async fn write_footer(&self, segment: ActiveSegment) -> io::Result<()> {
        let ActiveSegment { id, file, end, entries } = segment;
        let nonce = self.nonce;
        let encode = move || Ok(format::encode_footer(nonce, &entries, end));
        let footer = self.env.disk.run_blocking(encode).await?;
        let length = footer.len() as u64;
        self.env.disk.append(&file, footer, end).await?;
        self.set.add_written(id, length, 0);
        self.space.add_bytes(length);
        self.env.disk.sync_append_file(&file).await
    }

    /// Seals the active segment unless it is being written. Returns whether it did.
    pub(crate) async fn seal_active_segment(&self) -> io::Result<bool> {
        let active = self.active.borrow_mut().take();
        match active {
            Some(active) => self.seal_segment(active).await.map(|()| true),
            None => Ok(false),
        }
    }
}
