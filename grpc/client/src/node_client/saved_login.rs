//! What `ringforge login` stores for the user, in [`login_directory`].
//!
//! Each node has a directory below `nodes/`, with its login and its Bazel settings. The same two
//! files at the top are the login for every project, which is the only kind that 1.0.0 had.

use crate::{
    node_client::{
        CONNECT_TIMEOUT,
        credentials::variable,
        workspace::{WORKSPACE_BAZELRC, find_workspace, has_line, import_line, workspace_of},
    },
    system::System,
};
use anyhow::Context;
use protocol::{connection::ConnectSettings, invitation::parse_authority};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

pub(crate) const LOGIN_FILE: &str = "login.json";
pub(crate) const BAZELRC_FILE: &str = "bazelrc";
pub(crate) const NODES_DIRECTORY: &str = "nodes";
/// The files with fetched CAs begin with this. Each CA has its own.
pub(crate) const CA_FILE_PREFIX: &str = "ca-";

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
}

pub(crate) fn login_directory() -> anyhow::Result<PathBuf> {
    let (name, default) = System::CURRENT.settings_directory();
    let base = variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = base.or_else(|| Some(std::env::home_dir()?.join(default)));
    Ok(base.context("there is no home directory: set HOME")?.join("ringforge"))
}

/// `address` may have a scheme.
pub(crate) fn node_directory(address: &str) -> anyhow::Result<PathBuf> {
    let authority = address.split_once("://").map_or(address, |(_, authority)| authority);
    let authority = parse_authority(authority).context("expected HOST:PORT")?;
    Ok(login_directory()?
        .join(NODES_DIRECTORY)
        .join(System::CURRENT.node_directory_name(authority.as_str())))
}

impl SavedLogin {
    pub(crate) fn for_all_projects() -> anyhow::Result<Option<Self>> {
        login_directory().map_or(Ok(None), |directory| Self::read(&directory))
    }

    /// Without those that are damaged.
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

    /// The login that was set up for this workspace. Its own file comes last for Bazel too.
    pub(crate) fn of_workspace(root: &Path) -> Option<Self> {
        let own = root.join(WORKSPACE_BAZELRC);
        let is_inside = |file: &PathBuf| workspace_of(file).is_some_and(|other| other == root);
        Self::all().into_iter().find(|login| match own.exists() {
            true => login.is_imported_by(&own),
            false => login.importing_files().any(is_inside),
        })
    }

    /// The login that commands use in the working directory.
    pub(crate) fn current() -> anyhow::Result<Option<Self>> {
        let Some(root) = find_workspace() else {
            return Ok(Self::for_all_projects()?.or_else(Self::only));
        };
        let own = Self::of_workspace(&root);
        if own.is_some() || root.join(WORKSPACE_BAZELRC).exists() {
            return Ok(own);
        }
        let is_general =
            |login: &Self| login.importing_files().any(|it| workspace_of(it).is_none());
        Ok(Self::for_all_projects()?.or_else(|| Self::only().filter(is_general)))
    }

    /// Those files of `--bazelrc` that still import this login.
    pub(crate) fn importing_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.bazelrcs.iter().filter(|file| self.is_imported_by(file))
    }

    fn is_imported_by(&self, file: &Path) -> bool {
        self.bazel_file().is_ok_and(|own| has_line(file, &import_line(&own)))
    }

    /// The file with its Bazel settings.
    pub(crate) fn bazel_file(&self) -> anyhow::Result<PathBuf> {
        let own = Some(node_directory(&self.node)?).filter(|directory| directory.exists());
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
        let address = address.trim_end_matches('/');
        let is_same = |text: &str| text.eq_ignore_ascii_case(address);
        let is_wanted = |login: &Self| is_same(&login.node) || is_same(login.authority());
        match node_directory(address).map_or(Ok(None), |directory| Self::read(&directory))? {
            Some(login) => Ok(Some(login).filter(is_wanted)),
            None => Ok(Self::for_all_projects()?.filter(is_wanted)),
        }
    }

    pub(crate) fn authority(&self) -> &str {
        self.node.split_once("://").map_or(&self.node, |(_, authority)| authority)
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
