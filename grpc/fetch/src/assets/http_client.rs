//! The HTTP client for downloads and container images. For each request it:
//!
//! 1. checks the host against the [`HostPolicy`],
//! 2. selects the proxy, if any, from the node's environment,
//! 3. checks the host's addresses: while connecting, or before the request goes to the proxy.
//!
//! It follows no redirects and decodes no `Content-Encoding`. The caller sends a new request for
//! each redirect, so every hop is checked.

use crate::assets::{
    hosts::{HostPolicy, RefusedHost, host_of},
    proxy::{InvalidProxy, NoProxy, ProxyAddress},
};
use net::transport::http_client::http_client_builder;
use protocol::connection::causes;
use reqwest::{
    Client, ClientBuilder, Method, Proxy, RequestBuilder, Response, StatusCode, Url,
    redirect::Policy,
};
use std::{sync::Arc, time::Duration};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may send nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a request got no response. The messages contain neither URLs, which may be signed, nor the
/// proxy's credentials.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error(transparent)]
    Host(#[from] RefusedHost),
    /// The proxy variable is malformed, or the proxy rejects its credentials. A retry cannot help.
    #[error("{0}")]
    Proxy(String),
    /// The connection failed, broke or timed out. A retry may succeed.
    #[error("{0}")]
    Connection(String),
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() {
            return Self::Connection("the server did not respond in time".to_owned());
        }
        let error = error.without_url();
        match causes(&error).find_map(|cause| cause.downcast_ref::<RefusedHost>()) {
            Some(refused) => refused.clone().into(),
            None => Self::Connection(causes(&error).last().unwrap_or(&error).to_string()),
        }
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct HttpClient(Arc<Routes>);

struct Routes {
    hosts: HostPolicy,
    direct: Client,
    http_proxy: Option<Result<ProxyClient, InvalidProxy>>,
    https_proxy: Option<Result<ProxyClient, InvalidProxy>>,
    no_proxy: NoProxy,
}

/// Sends all requests through one proxy. The operator chose the proxy, so the host policy does not
/// apply to its address.
struct ProxyClient {
    client: Client,
    description: String,
}

/// The options common to direct and proxied connections.
pub(super) fn client_builder() -> ClientBuilder {
    http_client_builder()
        .redirect(Policy::none())
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
}

impl HttpClient {
    /// Reads the proxy variables. A malformed one fails only the requests that need it, because
    /// the node may have inherited it by accident.
    ///
    /// # Errors
    /// TLS can't be set up.
    pub(crate) fn new(hosts: HostPolicy) -> reqwest::Result<Self> {
        let environment = |name: &str| std::env::var(name).ok();
        let proxy = |scheme: &str| -> reqwest::Result<_> {
            Ok(match ProxyAddress::for_scheme(&environment, scheme) {
                Some(Ok(ProxyAddress { url, description })) => {
                    let client = client_builder().proxy(Proxy::all(url)?).build()?;
                    Some(Ok(ProxyClient { client, description }))
                }
                Some(Err(error)) => {
                    tracing::warn!("{error}");
                    Some(Err(error))
                }
                None => None,
            })
        };
        Ok(Self(Arc::new(Routes {
            direct: hosts.client()?,
            hosts,
            http_proxy: proxy("http")?,
            https_proxy: proxy("https")?,
            no_proxy: NoProxy::read(&environment),
        })))
    }

    /// Sends a request and returns the response, whatever its status. `complete` adds headers and
    /// the body. Use `HttpError::from` for errors while reading the response body.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: Url,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, HttpError> {
        self.0.hosts.check_url(&url)?;
        let Some(proxy) = self.proxy_for(&url) else {
            return Ok(complete(self.0.direct.request(method, url)).send().await?);
        };
        let proxy = proxy.as_ref().map_err(|error| HttpError::Proxy(error.to_string()))?;
        self.0.hosts.check_proxied_url(&url).await?;
        let sent = complete(proxy.client.request(method, url)).send().await;
        let name = &proxy.description;
        let unauthorized = || {
            HttpError::Proxy(format!(
                "the proxy {name} returned 407 Proxy Authentication Required: set valid \
                 credentials in that variable, as http://USER:PASSWORD@HOST:PORT"
            ))
        };
        match sent.map_err(HttpError::from) {
            Ok(response) if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
                Err(unauthorized())
            }
            // hyper-util reports the response to CONNECT only as text.
            Err(HttpError::Connection(cause)) => Err(match cause.as_str() {
                "tunnel error: proxy authorization required" => unauthorized(),
                "tunnel error: unsuccessful" => HttpError::Connection(format!(
                    "the proxy {name} did not open a tunnel (CONNECT) to the server"
                )),
                _ => HttpError::Connection(format!("{cause}, through the proxy {name}")),
            }),
            other => other,
        }
    }

    /// Names the proxy for a URL, if there is one. An error status may have come from it.
    pub(crate) fn proxy_description(&self, url: &Url) -> Option<&str> {
        Some(&self.proxy_for(url)?.as_ref().ok()?.description)
    }

    fn proxy_for(&self, url: &Url) -> Option<&Result<ProxyClient, InvalidProxy>> {
        let Routes { http_proxy, https_proxy, no_proxy, .. } = &*self.0;
        let proxy = if url.scheme() == "https" { https_proxy } else { http_proxy };
        proxy.as_ref().filter(|_| !no_proxy.contains(host_of(url), url.port_or_known_default()))
    }
}
