//! Keeps every status within the header size that clients accept. grpc-java and gRPC's C library
//! reset the stream above 8 KiB, and then show neither the code nor the message.

use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};
use protocol::error_status::{shorten_message, status_to_proto};
use tonic::{Status, body::Body};

const MESSAGE: &str = "grpc-message";
const DETAILS: &str = "grpc-status-details-bin";
/// Bytes of both values together. The rest of the 8 KiB is for other headers, also of proxies.
const VALUE_BYTES_MAX: usize = 6 << 10;
/// What a detail takes besides its type and its value, at most.
const DETAIL_OVERHEAD_BYTES: usize = 12;

/// Shortens the status in the headers or trailers of a reply, if it is too long.
pub(crate) fn fit_status(headers: &mut HeaderMap) {
    let length = |headers: &HeaderMap, name| headers.get(name).map_or(0, |value| value.len());
    if length(headers, MESSAGE) + length(headers, DETAILS) <= VALUE_BYTES_MAX {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else { return };
    let mut wire = status_to_proto(&status);
    wire.message = shorten_message(status.message());
    let details = std::mem::take(&mut wire.details);
    // Percent-encoding triples a byte at most, and base64 takes four bytes for three.
    let encoded_bytes = VALUE_BYTES_MAX.saturating_sub(3 * wire.message.len()) / 4 * 3;
    let mut room = encoded_bytes.saturating_sub(wire.encoded_len());
    for mut detail in details {
        let Some(left) = room.checked_sub(detail.type_url.len() + DETAIL_OVERHEAD_BYTES) else {
            break;
        };
        detail.value.truncate(whole_fields_within(&detail.value, left));
        room = left - detail.value.len();
        wire.details.push(detail);
    }
    let encoded = if wire.details.is_empty() { Vec::new() } else { wire.encode_to_vec() };
    headers.remove(MESSAGE);
    headers.remove(DETAILS);
    // After an error the code is still there.
    let _ = Status::with_details(status.code(), wire.message, encoded.into()).add_header(headers);
}

/// Applies [`fit_status`] to a reply of tonic, whose status may also follow a stream of messages.
pub fn fit_reply_status(mut reply: Response<Body>) -> Response<Body> {
    fit_status(reply.headers_mut());
    reply.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                fit_status(trailers);
            }
            frame
        }))
    })
}

/// The length of the leading fields of a message that fit into `bytes_max`. Large details are lists
/// of violations, so the result is a valid, shorter list.
fn whole_fields_within(message: &[u8], bytes_max: usize) -> usize {
    let (mut rest, mut length) = (message, 0);
    while let Ok((tag, kind)) = decode_key(&mut rest)
        && skip_field(kind, tag, &mut rest, DecodeContext::default()).is_ok()
        && message.len() - rest.len() <= bytes_max
    {
        length = message.len() - rest.len();
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::grpc_reply::status_trailers;
    use base::digest::Digest;
    use proto::rpc::PreconditionFailure;
    use protocol::error_status::missing_inputs_status;

    #[test]
    fn a_long_status_keeps_its_code_its_ends_and_its_first_violations() {
        let missing = missing_inputs_status(String::new(), &vec![Digest::of(b"x"); 5000]);
        let long = Status::invalid_argument(format!("what {} to do", "ü".repeat(100_000)));
        let [missing, long] = [missing, long].map(|status| {
            let headers = status_trailers(&status);
            let bytes: usize = headers.values().map(http::HeaderValue::len).sum();
            assert!(bytes <= VALUE_BYTES_MAX + 2, "{bytes}");
            let fitted = Status::from_header_map(&headers).unwrap();
            assert_eq!(fitted.code(), status.code());
            fitted
        });
        assert!(long.message().starts_with("what ") && long.message().ends_with(" to do"));
        let details = status_to_proto(&missing).details;
        assert!(PreconditionFailure::decode(&*details[0].value).unwrap().violations.len() > 10);
    }
}
