//! `ringforge logout`, and the removal of what no login uses any more.

use crate::{
    login::scope::{ignore_absence, narrow, remove_general_login},
    node_client::{
        checkout_file,
        ci_job::{CiJob, is_ci},
        saved_login::{
            CA_FILE_PREFIX, LOGIN_FILE, NODES_DIRECTORY, SavedLogin, job_directory_of_checkout,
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

/// The lines in rc files stay, and import nothing. Only its own job removes a CI job's login.
pub(crate) fn log_out(arguments: &LogoutArguments) -> anyhow::Result<()> {
    let top = login_directory()?;
    let _lock = top.exists().then(checkout_file::lock_logins).transpose()?;
    if SavedLogin::of_job().is_err() {
        remove_login_unless_of_this_job()?;
        return output::print_text("Removed the damaged login of this checkout.\n");
    }
    let has_file = checkout_file::find().is_some();
    let chosen = match &arguments.node {
        Some(node) => SavedLogin::for_node(node)?,
        None if has_file => match SavedLogin::current()? {
            Some(login) => Some(login).filter(|login| !login.is_of_other_job()),
            None => find_job_login()?,
        },
        None => find_job_login()?.or_else(|| SavedLogin::of_workspace(&find_workspace()?)),
    };
    let is_one = arguments.node.is_some() || has_file;
    let directory = match &chosen {
        Some(login) => narrow(login).and_then(|()| login.directory())?,
        None if is_one || ![LOGIN_FILE, NODES_DIRECTORY].iter().any(|it| top.join(it).exists()) => {
            return output::print_text("You are not logged in.\n");
        }
        None => remove_general_login().map(|()| top.join(NODES_DIRECTORY))?,
    };
    remove_directory(&directory)?;
    remove_unused_files()?;
    output::print_text(&format!(
        "Logged out of {}. An invitation stays valid until it is revoked.\n",
        chosen.as_ref().map_or("all nodes", |login| &login.node)
    ))
}

/// For a directory without a login's file, such as a checkout after `git clean -x`. An ID alone is
/// not enough, because it may be that of several jobs.
fn find_job_login() -> anyhow::Result<Option<SavedLogin>> {
    let directory = env::current_dir()?;
    let is_here = |login: &SavedLogin| login.job.iter().any(|job| job.is_at(&directory));
    let of_person = SavedLogin::of_job()?.filter(|_| !is_ci());
    Ok(SavedLogin::of_all_jobs().into_iter().find(is_here).or(of_person))
}

/// Removes this checkout's CI login, unless it is certainly that of the current job. A killed job
/// may have left it, and not every CI system tells jobs apart.
pub(super) fn remove_login_unless_of_this_job() -> anyhow::Result<()> {
    let job = SavedLogin::of_job().ok().flatten().and_then(|login| login.job);
    let left = job_directory_of_checkout().filter(|_| !job.is_some_and(|job| job.is_current()));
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
        let is_ca = name.starts_with(CA_FILE_PREFIX) && name.len() == CA_FILE_PREFIX.len() + 68;
        if is_ca && !used.iter().any(|path| path.ends_with(&name)) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}
