//! Reads credentials at the start, and again when their files change or on SIGHUP. The old ones
//! stay in use if the new ones are invalid. Also starts the threads and tasks that authentication
//! needs.

use crate::{
    auth::{
        Authenticator, AuthenticatorState, Credentials,
        audit_log::{AuditLog, AuditWriter},
        caller_limits::CallerUsages,
        credentials::{
            cache::CredentialCache,
            files::CredentialFileError,
            htpasswd::{Htpasswd, PasswordCheckQueue, PasswordChecker},
            jwt::{JwtValidator, ProviderKeys, fetch::JwksFetcher},
            tokens::BearerTokens,
        },
        recent_clients::RecentClients,
        shared_file::SharedFile,
        shared_state::SharedState,
    },
    tls::file_changes::FileWatcher,
};
use anyhow::Context;
use config::{AuthSettings, CallerLimits, grants::Grant};
use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, Weak},
};
use tokio::{
    signal::unix::Signal,
    sync::{Notify, watch},
};

struct CredentialFiles {
    tokens: Option<PathBuf>,
    shared: Option<SharedFile>,
    htpasswd: Option<PathBuf>,
    jwks: Option<PathBuf>,
}

/// What the node prints about authentication at its start.
#[derive(Clone, Copy, Debug)]
pub struct AuthSummary {
    enforced: bool,
    tokens: usize,
    passwords: usize,
    keys: Option<usize>,
    grants: usize,
}

/// Threads and tasks that have yet to be started.
pub struct AuthTasks {
    files: CredentialFiles,
    watcher: FileWatcher,
    authenticator: Weak<AuthenticatorState>,
    jwks_fetcher: Option<JwksFetcher>,
    password_queue: Option<PasswordCheckQueue>,
    audit_writer: Option<AuditWriter>,
    pub summary: AuthSummary,
}

impl fmt::Display for AuthSummary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.enforced {
            return out.write_str("anyone who can reach this node has full access");
        }
        let Self { tokens, passwords, grants, .. } = self;
        write!(out, "callers need credentials: {tokens} tokens, {passwords} passwords, ")?;
        match self.keys {
            Some(keys) => write!(out, "{keys} JWT signing keys, ")?,
            None => out.write_str("no identity provider, ")?,
        }
        match grants {
            0 => out.write_str("all permissions granted"),
            _ => write!(out, "{grants} grants"),
        }
    }
}

impl CredentialFiles {
    fn new(settings: &AuthSettings) -> Self {
        Self {
            tokens: settings.tokens.clone(),
            shared: settings.tokens.as_deref().map(SharedFile::beside),
            htpasswd: settings.htpasswd.clone(),
            jwks: settings.jwks_file(),
        }
    }

    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let shared = self.shared.iter().map(|file| &file.0);
        self.tokens.iter().chain(shared).chain(&self.htpasswd).chain(&self.jwks)
    }

    fn is_empty(&self) -> bool {
        self.paths().next().is_none()
    }

    /// Reads all files. Grants, and keys that come from a URL, stay as they were.
    fn load(&self, before: &Credentials) -> Result<Credentials, CredentialFileError> {
        let tokens = self.tokens.as_deref().map(BearerTokens::read).transpose()?;
        let mut shared = SharedState::clone(&before.shared);
        if let Some(file) = self.shared.as_ref().filter(|file| file.exists()) {
            shared.merge(&file.read()?);
        }
        let htpasswd = self.htpasswd.as_deref().map(Htpasswd::read).transpose()?;
        let provider_keys = self.jwks.as_deref().map(ProviderKeys::read).transpose()?;
        Ok(Credentials {
            generation: before.generation + 1,
            configured_grants: before.configured_grants.clone(),
            grants: shared.effective_grants(&before.configured_grants).into(),
            tokens: Arc::new(tokens.unwrap_or_default().with_shared(&shared)),
            shared: Arc::new(shared),
            why_outdated: before.why_outdated.clone(),
            htpasswd: Arc::new(htpasswd.unwrap_or_default()),
            keys: provider_keys.map(Arc::new).or_else(|| before.keys.clone()),
        })
    }
}

