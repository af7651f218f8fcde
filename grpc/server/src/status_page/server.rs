//! The server for metrics, health checks, status pages and profiles. It only reads. Whoever reaches
//! the port can read the metrics; the setting `metrics.pages` decides who sees the pages.

use crate::{
    http::{
        health::{Readiness, health_response},
        json::is_named,
    },
    metrics::{
        Collector, ExecutionCollector, MetricsPage, MonitoredUpstream, ProcessCollector,
        RequestMetrics, StoreCollector, StoreMetricsConfig,
    },
    profile::{ProfileFormat, ProfileRequest, Profiler},
    services::ServiceContext,
    status_page::{
        ClientAccess, StatusPages,
        login::{Login, OverTls, log_out},
        page::{PageError, PageRequest},
        reply::{Reply, Site, TEXT_TYPE, make_reply, redirect, set_header, text_reply},
        routes::{Audience, find_route},
        session::Sessions,
        templates::url_encode,
    },
};
use bytes::Bytes;
use config::{
    StatusPageAccess,
    grants::{CallerKind, PermissionsByInstance},
    text::query_value,
};
use futures_util::future::LocalBoxFuture;
use http::{
    Extensions, Method, Request, StatusCode,
    header::{ACCEPT, ALLOW, AUTHORIZATION, HOST},
    request::Parts,
};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use net::{
    auth::{AccessDenied, Caller, Permission},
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
    sync::{Semaphore, watch},
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_rustls::TlsAcceptor;

/// One more connection closes the oldest, preferably one without a request, so that idle
/// connections do not lock out others.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Pages that are built concurrently. Each may read some MiB.
const PAGES_IN_PROGRESS_MAX: usize = 8;
/// Request line and headers. hyper allows no smaller limit.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// For the TLS handshake, and again for the headers of a request.
pub(super) const HEADER_WAIT: Duration = Duration::from_secs(5);
/// For a request, and again for each piece of its reply. Each connection serves one request.
const CONNECTION_WAIT: Duration = Duration::from_secs(15);
/// For building a page, which may have to wait for other nodes.
const PAGE_WAIT: Duration = Duration::from_secs(60);
/// How long it may take to find the names of a profile's functions.
const PROFILE_WAIT: Duration = Duration::from_secs(60);
/// After a failed accept(2), for example because the process has no free descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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
        let context = self.context.clone();
        let ServiceContext { cache, executions, authenticator, peering, .. } = self.context;
        let login = (self.pages_for == StatusPageAccess::Login).then(|| Login {
            authenticator: authenticator.clone(),
            sessions: Sessions::new(peering.as_ref().and_then(|peers| peers.session_key())),
        });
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
            pages_for: self.pages_for,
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
    pages_for: StatusPageAccess,
    /// `None` unless `metrics.pages` is `login`.
    login: Option<Login>,
    pages_in_progress: Semaphore,
    profiler: Profiler,
    readiness: watch::Receiver<Readiness>,
}

