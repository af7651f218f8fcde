//! The events of builds on disk. Each build has these files, named by its [`Key`]:
//!
//! | File | Content |
//! |---|---|
//! | `KEY.log` | the events; see `events/log.rs` |
//! | `KEY.summary` | a `StoredInvocation`; an import applies the frames after it |
//! | `KEY.targets`, `KEY.timeline` | derived from the log when the stream has ended |

use crate::{
    events::{
        limits::drop_excess_events,
        log::{EventLog, encode_frame},
        ranges,
        summary::{self, Matcher},
        target_index, view,
    },
    io_status, now_ms,
    store::{
        BuildStore, EVENTS_DIRECTORY, EventPart, Key, Part, index::Search, remove_file,
        remove_unfinished,
    },
};
use base::state_file::replace_file;
use prost::Message;
use proto::node::{
    EventBatch, GetHistoryResponse, HistoryEntry, InvocationFilter, InvocationSource,
    InvocationSummary, ReadEventsRequest, ReadEventsResponse, StoredInvocation, Timeline,
    event_batch::StreamState,
};
use reports::summaries::source;
use std::{
    fs, io,
    os::unix::fs::FileExt,
    path::PathBuf,
    time::{Duration, Instant},
};
use tonic::Status;

/// Separate ranges of sequence numbers in one invocation.
const RANGES_MAX: usize = 100;
pub(super) const EXTENSIONS: [&str; 4] = ["log", "summary", "targets", "timeline"];
/// How long builds are searched for a target. Other nodes wait longer for this one.
const HISTORY_TIME_MAX: Duration = Duration::from_secs(3);

impl BuildStore {
    /// Stores the events of a batch that the log lacks.
    pub(crate) fn append(&self, mut batch: EventBatch) -> Result<InvocationSummary, Status> {
        let sender = batch.source.clone().unwrap_or_default();
        if batch.range.is_some_and(|range| range.first == 0 || range.first > range.last) {
            return Err(Status::invalid_argument("the batch has an invalid range"));
        }
        let key = Key::of_events(&sender);
        let _writing = self.lock_for_writing(key);
        let mut part = self.part_to_continue(key, sender, &batch)?;
        let (received, is_new) = (&part.summary.received, part.log_bytes == 0);
        batch.range.take_if(|range| ranges::covers(received, range.first, range.last));
        let has_range = batch.range.is_some();
        batch
            .events
            .retain(|one| has_range && !ranges::covers(received, one.sequence, one.sequence));
        if !has_range && (received.is_empty() || batch.state() == StreamState::Unchanged) {
            return Ok(summary::current(part.summary));
        }
        if has_range {
            if received.len() >= RANGES_MAX {
                return Err(Status::invalid_argument("the build's events have too many gaps"));
            }
            if drop_excess_events(&mut batch, part.log_bytes, self.retention.bytes_max) {
                let frame = encode_frame(&mut batch);
                self.write_frame(key, &frame, part.log_bytes).map_err(io_status)?;
                part.log_bytes += frame.len() as u64;
            }
        }
        let was_open = std::mem::take(&mut part.index_bytes) == 0;
        summary::apply(&mut part.summary, &batch);
        let current = summary::current(part.summary.clone());
        self.index.put(&Part::Events(Box::new(part))).map_err(io_status)?;
        // A start finds the later events of a row that it knows to be open.
        if is_new || !was_open {
            self.commit().map_err(io_status)?;
        }
        Ok(current)
    }

    fn part_to_continue(
        &self,
        key: Key,
        sender: InvocationSource,
        batch: &EventBatch,
    ) -> Result<EventPart, Status> {
        if let Some(part) = self.current_events(key).map_err(io_status)? {
            let owner = source(&part.summary);
            if owner.caller != sender.caller {
                return Err(Status::already_exists(
                    "another caller's build has this invocation ID",
                ));
            }
            if owner.build_id == sender.build_id {
                return Ok(part);
            }
            // A later command with the same --invocation_id replaces the earlier one.
            let is_first = batch.range.is_some_and(|range| range.first == 1);
            if !is_first || batch.received_ms < part.summary.updated_ms {
                return Err(Status::failed_precondition("another build has this invocation ID"));
            }
            self.remove_events(key).map_err(io_status)?;
        }
        let summary = InvocationSummary { source: Some(sender), ..InvocationSummary::default() };
        Ok(EventPart { summary, log_bytes: 0, index_bytes: 0 })
    }

