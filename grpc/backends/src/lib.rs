//! Clients of other caches: REAPI servers (by `protocol`), object stores and HTTP caches
//! (`object_storage`), and the other nodes of the cluster ([`peers`]).

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod execution_status;
pub mod joined;
pub(crate) mod object_storage;
pub mod peers;

use crate::object_storage::{HttpCacheClient, ObjectStorageClient, ObjectStorageSettings};
use anyhow::Context;
use base::tier::Tier;
use config::UpstreamSettings;
use protocol::{
    connection::{ConnectSettings, GrpcTarget},
    reapi_client::{ReapiClient, ReapiClientSettings},
};
use std::sync::Arc;

/// Makes the client for the configured upstream cache. Makes no call yet. Needs a tokio runtime.
/// The windows of its reads may take `window_bytes` together.
///
/// # Errors
/// The settings are wrong.
pub fn open_upstream_client(
    settings: &UpstreamSettings,
    window_bytes: u64,
) -> anyhow::Result<Arc<dyn Tier>> {
    if settings.url.starts_with("grpc://") || settings.url.starts_with("grpcs://") {
        let connect = ConnectSettings {
            url: settings.url.clone(),
            ca: settings.ca.clone(),
            certificate: settings.certificate.clone(),
            key: settings.key.clone(),
            headers: settings.headers.clone(),
            connect_timeout: settings.connect_timeout,
        };
        let target = GrpcTarget::new(&connect).context("backing")?;
        let target =
            target.with_window(GrpcTarget::wide_window(window_bytes, settings.concurrency_max));
        let remote = ReapiClientSettings {
            instance: settings.instance.clone(),
            default_instance: settings.default_instance.clone(),
            compression: settings.compression,
            call_deadline: settings.timeout,
            idle_deadline: settings.idle_timeout,
        };
        return Ok(Arc::new(ReapiClient::new(&target, remote)));
    }
    let object = ObjectStorageSettings {
        url: settings.url.clone(),
        options: settings.options.clone(),
        concurrency: settings.concurrency_max,
        connect_timeout: settings.connect_timeout,
        request_timeout: settings.timeout,
        idle_timeout: settings.idle_timeout,
        headers: settings.headers.clone(),
        default_instance: settings.default_instance.clone(),
    };
    if settings.url.starts_with("http://") || settings.url.starts_with("https://") {
        return Ok(Arc::new(HttpCacheClient::new(&object).context("backing")?));
    }
    Ok(Arc::new(ObjectStorageClient::new(&object).context("backing")?))
}
