//! The pages of a node: builds, actions and the node's own state. Pages change nothing, load
//! nothing from other servers, and work without their script.
//!
//! A page is a *view* (anything that serializes to a JSON object) and a template. The view is
//! served as JSON for `?format=json` or `Accept: application/json`, and rendered otherwise.
//!
//! To add a page (`directory.rs` is a short example):
//!
//! 1. Write `NAME.rs` with `async fn page(&StatusPages, &PageRequest) -> PageResult`, which returns
//!    `Page::view(template!("NAME.html"), view)`. Show only the instances that the request's caller
//!    may read: query `pages.builds(request)`, pass `request.rpc(message)` to a service, or call
//!    `request.instance()`. `message_json` turns a protobuf message into a view.
//! 2. Write `templates/NAME.html`, which extends `layout.html`. Values are escaped. `templates.rs`
//!    lists the filters, and `templates/parts.html` has the shared macros.
//! 3. Declare the module here, and add a line to `routes.rs`.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

mod action;
mod action_lists;
mod action_reuse;
mod action_usage;
mod build;
mod client_access;
mod directory;
mod download;
mod explain;
mod findings;
pub mod grpc_port;
pub mod http_server;
mod json;
mod login;
mod logouts;
pub mod metrics_port;
mod overview;
mod page;
mod profile;
mod rates;
mod refusals;
mod reply;
mod routes;
mod session;
mod setup;
mod snapshot;
pub mod starting;
mod templates;
mod unused_inputs;

pub use crate::client_access::ClientAccess;

use crate::{
    page::PageRequest,
    rates::{RateHistory, SAMPLE_INTERVAL},
    snapshot::CoreLoad,
};
use builds::Builds;
use net::transport::ConnectionBalancer;
use server::{
    metrics::{ExecutionCollector, MonitoredUpstream, RequestMetrics, StoreCollector},
    services::ServiceContext,
};
use std::{cell::RefCell, rc::Rc, time::SystemTime};

/// What pages read from.
pub(crate) struct StatusPages {
    context: ServiceContext,
    store: StoreCollector,
    executions: Option<ExecutionCollector>,
    balancer: ConnectionBalancer,
    requests: RequestMetrics,
    rates: RefCell<RateHistory>,
    upstreams: Rc<[MonitoredUpstream]>,
    access: ClientAccess,
    /// As YAML, without secrets.
    settings: String,
    started: SystemTime,
    core_load: RefCell<CoreLoad>,
}

impl StatusPages {
    /// The builds as the caller of a page may see them.
    fn builds(&self, request: &PageRequest) -> Builds {
        Builds::new(self.context.builds.clone(), request.viewer())
    }

    /// Takes samples of the counters as long as it is polled.
    async fn record_rates(&self) {
        let mut interval = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            interval.tick().await;
            self.rates.borrow_mut().record(&self.requests);
        }
    }
}