/// The error of each file of credentials that can't be used.
pub fn credential_file_errors(settings: &AuthSettings) -> Vec<CredentialFileError> {
    let files = CredentialFiles::new(settings);
    let errors = [
        files.tokens.as_deref().and_then(|file| BearerTokens::read(file).err()),
        SharedFile::find(settings).and_then(|file| file.read().err()),
        files.htpasswd.as_deref().and_then(|file| Htpasswd::read(file).err()),
        files.jwks.as_deref().and_then(|file| ProviderKeys::read(file).err()),
    ];
    errors.into_iter().flatten().collect()
}

impl Authenticator {
    /// Applies reloaded settings to all further requests. Whether callers need credentials does not
    /// change.
    pub fn apply_settings(&self, grants: &[Grant], limits: CallerLimits) {
        self.state.caller_usages.set_limits(limits);
        self.change_credentials(|credentials| credentials.configured_grants = grants.into());
    }

    pub fn shared_state(&self) -> Arc<SharedState> {
        self.state.current_credentials().shared.clone()
    }

    /// Call it on the control core, which also reloads the files.
    pub fn merge_shared_state(&self, other: &SharedState) {
        if *self.shared_state() != *other {
            self.change_credentials(|credentials| {
                Arc::make_mut(&mut credentials.shared).merge(other);
                credentials.tokens = Arc::new(credentials.tokens.with_shared(&credentials.shared));
            });
        }
    }

    /// While there is a reason, a call with a token gets UNAVAILABLE with it.
    pub fn set_tokens_outdated(&self, why: Option<&str>) {
        if self.state.current_credentials().why_outdated.as_deref() != why {
            self.change_credentials(|credentials| credentials.why_outdated = why.map(Into::into));
        }
    }

    /// The grants that apply.
    pub fn grants(&self) -> Arc<[Grant]> {
        self.state.current_credentials().grants.clone()
    }

    /// It is the same on nodes that accept the same tokens.
    pub fn tokens_checksum(&self) -> u64 {
        self.state.current_credentials().tokens.checksum()
    }

    fn change_credentials(&self, change: impl FnOnce(&mut Credentials)) {
        self.state.credentials.send_modify(|current| {
            let credentials = Arc::make_mut(current);
            credentials.generation += 1;
            change(credentials);
            credentials.grants =
                credentials.shared.effective_grants(&credentials.configured_grants).into();
        });
    }
}

/// See [`Authenticator::open`].
pub(crate) fn open_authenticator(
    settings: &AuthSettings,
    verifies: bool,
) -> anyhow::Result<(Authenticator, AuthTasks)> {
    let enforced = settings.requires_known_callers(verifies);
    let files = CredentialFiles::new(settings);
    let watcher = FileWatcher::new(files.paths());
    let credentials = files.load(&Credentials {
        configured_grants: settings.grants.as_slice().into(),
        ..Credentials::default()
    })?;
    let jwks_refresh = Arc::new(Notify::new());
    let fetcher = settings.jwks_url().map(|url| {
        let (ca, refresh) = (settings.jwks_ca.as_deref(), settings.jwks_refresh);
        JwksFetcher::new(url, ca, refresh, jwks_refresh.clone())
    });
    let fetcher = fetcher.transpose()?;
    let (passwords, password_queue) =
        settings.htpasswd.as_ref().map(|_| PasswordChecker::new()).unzip();
    let (audit_log, audit_writer) = AuditLog::new(&settings.audit);
    let summary = AuthSummary {
        enforced,
        tokens: credentials.tokens.len(),
        passwords: credentials.htpasswd.len(),
        keys: settings
            .accepts_jwt()
            .then(|| credentials.keys.as_ref().map_or(0, |keys| keys.len())),
        grants: settings.grants.len(),
    };
    let new_cache =
        || CredentialCache::new().ok().context("can't get random bytes from the kernel");
    let state = Arc::new(AuthenticatorState {
        enforced,
        credentials: watch::Sender::new(Arc::new(credentials)),
        jwt_validator: settings.accepts_jwt().then(|| JwtValidator::new(settings)),
        jwks_refresh,
        passwords,
        credential_cache: new_cache()?,
        wrong_password_cache: new_cache()?,
        caller_usages: CallerUsages::new(settings.caller_limits()),
        audit_log,
        recent_clients: RecentClients::new(),
        denial_counts: Default::default(),
    });
    let weak = Arc::downgrade(&state);
    let tasks = AuthTasks {
        files,
        watcher,
        authenticator: weak,
        jwks_fetcher: fetcher,
        password_queue,
        audit_writer,
        summary,
    };
    Ok((Authenticator::new(state), tasks))
}

