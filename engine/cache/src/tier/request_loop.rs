//! The loop behind a [`crate::TierHandle`]. Requests for one blob share a fetch, absence is cached
//! (`absence_cache.rs`), and small requests for one server share calls (`combined_queries.rs`). The
//! calls run as concurrent jobs, for which the loop never waits.

use crate::{
    BlobSource, ServerNumber, Tier, TierError, Transfer, TransferReport,
    cluster::with_leases,
    split_into_batches,
    tier::{
        absence_cache::AbsenceCache,
        combined_queries::CombinedQueries,
        counters::TierCounters,
        fetch::{self, SmallFetch},
        handle::{FetchOptions, FetchPhase, FetchSubscription, Reply, TierRequest},
        presence::{self, PRESENCE_CALL_BYTES_MAX, PresenceQuery},
        proxy::proxy_to_reader,
        read_history::ReadHistory,
    },
    transfer::STREAMED_BLOB_BYTES_MIN,
    transfer_threads::{TransferKey, run_transfer},
};
use base::{
    digest::Digest,
    env::clock::Clock,
    trace::{self, SpanContext},
};
use bytes::Bytes;
use futures_util::{
    future::{BoxFuture, OptionFuture, join_all},
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};
use store::{
    Store,
    blob::{BlobError, Result},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// Requests that are taken together from the inbox, so that they can share calls.
const REQUESTS_TOGETHER_MAX: usize = 64;
/// Batches and large blobs that one request writes concurrently.
const WRITES_MAX: usize = 4;
/// How long another node waits for the first bytes of a fetch, which may itself wait for that node.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(1);

/// The limits of one tier.
#[derive(Clone, Debug)]
pub struct TierConfig {
    /// Jobs that run at the same time; further requests wait in the inbox.
    pub jobs_max: usize,
    /// How long the node remembers that the tier does not have a blob.
    pub absent_kept: Duration,
    /// Bytes of the largest blob that is fetched.
    pub blob_bytes_max: u64,
}

/// What the loop learns from a job that has ended.
pub(crate) enum JobResult {
    /// Fetches, by digest.
    Fetch(Vec<(Digest, FetchResult)>),
    /// A call for small blobs.
    SmallFetch {
        /// Set if the call was shared.
        server: Option<CallKey>,
        results: Vec<(Digest, FetchResult)>,
        /// The fetches that further servers may answer.
        open: Vec<SmallFetch>,
        caller: Caller,
    },
    /// A shared presence call.
    CombinedPresence(CallKey),
    /// Blobs that the tier did not supply before, and now claims to have.
    FindMissing(Vec<Digest>),
    /// Blobs that the tier stored.
    Write(Vec<Digest>),
    /// Nothing.
    Other,
}

/// How the fetch of one blob ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchResult {
    /// The blob was received and verified.
    Fetched,
    /// The tier does not have it.
    Absent,
    /// The tier sent bytes that do not match the digest.
    Corrupt,
    /// The call failed, or was cancelled.
    Unknown,
}

/// What every job needs.
#[derive(Clone)]
pub(crate) struct TierContext {
    /// What errors call the tier.
    pub(crate) role: &'static str,
    pub(crate) client: Arc<dyn Tier>,
    pub(crate) store: Store,
    pub(crate) counters: Arc<TierCounters>,
}

impl TierContext {
    /// What a failed call means for the request that needs `digest`.
    pub(crate) fn blob_error(&self, digest: Digest, error: TierError) -> BlobError {
        match error {
            TierError::NotFound | TierError::Corrupt(_) => BlobError::NotFound(digest),
            TierError::LocalStore(error) => error,
            other => {
                if let TierError::Refused(why) = &other {
                    tracing::warn!(tier = self.client.name(), why, "a tier refused a request");
                }
                self.counters.failed.add(1);
                let name = match other {
                    TierError::Inconclusive(_) => String::new(),
                    _ => format!("{}: ", self.client.name()),
                };
                BlobError::Upstream(format!("{} is unavailable: {name}{other}", self.role).into())
            }
        }
    }

    /// Streams a blob to one reader. See [`TierRequest::ReadUnstored`].
    pub(crate) async fn read_unstored(
        &self,
        digest: Digest,
        is_proxied: bool,
        pieces: &async_channel::Sender<Result<Bytes>>,
    ) {
        match is_proxied {
            true => proxy_to_reader(self, digest, pieces).await,
            false => fetch::stream_to_reader(self, digest, pieces).await,
        }
    }

