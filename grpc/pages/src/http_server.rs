//! Answers the requests for metrics, health checks, pages and profiles. `metrics_port.rs` and
//! `grpc_port.rs` deliver them, each with its own rule for who sees the pages.

use crate::{
    ClientAccess, StatusPages,
    grpc_port::GrpcPort,
    login::{FormBody, Login, OverTls},
    logouts::Logouts,
    metrics_port::StatusListener,
    page::{PageError, PageRequest},
    profile::{ProfileFormat, ProfileRequest, Profiler},
    reply::{Reply, Site, TEXT_TYPE, make_reply, redirect, set_header, text_reply},
    routes::{Audience, find_route},
    session::Sessions,
};
use base::text::query_value;
use base::text::url_encode;
use cache::{Access, Cache};
use config::{
    StatusPageAccess,
    grants::{PermissionsByInstance, ProvenIdentity},
};
use futures_util::future::LocalBoxFuture;
use http::{
    Method, Request, StatusCode,
    header::{ACCEPT, ALLOW, AUTHORIZATION, HOST},
    request::Parts,
};
use net::{
    auth::{AccessDenied, Caller, Permission},
    tls::Tls,
    traces::Traces,
    transport::ConnectionBalancer,
};
use prometheus::TEXT_FORMAT;
use server::{
    http::{
        health::{Readiness, health_response},
        json::is_named,
    },
    metrics::{
        Collector, ExecutionCollector, MetricsPage, MonitoredUpstream, ProcessCollector,
        RequestMetrics, StoreCollector, StoreMetricsConfig,
    },
    services::ServiceContext,
};
use std::{
    net::IpAddr,
    pin::pin,
    rc::Rc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_local,
    time::{Instant, timeout_at},
};

/// Pages that are built concurrently. Each may read some MiB.
const PAGES_IN_PROGRESS_MAX: usize = 8;
/// For a request, and again for each piece of its reply.
pub(crate) const CONNECTION_WAIT: Duration = Duration::from_secs(15);
/// For building a page, which may have to wait for other nodes.
const PAGE_WAIT: Duration = Duration::from_secs(60);
/// How long it may take to find the names of a profile's functions.
const PROFILE_WAIT: Duration = Duration::from_secs(60);

pub struct StatusSources {
    pub context: ServiceContext,
    pub store_config: StoreMetricsConfig,
    pub access: ClientAccess,
    /// As YAML, without secrets.
    pub settings: String,
    /// The cache without its upstream, where the nodes of a cluster record logouts.
    pub cluster_cache: Cache,
    pub balancer: ConnectionBalancer,
    pub requests: RequestMetrics,
    pub upstreams: Vec<MonitoredUpstream>,
    pub has_http: bool,
    pub tls: Option<Tls>,
    pub traces: Option<Traces>,
}

impl StatusSources {
    pub fn into_server(self, readiness: watch::Receiver<Readiness>) -> StatusServer {
        let context = self.context.clone();
        let ServiceContext { cache, executions, authenticator, peering, .. } = self.context;
        let cluster_key = peering.as_ref().and_then(|peers| peers.session_key());
        let login = Login {
            authenticator: authenticator.clone(),
            sessions: Sessions::new(cluster_key),
            logouts: Logouts::new(
                cluster_key.map(|_| self.cluster_cache.cas("", Access::Operator)),
            ),
        };
        let requests = self.requests.clone();
        let copies = cache.replicas().cloned();
        let downloads = self.context.downloads;
        let RequestMetrics { grpc, http, lookups, reloads, .. } = self.requests;
        let store = StoreCollector::new(cache.monitor(), self.store_config);
        let executions = executions.map(ExecutionCollector::new);
        let upstreams: Rc<[MonitoredUpstream]> = self.upstreams.into();
        let collectors: Vec<Box<dyn Collector>> = vec![
            Box::new(ProcessCollector::started_now()),
            Box::new(readiness.clone()),
            Box::new(reloads),
            Box::new(self.balancer.clone()),
            Box::new(grpc),
            Box::new(lookups),
            Box::new(upstreams.clone()),
            Box::new(authenticator),
            Box::new(self.tls),
            Box::new(self.traces),
            Box::new(self.has_http.then_some(http)),
            Box::new(peering),
            Box::new(copies),
            Box::new(downloads),
        ];
        let status_pages = StatusPages {
            context,
            store,
            executions,
            balancer: self.balancer,
            requests,
            rates: Default::default(),
            upstreams,
            access: self.access,
            settings: self.settings,
            started: SystemTime::now(),
            core_load: Default::default(),
        };
        StatusServer {
            collectors,
            status_pages,
            login,
            pages_in_progress: Semaphore::new(PAGES_IN_PROGRESS_MAX),
            profiler: Profiler::default(),
            readiness,
        }
    }
}

