//! Sends the requests of one pull: follows redirects and answers authentication challenges.
//!
//! 1. A request carries the authorization of its origin (scheme, host and port), if the session has
//!    one. So a token follows a redirect within a registry, and never reaches another host.
//! 2. After a 401 from any origin, the session looks up the credentials for that host, gets a token
//!    if the challenge asks for one, and repeats the request once.
//! 3. A token is requested with GET. An identity token needs the POST of OAuth2. If the server does
//!    not implement the method, the other one is tried.

use crate::{
    assets::http_client::{HttpClient, HttpError},
    images::{
        challenge::{Challenge, parse_challenges},
        credential_helper::run_helper,
        credentials::{Login, find_login},
        manifest::MEDIA_TYPES,
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};
use reqwest::{
    Method, RequestBuilder, Response, StatusCode, Url,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, LOCATION, RANGE, WWW_AUTHENTICATE},
};
use serde::Deserialize;
use std::{cell::RefCell, collections::HashMap, io, path::Path, time::Duration};
use tokio::time::timeout;

/// How long the body of a manifest or a token may take.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// As in containerd.
const REDIRECTS_MAX: u32 = 10;
const TOKEN_BYTES_MAX: usize = 64 << 10;
const ERROR_BYTES_MAX: usize = 16 << 10;
const CLIENT_ID: &str = "ringforge";

/// Why a registry does not deliver something.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// A retry cannot help.
    #[error("{0}")]
    Refused(String),
    /// The registry is down, overloaded or rate-limits the node.
    #[error("{0}")]
    Unavailable(String),
    #[error("disk: {0}")]
    Disk(#[from] io::Error),
}

impl From<HttpError> for FetchError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Connection(_) => Self::Unavailable(error.to_string()),
            HttpError::Host(_) | HttpError::Proxy(_) => Self::Refused(error.to_string()),
        }
    }
}

impl From<reqwest::Error> for FetchError {
    fn from(error: reqwest::Error) -> Self {
        HttpError::from(error).into()
    }
}

/// The authorizations that one pull has obtained.
pub(crate) struct Session<'a> {
    client: &'a HttpClient,
    /// `sandbox.image_credentials`
    credentials: Option<&'a Path>,
    /// By origin.
    authorizations: RefCell<HashMap<String, HeaderValue>>,
    /// Why a credential helper gave no login, by origin. A public image needs none.
    helper_errors: RefCell<HashMap<String, FetchError>>,
}

#[derive(Default, Deserialize)]
struct TokenResponse {
    token: Option<String>,
    /// The name in OAuth2.
    access_token: Option<String>,
}

#[derive(Deserialize)]
struct ErrorResponse {
    errors: Vec<ErrorMessage>,
}

#[derive(Deserialize)]
struct ErrorMessage {
    message: String,
}

impl<'a> Session<'a> {
    pub(crate) fn new(client: &'a HttpClient, credentials: Option<&'a Path>) -> Self {
        Self {
            client,
            credentials,
            authorizations: RefCell::default(),
            helper_errors: RefCell::default(),
        }
    }

    /// Requests a resource from the byte `offset` on. Returns the final response, whatever its
    /// status.
    pub(crate) async fn send(
        &self,
        method: Method,
        mut url: Url,
        offset: u64,
    ) -> Result<Response, FetchError> {
        for _ in 0..=REDIRECTS_MAX {
            let mut response = self.send_once(&method, &url, offset).await?;
            if response.status() == StatusCode::UNAUTHORIZED
                && let Some(authorization) = self.authorize(&response).await?
            {
                self.authorizations.borrow_mut().insert(origin(&url), authorization);
                response = self.send_once(&method, &url, offset).await?;
            }
            match redirect_target(&response)? {
                Some(target) => url = target,
                None => return Ok(response),
            }
        }
        Err(too_many_redirects(&url))
    }

