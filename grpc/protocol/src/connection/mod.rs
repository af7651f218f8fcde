//! gRPC connections to other servers. A connection is opened when it is first used, and again after
//! it broke. Headers with secrets never appear in a log.

mod disconnects;
mod node_connector;
pub mod status_details;

pub use self::{
    disconnects::{DisconnectGuard, Disconnects},
    node_connector::TlsSource,
};

use self::{node_connector::NodeConnector, status_details::ValidDetails};
use crate::{error_status, headers::basic_authorization, pem_files::unindent};
use base::{
    text::hide_user,
    trace::{self, SpanContext, TRACEPARENT, TRACESTATE},
};
use http::{Uri, header::AUTHORIZATION};
use hyper_util::client::legacy::connect::HttpConnector;
use std::{error::Error, io, path::PathBuf, sync::Arc, time::Duration};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataKey, MetadataMap, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};
use tower::ServiceExt;

/// Bytes of one stream that may be in flight: enough for 10 Gbit/s at a round trip of 3 ms.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Enough for 900 Mbit/s at 150 ms.
const WIDE_STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The limit of HTTP/2.
const WINDOW_BYTES_MAX: u32 = u32::MAX >> 1;
/// Bytes of the largest frame. A frame is passed on when it is complete, so that large ones add
/// delay. Each costs a system call, so that small ones cost time. HTTP/2 requires at least 16 KiB.
const FRAME_BYTES_MAX: u32 = 64 << 10;
/// Streams whose readers may stall before the whole connection stalls. Bytes that a reader has not
/// taken count against the window of the connection too, which therefore has to hold the windows of
/// all streams. The window reserves no memory: callers limit the number of streams.
const STALLED_STREAMS_MAX: u32 = 256;
/// HTTP/2 allows 2^31-1 at most (RFC 9113, 6.9.1).
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STALLED_STREAMS_MAX;
/// A connection to another node that was silent for this long, with an open request, gets a ping.
/// Other servers get none: those built on grpc-go close a connection after the fourth ping, unless
/// they have sent data in between or the pings are five minutes apart. That would end every long
/// upload.
const PING_INTERVAL: Duration = Duration::from_secs(4);
/// The time for the answer to a ping. After it the connection is closed, and its requests fail.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Silent connections are kept alive by TCP, so that firewalls do not forget them.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);
/// Between two unanswered probes of a silent connection, and how many of them close it.
const TCP_KEEPALIVE_PROBES: (Duration, u32) = (Duration::from_secs(3), 3);
/// A connection is closed when the server's machine has not acknowledged data for this long. It may
/// take as long as it likes while it acknowledges some.
#[cfg(target_os = "linux")]
const TCP_UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);
/// Custom headers of one target.
const HEADERS_MAX: usize = 16;
/// Bytes of one header's value. Servers refuse more than 8 or 16 KiB of headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Bytes of the largest PEM file. All public root certificates together have a quarter of that.
const PEM_BYTES_MAX: u64 = 1 << 20;
/// Headers that gRPC and HTTP/2 set themselves.
const RESERVED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "content-type",
    "host",
    "keep-alive",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

/// A connection to a server. Clones share it.
pub type GrpcConnection = ValidDetails<InterceptedService<Channel, RequestHeaders>>;

/// How to connect to a server.
#[derive(Clone, derive_more::Debug)]
#[debug("{} {:?}", hide_user(url), Vec::from_iter(headers.iter().map(|(name, _)| name)))]
pub struct ConnectSettings {
    /// `grpc://host:port`, or `grpcs://host:port` for TLS; an IPv6 address in brackets. With
    /// `name:password@` before the host, each request has them as HTTP Basic.
    pub url: String,
    /// Root certificates (PEM) for the server's certificate, instead of the system's.
    pub ca: Option<PathBuf>,
    /// The client certificate (PEM). It needs `key`.
    pub certificate: Option<PathBuf>,
    /// The private key (PEM) of `certificate`.
    pub key: Option<PathBuf>,
    /// Headers for each request. The values are secrets.
    pub headers: Vec<(String, String)>,
    /// The time for TCP and TLS together.
    pub connect_timeout: Duration,
}

