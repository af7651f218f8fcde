//! `ringforge init`: writes the configuration of a node with TLS, roles and an administrator.

use crate::team::{
    machines::endpoint_text,
    members::{ADMIN_ROLE, new_invitation},
    new_files::{NewFiles, start_advice},
    yaml_text,
};
use anyhow::{Context, ensure};
use clap::ValueHint;
use client::output;
use config::{
    NodeSettings, SettingsFlags,
    arguments::{CONFIG_FILE_NAME, LOCAL_CONFIG_DIRECTORY},
};
use net::{
    auth::{TokenLine, new_token},
    tls::{
        Tls,
        issuer::{CA_KEY_FILE, create_certificates, parse_host},
    },
};
use protocol::invitation::Invitation;
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{self, Path, PathBuf},
    time::SystemTime,
};

const DEFAULT_PORT: u16 = 8980;

/// The arguments of `ringforge init`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: ringforge init --host cache.example\n\
    Prints the administrator's invitation on standard output. Overwrites no file.")]
pub(crate) struct InitArguments {
    /// DNS name, wildcard or IP address by which clients reach the node; repeat it for each
    #[arg(long, value_name = "NAME", required = true, value_parser = parse_host)]
    host: Vec<String>,
    /// Further domain or public network in which the new CA may certify machines that join later
    #[arg(long, value_name = "DOMAIN|CIDR", conflicts_with = "certificate")]
    permit: Vec<String>,
    /// Directory for the files
    #[arg(
        long,
        value_name = "DIR",
        default_value = LOCAL_CONFIG_DIRECTORY,
        value_hint = ValueHint::DirPath
    )]
    directory: PathBuf,
    /// Address to listen on [default: port 8980 of all addresses]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Your own certificate with its chain (PEM), instead of one from a new CA
    #[arg(long, value_name = "FILE", requires = "key", value_hint = ValueHint::FilePath)]
    certificate: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "certificate", value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,
}

pub(crate) fn run(arguments: &InitArguments) -> anyhow::Result<()> {
    ensure!(
        arguments.listen.is_none_or(|address| address.port() != 0),
        "--listen needs a fixed port, because invitations contain it"
    );
    let mut files = NewFiles::in_directory(&arguments.directory)?;
    let invitation = write_files(arguments, &mut files)?;
    output::print_text(&format!("{invitation}\n"))?;
    files.is_kept = true;
    for host in arguments.host.iter().filter(|host| host.contains('_')) {
        output::print_message(&format!("Bazel refuses a host name with an underscore: {host}"));
    }
    output::print_message(&format!(
        "{}\n\
         the invitation above is the administrator's, and is not shown again: use it with \
         `ringforge login`",
        start_advice(&arguments.directory)?
    ));
    Ok(())
}

fn write_files(arguments: &InitArguments, files: &mut NewFiles) -> anyhow::Result<Invitation> {
    let hosts = &arguments.host;
    let (certificate, key) = match (&arguments.certificate, &arguments.key) {
        (Some(certificate), Some(key)) => (path::absolute(certificate)?, path::absolute(key)?),
        _ => (files.directory.join("node.pem"), files.directory.join("node.key")),
    };
    let listen = arguments.listen.unwrap_or_else(|| default_address(hosts));
    let tokens = files.directory.join("tokens");
    let config =
        files.write(CONFIG_FILE_NAME, &config_text(listen, &certificate, &key, &tokens))?;
    if files.is_new_directory {
        files.write(".gitignore", "*\n")?;
    }
    if arguments.certificate.is_none() {
        let made = create_certificates(hosts, &arguments.permit, SystemTime::now())?;
        files.write("ca.pem", &made.ca)?;
        files.write(CA_KEY_FILE, &made.ca_key)?;
        files.write("node.pem", &made.chain)?;
        files.write("node.key", &made.key)?;
    }
    let token = new_token()?;
    files.write("tokens", &format!("{}\n", TokenLine::new("admin", Some(ADMIN_ROLE), &token)))?;

    let settings = NodeSettings::load(Some(&config), SettingsFlags::default(), std::iter::empty())?;
    let (tls, _) = Tls::open(settings.tls.as_ref().context("the configuration has no TLS")?)?;
    for host in hosts {
        let is_valid = tls.current_configs().identity.is_valid_for(host);
        ensure!(is_valid, "{} is not valid for {host}", certificate.display());
    }
    let host = hosts.iter().find(|host| !host.starts_with('*'));
    let host = host.context("one --host must be no wildcard, because invitations contain it")?;
    let url = format!("grpcs://{}", endpoint_text(host, listen.port()));
    new_invitation(&settings, Some(&url), token)
}

pub(super) fn default_address(hosts: &[String]) -> SocketAddr {
    let has_ipv6 = hosts.iter().any(|host| host.contains(':'));
    let all: IpAddr =
        if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(all, DEFAULT_PORT)
}

fn config_text(listen: SocketAddr, certificate: &Path, key: &Path, tokens: &Path) -> String {
    let [certificate, key, tokens] =
        [certificate, key, tokens].map(|path| yaml_text(path.display()));
    format!(
        r#"# `ringforge config reference` describes every setting.
server:
  listen: "{listen}"
  pages: true
tls:
  certificate: {certificate}
  key: {key}
auth:
  # `ringforge invite` and `ringforge revoke` change this file.
  tokens: {tokens}
  # The roles of invitations. Only callers with `write` can put their own results into the cache.
  grants:
    - "role:admin * all"
    - "role:ci * read+write+execute"
    - "role:developer * read+write_cas+execute"
    - "role:reader * read"
"#
    )
}
