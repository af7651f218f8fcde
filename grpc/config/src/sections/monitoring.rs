//! Sections `metrics`, `traces` and `log`: what operators see of a node.

use std::{net::SocketAddr, path::PathBuf};

use serde::Deserialize;

use crate::sections::{SettingResult, invalid_setting, optional_address, tls::TlsSettings};

/// The port for metrics and status pages.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSettings {
    /// Its address; `None` = no port.
    #[serde(deserialize_with = "optional_address")]
    pub listen: Option<SocketAddr>,
    /// TLS of the port.
    pub tls: MetricsTls,
    /// Who may see the status pages.
    pub pages: StatusPageAccess,
}

/// TLS of the metrics port, with the files of section `tls`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricsTls {
    /// No TLS.
    None,
    /// The node has a certificate.
    Server,
    /// The client needs a certificate too, signed by `tls.client_ca`.
    Verify,
}

/// Who may see the status pages, which show actions, clients and output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StatusPageAccess {
    /// Clients on this machine.
    Local,
    /// Callers that the section `auth` knows, each for the instances that it may read.
    Login,
    /// Everybody who reaches the port.
    All,
    /// Nobody.
    #[serde(rename = "none")]
    Nobody,
}

impl MetricsSettings {
    /// `knows_callers`: whether the node authenticates its callers.
    pub fn validate(&self, tls: Option<&TlsSettings>, knows_callers: bool) -> SettingResult<()> {
        if self.pages == StatusPageAccess::Login && !knows_callers {
            let expected = "local, all or none, unless callers need credentials (auth.tokens, \
                            auth.htpasswd or auth.jwks)";
            return Err(invalid_setting("pages", expected).conflicts_with("auth.mode"));
        }
        let (expected, missing) = match (self.tls, tls) {
            (MetricsTls::None, _) => return Ok(()),
            (_, None) => ("none, unless tls.certificate and tls.key are set", "tls.certificate"),
            (MetricsTls::Verify, Some(tls)) if tls.client_ca.is_none() => {
                ("none or server, unless tls.client_ca is set", "tls.client_ca")
            }
            _ => return Ok(()),
        };
        Err(invalid_setting("tls", expected).conflicts_with(missing))
    }
}

/// The collector, and how many calls are traced.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceSettings {
    /// The collector, `grpc://HOST:PORT` or `grpcs://HOST:PORT`; empty = no traces.
    pub endpoint: String,
    /// The share of calls to trace that arrive without a trace, 0 to 1.
    pub sample: f64,
    /// A file with headers for the collector, which may be secrets.
    pub headers_file: Option<PathBuf>,
    /// The certificate authority of the collector; `None` = those of the system.
    pub ca: Option<PathBuf>,
}

/// The log on stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogSettings {
    /// The lowest level that is logged.
    pub level: LogLevel,
    /// Form of a line.
    pub format: LogFormat,
}

/// The level of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Data was lost, or a request failed by a fault of the node.
    Error,
    /// An operator should look.
    Warn,
    /// Start, stop and changes in between.
    Info,
    /// Each request.
    Debug,
    /// Each step.
    Trace,
}

/// Form of a line of log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text for people.
    Text,
    /// One JSON object a line, for collectors.
    Json,
    /// Lines with a priority, for systemd's journal.
    Journald,
}
