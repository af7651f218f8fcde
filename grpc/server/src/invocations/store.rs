//! The invocations on this node's disk. All functions block. Each has these files, named by a hash
//! of its instance and ID:
//!
//! | File | Content |
//! |---|---|
//! | `KEY.log` | the events; see `log.rs` |
//! | `KEY.summary` | a `StoredInvocation`; at startup, the frames after it are applied again |
//! | `KEY.targets`, `KEY.timeline` | derived from the log when the stream has ended |

use crate::atomic_file::replace_file;
use crate::invocations::{
    io_status,
    log::{EventLog, encode_frame},
    now_ms, ranges,
    retention::{Retention, Usage},
    summary::{self, Matcher, details, source},
    target_index, view,
};
use base::digest::Digest;
use foldhash::HashMap;
use prost::Message;
use proto::node::{
    EventBatch, HistoryEntry, InvocationFilter, InvocationSource, InvocationSummary,
    ReadEventsRequest, ReadEventsResponse, StoredInvocation, Timeline, event_batch::StreamState,
};
use std::{
    cmp::Reverse,
    fs, io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicI64, Ordering},
    },
};
use tonic::Status;

/// Invocations that can be written concurrently.
const WRITE_LOCKS: usize = 64;
/// Separate ranges of sequence numbers in one invocation.
const RANGES_MAX: usize = 100;
/// The estimated disk use of an invocation's files beyond their lengths.
const FILE_OVERHEAD_BYTES: u64 = 16 << 10;
const EXTENSIONS: [&str; 4] = ["log", "summary", "targets", "timeline"];

/// Names the files of an invocation.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key(pub Arc<str>);

impl Key {
    pub(super) fn of(source: &InvocationSource) -> Self {
        let name = format!("{}\0{}", source.instance_name, source.id);
        Self(Digest::of(name.as_bytes()).hex().to_string().into())
    }
}

/// The state of an invocation. A change replaces it.
pub(super) struct Entry {
    pub key: Key,
    pub summary: InvocationSummary,
    log_bytes: u64,
    /// The size of the derived files; 0 if they are missing or outdated.
    index_bytes: u64,
    search_text: String,
}

impl Entry {
    fn new(key: Key, summary: InvocationSummary, log_bytes: u64, index_bytes: u64) -> Arc<Self> {
        let search_text = summary::search_text(&summary);
        Arc::new(Self { key, summary, log_bytes, index_bytes, search_text })
    }
}

type Entries = HashMap<Key, Arc<Entry>>;

pub(crate) struct InvocationStore {
    directory: PathBuf,
    retention: Retention,
    /// Loaded at the first use. The lock is never held during I/O.
    entries: OnceLock<Mutex<Entries>>,
    write_locks: [Mutex<()>; WRITE_LOCKS],
    /// When [`Self::maintain`] may have work, in Unix milliseconds.
    maintenance_due_ms: AtomicI64,
}

impl InvocationStore {
    pub(super) fn new(directory: PathBuf, retention: Retention) -> Self {
        Self {
            directory,
            retention,
            entries: OnceLock::new(),
            write_locks: std::array::from_fn(|_| Mutex::new(())),
            maintenance_due_ms: AtomicI64::new(0),
        }
    }

    /// Stores the events of a batch that the log lacks.
    pub(crate) fn append(&self, mut batch: EventBatch) -> Result<InvocationSummary, Status> {
        let sender = batch.source.clone().unwrap_or_default();
        if batch.range.is_some_and(|range| range.first == 0 || range.first > range.last) {
            return Err(Status::invalid_argument("the batch has an invalid range"));
        }
        let key = Key::of(&sender);
        let _writing = self.lock_for_writing(&key);
        let known = self.entry_to_continue(&key, &sender, &batch)?;
        let (mut summary, mut log_bytes, mut index_bytes) = match known {
            Some(entry) => (entry.summary.clone(), entry.log_bytes, entry.index_bytes),
            None => (InvocationSummary { source: Some(sender), ..Default::default() }, 0, 0),
        };
        let received = &summary.received;
        batch.range.take_if(|range| ranges::covers(received, range.first, range.last));
        let has_range = batch.range.is_some();
        batch
            .events
            .retain(|one| has_range && !ranges::covers(received, one.sequence, one.sequence));
        match has_range {
            false if received.is_empty() => return Ok(summary),
            false if batch.state() == StreamState::Unchanged => {
                return Ok(summary::current(&summary));
            }
            false => {}
            true if received.len() >= RANGES_MAX => {
                return Err(Status::invalid_argument("the build's events have too many gaps"));
            }
            true => {
                let is_logged = self.retention.drop_excess_events(&mut batch, log_bytes);
                let frame = encode_frame(&mut batch);
                if is_logged {
                    self.write_frame(&key, &frame, log_bytes).map_err(io_status)?;
                    log_bytes += frame.len() as u64;
                }
                index_bytes = 0;
            }
        }
        summary::apply(&mut summary, &batch);
        let current = summary::current(&summary);
        self.entries().insert(key.clone(), Entry::new(key, summary, log_bytes, index_bytes));
        self.maintenance_due_ms.store(0, Ordering::Relaxed);
        Ok(current)
    }

