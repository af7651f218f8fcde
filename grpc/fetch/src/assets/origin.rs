//! The HTTP client for the servers that have the content. It follows redirects by itself, because
//! each step has to be checked, and because each step has its own headers.

use crate::assets::{
    hosts::HostPolicy,
    http_client::{HttpClient, HttpError},
};
use base::blob_error::BlobError;
use http::{HeaderMap, StatusCode, header::LOCATION};
use reqwest::{Method, RequestBuilder, Response, Url};
use tonic::Code;

/// As in Bazel.
const REDIRECTS_MAX: usize = 40;
/// Attempts at a server that reports a temporary failure, as in Bazel.
const ATTEMPTS_MAX: u32 = 8;
/// Attempts after errors that are slow to occur or rarely temporary.
const FEW_ATTEMPTS_MAX: u32 = 3;

/// Why a server did not give the content.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum OriginError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("the server returned {status}{}", status_remarks(*.status, .proxy.as_deref()))]
    Status { status: StatusCode, proxy: Option<String> },
    #[error("{0}")]
    Redirect(&'static str),
    #[error("the content does not match checksum.sri: its checksum is {0}")]
    Checksum(String),
    #[error("the server declares Content-Encoding: gzip, but the content is not valid gzip: {0}")]
    Encoding(String),
    /// Git can't use what the server answers.
    #[error("{0}")]
    Repository(String),
    /// The repository has no such branch, tag, commit or directory.
    #[error("{0}")]
    NoRevision(String),
    /// This node can't keep the content.
    #[error(transparent)]
    Store(#[from] BlobError),
}

fn status_remarks(status: StatusCode, proxy: Option<&str>) -> String {
    let mut text = proxy.map(|proxy| format!(", through the proxy {proxy}")).unwrap_or_default();
    if status == StatusCode::UNAUTHORIZED {
        text.push_str(
            " (Bazel passes credentials to the node only with \
             --experimental_remote_downloader_propagate_credentials)",
        );
    }
    text
}

impl From<reqwest::Error> for OriginError {
    fn from(error: reqwest::Error) -> Self {
        Self::Http(error.into())
    }
}

impl OriginError {
    /// How often a server that fails in this way is tried in all.
    pub(crate) fn attempts_max(&self) -> u32 {
        match self {
            Self::Http(HttpError::Connection(_)) => FEW_ATTEMPTS_MAX,
            Self::Status { status, .. } => match status.as_u16() {
                // Some CDNs answer 403 sporadically, so Bazel retries it too.
                403 => FEW_ATTEMPTS_MAX,
                501 | 505 => 1,
                408 | 425 | 429 | 500..=599 => ATTEMPTS_MAX,
                _ => 1,
            },
            _ => 1,
        }
    }

    /// The code for the client (remote-apis, FetchBlobResponse.status).
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Http(HttpError::Host(_) | HttpError::Proxy(_)) => Code::PermissionDenied,
            Self::Status { status, .. } => match status.as_u16() {
                401 | 403 | 407 => Code::PermissionDenied,
                404 | 410 => Code::NotFound,
                429 => Code::ResourceExhausted,
                _ => Code::Unavailable,
            },
            Self::NoRevision(_) => Code::NotFound,
            Self::Http(HttpError::Connection(_)) => Code::Unavailable,
            Self::Redirect(_)
            | Self::Checksum(_)
            | Self::Encoding(_)
            | Self::Repository(_)
            | Self::Store(_) => Code::Aborted,
        }
    }
}

pub(crate) type HeadersByUrl<'a> = &'a (dyn Fn(&Url) -> HeaderMap + Sync);

/// What goes to a server.
pub(crate) struct OriginRequest<'a> {
    pub url: &'a Url,
    /// Returns the headers for the URL, and for the target of each redirect.
    pub(crate) headers_for: HeadersByUrl<'a>,
    /// Headers for every host. They replace others of the same name.
    pub headers: HeaderMap,
    /// Whether a hash protects the content.
    pub(crate) is_verified: bool,
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct OriginClient {
    client: HttpClient,
}

impl OriginClient {
    /// # Errors
    /// TLS can't be set up.
    pub(crate) fn new(hosts: HostPolicy) -> reqwest::Result<Self> {
        Ok(Self { client: HttpClient::new(hosts)? })
    }

    /// Requests content, and returns when the answer begins, whatever its status.
    pub(crate) async fn get(&self, request: &OriginRequest<'_>) -> Result<Response, OriginError> {
        let mut url = request.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let add_headers = |sent: RequestBuilder| {
                sent.headers((request.headers_for)(&url)).headers(request.headers.clone())
            };
            let response = self.client.send(Method::GET, url.clone(), add_headers).await?;
            if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(response);
            }
            let next = redirect_target(&url, response.headers())?;
            if url.scheme() == "https" && next.scheme() != "https" && !request.is_verified {
                let why = "a redirect from https to http requires a checksum";
                return Err(OriginError::Redirect(why));
            }
            url = with_login_of(request.url, next);
        }
        Err(OriginError::Redirect("too many redirects"))
    }

    /// Sends a body, and returns when the answer begins. Follows no redirect.
    pub(crate) async fn post(
        &self,
        request: &OriginRequest<'_>,
        body: String,
    ) -> Result<Response, OriginError> {
        let complete = |sent: RequestBuilder| {
            let sent = sent.headers((request.headers_for)(request.url));
            sent.headers(request.headers.clone()).body(body)
        };
        Ok(self.client.send(Method::POST, request.url.clone(), complete).await?)
    }

    /// The error for a response with an unexpected status.
    pub(crate) fn status_error(&self, response: &Response) -> OriginError {
        let proxy = self.client.proxy_description(response.url()).map(str::to_owned);
        OriginError::Status { status: response.status(), proxy }
    }
}

/// Whether credentials for `url` may be sent to `target`: it has the same origin, or upgrades the
/// same host from http to https on the default ports.
pub(crate) fn shares_credentials(url: &Url, target: &Url) -> bool {
    let is_upgrade = (url.scheme(), target.scheme()) == ("http", "https")
        && (url.port(), target.port()) == (None, None)
        && url.host() == target.host();
    is_upgrade || url.origin() == target.origin()
}

/// Adds the user and password of `url` to `target`, if they are valid there and it has none.
pub(crate) fn with_login_of(url: &Url, mut target: Url) -> Url {
    if shares_credentials(url, &target) && target.username().is_empty() {
        // Every URL with a host accepts them.
        let _ = target.set_username(url.username());
        let _ = target.set_password(url.password());
    }
    target
}

fn redirect_target(url: &Url, headers: &HeaderMap) -> Result<Url, OriginError> {
    let location =
        headers.get(LOCATION).and_then(|location| str::from_utf8(location.as_bytes()).ok());
    let next = location.and_then(|location| url.join(location).ok());
    next.filter(|next| matches!(next.scheme(), "http" | "https"))
        .ok_or(OriginError::Redirect("the redirect target is not an http or https URL"))
}
