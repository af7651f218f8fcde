//! How requests and responses are encoded: as protobuf messages after their length, or as JSON.

use action::persistent_worker_request::WorkerProtocol;
use base64::{Engine, prelude::BASE64_STANDARD};
use prost::{
    Message,
    encoding::{decode_varint, encode_varint, string},
};
use proto::worker::{Input, WorkRequest, WorkResponse};
use serde::{Deserialize, Serialize};

/// Size of one response. It has the messages of a tool; outputs are files.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Size of the longest length (a protobuf varint).
const LENGTH_BYTES_MAX: usize = 10;

/// The tags of the four fields of a WorkResponse.
const RESPONSE_TAGS: [u8; 4] = [0x08, 0x12, 0x18, 0x20];

/// The field number of `sandbox_dir` in a WorkRequest.
const SANDBOX_DIR_FIELD: u32 = 6;
/// An empty request in JSON, on a line of its own.
const JSON_PROBE: &str = "\n{}\n";

/// A WorkRequest in protobuf's JSON encoding: names in camel case, bytes in base64, no default
/// values.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JsonRequest<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    arguments: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<JsonInput<'a>>,
    #[serde(skip_serializing_if = "is_zero")]
    request_id: i32,
    #[serde(skip_serializing_if = "is_false")]
    cancel: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    sandbox_dir: &'a str,
}