    async fn send_once(
        &self,
        method: &Method,
        url: &Url,
        offset: u64,
    ) -> Result<Response, HttpError> {
        let authorization = self.authorizations.borrow().get(&origin(url)).cloned();
        let complete = |mut request: RequestBuilder| {
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={offset}-"));
            }
            if let Some(authorization) = authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            request.header(ACCEPT, MEDIA_TYPES)
        };
        self.client.send(method.clone(), url.clone(), complete).await
    }

    fn login_for(&self, url: &Url) -> Result<Login, FetchError> {
        let Some(file) = self.credentials else { return Ok(Login::Anonymous) };
        let login = find_login(file, &authority(url), repository_of(url).unwrap_or_default());
        login.map_err(|error| FetchError::Refused(format!("sandbox.image_credentials: {error:#}")))
    }

    /// Answers the challenge of a 401. `None` if the node has nothing to answer with.
    async fn authorize(&self, response: &Response) -> Result<Option<HeaderValue>, FetchError> {
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter();
        let mut challenges =
            headers.filter_map(|value| value.to_str().ok()).flat_map(parse_challenges);
        let url = response.url();
        let mut login = self.login_for(url)?;
        if let Login::InHelper { name, server } = &login {
            login = run_helper(name, server).await.unwrap_or_else(|error| {
                self.helper_errors.borrow_mut().insert(origin(url), error);
                Login::Anonymous
            });
        }
        let text = match (challenges.find(|one| one.scheme == "bearer"), login) {
            (_, Login::RegistryToken(token)) => format!("Bearer {token}"),
            (Some(bearer), login) => {
                format!("Bearer {}", self.get_token(url, &bearer, &login).await?)
            }
            (None, login) => match basic_authorization(&login) {
                Some(text) => text,
                None => return Ok(None),
            },
        };
        let malformed =
            |_| FetchError::Refused(format!("the token for {} is malformed", authority(url)));
        let mut value = HeaderValue::from_str(&text).map_err(malformed)?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Gets a token for the request to `url` from the server that the challenge names.
    async fn get_token(
        &self,
        url: &Url,
        challenge: &Challenge,
        login: &Login,
    ) -> Result<String, FetchError> {
        let refused = |what: &str| FetchError::Refused(format!("{} {what}", authority(url)));
        let realm = challenge.parameters.get("realm").and_then(|realm| url.join(realm).ok());
        let realm = realm.ok_or_else(|| refused("requires a token but names no token server"))?;
        if !keeps_tls(url, &realm) {
            return Err(refused("requested the password over a connection without TLS"));
        }
        let own_scope = repository_of(url).map(|name| format!("repository:{name}:pull"));
        let scope = challenge.parameters.get("scope").or(own_scope.as_ref());
        let request = TokenRequest {
            realm,
            service: challenge.parameters.get("service").map(String::as_str),
            scope: scope.map_or("", String::as_str),
            login,
        };
        let (first, second) = match login {
            Login::IdentityToken { .. } => (Method::POST, Some(Method::GET)),
            Login::Password { .. } => (Method::GET, Some(Method::POST)),
            _ => (Method::GET, None),
        };
        let mut response = request.send(self.client, first).await?;
        let is_unsupported =
            matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED);
        if let Some(method) = second.filter(|_| is_unsupported) {
            response = request.send(self.client, method).await?;
        }
        if !response.status().is_success() {
            return Err(self.status_error(response, url).await);
        }
        let body = read_body(response, TOKEN_BYTES_MAX).await?;
        let TokenResponse { token, access_token } =
            serde_json::from_slice(&body).unwrap_or_default();
        let mut tokens = token.into_iter().chain(access_token);
        tokens.find(|token| !token.is_empty()).ok_or_else(|| refused("returned no token"))
    }

    /// Passes a successful response through.
    ///
    /// # Errors
    /// For any other status, with the registry's own message.
    pub(crate) async fn check_status(&self, response: Response) -> Result<Response, FetchError> {
        if response.status().is_success() {
            return Ok(response);
        }
        let url = response.url().clone();
        Err(self.status_error(response, &url).await)
    }

    /// `resource` is the URL whose credentials were used.
    async fn status_error(&self, response: Response, resource: &Url) -> FetchError {
        let (status, url) = (response.status(), response.url());
        let mut message = format!("{} returned {status}", url.host_str().unwrap_or_default());
        if let Some(proxy) = self.client.proxy_description(url) {
            message += &format!(" through the proxy {proxy}");
        }
        let body = read_body(response, ERROR_BYTES_MAX).await.unwrap_or_default();
        let body = serde_json::from_slice::<ErrorResponse>(&body).ok();
        if let Some(error) = body.and_then(|body| body.errors.into_iter().next()) {
            message += &format!(": {:.200}", error.message);
        }
        if status.is_server_error()
            || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
        {
            return FetchError::Unavailable(message);
        }
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            let host = authority(resource);
            match self.helper_errors.borrow().get(&origin(resource)) {
                Some(FetchError::Unavailable(why)) => {
                    return FetchError::Unavailable(format!("{message}; {why}"));
                }
                Some(why) => return FetchError::Refused(format!("{message}; {why}")),
                None => {}
            }
            message += &match self.login_for(resource) {
                Ok(Login::Anonymous) => {
                    format!("; sandbox.image_credentials has no login for {host}")
                }
                Ok(Login::InHelper { name, .. }) => {
                    format!("; check the login that docker-credential-{name} has for {host}")
                }
                _ => format!("; check the login for {host} in sandbox.image_credentials"),
            };
        }
        FetchError::Refused(message)
    }
}

