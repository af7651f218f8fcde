//! Traces of requests, for an OTLP collector. Calls never wait for the collector.
//!
//! ```text
//! router ── request_spans ──► base::trace ── buffers ──► export ── otlp ──► collector
//! ```

pub(crate) mod export;
pub(crate) mod otlp;
pub(crate) mod request_spans;

pub(crate) use crate::traces::export::{ExportCounts, SpanExporter};
pub use crate::traces::request_spans::{
    HttpOutcome, begin_grpc_span, begin_http_span, end_grpc_span, end_http_span,
};

use anyhow::Context;
use base::{clock::Clock, trace::Tracer};
use config::TraceSettings;
use protocol::connection::{ConnectSettings, GrpcTarget};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::task::LocalSet;

/// For TCP and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const HEADERS_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone)]
pub struct Traces {
    /// Starts spans.
    pub tracer: Tracer,
    pub export_counts: Arc<ExportCounts>,
    exporter: SpanExporter,
}

/// Reads the settings without connecting.
pub fn collector_target(settings: &TraceSettings) -> anyhow::Result<Option<GrpcTarget>> {
    if settings.endpoint.is_empty() {
        return Ok(None);
    }
    let headers =
        settings.headers_file.as_deref().map(read_headers_file).transpose()?.unwrap_or_default();
    let connect = ConnectSettings {
        url: settings.endpoint.clone(),
        ca: settings.ca.clone(),
        certificate: None,
        key: None,
        headers,
        connect_timeout: CONNECT_TIMEOUT,
    };
    Ok(Some(GrpcTarget::new(&connect).context("traces.endpoint")?))
}

impl Traces {
    /// `None` if no collector is set.
    ///
    /// # Errors
    /// Where a setting, or a file that it names, is invalid.
    pub fn open(
        settings: &TraceSettings,
        node_id: &str,
        cores: u16,
    ) -> anyhow::Result<Option<Self>> {
        let Some(target) = collector_target(settings)? else { return Ok(None) };
        let seeds = (0..cores).map(|_| uuid::Uuid::new_v4().as_u64_pair().0);
        let tracer = Tracer::new(settings.sample, Clock::start(), seeds);
        let exported = Arc::default();
        let exporter = SpanExporter::new(tracer.clone(), target, node_id, Arc::clone(&exported));
        Ok(Some(Self { tracer, export_counts: exported, exporter }))
    }

    /// Exports spans until the node ends. Runs on the control core.
    pub fn start_export(traces: Option<&Self>, local: &LocalSet) {
        if let Some(traces) = traces {
            local.spawn_local(traces.exporter.clone().run());
        }
    }

    /// Exports the remaining spans when the node ends.
    pub async fn flush(traces: Option<Self>) {
        if let Some(traces) = traces {
            traces.exporter.flush().await;
        }
    }
}

/// Reads lines `NAME: VALUE`. Skips comments and empty lines.
fn read_headers_file(file: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let path = file.display();
    let length = std::fs::metadata(file).map(|metadata| metadata.len());
    let length = length.with_context(|| format!("traces.headers_file: can't read {path}"))?;
    anyhow::ensure!(length <= HEADERS_BYTES_MAX, "traces.headers_file: {path} is too large");
    let text = std::fs::read_to_string(file);
    let text = text.with_context(|| format!("traces.headers_file: can't read {path}"))?;
    let lines = text.lines().map(str::trim).enumerate();
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let headers = lines.map(|(number, line)| {
        let (name, value) = line.split_once(':').with_context(|| {
            format!("traces.headers_file: {path}:{}: expected NAME: VALUE", number + 1)
        })?;
        Ok((name.trim().to_owned(), value.trim().to_owned()))
    });
    headers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_header_lines_are_reported_without_their_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            read_headers_file(file.path())
        };
        let headers = read("# a comment\n\nAuthorization: Bearer a:b\n x-team :7 \n").unwrap();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(headers, [pair("Authorization", "Bearer a:b"), pair("x-team", "7")]);
        let error = read("a: b\nsecret").unwrap_err().to_string();
        assert!(
            error.ends_with(":2: expected NAME: VALUE") && !error.contains("secret"),
            "{error}"
        );
        assert!(read_headers_file(Path::new("/nowhere/at/all")).is_err());
    }
}