    /// The newest `count` invocations of each instance that match.
    pub(crate) fn list_invocations(
        &self,
        filter: &InvocationFilter,
        count: usize,
    ) -> Result<Vec<InvocationSummary>, Status> {
        self.search_events(filter, count, |part| Some(summary::current(part.summary)))
    }

    /// As [`Self::list_invocations`], for the results of a target.
    pub(crate) fn history(
        &self,
        label: &str,
        filter: &InvocationFilter,
        count: usize,
    ) -> Result<GetHistoryResponse, Status> {
        let (hash, began) = (target_index::label_hash(label), Instant::now());
        let (mut entries, mut gap) = (Vec::new(), None);
        self.search_events(filter, count, |part| {
            if began.elapsed() > HISTORY_TIME_MAX {
                // Counting the rest as found ends the search.
                gap = Some("the search for older builds hit its time limit".to_owned());
                return Some(());
            }
            let targets = self.event_path(Key::of_events(source(&part.summary)), "targets");
            match self.derive_files(&part).and_then(|()| target_index::find(&targets, hash)) {
                Ok(found) => {
                    let invocation = Some(summary::current(part.summary));
                    entries.push(HistoryEntry { invocation, ..found? });
                    return Some(());
                }
                // It is still running, or has expired meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => gap = Some(format!("a build can't be read: {error}")),
            }
            None
        })?;
        let gaps = gap.map(|gap| format!("{}: {gap}", self.node_id)).into_iter().collect();
        Ok(GetHistoryResponse { entries, gaps })
    }

    fn search_events<T>(
        &self,
        filter: &InvocationFilter,
        count: usize,
        mut accept: impl FnMut(EventPart) -> Option<T>,
    ) -> Result<Vec<T>, Status> {
        self.wait_for_index()?;
        let matcher = Matcher::new(filter);
        let search = Search {
            is_calls: false,
            instance: filter.instance_name.as_deref(),
            id_prefix: &filter.id,
            ids: &filter.ids,
            since_ms: filter.since_ms,
            before_ms: filter.before_ms,
            needles: matcher.needles.clone(),
        };
        let accept =
            |part: Part| accept(part.into_events().filter(|one| matcher.matches(&one.summary))?);
        self.index.search(&search, count, accept).map_err(io_status)
    }

    pub(crate) fn open_log(&self, source: &InvocationSource) -> Result<EventLog, Status> {
        let path = self.event_path(Key::of_events(source), "log");
        EventLog::open(&path, self.event_part(source)?.log_bytes).map_err(io_status)
    }

