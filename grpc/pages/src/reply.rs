//! Turns pages into HTTP responses: HTML or JSON, with the headers that keep client text inert.

use crate::{
    page::{FileContent, Page, PageError, PageResult},
    templates::{self, Template, template},
};
use base::text::escape_controls;
use base::text::url_encode;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use http::{
    HeaderName, HeaderValue, Response, StatusCode,
    header::{
        CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
        LOCATION, REFERRER_POLICY, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
    },
};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use serde::Serialize;
use serde_json::{Value, json};
use tonic::Status;

pub(crate) const TEXT_TYPE: &str = "text/plain; charset=utf-8";
const HTML_TYPE: &str = "text/html; charset=utf-8";
const JSON_TYPE: &str = "application/json";

/// Pages may load only the style and script of this server.
const CONTENT_SECURITY: &str = concat!(
    "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; ",
    "img-src data:; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
);
const FILE_NAME_CHARS_MAX: usize = 200;
/// Each frame renews the deadline of its connection, so small ones let slow clients finish.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 10;

pub(crate) type Reply = Response<UnsyncBoxBody<Bytes, Status>>;

/// What the layout shows around each page. Templates have it as `site`.
#[derive(Default, Serialize)]
pub(crate) struct Site {
    /// The scheme and host of the request.
    pub origin: String,
    /// The path and query of the request.
    pub here: String,
    pub has_login: bool,
    /// Empty for anonymous callers.
    pub user: String,
    pub has_session: bool,
    pub is_reader: bool,
    pub is_admin: bool,
    #[serde(skip)]
    pub wants_json: bool,
}

impl Site {
    pub(crate) async fn reply(self, page: PageResult) -> Reply {
        match page {
            Ok(Page::View { template, view }) => self.render(StatusCode::OK, template, view).await,
            Ok(Page::Json(view)) => json_reply(StatusCode::OK, &view),
            Ok(Page::Asset { content_type, text }) => {
                make_reply(StatusCode::OK, content_type, text.into())
            }
            Ok(Page::Redirect(path)) => redirect(&path),
            Ok(Page::Download { name, size, content }) => download(&name, size, content),
            Err(error) => self.error_reply(error).await,
        }
    }

    async fn error_reply(self, PageError { status, message }: PageError) -> Reply {
        let view = json!({"title": status.canonical_reason(), "error": message});
        let mut reply = self.render(status, template!("error.html"), view).await;
        if status == StatusCode::UNAUTHORIZED {
            set_header(&mut reply, WWW_AUTHENTICATE, "Bearer");
        }
        reply
    }

    /// Renders on a blocking thread, because the control core also runs the scheduler.
    pub(crate) async fn render(
        self,
        status: StatusCode,
        template: Template,
        mut view: Value,
    ) -> Reply {
        let render = move || {
            if self.wants_json {
                return Ok(json_reply(status, &view));
            }
            if let Some(fields) = view.as_object_mut() {
                fields.insert("site".to_owned(), json!(self));
            }
            templates::render(template, &view)
                .map(|html| make_reply(status, HTML_TYPE, html.into()))
                .map_err(|error| error.to_string())
        };
        let rendered = tokio::task::spawn_blocking(render).await;
        rendered.unwrap_or_else(|error| Err(error.to_string())).unwrap_or_else(|error| {
            tracing::error!(error, template = template.name, "can't render a page");
            text_reply(StatusCode::INTERNAL_SERVER_ERROR, "can't render the page: see the log\n")
        })
    }
}

fn json_reply(status: StatusCode, view: &Value) -> Reply {
    make_reply(status, JSON_TYPE, escape_controls(&format!("{view:#}\n")).into_owned().into())
}

pub(crate) fn redirect(path: &str) -> Reply {
    let mut reply = text_reply(StatusCode::SEE_OTHER, "");
    set_header(&mut reply, LOCATION, path);
    reply
}

fn download(path: &str, size: Option<u64>, content: FileContent) -> Reply {
    let mut reply = make_reply(StatusCode::OK, "application/octet-stream", Bytes::new());
    let frames = content.map_ok(|mut data| {
        stream::iter(std::iter::from_fn(move || {
            let piece = data.split_to(data.len().min(FRAME_BYTES_MAX));
            (!piece.is_empty()).then(|| Ok(Frame::data(piece)))
        }))
    });
    *reply.body_mut() = StreamBody::new(frames.try_flatten()).boxed_unsync();
    let name = path.rsplit('/').next().unwrap_or(path).chars().take(FILE_NAME_CHARS_MAX);
    let name = url_encode(&name.collect::<String>());
    set_header(&mut reply, CONTENT_DISPOSITION, &format!("attachment; filename*=UTF-8''{name}"));
    set_header(&mut reply, CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox");
    if let Some(size) = size {
        reply.headers_mut().insert(CONTENT_LENGTH, size.into());
    }
    reply
}

pub(crate) fn set_header(reply: &mut Reply, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        reply.headers_mut().insert(name, value);
    }
}

pub(crate) fn text_reply(status: StatusCode, text: &'static str) -> Reply {
    make_reply(status, TEXT_TYPE, text.into())
}

pub(crate) fn make_reply(status: StatusCode, content_type: &'static str, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body).map_err(|never| match never {}).boxed_unsync());
    *reply.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        // Pages are private, and out of date a moment later.
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, CONTENT_SECURITY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, browsers would send the login form with `Origin: null`.
        (REFERRER_POLICY, "same-origin"),
    ] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}
