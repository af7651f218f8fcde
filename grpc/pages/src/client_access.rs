//! The lines that pages offer for copying: how Bazel and the commands of this binary reach the
//! node. They name a host of the node's current certificate, and every credential that a client
//! needs.

use base::text::shell_word;
use config::{ClientAuth, NodeSettings};
use net::tls::Tls;
use protocol::pinned_ca::CaCertificate;
use reports::bazel_flags::BazelFlags;
use serde_json::{Value, json};
use std::net::SocketAddr;

const UNKNOWN_EXECUTION_NOTE: &str = "This node knows no executor yet. If its cluster has one, \
    write --remote_executor for --remote_cache. ";

/// How clients reach the node.
#[derive(Clone, Debug)]
pub struct ClientAccess {
    /// The address on which the node listens, or the machine's name if it listens on all.
    host: String,
    port: u16,
    tls: Option<Tls>,
    login: Login,
    /// An instance that the node serves.
    instance: String,
}

/// What a client sends in its `authorization` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Login {
    Nothing,
    Token,
    /// Bazel sends it to this address only, whereas any cache of a project gets a header.
    TokenInUrl,
    Password,
}

impl ClientAccess {
    pub fn new(settings: &NodeSettings, address: SocketAddr, tls: Option<Tls>) -> Self {
        let host = match address.ip().is_unspecified() {
            true => rustix::system::uname().nodename().to_string_lossy().into_owned(),
            false => address.ip().to_string(),
        };
        let auth = &settings.auth;
        let login = if !settings.requires_known_callers() {
            Login::Nothing
        } else if auth.tokens.is_some() || !auth.jwks.is_empty() {
            Login::Token
        } else if auth.htpasswd.is_some() {
            Login::Password
        } else {
            Login::Nothing
        };
        // The empty name sorts first, and needs no flag.
        let instance = settings.server.instances.iter().min().cloned().unwrap_or_default();
        Self { host, port: address.port(), tls, login, instance }
    }

    pub(crate) fn with_token_in_url(&self) -> Self {
        let login = if self.login == Login::Token { Login::TokenInUrl } else { self.login };
        Self { login, ..self.clone() }
    }

    /// `HOST:PORT`.
    pub fn authority(&self) -> String {
        let host = match &self.tls {
            Some(tls) => tls.current_configs().identity.choose_host(&self.host),
            None => self.host.clone(),
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        format!("{host}:{}", self.port)
    }

    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// The address of the pages, if the gRPC port serves them.
    pub fn pages_url(&self) -> String {
        format!("http{}://{}/", if self.tls.is_some() { "s" } else { "" }, self.authority())
    }

    /// The CA that clients need, if the node's chain has it.
    pub fn private_ca(&self) -> Option<CaCertificate> {
        self.tls.as_ref()?.current_configs().ca.clone().filter(|_| self.needs_ca())
    }

    /// All lines for `.bazelrc`, if the gRPC port serves the pages.
    pub fn bazelrc(&self, is_cache_only: Option<bool>) -> String {
        // A first build has to work with any version, and the flag for workers needs Bazel 6.
        let view = self.bazelrc_view(is_cache_only, false);
        let [lines, events] = ["lines", "event_lines"].map(|key| view[key].as_str().unwrap_or(""));
        let note =
            is_cache_only.is_none().then(|| format!("# {}\n", UNKNOWN_EXECUTION_NOTE.trim_end()));
        note.unwrap_or_default()
            + &format!("{lines}\n{events}\nbuild --bes_results_url={}build/\n", self.pages_url())
    }

    fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "grpcs" } else { "grpc" };
        let user = match self.login {
            Login::Password => "NAME:PASSWORD@",
            Login::TokenInUrl => "token:TOKEN@",
            Login::Nothing | Login::Token => "",
        };
        format!("{scheme}://{user}{}", self.authority())
    }

    fn needs_ca(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.current_configs().identity.is_publicly_trusted)
    }

    fn needs_certificate(&self) -> bool {
        let is_required =
            |tls: &Tls| matches!(tls.client_auth, ClientAuth::Require | ClientAuth::Verify);
        self.tls.as_ref().is_some_and(is_required)
    }

    /// `--node` and the flags for TLS and credentials, for a command of this binary.
    pub(crate) fn command_flags(&self, instance: &str) -> String {
        let url = self.url();
        // A shell would take the brackets of an IPv6 address for a pattern.
        let url = if url.contains('[') { shell_word(&url) } else { url };
        let instance_flag = format!(" --instance {}", shell_word(instance));
        let flags = [
            (!instance.is_empty(), instance_flag.as_str()),
            (self.needs_ca(), " --ca ca.pem"),
            (self.needs_certificate(), " --cert client.pem --key client.key"),
            (self.login == Login::Token, " --token-file FILE"),
        ];
        format!("--node {url}{}", needed(&flags))
    }

    /// The command that finds out why a client can't use the node.
    pub(crate) fn doctor_command(&self) -> String {
        format!("ringforge doctor {}", self.command_flags(&self.instance))
    }

    /// The lines for `.bazelrc`, and what to replace in them.
    pub(crate) fn bazelrc_view(
        &self,
        is_cache_only: Option<bool>,
        has_persistent_workers: bool,
    ) -> Value {
        let file = |is_needed: bool, name: &str| is_needed.then(|| name.to_owned());
        let flags = BazelFlags {
            url: self.url(),
            executes: is_cache_only == Some(false),
            instance: (!self.instance.is_empty()).then(|| shell_word(&self.instance)),
            tls_files: [
                file(self.needs_ca(), "ca.pem"),
                file(self.needs_certificate(), "client.pem"),
                file(self.needs_certificate(), "client.key"),
            ],
            token: (self.login == Login::Token).then(|| "TOKEN".to_owned()),
            has_persistent_workers,
            ..BazelFlags::default()
        };
        let notes = [
            (is_cache_only.is_none(), UNKNOWN_EXECUTION_NOTE),
            (self.needs_ca(), "ca.pem is the CA certificate that signed this node's certificate. "),
            (
                self.needs_certificate(),
                "client.pem and client.key are your client certificate and key. ",
            ),
            (
                self.needs_ca() || self.needs_certificate(),
                "Put the files in the workspace root, or use absolute paths. ",
            ),
            (
                matches!(self.login, Login::Token | Login::TokenInUrl),
                "Replace TOKEN with your token.",
            ),
            (self.login == Login::Password, "Replace NAME and PASSWORD with yours."),
        ];
        let lines = |flags: Vec<String>| format!("build {}", flags.join("\nbuild "));
        json!({
            "event_lines": lines(flags.events()),
            "lines": lines([flags.remote(), flags.speed()].concat()),
            "notes": needed(&notes).trim_end(),
        })
    }
}

/// Joins the texts whose condition holds.
fn needed(texts: &[(bool, &str)]) -> String {
    texts.iter().filter(|(is_needed, _)| *is_needed).map(|(_, text)| *text).collect()
}