    /// Writes blobs, and returns one result for each. See [`Transfer::run`].
    async fn write(
        &self,
        source: &dyn BlobSource,
        digests: &[Digest],
        is_checked: impl Fn(&Digest) -> bool,
    ) -> Vec<Result<()>> {
        let transfer = Transfer { concurrency: WRITES_MAX, ..Transfer::new(source, &*self.client) };
        let TransferReport { mut blobs, failure } = match transfer.run(digests, is_checked).await {
            Ok(report) => report,
            Err(error) => TransferReport { blobs: Vec::new(), failure: Some(error) },
        };
        blobs.resize(digests.len(), None);
        // In response to a write, "not found" does not mean that this node lacks the blob.
        let error_for = |digest: Digest, error: TierError| match error {
            TierError::NotFound | TierError::Corrupt(_) => {
                BlobError::Upstream(format!("{} did not store {digest}", self.role).into())
            }
            error => self.blob_error(digest, error),
        };
        let failure = failure.zip(digests.first()).map(|(error, first)| error_for(*first, error));
        let results = digests.iter().zip(blobs).map(|(digest, result)| {
            let Some(result) = result else { return failure.clone().map_or(Ok(()), Err) };
            if result.map_err(|error| error_for(*digest, error))? {
                self.counters.written.add(1);
                self.counters.written_bytes.add(digest.size());
            }
            Ok(())
        });
        results.collect()
    }
}

/// A fetch that other requests can join.
#[derive(Clone)]
enum SharedFetch {
    Large(Arc<watch::Sender<FetchPhase>>),
    Small(watch::Receiver<Option<Result<Bytes>>>),
}

/// On whose behalf a request is made.
#[derive(Clone, Default)]
pub(crate) struct Caller {
    /// The span to which its calls belong.
    pub(crate) span: Option<SpanContext>,
    /// Whether its calls lease blobs at other nodes.
    pub(crate) takes_leases: bool,
}

/// Queries share a call if they have the same server, and all or none of them take leases.
type CallKey = (ServerNumber, bool);
pub(crate) type SharedCalls<Q> = CombinedQueries<CallKey, (Caller, Q)>;

/// The state of the loop.
pub(crate) struct TierLoop {
    context: TierContext,
    config: TierConfig,
    fetches: HashMap<Digest, SharedFetch>,
    small_fetches: SharedCalls<SmallFetch>,
    presence: SharedCalls<PresenceQuery>,
    /// A blob that the tier keeps comes to the store when it is read a second time.
    history: Arc<ReadHistory>,
    absence_cache: AbsenceCache,
    clock: Clock,
}

type Jobs = FuturesUnordered<BoxFuture<'static, JobResult>>;

/// The jobs of one request. Their calls belong to its span. A request that joins a running fetch
/// has a span of its own, in which that fetch's calls do not appear.
struct CallerJobs<'a> {
    jobs: &'a Jobs,
    caller: Caller,
}

impl<'a> CallerJobs<'a> {
    /// The jobs of requests that share a call, and their queries. The call belongs to the span of a
    /// request that is traced.
    fn of_queries<Q>(jobs: &'a Jobs, queries: Vec<(Caller, Q)>) -> (Self, Vec<Q>) {
        let callers = queries.iter().map(|(caller, _)| caller);
        let caller =
            callers.min_by_key(|caller| caller.span.is_none()).cloned().unwrap_or_default();
        (Self { jobs, caller }, queries.into_iter().map(|(_, query)| query).collect())
    }

    fn push(&self, job: impl Future<Output = JobResult> + Send + 'static) {
        let job = with_leases(self.caller.takes_leases, job);
        self.jobs.push(match &self.caller.span {
            None => Box::pin(job),
            span => Box::pin(trace::in_context(span.clone(), job)),
        });
    }

    fn fetch_small(
        &self,
        context: &TierContext,
        fetches: Vec<SmallFetch>,
        server: Option<CallKey>,
    ) {
        let (context, caller) = (context.clone(), self.caller.clone());
        self.push(async move {
            let (results, open) = fetch::fetch_small(&context, fetches).await;
            JobResult::SmallFetch { server, results, open, caller }
        });
    }
}

impl TierLoop {
    pub(crate) fn new(
        context: TierContext,
        config: TierConfig,
        clock: Clock,
        history: Arc<ReadHistory>,
    ) -> Self {
        let small_fetches = CombinedQueries::new(context.client.batch_bytes_max());
        Self {
            context,
            fetches: HashMap::new(),
            small_fetches,
            presence: CombinedQueries::new(PRESENCE_CALL_BYTES_MAX),
            history,
            absence_cache: AbsenceCache::new(config.absent_kept),
            clock,
            config,
        }
    }

