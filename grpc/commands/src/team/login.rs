//! `ringforge login` and `logout`.
//!
//! 1. Find the node's CA by the invitation's fingerprint. Until then nothing is sent.
//! 2. Call the node with the token, to learn what the caller may do.
//! 3. Store the login and the Bazel settings, and import those into a `.bazelrc`.
//!
//! A login that fails leaves the previous one in place.

use crate::{
    node_client::{
        self, call_with_timeout,
        capabilities::{may_execute, may_store_results},
        credentials::variable,
        failure_text,
        identity::{Identity, pages_url},
        remedies::known_remedy,
        saved_login::{BAZELRC_FILE, LOGIN_FILE, SavedLogin, login_directory},
        status_text,
    },
    output,
    team::{create_private_directory, rewrite_file},
};
use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueHint;
use config::text::{printable, shell_word};
use net::{
    auth::invitation::{Invitation, Trust},
    tls::pinned_ca::{CaCertificate, OTHER_CA_TEXT},
    transport::client::{GrpcTarget, error_chain},
};
use pages::BazelFlags;
use proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};
use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, ErrorKind, IsTerminal, Read, Write},
    path::{self, Path, PathBuf},
    time::{Duration, Instant},
};
use tonic::Code;

/// A node needs up to two seconds to load a new token.
const NEW_TOKEN_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A node that is further away is probably behind a line that is slower than zstd.
const COMPRESSED_ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
const ROUND_TRIP_SAMPLES: usize = 3;
const INVITATION_BYTES_MAX: u64 = 4096;
/// The files with fetched CAs begin with this. Each CA has its own.
const CA_FILE_PREFIX: &str = "ca-";

/// The arguments of `ringforge login`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Stores the login in ~/.config/ringforge, and replaces an earlier one. Bazel \
    7 or later gets the token from this binary, so no .bazelrc contains it."
)]
pub(crate) struct LoginArguments {
    /// What `ringforge invite` has printed; omit it to read it from standard input
    #[arg(value_name = "INVITATION")]
    invitation: Option<String>,
    /// File that imports the Bazel settings [default: ~/.bazelrc, for all your workspaces]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    bazelrc: Option<PathBuf>,
    /// CA certificate that verifies the node (PEM), instead of public CAs
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,
    /// Client certificate, if the node requires one (PEM)
    #[arg(long, value_name = "FILE", requires = "key", value_hint = ValueHint::FilePath)]
    cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "cert", value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,
}

/// What the node offers this caller.
struct Offer {
    executes: bool,
    stores_results: bool,
    /// `None` if the caller may not list builds.
    identity: Option<Identity>,
    round_trip: Duration,
}

pub(crate) fn log_in(arguments: &LoginArguments) -> anyhow::Result<()> {
    let invitation = read_invitation(arguments)?;
    let directory = login_directory()?;
    create_private_directory(&directory)?;
    let absolute = |file: &Option<PathBuf>| file.as_ref().map(path::absolute).transpose();
    let runtime = node_client::new_runtime()?;
    let ca = match (invitation.trust, &arguments.ca) {
        (Trust::PinnedCa(fingerprint), None) => {
            let ca = runtime.block_on(fetch_ca(&invitation, fingerprint))?;
            let name = format!("{CA_FILE_PREFIX}{}.pem", base::digest::hex(&fingerprint));
            rewrite_file(&directory.join(&name), &ca.pem())?;
            Some(directory.join(name))
        }
        _ => absolute(&arguments.ca)?,
    };
    let login = SavedLogin {
        node: invitation.url(),
        instance: invitation.instance,
        token: invitation.token,
        ca,
        cert: absolute(&arguments.cert)?,
        key: absolute(&arguments.key)?,
    };
    let offer = runtime.block_on(fetch_offer(&login))?;

    let settings = directory.join(BAZELRC_FILE);
    let bazelrc = arguments.bazelrc.clone().or_else(|| Some(env::home_dir()?.join(".bazelrc")));
    let bazelrc = bazelrc.context("there is no home directory: pass --bazelrc FILE")?;
    let settings_text = bazel_settings(&login, &offer)?;
    rewrite_file(&directory.join(LOGIN_FILE), &serde_json::to_string_pretty(&login)?)?;
    rewrite_file(&settings, &settings_text)?;
    let import = format!("try-import {}", bazel_word(&settings.to_string_lossy()));
    add_line(&bazelrc, &import).with_context(|| {
        format!("logged in, but can't add the line `{import}` to {}", bazelrc.display())
    })?;
    let caller = offer.identity.as_ref().and_then(|identity| identity.caller.as_deref());
    let caller = caller.map(|name| format!(" as {}", printable(name))).unwrap_or_default();
    let mut text = format!("Logged in to {}{caller}.\n", login.node);
    text += &format!("Bazel uses it through {}.\n", bazelrc.display());
    if offer.has_pages() {
        text += &format!("Your builds are at {}builds; ", pages_url(&login.node));
        text += "log in there with the same invitation.\n";
    }
    output::print_text(&text)
}

