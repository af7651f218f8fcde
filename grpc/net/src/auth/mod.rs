//! Finds out who sends a request, and what the caller may do.
//!
//! ```text
//!   headers, certificate ──► authenticate ── cache ── credential files ──► Caller
//!   Caller ── check_permission, charge_bytes, … ──► served, or AccessDenied
//! ```
//!
//! Servers call [`Authenticator::authenticate`], check permissions on the [`Caller`], and count
//! what they refuse with [`Authenticator::count_denial`].

pub(crate) mod access_denied;
pub(crate) mod audit_log;
pub(crate) mod caller;
pub(crate) mod caller_limits;
pub(crate) mod credentials;
pub mod methods;
pub(crate) mod recent_clients;
pub(crate) mod reload;
pub(crate) mod request_head;
pub mod shared_file;
pub mod shared_state;

pub use config::grants::Permission;

pub use crate::auth::caller_limits::ClientConnection;
pub use crate::auth::{
    access_denied::{AccessDenied, DENIAL_REASONS},
    audit_log::AuditEntry,
    caller::Caller,
    caller_limits::CallerPermit,
    credentials::{
        cache::VerdictMemo,
        tokens::{TokenLine, check_token_name, make as make_token, new_machine_token, new_token},
    },
    methods::{RequiredPermission, required_permission},
    recent_clients::RecentClient,
    reload::{AuthTasks, credential_file_errors},
    request_head::{
        BACKGROUND_HEADER, InstanceObserver, PEER_HEADER, RESOURCE_NAME_HEADER, RequestHead,
        UNLEASED_HEADER, has_rare_headers,
    },
};

use crate::{
    auth::{
        access_denied::ANY_PERMISSION,
        audit_log::{AuditLog, AuditedMethod},
        caller_limits::CallerUsages,
        credentials::{
            cache::{CachedVerdict, CredentialCache, CredentialKey},
            htpasswd::{BasicCredentials, Htpasswd, PasswordChecker, PendingPasswordCheck},
            jwt::{JwtError, JwtValidator, ProviderKeys},
            tokens::BearerTokens,
        },
        recent_clients::RecentClients,
        shared_state::SharedState,
    },
    tls::ClientCertificate,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use config::{
    AuthSettings,
    grants::{CallerKind, Grant, NamedPermission, PermissionsByInstance, ProvenIdentity},
};
use http::{Extensions, HeaderValue, Uri, header::AUTHORIZATION};
use protocol::{
    error_status::shorten_message, headers::basic_authorization, token_format::TOKEN_PREFIX,
};
use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};
use tokio::sync::{Notify, watch};

/// A correct password is checked again after this time.
const CORRECT_PASSWORD_TTL: Duration = Duration::from_secs(60 * 60);
/// A wrong password is rejected without another check for this time.
const WRONG_PASSWORD_TTL: Duration = Duration::from_secs(10);

pub enum Authentication {
    Done(Result<Caller, AccessDenied>),
    /// A thread is checking the password.
    Pending(PendingPasswordCheck),
}

impl Authentication {
    /// Waits for the check of a password. That runs on its own thread, so any runtime will do.
    pub async fn verdict(self) -> Result<Caller, AccessDenied> {
        match self {
            Self::Done(verdict) => verdict,
            Self::Pending(pending) => pending.verdict().await,
        }
    }
}

/// Authenticates callers. Cheap to clone and usable on any thread.
#[derive(Clone, derive_more::Debug)]
#[debug("Authenticator(enforced: {})", state.enforced)]
pub struct Authenticator {
    state: Arc<AuthenticatorState>,
    /// The caller of all requests where neither credentials nor limits are set.
    unrestricted_caller: Caller,
}

