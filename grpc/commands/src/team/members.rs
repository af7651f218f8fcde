//! `ringforge invite`, `members` and `revoke`. They change files that a running node reloads.

use crate::team::{
    ConfigArgument,
    machines::{self, MachineOptions},
    token_files::{
        TokenFile, check_may_change, effective_grants, publish_change, share_with_cluster,
        valid_tokens,
    },
};
use anyhow::{Context, bail, ensure};
use base::text::{align_columns, printable};
use client::output;
use config::{
    NodeSettings,
    grants::{Grant, NamedPermission, PermissionsByInstance},
};
use net::{
    auth::{TokenLine, check_token_name, new_token, shared_file::SharedFile},
    tls::Tls,
};
use pages::ClientAccess;
use protocol::invitation::{Invitation, Trust, parse_authority};
use serde_json::json;
use std::collections::BTreeSet;

pub(super) const ADMIN_ROLE: &str = "admin";

/// The arguments of `ringforge invite`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  ringforge invite alice\n  ringforge invite jenkins --role ci\n  \
    ringforge invite --machine\n\n\
    Run it on the node's machine. The invitation contains a token, so send it privately."
)]
pub(crate) struct InviteArguments {
    /// Name of the person or system, as logs and pages show it
    #[arg(value_name = "NAME", required_unless_present = "machine")]
    name: Option<String>,
    /// A role of auth.grants; `ringforge init` defines admin, ci, developer and reader
    #[arg(long, value_name = "ROLE", default_value = "developer")]
    role: String,
    /// Address for clients, if they reach the node through a proxy or load balancer
    #[arg(long, value_name = "grpcs://HOST:PORT")]
    url: Option<String>,
    #[command(flatten)]
    machine: MachineOptions,
    #[command(flatten)]
    config: ConfigArgument,
}

/// The arguments of `ringforge members`.
#[derive(Debug, clap::Args)]
pub(crate) struct MembersArguments {
    #[command(flatten)]
    config: ConfigArgument,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `ringforge revoke`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A running node refuses the tokens within seconds, also on open connections. \
    In a cluster of `ringforge join`, the exit status is 1 if a storage node was not reached."
)]
pub(crate) struct RevokeArguments {
    /// Name whose tokens are removed
    #[arg(value_name = "NAME")]
    name: String,
    /// Forget the machine NAME instead, and end all invitations for machines
    #[arg(long)]
    machine: bool,
    #[command(flatten)]
    config: ConfigArgument,
}

pub(crate) fn invite(arguments: &InviteArguments) -> anyhow::Result<()> {
    let InviteArguments { name, role, url, machine, config } = arguments;
    let Some(name) = name else { return machines::invite(config, machine) };
    check_token_name(name)?;
    let settings = config.load()?;
    check_may_change(&settings)?;
    let valid = valid_tokens(&settings)?;
    let grants = effective_grants(&settings)?;
    check_role(role, &grants)?;
    let taken = format!(
        "{name} already has a token: run `ringforge revoke {name}` first, or choose another name"
    );
    ensure!(valid.iter().all(|token| token.name != *name), "{taken}");
    let invitation = new_invitation(&settings, url.as_deref(), new_token()?)?;
    let line = TokenLine::new(name, Some(role), &invitation.token);
    if let Some(shared) = SharedFile::find(&settings.auth) {
        shared.update(|state| {
            ensure!(state.tokens().all(|token| token.name != *name), "{taken}");
            state.add_tokens([line.clone()])
        })?;
    } else {
        let mut file = TokenFile::open(&settings)?;
        ensure!(file.tokens().all(|token| token.name != *name), "{taken}");
        file.lines.push((line.to_string(), None));
        file.save()?;
    }
    publish_change(&settings)?.text().iter().for_each(|text| output::print_message(text));
    let printed = output::print_text(&format!("{invitation}\n"));
    printed.with_context(|| format!("the invitation is lost, so run `ringforge revoke {name}`"))?;
    let granted = permissions(&line, &grants);
    let usage = match granted.has_any_named(NamedPermission::Worker) {
        true => "whose workers need the token in it",
        false => "who runs `ringforge login INVITATION`",
    };
    let granted = granted.summary();
    output::print_message(&format!("send this privately to {name} ({granted}), {usage}"));
    Ok(())
}

fn check_role(role: &str, grants: &[Grant]) -> anyhow::Result<()> {
    let roles: BTreeSet<&str> = grants.iter().filter_map(Grant::role).collect();
    let grant =
        format!("add a grant such as \"role:{role} * read+write_cas+execute\" to auth.grants");
    match role {
        ADMIN_ROLE if grants.is_empty() => Ok(()),
        _ if roles.contains(role) && !role.contains(char::is_whitespace) => Ok(()),
        _ if grants.is_empty() => {
            bail!("without auth.grants every token may do everything: use --role admin, or {grant}")
        }
        _ if roles.is_empty() => bail!("no role is defined: {grant}"),
        _ => bail!(
            "there is no role {role}: use one of {}, or {grant}",
            Vec::from_iter(roles).join(", ")
        ),
    }
}

