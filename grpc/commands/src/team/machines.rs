//! `ringforge invite --machine` and `revoke --machine`.
//!
//! The first invitation makes a cluster of a standalone node. Each step can be repeated:
//!
//! 1. Add the machine's own address to its certificate. Its name may move to a load balancer.
//! 2. Move its tokens to the state that nodes share.
//! 3. Add the cluster's settings to its configuration.

use crate::team::{
    ConfigArgument,
    members::new_invitation,
    token_files::{TokenFile, share_with_cluster},
    yaml_text,
};
use anyhow::{Context, ensure};
use backends::joined::Machines;
use base::{clock::unix_millis, text::printable, text_file::read_text_file};
use client::{output, private_files::rewrite_file};
use config::{ClientAuth, NodeSettings, SettingsFlags};
use net::{
    auth::{
        new_machine_token, new_token,
        shared_file::SharedFile,
        shared_state::{Machine, SharedState},
    },
    tls::issuer::{PrivateCa, ca_key_beside, renewal_request},
};
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    os::unix::fs::{MetadataExt, chown},
    path::{self, Path},
    time::{Duration, SystemTime},
};

pub(super) const GOSSIP_PORT: u16 = 7946;
const LIFE_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Debug, clap::Args)]
pub(super) struct MachineOptions {
    /// Invite machines to this node's cluster; each runs `ringforge join`
    #[arg(long, conflicts_with_all = ["name", "role", "url"])]
    machine: bool,
    /// How long machines can join with the invitation
    #[arg(long, value_name = "TIME", default_value = "1h", conflicts_with = "name")]
    expires: humantime::Duration,
    /// For the first invitation: where machines reach this one [default: port 7946 of its address]
    #[arg(long, value_name = "IP:PORT", conflicts_with = "name")]
    gossip: Option<SocketAddr>,
}

pub(super) fn invite(config: &ConfigArgument, options: &MachineOptions) -> anyhow::Result<()> {
    ensure!(*options.expires <= LIFE_MAX, "an invitation lasts at most 365 days");
    let mut settings = config.load()?;
    let tls = settings.tls.as_ref().context("the node has no TLS: run `ringforge init` first")?;
    let by_hand = "add nodes by hand, as docs/reference/cluster.md describes";
    ensure!(
        matches!(tls.client_auth, ClientAuth::None | ClientAuth::Request),
        "a new machine has no client certificate (tls.client_auth): {by_hand}"
    );
    let ca = PrivateCa::open(&tls.certificate, &ca_key_beside(&tls.certificate), SystemTime::now());
    let ca = ca.context("only a node that has ca.key beside its certificate admits machines")?;
    let is_first = settings.cluster.listen.is_none();
    ensure!(is_first || options.gossip.is_none(), "the node has cluster.listen, so omit --gossip");
    if is_first {
        start_cluster(&settings, &ca, options.gossip)?;
        settings = config.load()?;
    }
    let machines = Machines::of(&settings);
    let machines = machines.with_context(|| format!("this cluster shares no tokens: {by_hand}"))?;
    let url = format!("grpcs://{}", machines.own_endpoint);
    let mut invitation = new_invitation(&settings, Some(&url), new_machine_token()?)?;
    invitation.instance.clear();
    let expires = SystemTime::now() + *options.expires;
    machines.file.update(|state| state.add_invitation(&invitation.token, unix_millis(expires)))?;
    share_with_cluster(&settings)?;
    output::print_text(&format!("{invitation}\n"))?;
    if let Some(gossip) = settings.cluster.listen.filter(|_| is_first) {
        output::print_message(&format!(
            "restart this node once, so that it gossips at {gossip} (TCP and UDP)\n\
             its tokens have moved to {}, which all nodes share",
            machines.file.0.display()
        ));
    }
    output::print_message(&format!(
        "run `ringforge join INVITATION` on each machine until {}; keep it private, because a \
         node may do everything",
        humantime::format_rfc3339_seconds(expires)
    ));
    Ok(())
}

fn start_cluster(
    settings: &NodeSettings,
    ca: &PrivateCa,
    gossip: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let files =
        settings.file.as_ref().zip(settings.tls.as_ref()).zip(settings.auth.tokens.as_ref());
    let ((config, tls), tokens) =
        files.context("expected the configuration of `ringforge init`")?;
    let mut request = renewal_request(&tls.certificate, &tls.key)?;
    let listen = settings.server.listen;
    let own = || Some(SocketAddr::new(own_address(listen.ip(), &request.hosts)?, GOSSIP_PORT));
    let gossip = gossip.or_else(own).context("name this machine's address: --gossip IP:PORT")?;
    check_gossip_address(gossip)?;
    let ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified()).unwrap_or(gossip.ip());
    request.hosts.push(ip.to_string());
    // The CA may be unable to certify a public address.
    let chain = ca.issue(&request, SystemTime::now()).ok();
    let host = request.hosts.iter().find(|host| chain.is_none() && !host.starts_with('*'));
    let endpoint = endpoint_text(host.unwrap_or(&ip.to_string()), listen.port());
    let ca_file = path::absolute(tls.certificate.with_file_name("ca.pem"))?;
    let values = [
        ("listen", yaml_text(gossip)),
        ("endpoint", yaml_text(&endpoint)),
        ("ca", yaml_text(ca_file.display())),
        ("secret", yaml_text(new_token()?)),
    ];
    let text = with_cluster_settings(&read_text_file(config)?, &values);
    check_config(config, &text)?;

    chain.iter().try_for_each(|chain| rewrite_file(&tls.certificate, chain))?;
    if !ca_file.exists() {
        rewrite_file(&ca_file, &ca.certificate.pem())?;
    }
    let name = settings.execution.node_id.clone();
    let machine = Machine::new(name, gossip, settings.cluster.has_storage_role());
    let moved: Vec<_> = TokenFile::open(settings)?.tokens().cloned().collect();
    let shared = SharedFile::beside(tokens);
    shared.update(|state| {
        state.add_machine(&endpoint, machine)?;
        state.add_tokens(moved.clone())
    })?;
    // The node may run as another user than this command.
    let owner = tokens.metadata()?;
    chown(&shared.0, Some(owner.uid()), Some(owner.gid()))?;
    fs::set_permissions(&shared.0, owner.permissions())?;
    shared.merge(&SharedState::default(), Some(true))?;
    let mut file = TokenFile::open(settings)?;
    file.lines.retain(|(_, token)| token.as_ref().is_none_or(|token| !moved.contains(token)));
    file.save()?;
    rewrite_file(config, &text)
}

