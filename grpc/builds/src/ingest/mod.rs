//! Receives one stream of build events.
//!
//! 1. The first event decides the instance: `--bes_instance_name`, else `--remote_instance_name`.
//! 2. Events are converted and collected until the batch is large or old, or the stream ends.
//!    While console output waits for an earlier event, the batch may get twice as large or old.
//! 3. Logs of failures and the profile are copied from the CAS into the batch.
//! 4. The batch is appended to the replicas, and then its events are acknowledged. If no node
//!    stores it, they are acknowledged too and counted as dropped: a page must not fail a build.

pub(crate) mod broken_streams;
mod ci;
mod command_line;
mod console;
mod console_facts;
mod convert;
pub(crate) mod fields;
mod progress_order;
mod resumed;

use crate::{
    BuildContext,
    events::limits::{drop_events, is_about_failure},
    ingest::{
        broken_streams::BrokenStream,
        convert::{Converted, StreamFacts, convert, remote_instance_name},
    },
    nodes::Node,
    now_ms,
    store::Key,
};
use base::digest::Digest;
use cache::Access;
use foldhash::HashSet;
use futures_util::{
    future::join_all,
    stream::{self, BoxStream, StreamExt},
};
use http2::LowWatermark;
use net::auth::{Caller, Permission};
use prost::Message;
use proto::{
    any::of_any,
    bep,
    bes::{
        PublishBuildToolEventStreamRequest as Request,
        PublishBuildToolEventStreamResponse as Acknowledgement, StreamId, build_event::Event,
    },
    node::{
        EventBatch, InvocationFile, InvocationSource, SequenceRange, StoredEvent,
        event_batch::StreamState, stored_event::Content,
    },
};
use protocol::{error_status::stopping_status, reapi::file_digest};
use reports::secrets::Secrets;
use std::time::Duration;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, watch},
    time::{Instant, sleep_until, timeout},
};
use tonic::{Code, Status, Streaming};

/// A batch is stored when it has this size or number of events, or is this old.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_EVENTS: u64 = 5000;
const BATCH_AGE: Duration = Duration::from_millis(500);
/// While a few events keep arriving, they are read and stored at this interval. A wake-up for each
/// would cost more than the event, on the data core too. Pages update every two seconds.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(1);
/// A silent stream tells its replicas this often that the client is still there.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// A stream that reaches one of these is taken for endless.
const SEQUENCE_MAX: u64 = 100_000_000;
const STREAM_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const ID_BYTES_MAX: usize = 200;
/// Limits of the files that a stream keeps: their number, the size of one, and of all.
const KEPT_FILES_MAX: usize = 2000;
const KEPT_FILE_BYTES_MAX: u64 = 32 << 20;
const KEPT_BYTES_MAX: u64 = 128 << 20;
/// How long a stream may wait for the CAS, in all.
const FILE_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long a stream avoids a replica that has failed.
const REPLICA_PAUSE: Duration = Duration::from_secs(60);
/// Batches whose acknowledgements the client has not read.
const ACKNOWLEDGEMENTS_MAX: usize = 16;

type Acknowledgements = mpsc::Sender<Result<(StreamId, SequenceRange), Status>>;

/// The client of a stream.
pub struct Publisher {
    pub caller: Caller,
    /// Refuses an instance in which the caller has no permission, or that the node does not serve.
    pub check_access: AccessCheck,
    /// True once the node closes its connections.
    pub closing: watch::Receiver<bool>,
    /// That of the request's body.
    pub low_watermark: LowWatermark,
}

type AccessCheck = Box<dyn Fn(&str) -> Result<(), Status> + Send + Sync>;

/// Starts to receive a stream, and returns its responses.
pub async fn receive(
    context: &BuildContext,
    publisher: Publisher,
    mut requests: Streaming<Request>,
) -> Result<BoxStream<'static, Result<Acknowledgement, Status>>, Status> {
    let (sender, mut receiver) = mpsc::channel(ACKNOWLEDGEMENTS_MAX);
    let own = context.clone();
    let start = async move {
        let Some(first) = requests.message().await.map_err(request_status)? else { return Ok(()) };
        let ingest = Ingest::open(own, publisher, &first, sender).await?;
        tokio::spawn(ingest.run(first, requests));
        Ok(())
    };
    context.run(start).await?;
    let batches = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    let responses = batches.flat_map(|batch| match batch {
        Ok((id, range)) => stream::iter(range.first..=range.last)
            .map(move |number| {
                Ok(Acknowledgement { stream_id: Some(id.clone()), sequence_number: number as i64 })
            })
            .left_stream(),
        Err(status) => stream::iter([Err(status)]).right_stream(),
    });
    Ok(responses.boxed())
}