/// Why settings are invalid. They are checked when the node starts.
#[derive(Debug, thiserror::Error)]
pub enum ConnectSettingsError {
    /// The URL is malformed.
    #[error("{0:?} is not grpc://HOST:PORT or grpcs://HOST:PORT: {1}")]
    Url(String, &'static str),
    /// There are certificates or keys for a connection without TLS.
    #[error("{0:?} does not use TLS, so certificates and keys do not apply; use grpcs:// for TLS")]
    NoTls(String),
    /// There is a certificate without a key, or a key without a certificate.
    #[error("a client certificate and its key must be set together")]
    IncompleteIdentity,
    /// A file can't be read.
    #[error("can't read {0}: {1}")]
    Unreadable(PathBuf, io::Error),
    /// A file has no certificate, or no key.
    #[error("{0} contains no PEM {1} (-----BEGIN …)")]
    NotPem(PathBuf, &'static str),
    /// TLS can't be set up with these files.
    #[error("TLS for {0:?}: {1}")]
    Tls(String, String),
    /// A header is invalid. The error does not show its value.
    #[error("header {0:?}: {1}")]
    Header(String, &'static str),
    /// There are too many headers.
    #[error("{0} headers exceed the limit of {HEADERS_MAX}")]
    TooManyHeaders(usize),
}

/// A server to connect to. Its settings are valid.
#[derive(Clone, Debug)]
pub struct GrpcTarget {
    name: String,
    endpoint: Endpoint,
    headers: RequestHeaders,
    /// For connections to other nodes by TLS.
    connector: Option<NodeConnector>,
}

/// Adds headers that differ from request to request.
pub type HeaderSource = Arc<dyn Fn(&mut MetadataMap) -> Result<(), Status> + Send + Sync>;

impl GrpcTarget {
    /// Checks the settings, and reads the files. A renewed certificate is used after the next
    /// start.
    pub fn new(connect: &ConnectSettings) -> Result<Self, ConnectSettingsError> {
        let TargetUrl { tls, authority, user } = TargetUrl::parse(&connect.url)?;
        let scheme = if tls { "https" } else { "http" };
        let bad_url = |why| ConnectSettingsError::Url(hide_user(&connect.url), why);
        let uri: Uri =
            format!("{scheme}://{authority}").parse().map_err(|_| bad_url("malformed host"))?;
        let mut endpoint = Endpoint::from(uri)
            .user_agent(concat!("ringforge/", env!("CARGO_PKG_VERSION")))
            .map_err(|_| bad_url("malformed user agent"))?
            .connect_timeout(connect.connect_timeout)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX);
        let files = [&connect.ca, &connect.certificate, &connect.key];
        if tls {
            endpoint = endpoint.tls_config(tls_config(connect)?).map_err(|error| {
                ConnectSettingsError::Tls(hide_user(&connect.url), error_chain(&error))
            })?;
        } else if files.iter().any(|file| file.is_some()) {
            return Err(ConnectSettingsError::NoTls(hide_user(&connect.url)));
        }
        let mut headers = connect.headers.clone();
        if let Some(user) = user {
            if headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(AUTHORIZATION.as_str())) {
                return Err(bad_url(
                    "it has a user name, but a token or an authorization header is also set",
                ));
            }
            headers.push((AUTHORIZATION.to_string(), basic_authorization(user)));
        }
        let name = format!("{}://{authority}", if tls { "grpcs" } else { "grpc" });
        let headers = RequestHeaders::new(&headers)?;
        Ok(Self { name, endpoint, headers, connector: None })
    }

    /// Adds headers that differ from request to request.
    pub fn with_header_source(mut self, source: HeaderSource) -> Self {
        self.headers.source = Some(source);
        self
    }

    /// Notices within seconds that the server is gone, also while a call waits for its answer. Only
    /// nodes bear so many pings. `timeout_scale` multiplies that time.
    pub fn with_pings(mut self, timeout_scale: u32) -> Self {
        self.endpoint = self
            .endpoint
            .http2_keep_alive_interval(PING_INTERVAL * timeout_scale)
            .keep_alive_timeout(PING_TIMEOUT * timeout_scale)
            .keep_alive_while_idle(false);
        self
    }

    /// The window of a stream from a server that may be distant: as wide as lets `streams` of them
    /// fit into `memory_bytes`, and into the connection's window.
    pub fn wide_window(memory_bytes: u64, streams: usize) -> u32 {
        let share = memory_bytes.min(WINDOW_BYTES_MAX.into()) / streams.max(1) as u64;
        (share as u32).clamp(STREAM_WINDOW_BYTES, WIDE_STREAM_WINDOW_BYTES)
    }

    /// Uses a window from [`Self::wide_window`].
    #[must_use]
    pub fn with_window(mut self, window: u32) -> Self {
        self.endpoint = self
            .endpoint
            .initial_stream_window_size(window)
            .initial_connection_window_size(WINDOW_BYTES_MAX);
        self
    }

    /// Uses the TLS of nodes, with the certificates that are valid when a connection is opened. The
    /// URL has to be one without TLS.
    pub fn with_node_tls(mut self, tls: TlsSource) -> Self {
        self.name = self.name.replacen("grpc:", "grpcs:", 1);
        self.connector = Some(NodeConnector(tls));
        self
    }

    /// The URL. It has no secrets.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address with its TLS, and the headers of each request, for a client that opens
    /// connections of its own.
    pub fn endpoint_and_headers(&self) -> (Endpoint, MetadataMap) {
        let mut headers = MetadataMap::new();
        for (name, value) in &self.headers.headers {
            headers.insert(name.clone(), value.clone());
        }
        (self.endpoint.clone(), headers)
    }

    /// Makes a new connection, which is opened when it is first used. Needs a tokio runtime, in
    /// which a task owns the connection.
    pub fn open(&self) -> GrpcConnection {
        self.open_counted(Disconnects::default())
    }

    /// As [`Self::open`], and counts each end of the connection.
    pub fn open_counted(&self, disconnects: Disconnects) -> GrpcConnection {
        let channel = match self.connector.clone() {
            Some(connector) => {
                let connector = connector.map_response(move |socket| disconnects.watch(socket));
                self.endpoint.connect_with_connector_lazy(connector)
            }
            None => {
                let connector = tcp_connector().map_response(move |tcp| disconnects.watch(tcp));
                self.endpoint.connect_with_connector_lazy(connector)
            }
        };
        ValidDetails(InterceptedService::new(channel, self.headers.clone()))
    }
}

/// Opens TCP connections that end when the other machine is gone.
fn tcp_connector() -> HttpConnector {
    let (interval, retries) = TCP_KEEPALIVE_PROBES;
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_keepalive(Some(TCP_KEEPALIVE));
    connector.set_keepalive_interval(Some(interval));
    connector.set_keepalive_retries(Some(retries));
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(TCP_UNACKNOWLEDGED_MAX));
    connector
}

