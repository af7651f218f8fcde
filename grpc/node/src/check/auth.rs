//! Checks at startup that a node which other machines can reach requires authentication.

use anyhow::bail;
use config::{AuthMode, NodeSettings};
use net::auth::{AuthTasks, Authenticator};
use std::net::SocketAddr;

/// Reads the files of `auth` and checks the rules.
///
/// # Errors
/// A file that can't be used, and why; rules by which nobody may do anything, or everybody
/// everything from another machine.
pub(crate) fn open_identities(
    settings: &NodeSettings,
) -> anyhow::Result<(Authenticator, AuthTasks)> {
    let (authenticator, tasks) =
        Authenticator::open(&settings.auth, settings.requires_verified_certificates())?;
    check_access_rules(settings)?;
    Ok((authenticator, tasks))
}

/// Checks the rules without the files.
///
/// # Errors
/// By these rules nobody may do anything, or everybody everything from another machine.
pub(crate) fn check_access_rules(settings: &NodeSettings) -> anyhow::Result<()> {
    let listeners =
        [("server.listen", Some(settings.server.listen)), ("http.listen", settings.http.listen)];
    refuse_exposed_without_auth(settings, &listeners)?;
    check_somebody_has_access(settings)
}

/// Refuses an address beyond the loopback if `auth` does not say who may use the node.
///
/// # Errors
/// The address, and the settings that help.
pub(crate) fn refuse_exposed_without_auth(
    settings: &NodeSettings,
    listeners: &[(&str, Option<SocketAddr>)],
) -> anyhow::Result<()> {
    if settings.requires_known_callers() || settings.auth.mode != AuthMode::Auto {
        return Ok(());
    }
    for (key, listener) in listeners {
        let Some(address) = listener else { continue };
        if !address.ip().to_canonical().is_loopback() {
            bail!(
                "{key} {address} can be reached from other machines, but no authentication is \
                 configured: set auth.tokens, auth.htpasswd, auth.jwks or tls.client_auth: verify; \
                 or set auth.mode: none to give everyone full access"
            );
        }
    }
    Ok(())
}

/// Refuses new rules that a running node can't switch to.
///
/// # Errors
/// Why not.
pub(crate) fn check_auth_change(current: &NodeSettings, new: &NodeSettings) -> anyhow::Result<()> {
    if current.requires_known_callers() != new.requires_known_callers() {
        bail!("auth.grants: this change turns authentication on or off, which needs a restart");
    }
    check_somebody_has_access(new)
}

/// Refuses rules by which nobody could ever do anything.
fn check_somebody_has_access(settings: &NodeSettings) -> anyhow::Result<()> {
    let auth = &settings.auth;
    let by_file = auth.tokens.is_some() || auth.htpasswd.is_some() || auth.accepts_jwt();
    let by_certificate = settings.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
    let strangers = auth.grants.iter().any(|grant| grant.is_for_anonymous());
    if settings.requires_known_callers() && !by_file && !by_certificate && !strangers {
        bail!(
            "no caller would have any access: set auth.tokens, auth.htpasswd, auth.jwks or \
             tls.client_ca, or grant permissions to anonymous (auth.grants)"
        );
    }
    Ok(())
}