#[derive(Serialize)]
struct JsonInput<'a> {
    path: &'a str,
    digest: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct JsonResponse {
    #[serde(alias = "exit_code")]
    exit_code: i32,
    output: String,
    #[serde(alias = "request_id")]
    request_id: i32,
    #[serde(alias = "was_cancelled")]
    was_cancelled: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
const fn is_zero(number: &i32) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
const fn is_false(said: &bool) -> bool {
    !*said
}

/// A response, and its encoded size.
type DecodedResponse = Option<(WorkResponse, usize)>;

fn decode_delimited(received: &[u8]) -> Result<DecodedResponse, String> {
    let mut rest = received;
    let length = match decode_varint(&mut rest) {
        Ok(length) => usize::try_from(length).unwrap_or(usize::MAX),
        Err(_) if received.len() < LENGTH_BYTES_MAX => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    check_length(length)?;
    // A worker that prints text would otherwise be waited for until the action's timeout.
    if let (true, Some(tag)) = (length > 0, rest.first())
        && !RESPONSE_TAGS.contains(tag)
    {
        return Err(match received[0] {
            b'{' => "it looks like JSON, which needs persistentWorkerProtocol=json".to_owned(),
            _ => format!("it has an unknown field tag {tag:#x}"),
        });
    }
    let Some(encoded) = rest.get(..length) else { return Ok(None) };
    let response = WorkResponse::decode(encoded).map_err(|error| error.to_string())?;
    Ok(Some((response, received.len() - rest.len() + length)))
}

fn decode_json(received: &[u8]) -> Result<DecodedResponse, String> {
    check_length(received.len())?;
    match received.trim_ascii() {
        [b'{', .., b'}'] => {}
        // The object is not complete. Parsing it again for every piece would take too long.
        [] | [b'{', ..] => return Ok(None),
        _ => return Err("it is not a JSON object".to_owned()),
    }
    let mut values = serde_json::Deserializer::from_slice(received).into_iter::<JsonResponse>();
    match values.next() {
        None => Ok(None),
        Some(Err(error)) if error.is_eof() => Ok(None),
        Some(Err(error)) => Err(error.to_string()),
        Some(Ok(JsonResponse { exit_code, output, request_id, was_cancelled })) => {
            let response = WorkResponse { exit_code, output, request_id, was_cancelled };
            Ok(Some((response, values.byte_offset())))
        }
    }
}

fn check_length(length: usize) -> Result<(), String> {
    let message = || format!("the response exceeds {RESPONSE_BYTES_MAX} bytes");
    if length > RESPONSE_BYTES_MAX { Err(message()) } else { Ok(()) }
}

/// Encodes a request.
pub(crate) fn encode(protocol: WorkerProtocol, request: &WorkRequest) -> Vec<u8> {
    match protocol {
        WorkerProtocol::Proto => request.encode_length_delimited_to_vec(),
        WorkerProtocol::Json => {
            let input = |input: &'_ Input| BASE64_STANDARD.encode(&input.digest);
            let request = JsonRequest {
                arguments: &request.arguments,
                inputs: request
                    .inputs
                    .iter()
                    .map(|one| JsonInput { path: &one.path, digest: input(one) })
                    .collect(),
                request_id: request.request_id,
                cancel: request.cancel,
                sandbox_dir: &request.sandbox_dir,
            };
            let mut line = serde_json::to_vec(&request).unwrap_or_default();
            line.push(b'\n');
            line
        }
    }
}

/// Encodes a request for a worker that has not responded yet. Bazel before 9.1 does not say
/// that a worker speaks JSON, and some such workers skip lines that they cannot parse. So a
/// protobuf request gets a line of JSON, to which they react, in a value of `sandbox_dir`. The
/// real value follows it, and protobuf keeps the last one.
pub(crate) fn encode_first(protocol: WorkerProtocol, request: &WorkRequest) -> Vec<u8> {
    if protocol == WorkerProtocol::Json {
        return encode(protocol, request);
    }
    let mut message = request.encode_to_vec();
    for value in [JSON_PROBE, &request.sandbox_dir] {
        string::encode(SANDBOX_DIR_FIELD, &value.to_owned(), &mut message);
    }
    let mut encoded = Vec::new();
    encode_varint(message.len() as u64, &mut encoded);
    encoded.append(&mut message);
    encoded
}

/// Takes the first response out of the received bytes; `None` where it is not complete.
///
/// # Errors
/// Why the bytes can be no response, whatever follows.
pub(crate) fn take_response(
    protocol: WorkerProtocol,
    received: &mut Vec<u8>,
) -> Result<Option<WorkResponse>, String> {
    let (response, taken) = match protocol {
        WorkerProtocol::Proto => match decode_delimited(received)? {
            Some(found) => found,
            None => return Ok(None),
        },
        WorkerProtocol::Json => match decode_json(received)? {
            Some(found) => found,
            None => return Ok(None),
        },
    };
    received.drain(..taken);
    Ok(Some(response))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(request_id: i32, output: &str) -> WorkResponse {
        WorkResponse { exit_code: 1, output: output.to_owned(), request_id, was_cancelled: true }
    }

    #[test]
    fn responses_are_decoded_however_they_are_split() {
        let json = br#" {"exitCode":1,"output":"a }\n","requestId":7,"wasCancelled":true}
            {"exit_code":1,"output":"","request_id":8,"was_cancelled":true,"more":{}} "#;
        let mut proto = response(7, "a }\n").encode_length_delimited_to_vec();
        proto.extend(response(8, "").encode_length_delimited_to_vec());
        proto.push(0);
        let expected = [response(7, "a }\n"), response(8, "")];
        for (protocol, whole) in
            [(WorkerProtocol::Json, &json[..]), (WorkerProtocol::Proto, &proto[..])]
        {
            for piece in [1, 2, 7, whole.len()] {
                let (mut received, mut found) = (Vec::new(), Vec::new());
                for bytes in whole.chunks(piece) {
                    received.extend_from_slice(bytes);
                    while let Some(response) = take_response(protocol, &mut received).unwrap() {
                        found.push(response);
                    }
                }
                // The empty response is one byte long.
                let last = (protocol == WorkerProtocol::Proto).then(WorkResponse::default);
                let expected: Vec<_> = expected.iter().cloned().chain(last).collect();
                assert_eq!(found, expected, "{protocol:?} by {piece}");
            }
        }
    }

    #[test]
    fn the_first_request_means_the_same_and_has_a_line_of_json() {
        for sandbox_dir in ["", "sandbox/1"].map(str::to_owned) {
            let request = WorkRequest { request_id: 2, sandbox_dir, ..WorkRequest::default() };
            let encoded = encode_first(WorkerProtocol::Proto, &request);
            assert_eq!(WorkRequest::decode_length_delimited(&*encoded).unwrap(), request);
            assert!(encoded.split(|byte| *byte == b'\n').any(|line| line == b"{}"));
        }
    }

    #[test]
    fn other_output_is_refused() {
        let long = [&b"{\"output\":\""[..], &[b'x'; RESPONSE_BYTES_MAX]].concat();
        for (protocol, received) in [
            (WorkerProtocol::Json, &b"Compiling a.java\n"[..]),
            (WorkerProtocol::Json, b"{\"exitCode\":\"no\"}"),
            (WorkerProtocol::Json, b"[1]}"),
            (WorkerProtocol::Json, &long),
            (WorkerProtocol::Proto, b"Compiling a.java\n"),
            (WorkerProtocol::Proto, b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"),
            (WorkerProtocol::Proto, b"\xff\xff\xff\xff\x01"),
        ] {
            let taken = take_response(protocol, &mut received.to_vec());
            assert!(taken.is_err(), "{protocol:?} {taken:?}");
        }
    }

    #[test]
    fn a_request_in_json_has_the_names_of_protobuf() {
        let input = Input { path: "a b".to_owned(), digest: b"0f".to_vec() };
        let request = WorkRequest {
            arguments: vec!["-x".to_owned()],
            inputs: vec![input],
            request_id: 3,
            sandbox_dir: "s/3".to_owned(),
            ..WorkRequest::default()
        };
        let line = String::from_utf8(encode(WorkerProtocol::Json, &request)).unwrap();
        let expected = r#"{"arguments":["-x"],"inputs":[{"path":"a b","digest":"MGY="}],"#;
        assert_eq!(line, format!("{expected}\"requestId\":3,\"sandboxDir\":\"s/3\"}}\n"));
        assert_eq!(encode(WorkerProtocol::Json, &WorkRequest::default()), b"{}\n");
    }
}
