//! `ringforge join`: writes the configuration of a further node.
//!
//! 1. Find the cluster's CA by the invitation's fingerprint. Until then nothing is sent.
//! 2. Create a private key, and send the invitation's token with the public key.
//! 3. Write the files. The configuration comes last, so an interrupted join can be repeated.

use crate::team::{
    init::default_address,
    machines::{GOSSIP_PORT, check_gossip_address, endpoint_text, source_address},
    new_files::{NewFiles, start_advice},
    yaml_text,
};
use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueHint;
use client::{
    login::invitation::{InvitationArgument, fetch_ca, parse_invitation},
    node_client::{CONNECT_TIMEOUT, block_on, call_with_timeout, status_text},
    output,
    private_files::rewrite_file,
};
use config::{
    NodeSettings, SettingsFlags,
    arguments::{CONFIG_FILE_NAME, LOCAL_CONFIG_DIRECTORY},
};
use net::{
    auth::shared_state::SharedState,
    tls::issuer::{create_key, parse_host},
};
use proto::node::{JoinRequest, JoinResponse, NodeRole, cluster_client::ClusterClient};
use protocol::{
    connection::{ConnectSettings, GrpcTarget},
    invitation::{Invitation, Trust},
};
use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
};

/// The configuration until all else is written. It marks the other files as those of a join.
const UNFINISHED_CONFIG: &str = "joining.yaml";
const FILES: [&str; 6] =
    ["ca.pem", "node.key", "node.pem", "tokens", "tokens.shared", UNFINISHED_CONFIG];

/// Values in YAML, by SECTION.KEY.
type Settings = BTreeMap<String, String>;

/// The arguments of `ringforge join`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: ringforge join INVITATION --role executor --pool gpu\n\
    `ringforge invite --machine` prints the invitation on a storage node.")]
pub(crate) struct JoinArguments {
    #[command(flatten)]
    invitation: InvitationArgument,
    /// Whether the node holds replicas, executes actions, does both, or neither
    #[arg(long, default_value = "both", value_parser = ["both", "storage", "executor", "frontend"])]
    role: String,
    /// Run only the actions that name this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Name of the node [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// DNS name or IP address for the certificate; other nodes use the first [default: the address
    /// from which this machine reaches the cluster]
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    host: Vec<String>,
    /// Address to listen on [default: port 8980 of all addresses]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Address for gossip [default: port 7946 of this machine's address]
    #[arg(long, value_name = "IP:PORT")]
    gossip: Option<SocketAddr>,
    /// Directory for the files
    #[arg(
        long,
        value_name = "DIR",
        default_value = LOCAL_CONFIG_DIRECTORY,
        value_hint = ValueHint::DirPath
    )]
    directory: PathBuf,
}

struct Addresses {
    listen: SocketAddr,
    gossip: SocketAddr,
    endpoint: String,
    hosts: Vec<String>,
}

pub(crate) fn run(arguments: &JoinArguments) -> anyhow::Result<()> {
    let invitation = parse_invitation(&arguments.invitation.read("")?)?;
    let (true, Trust::PinnedCa(fingerprint)) = (invitation.is_for_machine(), invitation.trust)
    else {
        bail!(
            "this is a person's invitation: `ringforge invite --machine` prints one for machines"
        );
    };
    let role = NodeRole::from_str_name(&format!("NODE_ROLE_{}", arguments.role.to_uppercase()));
    let executes = matches!(role, Some(NodeRole::Both | NodeRole::Executor));
    ensure!(executes || arguments.pool.is_none(), "only a node that executes actions has a pool");
    let mut files = open_directory(&arguments.directory)?;
    let restart = "if this is the first invitation, restart the node that has printed it";
    let ca = block_on(fetch_ca(&invitation, fingerprint));
    let ca = ca.map_err(|error| anyhow!("{error:#}; {restart}"))?;
    let addresses = find_addresses(arguments, &invitation)?;
    let mut settings = own_settings(arguments, &addresses, &files.directory);
    let config = files.write(UNFINISHED_CONFIG, &config_text(&settings))?;
    let load = || NodeSettings::load(Some(&config), SettingsFlags::default(), std::iter::empty());
    let (key, certificate) = create_key(addresses.hosts)?;
    let request = JoinRequest {
        token: invitation.token.clone(),
        certificate: Some(certificate),
        node_id: load()?.execution.node_id,
        endpoint: addresses.endpoint,
        gossip_address: addresses.gossip.to_string(),
        role: role.unwrap_or_default().into(),
    };
    if files.is_new_directory {
        files.write(".gitignore", "*\n")?;
    }
    files.write("node.key", &key)?;
    files.write("tokens", "# Tokens for this node alone. The cluster's are in tokens.shared.\n")?;
    let ca = files.write("ca.pem", &ca.pem())?;

    let mut response = block_on(call_join(&invitation, ca, request))?;
    files.write("node.pem", &response.chain)?;
    files.write("tokens.shared", &SharedState::decode(&response.state)?.encode())?;
    settings.extend(response.settings);
    settings.insert("execution.node_id".to_owned(), yaml_text(&response.node_id));
    rewrite_file(&config, &config_text(&settings))?;
    node::check_settings(&load()?)?;
    fs::rename(&config, config.with_file_name(CONFIG_FILE_NAME))?;
    files.is_kept = true;
    output::print_text(&format!("joined as {}\n", response.node_id))?;
    output::print_message(&start_advice(&arguments.directory)?);
    response.local_settings.retain(|key| !settings.contains_key(key));
    if !response.local_settings.is_empty() {
        let keys = response.local_settings.join(", ");
        output::print_message(&format!(
            "these settings of the inviting node were not copied: {keys}"
        ));
    }
    Ok(())
}