pub(crate) struct AuthenticatorState {
    /// Whether callers need credentials.
    enforced: bool,
    credentials: watch::Sender<Arc<Credentials>>,
    jwt_validator: Option<JwtValidator>,
    /// Tells the fetcher of the JWKS that a token has an unknown key.
    jwks_refresh: Arc<Notify>,
    passwords: Option<PasswordChecker>,
    credential_cache: CredentialCache,
    /// Apart from the other cache, so that guessed passwords do not replace credentials of known
    /// callers.
    wrong_password_cache: CredentialCache,
    caller_usages: CallerUsages,
    audit_log: AuditLog,
    recent_clients: RecentClients,
    denial_counts: [AtomicU64; DENIAL_REASONS.len()],
}

/// Credentials and grants, as read at one time.
#[derive(Clone, Default)]
struct Credentials {
    /// Changes with every reload, which makes cached verdicts invalid.
    generation: u64,
    configured_grants: Arc<[Grant]>,
    /// Those with the changes in `shared`.
    grants: Arc<[Grant]>,
    /// Those of `auth.tokens` and of `shared`.
    tokens: Arc<BearerTokens>,
    /// It only grows, also if its file is replaced by an old copy.
    shared: Arc<SharedState>,
    /// Set while tokens may have been revoked without this node's knowledge. Clients get the text.
    why_outdated: Option<Arc<str>>,
    htpasswd: Arc<Htpasswd>,
    keys: Option<Arc<ProviderKeys>>,
}

#[derive(Clone, Copy, Debug)]
pub struct AuthCounts {
    /// Requests refused since the start, by [`DENIAL_REASONS`].
    pub denied: [u64; DENIAL_REASONS.len()],
    /// Callers whose usage is counted.
    pub callers: usize,
    pub audit_lines_lost: u64,
}

impl Authenticator {
    /// Reads the credential files. `verifies`: whether clients have to show a valid certificate to
    /// connect.
    ///
    /// # Errors
    /// Where a file can't be read or is invalid.
    pub fn open(settings: &AuthSettings, verifies: bool) -> anyhow::Result<(Self, AuthTasks)> {
        reload::open_authenticator(settings, verifies)
    }

    fn new(state: Arc<AuthenticatorState>) -> Self {
        let all = PermissionsByInstance::all();
        let unrestricted_caller = Caller::new(&ProvenIdentity::anonymous(), all, None);
        Self { state, unrestricted_caller }
    }

    /// The same for one core. The caller of its requests is its own: cores that counted clones in
    /// the same memory would slow each other down.
    pub fn for_core(&self) -> Self {
        Self::new(self.state.clone())
    }

    /// Whether callers need credentials.
    pub fn is_enforced(&self) -> bool {
        self.state.enforced
    }

    /// Checks the limits and the permission of a gRPC call, and returns the caller with its permit
    /// to run a request. Records refused writes and calls of administrators in the audit log.
    pub fn authorize_call(
        &self,
        caller: Result<Caller, AccessDenied>,
        required: RequiredPermission,
        head: RequestHead<'_>,
        path: &str,
    ) -> Result<(Caller, Option<CallerPermit>), AccessDenied> {
        let connection = head.connection();
        let permit = caller.as_ref().map_err(Clone::clone).and_then(|caller| {
            let within_limits =
                caller.register_connection(connection).and_then(|()| caller.begin_request());
            required.check(caller).and(within_limits)
        });
        if required.is_audited() || (permit.is_err() && required.is_write()) {
            let outcome = permit.as_ref().map_or_else(ToString::to_string, |_| "ok".to_owned());
            let method = methods::audited_method_name(path);
            let entry = AuditEntry { method, instance: None, digest: None, outcome: &outcome };
            self.record_audit(caller.as_ref().ok(), connection, entry);
        }
        Ok((caller?, permit?))
    }

    /// Whether only callers with the permission `pool:NAME` may run actions in a pool.
    pub fn is_pool_restricted(&self, pool: &str) -> bool {
        self.is_enforced()
            && self.state.credentials.borrow().grants.iter().any(|grant| grant.restricts_pool(pool))
    }

