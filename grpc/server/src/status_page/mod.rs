//! The status page: an overview of the node, a page for each action, and the same as JSON. Pages
//! never change anything and show no secrets.
//!
//! Style and script are embedded. The pages load nothing from other servers, and work without the
//! script.

pub(crate) mod action;
pub(crate) mod action_lists;
pub(crate) mod action_usage;
pub mod builds;
pub(crate) mod client_access;
pub(crate) mod directory;
pub(crate) mod html;
pub(crate) mod json;
pub(crate) mod overview;
mod pools;
pub(crate) mod rates;
pub(crate) mod refusals;
pub mod server;

pub use crate::status_page::client_access::ClientAccess;

use crate::{
    builds::BuildHistory,
    metrics::{
        CoreSample, ExecutionCollector, MonitoredUpstream, RequestMetrics, StoreCollector,
        StoreDiskUsage,
    },
    status_page::{
        html::Html,
        rates::{RateHistory, SAMPLE_INTERVAL},
    },
};
use backends::peers::PeerNetwork;
use base::digest::{Digest, DigestFunction};
use cache::Cache;
use config::text::{decode_percent, query_value};
use exec::{Activity, ExecutionCounts};
use net::{auth::Authenticator, transport::ConnectionBalancer};
use proto::node::QueueSummary;
use std::{
    cell::RefCell,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio::time::timeout;

/// How long a page waits for the scheduler.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// Shortest time over which the load of the cores is measured.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct StatusPages {
    pub store: StoreCollector,
    pub cache: Cache,
    pub executions: Option<ExecutionCollector>,
    pub balancer: ConnectionBalancer,
    pub requests: RequestMetrics,
    pub builds: BuildHistory,
    pub(crate) rates: RefCell<RateHistory>,
    pub authenticator: Authenticator,
    pub upstreams: Rc<[MonitoredUpstream]>,
    pub peering: Option<Arc<PeerNetwork>>,
    pub node_id: Arc<str>,
    pub access: ClientAccess,
    /// As YAML, without secrets.
    pub settings: String,
    pub started: SystemTime,
    pub(crate) core_load: RefCell<CoreLoad>,
}

/// The load of each core between the last two measurements.
pub(crate) struct CoreLoad {
    measured_at: Instant,
    busy_time: Vec<Duration>,
    shares: Vec<f64>,
}

pub(crate) struct PageResponse {
    pub status: u16,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
}

/// The state of the node for one page.
pub(crate) struct NodeSnapshot {
    cores: Vec<CoreSample>,
    /// For each core, from 0 to 1.
    core_shares: Vec<f64>,
    connections: Vec<usize>,
    store_space: StoreDiskUsage,
    counts: Option<ExecutionCounts>,
    activity: Activity,
    queue: Option<QueueSummary>,
}

const HTML_TYPE: &str = "text/html; charset=utf-8";
const JSON_TYPE: &str = "application/json";

impl PageResponse {
    fn html_page(page: Html) -> Self {
        Self { status: 200, content_type: HTML_TYPE, body: page.into_string() }
    }

    fn error_page(status: u16, why: &str) -> Self {
        let mut page = Html::default();
        write_head(&mut page, "Not found");
        page.raw("<main><h1>Not found</h1><p>").text(why).raw("</p></main>");
        write_foot(&mut page);
        Self { status, content_type: HTML_TYPE, body: page.into_string() }
    }
}

impl Default for CoreLoad {
    fn default() -> Self {
        Self { measured_at: Instant::now(), busy_time: Vec::new(), shares: Vec::new() }
    }
}

impl CoreLoad {
    /// The load of each core, from 0 to 1.
    fn measure(&mut self, cores: &[CoreSample]) -> Vec<f64> {
        let elapsed = self.measured_at.elapsed();
        if self.shares.len() != cores.len() || elapsed >= BUSY_INTERVAL {
            let before = |core: usize| self.busy_time.get(core).copied().unwrap_or_default();
            let share = |(core, answer): (usize, &CoreSample)| {
                let busy = answer.counts.busy_time.saturating_sub(before(core));
                (busy.as_secs_f64() / elapsed.as_secs_f64().max(1e-3)).clamp(0.0, 1.0)
            };
            self.shares = cores.iter().enumerate().map(share).collect();
            self.busy_time = cores.iter().map(|core| core.counts.busy_time).collect();
            self.measured_at = Instant::now();
        }
        self.shares.clone()
    }
}