/// Bazel would send an event that is too large again and again.
fn request_status(status: Status) -> Status {
    match status.code() {
        Code::ResourceExhausted => Status::invalid_argument(status.message()),
        _ => status,
    }
}

fn check_stream_id(StreamId { invocation_id, build_id, .. }: &StreamId) -> Result<(), Status> {
    let is_valid = |id: &str| id.len() <= ID_BYTES_MAX && !id.contains(char::is_control);
    if !invocation_id.is_empty() && is_valid(invocation_id) && is_valid(build_id) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "a build event needs a stream_id with an invocation_id of 1 to {ID_BYTES_MAX} printable \
         bytes"
    )))
}

struct Ingest {
    context: BuildContext,
    publisher: Publisher,
    stream_id: StreamId,
    /// `None` if the events belong to no invocation that the caller may write.
    source: Option<InvocationSource>,
    acknowledgements: Acknowledgements,
    /// `None` beyond the limit on streams.
    full_stream: Option<OwnedSemaphorePermit>,
    next_sequence: Option<u64>,
    is_complete: bool,
    facts: StreamFacts,
    batch: EventBatch,
    batch_bytes: usize,
    /// When the batch is stored, even if it is empty.
    due: Instant,
    /// Whether the last batch was stored for its age.
    is_trickling: bool,
    /// Whether the batch was due while console output waited.
    is_postponed: bool,
    /// Acknowledged events that no node has stored, which the next batch reports.
    lost: Option<SequenceRange>,
    failed_replicas: Vec<(Node, Instant)>,
    kept_files: HashSet<Digest>,
    kept_bytes: u64,
    file_wait: Duration,
}

/// The instance that Bazel's options name in the first event of a stream.
fn declared_instance(first: &Request) -> Option<String> {
    match first.ordered_build_event.as_ref()?.event.as_ref()?.event.as_ref()? {
        Event::BazelEvent(any) => remote_instance_name(&of_any(any)?),
        _ => None,
    }
}

impl Ingest {
    async fn open(
        context: BuildContext,
        publisher: Publisher,
        first: &Request,
        acknowledgements: Acknowledgements,
    ) -> Result<Self, Status> {
        let Publisher { caller, check_access, .. } = &publisher;
        if !first.project_id.is_empty() {
            check_access(&first.project_id)?;
        }
        let ordered = first.ordered_build_event.as_ref();
        let stream_id = ordered.and_then(|ordered| ordered.stream_id.clone()).unwrap_or_default();
        let (id, build_id) = (stream_id.invocation_id.clone(), stream_id.build_id.clone());
        check_stream_id(&stream_id)?;
        let mut own = InvocationSource {
            id,
            instance_name: first.project_id.clone(),
            caller: caller.to_string(),
            build_id,
        };
        let sequence = ordered.map_or(0, |ordered| ordered.sequence_number.unsigned_abs());
        let (is_resumed, started) = (sequence != 1, Instant::now());
        let earlier = context.broken_streams.take(&own, sequence).filter(|_| is_resumed);
        let mut is_writable = true;
        if first.project_id.is_empty() {
            if !is_resumed {
                own.instance_name = declared_instance(first).unwrap_or_default();
                check_access(&own.instance_name)?;
            } else {
                own.instance_name = match &earlier {
                    Some(earlier) => earlier.source.instance_name.clone(),
                    None => resumed::instance(&context, &own, started).await,
                };
                is_writable = check_access(&own.instance_name).is_ok();
            }
        }
        let mut facts = StreamFacts::new(&own.instance_name);
        facts.secrets = match earlier {
            Some(earlier) => earlier.secrets,
            None if is_resumed && is_writable => resumed::secrets(&context, &own, started).await,
            None => Secrets::new(&context.shown_variables, []),
        };
        Ok(Self {
            full_stream: context.full_streams.clone().try_acquire_owned().ok(),
            context,
            publisher,
            stream_id,
            facts,
            source: is_writable.then_some(own),
            acknowledgements,
            next_sequence: None,
            is_complete: false,
            batch: EventBatch::default(),
            batch_bytes: 0,
            due: Instant::now() + HEARTBEAT_INTERVAL,
            is_trickling: false,
            is_postponed: false,
            lost: None,
            failed_replicas: Vec::new(),
            kept_files: HashSet::default(),
            kept_bytes: 0,
            file_wait: Duration::ZERO,
        })
    }

    async fn run(mut self, first: Request, requests: Streaming<Request>) {
        let outcome = self.receive_all(first, requests).await;
        // The client of a node that stops resumes elsewhere.
        let is_stopping = *self.publisher.closing.borrow();
        self.flush(if is_stopping { StreamState::Open } else { StreamState::Broken }).await;
        let is_resumable = !self.is_complete && self.lost.is_none();
        if let Some((source, next_sequence)) =
            self.source.zip(self.next_sequence).filter(|_| is_resumable)
        {
            let secrets = self.facts.secrets;
            self.context.broken_streams.add(BrokenStream { source, next_sequence, secrets });
        }
        if let Err(status) = outcome {
            let _ = self.acknowledgements.send(Err(status)).await;
        }
    }

