//! What `ringforge login` stores for the user, in [`login_directory`].
//!
//! Each node has a directory below `nodes/`, with its login and its Bazel settings. The same two
//! files at the top are the login for every project, which is the only kind that 1.0.0 had. The
//! logins of CI jobs are below `jobs/`, one for each checkout.

use crate::{
    node_client::{
        CONNECT_TIMEOUT, checkout_file,
        ci_job::{CiJob, is_ci},
        credentials::variable,
        workspace::{find_workspace, has_line, import_line, workspace_of},
    },
    system::System,
};
use anyhow::{Context, ensure};
use base::digest::{Digest, hex};
use protocol::{connection::ConnectSettings, invitation::parse_authority};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

pub(crate) const LOGIN_FILE: &str = "login.json";
pub(crate) const BAZELRC_FILE: &str = "bazelrc";
/// Undoes the login for every project.
pub(crate) const UNDO_FILE: &str = "undo.bazelrc";
pub(crate) const NODES_DIRECTORY: &str = "nodes";
const JOBS_DIRECTORY: &str = "jobs";
/// The files with fetched CAs begin with this, and 1.1.0's with the second. Each CA has its own.
/// A `logout` of 1.1.0 would remove those of jobs if they had its prefix.
pub(crate) const CA_FILE_PREFIXES: [&str; 2] = ["node-ca-", "ca-"];
pub(crate) const OTHER_JOB_TEXT: &str =
    "the login in this checkout belongs to another CI job: run `ringforge login`";
const OTHER_COMMIT_TEXT: &str = "the login in this checkout is for another commit, so it may \
    belong to another CI job: run `ringforge login` again, or set CI_JOB_ID in all steps to a \
    value that differs for each job";

/// Has no `Debug`, because of the token.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SavedLogin {
    /// `grpc://HOST:PORT` or `grpcs://HOST:PORT`.
    pub node: String,
    pub instance: String,
    pub token: String,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The files that `--bazelrc` has named.
    #[serde(default)]
    pub bazelrcs: Vec<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<CiJob>,
    /// Whether it is known to have been made outside of CI jobs. Those of 1.1.0 are not.
    #[serde(default)]
    pub is_from_outside_ci: bool,
}

pub(crate) fn login_directory() -> anyhow::Result<PathBuf> {
    let (name, default) = System::CURRENT.settings_directory();
    let base = variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = base.or_else(|| Some(std::env::home_dir()?.join(default)));
    Ok(base.context("there is no home directory: set HOME")?.join("ringforge"))
}

/// `address` may have a scheme.
fn node_directory(address: &str) -> anyhow::Result<PathBuf> {
    let authority = address.split_once("://").map_or(address, |(_, authority)| authority);
    let authority = parse_authority(authority).context("expected HOST:PORT")?;
    Ok(login_directory()?
        .join(NODES_DIRECTORY)
        .join(System::CURRENT.node_directory_name(authority.as_str())))
}