pub struct StatusServer {
    collectors: Vec<Box<dyn Collector>>,
    status_pages: StatusPages,
    login: Login,
    pages_in_progress: Semaphore,
    profiler: Profiler,
    readiness: watch::Receiver<Readiness>,
}

/// The sender of a request, and when its connection is closed.
pub(crate) struct StatusClient {
    pub address: IpAddr,
    pub port: Port,
    /// Who may see the pages on that port.
    pub access: StatusPageAccess,
    /// Shared with the body of the reply, which must be `Send`.
    pub deadline: watch::Sender<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// Any client may read the metrics.
    Metrics,
    /// The metrics are a page for administrators.
    Grpc,
}

/// Whether a path is served.
pub fn is_served_path(path: &str) -> bool {
    matches!(path, "/metrics" | "/healthz" | "/readyz" | "/login" | "/logout" | "/debug/profile")
        || find_route(path).is_some()
}

/// Runs for ever within a `LocalSet`, also while the node drains.
pub fn serve_status(
    metrics_port: Option<StatusListener>,
    grpc_port: Option<GrpcPort>,
    server: StatusServer,
) -> LocalBoxFuture<'static, ()> {
    // Boxed, so that the pages are compiled with this crate and not with each change of the binary.
    Box::pin(async move {
        let server = Rc::new(server);
        let has_pages = |port: &StatusListener| port.access != StatusPageAccess::Nobody;
        let has_pages = grpc_port.is_some() || metrics_port.as_ref().is_some_and(has_pages);
        if let Some(port) = metrics_port {
            spawn_local(port.accept_connections(server.clone()));
        }
        if let Some(port) = grpc_port {
            spawn_local(port.serve(server.clone()));
        }
        if has_pages {
            server.status_pages.record_rates().await;
        }
    })
}

impl StatusClient {
    /// `None` if the deadline, which `work` may extend, passes first.
    pub(crate) async fn before_deadline<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.deadline.send_replace(Instant::now() + CONNECTION_WAIT);
        let mut work = pin!(work);
        loop {
            let deadline = *self.deadline.borrow();
            match timeout_at(deadline, &mut work).await {
                Ok(outcome) => return Some(outcome),
                Err(_) if *self.deadline.borrow() > deadline => {}
                Err(_) => return None,
            }
        }
    }
}