    /// `None` if the batch starts a new log.
    fn entry_to_continue(
        &self,
        key: &Key,
        sender: &InvocationSource,
        batch: &EventBatch,
    ) -> Result<Option<Arc<Entry>>, Status> {
        let Some(entry) = self.entries().get(key).cloned() else { return Ok(None) };
        let owner = source(&entry.summary);
        if owner.caller != sender.caller {
            return Err(Status::already_exists("another caller's build has this invocation ID"));
        }
        if owner.build_id == sender.build_id {
            return Ok(Some(entry));
        }
        // A later command with the same --invocation_id replaces the earlier one.
        let is_first = batch.range.is_some_and(|range| range.first == 1);
        if !is_first || batch.received_ms < entry.summary.updated_ms {
            return Err(Status::failed_precondition("another build has this invocation ID"));
        }
        self.remove_locked(key);
        Ok(None)
    }

    /// The newest invocations that match: `count` of each instance, because only the node that the
    /// user calls knows which instances the user may see.
    pub(crate) fn list(&self, filter: &InvocationFilter, count: usize) -> Vec<InvocationSummary> {
        self.newest(filter, count, |entry| Some(summary::current(&entry.summary)))
    }

    /// As [`Self::list`], for the results of a target.
    pub(crate) fn history(
        &self,
        label: &str,
        filter: &InvocationFilter,
        count: usize,
    ) -> Vec<HistoryEntry> {
        let hash = target_index::label_hash(label);
        self.newest(filter, count, |entry| {
            self.index(entry).ok()?;
            let found = target_index::find(&self.path(&entry.key, "targets"), hash).ok()??;
            Some(HistoryEntry { invocation: Some(summary::current(&entry.summary)), ..found })
        })
    }

    fn newest<T>(
        &self,
        filter: &InvocationFilter,
        count: usize,
        read: impl Fn(&Entry) -> Option<T>,
    ) -> Vec<T> {
        let (matcher, mut entries) = (Matcher::new(filter), self.all());
        entries.retain(|entry| matcher.matches(&entry.summary, &entry.search_text));
        entries.sort_by_key(|entry| Reverse(details(&entry.summary).started_ms));
        let (mut counts, mut items) = (HashMap::<&str, usize>::default(), Vec::new());
        for entry in &entries {
            let taken = counts.entry(&source(&entry.summary).instance_name).or_default();
            if *taken < count
                && let Some(item) = read(entry)
            {
                *taken += 1;
                items.push(item);
            }
        }
        items
    }

    pub(super) fn all(&self) -> Vec<Arc<Entry>> {
        self.entries().values().cloned().collect()
    }

    pub(crate) fn open_log(&self, source: &InvocationSource) -> Result<EventLog, Status> {
        let entry = self.entry(source)?;
        EventLog::open(&self.path(&entry.key, "log"), entry.log_bytes).map_err(io_status)
    }

    /// The summary, and the timeline if the invocation is indexed.
    pub(super) fn overview(
        &self,
        source: &InvocationSource,
    ) -> Result<(InvocationSummary, Option<Timeline>), Status> {
        let entry = self.entry(source)?;
        let timeline = fs::read(self.path(&entry.key, "timeline")).ok();
        let timeline = timeline.and_then(|encoded| Timeline::decode(&*encoded).ok());
        Ok((summary::current(&entry.summary), timeline))
    }

    pub(crate) fn read_events(
        &self,
        request: &ReadEventsRequest,
    ) -> Result<ReadEventsResponse, Status> {
        let log = self.open_log(&request.source.clone().unwrap_or_default())?;
        let mut position = request.position;
        while let Some(frame) = log.frame_at(position).map_err(io_status)? {
            position = frame.end;
            if !ranges::is_subset(frame.batch.range.as_slice(), &request.known) {
                let batch = Some(log.read_batch(frame).map_err(io_status)?);
                return Ok(ReadEventsResponse { batch, position });
            }
        }
        Ok(ReadEventsResponse { batch: None, position })
    }

    /// Indexes the invocations that have ended, and applies the retention limits.
    pub(super) fn maintain(&self) -> Result<(), Status> {
        let now = now_ms();
        if self.maintenance_due_ms.load(Ordering::Relaxed) > now {
            return Ok(());
        }
        self.maintenance_due_ms.store(now + self.retention.check_interval_ms(), Ordering::Relaxed);
        for entry in self.all() {
            if let Err(error) = self.index(&entry) {
                tracing::warn!(%error, "the events of a build can't be indexed");
            }
        }
        let entries = self.all();
        let usage = entries.iter().map(|entry| Usage {
            source: source(&entry.summary),
            updated_ms: entry.summary.updated_ms,
            bytes: entry.log_bytes + entry.index_bytes + FILE_OVERHEAD_BYTES,
        });
        for expired in self.retention.select_expired(usage.collect(), now) {
            let key = Key::of(expired);
            let _writing = self.lock_for_writing(&key);
            self.remove_locked(&key);
        }
        Ok(())
    }