    /// Runs until the inbox is closed, and then cancels the jobs that still run.
    pub(crate) async fn run(mut self, inbox: async_channel::Receiver<(Caller, TierRequest)>) {
        let mut jobs = Jobs::new();
        loop {
            let next_calls = [self.small_fetches.next_call_at(), self.presence.next_call_at()];
            let next_call = next_calls.into_iter().flatten().min().map(sleep_until);
            tokio::select! {
                biased;
                Some(result) = jobs.next(), if !jobs.is_empty() => self.finish_job(result, &jobs),
                request = inbox.recv(), if jobs.len() < self.config.jobs_max => {
                    let Ok((caller, request)) = request else { return };
                    self.start_request(request, &CallerJobs { jobs: &jobs, caller });
                    for _ in 1..REQUESTS_TOGETHER_MAX {
                        if jobs.len() >= self.config.jobs_max {
                            break;
                        }
                        let Ok((caller, request)) = inbox.try_recv() else { break };
                        self.start_request(request, &CallerJobs { jobs: &jobs, caller });
                    }
                }
                Some(()) = OptionFuture::from(next_call) => {}
            }
            self.begin_calls(&jobs);
        }
    }

    /// Begins the calls for queries that were combined.
    fn begin_calls(&mut self, jobs: &Jobs) {
        let now = Instant::now();
        while let Some((server, fetches)) = self.small_fetches.begin_call(now) {
            let (jobs, fetches) = CallerJobs::of_queries(jobs, fetches);
            jobs.fetch_small(&self.context, fetches, Some(server));
        }
        while let Some((server, queries)) = self.presence.begin_call(now) {
            let (jobs, queries) = CallerJobs::of_queries(jobs, queries);
            let context = self.context.clone();
            jobs.push(async move {
                presence::query_together(&context, queries).await;
                JobResult::CombinedPresence(server)
            });
        }
    }

    fn start_request(&mut self, request: TierRequest, jobs: &CallerJobs<'_>) {
        let context = self.context.clone();
        match request {
            TierRequest::Fetch { digest, options, reply } => {
                drop(reply.send(self.fetch(digest, options, jobs)));
            }
            TierRequest::JoinFetch { digest, reply } => self.join_fetch(&digest, reply, jobs),
            TierRequest::ReadUnstored { digest, is_proxied, pieces, reply } => {
                let _ = reply.send(());
                jobs.push(run_transfer(TransferKey::of([&digest]), async move {
                    context.read_unstored(digest, is_proxied, &pieces).await;
                    JobResult::Other
                }));
            }
            TierRequest::FetchMany { digests, options, is_read, reply } => {
                self.fetch_many(&digests, options, is_read, reply, jobs);
            }
            TierRequest::FindMissing { digests, reply } => {
                self.find_missing(digests, reply, jobs);
            }
            TierRequest::FindCorrupt { digests, reply } => {
                drop(reply.send(self.find_corrupt(&digests)));
            }
            TierRequest::MarkWritten { digests } => self.mark_written(&digests),
            TierRequest::Write { source, digests, is_checked, reply } => {
                self.write(source, digests, is_checked, reply, jobs);
            }
            TierRequest::GetActionResult { instance, action, patience, reply } => {
                jobs.push(async move {
                    fetch::fetch_action_result(&context, &instance, action, patience, reply).await;
                    JobResult::Other
                });
            }
            TierRequest::PutActionResult { instance, action, result, reply } => {
                jobs.push(async move {
                    let stored = context.client.put_action_result(&instance, action, *result).await;
                    let stored = match stored {
                        Err(TierError::Unsupported(_)) => Ok(()),
                        stored => stored.map_err(|error| context.blob_error(action, error)),
                    };
                    drop(reply.send(stored));
                    JobResult::Other
                });
            }
        }
    }

    fn write(
        &self,
        source: Box<dyn BlobSource>,
        digests: Vec<Digest>,
        is_checked: bool,
        reply: Reply<Vec<Result<()>>>,
        jobs: &CallerJobs<'_>,
    ) {
        let (context, corrupt) = (self.context.clone(), self.find_corrupt(&digests));
        let write = run_transfer(TransferKey::of(&digests), async move {
            let is_checked = |digest: &Digest| is_checked && !corrupt.contains(digest);
            (context.write(&*source, &digests, is_checked).await, digests)
        });
        // The loop clears the corrupt marks before it takes the caller's next request.
        jobs.push(async move {
            let (results, mut digests) = write.await;
            let mut are_stored = results.iter().map(Result::is_ok);
            digests.retain(|_| are_stored.next() == Some(true));
            drop(reply.send(results));
            JobResult::Write(digests)
        });
    }