/// Adds headers to each request.
#[derive(Clone, derive_more::Debug)]
#[debug("{:?}", Vec::from_iter(headers.iter().map(|(name, _)| name)))]
pub struct RequestHeaders {
    headers: Vec<(MetadataKey<Ascii>, MetadataValue<Ascii>)>,
    source: Option<HeaderSource>,
}

impl RequestHeaders {
    fn new(headers: &[(String, String)]) -> Result<Self, ConnectSettingsError> {
        if headers.len() > HEADERS_MAX {
            return Err(ConnectSettingsError::TooManyHeaders(headers.len()));
        }
        let headers = headers.iter().map(|(name, value)| {
            let bad = |why| {
                ConnectSettingsError::Header(error_status::shorten_message(name.clone()), why)
            };
            let key = name.to_ascii_lowercase();
            if RESERVED_HEADERS.contains(&key.as_str()) || key.starts_with("grpc-") {
                return Err(bad("it is reserved by gRPC"));
            }
            if key.ends_with("-bin") {
                return Err(bad("binary headers are not supported"));
            }
            let key = MetadataKey::from_bytes(key.as_bytes());
            let key = key.map_err(|_| bad("malformed name"))?;
            if value.len() > HEADER_BYTES_MAX {
                return Err(bad("the value is too long"));
            }
            let printable = value.bytes().all(|byte| matches!(byte, b' '..=b'~'));
            let value = MetadataValue::try_from(value.as_str()).ok().filter(|_| printable);
            let mut value = value.ok_or_else(|| bad("the value is not printable ASCII"))?;
            // Hides it from Debug output, and from the compression table of HTTP/2.
            value.set_sensitive(true);
            Ok((key, value))
        });
        Ok(Self { headers: headers.collect::<Result<_, _>>()?, source: None })
    }
}

impl Interceptor for RequestHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.headers {
            request.metadata_mut().insert(name.clone(), value.clone());
        }
        if let Some(context) = trace::current_context() {
            add_trace_headers(&context, request.metadata_mut());
        }
        if let Some(add_headers) = &self.source {
            add_headers(request.metadata_mut())?;
        }
        Ok(request)
    }
}

/// Makes the call a part of the current trace.
fn add_trace_headers(context: &SpanContext, metadata: &mut MetadataMap) {
    if let Ok(parent) = MetadataValue::try_from(context.traceparent().to_string()) {
        metadata.insert(TRACEPARENT, parent);
    }
    if let Some(Ok(state)) = context.tracestate().map(|state| MetadataValue::try_from(&**state)) {
        metadata.insert(TRACESTATE, state);
    }
}

