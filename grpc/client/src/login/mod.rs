//! `ringforge login`.
//!
//! 1. Find the node's CA by the invitation's fingerprint. Until then nothing is sent.
//! 2. Call the node with the token, to learn what the caller may do.
//! 3. Store the login and its Bazel settings, and make Bazel import those (`scope.rs`).
//! 4. Name the project's flags that it overrides, and those that override it.
//!
//! A login that fails leaves the previous one in place, unless that may be another CI job's.

pub mod bazel_check;
mod connection_flags;
pub mod credential_helper;
pub(crate) mod cross_build;
pub mod invitation;
pub mod logout;
pub mod netrc;
mod other_tools;
mod project_flags;
mod rc_files;
pub mod scope;

use crate::{
    login::{
        bazel_check::find_bazel_problems,
        connection_flags::{CONFIG_LINES, PLAIN_LINES, connection_lines},
        cross_build::{ExecutorCpu, executor_line},
        invitation::{InvitationArgument, fetch_ca, parse_invitation},
        project_flags::ProjectFlags,
        scope::Scope,
    },
    node_client::{
        self, NodeClient, call_with_timeout,
        capabilities::{Capabilities, UNSETTLED_TEXT},
        checkout_file::lock_logins,
        ci_job::{checkout_of_job, is_ci},
        credentials::variable,
        failure_text,
        identity::{Identity, pages_url},
        saved_login::{CA_FILE_PREFIXES, SavedLogin, login_directory, short_hash},
        status_text,
        workspace::{bazel_path, bazel_word, find_workspace},
    },
    output,
    private_files::{create_private_directory, rewrite_file},
    system::System,
};
use anyhow::{Context, bail, ensure};
use base::text::printable;
use clap::ValueHint;
use protocol::{connection::GrpcTarget, invitation::Trust};
use reports::bazel_flags::BazelFlags;
use std::{
    env,
    io::{self, IsTerminal},
    path::{self, PathBuf},
    time::{Duration, Instant},
};
use tonic::Code;

/// A node needs up to two seconds to load a new token.
const NEW_TOKEN_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A node that is further away is probably behind a line that is slower than zstd.
const COMPRESSED_ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
const ROUND_TRIP_SAMPLES: usize = 3;
/// For Bazel's `--config`.
const OFFLINE_CONFIG: &str = "ringforge-offline";
const RELEASE_CONFIG: &str = "ringforge-release";

/// The arguments of `ringforge login`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "In a Bazel workspace, it sets up only that workspace. In another checkout, run \
    it with the node's HOST:PORT, or with nothing, in place of the invitation. Outside a \
    workspace, it sets up every project. In a CI job, and for the role ci, the login belongs to \
    that checkout alone.\n\
    Stores one login for each node in ~/.config/ringforge (Windows: %LOCALAPPDATA%\\ringforge). \
    Bazel 7 or later gets the token from this binary, so no .bazelrc contains it."
)]
pub struct LoginArguments {
    #[command(flatten)]
    invitation: InvitationArgument,
    /// Use the node for every project
    #[arg(long, conflicts_with_all = ["bazelrc", "this_project"])]
    all_projects: bool,
    /// Use the node for this workspace, and no longer for every project
    #[arg(long, conflicts_with = "bazelrc")]
    this_project: bool,
    /// Import the Bazel settings into this file instead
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
    /// Set Bazel up as on this system; for tests
    #[arg(long, hide = true, value_enum, default_value_t = System::CURRENT)]
    system: System,
}

/// What the node offers this caller.
struct Offer {
    executes: bool,
    stores_results: bool,
    /// `None` if the caller may not list builds.
    identity: Option<Identity>,
    round_trip: Duration,
    /// Whether the executors have another system than this machine.
    has_foreign_executors: bool,
    /// Set for those, if one has taken an action.
    executor_cpu: Option<ExecutorCpu>,
}

