//! Maps the errors of an object store to an [`TierError`].

use base::tier::TierError;
use http::{Method, StatusCode, header::RETRY_AFTER};
use object_store::client::{HttpError, HttpErrorKind};
use protocol::connection::causes;
use std::{error::Error, time::Duration};

/// Bytes of an error's body that are read.
const BODY_BYTES_MAX: usize = 4096;

/// Characters of an error message.
const ERROR_CHARS_MAX: usize = 200;

/// An HTTP response with an error status. It travels inside of the library's own error, which drops
/// the headers and hides the status.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{status}: {body}")]
pub(crate) struct HttpFailure {
    status: StatusCode,
    retry_after: Option<Duration>,
    body: String,
}

impl HttpFailure {
    pub(super) fn new(status: StatusCode, body: &str) -> Self {
        Self { status, retry_after: None, body: body.chars().take(BODY_BYTES_MAX).collect() }
    }

    /// Reads a response, and the start of its body.
    pub(super) async fn read(mut response: reqwest::Response) -> Self {
        let (status, retry_after) = (response.status(), response.headers().get(RETRY_AFTER));
        let retry_after = retry_after
            .and_then(|after| after.to_str().ok()?.trim().parse().ok().map(Duration::from_secs));
        let mut body = Vec::new();
        while let Ok(Some(piece)) = response.chunk().await
            && body.len() < BODY_BYTES_MAX
        {
            let room = BODY_BYTES_MAX - body.len();
            body.extend_from_slice(&piece[..piece.len().min(room)]);
        }
        Self { status, retry_after, body: String::from_utf8_lossy(&body).into_owned() }
    }

    pub(crate) fn upstream_error(&self) -> TierError {
        let why = error_line(&self.to_string());
        match self.status.as_u16() {
            // 507 is the full disk of an HTTP cache.
            429 | 503 | 507 => TierError::Busy { why, retry_after: self.retry_after },
            408 | 504 => TierError::TimedOut,
            // S3 answers 400 when it has waited too long for the bytes of a request.
            400 if self.body.contains("RequestTimeout") => TierError::TimedOut,
            // The object is shorter than the offset, so it is an incomplete copy.
            416 => TierError::NotFound,
            500.. => TierError::Unreachable(why),
            _ => TierError::Refused(why),
        }
    }
}

/// Maps an error of the library.
pub(crate) fn upstream_error(error: &object_store::Error) -> TierError {
    use object_store::Error as Store;
    if let Some(answer) = find_cause::<HttpFailure>(error) {
        return answer.upstream_error();
    }
    let why = error_line(&root_cause(error).to_string());
    match error {
        Store::NotFound { source, .. } => {
            // A wrong name must not look like an empty cache.
            match source.to_string() {
                text if text.contains("NoSuchBucket") => {
                    TierError::Refused("there is no such bucket".to_owned())
                }
                text if text.contains("ContainerNotFound") => {
                    TierError::Refused("there is no such container".to_owned())
                }
                _ => TierError::NotFound,
            }
        }
        Store::Generic { .. } | Store::JoinError { .. } => {
            match find_cause::<HttpError>(error).map(HttpError::kind) {
                Some(HttpErrorKind::Timeout) => TierError::TimedOut,
                _ => TierError::Unreachable(why),
            }
        }
        _ => TierError::Refused(why),
    }
}

/// The error of a request that was not made by the library.
pub(crate) fn request_error(error: HttpError) -> TierError {
    upstream_error(&object_store::Error::Generic { store: "HTTP", source: Box::new(error) })
}

/// Whether an upload failed because another one of the same object was completed: Azure then drops
/// the parts of both, and a second attempt to complete an upload finds none.
pub(crate) fn has_lost_its_parts(error: &TierError) -> bool {
    match error {
        TierError::NotFound => true,
        TierError::Refused(why) => why == "InvalidBlockList",
        _ => false,
    }
}

pub(crate) fn find_cause<'a, T: Error + 'static>(
    error: &'a (dyn Error + 'static),
) -> Option<&'a T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// The innermost cause. The errors around it mention URLs and retries that did not happen.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

/// Shortens a message to one line. Of S3's XML only the code remains: the rest shows keys, hosts
/// and signatures.
fn error_line(text: &str) -> String {
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let line: String = match code {
        Some((code, _)) => code.chars().take(ERROR_CHARS_MAX).collect(),
        None => text.chars().take(ERROR_CHARS_MAX).collect(),
    };
    line.replace(char::is_control, " ")
}

/// Whether the library needs to see this status itself.
pub(crate) fn is_handled_by_library(method: &Method, status: StatusCode) -> bool {
    let dav = method.as_str() == "MKCOL";
    status.is_success() || dav || matches!(status.as_u16(), 304 | 401 | 403 | 404 | 409 | 412)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, body: &str) -> object_store::Error {
        let status = StatusCode::from_u16(status).unwrap();
        let retry_after = Some(Duration::from_secs(7));
        let answer = HttpFailure { retry_after, ..HttpFailure::new(status, body) };
        let source = Box::new(HttpError::new(HttpErrorKind::Decode, answer));
        object_store::Error::Generic { store: "S3", source }
    }

    #[test]
    fn each_status_has_one_meaning() {
        let cases = [
            (429, "", "busy: 429"),
            (503, "<Error><Code>SlowDown</Code></Error>", "busy: SlowDown"),
            (500, "", "can't be reached: 500"),
            (502, "", "can't be reached: 502"),
            (504, "", "timed out"),
            (408, "", "timed out"),
            (400, "<Code>RequestTimeout</Code>", "timed out"),
            (400, "<Code>InvalidRequest</Code>", "refused: InvalidRequest"),
            (301, "<Code>PermanentRedirect</Code>", "refused: PermanentRedirect"),
            (416, "", "not found"),
            (413, "", "refused: 413"),
        ];
        for (status, body, meant) in cases {
            let text = upstream_error(&answer(status, body)).to_string();
            assert!(text.starts_with(meant), "{status} {body}: {text}");
        }
    }

    #[test]
    fn a_busy_store_can_ask_for_a_pause() {
        let TierError::Busy { retry_after, .. } = upstream_error(&answer(503, "")) else {
            panic!()
        };
        assert_eq!(retry_after, Some(Duration::from_secs(7)));
    }

    #[test]
    fn an_error_is_one_short_line() {
        let text = error_line(&format!("a\nb\r{}", "c".repeat(9000)));
        assert_eq!(text.chars().count(), ERROR_CHARS_MAX);
        assert!(!text.contains(char::is_control));
    }
}