/// The line in `.bazelrc` stays, and imports nothing.
pub(crate) fn log_out() -> anyhow::Result<()> {
    let directory = login_directory()?;
    let had_login = directory.join(LOGIN_FILE).exists();
    for file in fs::read_dir(&directory).into_iter().flatten() {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        let is_ca = name.starts_with(CA_FILE_PREFIX) && name.len() == CA_FILE_PREFIX.len() + 68;
        if is_ca || [LOGIN_FILE, BAZELRC_FILE].contains(&&*name) {
            let path = file.path();
            fs::remove_file(&path).with_context(|| format!("can't remove {}", path.display()))?;
        }
    }
    output::print_text(match had_login {
        true => {
            "Logged out. The invitation stays valid until it is revoked, and a running Bazel \
            server keeps its token until `bazel shutdown`.\n"
        }
        false => "You are not logged in.\n",
    })
}

fn read_invitation(arguments: &LoginArguments) -> anyhow::Result<Invitation> {
    let mut text = arguments.invitation.clone().unwrap_or_default();
    if arguments.invitation.is_none() {
        let mut input = io::stdin().lock().take(INVITATION_BYTES_MAX);
        if io::stdin().is_terminal() {
            output::print_message("paste the invitation, and press Enter");
            input.read_line(&mut text)
        } else {
            input.read_to_string(&mut text)
        }
        .context("reading the invitation")?;
    }
    text.parse().map_err(|why: &str| anyhow!("{why}"))
}

async fn fetch_ca(invitation: &Invitation, fingerprint: [u8; 32]) -> anyhow::Result<CaCertificate> {
    let url = invitation.url();
    let ca = call_with_timeout(&url, CaCertificate::fetch(&invitation.authority, fingerprint));
    ca.await?.map_err(|error| match printable(&error_chain(&error)) {
        text if text.contains(OTHER_CA_TEXT) => anyhow!(
            "{url}: {OTHER_CA_TEXT}, so the token was not sent; another server may have answered: \
             ask for a new invitation"
        ),
        text => {
            let remedy = known_remedy(&text).unwrap_or("check that this machine can reach it");
            anyhow!("{url}: {text}; {remedy}")
        }
    })
}

