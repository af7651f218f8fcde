//! One header field, checked once: tables keep fields, and most requests only point to them.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use std::rc::Rc;

/// What a field of the table costs beside its texts (RFC 7541, 4.1).
pub(super) const OVERHEAD_BYTES: usize = 32;

/// The name of a field in a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FieldName {
    Method,
    Scheme,
    Authority,
    Path,
    Header(HeaderName),
    /// The varying header with this index.
    Varying(usize),
    /// No request may have it (RFC 9113, 8.2 and 8.3).
    Malformed,
}

#[derive(Debug)]
pub(crate) struct Field {
    /// Differs from that of every other field of the connection.
    pub(crate) id: u64,
    pub(crate) name: FieldName,
    /// The name as it was sent, for fields that repeat it.
    pub(super) name_text: Rc<[u8]>,
    pub(crate) value: HeaderValue,
    /// What it takes of a table and of a list of headers.
    pub(crate) size: usize,
    /// Whether later requests can get this same field, by its number or as a literal.
    pub(crate) may_return: bool,
}

/// Fields are shared between the table and the requests that name them.
pub(crate) type SharedField = Rc<Field>;

impl Field {
    pub(super) fn new(id: u64, (name, value): (&[u8], &[u8]), may_return: bool) -> Self {
        let name = (parse_name(name, value), name.into());
        Self { may_return, ..Self::with_name(id, name, Bytes::copy_from_slice(value)) }
    }

    /// A field whose name is parsed already.
    pub(super) fn with_name(id: u64, (name, text): (FieldName, Rc<[u8]>), value: Bytes) -> Self {
        // The client counts what it has sent, also of a malformed field.
        let size = text.len() + value.len() + OVERHEAD_BYTES;
        let (name, value) = match HeaderValue::from_maybe_shared(value) {
            Ok(value) => (name, value),
            Err(_) => (FieldName::Malformed, HeaderValue::from_static("")),
        };
        Self { id, name, name_text: text, value, size, may_return: false }
    }
}

fn parse_name(name: &[u8], value: &[u8]) -> FieldName {
    match name {
        b":method" => FieldName::Method,
        b":scheme" => FieldName::Scheme,
        b":authority" => FieldName::Authority,
        b":path" if !value.is_empty() => FieldName::Path,
        b"connection" | b"proxy-connection" | b"keep-alive" | b"transfer-encoding" | b"upgrade" => {
            FieldName::Malformed
        }
        b"te" if value != b"trailers" => FieldName::Malformed,
        // Refuses capital letters, and the colon of other pseudo-headers.
        _ => HeaderName::from_lowercase(name).map_or(FieldName::Malformed, FieldName::Header),
    }
}
