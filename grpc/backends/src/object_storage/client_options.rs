//! Builds the HTTP client from the library's options. The library's own client does not expose a
//! request's progress.

use net::transport::http_client::http_client_builder;
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{
    Certificate, Client, NoProxy, Proxy,
    dns::{Addrs, Name, Resolve, Resolving},
};
use std::{error::Error, fmt, str::FromStr, sync::Arc, time::Duration};
use uuid::Uuid;

/// Makes a client with all options but those for the duration of a request: its callers limit
/// silence instead.
///
/// # Errors
/// An option is malformed. The error shows its value.
pub(crate) fn reqwest_client(
    options: &ClientOptions,
    connect_timeout: Duration,
) -> object_store::Result<Client> {
    use ClientConfigKey as Key;
    let text = |key| options.get_config_value(&key);
    let mut builder = http_client_builder()
        .connect_timeout(connect_timeout)
        .https_only(!flag(options, Key::AllowHttp)?)
        .tls_danger_accept_invalid_certs(flag(options, Key::AllowInvalidCertificates)?)
        .http2_keep_alive_while_idle(flag(options, Key::Http2KeepAliveWhileIdle)?)
        .http2_max_frame_size(parse(options, Key::Http2MaxFrameSize, u32::from_str)?)
        .http2_keep_alive_interval(period(options, Key::Http2KeepAliveInterval)?);
    if let Some(user_agent) = text(Key::UserAgent) {
        builder = builder.user_agent(user_agent);
    }
    if let Some(headers) = options.get_default_headers() {
        builder = builder.default_headers(headers.clone());
    }
    if let Some(time) = period(options, Key::Http2KeepAliveTimeout)? {
        builder = builder.http2_keep_alive_timeout(time);
    }
    if let Some(time) = period(options, Key::PoolIdleTimeout)? {
        builder = builder.pool_idle_timeout(time);
    }
    if let Some(connections) = parse(options, Key::PoolMaxIdlePerHost, usize::from_str)? {
        builder = builder.pool_max_idle_per_host(connections);
    }
    if flag(options, Key::Http1Only)? {
        builder = builder.http1_only();
    }
    if flag(options, Key::Http2Only)? {
        builder = builder.http2_prior_knowledge();
    }
    if flag(options, Key::NoSystemCertificates)? {
        builder = builder.tls_certs_only([]);
    }
    if flag(options, Key::RandomizeAddresses)? {
        builder = builder.dns_resolver(Arc::new(ShuffledAddresses));
    }
    if let Some(proxy) = text(Key::ProxyUrl) {
        if let Some(authority) = text(Key::ProxyCaCertificate) {
            let authority = Certificate::from_pem(authority.as_bytes()).map_err(client_error)?;
            builder = builder.tls_certs_merge([authority]);
        }
        let excluded = text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
        builder = builder.proxy(Proxy::all(proxy).map_err(client_error)?.no_proxy(excluded));
    }
    builder.build().map_err(client_error)
}

/// A switch; off where it is not set.
fn flag(options: &ClientOptions, key: ClientConfigKey) -> object_store::Result<bool> {
    let read = |text: &str| match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Ok(true),
        "0" | "false" | "off" | "no" | "n" => Ok(false),
        _ => Err("expected true or false"),
    };
    Ok(parse(options, key, read)?.unwrap_or_default())
}

fn period(options: &ClientOptions, key: ClientConfigKey) -> object_store::Result<Option<Duration>> {
    parse(options, key, humantime::parse_duration)
}

fn parse<T, E: fmt::Display>(
    options: &ClientOptions,
    key: ClientConfigKey,
    read: impl FnOnce(&str) -> Result<T, E>,
) -> object_store::Result<Option<T>> {
    let Some(text) = options.get_config_value(&key) else { return Ok(None) };
    let value = read(&text);
    let malformed =
        |error: E| client_error(format!("invalid option {}: {text:?}: {error}", key.as_ref()));
    value.map(Some).map_err(malformed)
}

fn client_error(error: impl Into<Box<dyn Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic { store: "HTTP client", source: error.into() }
}

/// Returns the addresses of a name in random order, so that connections spread over the servers of
/// a large store.
#[derive(Debug)]
struct ShuffledAddresses;

impl Resolve for ShuffledAddresses {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let mut addresses: Vec<_> = found.collect();
            addresses.sort_by_cached_key(|_| Uuid::new_v4());
            let addresses: Addrs = Box::new(addresses.into_iter());
            Ok(addresses)
        })
    }
}