impl StatusServer {
    pub(crate) async fn answer_request(
        &self,
        request: Request<impl FormBody>,
        client: &StatusClient,
    ) -> Reply {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let has_open_metrics = client.port == Port::Metrics;
        let is_open =
            matches!(path, "/healthz" | "/readyz") || (path == "/metrics" && has_open_metrics);
        let may_see = may_see_pages(client.access, client.address, requested_host(&head));
        if !is_open && !may_see {
            return match path.starts_with("/debug/") || find_route(path).is_some() {
                _ if client.port == Port::Grpc => text_reply(
                    StatusCode::FORBIDDEN,
                    "open the pages by an IP address or localhost, or set server.pages: true\n",
                ),
                true => text_reply(
                    StatusCode::FORBIDDEN,
                    "access to this page is denied by the setting metrics.pages\n",
                ),
                false => text_reply(
                    StatusCode::NOT_FOUND,
                    "this port serves /metrics, /healthz and /readyz\n",
                ),
            };
        }
        match (client.access, path, &head.method) {
            (StatusPageAccess::Login, "/login", &Method::GET | &Method::HEAD | &Method::POST) => {
                return self.login.log_in(site(&head, client), &head, body).await;
            }
            (StatusPageAccess::Login, "/logout", &Method::POST) => {
                return self.login.log_out(site(&head, client), &head).await;
            }
            (_, _, &Method::GET | &Method::HEAD) => {}
            _ => {
                let mut refused = text_reply(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
                set_header(&mut refused, ALLOW, "GET, HEAD");
                return refused;
            }
        }
        if !body.is_end_stream() {
            return text_reply(
                StatusCode::PAYLOAD_TOO_LARGE,
                "requests to this port must not have a body\n",
            );
        }
        if let Some((status, text)) = health_response(path, &self.readiness) {
            return text_reply(status, text);
        }
        match path {
            "/metrics" if has_open_metrics => self.metrics_page().await,
            _ => self.answer_page(&head, client).await,
        }
    }

    async fn answer_page(&self, head: &Parts, client: &StatusClient) -> Reply {
        let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
        let route = find_route(path);
        let audience = match &route {
            Some((route, _)) => route.audience,
            None if path == "/debug/profile" && head.method == Method::GET => Audience::Admins,
            None if path == "/metrics" => Audience::Admins,
            None => return text_reply(StatusCode::NOT_FOUND, "page not found; start at /\n"),
        };
        let mut site = site(head, client);
        let admitted = self.admit(head, audience, &mut site).await;
        let admitted = admitted.and_then(|caller| Ok((caller.begin_request()?, caller)));
        let (_request_permit, caller) = match admitted {
            Ok(admitted) => admitted,
            Err(denied) => {
                self.status_pages.context.authenticator.count_denial(&denied);
                return refuse(site, head, denied.into()).await;
            }
        };
        let (route, arguments) = match route {
            Some(found) => found,
            None if path == "/metrics" => return self.metrics_page().await,
            None => return self.take_profile(query, client).await,
        };
        let request = PageRequest { caller, arguments, query: query.to_owned() };
        client.deadline.send_replace(Instant::now() + PAGE_WAIT);
        let _page_permit = match audience {
            Audience::Anyone => None,
            _ => self.pages_in_progress.acquire().await.ok(),
        };
        match (route.page)(&self.status_pages, &request).await {
            Err(error) => refuse(site, head, error).await,
            page => site.reply(page).await,
        }
    }

    /// The caller, if it belongs to the audience. Adds what is known about it to `site`.
    async fn admit(
        &self,
        head: &Parts,
        audience: Audience,
        site: &mut Site,
    ) -> Result<Caller, AccessDenied> {
        let anonymous = |permissions| Caller::new(&ProvenIdentity::anonymous(), permissions, None);
        let (caller, has_session) = match site.has_login {
            _ if audience == Audience::Anyone => return Ok(anonymous(Default::default())),
            true => self.login.identify(head).await?,
            false => (anonymous(PermissionsByInstance::all()), false),
        };
        let admin = caller.check_permission_anywhere(Permission::Admin);
        let reader = admin.clone().or_else(|_| caller.check_permission_anywhere(Permission::Read));
        (site.is_admin, site.is_reader) = (admin.is_ok(), reader.is_ok());
        site.has_session = has_session;
        if !caller.is_anonymous() {
            site.user = caller.to_string();
        }
        if audience == Audience::Admins { admin } else { reader }.map(|()| caller)
    }

    async fn take_profile(&self, query: &str, client: &StatusClient) -> Reply {
        let profile_request = match ProfileRequest::parse(query) {
            Ok(profile_request) => profile_request,
            Err(why) => return make_reply(StatusCode::BAD_REQUEST, TEXT_TYPE, why.into()),
        };
        let Some(outcome) = self.profiler.start(profile_request) else {
            return text_reply(
                StatusCode::CONFLICT,
                "another profile is running: try again later\n",
            );
        };
        let duration = Duration::from_secs(profile_request.seconds) + PROFILE_WAIT;
        client.deadline.send_replace(Instant::now() + duration + CONNECTION_WAIT);
        match outcome.await {
            Ok(Ok(profile)) => make_reply(
                StatusCode::OK,
                profile_content_type(profile_request.format),
                profile.into(),
            ),
            Ok(Err(error)) => {
                tracing::warn!(%error, "can't take a profile");
                text_reply(StatusCode::SERVICE_UNAVAILABLE, "can't take a profile: see the log\n")
            }
            Err(_) => {
                text_reply(StatusCode::SERVICE_UNAVAILABLE, "can't start a thread for a profile\n")
            }
        }
    }

    async fn metrics_page(&self) -> Reply {
        let mut page = MetricsPage::default();
        self.collectors.iter().for_each(|collector| collector.collect(&mut page));
        self.status_pages.store.collect(&mut page).await;
        if let Some(executions) = &self.status_pages.executions {
            executions.collect(&mut page).await;
        }
        match page.into_prometheus_text() {
            Ok(text) => make_reply(StatusCode::OK, TEXT_FORMAT, text.into()),
            Err(error) => {
                tracing::error!(%error, "metrics can't be written");
                text_reply(StatusCode::INTERNAL_SERVER_ERROR, "can't render the page\n")
            }
        }
    }
}

/// The surroundings of a page for a caller that is not known yet.
fn site(head: &Parts, client: &StatusClient) -> Site {
    let format = query_value(head.uri.query().unwrap_or_default(), "format");
    let scheme = if head.extensions.get::<OverTls>().is_some() { "https" } else { "http" };
    let host = head.headers.get(HOST).and_then(|host| host.to_str().ok());
    Site {
        origin: format!("{scheme}://{}", host.unwrap_or("HOST")),
        here: head.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
        has_login: client.access == StatusPageAccess::Login,
        wants_json: format.as_deref() == Some("json") || is_named(&head.headers, ACCEPT),
        ..Site::default()
    }
}

const fn profile_content_type(form: ProfileFormat) -> &'static str {
    match form {
        ProfileFormat::Folded => TEXT_TYPE,
        ProfileFormat::Pprof => "application/octet-stream",
    }
}

