//! Calls the Kubernetes API as the service account of this pod.

use anyhow::{Context, bail};
use client::output;
use net::transport::http_client::http_client_builder;
use reqwest::{Certificate, Client, Method, StatusCode, header::CONTENT_TYPE};
use serde_json::Value;
use std::{fs, time::Duration};

const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 15;

pub(super) struct Api {
    client: Client,
    url: String,
    pub(super) namespace: String,
}

fn read_account_file(name: &str) -> anyhow::Result<String> {
    let path = format!("{ACCOUNT_DIRECTORY}/{name}");
    fs::read_to_string(&path).with_context(|| format!("can't read {path}"))
}

impl Api {
    pub(super) fn of_this_pod() -> anyhow::Result<Self> {
        let variable = |name: &str| {
            let found = config::environment().find(|(key, _)| key == name);
            found.map(|(_, value)| value).context("this command runs only in a pod")
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?.parse()?;
        let authorities = Certificate::from_pem_bundle(read_account_file("ca.crt")?.as_bytes())?;
        let builder = http_client_builder().tls_certs_only(authorities).no_proxy();
        Ok(Self {
            client: builder.timeout(CALL_TIMEOUT).build()?,
            url: format!("https://{}", crate::team::endpoint_text(&host, port)),
            namespace: read_account_file("namespace")?.trim().to_owned(),
        })
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.call(Method::GET, path, String::new(), &[]).await?.1)
    }

    /// Returns the status, which is a success or one of `expected`.
    pub(super) async fn post(
        &self,
        path: &str,
        object: &Value,
        expected: &[StatusCode],
    ) -> anyhow::Result<StatusCode> {
        Ok(self.call(Method::POST, path, object.to_string(), expected).await?.0)
    }

    /// Retries any failure: a new role or object takes a moment to appear.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: String,
        expected: &[StatusCode],
    ) -> anyhow::Result<(StatusCode, Value)> {
        for _ in 0..ATTEMPTS_MAX {
            let why = match self.call_once(method.clone(), path, body.clone()).await {
                Ok((status, object)) if status.is_success() || expected.contains(&status) => {
                    return Ok((status, object));
                }
                Ok((status, object)) => format!("{status}: {}", object["message"]),
                Err(error) => format!("{error:#}"),
            };
            output::print_message(&format!("{method} {path}: {why}"));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        bail!("the Kubernetes API has failed {ATTEMPTS_MAX} times")
    }

    async fn call_once(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> anyhow::Result<(StatusCode, Value)> {
        // The kubelet replaces the token before it expires.
        let token = read_account_file("token")?;
        let request = self.client.request(method, format!("{}/{path}", self.url));
        let request = request.bearer_auth(token.trim()).header(CONTENT_TYPE, "application/json");
        let response = request.body(body).send().await?;
        let status = response.status();
        let object = serde_json::from_slice(&response.bytes().await?);
        Ok((status, object.with_context(|| format!("{status}, and no JSON"))?))
    }
}
