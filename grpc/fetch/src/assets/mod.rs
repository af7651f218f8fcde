//! Content that clients ask for by URI (Remote Asset API): what they have pushed, and what the node
//! downloads for them.
//!
//! 1. `services/asset.rs` reads a request with [`request`] and [`qualifiers`], and looks up the
//!    answer in the action cache.
//! 2. [`Downloads`] takes what is not known yet to the upstream thread. Requests for the same
//!    content share a download. If its clients leave, it goes on, but does not start any more.
//! 3. [`download`] brings the content into the store. [`origin`] follows redirects, [`http_client`]
//!    sends each request, and [`hosts`] decides where it may go. [`git`] reads repositories.

pub(crate) mod checksum;
pub(crate) mod content_encoding;
pub(crate) mod download;
pub(crate) mod git;
pub(crate) mod hosts;
pub(crate) mod http_client;
pub(crate) mod origin;
pub(crate) mod proxy;
pub(crate) mod qualifiers;
pub(crate) mod received_content;
pub(crate) mod request;

pub(crate) use crate::assets::download::DownloadedAsset;
pub use crate::assets::{
    download::{DownloadError, DownloadJob},
    request::{AssetKey, AssetRequest},
};

use crate::assets::{download::Downloader, hosts::HostPolicy, origin::OriginClient};
use base::{
    digest::Digest,
    single_flight::{Joined, SingleFlight},
    text::printable,
};
use cache::Counter;
use config::AssetSettings;
use futures_util::{
    future::{BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{runtime, sync::oneshot, time::timeout};
use tonic::Code;

/// Downloads that wait; one more is refused.
const DOWNLOADS_WAITING_MAX: usize = 1000;
/// Clients that wait for one download; one more is refused.
const CLIENTS_MAX: usize = 100_000;
/// Requests on their way to the upstream thread.
const REQUESTS_MAX: usize = 1000;

type DownloadResult = Result<DownloadedAsset, DownloadError>;

/// What the node downloaded since it started.
#[derive(Debug, Default)]
pub struct DownloadCounts {
    pub started: Counter,
    pub succeeded: Counter,
    pub failed: Counter,
    /// Requests that joined a download.
    pub joined: Counter,
    /// Broken connections after which a download went on.
    pub resumed: Counter,
    pub bytes: Counter,
}

/// The downloads of this node. Cheap to clone.
#[derive(Clone)]
pub struct Downloads {
    requests: async_channel::Sender<DownloadRequest>,
    counts: Arc<DownloadCounts>,
}

struct DownloadRequest {
    job: DownloadJob,
    reply: oneshot::Sender<DownloadResult>,
}

impl Downloads {
    /// Starts the loop of the downloads on the upstream thread.
    /// `None` where the settings name no host.
    ///
    /// # Errors
    /// TLS can't be set up.
    pub fn start(
        settings: &AssetSettings,
        upstream_thread: &runtime::Handle,
    ) -> reqwest::Result<Option<Self>> {
        if settings.hosts.is_empty() {
            return Ok(None);
        }
        let counts = Arc::<DownloadCounts>::default();
        let downloader = Downloader {
            client: OriginClient::new(HostPolicy::new("assets.hosts", &settings.hosts))?,
            counts: counts.clone(),
        };
        let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
        let (downloads_max, time_max) = (settings.downloads_max, settings.timeout);
        let download_loop = DownloadLoop { downloader, downloads_max, time_max };
        upstream_thread.spawn(download_loop.run(inbox));
        Ok(Some(Self { requests, counts }))
    }

    /// Downloads content, or joins a download of it. One that runs goes on if this is dropped.
    pub async fn download(&self, job: DownloadJob) -> DownloadResult {
        let (reply, answer) = oneshot::channel();
        let request = DownloadRequest { job, reply };
        self.requests.try_send(request).map_err(|_| DownloadError::Busy)?;
        answer.await.unwrap_or(Err(DownloadError::Busy))
    }

    pub fn counts(&self) -> &DownloadCounts {
        &self.counts
    }
}

/// Runs on the upstream thread, so that no core waits for the network.
struct DownloadLoop {
    downloader: Downloader,
    /// Downloads at the same time.
    downloads_max: usize,
    time_max: Duration,
}

impl DownloadLoop {
    async fn run(self, inbox: async_channel::Receiver<DownloadRequest>) {
        let flights_max = self.downloads_max.saturating_add(DOWNLOADS_WAITING_MAX);
        let mut clients = SingleFlight::new(flights_max, CLIENTS_MAX);
        let mut waiting: VecDeque<(Digest, DownloadJob)> = VecDeque::new();
        let mut running: FuturesUnordered<BoxFuture<'_, (Digest, DownloadResult)>> =
            FuturesUnordered::new();
        let counts = &self.downloader.counts;
        loop {
            while running.len() < self.downloads_max
                && let Some((key, job)) = waiting.pop_front()
            {
                if clients.is_awaited(&key) {
                    running.push(self.download(key, job).boxed());
                } else {
                    clients.finish(&key, &Err(DownloadError::Busy));
                    counts.failed.add(1);
                }
            }
            tokio::select! {
                request = inbox.recv() => {
                    let Ok(DownloadRequest { job, reply }) = request else { return };
                    let key = job.request.download_key(job.blobs.instance());
                    match clients.join(key, reply) {
                        Joined::First => {
                            counts.started.add(1);
                            waiting.push_back((key, job));
                        }
                        Joined::Shared => counts.joined.add(1),
                        // An error means that the client has left.
                        Joined::Refused(reply) => drop(reply.send(Err(DownloadError::Busy))),
                    }
                }
                Some((key, result)) = running.next() => {
                    let counter = if result.is_ok() { &counts.succeeded } else { &counts.failed };
                    counter.add(1);
                    if let (0, Err(error)) = (clients.finish(&key, &result), &result) {
                        log_unreported_failure(error);
                    }
                }
            }
        }
    }

    async fn download(&self, key: Digest, job: DownloadJob) -> (Digest, DownloadResult) {
        let downloaded = timeout(self.time_max, self.downloader.download(&job)).await;
        let too_slow =
            |_| Err(DownloadError::timed_out(&job.request, self.time_max, "assets.timeout"));
        (key, downloaded.unwrap_or_else(too_slow))
    }
}

/// Logs a failure that no client received. Otherwise their requests log it, with their builds.
fn log_unreported_failure(error: &DownloadError) {
    let reason = match error {
        DownloadError::Origins { message, .. } => printable(message),
        DownloadError::Store(error) => error.to_string(),
        DownloadError::Busy => return,
    };
    tracing::warn!(reason, "a download failed after its clients had disconnected");
}

impl DownloadError {
    /// The error where a download takes longer than `time`. `limit` names where that was set.
    pub fn timed_out(request: &AssetRequest, time: Duration, limit: &str) -> Self {
        let uri = request.uris.first().cloned().unwrap_or_default();
        let (url, time) = (request.shown_url(), humantime::format_duration(time));
        let message = format!("{url}: the download took longer than {time} ({limit})");
        Self::Origins { uri, code: Code::DeadlineExceeded, message }
    }
}