    /// Checks that the caller may run `action` with a secret, and records that in the audit log.
    pub fn authorize_secret(
        &self,
        head: RequestHead<'_>,
        secret: &str,
        instance: &str,
        action: &str,
    ) -> Result<(), AccessDenied> {
        let caller = head.caller().ok();
        let checked = match caller {
            _ if !self.is_enforced() => Ok(()),
            Some(caller) => {
                caller.check_named_permission(NamedPermission::Secret, secret, instance)
            }
            None => Err(AccessDenied::no_credentials(ANY_PERMISSION, None)),
        };
        let outcome = checked.as_ref().map_or_else(ToString::to_string, |()| "ok".to_owned());
        let entry = AuditEntry {
            method: &format!("UseSecret:{secret}"),
            instance: Some(&shorten_message(instance)),
            digest: Some(action),
            outcome: &shorten_message(outcome),
        };
        self.record_audit(caller, head.connection(), entry);
        checked
    }

    /// Records that a gRPC call may not upload blobs to an instance.
    pub fn record_refused_upload(
        &self,
        head: RequestHead<'_>,
        instance: &str,
        denied: &AccessDenied,
    ) {
        let Some(&AuditedMethod(method)) = head.extension() else { return };
        let (instance, outcome) = (shorten_message(instance), shorten_message(denied.to_string()));
        let entry =
            AuditEntry { method, instance: Some(&instance), digest: None, outcome: &outcome };
        self.record_audit(head.caller().ok(), head.connection(), entry);
    }

    /// Finds out who sends a request. For known credentials this costs at most one hash.
    pub fn authenticate(&self, request: RequestHead<'_>) -> Authentication {
        let state = &*self.state;
        state.recent_clients.count_call(request);
        if !state.enforced {
            let is_unlimited = state.caller_usages.are_unlimited();
            return Authentication::Done(match is_unlimited {
                true => Ok(self.unrestricted_caller.clone()),
                false => state.anonymous_caller(request),
            });
        }
        let mut headers = request.headers().get_all(AUTHORIZATION).iter();
        let first = headers.next();
        // Some versions of reclient repeat the header, as does Bazel if two flags give a token.
        let different = headers.find(|other| Some(*other) != first);
        match (first, different, request.certificate()) {
            (Some(_), Some(_), _) => Authentication::Done(Err(bad_credentials(
                "the request has two different authorization headers: send one",
            ))),
            (Some(header), None, _) => state.authenticate_header(header, request.extension()),
            (None, _, Some(certificate)) if certificate.is_signed_by_client_ca() => {
                Authentication::Done(state.authenticate_certificate(certificate))
            }
            (None, ..) => Authentication::Done(state.anonymous_caller(request)),
        }
    }

    /// Counts a refusal. Call it once for every error of [`Caller`].
    pub fn count_denial(&self, denied: &AccessDenied) {
        self.state.denial_counts[denied.reason_index()].fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_audit(
        &self,
        caller: Option<&Caller>,
        connection: Option<&ClientConnection>,
        entry: AuditEntry<'_>,
    ) {
        self.state.audit_log.record(caller, connection, entry);
    }

    /// The clients that called last, the latest first.
    pub fn recent_clients(&self) -> Vec<RecentClient> {
        self.state.recent_clients.list()
    }

    pub fn counts(&self) -> AuthCounts {
        let denied = std::array::from_fn(|at| self.state.denial_counts[at].load(Ordering::Relaxed));
        let callers = self.state.caller_usages.len();
        AuthCounts { denied, callers, audit_lines_lost: self.state.audit_log.lost_lines() }
    }
}

/// Whether a password has the form of a JWT: three parts, of which the first is JSON in base64.
fn looks_like_jwt(password: &str) -> bool {
    password.starts_with("eyJ") && password.split('.').count() == 3
}

fn bad_credentials(why: &str) -> AccessDenied {
    AccessDenied::BadCredentials(why.to_owned())
}

impl AuthenticatorState {
    fn current_credentials(&self) -> Arc<Credentials> {
        self.credentials.borrow().clone()
    }

