//! The node and the credentials of a command: from flags, else from variables, else from the login.

use crate::node_client::{
    CONNECT_TIMEOUT, ClientTlsArguments,
    saved_login::{SavedLogin, bearer_header},
};
use anyhow::{Context, ensure};
use base::{
    settings::{CA_VARIABLE, NODE_VARIABLE, TOKEN_VARIABLE},
    text_file::read_text_file,
};
use protocol::{connection::ConnectSettings, invitation::Invitation};
use std::path::{Path, PathBuf};

const LOCAL_NODE: &str = "127.0.0.1:8980";
const INVITATION_ADVICE: &str = "pipe it into `ringforge login` instead";

/// `None` if it is empty too, as CI systems set a secret that a job may not read.
pub(crate) fn variable(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().trim().to_owned())
        .filter(|value| !value.is_empty())
}

/// The default of `--node`. [`connect_settings`] reports a damaged login.
pub(crate) fn default_node() -> String {
    let of_login = || Some(SavedLogin::current().ok()??.node);
    variable(NODE_VARIABLE).or_else(of_login).unwrap_or_else(|| LOCAL_NODE.to_owned())
}

pub(crate) fn connect_settings(
    address: &str,
    flags: &ClientTlsArguments,
) -> anyhow::Result<ConnectSettings> {
    ensure!(
        !Invitation::may_be_in(address),
        "the node's address is an invitation: {INVITATION_ADVICE}"
    );
    let token = own_token(address, flags)?;
    let mut settings = match SavedLogin::stored_for(address)? {
        Some(login) => match login.check_job() {
            Ok(()) => login.connect_settings(),
            Err(error) if token.is_none() => return Err(error),
            // Another job's login still has the node's scheme and CA, but lends no credentials.
            Err(_) => ConnectSettings { certificate: None, key: None, ..login.connect_settings() },
        },
        None => ConnectSettings {
            url: with_scheme(address),
            ca: None,
            certificate: None,
            key: None,
            headers: Vec::new(),
            connect_timeout: CONNECT_TIMEOUT,
        },
    };
    if variables_apply_to(address) {
        let ca = variable(CA_VARIABLE).filter(|_| settings.url.starts_with("grpcs://"));
        settings.ca = ca.map(PathBuf::from).or(settings.ca);
    }
    settings.ca = flags.ca.clone().or(settings.ca);
    if flags.cert.is_some() {
        settings.certificate.clone_from(&flags.cert);
        settings.key.clone_from(&flags.key);
    }
    if let Some(token) = token {
        settings.headers = vec![bearer_header(&token)];
    }
    Ok(settings)
}

/// The token that the command has without a login.
fn own_token(address: &str, flags: &ClientTlsArguments) -> anyhow::Result<Option<String>> {
    if let Some(file) = &flags.token_file {
        return read_token(file).map(Some);
    }
    let applies = variables_apply_to(address) && !address.contains('@');
    let token = variable(TOKEN_VARIABLE).filter(|_| applies);
    ensure!(
        !token.as_deref().is_some_and(Invitation::may_be_in),
        "{TOKEN_VARIABLE} is an invitation: {INVITATION_ADVICE}"
    );
    Ok(token)
}

/// Refuses to send credentials without TLS if the user has named a CA, but not the scheme.
pub(crate) fn check_scheme(address: &str, settings: &ConnectSettings) -> anyhow::Result<()> {
    let has_ca = variable(CA_VARIABLE).is_some() && variables_apply_to(address);
    let lacks_scheme = !address.contains("://") && address != LOCAL_NODE;
    let has_credentials = !settings.headers.is_empty() || address.contains('@');
    ensure!(
        !(has_ca && lacks_scheme && has_credentials && settings.url.starts_with("grpc://")),
        "{CA_VARIABLE} is set, but the credentials would be sent without TLS: begin the node's \
         address with grpcs://, or with grpc:// if it has no TLS"
    );
    Ok(())
}

/// The variables belong together, so another `--node` does not get their token.
fn variables_apply_to(address: &str) -> bool {
    variable(NODE_VARIABLE).is_none_or(|node| with_scheme(&node) == with_scheme(address))
}

pub(crate) fn with_scheme(address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("grpc://{address}") }
}

fn read_token(file: &Path) -> anyhow::Result<String> {
    let text = read_text_file(file).with_context(|| format!("can't read {}", file.display()))?;
    let token = text.trim();
    ensure!(
        !token.is_empty() && !token.contains(['\n', '\r']),
        "{} contains no token: expected the single line that `ringforge token` prints on standard \
         error",
        file.display()
    );
    Ok(token.to_owned())
}
