//! The client of all commands that call a running node. Responses go to a terminal and to files, so
//! text from the node is made printable first.

pub(crate) mod bazel_command;
pub mod capabilities;
pub(crate) mod checkout_file;
pub(crate) mod ci_job;
pub(crate) mod credentials;
mod git_head;
pub(crate) mod identity;
pub(crate) mod messages;
pub(crate) mod remedies;
pub(crate) mod saved_login;
pub(crate) mod workspace;

pub use crate::node_client::messages::{FieldBudget, digest_function_parser, parse_digest};

use crate::node_client::{
    capabilities::Capabilities,
    credentials::{check_scheme, connect_settings, default_node},
    remedies::remedy,
    saved_login::SavedLogin,
};
use anyhow::{Context, anyhow};
use base::text::{hide_user, printable, shell_word};
use clap::ValueHint;
use protocol::{
    connection::{GrpcConnection, GrpcTarget, error_chain},
    error_status,
    reapi_client::{ReapiClient, ReapiClientSettings},
};
use std::{error::Error as _, path::PathBuf, time::Duration};
use tonic::{Code, Status};

/// The flag `--node`.
#[derive(Clone, Debug, clap::Args, derive_more::Deref, derive_more::From)]
#[deref(forward)]
pub struct NodeAddress {
    /// Node address: HOST:PORT, or grpcs://HOST:PORT for TLS; put NAME:PASSWORD@ before the host
    /// for password authentication. Alias: --address
    /// [default: $RINGFORGE_NODE, your login, or 127.0.0.1:8980]
    #[arg(
        long,
        alias = "address",
        value_name = "ADDRESS",
        default_value_t = default_node(),
        hide_default_value = true,
        value_hint = ValueHint::Hostname
    )]
    pub(crate) node: String,
}

/// The node to call, and the instance name.
#[derive(Debug, clap::Args)]
pub struct NodeArguments {
    #[command(flatten)]
    pub node: NodeAddress,
    /// Instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(crate) instance: String,
    #[command(flatten)]
    pub tls: ClientTlsArguments,
}

impl NodeArguments {
    /// `--instance`, or that of the login, whose node serves no empty one.
    pub fn instance_name(&self) -> String {
        let login = SavedLogin::stored_for(&self.node).ok().flatten();
        let login = login.filter(|_| self.instance.is_empty());
        login.map_or_else(|| self.instance.clone(), |login| login.instance)
    }
}

/// Certificates and tokens for a call to a node.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClientTlsArguments {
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
    let flag =
        (node != default_node()).then(|| format!(" --node {}", shell_word(&hide_user(node))));
    flag.unwrap_or_default() + &tls.to_flags()
}

/// Timeout of a connection attempt.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call: the largest reply is a batch of blobs over a slow line.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout between two messages of a blob's stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest accepted message: a result with all its outputs.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A node and an instance name. Use it only within a tokio runtime.
pub struct NodeClient {
    /// The address as given, without a password.
    pub address: String,
    pub instance: String,
    /// Reads and writes blobs.
    pub blobs: ReapiClient,
    /// The connection for all other calls.
    pub connection: GrpcConnection,
}

impl NodeClient {
    /// Prepares the client without connecting.
    ///
    /// # Errors
    /// One line: the address is invalid, or a file can't be read.
    pub fn open(arguments: &NodeArguments) -> anyhow::Result<Self> {
        Self::in_instance(arguments, arguments.instance_name())
    }

    /// As [`Self::open`], with another instance than that of the arguments.
    pub fn in_instance(arguments: &NodeArguments, instance: String) -> anyhow::Result<Self> {
        let target = node_target(&arguments.node, &arguments.tls)?;
        Ok(Self::of_target(&target, &arguments.node, instance))
    }

    pub(crate) fn of_target(target: &GrpcTarget, address: &str, instance: String) -> Self {
        let settings = ReapiClientSettings {
            instance: instance.clone(),
            default_instance: String::new(),
            compression: false,
            call_deadline: CALL_TIMEOUT,
            idle_deadline: IDLE_TIMEOUT,
        };
        Self {
            address: hide_user(address),
            instance,
            blobs: ReapiClient::new(target, settings),
            connection: target.open(),
        }
    }

    /// The error of a failed call, in one line.
    pub fn refusal_error(&self, status: &Status) -> anyhow::Error {
        anyhow!("{}: {}", self.address, failure_text(&self.address, status))
    }

    /// Explains a failed transfer of blobs, whose error tells too little, by another call.
    pub async fn explain_failure(&self, error: anyhow::Error) -> anyhow::Error {
        let call = Capabilities::fetch(&self.connection, &self.instance);
        match call_with_timeout(&self.address, call).await {
            Ok(Err(status)) if let Some(remedy) = remedy(&self.address, &status) => {
                anyhow!("{error:#}; {remedy}")
            }
            _ => error,
        }
    }
}

/// The tokio runtime of a command.
///
/// # Errors
/// The system refuses it.
pub fn new_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the runtime")
}

pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    new_runtime()?.block_on(work)
}

/// Makes the calls of a command to the node at `address`, within `timeout`.
///
/// # Errors
/// One line: the address is invalid, or the node can't be reached, is too slow or refuses.
pub fn call_node<T>(
    address: &str,
    tls: &ClientTlsArguments,
    timeout: Duration,
    calls: impl AsyncFnOnce(GrpcConnection) -> Result<T, Status>,
) -> anyhow::Result<T> {
    block_on(async {
        let response = tokio::time::timeout(timeout, calls(node_target(address, tls)?.open()));
        let address = hide_user(address);
        let response = response.await.map_err(|_| anyhow!("{address} does not respond"))?;
        response.map_err(|status| anyhow!("{address}: {}", failure_text(&address, &status)))
    })
}

/// The address of a node, with the identity of the caller.
///
/// # Errors
/// One line: the address is invalid, or a file can't be read.
pub fn node_target(address: &str, tls: &ClientTlsArguments) -> anyhow::Result<GrpcTarget> {
    let settings = connect_settings(address, tls)?;
    check_scheme(address, &settings)?;
    Ok(GrpcTarget::new(&settings)?)
}

/// Awaits a short call. [`CONNECT_TIMEOUT`] covers the connection and the call.
///
/// # Errors
/// One line: the node at `address` does not respond in time.
pub async fn call_with_timeout<T>(
    address: &str,
    call: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let answer = tokio::time::timeout(CONNECT_TIMEOUT, call).await;
    answer.map_err(|_| {
        anyhow!(
            "{address} did not respond within {CONNECT_TIMEOUT:?}; check the address and firewalls"
        )
    })
}

/// A failed call to the node at `address` in one line, with the remedy if one is known.
pub fn failure_text(address: &str, status: &Status) -> String {
    let remedy = remedy(address, status).map(|remedy| format!("; {remedy}"));
    status_text(status) + &remedy.unwrap_or_default()
}

/// A status in one line.
pub fn status_text(status: &Status) -> String {
    let reason = match (status.code(), status.source()) {
        (_, Some(cause)) => error_chain(cause),
        (Code::Ok, None) => "invalid response".to_owned(),
        (code, None) => format!("{code:?}: {}", status.message()),
    };
    printable(&error_status::shorten_message(reason))
}