/// A request to a token server.
struct TokenRequest<'a> {
    realm: Url,
    service: Option<&'a str>,
    /// Scopes, separated by spaces.
    scope: &'a str,
    login: &'a Login,
}

impl TokenRequest<'_> {
    /// Follows redirects. Credentials go only to the origin of the realm.
    async fn send(&self, client: &HttpClient, method: Method) -> Result<Response, FetchError> {
        let mut url = self.realm.clone();
        if method == Method::GET {
            let scopes = self.scope.split_whitespace().map(|scope| ("scope", scope));
            let service = self.service.map(|service| ("service", service));
            url.query_pairs_mut().extend_pairs(scopes.chain(service));
        }
        for _ in 0..=REDIRECTS_MAX {
            let is_realm = url.origin() == self.realm.origin();
            let complete = |request: RequestBuilder| match basic_authorization(self.login) {
                Some(_) if is_realm && method == Method::POST => request
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(self.oauth_form()),
                Some(basic) if is_realm => request.header(AUTHORIZATION, basic),
                _ => request,
            };
            let response = client.send(method.clone(), url, complete).await?;
            match redirect_target(&response)? {
                Some(target) => url = target,
                None => return Ok(response),
            }
        }
        Err(too_many_redirects(&url))
    }

    fn oauth_form(&self) -> String {
        let service = self.service.unwrap_or_default();
        let mut fields =
            vec![("client_id", CLIENT_ID), ("service", service), ("scope", self.scope)];
        match self.login {
            Login::IdentityToken { token, .. } => {
                fields.extend([("grant_type", "refresh_token"), ("refresh_token", token)]);
            }
            Login::Password { name, password } => {
                fields.extend([
                    ("grant_type", "password"),
                    ("username", name),
                    ("password", password),
                ]);
            }
            _ => {}
        }
        // A form is encoded like a query.
        let mut encoder = self.realm.clone();
        encoder.query_pairs_mut().clear().extend_pairs(fields);
        encoder.query().unwrap_or_default().to_owned()
    }
}

fn basic_authorization(login: &Login) -> Option<String> {
    let (Login::Password { name, password } | Login::IdentityToken { name, token: password }) =
        login
    else {
        return None;
    };
    Some(format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))))
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// The host, with the port unless it is the default of the scheme.
fn authority(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// `NAME` in `/v2/NAME/manifests/TAG` and `/v2/NAME/blobs/DIGEST`.
fn repository_of(url: &Url) -> Option<&str> {
    url.path().strip_prefix("/v2/")?.rsplitn(3, '/').nth(2)
}

fn keeps_tls(from: &Url, to: &Url) -> bool {
    to.scheme() == "https" || to.scheme() == from.scheme()
}

/// `None` if the response is no redirect.
fn redirect_target(response: &Response) -> Result<Option<Url>, FetchError> {
    if !response.status().is_redirection() {
        return Ok(None);
    }
    let url = response.url();
    let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
    let problem = match location.and_then(|location| url.join(location).ok()) {
        Some(target) if keeps_tls(url, &target) => return Ok(Some(target)),
        Some(_) => "to a URL without TLS",
        None => "without a valid Location",
    };
    Err(FetchError::Refused(format!("{} redirects {problem}", authority(url))))
}

fn too_many_redirects(url: &Url) -> FetchError {
    FetchError::Refused(format!("{} redirects more than {REDIRECTS_MAX} times", authority(url)))
}

/// Reads a small response.
///
/// # Errors
/// It is too large, too slow or incomplete.
pub(crate) async fn read_body(
    mut response: Response,
    bytes_max: usize,
) -> Result<Vec<u8>, FetchError> {
    let read = async {
        let mut body = Vec::new();
        while let Some(piece) = response.chunk().await? {
            if body.len() + piece.len() > bytes_max {
                let message = format!("a response exceeds {bytes_max} bytes");
                return Err(FetchError::Refused(message));
            }
            body.extend_from_slice(&piece);
        }
        Ok(body)
    };
    let too_slow = |_| Err(FetchError::Unavailable("a response arrived too slowly".to_owned()));
    timeout(BODY_TIMEOUT, read).await.unwrap_or_else(too_slow)
}
