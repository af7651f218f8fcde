//! The loop behind a [`crate::TierHandle`]. Small requests for one server share calls
//! (`combined_queries.rs`). The calls run as concurrent jobs, for which the loop never waits.

use crate::{
    BlobSource, ServerNumber, Tier, TierError, Transfer, TransferReport,
    cluster::with_leases,
    tier::{
        combined_queries::CombinedQueries,
        counters::TierCounters,
        fetch::{self, SmallFetch},
        fetch_requests,
        fetch_table::FetchTable,
        handle::{FetchPhase, FetchSubscription, Reply, TierRequest},
        presence::{self, PRESENCE_CALL_BYTES_MAX, PresenceQuery},
        proxy::proxy_to_reader,
    },
    transfer_threads::{TransferKey, run_transfer},
};
use base::{
    digest::Digest,
    trace::{self, SpanContext},
};
use bytes::Bytes;
use futures_util::{
    future::{BoxFuture, OptionFuture},
    stream::{FuturesUnordered, StreamExt},
};
use std::{collections::HashSet, sync::Arc, time::Duration};
use store::{
    Store,
    blob::{BlobError, Result},
};
use tokio::time::{Instant, sleep_until};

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
    /// A call for small blobs.
    SmallFetch {
        /// Set if the call was shared.
        server: Option<CallKey>,
        /// The fetches that further servers may answer.
        open: Vec<SmallFetch>,
        caller: Caller,
    },
    /// A shared presence call.
    CombinedPresence(CallKey),
    /// Nothing.
    Other,
}

/// What every job needs.
#[derive(Clone)]
pub(crate) struct TierContext {
    /// What errors call the tier.
    pub(crate) role: &'static str,
    pub(crate) client: Arc<dyn Tier>,
    pub(crate) store: Store,
    pub(crate) counters: Arc<TierCounters>,
    pub(crate) table: Arc<FetchTable>,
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
    jobs_max: usize,
    small_fetches: SharedCalls<SmallFetch>,
    presence: SharedCalls<PresenceQuery>,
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
            let open = fetch::fetch_small(&context, fetches).await;
            JobResult::SmallFetch { server, open, caller }
        });
    }
}

impl TierLoop {
    pub(crate) fn new(context: TierContext, jobs_max: usize) -> Self {
        let small_fetches = CombinedQueries::new(context.client.batch_bytes_max());
        let presence = CombinedQueries::new(PRESENCE_CALL_BYTES_MAX);
        Self { context, jobs_max, small_fetches, presence }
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
                request = inbox.recv(), if jobs.len() < self.jobs_max => {
                    let Ok((caller, request)) = request else { return };
                    self.start_request(request, &CallerJobs { jobs: &jobs, caller });
                    for _ in 1..REQUESTS_TOGETHER_MAX {
                        if jobs.len() >= self.jobs_max {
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
                jobs.push(async move {
                    fetch_requests::serve_large(context, digest, options, reply).await;
                    JobResult::Other
                });
            }
            TierRequest::JoinFetch { digest, reply } => self.join_fetch(&digest, reply, jobs),
            TierRequest::ReadUnstored { digest, is_proxied, pieces, reply } => {
                let _ = reply.send(());
                jobs.push(run_transfer(TransferKey::of([&digest]), async move {
                    context.read_unstored(digest, is_proxied, &pieces).await;
                    JobResult::Other
                }));
            }
            TierRequest::FetchMany { request, reply } => {
                let (fetches, respond) = fetch_requests::admit_small(&context, request, reply);
                self.start_small_fetches(fetches, jobs);
                jobs.push(async move {
                    respond.await;
                    JobResult::Other
                });
            }
            TierRequest::FindMissing { digests, reply } => {
                self.find_missing(digests, reply, jobs);
            }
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
        let context = self.context.clone();
        jobs.push(run_transfer(TransferKey::of(&digests), async move {
            let corrupt = context.table.find_corrupt(&digests);
            let is_checked = |digest: &Digest| is_checked && !corrupt.contains(digest);
            let results = context.write(&*source, &digests, is_checked).await;
            for (digest, _) in digests.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
                context.table.mark_written(digest);
            }
            drop(reply.send(results));
            JobResult::Other
        }));
    }

    /// Queries which blobs the tier lacks. Those that are corrupt there count as missing.
    fn find_missing(
        &mut self,
        mut digests: Vec<Digest>,
        reply: Reply<Result<Vec<Digest>>>,
        jobs: &CallerJobs<'_>,
    ) {
        let table = self.context.table.clone();
        let corrupt = table.find_corrupt(&digests);
        if !corrupt.is_empty() {
            let corrupt: HashSet<&Digest> = corrupt.iter().collect();
            digests.retain(|digest| !corrupt.contains(digest));
        }
        let mut absent = table.find_absent(&digests);
        let missing =
            presence::find_missing(&self.context, digests, &jobs.caller, &mut self.presence);
        jobs.push(async move {
            let missing = missing.await.map(|mut missing| {
                for digest in &missing {
                    absent.remove(digest);
                }
                absent.into_iter().for_each(|digest| table.mark_reported(digest));
                missing.extend(corrupt);
                missing
            });
            drop(reply.send(missing));
            JobResult::Other
        });
    }

    /// Drops `reply` if no fetch of the blob is running.
    fn join_fetch(&self, digest: &Digest, reply: Reply<FetchSubscription>, jobs: &CallerJobs<'_>) {
        let Some(mut subscription) = self.context.table.subscribe(digest) else { return };
        jobs.push(async move {
            let started = subscription.wait_for(|phase| !matches!(phase, FetchPhase::Requested));
            // The caller checks the phase.
            drop(tokio::time::timeout(JOIN_WAIT_MAX, started).await);
            drop(reply.send(subscription));
            JobResult::Other
        });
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
        for batch in fetch_requests::into_batches(&self.context, uncombined) {
            jobs.fetch_small(&self.context, batch, None);
        }
    }

    fn finish_job(&mut self, result: JobResult, jobs: &Jobs) {
        match result {
            JobResult::CombinedPresence(server) => self.presence.end_call(server),
            JobResult::SmallFetch { server, open, caller } => {
                // The next call to this server does not wait for the search at other servers.
                server.into_iter().for_each(|server| self.small_fetches.end_call(server));
                if !open.is_empty() {
                    let context = self.context.clone();
                    CallerJobs { jobs, caller }.push(async move {
                        fetch::fetch_elsewhere(&context, open).await;
                        JobResult::Other
                    });
                }
            }
            JobResult::Other => {}
        }
    }
}