    async fn receive_all(
        &mut self,
        first: Request,
        mut requests: Streaming<Request>,
    ) -> Result<(), Status> {
        self.add(first).await?;
        // A stream that resumes elsewhere finds its instance by this batch.
        self.flush(StreamState::Open).await;
        let (mut closing, began) = (self.publisher.closing.clone(), Instant::now());
        let mut closed = std::pin::pin!(async { drop(closing.wait_for(|closing| *closing).await) });
        let mut timer = std::pin::pin!(sleep_until(self.due));
        while began.elapsed() < STREAM_AGE_MAX {
            if timer.deadline() != self.due {
                timer.as_mut().reset(self.due);
            }
            tokio::select! {
                biased;
                () = &mut closed => return Err(stopping_status()),
                request = requests.message() => match request.map_err(request_status)? {
                    Some(request) => self.add(request).await?,
                    None => return Ok(()),
                },
                // Last, so that the batch has the events below the low watermark.
                () = &mut timer => self.flush_when_due().await,
            }
        }
        Err(Status::invalid_argument("a stream of build events may stay open for at most 7 days"))
    }

    async fn add(&mut self, request: Request) -> Result<(), Status> {
        let ordered = request.ordered_build_event.unwrap_or_default();
        let sequence = self.check_sequence(ordered.sequence_number)?;
        if self.batch.range.is_none() {
            self.due = self.due.min(Instant::now() + BATCH_AGE);
            self.publisher.low_watermark.set(true);
        }
        let range =
            self.batch.range.get_or_insert(SequenceRange { first: sequence, last: sequence });
        range.last = sequence;
        let count = range.last - range.first + 1;
        match ordered.event.and_then(|event| event.event) {
            Some(Event::ComponentStreamFinished(_)) => {
                self.is_complete = true;
                self.flush(StreamState::Complete).await;
            }
            Some(Event::BazelEvent(any)) => {
                let event = of_any::<bep::BuildEvent>(&any);
                drop(any);
                self.add_bazel_event(sequence, event).await;
            }
            None => {}
        }
        let factor: u8 = if self.facts.progress.is_waiting() { 2 } else { 1 };
        if self.batch_bytes >= usize::from(factor) * BATCH_BYTES
            || count >= u64::from(factor) * BATCH_EVENTS
        {
            self.flush(StreamState::Open).await;
        }
        Ok(())
    }

    fn check_sequence(&mut self, number: i64) -> Result<u64, Status> {
        let sequence =
            u64::try_from(number).ok().filter(|number| (1..=SEQUENCE_MAX).contains(number));
        let message = match (sequence, self.next_sequence) {
            (None, _) => format!(
                "the sequence number of a build event is {number}, and must be 1 to {SEQUENCE_MAX}"
            ),
            (Some(sequence), Some(next)) if sequence != next => {
                format!("build event {next} was expected, but {sequence} arrived")
            }
            (Some(sequence), _) => {
                self.next_sequence = Some(sequence + 1);
                return Ok(sequence);
            }
        };
        Err(Status::invalid_argument(message))
    }

    /// `event` is `None` if it is malformed.
    async fn add_bazel_event(&mut self, sequence: u64, event: Option<bep::BuildEvent>) {
        let Some(event) = event else {
            return self.push(
                sequence,
                StoredEvent { content: Some(Content::Dropped(1)), ..Default::default() },
            );
        };
        let Converted { events, files_to_keep, .. } = convert(event, &mut self.facts);
        events.into_iter().for_each(|event| self.push(sequence, event));
        if files_to_keep.is_empty() {
            return;
        }
        // Held until a large file has left the memory.
        let waiting = Instant::now();
        let permit = self.context.kept_file_reads.clone().acquire_owned();
        let permit = timeout(FILE_WAIT_MAX.saturating_sub(self.file_wait), permit).await;
        for file in files_to_keep.iter().filter(|_| permit.is_ok()) {
            let wait_max = FILE_WAIT_MAX.saturating_sub(self.file_wait + waiting.elapsed());
            if let Ok(Some(event)) = timeout(wait_max, self.read_file(file)).await {
                self.push(sequence, event);
            }
        }
        self.file_wait += waiting.elapsed();
        if self.batch_bytes >= BATCH_BYTES {
            self.flush(StreamState::Open).await;
        }
    }

