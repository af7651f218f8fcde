//! Finds the credentials for a repository in Docker's `config.json` or podman's `auth.json`.
//!
//! The most specific key that has credentials is used:
//!
//! 1. `HOST/PATH`, for that repository and those below it (podman). The longest path wins.
//! 2. `HOST`.
//! 3. `https://HOST/v1/` or any other URL of the host (Docker), except the two under which
//!    `docker login` keeps the tokens of a browser login. Those are not for the registry.
//!
//! Without such a key, the host's credential helper applies, and then that for all hosts.

use crate::images::reference::canonical_registry;
use anyhow::Context;
use base::text_file::read_text_file;
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use serde::Deserialize;
use std::{collections::BTreeMap, path::Path};

/// With this user name, the password is an identity token.
const TOKEN_USER: &str = "<token>";

#[derive(Deserialize)]
struct ConfigFile {
    auths: Option<BTreeMap<String, Entry>>,
    #[serde(rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    #[serde(rename = "credsStore")]
    default_helper: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    /// `NAME:PASSWORD` in base64.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// What the file has for a registry. It has no `Debug`, so that it cannot reach a log.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    Anonymous,
    /// The program `docker-credential-NAME` has the credentials, under the key `server`.
    InHelper {
        name: String,
        server: String,
    },
    Password {
        name: String,
        password: String,
    },
    /// An OAuth2 refresh token, as `az acr login` writes it.
    IdentityToken {
        name: String,
        token: String,
    },
    /// A bearer token that the registry accepts directly.
    RegistryToken(String),
}

/// Reads the login for a repository at `host`. The file is read each time, so that a changed
/// password needs no restart.
///
/// # Errors
/// The file can't be read or is malformed.
pub fn find_login(file: &Path, host: &str, repository: &str) -> anyhow::Result<Login> {
    let path = file.display();
    let text = read_text_file(file).with_context(|| format!("can't read {path}"))?;
    // The parser's own message could show a password.
    let config: ConfigFile = serde_json::from_str(&text).map_err(|error| {
        anyhow::anyhow!("{path}:{} is not a valid Docker configuration", error.line())
    })?;
    let rank = |key: &str| rank_key(key, host, repository);
    let entries = config.auths.into_iter().flatten();
    let entries =
        entries.filter_map(|(key, entry)| Some(((!entry.is_empty(), rank(&key)?), key, entry)));
    let server = match entries.max_by_key(|(rank, ..)| *rank) {
        Some((_, _, entry)) if !entry.is_empty() => {
            return entry.login().with_context(|| format!("{path}: the login for {host}"));
        }
        // `docker login` leaves an empty entry under the key that it gave to the helper.
        Some((_, key, _)) => key,
        None => host.to_owned(),
    };
    let own = config.helpers.into_iter().flatten().filter(|(key, _)| rank(key).is_some());
    let helper = own.max_by_key(|(key, _)| rank(key));
    Ok(match helper.or(config.default_helper.map(|name| (server, name))) {
        Some((server, name)) if !name.is_empty() => Login::InHelper { name, server },
        _ => Login::Anonymous,
    })
}

impl Login {
    pub(super) fn of_user(name: String, password: String) -> Self {
        match name == TOKEN_USER {
            true => Self::IdentityToken { name, token: password },
            false => Self::Password { name, password },
        }
    }
}

/// How specific a key is for a repository; `None` if it does not apply.
fn rank_key(key: &str, host: &str, repository: &str) -> Option<usize> {
    let url = key.split_once("://").map(|(_, rest)| rest);
    let place = url.unwrap_or(key).trim_end_matches('/');
    let (key_host, path) = place.split_once('/').unwrap_or((place, ""));
    let normalize = |host: &str| canonical_registry(host.strip_suffix(":443").unwrap_or(host));
    if normalize(key_host) != normalize(host) {
        return None;
    }
    match path {
        "" if url.is_none() => Some(2),
        "" | "v1" | "v2" => Some(1),
        "v1/access-token" | "v1/refresh-token" => None,
        _ if Path::new(repository).starts_with(path) => Some(2 + path.len()),
        _ => url.map(|_| 0),
    }
}

impl Entry {
    fn is_empty(&self) -> bool {
        let secrets = [&self.auth, &self.password, &self.identitytoken, &self.registrytoken];
        secrets.iter().all(|secret| secret.is_empty())
    }