/// Sends a browser without credentials to the login form, and shows other clients the error.
async fn refuse(site: Site, head: &Parts, error: PageError) -> Reply {
    let accept = head.headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let is_browser = accept.is_some_and(|types| types.contains("text/html"))
        && !head.headers.contains_key(AUTHORIZATION);
    if error.status == StatusCode::UNAUTHORIZED && is_browser {
        return redirect(&format!("/login?next={}", url_encode(&site.here)));
    }
    site.reply(Err(error)).await
}

/// The host of a request, without its port.
fn requested_host(head: &Parts) -> Option<&str> {
    let host = head.headers.get(HOST)?.to_str().unwrap_or("?");
    let end = match host.strip_prefix('[') {
        Some(_) => host.find(']').map_or(host.len(), |end| end + 1),
        None => host.find(':').unwrap_or(host.len()),
    };
    Some(&host[..end])
}

/// Whether a client may see the pages. `host`: the host that the request is for. A page of
/// another site could use a DNS name that leads here (DNS rebinding). The check therefore
/// allows only addresses and `localhost`.
fn may_see_pages(access: StatusPageAccess, client: IpAddr, host: Option<&str>) -> bool {
    let is_local = |host: &str| {
        let address = host.trim_start_matches('[').trim_end_matches(']');
        host == "localhost" || address.parse::<IpAddr>().is_ok()
    };
    match access {
        StatusPageAccess::All | StatusPageAccess::Login => true,
        StatusPageAccess::Nobody => false,
        StatusPageAccess::Local => is_loopback(client) && host.is_none_or(is_local),
    }
}

pub(crate) fn is_loopback(client: IpAddr) -> bool {
    client.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_pages_need_a_local_client_and_host() {
        let client = |text: &str| text.parse::<IpAddr>().unwrap();
        for (address, host, local) in [
            ("127.0.0.1", Some("127.0.0.1"), true),
            ("127.0.0.1", Some("localhost"), true),
            ("127.0.0.1", None, true),
            ("::1", Some("[::1]"), true),
            ("::ffff:127.0.0.1", Some("localhost"), true),
            ("127.0.0.1", Some("rebound.example"), false),
            ("127.0.0.1", Some("?"), false),
            ("10.0.0.1", Some("10.0.0.2"), false),
            ("::ffff:10.0.0.1", None, false),
        ] {
            assert_eq!(
                may_see_pages(StatusPageAccess::Local, client(address), host),
                local,
                "{address} {host:?}"
            );
            assert!(may_see_pages(StatusPageAccess::All, client(address), host));
            assert!(!may_see_pages(StatusPageAccess::Nobody, client(address), host));
        }
    }
}