    /// Writes the derived files and the summary, unless they are current or events are expected.
    fn index(&self, entry: &Entry) -> io::Result<()> {
        if entry.index_bytes > 0 || summary::is_streaming(&entry.summary, now_ms()) {
            return Ok(());
        }
        let key = &entry.key;
        let log = EventLog::open(&self.path(key, "log"), entry.log_bytes)?;
        let contents = view::Contents::read(&log, |_| true)?;
        let targets = target_index::encode(contents.results());
        let timeline = contents.read_timeline(&log)?;
        drop(contents);
        let _writing = self.lock_for_writing(key);
        let current = self.entries().get(key).cloned();
        let is_same = |now: &Arc<Entry>| {
            (now.log_bytes, &now.summary.source) == (entry.log_bytes, &entry.summary.source)
        };
        let Some(current) = current.filter(is_same) else { return Ok(()) };
        let mut summary = current.summary.clone();
        replace_file(&self.path(key, "targets"), &targets)?;
        let mut index_bytes = 1 + targets.len() as u64;
        if let Some(timeline) = timeline {
            replace_file(&self.path(key, "timeline"), &timeline.encode_to_vec())?;
            index_bytes += timeline.encoded_len() as u64;
            summary.queue_ms = timeline.queue_ms;
        }
        let log_bytes = entry.log_bytes;
        let stored = StoredInvocation { summary: Some(summary.clone()), log_bytes, index_bytes };
        replace_file(&self.path(key, "summary"), &stored.encode_to_vec())?;
        self.entries()
            .insert(key.clone(), Entry::new(key.clone(), summary, log_bytes, index_bytes));
        Ok(())
    }

    fn entry(&self, source: &InvocationSource) -> Result<Arc<Entry>, Status> {
        let entry = self.entries().get(&Key::of(source)).cloned();
        entry.ok_or_else(|| Status::not_found("the events of this build have expired"))
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        let entries = self.entries.get_or_init(|| Mutex::new(self.load()));
        entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_for_writing(&self, key: &Key) -> MutexGuard<'_, ()> {
        let lock = key.0.bytes().map(usize::from).sum::<usize>() % WRITE_LOCKS;
        self.write_locks[lock].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn load(&self) -> Entries {
        let mut entries = Entries::default();
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        for name in files.filter_map(|file| file.file_name().into_string().ok()) {
            let Some((key, extension)) = name.split_once('.') else { continue };
            let key = Key(key.into());
            match extension {
                "log" => match self.recover(&key) {
                    Ok(Some(entry)) => drop(entries.insert(key, entry)),
                    Ok(None) => self.remove_files(&key),
                    Err(error) => {
                        tracing::warn!(name, %error, "the events of a build can't be read")
                    }
                },
                "new" => drop(fs::remove_file(self.path(&key, extension))),
                _ => {}
            }
        }
        entries
    }

    /// Applies the frames after the saved summary. `None` if the log has no valid frame.
    fn recover(&self, key: &Key) -> io::Result<Option<Arc<Entry>>> {
        let path = self.path(key, "log");
        let file_bytes = fs::metadata(&path)?.len();
        let saved = fs::read(self.path(key, "summary")).unwrap_or_default();
        let saved = StoredInvocation::decode(&*saved).ok();
        // After a power failure the summary may be ahead of the log.
        let StoredInvocation { mut summary, mut log_bytes, mut index_bytes } =
            saved.filter(|saved| saved.log_bytes <= file_bytes).unwrap_or_default();
        if log_bytes < file_bytes {
            let log = EventLog::open(&path, file_bytes)?;
            while let Some(frame) = log.frame_at(log_bytes)? {
                let new = || InvocationSummary {
                    source: frame.batch.source.clone(),
                    ..Default::default()
                };
                summary::apply(summary.get_or_insert_with(new), &frame.batch);
                (log_bytes, index_bytes) = (frame.end, 0);
            }
            fs::File::options().write(true).open(&path)?.set_len(log_bytes)?;
        }
        Ok(summary.map(|summary| Entry::new(key.clone(), summary, log_bytes, index_bytes)))
    }

    fn write_frame(&self, key: &Key, frame: &[u8], position: u64) -> io::Result<()> {
        if position == 0 {
            fs::create_dir_all(&self.directory)?;
        }
        let mut options = fs::File::options();
        options.write(true).create(position == 0).truncate(position == 0);
        options.open(self.path(key, "log"))?.write_all_at(frame, position)
    }

    fn remove_locked(&self, key: &Key) {
        self.entries().remove(key);
        self.remove_files(key);
    }

    /// The log goes last, so that the next start finds what a crash leaves.
    fn remove_files(&self, key: &Key) {
        for extension in EXTENSIONS.iter().rev() {
            // Not every invocation has every file.
            drop(fs::remove_file(self.path(key, extension)));
        }
    }

    fn path(&self, key: &Key, extension: &str) -> PathBuf {
        self.directory.join(format!("{}.{extension}", key.0))
    }
}
