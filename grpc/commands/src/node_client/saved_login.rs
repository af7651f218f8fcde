//! What `ringforge login` stores for the user, in `~/.config/ringforge`.

use crate::node_client::{CONNECT_TIMEOUT, credentials::variable};
use anyhow::Context;
use net::transport::client::ConnectSettings;
use serde::{Deserialize, Serialize};
use std::{fs, io::ErrorKind, path::PathBuf};

pub(crate) const LOGIN_FILE: &str = "login.json";
pub(crate) const BAZELRC_FILE: &str = "bazelrc";

/// Has no `Debug`, because of the token.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedLogin {
    /// `grpc://HOST:PORT` or `grpcs://HOST:PORT`.
    pub node: String,
    pub instance: String,
    pub token: String,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

pub(crate) fn login_directory() -> anyhow::Result<PathBuf> {
    let base = variable("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let base = base.or_else(|| Some(std::env::home_dir()?.join(".config")));
    Ok(base.context("there is no home directory: set HOME")?.join("ringforge"))
}

impl SavedLogin {
    pub(crate) fn read() -> anyhow::Result<Option<Self>> {
        let Ok(file) = login_directory().map(|directory| directory.join(LOGIN_FILE)) else {
            return Ok(None);
        };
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
        Ok(Self::read()?.filter(|login| is_same(&login.node) || is_same(login.authority())))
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
