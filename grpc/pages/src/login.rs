//! Identifies the caller of a page, and serves `/login` and `/logout`.
//!
//! The credentials are those of the gRPC port. They come from the `authorization` header, else
//! from the session cookie, else from the client certificate.

use crate::{
    logouts::Logouts,
    page::PageError,
    reply::{Reply, Site, redirect, set_header},
    session::{Sessions, set_cookie},
    templates::template,
};
use base::text::query_value;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{AUTHORIZATION, HOST, ORIGIN, SET_COOKIE},
    request::Parts,
};
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use net::auth::{AccessDenied, Authenticator, Caller, RequestHead};
use protocol::invitation::Invitation;
use serde_json::json;
use std::{error::Error, time::SystemTime};

const FORM_BYTES_MAX: usize = 32 << 10;

pub(crate) struct Login {
    pub authenticator: Authenticator,
    pub sessions: Sessions,
    pub logouts: Logouts,
}

/// The body of a request, from either port.
pub(crate) trait FormBody: Body<Error: Into<Box<dyn Error + Send + Sync>>> {}

impl<B: Body<Error: Into<Box<dyn Error + Send + Sync>>>> FormBody for B {}

/// Marks a request that arrived over TLS.
#[derive(Clone, Copy)]
pub(crate) struct OverTls;

impl Login {
    /// The caller, and whether a session names it.
    pub(crate) async fn identify(&self, head: &Parts) -> Result<(Caller, bool), AccessDenied> {
        let session = self.sessions.find(&head.headers, SystemTime::now());
        if let Some(session) = session.filter(|_| !head.headers.contains_key(AUTHORIZATION))
            && !self.logouts.contains(&session).await
        {
            match self.verify(session.authorization, head).await {
                // The credentials were revoked since the login, which ends the session.
                Err(AccessDenied::BadCredentials(_)) => {}
                verdict => return verdict.map(|caller| (caller, true)),
            }
        }
        let head = RequestHead::new(&head.headers, &head.extensions);
        Ok((self.authenticator.authenticate(head).verdict().await?, false))
    }

    async fn verify(&self, header: HeaderValue, head: &Parts) -> Result<Caller, AccessDenied> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, header)]);
        let head = RequestHead::new(&headers, &head.extensions);
        self.authenticator.authenticate(head).verdict().await
    }

    /// Serves `/login`: the form, and its submission.
    pub(crate) async fn log_in(&self, site: Site, head: &Parts, body: impl FormBody) -> Reply {
        let show_form = |status, next: &str, error: &str| {
            let view = json!({"next": next, "error": error});
            site.render(status, template!("login.html"), view)
        };
        if head.method != Method::POST {
            let next = next_path(head.uri.query().unwrap_or_default());
            return show_form(StatusCode::OK, &next, "").await;
        }
        let Ok(form) = Limited::new(body, FORM_BYTES_MAX).collect().await else {
            return show_form(StatusCode::PAYLOAD_TOO_LARGE, "/", "The form is too large.").await;
        };
        let form = String::from_utf8_lossy(&form.to_bytes()).into_owned();
        let next = next_path(&form);
        match self.start_session(head, &form).await {
            Ok(session) => redirect_with_session(head, &next, &session),
            Err(error) => show_form(error.status, &next, &error.message).await,
        }
    }

    async fn start_session(&self, head: &Parts, form: &str) -> Result<String, PageError> {
        check_origin(&head.headers)?;
        let field = |name| query_value(form, name).unwrap_or_default();
        let header = match (field("name").trim(), field("password")) {
            (_, text) if let Ok(invitation) = text.parse::<Invitation>() => {
                format!("Bearer {}", invitation.token)
            }
            ("", token) => format!("Bearer {}", token.trim()),
            (name, password) => format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))),
        };
        let header = HeaderValue::from_bytes(header.as_bytes())
            .map_err(|_| PageError::bad_request("The token has invalid characters."))?;
        let verdict = self.verify(header.clone(), head).await;
        verdict.inspect_err(|denied| self.authenticator.count_denial(denied))?;
        let too_long = || PageError::bad_request("The credentials are too long for a cookie.");
        self.sessions.seal(&header, SystemTime::now()).ok_or_else(too_long)
    }

    /// Serves `POST /logout`.
    pub(crate) async fn log_out(&self, site: Site, head: &Parts) -> Reply {
        if let Err(error) = check_origin(&head.headers) {
            return site.reply(Err(error)).await;
        }
        if let Some(session) = self.sessions.find(&head.headers, SystemTime::now()) {
            self.logouts.add(&session).await;
        }
        redirect_with_session(head, "/login", "")
    }
}

fn redirect_with_session(head: &Parts, path: &str, session: &str) -> Reply {
    // Behind a proxy that terminates TLS, only the browser's origin tells the scheme.
    let origin = head.headers.get(ORIGIN).map_or(&[][..], HeaderValue::as_bytes);
    let is_https = head.extensions.get::<OverTls>().is_some() || origin.starts_with(b"https:");
    let mut reply = redirect(path);
    set_header(&mut reply, SET_COOKIE, &set_cookie(session, is_https));
    reply
}

/// Refuses a form that another site made a browser submit. Browsers send `Sec-Fetch-Site` only to
/// secure origins, and other clients send neither header.
fn check_origin(headers: &HeaderMap) -> Result<(), PageError> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own = match (text("sec-fetch-site"), text(ORIGIN.as_str())) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").is_some_and(|(_, host)| Some(host) == text(HOST.as_str()))
        }
        (None, None) => true,
    };
    let message = "The form was sent from another site.".to_owned();
    if is_own { Ok(()) } else { Err(PageError { status: StatusCode::FORBIDDEN, message }) }
}

/// Where to go after the login: the parameter `next` if it is a path on this server. Browsers read
/// `//host` and `/\host` as other servers, and skip tabs and newlines.
fn next_path(query: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b'\\';
    let is_local = |path: &String| {
        path.starts_with('/') && !path.starts_with("//") && path.bytes().all(is_plain)
    };
    query_value(query, "next").filter(is_local).unwrap_or_else(|| "/".to_owned())
}