    /// `None` if the file is already kept, is beyond a limit, or can't be read.
    async fn read_file(&mut self, file: &InvocationFile) -> Option<StoredEvent> {
        let digest = file_digest(file)?;
        // All files of one event share a batch, which has to fit a message between nodes.
        let bytes_max = KEPT_FILE_BYTES_MAX.saturating_sub(self.batch_bytes as u64);
        let is_wanted = self.source.is_some()
            && self.publisher.caller.has_permission(Permission::Read, &file.instance_name)
            && (self.publisher.check_access)(&file.instance_name).is_ok()
            && digest.size() <= bytes_max.min(KEPT_BYTES_MAX - self.kept_bytes)
            && self.kept_files.len() < KEPT_FILES_MAX;
        if !is_wanted || !self.kept_files.insert(digest) {
            return None;
        }
        let cas =
            self.context.node.cache.cas(&file.instance_name, Access::Operator).for_other_threads();
        let data = self.facts.secrets.mask_file(cas.read(digest, bytes_max).await.ok()?);
        self.kept_bytes += digest.size();
        let content = Some(Content::KeptFile(digest.hex().to_string()));
        Some(StoredEvent { content, data, ..StoredEvent::default() })
    }

    fn push(&mut self, sequence: u64, event: StoredEvent) {
        self.batch_bytes += event.encoded_len();
        self.batch.events.push(StoredEvent { sequence, ..event });
    }

    async fn flush_when_due(&mut self) {
        if self.facts.progress.is_waiting() && !std::mem::replace(&mut self.is_postponed, true) {
            self.due = Instant::now() + BATCH_AGE;
            return;
        }
        let has_events = self.batch.range.is_some();
        // A trickle that has ended needs no heartbeat yet.
        if has_events || !self.is_trickling {
            self.flush(StreamState::Open).await;
        }
        self.start_interval(has_events);
    }

    fn start_interval(&mut self, is_trickling: bool) {
        self.is_trickling = is_trickling;
        self.publisher.low_watermark.set(is_trickling);
        self.due =
            Instant::now() + if is_trickling { TRICKLE_INTERVAL } else { HEARTBEAT_INTERVAL };
    }

    /// Stores the batch, and acknowledges its events.
    async fn flush(&mut self, state: StreamState) {
        if let Some(SequenceRange { last, .. }) = self.batch.range {
            // The client does not send an acknowledged event again.
            let waiting = console::release(&mut self.facts, state == StreamState::Complete);
            waiting.into_iter().for_each(|event| self.push(last, event));
        }
        self.is_postponed = false;
        let mut batch = std::mem::take(&mut self.batch);
        let acknowledged = batch.range;
        if self.full_stream.is_none() {
            drop_events(&mut batch, |event| !is_about_failure(event));
        }
        if let Some(lost) = self.lost.take() {
            let content = Some(Content::Dropped(lost.last - lost.first + 1));
            batch
                .events
                .insert(0, StoredEvent { sequence: lost.last, content, ..Default::default() });
            batch.range.get_or_insert(lost).first = lost.first;
        }
        let range = batch.range;
        (batch.source, batch.received_ms) = (self.source.clone(), now_ms());
        batch.set_state(state);
        if !self.replicate(batch).await {
            self.lost = range;
        }
        self.batch_bytes = 0;
        self.start_interval(false);
        if let Some(range) = acknowledged {
            // If the client has gone, reading its next request fails.
            let _ = self.acknowledgements.send(Ok((self.stream_id.clone(), range))).await;
        }
    }

    /// Appends a batch to the replicas, or to this node if none responds. False if none stored it.
    async fn replicate(&mut self, batch: EventBatch) -> bool {
        let (context, Some(source)) = (self.context.clone(), &batch.source) else { return false };
        self.failed_replicas.retain(|(_, failed)| failed.elapsed() < REPLICA_PAUSE);
        if batch.state() == StreamState::Complete {
            // This batch has the result, and the count of the lost events.
            self.failed_replicas.retain(|(node, _)| *node != Node::This);
        }
        let is_usable = |node: &Node| self.failed_replicas.iter().all(|(failed, _)| failed != node);
        let replicas = context.placement().replicas(Key::of_events(source), is_usable);
        let fallback =
            (is_usable(&Node::This) && !replicas.contains(&Node::This)).then_some(Node::This);
        for nodes in [replicas.as_slice(), fallback.as_slice()] {
            let appends: Vec<_> =
                nodes.iter().map(|node| context.append_on(node, batch.clone())).collect();
            let mut is_stored = false;
            for (node, outcome) in nodes.iter().zip(join_all(appends).await) {
                let Err(status) = outcome else {
                    is_stored = true;
                    continue;
                };
                let (build, error) = (&source.id, status.message());
                tracing::warn!(build, ?node, error, "a node did not store build events");
                if status.code() == Code::AlreadyExists {
                    self.source = None;
                    return false;
                }
                self.failed_replicas.push((node.clone(), Instant::now()));
            }
            if is_stored {
                return true;
            }
        }
        false
    }
}
