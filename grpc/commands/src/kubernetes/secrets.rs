//! Creates the chart's Secrets inside the cluster, so that the rendered chart has no random value.
//! A Secret that exists is never read or changed.

use crate::kubernetes::api::Api;
use client::output;
use net::{
    auth::new_token,
    tls::issuer::{CA_KEY_FILE, create_certificates, parse_host},
};
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::time::SystemTime;

/// The key of the token with which `helm test` logs in.
pub(super) const TEST_TOKEN_KEY: &str = "token";

#[derive(Debug, clap::Args)]
pub(super) struct SecretsArguments {
    /// Name of the Secret with cluster.secret
    #[arg(long, value_name = "NAME")]
    cluster_secret: Option<String>,
    /// Name of the Secret with the team's CA, the first certificate and the token of `helm test`
    #[arg(long, value_name = "NAME", requires = "host")]
    team_secret: Option<String>,
    /// DNS name or IP address for that certificate; repeat it for each
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    host: Vec<String>,
}

pub(super) async fn create_missing(api: &Api, arguments: &SecretsArguments) -> anyhow::Result<()> {
    if let Some(name) = &arguments.cluster_secret {
        create(api, name, json!({"secret": new_token()?})).await?;
    }
    if let Some(name) = &arguments.team_secret {
        let made = create_certificates(&arguments.host, &[], SystemTime::now())?;
        let files = json!({
            "ca.pem": made.ca,
            CA_KEY_FILE: made.ca_key,
            "node.pem": made.chain,
            "node.key": made.key,
            TEST_TOKEN_KEY: new_token()?,
        });
        create(api, name, files).await?;
    }
    Ok(())
}

async fn create(api: &Api, name: &str, values: Value) -> anyhow::Result<()> {
    // Argo CD would prune an object with the release's labels that it has not rendered. Kubelets
    // would keep an immutable one in their caches after it was restored.
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "stringData": values,
    });
    let path = format!("api/v1/namespaces/{}/secrets", api.namespace);
    let is_new = api.post(&path, &secret, &[StatusCode::CONFLICT]).await?.is_success();
    let outcome = if is_new { "was created" } else { "exists" };
    output::print_text(&format!("the Secret {name} {outcome}\n"))
}