impl StatusPages {
    /// Takes samples of the counters as long as it is polled.
    pub(crate) async fn record_rates(&self) {
        let mut interval = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            interval.tick().await;
            self.rates.borrow_mut().record(&self.requests);
        }
    }

    /// `None` if there is no such page.
    pub(crate) async fn answer(&self, path: &str, query: &str) -> Option<PageResponse> {
        let asset = |kind, body: &str| PageResponse {
            status: 200,
            content_type: kind,
            body: body.to_owned(),
        };
        Some(match path {
            "/" => {
                let builds = self.builds.latest(overview::BUILDS_LISTED_MAX).await;
                let snapshot = self.take_snapshot().await;
                PageResponse::html_page(overview::overview_page(self, &snapshot, &builds))
            }
            "/builds" => builds::list_page(self).await,
            "/status.css" => asset("text/css; charset=utf-8", include_str!("status.css")),
            "/status.js" => asset("text/javascript; charset=utf-8", include_str!("status.js")),
            "/debug/cores" => json::cores(self, &self.take_snapshot().await),
            "/debug/actions" => json::actions(&self.take_snapshot().await),
            _ => match path.strip_prefix("/build/") {
                Some(id) => {
                    let id = String::from_utf8_lossy(&decode_percent(id)).into_owned();
                    builds::page(self, id).await
                }
                None => return self.digest_page(path, query).await,
            },
        })
    }

    /// A page for an action, a directory or a tree.
    async fn digest_page(&self, path: &str, query: &str) -> Option<PageResponse> {
        let (kind, digest) = path.strip_prefix('/')?.split_once('/')?;
        let instance = query_value(query, "instance").unwrap_or_default();
        if !matches!(kind, "action" | "directory" | "tree") {
            return None;
        }
        let Some(digest) = parse_digest_path(digest) else {
            return Some(PageResponse::error_page(400, "The URL must end in a digest: HASH/SIZE."));
        };
        Some(match kind {
            "action" => action::page(self, digest, &instance).await,
            "directory" => directory::page(self, digest, &instance).await,
            _ => directory::tree_page(self, digest).await,
        })
    }

    async fn take_snapshot(&self) -> NodeSnapshot {
        let cores = self.store.sample_cores().await;
        let executions = self.executions.as_ref().filter(|one| !one.executions().is_cache_only());
        let (counts, queue) = match executions {
            Some(executions) => (executions.sample_counts().await, executions.sample_queue().await),
            None => (None, None),
        };
        let busy = self.core_load.borrow_mut().measure(&cores);
        NodeSnapshot {
            core_shares: busy,
            connections: self.balancer.open_on_cores(),
            store_space: self.store.store_space(&cores),
            cores,
            counts,
            queue,
            activity: self.activity().await,
        }
    }

    /// Empty if the scheduler does not answer in time.
    async fn activity(&self) -> Activity {
        let Some(executions) = &self.executions else { return Activity::default() };
        let activity = timeout(ANSWER_WAIT, executions.executions().activity()).await;
        activity.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Parses HASH/SIZE, or blake3/HASH/SIZE.
fn parse_digest_path(text: &str) -> Option<Digest> {
    let (function, name) = DigestFunction::split_name(text);
    let (hash, size) = name.split_once('/')?;
    Digest::parse(function, hash, size.parse().ok()?).ok()
}

fn write_head(page: &mut Html, title: &str) {
    page.raw(
        "<!doctype html><html lang=en><head><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width, initial-scale=1\">\
         <meta name=color-scheme content=\"light dark\">\
         <link rel=icon href=\"data:,\"><link rel=stylesheet href=/status.css><title>",
    );
    page.text(title).raw("</title></head><body>");
}

fn write_foot(page: &mut Html) {
    page.raw("</body></html>\n");
}

/// Zero if the clock was set back.
fn time_since(at: SystemTime) -> Duration {
    SystemTime::now().duration_since(at).unwrap_or_default()
}