/// By the role and by grants for the name.
fn permissions(token: &TokenLine, grants: &[Grant]) -> PermissionsByInstance {
    PermissionsByInstance::from_grants(&token.identity(), grants)
}

/// `url` is `None` for the node's own address.
pub(super) fn new_invitation(
    settings: &NodeSettings,
    url: Option<&str>,
    token: String,
) -> anyhow::Result<Invitation> {
    let tls = settings.tls.as_ref().map(Tls::open).transpose()?.map(|(tls, _)| tls);
    let access = ClientAccess::new(settings, settings.server.listen, tls.clone());
    let (has_tls, authority) = match url.map(|url| url.trim_end_matches('/').split_once("://")) {
        None => (tls.is_some(), parse_authority(&access.authority())),
        Some(Some(("grpcs", authority))) => (true, parse_authority(authority)),
        Some(Some(("grpc", authority))) => (false, parse_authority(authority)),
        Some(_) => (false, None),
    };
    let authority = authority.context("name the address for clients: --url grpcs://HOST:PORT")?;
    // A proxy with another name has a certificate of its own.
    let host = authority.host().trim_matches(['[', ']']);
    let own = tls.map(|tls| tls.current_configs()).filter(|tls| tls.identity.is_valid_for(host));
    let trust = match own.as_ref().and(access.private_ca()) {
        _ if !has_tls => Trust::Plaintext,
        Some(ca) => Trust::PinnedCa(ca.fingerprint()),
        None => Trust::KnownCa,
    };
    match trust {
        Trust::Plaintext => output::print_message("without TLS, the network can read the token"),
        Trust::KnownCa if !own.is_some_and(|tls| tls.identity.is_publicly_trusted) => {
            output::print_message(&format!(
                "the invitation names no CA, because tls.certificate does not end with one for \
                 {host}: a private CA needs `ringforge login --ca FILE`"
            ));
        }
        _ => {}
    }
    Ok(Invitation { authority, trust, token, instance: access.instance().to_owned() })
}

pub(crate) fn list(arguments: &MembersArguments) -> anyhow::Result<()> {
    let settings = arguments.config.load()?;
    let grants = effective_grants(&settings)?;
    let row = |token: &TokenLine| {
        let granted = permissions(token, &grants).summary();
        [token.name.clone(), token.role.clone().unwrap_or_default(), granted]
    };
    let rows: Vec<_> = valid_tokens(&settings)?.iter().map(row).collect();
    if arguments.json {
        let member =
            |row: &[String; 3]| json!({"name": row[0], "role": row[1], "permissions": row[2]});
        let members: Vec<_> = rows.iter().map(member).collect();
        return output::print_text(&format!("{:#}\n", json!({"members": members})));
    }
    let titles = ["NAME", "ROLE", "PERMISSIONS"].map(str::to_owned);
    output::print_text(&align_columns(&[vec![titles], rows].concat()))
}

pub(crate) fn revoke(arguments: &RevokeArguments) -> anyhow::Result<()> {
    let RevokeArguments { name, machine, config } = arguments;
    let settings = config.load()?;
    check_may_change(&settings)?;
    // This machine may have missed an invitation.
    share_with_cluster(&settings)?;
    match machine {
        true => machines::remove(&settings, name)?,
        false => revoke_tokens(&settings, name)?,
    }
    let unreached = publish_change(&settings)?;
    if let Some(text) = unreached.text() {
        bail!("{text}\n`ringforge decommission NAME` removes one that is gone for good");
    }
    unreached.wait_for_leases();
    Ok(())
}

fn revoke_tokens(settings: &NodeSettings, name: &str) -> anyhow::Result<()> {
    let mut tokens = valid_tokens(settings)?;
    tokens.extend(TokenFile::open(settings)?.tokens().cloned());
    let has_name = |name: &str| tokens.iter().any(|token| token.name == name);
    // Logs and pages show the name with its kind.
    let name = name.strip_prefix("token:").filter(|_| !has_name(name)).unwrap_or(name);
    ensure!(
        has_name(name),
        "{} has no token: `ringforge members` lists the names",
        printable(name)
    );
    let shared = SharedFile::find(&settings.auth);
    if let Some(shared) = &shared {
        shared.update(|state| {
            tokens.iter().filter(|token| token.name == name).for_each(|token| state.revoke(token));
            Ok(())
        })?;
    }
    let mut file = TokenFile::open(settings)?;
    let count = file.lines.len();
    file.lines.retain(|(_, token)| token.as_ref().is_none_or(|token| token.name != name));
    match if file.lines.len() < count { file.save() } else { Ok(()) } {
        // The file may be a Kubernetes Secret.
        Err(error) if shared.is_some() => {
            output::print_message(&format!("{error:#}; its line for {name} has no effect now"));
        }
        saved => saved?,
    }
    output::print_text(&format!("revoked {name}\n"))
}
