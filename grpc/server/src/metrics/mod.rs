//! Metrics for Prometheus. `counters` are written while requests run; a [`Collector`] reads them,
//! and the numbers of other parts, at each scrape.
//!
//! `docs/reference/metrics.md` lists all metrics. A test compares it with the page.

pub(crate) mod cache_lookups;
pub(crate) mod cluster;
pub(crate) mod counters;
pub(crate) mod downloads;
pub(crate) mod executions;
pub(crate) mod exposition;
pub(crate) mod grpc_calls;
pub(crate) mod http_requests;
pub(crate) mod node;
mod recent_misses;
pub(crate) mod store;
pub(crate) mod upstreams;

pub use crate::metrics::{
    cache_lookups::{CacheLookups, CoreCacheLookups, LOOKUP_KINDS, LookupKind},
    executions::ExecutionCollector,
    exposition::MetricsPage,
    node::{ProcessCollector, SettingsReloads},
    store::{CoreSample, StoreCollector, StoreDiskUsage, StoreMetricsConfig},
    upstreams::MonitoredUpstream,
};
pub(crate) use crate::metrics::{
    grpc_calls::{
        CoreGrpcCallMetrics, GrpcCall, GrpcCallMetrics, GrpcReplyCounter, GrpcRequestBody,
    },
    http_requests::{CoreHttpRequestMetrics, HttpKind, HttpReplyCounter, HttpRequestMetrics},
};

use builds::calls::BuildLogs;
use std::time::Duration;

/// If a part of the node does not answer within this time, its last numbers are shown.
const ANSWER_WAIT: Duration = Duration::from_millis(500);

/// A part of the node whose metrics can be read without waiting. [`StoreCollector`] and
/// [`ExecutionCollector`] query other threads instead.
pub trait Collector {
    /// Adds its metrics to the page.
    fn collect(&self, page: &mut MetricsPage);
}

/// A part that is not configured has no metrics.
impl<T: Collector> Collector for Option<T> {
    fn collect(&self, page: &mut MetricsPage) {
        self.iter().for_each(|part| part.collect(page));
    }
}

/// Metrics that the servers of all cores write. Clones share the counts.
#[derive(Clone)]
pub struct RequestMetrics {
    pub grpc: GrpcCallMetrics,
    pub http: HttpRequestMetrics,
    pub lookups: CacheLookups,
    pub builds: BuildLogs,
    pub reloads: SettingsReloads,
}

/// Requests that have ended, and the bytes of their bodies, since the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestTotals {
    pub ended: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// How often requests of a kind were refused with a status, since the start.
#[derive(Debug)]
pub struct RefusedRequests {
    /// The method of gRPC, or method and kind of HTTP.
    pub request: String,
    pub status: String,
    pub count: u64,
}

impl RequestMetrics {
    pub fn new(cores: u16) -> Self {
        Self {
            grpc: GrpcCallMetrics::new(cores),
            http: HttpRequestMetrics::new(cores),
            lookups: CacheLookups::new(cores),
            builds: BuildLogs::new(cores),
            reloads: SettingsReloads::default(),
        }
    }
}