pub(crate) fn log_in(arguments: &LoginArguments) -> anyhow::Result<()> {
    let usual = SavedLogin::current().ok().flatten().or_else(SavedLogin::only);
    let usual = usual.filter(|login| login.check_job().is_ok());
    let choice = usual.as_ref().map(|login| format!("; without one, {} is used", login.node));
    let text = arguments.invitation.read(&choice.unwrap_or_default())?;
    let lock = lock_logins()?;
    let found = find_login(arguments, &text, usual).and_then(|login| {
        Ok((node_client::block_on(fetch_offer(&login, arguments.system))?, login))
    });
    if found.is_err() {
        is_ci().then(logout::remove_login_of_earlier_job).transpose()?;
        drop(logout::remove_unused_files());
    }
    let (offer, mut login) = found?;
    let scope = choose_scope(arguments, &offer)?;
    let settings = bazel_settings(&login, &offer, arguments.system)?;
    scope.save(&mut login, &settings, offer.executor_cpu)?;
    if arguments.this_project
        && let Some(own) = SavedLogin::of_user(&login.node)?
    {
        scope::narrow(&own)?;
    }
    logout::remove_unused_files()?;
    drop(lock);
    output::print_text(&summary(&login, &offer, &scope)?)?;
    let problems = async { Ok(find_bazel_problems(&login, &open_node(&login)?).await) };
    for (problem, remedy) in node_client::block_on(problems)? {
        output::print_message(&format!("{problem}: {remedy}"));
    }
    Ok(())
}

fn choose_scope(arguments: &LoginArguments, offer: &Offer) -> anyhow::Result<Scope> {
    let has_ci_role = offer.identity.as_ref().is_some_and(|it| it.role.as_deref() == Some("ci"));
    let checkout = || checkout_of_job(&env::current_dir().ok().filter(|_| is_ci())?);
    Ok(match (&arguments.bazelrc, find_workspace()) {
        (Some(file), _) => Scope::of_file(file)?,
        _ if arguments.all_projects => Scope::AllProjects,
        (_, Some(root)) if has_ci_role || is_ci() => Scope::Job(root),
        (_, Some(root)) => Scope::Workspace(root),
        (_, None) if arguments.this_project => bail!("run this in a Bazel workspace"),
        (_, None) => checkout().map_or(Scope::AllProjects, Scope::Job),
    })
}

fn summary(login: &SavedLogin, offer: &Offer, scope: &Scope) -> anyhow::Result<String> {
    let caller = offer.identity.as_ref().and_then(|identity| identity.caller.as_deref());
    let caller = caller.map(|name| format!(" as {}", printable(name))).unwrap_or_default();
    let mut text = format!("Logged in to {}{caller}.\n", login.node);
    text += &format!("Bazel uses it {}.\n", scope::describe(login));
    text += &job_warnings(login);
    if login.job.is_none()
        && find_workspace().is_some()
        && SavedLogin::of_job().is_ok_and(|it| it.is_some())
    {
        text +=
            "In this checkout, a CI job's login overrides it; `ringforge logout` here ends that.\n";
    }
    if let Some(root) = find_workspace() {
        text += &ProjectFlags::read(login, &root)?.overridden_text();
    }
    text += &format!("To build without the node, add --config={OFFLINE_CONFIG}\n");
    if offer.has_foreign_executors {
        text += "Its executors run Linux, so builds for this system use only its cache. ";
        text += &cross_build::advice(
            offer.executor_cpu,
            matches!(scope, Scope::Workspace(_) | Scope::Job(_)),
        );
    }
    if offer.has_pages() {
        text += &format!("Your builds are at {}builds; ", pages_url(&login.node));
        text += "log in there with the same invitation.\n";
    }
    if !offer.executes && !offer.stores_results {
        text += "You can neither execute nor store results there, so your builds only read.\n";
    }
    let executes = offer.executes && !offer.has_foreign_executors;
    Ok(text + &other_tools::advice(login, executes, offer.stores_results))
}