/// The parts of a URL.
#[derive(Debug, PartialEq, Eq)]
struct TargetUrl<'a> {
    tls: bool,
    /// `host:port`.
    authority: &'a str,
    /// `name:password`, with escapes.
    user: Option<&'a str>,
}

impl<'a> TargetUrl<'a> {
    fn parse(url: &'a str) -> Result<Self, ConnectSettingsError> {
        let bad = |why| ConnectSettingsError::Url(hide_user(url), why);
        let (tls, rest) = match url.split_once("://") {
            Some(("grpc", rest)) => (false, rest),
            Some(("grpcs", rest)) => (true, rest),
            _ => return Err(bad("the scheme is not grpc or grpcs")),
        };
        let (user, authority) = match rest.rsplit_once('@') {
            Some((user, authority)) => (Some(user), authority),
            None => (None, rest),
        };
        if user.is_some_and(|user| !user.contains(':')) {
            return Err(bad("the user name has no password: use NAME:PASSWORD@HOST:PORT"));
        }
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        check_authority(authority).map_err(bad)?;
        Ok(Self { tls, authority, user })
    }
}

/// Whether the text is `host:port`. The error says why not.
fn check_authority(authority: &str) -> Result<(), &'static str> {
    if authority.contains(['/', '?', '#']) {
        return Err("nothing may follow the port (set the instance separately)");
    }
    let (host, port) = authority.rsplit_once(':').ok_or("the port is missing")?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    match bracketed {
        Some(host) if host.parse::<std::net::Ipv6Addr>().is_err() => {
            return Err("the brackets do not contain an IPv6 address");
        }
        None if host.contains(':') => return Err("an IPv6 address needs brackets"),
        None if host.is_empty() => return Err("the host is missing"),
        _ => {}
    }
    let plain = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    if !plain || port.parse::<u16>().unwrap_or(0) == 0 {
        return Err("the port is not a number from 1 to 65535");
    }
    Ok(())
}

/// The TLS settings. Without `ca`, the system's root certificates are used: an operator may have
/// added an authority there, and they are updated without a release of ringforge.
fn tls_config(connect: &ConnectSettings) -> Result<ClientTlsConfig, ConnectSettingsError> {
    // A limit of its own, because the endpoint's covers TCP and TLS together.
    let config = ClientTlsConfig::new().timeout(connect.connect_timeout);
    let config = match &connect.ca {
        Some(path) => {
            let pem = read_pem(path, "certificate", &["CERTIFICATE-----"])?;
            config.ca_certificate(Certificate::from_pem(pem))
        }
        None => config.with_native_roots(),
    };
    match (&connect.certificate, &connect.key) {
        (Some(certificate), Some(key)) => {
            let certificate = read_pem(certificate, "certificate", &["CERTIFICATE-----"])?;
            let key = read_pem(key, "private key", &["PRIVATE KEY-----"])?;
            Ok(config.identity(Identity::from_pem(certificate, key)))
        }
        (None, None) => Ok(config),
        _ => Err(ConnectSettingsError::IncompleteIdentity),
    }
}

/// Reads a PEM file, which has to contain one of `marks`.
fn read_pem(
    path: &PathBuf,
    what: &'static str,
    marks: &[&str],
) -> Result<Vec<u8>, ConnectSettingsError> {
    use io::Read;
    let unreadable = |error| ConnectSettingsError::Unreadable(path.clone(), error);
    let mut text = String::new();
    let file = std::fs::File::open(path).map_err(unreadable)?;
    let read = file.take(PEM_BYTES_MAX).read_to_string(&mut text);
    read.map_err(|error| ConnectSettingsError::Unreadable(path.clone(), error))?;
    if !marks.iter().any(|mark| text.contains(mark)) {
        return Err(ConnectSettingsError::NotPem(path.clone(), what));
    }
    Ok(unindent(text.as_bytes()))
}

/// The error of rustls where the server does not speak TLS.
const RUSTLS_NOT_TLS_TEXT: &str = "received corrupt message of type InvalidContentType";

/// An error, its source, the source of that, and so on.
pub fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// An error with its causes, in one line.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in error.source().into_iter().flat_map(causes) {
        let cause_text = cause.to_string();
        // Some errors repeat the text of their cause.
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
    }
    let text = text.replace(RUSTLS_NOT_TLS_TEXT, "there is no TLS on that port");
    error_status::shorten_message(text)
}

#[cfg(test)]
mod tests;