impl AuthTasks {
    /// Starts the threads, which inherit the CPUs of the calling thread. Returns a task for the
    /// control core that reloads files and fetches the keys of the identity provider.
    ///
    /// # Errors
    /// Where a thread can't be started, or the audit log can't be opened.
    pub fn start(mut self, hangups: Signal) -> anyhow::Result<impl Future<Output = ()>> {
        self.start_password_thread()?;
        let Self {
            files, watcher, authenticator: state, jwks_fetcher: fetcher, audit_writer, ..
        } = self;
        if let Some(audit_writer) = audit_writer {
            audit_writer.start()?;
        }
        let reloading = reload_on_change(files, watcher, state.clone(), hangups);
        let fetching = async move {
            if let Some(fetcher) = fetcher {
                fetcher.run(|keys| replace_provider_keys(&state, keys)).await;
            }
        };
        Ok(async { tokio::join!(reloading, fetching).0 })
    }

    /// Tests start only this thread.
    pub(crate) fn start_password_thread(&mut self) -> std::io::Result<()> {
        self.password_queue
            .take()
            .map_or(Ok(()), |password_queue| password_queue.start(self.authenticator.clone()))
    }
}

/// Replaces the keys of the identity provider if they have changed.
fn replace_provider_keys(state: &Weak<AuthenticatorState>, keys: ProviderKeys) {
    let Some(state) = state.upgrade() else { return };
    state.credentials.send_if_modified(|current| {
        if current.keys.as_ref().is_some_and(|old| old.is_same_as(&keys)) {
            return false;
        }
        tracing::info!(keys = keys.len(), "loaded the keys of the identity provider");
        *current = Arc::new(Credentials {
            generation: current.generation + 1,
            keys: Some(Arc::new(keys)),
            ..Credentials::clone(current)
        });
        true
    });
}

/// Reloads credentials after changes and on SIGHUP.
async fn reload_on_change(
    files: CredentialFiles,
    mut watcher: FileWatcher,
    state: Weak<AuthenticatorState>,
    mut hangups: Signal,
) {
    loop {
        watcher.changed(&mut hangups).await;
        let Some(state) = state.upgrade() else { return };
        state.audit_log.reopen();
        state.jwks_refresh.notify_one();
        if !files.is_empty() {
            reload_credentials(&files, &state);
        }
    }
}

fn reload_credentials(files: &CredentialFiles, state: &AuthenticatorState) {
    let current = state.current_credentials();
    match files.load(&current) {
        Ok(credentials) => {
            let (tokens, passwords) = (credentials.tokens.len(), credentials.htpasswd.len());
            state.credentials.send_replace(Arc::new(credentials));
            tracing::info!(tokens, names = passwords, "reloaded tokens and passwords");
        }
        Err(error) => tracing::error!(
            %error, "keeping the previous tokens and passwords: the new ones are invalid"
        ),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reloads at once.
    pub(crate) fn reload_from_settings(settings: &AuthSettings, authenticator: &Authenticator) {
        reload_credentials(&CredentialFiles::new(settings), &authenticator.state);
    }
}