    /// The summary, and the timeline if it is derived.
    pub(crate) fn overview(
        &self,
        source: &InvocationSource,
    ) -> Result<(InvocationSummary, Option<Timeline>), Status> {
        let part = self.event_part(source)?;
        let timeline = fs::read(self.event_path(Key::of_events(source), "timeline")).ok();
        let timeline = timeline.and_then(|encoded| Timeline::decode(&*encoded).ok());
        Ok((summary::current(part.summary), timeline))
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

    /// Returns the last error, after it has tried all.
    pub(super) fn index_ended_streams(&self) -> io::Result<()> {
        let mut outcome = Ok(());
        for key in self.index.open_streams()? {
            if let Some(part) = self.index.get(key, 0)?.and_then(Part::into_events)
                && !summary::is_streaming(&part.summary, now_ms())
            {
                self.index.pause_for_scans();
                outcome = self.derive_files(&part).and(outcome);
            }
        }
        outcome
    }

    /// Writes the derived files and the summary, unless they are current or events are expected.
    fn derive_files(&self, part: &EventPart) -> io::Result<()> {
        if part.index_bytes > 0 || summary::is_streaming(&part.summary, now_ms()) {
            return Ok(());
        }
        let key = Key::of_events(source(&part.summary));
        let derived =
            EventLog::open(&self.event_path(key, "log"), part.log_bytes).and_then(|log| {
                let contents = view::Contents::read(&log, |_| true)?;
                Ok((
                    target_index::encode(contents.targets.results()),
                    contents.read_timeline(&log, &part.summary)?,
                ))
            });
        let _writing = self.lock_for_writing(key);
        let is_same = |now: &EventPart| {
            (now.log_bytes, &now.summary.source) == (part.log_bytes, &part.summary.source)
        };
        let Some(mut part) = self.current_events(key)?.filter(is_same) else { return Ok(()) };
        let (targets, timeline) = derived?;
        replace_file(&self.event_path(key, "targets"), &targets)?;
        part.index_bytes = 1 + targets.len() as u64;
        if let Some(timeline) = timeline {
            replace_file(&self.event_path(key, "timeline"), &timeline.encode_to_vec())?;
            part.index_bytes += timeline.encoded_len() as u64;
            part.summary.queue_ms = timeline.queue_ms;
            part.summary.time_shares = timeline.shares;
        }
        let EventPart { summary, log_bytes, index_bytes } = part.clone();
        let stored = StoredInvocation { summary: Some(summary), log_bytes, index_bytes };
        replace_file(&self.event_path(key, "summary"), &stored.encode_to_vec())?;
        self.index.put(&Part::Events(Box::new(part)))
    }

    fn event_part(&self, source: &InvocationSource) -> Result<EventPart, Status> {
        let key = Key::of_events(source);
        let _writing = self.lock_for_writing(key);
        let part = self.current_events(key).map_err(io_status)?;
        part.ok_or_else(|| Status::not_found("the events of this build have expired"))
    }

    pub(super) fn import_event_file(&self, name: &str) -> io::Result<()> {
        match name.split_once('.').and_then(|(key, extension)| Some((Key::parse(key)?, extension)))
        {
            Some((key, "log")) => {
                let _writing = self.lock_for_writing(key);
                self.current_events(key).map(drop)
            }
            Some((key, extension)) if extension.ends_with("new") => {
                remove_unfinished(&self.event_path(key, extension), self.started.elapsed())
            }
            _ => Ok(()),
        }
    }

    /// A build's row, after it was brought up to date with the log. Needs the write lock.
    pub(super) fn current_events(&self, key: Key) -> io::Result<Option<EventPart>> {
        let indexed = self.index.get(key, 0)?.and_then(Part::into_events);
        let file_bytes = match fs::metadata(self.event_path(key, "log")) {
            Ok(file) => file.len(),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) if indexed.is_none() => return Ok(None),
            Err(_) => return self.remove_events(key).map(|()| None),
        };
        if indexed.as_ref().is_some_and(|part| part.log_bytes == file_bytes) {
            return Ok(indexed);
        }
        let Some(part) = self.recover(key, indexed, file_bytes)? else {
            return self.remove_events(key).map(|()| None);
        };
        self.index.put(&Part::Events(Box::new(part.clone())))?;
        Ok(Some(part))
    }

    /// Applies the frames after the row or the saved summary. `None` without a valid frame.
    fn recover(
        &self,
        key: Key,
        indexed: Option<EventPart>,
        file_bytes: u64,
    ) -> io::Result<Option<EventPart>> {
        let saved = || {
            let saved = fs::read(self.event_path(key, "summary")).ok()?;
            let StoredInvocation { summary, log_bytes, index_bytes } =
                Message::decode(&*saved).ok()?;
            Some(EventPart { summary: summary?, log_bytes, index_bytes })
        };
        // After a power failure either may be ahead of the log.
        let is_valid = |part: &EventPart| part.log_bytes <= file_bytes;
        let mut part =
            indexed.filter(is_valid).or_else(|| saved().filter(is_valid)).unwrap_or_default();
        if part.log_bytes < file_bytes {
            let path = self.event_path(key, "log");
            let log = EventLog::open(&path, file_bytes)?;
            while let Some(frame) = log.frame_at(part.log_bytes)? {
                part.summary.source = part.summary.source.or_else(|| frame.batch.source.clone());
                summary::apply(&mut part.summary, &frame.batch);
                (part.log_bytes, part.index_bytes) = (frame.end, 0);
            }
            fs::File::options().write(true).open(&path)?.set_len(part.log_bytes)?;
        }
        Ok((Key::of_events(source(&part.summary)) == key).then_some(part))
    }

    fn write_frame(&self, key: Key, frame: &[u8], position: u64) -> io::Result<()> {
        if position == 0 {
            self.root.create_directory(EVENTS_DIRECTORY)?;
        }
        let mut options = fs::File::options();
        options.write(true).create(position == 0).truncate(position == 0);
        options.open(self.event_path(key, "log"))?.write_all_at(frame, position)
    }

    /// The log goes last, so that the next start finds what a crash leaves.
    pub(super) fn remove_events(&self, key: Key) -> io::Result<()> {
        for extension in EXTENSIONS.iter().rev() {
            let _ = remove_file(&self.event_path(key, extension));
        }
        self.index.remove(key, 0)
    }

    pub(super) fn event_path(&self, key: Key, extension: &str) -> PathBuf {
        self.events_directory.join(format!("{}.{extension}", key.hex()))
    }
}
