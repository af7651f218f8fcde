//! The client of all commands that call a running node. Responses go to a terminal and to files, so
//! text from the node is made printable first.

pub(crate) mod messages;

pub(crate) use crate::commands::node_client::messages::{
    FieldBudget, digest_function_parser, parse_digest,
};

use anyhow::{Context, anyhow, ensure};
use backends::reapi::{ReapiClient, ReapiClientSettings};
use clap::ValueHint;
use config::{
    text::{hide_user, printable, shell_word},
    text_file::read_text_file,
};
use net::{
    protocol::error_status,
    transport::client::{ConnectSettings, GrpcConnection, GrpcTarget, error_chain},
};
use std::{
    error::Error as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tonic::{Code, Status};

/// The node to call, and the instance name.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArguments {
    /// Node address: HOST:PORT, or grpcs://HOST:PORT for TLS; put NAME:PASSWORD@ before the host
    /// for password authentication
    #[arg(
        long,
        value_name = "ADDRESS",
        default_value = DEFAULT_NODE,
        value_hint = ValueHint::Hostname
    )]
    pub(crate) node: String,
    /// Instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(crate) instance: String,
    #[command(flatten)]
    pub(crate) tls: ClientTlsArguments,
}

/// Certificates and tokens for a call to a node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClientTlsArguments {
    /// CA certificate that verifies the node (PEM), instead of public CAs
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, if the node requires one (PEM)
    #[arg(long, value_name = "FILE", requires = "key", value_hint = ValueHint::FilePath)]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "cert", value_hint = ValueHint::FilePath)]
    pub(crate) key: Option<PathBuf>,
    /// File with a bearer token, if the node requires authentication
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) token_file: Option<PathBuf>,
}

impl ClientTlsArguments {
    /// These arguments again, each with a space before it, for a command that the user is to run.
    pub(crate) fn to_flags(&self) -> String {
        let Self { ca, cert, key, token_file } = self;
        let files = [("ca", ca), ("cert", cert), ("key", key), ("token-file", token_file)];
        let flag = |(name, file): (&str, &Option<PathBuf>)| {
            Some(format!(" --{name} {}", shell_word(&file.as_ref()?.to_string_lossy())))
        };
        files.into_iter().filter_map(flag).collect()
    }
}

/// The flags with which another command reaches the same node, each with a space before it.
pub(crate) fn node_flags(node: &str, tls: &ClientTlsArguments) -> String {
    let flag = (node != DEFAULT_NODE).then(|| format!(" --node {}", shell_word(&hide_user(node))));
    flag.unwrap_or_default() + &tls.to_flags()
}

/// The default of `--node`.
pub(crate) const DEFAULT_NODE: &str = "127.0.0.1:8980";
/// Timeout of a connection attempt.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call: the largest reply is a batch of blobs over a slow line.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout between two messages of a blob's stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest accepted message: a result with all its outputs.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A node and an instance name. Use it only within a tokio runtime.
pub(crate) struct NodeClient {
    /// The address as given, without a password.
    pub(crate) address: String,
    pub(crate) instance: String,
    /// Reads and writes blobs.
    pub(crate) blobs: ReapiClient,
    /// The connection for all other calls.
    pub(crate) connection: GrpcConnection,
}

impl NodeClient {
    /// Prepares the client without connecting.
    ///
    /// # Errors
    /// One line: the address is invalid, or a file can't be read.
    pub(crate) fn open(arguments: &NodeArguments) -> anyhow::Result<Self> {
        let target = node_target(&arguments.node, &arguments.tls)?;
        let settings = ReapiClientSettings {
            instance: arguments.instance.clone(),
            default_instance: String::new(),
            compression: false,
            call_deadline: CALL_TIMEOUT,
            idle_deadline: IDLE_TIMEOUT,
        };
        Ok(Self {
            address: hide_user(&arguments.node),
            instance: arguments.instance.clone(),
            blobs: ReapiClient::new(&target, settings),
            connection: target.open(),
        })
    }

    /// The error of a failed call, in one line.
    pub(crate) fn refusal_error(&self, status: &Status) -> anyhow::Error {
        anyhow!("{}: {}", self.address, status_text(status))
    }
}

/// The tokio runtime of a command.
///
/// # Errors
/// The system refuses it.
pub(crate) fn new_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the runtime")
}

/// The address of a node, with the identity of the caller.
///
/// # Errors
/// One line: the address is invalid, or a file can't be read.
pub(crate) fn node_target(address: &str, tls: &ClientTlsArguments) -> anyhow::Result<GrpcTarget> {
    let url = match address.contains("://") {
        true => address.to_owned(),
        false => format!("grpc://{address}"),
    };
    let headers = tls.token_file.as_deref().map(authorization_header).transpose()?;
    let connect = ConnectSettings {
        url,
        ca: tls.ca.clone(),
        certificate: tls.cert.clone(),
        key: tls.key.clone(),
        headers: headers.into_iter().collect(),
        connect_timeout: CONNECT_TIMEOUT,
    };
    Ok(GrpcTarget::new(&connect)?)
}

/// Awaits a short call. [`CONNECT_TIMEOUT`] covers the connection and the call.
///
/// # Errors
/// One line: the node at `address` does not respond in time.
pub(crate) async fn call_with_timeout<T>(
    address: &str,
    call: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let answer = tokio::time::timeout(CONNECT_TIMEOUT, call).await;
    answer.map_err(|_| anyhow!("{address} did not respond within {CONNECT_TIMEOUT:?}"))
}

/// The header with the bearer token.
fn authorization_header(file: &Path) -> anyhow::Result<(String, String)> {
    let text = read_text_file(file);
    let text = text.with_context(|| format!("can't read {}", file.display()))?;
    let token = text.trim();
    ensure!(
        !token.is_empty() && !token.contains(['\n', '\r']),
        "{} contains no token: expected the single line that `ringforge token` prints on standard \
         error",
        file.display()
    );
    Ok(("authorization".to_owned(), format!("Bearer {token}")))
}

/// A status in one line.
pub(crate) fn status_text(status: &Status) -> String {
    let reason = match (status.code(), status.source()) {
        (_, Some(cause)) => error_chain(cause),
        (Code::Ok, None) => "invalid response".to_owned(),
        (code, None) => format!("{code:?}: {}", status.message()),
    };
    printable(&error_status::shorten_message(reason))
}
