//! The HTTP client for the servers that have the content. It follows redirects by itself, because
//! each step has to be checked, and because headers of a client are for one server only.

use crate::assets::{
    hosts::HostPolicy,
    http_client::{HttpClient, HttpError},
};
use engine::store::blob::BlobError;
use http::{HeaderMap, StatusCode, header::LOCATION};
use reqwest::{Method, RequestBuilder, Response, Url};
use tonic::Code;

const REDIRECTS_MAX: usize = 10;

/// Why a server did not give the content.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum OriginError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("the server answers {status}{}", via_proxy(.proxy.as_deref()))]
    Status { status: StatusCode, proxy: Option<String> },
    #[error("{0}")]
    Redirect(&'static str),
    #[error("the content does not match checksum.sri: it is {0}")]
    Checksum(String),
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

fn via_proxy(proxy: Option<&str>) -> String {
    proxy.map(|proxy| format!(", through the proxy {proxy}")).unwrap_or_default()
}

impl From<reqwest::Error> for OriginError {
    fn from(error: reqwest::Error) -> Self {
        Self::Http(error.into())
    }
}

impl OriginError {
    /// Whether the same server may give the content soon.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Http(HttpError::Connection(_)) => true,
            Self::Status { status, .. } => {
                matches!(status.as_u16(), 408 | 425 | 429 | 500 | 502 | 503 | 504)
            }
            _ => false,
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
            Self::Redirect(_) | Self::Checksum(_) | Self::Repository(_) | Self::Store(_) => {
                Code::Aborted
            }
        }
    }
}

/// What goes to a server.
pub(crate) struct OriginRequest<'a> {
    pub(crate) url: &'a Url,
    /// Headers of a client, for the host of the URL and no other.
    pub(crate) client_headers: &'a HeaderMap,
    /// Headers for every host.
    pub(crate) headers: HeaderMap,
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
    ///
    /// # Errors
    /// `Http`, `Redirect`.
    pub(crate) async fn get(&self, request: &OriginRequest<'_>) -> Result<Response, OriginError> {
        let (mut url, mut client_headers) = (request.url.clone(), request.client_headers.clone());
        for _ in 0..=REDIRECTS_MAX {
            let add_headers = |sent: RequestBuilder| {
                sent.headers(client_headers.clone()).headers(request.headers.clone())
            };
            let response = self.client.send(Method::GET, url.clone(), add_headers).await?;
            if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(response);
            }
            let next = redirect_target(&url, response.headers())?;
            if url.scheme() == "https" && next.scheme() != "https" && !request.is_verified {
                let why = "without a checksum a redirect from https to http is not followed";
                return Err(OriginError::Redirect(why));
            }
            if next.origin() != url.origin() {
                client_headers.clear();
            }
            url = next;
        }
        Err(OriginError::Redirect("there are too many redirects"))
    }

    /// Sends a body, and returns when the answer begins. Follows no redirect.
    ///
    /// # Errors
    /// `Http`.
    pub(crate) async fn post(
        &self,
        request: &OriginRequest<'_>,
        body: String,
    ) -> Result<Response, OriginError> {
        let complete = |sent: RequestBuilder| {
            sent.headers(request.client_headers.clone()).headers(request.headers.clone()).body(body)
        };
        Ok(self.client.send(Method::POST, request.url.clone(), complete).await?)
    }

    /// The error for a response with an unexpected status.
    pub(crate) fn status_error(&self, response: &Response) -> OriginError {
        let proxy = self.client.proxy_description(response.url()).map(str::to_owned);
        OriginError::Status { status: response.status(), proxy }
    }
}

fn redirect_target(url: &Url, headers: &HeaderMap) -> Result<Url, OriginError> {
    let location = headers.get(LOCATION).and_then(|location| location.to_str().ok());
    let next = location.and_then(|location| url.join(location).ok());
    next.filter(|next| matches!(next.scheme(), "http" | "https"))
        .ok_or(OriginError::Redirect("a redirect leads to no http or https URL"))
}