    fn login(self) -> anyhow::Result<Login> {
        if !self.registrytoken.is_empty() {
            return Ok(Login::RegistryToken(self.registrytoken));
        }
        let (name, password) = match self.auth.is_empty() {
            true => (self.username, self.password),
            false => decode_auth(&self.auth).context("auth is not NAME:PASSWORD in base64")?,
        };
        Ok(match self.identitytoken.is_empty() {
            true => Login::of_user(name, password),
            false => Login::IdentityToken { name, token: self.identitytoken },
        })
    }
}

/// Accepts the line breaks of base64(1), and missing padding.
fn decode_auth(auth: &str) -> Option<(String, String)> {
    let bytes = STANDARD_NO_PAD.decode(auth.replace(['\r', '\n', '='], "")).ok()?;
    let (name, password) = std::str::from_utf8(&bytes).ok()?.split_once(':')?;
    Some((name.to_owned(), password.trim_end_matches(['\0', '\n']).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::{Value, json};

    fn find(config: &Value, image: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("\u{feff}{config}")).unwrap();
        let (host, repository) = image.split_once('/').unwrap();
        match find_login(file.path(), host, repository) {
            Ok(Login::Anonymous) => "anonymous".to_owned(),
            Ok(Login::InHelper { name, server }) => format!("helper {name} {server}"),
            Ok(Login::Password { name, password }) => format!("{name} {password}"),
            Ok(Login::IdentityToken { token, .. }) => format!("identity {token}"),
            Ok(Login::RegistryToken(token)) => format!("bearer {token}"),
            Err(error) => error.root_cause().to_string(),
        }
    }

    #[test]
    fn the_most_specific_key_is_used() {
        let url = |place: &str| format!("https://{place}");
        let keys = [
            "r.example",
            "r.example/team",
            "r.example/team/tools",
            "r.example:5000/team",
            &url("r.example/v2/"),
            &url("url.example/artifactory/docker"),
            "Secure.example:443",
            &url("index.docker.io/v1/"),
            &url("index.docker.io/v1/access-token"),
            &url("index.docker.io/v1/refresh-token"),
            "docker.io/team",
            &url("browser.example/v1/access-token"),
        ];
        let mut config = json!({"auths": {"docker.io": {}}});
        for key in keys {
            config["auths"][key] = json!({"username": "key", "password": key});
        }
        for (image, key) in [
            ("r.example/a", Some(0)),
            ("r.example/teams/a", Some(0)),
            ("r.example/team/a", Some(1)),
            ("r.example/team/tools", Some(2)),
            ("r.example:5000/team/a", Some(3)),
            ("r.example:5000/a", None),
            ("url.example/a", Some(5)),
            ("secure.example/a", Some(6)),
            ("registry-1.docker.io/library/debian", Some(7)),
            ("registry-1.docker.io/team/a", Some(10)),
            ("browser.example/a", None),
        ] {
            let expected = key.map_or("anonymous".to_owned(), |key| format!("key {}", keys[key]));
            assert_eq!(find(&config, image), expected, "{image}");
        }
    }

    #[test]
    fn all_forms_of_an_entry_are_read() {
        let auth = |text: &str| STANDARD.encode(text);
        for (entry, expected) in [
            (json!({"auth": auth("me:pass:word"), "email": "x"}), "me pass:word"),
            (json!({"auth": "bWU6\ncA"}), "me p"),
            (json!({"auth": auth("0000:"), "identitytoken": "t"}), "identity t"),
            (json!({"identitytoken": "t"}), "identity t"),
            (json!({"username": "<token>", "password": "t"}), "identity t"),
            (json!({"registrytoken": "t"}), "bearer t"),
            (json!({}), "anonymous"),
            (json!({"auth": "???"}), "auth is not NAME:PASSWORD in base64"),
            (json!("secret"), ":1 is not a valid Docker configuration"),
        ] {
            let found = find(&json!({"auths": {"r.example": entry}}), "r.example/a");
            assert!(found.ends_with(expected) && !found.contains("secret"), "{entry}: {found}");
        }
    }

    #[test]
    fn a_host_without_a_password_gets_its_helper() {
        let config = json!({
            "auths": {"https://localhost/v1/": {}, "own.example": {"auth": "bWU6cA"}},
            "credHelpers": {"r.example": "cloud", "own.example": "cloud", "plain.example": ""},
            "credsStore": "all",
        });
        for (image, expected) in [
            ("r.example/a", "helper cloud r.example"),
            ("own.example/a", "me p"),
            ("plain.example/a", "anonymous"),
            ("localhost/a", "helper all https://localhost/v1/"),
            ("other.example:5000/a", "helper all other.example:5000"),
        ] {
            assert_eq!(find(&config, image), expected, "{image}");
        }
    }
}