async fn fetch_offer(login: &SavedLogin) -> anyhow::Result<Offer> {
    let url = &login.node;
    let connection = GrpcTarget::new(&login.connect_settings())?.open();
    let mut client = CapabilitiesClient::new(connection.clone());
    let started = Instant::now();
    let capabilities = loop {
        let request = GetCapabilitiesRequest { instance_name: login.instance.clone() };
        match call_with_timeout(url, client.get_capabilities(request)).await? {
            Ok(capabilities) => break capabilities.into_inner(),
            Err(status) if status.code() != Code::Unauthenticated => {
                bail!("{url}: {}", failure_text(url, &status))
            }
            Err(status) => ensure!(
                started.elapsed() < NEW_TOKEN_WAIT,
                "{url}: {}; the invitation was revoked, or has not reached this node",
                status_text(&status)
            ),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    let identity = match call_with_timeout(url, Identity::fetch(&connection)).await? {
        Ok(identity) => Some(identity),
        Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => {
            None
        }
        Err(status) => bail!("{url}: {}", failure_text(url, &status)),
    };
    let mut round_trip = Duration::MAX;
    for _ in 0..ROUND_TRIP_SAMPLES {
        let request = GetCapabilitiesRequest { instance_name: login.instance.clone() };
        let sent = Instant::now();
        drop(call_with_timeout(url, client.get_capabilities(request)).await?);
        round_trip = round_trip.min(sent.elapsed());
    }
    Ok(Offer {
        round_trip,
        executes: may_execute(&capabilities),
        stores_results: may_store_results(&capabilities),
        identity,
    })
}

impl Offer {
    fn has_pages(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.has_pages)
    }
}

fn bazel_settings(login: &SavedLogin, offer: &Offer) -> anyhow::Result<String> {
    // Bazel can't limit a helper to an IPv6 address. The helper checks the address itself.
    let host = login.authority().rsplit_once(':').map(|(host, _)| host);
    let scope = host.filter(|host| !host.contains([':', '_'])).map(|host| format!("{host}="));
    let files = [&login.ca, &login.cert, &login.key];
    // The role `ci` may store results, and CI has no terminal.
    let is_person =
        variable("CI").is_none() && (io::stdout().is_terminal() || !offer.stores_results);
    let flags = BazelFlags {
        url: login.node.clone(),
        executes: offer.executes,
        instance: Some(login.instance.clone()).filter(|name| !name.is_empty()),
        is_read_only: !offer.stores_results,
        tls_files: files.map(|file| Some(file.as_ref()?.display().to_string())),
        token: None,
        credential_helper: Some(format!("{}{}", scope.unwrap_or_default(), own_path()?.display())),
        pages_url: offer.has_pages().then(|| pages_url(&login.node)),
        compresses: offer.round_trip >= COMPRESSED_ROUND_TRIP_MIN,
        sends_events_later: is_person && offer.identity.is_some(),
    };
    let events = if offer.identity.is_some() { flags.events() } else { Vec::new() };
    let mut text = "# Each `ringforge login` replaces this file.\n".to_owned();
    // A project's `build` lines override `common` ones, although Bazel reads this file later.
    for (command, flags) in
        [("common", flags.speed()), ("build", [flags.remote(), events].concat())]
    {
        text.extend(flags.iter().map(|flag| format!("{command} {}\n", bazel_word(flag))));
    }
    Ok(text)
}

/// This binary, preferably by its path in `PATH`: a symlink there outlasts an upgrade.
fn own_path() -> anyhow::Result<PathBuf> {
    let own = env::current_exe().context("can't find the path of this binary")?;
    let directories = variable("PATH").unwrap_or_default();
    let mut candidates =
        env::split_paths(&directories).map(|directory| directory.join("ringforge"));
    let is_own =
        |path: &PathBuf| path.is_absolute() && path.canonicalize().is_ok_and(|real| real == own);
    Ok(candidates.find(is_own).unwrap_or(own))
}

/// Quotes a word of a `.bazelrc` if needed. There, a backslash is an escape within quotes too.
fn bazel_word(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_=:/.[]".contains(letter);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        shell_word(&word.replace('\\', r"\\"))
    }
}

/// Appends a line, unless the file has it.
fn add_line(file: &Path, line: &str) -> io::Result<()> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read?).into_owned(),
    };
    if text.lines().any(|other| other.trim() == line) {
        return Ok(());
    }
    // The last line may lack its end, or continue on the next.
    let separator = if text.is_empty() { "" } else { "\n" };
    writeln!(File::options().create(true).append(true).open(file)?, "{separator}{line}")
}