    fn find_corrupt(&self, digests: &[Digest]) -> Vec<Digest> {
        let now = self.clock.now();
        let corrupt = digests.iter().filter(|digest| self.absence_cache.is_corrupt(digest, now));
        corrupt.copied().collect()
    }

    /// Queries which blobs the tier lacks. Those that are corrupt there count as missing.
    fn find_missing(
        &mut self,
        mut digests: Vec<Digest>,
        reply: Reply<Result<Vec<Digest>>>,
        jobs: &CallerJobs<'_>,
    ) {
        let now = self.clock.now();
        // Nearly always there is none, and there are thousands of digests.
        let corrupt = self.find_corrupt(&digests);
        if !corrupt.is_empty() {
            digests.retain(|digest| !self.absence_cache.is_corrupt(digest, now));
        }
        // Blobs that the tier did not supply before. Where it now claims to have one, the absence
        // cache has to know. A fetch that runs was sent before this call: its end proves nothing
        // about the answer.
        let was_absent = |digest: &&Digest| {
            self.absence_cache.was_absent(digest) && !self.fetches.contains_key(*digest)
        };
        let mut claimed: HashSet<Digest> = digests.iter().filter(was_absent).copied().collect();
        let missing =
            presence::find_missing(&self.context, digests, &jobs.caller, &mut self.presence);
        jobs.push(async move {
            let missing = missing.await;
            match &missing {
                Ok(missing) if !claimed.is_empty() => {
                    for digest in missing {
                        claimed.remove(digest);
                    }
                }
                Ok(_) => {}
                Err(_) => claimed.clear(),
            }
            drop(reply.send(missing.map(|mut missing| {
                missing.extend(corrupt);
                missing
            })));
            JobResult::FindMissing(claimed.into_iter().collect())
        });
    }

    /// Joins the fetch of a large blob, or starts it.
    fn fetch(
        &mut self,
        digest: Digest,
        options: FetchOptions,
        jobs: &CallerJobs<'_>,
    ) -> FetchSubscription {
        if let Some(SharedFetch::Large(phase)) = self.fetches.get(&digest) {
            self.context.counters.fetches_joined.add(1);
            return phase.subscribe();
        }
        let refusal = if digest.size() > self.config.blob_bytes_max {
            let size_max = self.config.blob_bytes_max;
            Some(BlobError::TooLarge { size: digest.size(), size_max })
        } else {
            let is_absent = self.is_known_absent(&digest, options.bypass_absence_cache);
            is_absent.then_some(BlobError::NotFound(digest))
        };
        if let Some(refusal) = refusal {
            return watch::channel(FetchPhase::Failed(refusal)).1;
        }
        let (phase, subscription) = watch::channel(FetchPhase::Requested);
        let phase = Arc::new(phase);
        self.fetches.insert(digest, SharedFetch::Large(phase.clone()));
        let store = self.context.store.for_user(options.user);
        let context = TierContext { store, ..self.context.clone() };
        jobs.push(async move {
            JobResult::Fetch(vec![(digest, fetch::fetch_large(&context, digest, &phase).await)])
        });
        subscription
    }

    /// Drops `reply` if no fetch of the blob is running.
    fn join_fetch(&self, digest: &Digest, reply: Reply<FetchSubscription>, jobs: &CallerJobs<'_>) {
        let Some(SharedFetch::Large(phase)) = self.fetches.get(digest) else { return };
        let mut subscription = phase.subscribe();
        jobs.push(async move {
            let started = subscription.wait_for(|phase| !matches!(phase, FetchPhase::Requested));
            // The caller checks the phase.
            drop(tokio::time::timeout(JOIN_WAIT_MAX, started).await);
            drop(reply.send(subscription));
            JobResult::Other
        });
    }