/// Adds settings to the section `cluster` of a YAML file, and keeps its comments.
fn with_cluster_settings(text: &str, values: &[(&str, String)]) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let section = lines.iter().position(|line| line.starts_with("cluster:")).unwrap_or_else(|| {
        lines.push("cluster:".to_owned());
        lines.len() - 1
    });
    let is_setting = |line: &&String| !line.trim().is_empty() && !line.trim().starts_with('#');
    let next = lines[section + 1..].iter().find(is_setting);
    let indent = next.map(|line| line.len() - line.trim_start().len()).filter(|width| *width > 0);
    let indent = " ".repeat(indent.unwrap_or(2));
    let added = values.iter().map(|(key, value)| format!("{indent}{key}: {value}"));
    lines.splice(section + 1..section + 1, added);
    lines.join("\n") + "\n"
}

fn check_config(config: &Path, text: &str) -> anyhow::Result<()> {
    let name = config.display();
    let is_private = config.metadata()?.mode() & 0o004 == 0;
    ensure!(is_private, "{name} gets the cluster's secret: run `chmod o-r` on it first");
    let extension = config.extension().unwrap_or_default();
    let trial = config.with_added_extension("trial").with_added_extension(extension);
    rewrite_file(&trial, text)?;
    let loaded = NodeSettings::load(Some(&trial), SettingsFlags::default(), config::environment());
    fs::remove_file(trial)?;
    let remedy = "it must be YAML in block style, without cluster.listen, endpoint, ca and secret";
    ensure!(loaded.is_ok(), "can't add the cluster's settings to {name}: {remedy}");
    Ok(())
}

/// The address on which the node listens, that of one of its hosts, or that of the default route.
fn own_address(listen: IpAddr, hosts: &[String]) -> Option<IpAddr> {
    if !listen.is_unspecified() {
        return Some(listen);
    }
    let named = hosts.iter().flat_map(|host| (&**host, 0).to_socket_addrs()).flatten();
    let mut served =
        named.filter(|it| !it.ip().is_loopback() && (it.is_ipv4() || listen.is_ipv6()));
    let own = served.find(|address| UdpSocket::bind(address).is_ok()).map(|address| address.ip());
    own.or_else(|| source_address(([192, 0, 2, 1], GOSSIP_PORT).into()).ok())
}

/// The address from which this machine would reach another. Nothing is sent.
pub(super) fn source_address(other: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(other)?;
    Ok(socket.local_addr()?.ip())
}

pub(super) fn check_gossip_address(address: SocketAddr) -> anyhow::Result<()> {
    let is_specific = !address.ip().is_unspecified() && address.port() != 0;
    ensure!(is_specific, "--gossip needs an address and a port that other machines can reach");
    let bound = UdpSocket::bind(address).map(drop);
    bound.with_context(|| format!("can't gossip at {address}, so pass --gossip IP:PORT"))
}

pub(crate) fn endpoint_text(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

pub(super) fn remove(settings: &NodeSettings, name: &str) -> anyhow::Result<()> {
    let machines = Machines::of(settings).context("no machine has joined this node")?;
    let shown = printable(name);
    machines.file.update(|state| {
        let others = state.machines().filter(|(endpoint, _)| **endpoint != machines.own_endpoint);
        let names: Vec<&str> = others.map(|(_, machine)| &*machine.name).collect();
        let has_left = name != settings.execution.node_id && state.last_entry(name).is_some();
        ensure!(
            has_left || names.contains(&name),
            "{shown} is none of the other machines: {}",
            names.join(", ")
        );
        state.remove_machines(|_, machine| machine.name == name);
        // It could join again with one.
        state.end_invitations();
        Ok(())
    })?;
    output::print_text(&format!(
        "forgot {shown}; it can act as a node until you change cluster.secret on the others\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_go_into_an_existing_section() {
        for (text, expected) in [
            ("a: 1 # kept", "a: 1 # kept\ncluster:\n  key: 1\n"),
            ("cluster:\r\n# why\r\n    b: 2\r\n", "cluster:\n    key: 1\n# why\n    b: 2\n"),
            ("cluster:\na: 1\n", "cluster:\n  key: 1\na: 1\n"),
        ] {
            assert_eq!(with_cluster_settings(text, &[("key", "1".to_owned())]), expected);
        }
    }
}
