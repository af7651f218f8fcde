//! `ringforge invite`, `members` and `revoke`. They change `auth.tokens`, which a running node
//! reloads.

use crate::{
    output,
    team::{ConfigArgument, rewrite_file},
};
use anyhow::{Context, anyhow, bail, ensure};
use config::{
    NodeSettings,
    grants::{Grant, PermissionsByInstance},
    text::{align_columns, printable},
    text_file::read_text_file,
};
use net::{
    auth::{
        TokenLine, check_token_name,
        invitation::{Invitation, Trust, parse_authority},
        new_token,
    },
    tls::Tls,
};
use pages::ClientAccess;
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::PathBuf,
};

pub(super) const ADMIN_ROLE: &str = "admin";

/// The arguments of `ringforge invite`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  ringforge invite alice\n  ringforge invite jenkins --role ci\n\n\
    Run it on the node's machine. The invitation contains a token, so send it privately."
)]
pub(crate) struct InviteArguments {
    /// Name of the person or system, as logs and pages show it
    #[arg(value_name = "NAME")]
    name: String,
    /// A role of auth.grants; `ringforge init` defines admin, ci, developer and reader
    #[arg(long, value_name = "ROLE", default_value = "developer")]
    role: String,
    /// Address for clients, if they reach the node through a proxy or load balancer
    #[arg(long, value_name = "grpcs://HOST:PORT")]
    url: Option<String>,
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
    after_help = "A running node refuses the tokens within seconds, also on open connections."
)]
pub(crate) struct RevokeArguments {
    /// Name whose tokens are removed
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    config: ConfigArgument,
}

/// The file of `auth.tokens`. Other commands wait while this value exists.
struct TokenFile {
    path: PathBuf,
    /// Each line as written, so that comments stay.
    lines: Vec<(String, Option<TokenLine>)>,
    _lock: File,
}

impl TokenFile {
    fn open(settings: &NodeSettings) -> anyhow::Result<Self> {
        let path = settings.auth.tokens.as_ref().context(
            "the configuration has no auth.tokens: name it with --config, or create one with \
             `ringforge init`",
        )?;
        let unreadable = || format!("can't read {}", path.display());
        let path = fs::canonicalize(path).with_context(unreadable)?;
        // The file itself is replaced by each change.
        let lock = File::open(path.parent().unwrap_or(&path)).with_context(unreadable)?;
        lock.lock().with_context(unreadable)?;
        let text = read_text_file(&path).with_context(unreadable)?;
        let parse = |(line, number): (&str, u64)| match TokenLine::parse(line) {
            Ok(token) => Ok((line.to_owned(), token)),
            Err(why) => Err(anyhow!("{}, line {number}: {why}", path.display())),
        };
        let lines = text.lines().zip(1..).map(parse).collect::<anyhow::Result<_>>()?;
        Ok(Self { path, lines, _lock: lock })
    }

    fn tokens(&self) -> impl Iterator<Item = &TokenLine> {
        self.lines.iter().filter_map(|(_, token)| token.as_ref())
    }

    fn save(&self, settings: &NodeSettings) -> anyhow::Result<()> {
        let text: String = self.lines.iter().flat_map(|(line, _)| [line, "\n"]).collect();
        rewrite_file(&self.path, &text)?;
        if settings.cluster.listen.is_some() {
            let path = self.path.display();
            output::print_message(&format!("copy {path} to the other nodes, unless they share it"));
        }
        Ok(())
    }
}

pub(crate) fn invite(arguments: &InviteArguments) -> anyhow::Result<()> {
    let InviteArguments { name, role, url, config } = arguments;
    check_token_name(name)?;
    let settings = config.load()?;
    let mut file = TokenFile::open(&settings)?;
    check_role(role, &settings.auth.grants)?;
    ensure!(
        file.tokens().all(|token| token.name != *name),
        "{name} already has a token: run `ringforge revoke {name}` first, or choose another name"
    );
    let invitation = new_invitation(&settings, url.as_deref(), new_token()?)?;
    let line = TokenLine::new(name, Some(role), &invitation.token);
    file.lines.push((line.to_string(), None));
    file.save(&settings)?;
    let printed = output::print_text(&format!("{invitation}\n"));
    printed.with_context(|| format!("the invitation is lost, so run `ringforge revoke {name}`"))?;
    output::print_message(&format!(
        "send this privately to {name} ({}), who runs `ringforge login INVITATION`",
        permissions(&line, &settings)
    ));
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

/// In any instance, by the role and by grants for the name.
fn permissions(token: &TokenLine, settings: &NodeSettings) -> String {
    let granted = PermissionsByInstance::from_grants(&token.identity(), &settings.auth.grants);
    granted.in_any_instance().to_string()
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
    let file = TokenFile::open(&settings)?;
    let row = |token: &TokenLine| {
        [token.name.clone(), token.role.clone().unwrap_or_default(), permissions(token, &settings)]
    };
    let rows: Vec<_> = file.tokens().map(row).collect();
    // The reader of the output may be slow.
    drop(file);
    if arguments.json {
        let member =
            |row: &[String; 3]| json!({"name": row[0], "role": row[1], "permissions": row[2]});
        let members: Vec<_> = rows.iter().map(member).collect();
        return output::print_text(&format!("{:#}\n", json!({"members": members})));
    }
    let titles = ["NAME", "ROLE", "PERMISSIONS"].map(str::to_owned);
    output::print_text(&align_columns(&[vec![titles], rows].concat()))
}

pub(crate) fn revoke(RevokeArguments { name, config }: &RevokeArguments) -> anyhow::Result<()> {
    let settings = config.load()?;
    let mut file = TokenFile::open(&settings)?;
    let has_name = |name: &str| file.tokens().any(|token| token.name == name);
    // Logs and pages show the name with its kind.
    let name = name.strip_prefix("token:").filter(|_| !has_name(name)).unwrap_or(name);
    ensure!(
        has_name(name),
        "{} has no token: `ringforge members` lists the names",
        printable(name)
    );
    file.lines.retain(|(_, token)| token.as_ref().is_none_or(|token| token.name != name));
    file.save(&settings)?;
    output::print_text(&format!("revoked {name}\n"))
}