/// A client, and when its connection is closed.
struct StatusClient {
    address: IpAddr,
    /// Shared with the body of the reply, which must be `Send`.
    deadline: watch::Sender<Instant>,
    has_request: Cell<bool>,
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
    let is_exposed = listener.local_addr().is_ok_and(|address| !is_loopback(address.ip()));
    if server.login.is_some() && tls.is_none() && is_exposed {
        tracing::warn!(
            "the pages receive credentials without TLS: set metrics.tls, or use an HTTPS proxy"
        );
    }
    let mut open = VecDeque::with_capacity(CONNECTIONS_MAX);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                close_oldest(&mut open);
                let (server, tls) = (server.clone(), tls.clone());
                let client = Rc::new(StatusClient {
                    address: client.ip(),
                    deadline: watch::Sender::new(Instant::now()),
                    has_request: Cell::new(false),
                });
                let task = spawn_local(accept_client(server, tls, stream, client.clone()));
                open.push_back((task, client));
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a metrics connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn close_oldest(open: &mut VecDeque<(JoinHandle<()>, Rc<StatusClient>)>) {
    open.retain(|(task, _)| !task.is_finished());
    // The newer half may not have had the time to send a request.
    let mut older = open.iter().take(CONNECTIONS_MAX / 2);
    let idle = older.position(|(_, client)| !client.has_request.get());
    if open.len() >= CONNECTIONS_MAX
        && let Some((task, _)) = open.remove(idle.unwrap_or(0))
    {
        task.abort();
    }
}

/// Does the TLS handshake if TLS is set.
async fn accept_client(
    server: Rc<StatusServer>,
    tls: Option<Rc<MetricsTlsConfigs>>,
    stream: TcpStream,
    client: Rc<StatusClient>,
) {
    let mut extensions = Extensions::new();
    let Some(tls) = tls else { return serve_client(server, stream, client, extensions).await };
    let Some(config) = tls.current_config() else { return };
    match timeout(HEADER_WAIT, TlsAcceptor::from(config).accept(stream)).await {
        Ok(Ok(stream)) => {
            extensions.insert(OverTls);
            if let Some(certificate) = tls.client_certificate(stream.get_ref().1) {
                extensions.insert(certificate);
            }
            serve_client(server, stream, client, extensions).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake on the metrics port failed"),
        Err(_) => tracing::debug!("a TLS handshake on the metrics port timed out"),
    }
}

/// Serves one request for each connection.
pub(super) fn http_server() -> http1::Builder {
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_WAIT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .keep_alive(false);
    server
}

/// `extensions`: what the handshake found out, for each request.
async fn serve_client<S>(
    server: Rc<StatusServer>,
    stream: S,
    client: Rc<StatusClient>,
    extensions: Extensions,
) where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    client.deadline.send_replace(Instant::now() + CONNECTION_WAIT);
    let answer = |mut request: Request<Incoming>| {
        let (server, client) = (server.clone(), client.clone());
        client.has_request.set(true);
        request.extensions_mut().extend(extensions.clone());
        async move {
            let reply = server.answer_request(request, &client).await;
            let deadline = client.deadline.clone();
            let extend_deadline = move |_: &Frame<Bytes>| {
                deadline.send_replace(Instant::now() + CONNECTION_WAIT);
            };
            Ok::<_, Infallible>(reply.map(|body| body.inspect_frame(extend_deadline)))
        }
    };
    let connection = http_server().serve_connection(TokioIo::new(stream), service_fn(answer));
    let mut connection = pin!(connection);
    loop {
        let deadline = *client.deadline.borrow();
        match timeout_at(deadline, &mut connection).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => return tracing::debug!(%error, "a metrics connection ended"),
            // The request has made progress since.
            Err(_) if *client.deadline.borrow() > deadline => {}
            Err(_) => return tracing::debug!("a metrics connection timed out"),
        }
    }
}

impl StatusServer {
    async fn answer_request(&self, request: Request<Incoming>, client: &StatusClient) -> Reply {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let is_open = matches!(path, "/metrics" | "/healthz" | "/readyz");
        let may_see = may_see_pages(self.pages_for, client.address, requested_host(&head));
        if !is_open && !may_see {
            return match path.starts_with("/debug/") || find_route(path).is_some() {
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
        match (&self.login, path, &head.method) {
            (Some(login), "/login", &Method::GET | &Method::HEAD | &Method::POST) => {
                return login.log_in(self.site(&head), &head, body).await;
            }
            (Some(_), "/logout", &Method::POST) => return log_out(self.site(&head), &head).await,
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
            "/metrics" => self.metrics_page().await,
            _ => self.answer_page(&head, client).await,
        }
    }

    /// The surroundings of a page for a caller that is not known yet.
    fn site(&self, head: &Parts) -> Site {
        let format = query_value(head.uri.query().unwrap_or_default(), "format");
        let scheme = if head.extensions.get::<OverTls>().is_some() { "https" } else { "http" };
        let host = head.headers.get(HOST).and_then(|host| host.to_str().ok());
        Site {
            origin: format!("{scheme}://{}", host.unwrap_or("HOST")),
            here: head.uri.path_and_query().map(ToString::to_string).unwrap_or_default(),
            has_login: self.login.is_some(),
            wants_json: format.as_deref() == Some("json") || is_named(&head.headers, ACCEPT),
            ..Site::default()
        }
    }

    async fn answer_page(&self, head: &Parts, client: &StatusClient) -> Reply {
        let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
        let route = find_route(path);
        let audience = match &route {
            Some((route, _)) => route.audience,
            None if path == "/debug/profile" && head.method == Method::GET => Audience::Admins,
            None => return text_reply(StatusCode::NOT_FOUND, "page not found; start at /\n"),
        };
        let mut site = self.site(head);
        let admitted = self.admit(head, audience, &mut site).await;
        let admitted = admitted.and_then(|caller| Ok((caller.begin_request()?, caller)));
        let (_request_permit, caller) = match admitted {
            Ok(admitted) => admitted,
            Err(denied) => {
                self.status_pages.context.authenticator.count_denial(&denied);
                return refuse(site, head, denied.into()).await;
            }
        };
        let Some((route, arguments)) = route else { return self.take_profile(query, client).await };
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
        let anonymous = |permissions| Caller::new(CallerKind::Anonymous, "", permissions, None);
        let (caller, has_session) = match &self.login {
            _ if audience == Audience::Anyone => return Ok(anonymous(Default::default())),
            Some(login) => login.identify(head).await?,
            None => (anonymous(PermissionsByInstance::all()), false),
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

fn is_loopback(client: IpAddr) -> bool {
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
