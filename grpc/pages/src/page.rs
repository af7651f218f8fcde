//! What a page receives and returns.

use crate::templates::Template;
use base::{
    digest::{Digest, parse_digest_text},
    text::query_value,
};
use builds::Viewer;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::StatusCode;
use net::auth::{AccessDenied, Caller, Permission};
use serde::Serialize;
use serde_json::Value;
use std::str::FromStr;
use tonic::{Code, Status};

pub(crate) struct PageRequest {
    /// Has all permissions unless the pages have a login.
    pub caller: Caller,
    /// The path segments that the route's wildcards match.
    pub arguments: Vec<String>,
    pub query: String,
}

pub(crate) enum Page {
    View {
        template: Template,
        view: Value,
    },
    /// Has no HTML form.
    Json(Value),
    Asset {
        content_type: &'static str,
        text: &'static str,
    },
    /// To a path on this server.
    Redirect(String),
    /// Content from clients, which browsers save and never interpret.
    Download {
        name: String,
        size: Option<u64>,
        content: FileContent,
    },
}

#[derive(Debug)]
pub(crate) struct PageError {
    pub status: StatusCode,
    pub message: String,
}

pub(crate) type FileContent = BoxStream<'static, Result<Bytes, Status>>;

pub(crate) type PageResult = Result<Page, PageError>;

impl PageRequest {
    /// The path segment that the route's first wildcard matches.
    pub(crate) fn argument(&self) -> &str {
        self.arguments.first().map_or("", String::as_str)
    }

    /// A parameter of the query; empty if it is absent.
    pub(crate) fn parameter(&self, name: &str) -> String {
        query_value(&self.query, name).unwrap_or_default()
    }

    /// A numeric parameter of the query; `None` if it is absent or empty.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, PageError> {
        let invalid =
            |_| PageError::bad_request(format!("The parameter {name} is not a valid number."));
        let text = Some(self.parameter(name)).filter(|text| !text.is_empty());
        text.map(|text| text.parse().map_err(invalid)).transpose()
    }

    /// The last argument as a digest: HASH/SIZE or blake3/HASH/SIZE.
    pub(crate) fn digest(&self) -> Result<Digest, PageError> {
        let invalid = || PageError::bad_request("The URL must end in a digest: HASH/SIZE.");
        self.arguments.last().and_then(|text| parse_digest_text(text)).ok_or_else(invalid)
    }

    /// The parameter `instance`, if the caller may read that instance.
    pub(crate) fn instance(&self) -> Result<String, PageError> {
        let instance = self.parameter("instance");
        if !self.viewer().is_admin {
            self.caller.check_permission(Permission::Read, &instance)?;
        }
        Ok(instance)
    }

    pub(crate) fn viewer(&self) -> Viewer {
        Viewer::new(self.caller.clone())
    }

    /// A request of this page's caller, for calling a gRPC service in process.
    pub(crate) fn rpc<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }
}

impl Page {
    pub(crate) fn view(template: Template, view: impl Serialize) -> PageResult {
        let view = serde_json::to_value(view).map_err(PageError::internal)?;
        Ok(Self::View { template, view })
    }
}

impl PageError {
    pub(crate) fn bad_request(message: impl ToString) -> Self {
        Self { status: StatusCode::BAD_REQUEST, message: message.to_string() }
    }

    pub(crate) fn not_found(message: impl ToString) -> Self {
        Self { status: StatusCode::NOT_FOUND, message: message.to_string() }
    }

    pub(crate) fn internal(message: impl ToString) -> Self {
        Self { status: StatusCode::INTERNAL_SERVER_ERROR, message: message.to_string() }
    }
}

impl From<AccessDenied> for PageError {
    fn from(denied: AccessDenied) -> Self {
        Self { status: denied.http_status(), message: denied.to_string() }
    }
}

impl From<Status> for PageError {
    fn from(error: Status) -> Self {
        let status = match error.code() {
            Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
            Code::FailedPrecondition => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unavailable | Code::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { status, message: error.message().to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::DigestFunction;

    #[test]
    fn the_text_of_a_digest_leads_to_it() {
        for function in DigestFunction::ALL {
            let digest = function.digest(b"x");
            assert_eq!(parse_digest_text(&digest.to_string()), Some(digest));
        }
    }
}
