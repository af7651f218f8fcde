//! Parts of Remote Execution API messages that several services read and write: digests, and what a
//! build tool says about itself beside a request.

use base::digest::{Digest, DigestFunction, digest_from_proto};
pub use base::digest::{decode_plain_digest, digest_message as digest_to_proto};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use proto::{
    message_fields::{InvalidMessage, MessageFields},
    node::InvocationFile,
    reapi,
};
use tonic::Status;

/// The longest instance name.
pub const INSTANCE_BYTES_MAX: usize = 1024;

/// The header with which build tools describe themselves and their build (REAPI, RequestMetadata).
pub const REQUEST_METADATA_HEADER: &str = "build.bazel.remote.execution.v2.requestmetadata-bin";

/// The same in an earlier version of the API. Pants still uses it.
const OLD_REQUEST_METADATA_HEADER: &str =
    "google.devtools.remoteexecution.v1test.requestmetadata-bin";

/// The header with the RequestMetadata of a request.
pub fn request_metadata_value(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(REQUEST_METADATA_HEADER).or_else(|| headers.get(OLD_REQUEST_METADATA_HEADER))
}

/// The bytes in a header whose name ends in `-bin`. gRPC allows base64 with and without padding.
pub fn decode_binary_header(value: &HeaderValue) -> Option<Bytes> {
    let mut decoded = Vec::new();
    decode_binary_header_into(value.as_bytes(), &mut decoded)?;
    Some(decoded.into())
}

/// The same into a buffer that is reused.
pub fn decode_binary_header_into<'a>(text: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let text = text.strip_suffix(b"==").or_else(|| text.strip_suffix(b"=")).unwrap_or(text);
    buffer.clear();
    base64_simd::STANDARD_NO_PAD.decode_append(text, buffer).ok()?;
    Some(buffer)
}

/// The digest function of a request. One that names none means SHA-256.
pub fn parse_digest_function(wire: i32) -> Result<DigestFunction, Status> {
    use reapi::digest_function::Value;
    match Value::try_from(wire) {
        Ok(Value::Unknown | Value::Sha256) => Ok(DigestFunction::Sha256),
        Ok(Value::Blake3) => Ok(DigestFunction::Blake3),
        Ok(other) => Err(Status::invalid_argument(format!(
            "digest function {} is not supported; use SHA256 or BLAKE3",
            other.as_str_name()
        ))),
        Err(_) => Err(Status::invalid_argument(format!("digest function {wire} is unknown"))),
    }
}

pub use base::digest::digest_function_to_proto;

/// A Digest message as a client sent it, valid or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentDigest<'a> {
    pub hash: &'a str,
    pub size_bytes: i64,
}

impl<'a> SentDigest<'a> {
    pub fn decode(message: &'a [u8]) -> Result<Self, InvalidMessage> {
        Self::default().merge(message)
    }

    /// The same with the fields that `message` has. So protobuf joins a message that is sent twice.
    pub fn merge(mut self, message: &'a [u8]) -> Result<Self, InvalidMessage> {
        for field in MessageFields::new(message) {
            match field? {
                (1, value) => self.hash = value.text()?,
                (2, value) => self.size_bytes = value.signed()?,
                _ => {}
            }
        }
        Ok(self)
    }

    /// # Errors
    /// INVALID_ARGUMENT.
    pub fn parse(self, function: DigestFunction) -> Result<Digest, Status> {
        Digest::parse(function, self.hash, self.size_bytes)
            .map_err(|bad| Status::invalid_argument(bad.to_string()))
    }
}

impl<'a> From<&'a reapi::Digest> for SentDigest<'a> {
    fn from(digest: &'a reapi::Digest) -> Self {
        Self { hash: &digest.hash, size_bytes: digest.size_bytes }
    }
}

/// A digest of a request, where one is required.
pub fn parse_digest<'a>(
    sent: Option<impl Into<SentDigest<'a>>>,
    function: DigestFunction,
) -> Result<Digest, Status> {
    let sent = sent.ok_or_else(|| Status::invalid_argument("a digest is missing"))?;
    sent.into().parse(function)
}

/// The digest of a file that a build event names, if it was uploaded.
pub fn file_digest(file: &InvocationFile) -> Option<Digest> {
    digest_from_proto(parse_digest_function(file.digest_function).ok()?, file.digest.as_ref())
}