    /// Joins the fetches of small blobs, and starts one for the others. With `is_read`, a blob is
    /// stored only if it is read often.
    fn fetch_many(
        &mut self,
        digests: &[Digest],
        options: FetchOptions,
        is_read: bool,
        reply: Reply<Vec<Result<Bytes>>>,
        jobs: &CallerJobs<'_>,
    ) {
        let mut to_fetch = Vec::new();
        let mut answers = Vec::with_capacity(digests.len());
        for &digest in digests {
            let running = self.fetches.get(&digest).cloned();
            if let Some(SharedFetch::Small(answer)) = running {
                self.context.counters.fetches_joined.add(1);
                answers.push((digest, answer));
                continue;
            }
            if self.is_known_absent(&digest, options.bypass_absence_cache)
                || digest.size() > STREAMED_BLOB_BYTES_MIN
            {
                let absent = watch::channel(Some(Err(BlobError::NotFound(digest)))).1;
                answers.push((digest, absent));
                continue;
            }
            let (sender, answer) = watch::channel(None);
            if running.is_none() {
                self.fetches.insert(digest, SharedFetch::Small(answer.clone()));
            }
            let stored_for = (!is_read || self.is_read_often(digest)).then_some(options.user);
            to_fetch.push(SmallFetch { digest, stored_for, inconclusive: None, answer: sender });
            answers.push((digest, answer));
        }
        self.start_small_fetches(to_fetch, jobs);
        jobs.push(async move {
            let answers = answers.into_iter().map(|(digest, mut answer)| async move {
                let answer = answer.wait_for(Option::is_some).await;
                let answer = answer.ok().and_then(|answer| answer.clone());
                answer.unwrap_or(Err(BlobError::NotFound(digest)))
            });
            drop(reply.send(join_all(answers).await));
            JobResult::Other
        });
    }

    /// Whether to store a blob that is read. Always store a blob that the tier may evict.
    fn is_read_often(&mut self, digest: Digest) -> bool {
        if !self.context.client.sharded().is_some_and(|tier| tier.keeps(&digest)) {
            return true;
        }
        let was_read = self.history.was_read(&digest);
        self.history.note_read(&digest);
        was_read
    }

    fn start_small_fetches(&mut self, fetches: Vec<SmallFetch>, jobs: &CallerJobs<'_>) {
        let (client, now) = (&self.context.client, Instant::now());
        let mut uncombined = Vec::new();
        for fetch in fetches {
            let size = fetch.digest.size();
            match client.sharded().and_then(|tier| tier.server_of(&fetch.digest)) {
                Some(server) => {
                    let key = (server, jobs.caller.takes_leases);
                    self.small_fetches.add(key, (jobs.caller.clone(), fetch), size, now);
                }
                None => uncombined.push(fetch),
            }
        }
        let size = |fetch: &SmallFetch| fetch.digest.size();
        for batch in split_into_batches(uncombined, size, client.batch_bytes_max()) {
            jobs.fetch_small(&self.context, batch, None);
        }
    }

    fn finish_job(&mut self, result: JobResult, jobs: &Jobs) {
        let now = self.clock.now();
        match result {
            JobResult::CombinedPresence(server) => self.presence.end_call(server),
            JobResult::Fetch(results) => self.finish_fetches(results),
            JobResult::SmallFetch { server, results, open, caller } => {
                // The next call to this server does not wait for the search at other servers.
                server.into_iter().for_each(|server| self.small_fetches.end_call(server));
                self.finish_fetches(results);
                if !open.is_empty() {
                    let context = self.context.clone();
                    CallerJobs { jobs, caller }.push(async move {
                        JobResult::Fetch(fetch::fetch_elsewhere(&context, open).await)
                    });
                }
            }
            JobResult::FindMissing(claimed) => {
                for digest in claimed {
                    self.absence_cache.record_reported_present(digest, now);
                }
            }
            JobResult::Write(written) => self.mark_written(&written),
            JobResult::Other => {}
        }
    }

    /// Clears the corrupt mark, which must happen only after the write has succeeded.
    fn mark_written(&mut self, digests: &[Digest]) {
        digests.iter().for_each(|digest| self.absence_cache.remove(digest));
    }

    fn finish_fetches(&mut self, results: Vec<(Digest, FetchResult)>) {
        let now = self.clock.now();
        for (digest, result) in results {
            self.fetches.remove(&digest);
            if matches!(result, FetchResult::Absent | FetchResult::Corrupt) {
                self.history.note_failure(&digest);
            }
            match result {
                FetchResult::Absent => self.absence_cache.record_absent(digest, now),
                FetchResult::Corrupt => self.absence_cache.record_corrupt(digest, now),
                FetchResult::Fetched | FetchResult::Unknown => {}
            }
        }
    }

    /// Whether the blob is known to be absent from the tier, or corrupt there.
    fn is_known_absent(&self, digest: &Digest, bypass_absence_cache: bool) -> bool {
        let now = self.clock.now();
        let is_absent = if bypass_absence_cache {
            self.absence_cache.is_corrupt(digest, now)
        } else {
            self.absence_cache.is_absent(digest, now)
        };
        if is_absent {
            self.context.counters.absence_cache_hits.add(1);
        }
        is_absent
    }
}