/// Which other CI jobs can use this login, or an earlier one.
fn job_warnings(login: &SavedLogin) -> String {
    let set_id = "To bind it to one job, set CI_JOB_ID in all steps to a value that differs for \
        each job.";
    let mut text = match (&login.job, is_ci()) {
        (None, true) => "All jobs of this Unix user share it. Log in within a checkout to keep \
            them apart.\n"
            .to_owned(),
        (Some(job), true) if job.is_bound_to_commit() => format!(
            "This job has no ID, so the next one in its checkout can use the login, unless Git \
             has another commit there. {set_id}\n"
        ),
        (Some(job), true) if !job.has_own_id() => format!(
            "This job has no ID of its own, so the next one in its checkout can use the login. \
             {set_id}\n"
        ),
        (Some(job), false) if !job.has_own_id() => {
            format!("Every build in this checkout uses it until `ringforge logout`. {set_id}\n")
        }
        _ => String::new(),
    };
    if let Ok(Some(general)) = SavedLogin::for_all_projects()
        && login.job.is_some()
        && is_ci()
    {
        text += &format!(
            "Jobs of this Unix user that do not log in get an earlier login to {}. If a job has \
             left it, run `ringforge logout` in the home directory, outside of a job.\n",
            general.node
        );
    }
    text
}

/// From the invitation in `text`, or the saved one that it names.
fn find_login(
    arguments: &LoginArguments,
    text: &str,
    usual: Option<SavedLogin>,
) -> anyhow::Result<SavedLogin> {
    let saved = match text.trim() {
        // A script whose invitation is empty must not get the login of another project.
        "" if arguments.invitation.is_passed() => None,
        "" => usual,
        address => SavedLogin::for_node(address).ok().flatten(),
    };
    let nodes: Vec<String> = SavedLogin::all().into_iter().map(|login| login.node).collect();
    let absolute = |file: &Option<PathBuf>| file.as_ref().map(path::absolute).transpose();
    let mut login = match saved {
        Some(login) => login,
        None if text.trim().is_empty() && !nodes.is_empty() => {
            bail!("pass an invitation, or one of your nodes: {}", nodes.join(", "))
        }
        None => accept_invitation(text, arguments.ca.is_none())?,
    };
    login.ca = absolute(&arguments.ca)?.or(login.ca);
    login.cert = absolute(&arguments.cert)?.or(login.cert);
    login.key = absolute(&arguments.key)?.or(login.key);
    Ok(login)
}

fn accept_invitation(text: &str, needs_ca: bool) -> anyhow::Result<SavedLogin> {
    let invitation = parse_invitation(text)?;
    ensure!(!invitation.is_for_machine(), "this invitation is for a machine: use `ringforge join`");
    let mut login = SavedLogin { node: invitation.url(), ..SavedLogin::default() };
    if needs_ca && let Trust::PinnedCa(fingerprint) = invitation.trust {
        let ca = node_client::block_on(fetch_ca(&invitation, fingerprint))?;
        let name = format!("{}{}.pem", CA_FILE_PREFIXES[0], base::digest::hex(&fingerprint));
        create_private_directory(&login_directory()?)?;
        rewrite_file(login.ca.insert(login_directory()?.join(name)), &ca.pem())?;
    }
    Ok(SavedLogin { instance: invitation.instance, token: invitation.token, ..login })
}

fn open_node(login: &SavedLogin) -> anyhow::Result<NodeClient> {
    let target = GrpcTarget::new(&login.connect_settings())?;
    Ok(NodeClient::of_target(&target, &login.node, login.instance.clone()))
}

