//! The server for metrics, health checks, status pages and profiles. It only reads. Whoever reaches
//! the port can read the metrics; the setting `metrics.pages` decides who sees the pages.

use crate::{
    http::health::{Readiness, health_response},
    metrics::{
        Collector, ExecutionCollector, MetricsPage, MonitoredUpstream, ProcessCollector,
        RequestMetrics, StoreCollector, StoreMetricsConfig,
    },
    profile::{ProfileFormat, ProfileRequest, Profiler},
    services::ServiceContext,
    status_page::{ClientAccess, PageResponse, StatusPages},
};
use bytes::Bytes;
use config::StatusPageAccess;
use futures_util::future::LocalBoxFuture;
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{
        ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY,
        X_CONTENT_TYPE_OPTIONS,
    },
};
use http_body::Body;
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use net::{
    tls::{MetricsTlsConfigs, Tls},
    traces::Traces,
    transport::ConnectionBalancer,
};
use prometheus::TEXT_FORMAT;
use std::{
    cell::Cell,
    collections::VecDeque,
    convert::Infallible,
    net::IpAddr,
    pin::pin,
    rc::Rc,
    time::{Duration, SystemTime},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_rustls::TlsAcceptor;

/// One more connection closes the oldest, so that idle connections do not lock out others.
const CONNECTIONS_MAX: usize = 16;
/// Request line and headers. hyper allows no smaller limit.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// For the TLS handshake, and again for the headers of a request.
const HEADER_WAIT: Duration = Duration::from_secs(5);
/// For a whole request and its reply, without the time of a profile. Each connection serves one
/// request.
const CONNECTION_WAIT: Duration = Duration::from_secs(15);
/// How long it may take to find the names of a profile's functions.
const PROFILE_WAIT: Duration = Duration::from_secs(60);
/// After a failed accept(2), for example because the process has no free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const TEXT_TYPE: &str = "text/plain; charset=utf-8";

/// Pages may load only the style and script of this server.
const CONTENT_SECURITY: &str = concat!(
    "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; ",
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
);

type StatusReply = Response<Full<Bytes>>;

pub struct StatusSources {
    pub context: ServiceContext,
    pub store_config: StoreMetricsConfig,
    pub access: ClientAccess,
    /// As YAML, without secrets.
    pub settings: String,
    pub pages_for: StatusPageAccess,
    pub balancer: ConnectionBalancer,
    pub requests: RequestMetrics,
    pub upstreams: Vec<MonitoredUpstream>,
    pub has_http: bool,
    pub tls: Option<Tls>,
    pub traces: Option<Traces>,
}

impl StatusSources {
    pub fn into_server(self, readiness: watch::Receiver<Readiness>) -> StatusServer {
        let ServiceContext { cache, executions, authenticator, peering, node_id, builds, .. } =
            self.context;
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
            Box::new(authenticator.clone()),
            Box::new(self.tls),
            Box::new(self.traces),
            Box::new(self.has_http.then_some(http)),
            Box::new(peering.clone()),
            Box::new(copies),
            Box::new(downloads),
        ];
        let status_pages = StatusPages {
            store,
            cache,
            executions,
            balancer: self.balancer,
            requests,
            builds,
            rates: Default::default(),
            authenticator,
            upstreams,
            peering,
            node_id,
            access: self.access,
            settings: self.settings,
            started: SystemTime::now(),
            core_load: Default::default(),
        };
        let profiler = Profiler::default();
        StatusServer { collectors, status_pages, pages_for: self.pages_for, profiler, readiness }
    }
}

pub struct StatusServer {
    pub(crate) collectors: Vec<Box<dyn Collector>>,
    pub(crate) status_pages: StatusPages,
    pub pages_for: StatusPageAccess,
    pub(crate) profiler: Profiler,
    pub readiness: watch::Receiver<Readiness>,
}

/// A client, and when its connection is closed.
struct StatusClient {
    address: IpAddr,
    deadline: Cell<Instant>,
}

pub struct StatusListener {
    pub listener: std::net::TcpListener,
    /// `None` to serve without TLS.
    pub tls: Option<MetricsTlsConfigs>,
}

/// Runs for ever within a `LocalSet`, also while the node drains. Without a listener it returns at
/// once.
pub fn serve_status(
    port: Option<StatusListener>,
    server: StatusServer,
) -> LocalBoxFuture<'static, ()> {
    // Boxed, so that the pages are compiled with this crate and not with each change of the binary.
    Box::pin(accept_connections(port, server))
}

async fn accept_connections(port: Option<StatusListener>, server: StatusServer) {
    let Some(StatusListener { listener, tls }) = port else { return };
    let tls = tls.map(Rc::new);
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "metrics can't be served"),
    };
    let server = Rc::new(server);
    if server.pages_for != StatusPageAccess::Nobody {
        let server = server.clone();
        spawn_local(async move { server.status_pages.record_rates().await });
    }
    let mut open = VecDeque::with_capacity(CONNECTIONS_MAX);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                close_oldest(&mut open);
                let (server, tls) = (server.clone(), tls.clone());
                open.push_back(spawn_local(accept_client(server, tls, stream, client.ip())));
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a metrics connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn close_oldest(open: &mut VecDeque<JoinHandle<()>>) {
    open.retain(|connection| !connection.is_finished());
    if open.len() >= CONNECTIONS_MAX
        && let Some(oldest) = open.pop_front()
    {
        oldest.abort();
    }
}