fn job_directories() -> impl Iterator<Item = PathBuf> {
    let jobs = login_directory().ok().and_then(|top| top.join(JOBS_DIRECTORY).read_dir().ok());
    jobs.into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The directory of the CI login that the checkout around the working directory imports.
pub(crate) fn job_directory_of_checkout() -> Option<PathBuf> {
    let file = checkout_file::find()?;
    job_directories().find(|directory| has_line(&file, &import_line(&directory.join(BAZELRC_FILE))))
}

/// A name that stands for a path or a token, and does not reveal it.
pub(crate) fn short_hash(bytes: &[u8]) -> String {
    hex(&Digest::of(bytes).hash()[..8])
}

impl SavedLogin {
    pub(crate) fn for_all_projects() -> anyhow::Result<Option<Self>> {
        login_directory().map_or(Ok(None), |directory| Self::read(&directory))
    }

    /// Without those that are damaged, and those of CI jobs.
    pub(crate) fn all() -> Vec<Self> {
        let Ok(top) = login_directory() else { return Vec::new() };
        let nodes = top.join(NODES_DIRECTORY).read_dir().into_iter().flatten().flatten();
        let directories = nodes.map(|entry| entry.path()).chain([top]);
        let mut all: Vec<Self> = directories.filter_map(|one| Self::read(&one).ok()?).collect();
        all.sort_by(|one, other| one.node.cmp(&other.node));
        all.dedup_by(|one, other| one.node == other.node);
        all
    }

    pub(crate) fn only() -> Option<Self> {
        Some(Self::all()).filter(|all| all.len() == 1)?.pop()
    }

    pub(crate) fn of_all_jobs() -> Vec<Self> {
        job_directories().filter_map(|directory| Self::read(&directory).ok()?).collect()
    }

    /// The CI login of the checkout around the working directory. Outside of workspaces it is
    /// this job's, or the only login of a person who has used an invitation of the role `ci`.
    ///
    /// # Errors
    /// The checkout's is damaged. The user's login must not take its place.
    pub(crate) fn of_job() -> anyhow::Result<Option<Self>> {
        if let Some(directory) = job_directory_of_checkout() {
            let missing = "the login in this checkout is incomplete: run `ringforge login` again";
            return Self::read(&directory)?.context(missing).map(Some);
        } else if checkout_file::find().is_some() || find_workspace().is_some() {
            return Ok(None);
        }
        let jobs = Self::of_all_jobs();
        let is_only = matches!(&jobs[..], [only] if only.is_from_outside_ci)
            && !is_ci()
            && Self::all().is_empty();
        Ok(jobs.into_iter().find(|login| is_only || login.job.iter().any(CiJob::is_current)))
    }

    /// Whether an earlier job has left it in this checkout.
    pub(crate) fn is_of_other_job(&self) -> bool {
        self.job.as_ref().is_some_and(CiJob::is_other)
    }

    /// Fails if an earlier job may have left it in this checkout.
    pub(crate) fn check_job(&self) -> anyhow::Result<()> {
        let Some(job) = &self.job else { return Ok(()) };
        ensure!(!job.is_other(), "{OTHER_JOB_TEXT} in {}", job.checkout.display());
        ensure!(!job.has_left_its_commit(), OTHER_COMMIT_TEXT);
        Ok(())
    }

    /// The user's login that was set up for this workspace. Its own file comes last for Bazel too.
    pub(crate) fn of_workspace(root: &Path) -> Option<Self> {
        let own = checkout_file::existing(root);
        let is_inside = |file: &PathBuf| workspace_of(file).is_some_and(|other| other == root);
        Self::all().into_iter().find(|login| match &own {
            Some(own) => login.is_imported_by(own),
            None => login.importing_files().any(is_inside),
        })
    }

    /// The login that commands use in the working directory.
    pub(crate) fn current() -> anyhow::Result<Option<Self>> {
        if let Some(login) = Self::of_job()? {
            return Ok(Some(login));
        } else if let Some(file) = checkout_file::find() {
            return Ok(Self::all().into_iter().find(|login| login.is_imported_by(&file)));
        }
        let Some(root) = find_workspace() else {
            return Ok(Self::for_all_projects()?.or_else(Self::only));
        };
        if let Some(login) = Self::of_workspace(&root) {
            return Ok(Some(login));
        }
        let is_general =
            |login: &Self| login.importing_files().any(|it| workspace_of(it).is_none());
        Ok(Self::for_all_projects()?.or_else(|| Self::only().filter(is_general)))
    }

    /// Those files of `--bazelrc` that still import this login.
    pub(crate) fn importing_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.bazelrcs.iter().filter(|file| self.is_imported_by(file))
    }

    pub(crate) fn is_imported_by(&self, file: &Path) -> bool {
        self.bazel_file().is_ok_and(|own| has_line(file, &import_line(&own)))
    }

    pub(crate) fn directory(&self) -> anyhow::Result<PathBuf> {
        let Some(job) = &self.job else { return node_directory(&self.node) };
        let name = short_hash(job.checkout.as_os_str().as_encoded_bytes());
        Ok(login_directory()?.join(JOBS_DIRECTORY).join(name))
    }

    /// The file with its Bazel settings.
    pub(crate) fn bazel_file(&self) -> anyhow::Result<PathBuf> {
        let own = Some(self.directory()?).filter(|directory| directory.exists());
        Ok(own.unwrap_or(login_directory()?).join(BAZELRC_FILE))
    }

    fn read(directory: &Path) -> anyhow::Result<Option<Self>> {
        let file = directory.join(LOGIN_FILE);
        let login = match fs::read(&file).map_err(|error| (error.kind(), error)) {
            // A service account may have the home directory of another user.
            Err((
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied,
                _,
            )) => {
                return Ok(None);
            }
            Err((_, error)) => Err(error.into()),
            // The parser's message may repeat the token.
            Ok(bytes) => serde_json::from_slice(&bytes).ok().context("it is damaged"),
        };
        login.map(Some).with_context(|| {
            format!("run `ringforge login` again, or `ringforge logout`: {}", file.display())
        })
    }

    /// The login, if it is for this address. No other server may get its token.
    pub(crate) fn for_node(address: &str) -> anyhow::Result<Option<Self>> {
        let login = Self::stored_for(address)?;
        login.iter().try_for_each(Self::check_job)?;
        Ok(login)
    }

    /// The same, even if another job has left it. Only [`Self::check_job`] permits its token.
    pub(crate) fn stored_for(address: &str) -> anyhow::Result<Option<Self>> {
        match Self::of_job()?.filter(|login| login.is_for(address)) {
            None => Self::of_user(address),
            of_job => Ok(of_job),
        }
    }

    /// The same without the logins of CI jobs.
    pub(crate) fn of_user(address: &str) -> anyhow::Result<Option<Self>> {
        let directory = node_directory(address.trim_end_matches('/'));
        let login = match directory.map_or(Ok(None), |directory| Self::read(&directory))? {
            Some(login) => Some(login),
            None => Self::for_all_projects()?,
        };
        Ok(login.filter(|login| login.is_for(address)))
    }

    pub(crate) fn is_for(&self, address: &str) -> bool {
        let address = address.trim_end_matches('/');
        [&self.node, self.authority()].iter().any(|own| own.eq_ignore_ascii_case(address))
    }

    pub(crate) fn authority(&self) -> &str {
        self.node.split_once("://").map_or(&self.node, |(_, authority)| authority)
    }

    /// The host to which Bazel limits the credential helper. It can't for an IPv6 address, so the
    /// helper checks the address too.
    pub(crate) fn helper_host(&self) -> Option<&str> {
        let host = self.authority().rsplit_once(':').map(|(host, _)| host);
        host.filter(|host| !host.contains([':', '_']))
    }

    pub(crate) fn connect_settings(&self) -> ConnectSettings {
        ConnectSettings {
            url: self.node.clone(),
            ca: self.ca.clone(),
            certificate: self.cert.clone(),
            key: self.key.clone(),
            headers: vec![bearer_header(&self.token)],
            connect_timeout: CONNECT_TIMEOUT,
        }
    }
}

pub(crate) fn bearer_header(token: &str) -> (String, String) {
    ("authorization".to_owned(), format!("Bearer {token}"))
}