async fn fetch_offer(login: &SavedLogin, system: System) -> anyhow::Result<Offer> {
    let (url, node) = (&login.node, open_node(login)?);
    let connection = node.connection.clone();
    let fetch = || call_with_timeout(url, Capabilities::fetch(&connection, &login.instance));
    let started = Instant::now();
    let capabilities = loop {
        match fetch().await? {
            Ok(capabilities) => break capabilities.await_final(&connection, &login.instance).await,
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
    ensure!(!capabilities.is_provisional, "{url}: {UNSETTLED_TEXT}");
    let identity = match call_with_timeout(url, Identity::fetch(&connection)).await? {
        Ok(identity) => Some(identity),
        Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => {
            None
        }
        Err(status) => bail!("{url}: {}", failure_text(url, &status)),
    };
    let mut round_trip = Duration::MAX;
    for _ in 0..ROUND_TRIP_SAMPLES {
        let sent = Instant::now();
        drop(fetch().await?);
        round_trip = round_trip.min(sent.elapsed());
    }
    let stores_results = capabilities.may_store_results;
    let executes = capabilities.may_execute;
    let has_foreign_executors = executes && system != System::Linux;
    let executor_cpu = if has_foreign_executors { ExecutorCpu::of_node(&node).await } else { None };
    Ok(Offer {
        round_trip,
        executes,
        stores_results,
        identity,
        has_foreign_executors,
        executor_cpu,
    })
}

impl Offer {
    fn has_pages(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.has_pages)
    }
}

fn bazel_settings(login: &SavedLogin, offer: &Offer, system: System) -> anyhow::Result<String> {
    let scope = login.helper_host().map(|host| format!("{host}="));
    let files = [&login.ca, &login.cert, &login.key];
    // The role `ci` may store results, and CI has no terminal.
    let is_person = !is_ci() && (io::stdout().is_terminal() || !offer.stores_results);
    let flags = BazelFlags {
        url: login.node.clone(),
        executes: offer.executes && !offer.has_foreign_executors,
        instance: Some(login.instance.clone()).filter(|name| !name.is_empty()),
        downloads: offer.identity.iter().any(|it| it.has_downloader),
        is_read_only: !offer.stores_results,
        tls_files: files.map(|file| file.as_deref().map(bazel_path)),
        token: None,
        credential_helper: Some(format!(
            "{}{}",
            scope.unwrap_or_default(),
            bazel_path(&own_path()?)
        )),
        pages_url: offer.has_pages().then(|| pages_url(&login.node)),
        compresses: offer.round_trip >= COMPRESSED_ROUND_TRIP_MIN,
        has_persistent_workers: offer.identity.iter().any(|it| it.has_persistent_workers),
        sends_events_later: is_person && offer.identity.is_some(),
    };
    let events = if offer.identity.is_some() { flags.events() } else { Vec::new() };
    let mut text = "# Each `ringforge login` replaces this file.\n".to_owned();
    // A Bazel server keeps a token and its helper's variables, until a startup flag changes.
    let token = short_hash(format!("{} {}", login.token, login_directory()?.display()).as_bytes());
    text += &format!("startup --host_jvm_args=-Dringforge.login={token}\n");
    for starts in [PLAIN_LINES, CONFIG_LINES] {
        text += &connection_lines(starts, &flags.remote(), &events);
    }
    // A project's `build` lines override `common` ones, although Bazel reads this file later.
    for (command, flags) in [
        ("common", flags.speed()),
        (&*format!("common:{OFFLINE_CONFIG}"), BazelFlags::offline()),
        (&*format!("common:{RELEASE_CONFIG}"), BazelFlags::release()),
    ] {
        text.extend(flags.iter().map(|flag| format!("{command} {}\n", bazel_word(flag))));
    }
    // Also for a role that may not execute, because other checkouts may refer to it.
    if system != System::Linux {
        text += &format!("{}\n", executor_line(&login.node));
    }
    Ok(text)
}

/// This binary, preferably by its path in `PATH`: a symlink there outlasts an upgrade.
fn own_path() -> anyhow::Result<PathBuf> {
    let own = env::current_exe().context("can't find the path of this binary")?;
    let resolved = own.canonicalize().ok();
    let directories = variable("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&directories)
        .map(|directory| directory.join(System::CURRENT.binary_name()));
    let is_own = |path: &PathBuf| {
        path.is_absolute() && path.canonicalize().is_ok_and(|real| Some(real) == resolved)
    };
    Ok(candidates.find(is_own).unwrap_or(own))
}