/// Does the TLS handshake if TLS is set.
async fn accept_client(
    server: Rc<StatusServer>,
    tls: Option<Rc<MetricsTlsConfigs>>,
    stream: TcpStream,
    client: IpAddr,
) {
    let Some(tls) = tls else { return serve_client(server, stream, client).await };
    let Some(config) = tls.current_config() else { return };
    match timeout(HEADER_WAIT, TlsAcceptor::from(config).accept(stream)).await {
        Ok(Ok(stream)) => serve_client(server, stream, client).await,
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake on the metrics port failed"),
        Err(_) => tracing::debug!("a TLS handshake on the metrics port timed out"),
    }
}

async fn serve_client<S>(server: Rc<StatusServer>, stream: S, client: IpAddr)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let deadline = Cell::new(Instant::now() + CONNECTION_WAIT);
    let client_state = Rc::new(StatusClient { address: client, deadline });
    let answer = |request| {
        let (server, client_state) = (server.clone(), client_state.clone());
        async move { Ok::<_, Infallible>(server.answer_request(&request, &client_state).await) }
    };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_WAIT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service_fn(answer));
    let mut connection = pin!(connection);
    loop {
        let deadline = client_state.deadline.get();
        match timeout_at(deadline, &mut connection).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return tracing::debug!(%error, "a metrics connection ended"),
            // A profile was requested, which takes longer.
            Err(_) if client_state.deadline.get() > deadline => {}
            Err(_) => return tracing::debug!("a metrics connection timed out"),
        }
    }
}

impl StatusServer {
    async fn answer_request(
        &self,
        request: &Request<Incoming>,
        client_state: &StatusClient,
    ) -> StatusReply {
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        let numbers = matches!(path, "/metrics" | "/healthz" | "/readyz");
        let pages = may_see_pages(self.pages_for, client_state.address, requested_host(request));
        if !numbers && !pages && !is_page(path) {
            return text_reply(
                StatusCode::NOT_FOUND,
                "this port serves /metrics, /healthz and /readyz\n",
            );
        }
        if !numbers && !pages {
            return text_reply(
                StatusCode::FORBIDDEN,
                "access to this page is denied by the setting metrics.pages\n",
            );
        }
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut refused = text_reply(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
            refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refused;
        }
        if !request.body().is_end_stream() {
            return text_reply(
                StatusCode::PAYLOAD_TOO_LARGE,
                "requests to this port must not have a body\n",
            );
        }
        if let Some((status, text)) = health_response(path, &self.readiness) {
            return text_reply(status, text);
        }
        match path {
            "/metrics" => self.metrics_page().await,
            "/debug/profile" if request.method() == Method::GET => {
                self.take_profile(query, client_state).await
            }
            _ => match self.status_pages.answer(path, query).await {
                Some(answer) => page_reply(answer),
                None => text_reply(StatusCode::NOT_FOUND, "page not found; start at /\n"),
            },
        }
    }

    async fn take_profile(&self, query: &str, client_state: &StatusClient) -> StatusReply {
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
        client_state.deadline.set(Instant::now() + duration + CONNECTION_WAIT);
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

    async fn metrics_page(&self) -> StatusReply {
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

const fn profile_content_type(form: ProfileFormat) -> &'static str {
    match form {
        ProfileFormat::Folded => TEXT_TYPE,
        ProfileFormat::Pprof => "application/octet-stream",
    }
}

fn is_page(path: &str) -> bool {
    let pages = ["/", "/builds", "/status.css", "/status.js"];
    let below = ["/debug/", "/action/", "/build/", "/directory/", "/tree/"];
    pages.contains(&path) || below.iter().any(|start| path.starts_with(start))
}

/// The host of a request, without its port.
fn requested_host(request: &Request<Incoming>) -> Option<&str> {
    let host = request.headers().get(HOST)?.to_str().unwrap_or("?");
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
        StatusPageAccess::All => true,
        StatusPageAccess::Nobody => false,
        StatusPageAccess::Local => is_loopback(client) && host.is_none_or(is_local),
    }
}

fn is_loopback(client: IpAddr) -> bool {
    client.to_canonical().is_loopback()
}

fn page_reply(answer: PageResponse) -> StatusReply {
    let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::OK);
    let mut reply = make_reply(status, answer.content_type, answer.body.into());
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, CONTENT_SECURITY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

fn text_reply(status: StatusCode, text: &'static str) -> StatusReply {
    make_reply(status, TEXT_TYPE, Bytes::from_static(text.as_bytes()))
}

fn make_reply(status: StatusCode, kind: &'static str, body: Bytes) -> StatusReply {
    let mut reply = Response::new(Full::new(body));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // The numbers are out of date a moment later.
    reply.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    reply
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
