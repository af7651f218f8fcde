//! `ringforge logout`, and the removal of what no login uses any more.

use crate::{
    login::scope::{ignore_absence, narrow, remove_general_login},
    node_client::{
        checkout_file,
        ci_job::{CiJob, is_ci},
        saved_login::{
            CA_FILE_PREFIXES, LOGIN_FILE, NODES_DIRECTORY, SavedLogin, job_directory_of_checkout,
            login_directory,
        },
        workspace::find_workspace,
    },
    output,
};
use anyhow::Context;
use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// A killed job leaves its login. After this time it goes, if its checkout no longer has it.
const ABANDONED_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

/// The arguments of `ringforge logout`.
#[derive(Debug, clap::Args)]
pub struct LogoutArguments {
    /// The node [default: that of this workspace, or else all]
    #[arg(value_name = "HOST:PORT")]
    node: Option<String>,
}

/// The lines in rc files stay, and import nothing. Only its own job removes a CI job's login, and
/// no job removes one of the runner's owner.
pub(crate) fn log_out(arguments: &LogoutArguments) -> anyhow::Result<()> {
    let top = login_directory()?;
    let _lock = top.exists().then(checkout_file::lock_logins).transpose()?;
    if let (Err(_), Some(damaged)) = (SavedLogin::of_job(), job_directory_of_checkout()) {
        remove_directory(&damaged)?;
        return output::print_text("Removed the damaged login of this checkout.\n");
    }
    let chosen = choose_login(arguments)?;
    let is_all = chosen.is_none() && arguments.node.is_none() && checkout_file::find().is_none();
    let logins = if is_all { SavedLogin::all() } else { Vec::from_iter(chosen) };
    let stays = |login: &SavedLogin| is_ci() && login.is_from_outside_ci && login.job.is_none();
    let (kept, ended): (Vec<_>, Vec<_>) = logins.into_iter().partition(stays);
    let has_files = [LOGIN_FILE, NODES_DIRECTORY].iter().any(|it| top.join(it).exists());
    let mut names: Vec<&str> = ended.iter().map(|login| &*login.node).collect();
    for login in &ended {
        narrow(login)?;
        remove_directory(&login.directory()?)?;
    }
    if is_all && kept.is_empty() && has_files {
        // This includes the damaged ones.
        remove_general_login()?;
        remove_directory(&top.join(NODES_DIRECTORY))?;
        names = vec!["all nodes"];
    }
    top.exists().then(remove_unused_files).transpose()?;
    output::print_text(&(summary(&names, &kept) + &remaining_jobs_text(is_all)))
}

fn summary(ended_nodes: &[&str], kept: &[SavedLogin]) -> String {
    let mut text = match ended_nodes.join(", ") {
        names if !names.is_empty() => {
            format!("Logged out of {names}. An invitation stays valid until it is revoked.\n")
        }
        _ if kept.is_empty() => "You are not logged in.\n".to_owned(),
        _ => String::new(),
    };
    for SavedLogin { node, .. } in kept {
        text += &format!("The login to {node} stays: it is not a CI job's, and this is one.\n");
    }
    text
}

/// The one login that is meant, if any.
fn choose_login(arguments: &LogoutArguments) -> anyhow::Result<Option<SavedLogin>> {
    let directory = env::current_dir()?;
    let is_asked = |login: &SavedLogin| arguments.node.iter().all(|node| login.is_for(node));
    let imported = checkout_file::find().map(|_| SavedLogin::current()).transpose()?;
    let has_file = imported.is_some();
    if let Some(login) = imported.flatten().or(SavedLogin::of_job()?).filter(is_asked) {
        return Ok(Some(login).filter(|login| !login.is_of_other_job()));
    }
    // A checkout imports no login after `git clean -x`.
    let is_here = |job: &CiJob| job.is_at(&directory) && !job.is_other();
    let mut jobs = SavedLogin::of_all_jobs().into_iter().filter(is_asked);
    Ok(match (jobs.find(|login| login.job.iter().any(is_here)), &arguments.node) {
        (None, Some(node)) => SavedLogin::of_user(node)?,
        (None, None) if !has_file => find_workspace().and_then(|it| SavedLogin::of_workspace(&it)),
        (of_job, _) => of_job,
    })
}

/// Names the checkouts whose logins may have been meant too.
fn remaining_jobs_text(is_all: bool) -> String {
    let jobs = SavedLogin::of_all_jobs().into_iter().filter_map(|login| login.job);
    let whose = if is_ci() { "is this job's" } else { "is of a CI job that has ended" };
    let line = |job: CiJob| {
        let checkout = job.checkout.display();
        format!("If the login in {checkout} {whose}, run `ringforge logout` there.\n")
    };
    jobs.filter(|job| (is_ci() || is_all) && !job.is_other()).map(line).collect()
}

/// After a failed login, removes the one with which this job would build, unless that is certainly
/// its own. A killed job may have left it, and not every CI system tells jobs apart.
pub(super) fn remove_login_of_earlier_job() -> anyhow::Result<()> {
    let job = SavedLogin::of_job().ok().flatten().and_then(|login| login.job);
    let directory = env::current_dir()?;
    // This job is refused the login of one whose checkout is around its own.
    let stays = |job: CiJob| job.is_current() || job.is_other() && !job.is_at(&directory);
    let left = job_directory_of_checkout().filter(|_| !job.is_some_and(stays));
    left.map_or(Ok(()), |directory| remove_directory(&directory))
}

pub(super) fn remove_directory(directory: &Path) -> anyhow::Result<()> {
    let removed = ignore_absence(fs::remove_dir_all(directory));
    removed.with_context(|| format!("can't remove {}", directory.display()))
}

/// Removes abandoned logins of CI jobs, and the CAs that no login has.
pub(super) fn remove_unused_files() -> anyhow::Result<()> {
    for login in SavedLogin::of_all_jobs() {
        let directory = login.directory()?;
        let age = fs::metadata(&directory)?.modified()?.elapsed().unwrap_or_default();
        let is_unused = |job: CiJob| checkout_file::existing(&job.checkout).is_none();
        if age > ABANDONED_AFTER && login.job.is_some_and(is_unused) {
            remove_directory(&directory)?;
        }
    }
    let logins = SavedLogin::all().into_iter().chain(SavedLogin::of_all_jobs());
    let used: Vec<PathBuf> = logins.filter_map(|login| login.ca).collect();
    for file in login_directory()?.read_dir()?.flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let is_ca = CA_FILE_PREFIXES
            .iter()
            .any(|it| name.strip_prefix(it).is_some_and(|it| it.len() == 68));
        if is_ca && !used.iter().any(|path| path.ends_with(&name)) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}