    fn caller_for(
        &self,
        identity: &ProvenIdentity,
        client_ip: Option<IpAddr>,
    ) -> Result<Caller, AccessDenied> {
        let usage = self.caller_usages.usage_if_limited(identity, client_ip)?;
        Ok(Caller::new(identity, self.permissions_for(identity), usage))
    }

    fn permissions_for(&self, identity: &ProvenIdentity) -> PermissionsByInstance {
        if self.enforced {
            PermissionsByInstance::from_grants(identity, &self.current_credentials().grants)
        } else {
            PermissionsByInstance::all()
        }
    }

    fn anonymous_caller(&self, request: RequestHead<'_>) -> Result<Caller, AccessDenied> {
        self.caller_for(
            &ProvenIdentity::anonymous(),
            request.client_address().map(|address| address.ip()),
        )
    }

    fn authenticate_certificate(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<Caller, AccessDenied> {
        let generation = self.current_credentials().generation;
        let key = *certificate.fingerprint();
        if let Some(cached) = self.credential_cache.get(&key, generation, SystemTime::now()) {
            return cached.verdict;
        }
        let names = certificate.names();
        if names.is_empty() {
            return Err(bad_credentials(
                "the certificate has neither an alternative name nor a common name",
            ));
        }
        let identity = ProvenIdentity {
            kind: CallerKind::Certificate,
            names: names.to_vec(),
            groups: Vec::new(),
        };
        let caller = self.caller_for(&identity, None)?;
        self.cache_verdict(key, generation, &caller, None);
        Ok(caller)
    }

    fn authenticate_header(
        &self,
        header: &HeaderValue,
        memo: Option<&VerdictMemo>,
    ) -> Authentication {
        if let Some(verdict) = memo.and_then(|memo| memo.get(self.credentials.borrow().generation))
        {
            return Authentication::Done(verdict);
        }
        let (credentials, now) = (self.current_credentials(), SystemTime::now());
        let key = self.credential_cache.key(header.as_bytes());
        let cached = self.credential_cache.get(&key, credentials.generation, now);
        memo.into_iter().for_each(|memo| memo.set(cached.clone()));
        if let Some(cached) =
            cached.or_else(|| self.wrong_password_cache.get(&key, credentials.generation, now))
        {
            return Authentication::Done(cached.verdict);
        }
        let Some((scheme, credential)) = header.to_str().ok().and_then(|text| text.split_once(' '))
        else {
            return Authentication::Done(Err(bad_credentials(
                "authorization is not of the form SCHEME CREDENTIAL",
            )));
        };
        let credential = credential.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Authentication::Done(self.authenticate_token(key, credential, &credentials));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return Authentication::Done(Err(bad_credentials(
                "authorization is neither Bearer nor Basic",
            )));
        }
        let basic = parse_basic_credentials(credential);
        // Gradle and others can only send a name and a password. The token alone names the caller.
        if let Some(token) = basic.as_ref().and_then(|basic| str::from_utf8(&basic.password).ok())
            && (credentials.tokens.find(token.as_bytes()).is_some()
                || (self.passwords.is_none() && token.starts_with(TOKEN_PREFIX))
                || (self.jwt_validator.is_some() && looks_like_jwt(token)))
        {
            return Authentication::Done(self.authenticate_token(key, token, &credentials));
        }
        let check = match (&self.passwords, basic) {
            (None, _) => Err(bad_credentials(
                "the password is not a known token, and auth.htpasswd is not set",
            )),
            (_, None) => {
                Err(bad_credentials("authorization: Basic is not base64 of NAME:PASSWORD"))
            }
            (Some(checker), Some(basic)) => checker.submit(key, basic),
        };
        check.map_or_else(|denied| Authentication::Done(Err(denied)), Authentication::Pending)
    }