/// Removes what an interrupted join has left.
fn open_directory(directory: &Path) -> anyhow::Result<NewFiles> {
    let exists = |name: &&str| directory.join(name).symlink_metadata().is_ok();
    let foreign = FILES.into_iter().filter(|_| !exists(&UNFINISHED_CONFIG));
    if let Some(name) = [CONFIG_FILE_NAME].into_iter().chain(foreign).find(exists) {
        bail!(
            "{} exists, so nothing was changed: move it away, or choose another --directory",
            directory.join(name).display()
        );
    }
    FILES.into_iter().filter(exists).try_for_each(|name| fs::remove_file(directory.join(name)))?;
    NewFiles::in_directory(directory)
}

fn find_addresses(arguments: &JoinArguments, invitation: &Invitation) -> anyhow::Result<Addresses> {
    let given = arguments.listen.into_iter().chain(arguments.gossip).map(|address| address.ip());
    let routed = invitation.authority.as_str().to_socket_addrs()?.flat_map(source_address);
    let ip = given.chain(routed).find(|ip| !ip.is_unspecified());
    let ip = ip.context("name this machine's address: --gossip IP:PORT")?;
    let gossip = arguments.gossip.unwrap_or(SocketAddr::new(ip, GOSSIP_PORT));
    check_gossip_address(gossip)?;
    let listen = arguments.listen.unwrap_or_else(|| default_address(&[ip.to_string()]));
    let hosts =
        if arguments.host.is_empty() { vec![ip.to_string()] } else { arguments.host.clone() };
    Ok(Addresses { listen, gossip, endpoint: endpoint_text(&hosts[0], listen.port()), hosts })
}

fn own_settings(arguments: &JoinArguments, addresses: &Addresses, directory: &Path) -> Settings {
    let file = |name: &str| yaml_text(directory.join(name).display());
    let mut settings = vec![
        ("server.listen", yaml_text(addresses.listen)),
        ("tls.certificate", file("node.pem")),
        ("tls.key", file("node.key")),
        ("auth.tokens", file("tokens")),
        ("cluster.listen", yaml_text(addresses.gossip)),
        ("cluster.endpoint", yaml_text(&addresses.endpoint)),
        ("cluster.ca", file("ca.pem")),
        ("cluster.role", arguments.role.clone()),
    ];
    settings.extend(arguments.name.as_ref().map(|name| ("execution.node_id", yaml_text(name))));
    if let Some(pool) = &arguments.pool {
        settings.push(("execution.platform", format!("[{}]", yaml_text(format!("pool={pool}")))));
        settings.push(("execution.pool_only", "true".to_owned()));
    }
    settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn config_text(settings: &Settings) -> String {
    let mut text = "# `ringforge config reference` describes every setting.\n".to_owned();
    let mut current = "";
    for (name, value) in settings {
        let (section, key) = name.split_once('.').unwrap_or_default();
        if std::mem::replace(&mut current, section) != section {
            text += &format!("{section}:\n");
        }
        text += &format!("  {key}: {value}\n");
    }
    text
}

async fn call_join(
    invitation: &Invitation,
    ca: PathBuf,
    request: JoinRequest,
) -> anyhow::Result<JoinResponse> {
    let url = invitation.url();
    let target = GrpcTarget::new(&ConnectSettings {
        url: url.clone(),
        ca: Some(ca),
        certificate: None,
        key: None,
        headers: Vec::new(),
        connect_timeout: CONNECT_TIMEOUT,
    });
    let response =
        call_with_timeout(&url, ClusterClient::new(target?.open()).join(request)).await?;
    Ok(response.map_err(|status| anyhow!("{url}: {}", status_text(&status)))?.into_inner())
}
