//! Fetches the keys of an identity provider, regularly and when a token has an unknown key.
//! Requests do not wait for it.

use crate::{auth::credentials::jwt::ProviderKeys, transport::http_client::http_client_builder};
use anyhow::{Context, bail};
use base::backoff::Backoff;
use reqwest::{Client, redirect::Policy};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout},
};

const BODY_BYTES_MAX: usize = 1 << 20;
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// At least this much time passes between two requests, however many tokens have unknown keys.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Pause after the first failure. It doubles up to the usual interval.
const BACKOFF_MIN: Duration = Duration::from_secs(1);

pub(crate) struct JwksFetcher {
    url: String,
    client: Client,
    refresh: Duration,
    /// Notified for each token with an unknown key.
    refresh_requests: Arc<Notify>,
}

impl JwksFetcher {
    /// Does not connect yet.
    ///
    /// # Errors
    /// Where the address or the CA file is invalid.
    pub(crate) fn new(
        url: &str,
        ca: Option<&Path>,
        refresh: Duration,
        wanted: Arc<Notify>,
    ) -> anyhow::Result<Self> {
        let mut client = http_client_builder()
            // A redirect could lead to another server, or to one without TLS.
            .redirect(Policy::none())
            .timeout(FETCH_TIMEOUT)
            .connect_timeout(FETCH_TIMEOUT);
        if let Some(ca) = ca {
            let pem = std::fs::read(ca).with_context(|| format!("can't read {}", ca.display()))?;
            let certificates = reqwest::Certificate::from_pem_bundle(&pem);
            let certificates = certificates
                .ok()
                .filter(|all| !all.is_empty())
                .with_context(|| format!("{} contains no PEM certificate", ca.display()))?;
            client = client.tls_certs_only(certificates);
        }
        let client = client.build().context("auth.jwks")?;
        Ok(Self { url: url.to_owned(), client, refresh, refresh_requests: wanted })
    }

    /// Fetches keys for ever, and passes them to `on_keys`.
    pub(crate) async fn run(self, mut on_keys: impl FnMut(ProviderKeys)) {
        let backoff = Backoff::new(BACKOFF_MIN, self.refresh);
        let mut failures = 0_u32;
        loop {
            let fetched_at = Instant::now();
            let pause = match self.fetch_keys().await {
                Ok(keys) => {
                    if failures > 0 {
                        tracing::info!(
                            url = self.url,
                            "fetched the keys of the identity provider again"
                        );
                    }
                    failures = 0;
                    on_keys(keys);
                    self.refresh
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    let pause = backoff.pause(failures);
                    let error = format!("{error:#}");
                    tracing::warn!(
                        url = self.url,
                        error,
                        ?pause,
                        "can't fetch the keys of the identity provider: keeping the previous keys"
                    );
                    pause
                }
            };
            let earliest = fetched_at + FETCH_INTERVAL_MIN.min(pause);
            tokio::select! {
                () = sleep_until(fetched_at + pause) => {}
                () = self.refresh_requests.notified() => sleep_until(earliest).await,
            }
        }
    }

    async fn fetch_keys(&self) -> anyhow::Result<ProviderKeys> {
        let mut response = self.client.get(&self.url).send().await?;
        if !response.status().is_success() {
            bail!("the server returned {}", response.status());
        }
        let mut body = Vec::new();
        while let Some(piece) = timeout(FETCH_TIMEOUT, response.chunk()).await?? {
            if body.len() + piece.len() > BODY_BYTES_MAX {
                bail!("the response is larger than {BODY_BYTES_MAX} bytes");
            }
            body.extend_from_slice(&piece);
        }
        let text = String::from_utf8(body).context("the response is not UTF-8")?;
        ProviderKeys::parse(&text).map_err(anyhow::Error::msg)
    }
}