    fn authenticate_token(
        &self,
        key: CredentialKey,
        token: &str,
        credentials: &Credentials,
    ) -> Result<Caller, AccessDenied> {
        let line = credentials.tokens.find(token.as_bytes());
        if let Some(why) = &credentials.why_outdated
            && (line.is_some() || !looks_like_jwt(token))
        {
            return Err(AccessDenied::TryLater(why.to_string()));
        }
        if let Some(line) = line {
            let caller = self.caller_for(&line.identity(), None)?;
            self.cache_verdict(key, credentials.generation, &caller, None);
            return Ok(caller);
        }
        let unknown = || bad_credentials("the bearer token is unknown");
        // A JWT has three parts with dots between them.
        let is_jwt = token.bytes().filter(|byte| *byte == b'.').count() == 2;
        let validator = self.jwt_validator.as_ref().filter(|_| is_jwt).ok_or_else(unknown)?;
        let Some(keys) = &credentials.keys else {
            let why = "the keys of the identity provider are not loaded yet";
            return Err(AccessDenied::TryLater(why.to_owned()));
        };
        let jwt = validator.validate(token, keys);
        if let Err(JwtError::UnknownKey) = &jwt {
            self.jwks_refresh.notify_one();
        }
        let jwt = jwt?;
        let caller = self.caller_for(&jwt.identity, None)?;
        self.cache_verdict(key, credentials.generation, &caller, Some(jwt.valid_until));
        Ok(caller)
    }

    /// Runs on the password thread. Looks into the cache first, because several requests with the
    /// same password may wait.
    fn check_password(
        &self,
        key: CredentialKey,
        basic: &BasicCredentials,
    ) -> Result<Caller, AccessDenied> {
        let (credentials, now) = (self.current_credentials(), SystemTime::now());
        let cached = self.credential_cache.get(&key, credentials.generation, now);
        if let Some(cached) =
            cached.or_else(|| self.wrong_password_cache.get(&key, credentials.generation, now))
        {
            return cached.verdict;
        }
        if credentials.htpasswd.verify(&basic.name, &basic.password) {
            let caller = self
                .caller_for(&ProvenIdentity::with_name(CallerKind::Password, &basic.name), None)?;
            self.cache_verdict(
                key,
                credentials.generation,
                &caller,
                Some(now + CORRECT_PASSWORD_TTL),
            );
            return Ok(caller);
        }
        let verdict = Err(bad_credentials("wrong name or password"));
        let valid_until = Some(SystemTime::now() + WRONG_PASSWORD_TTL);
        let cached = CachedVerdict {
            verdict: verdict.clone(),
            valid_until,
            generation: credentials.generation,
        };
        self.wrong_password_cache.put(key, cached);
        verdict
    }

    fn cache_verdict(
        &self,
        key: CredentialKey,
        generation: u64,
        caller: &Caller,
        valid_until: Option<SystemTime>,
    ) {
        let verdict = Ok(caller.clone());
        self.credential_cache.put(key, CachedVerdict { verdict, valid_until, generation });
    }
}

/// Marks a gRPC call that may upload blobs, for [`Authenticator::record_refused_upload`].
pub fn mark_upload(extensions: &mut Extensions, required: RequiredPermission, uri: &Uri) {
    if required.is_write() || uri.path().starts_with("/build.bazel.remote.asset.v1.Fetch/") {
        extensions.insert(AuditedMethod(methods::audited_method_name(uri.path())));
    }
}

/// The header `authorization` for a client that was given `grpc://NAME:PASSWORD@HOST`. Bazel sends
/// name and password in the authority.
pub fn authorization_of_authority(uri: &Uri) -> Option<HeaderValue> {
    let (user, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let mut credentials = HeaderValue::try_from(basic_authorization(user)).ok()?;
    credentials.set_sensitive(true);
    Some(credentials)
}

/// Decodes the credentials of HTTP Basic.
fn parse_basic_credentials(credential: &str) -> Option<BasicCredentials> {
    let decoded = STANDARD.decode(credential).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let name = String::from_utf8(decoded[..colon].to_vec()).ok()?;
    Some(BasicCredentials { name, password: decoded[colon + 1..].to_vec() })
}

#[cfg(test)]
pub mod tests;
