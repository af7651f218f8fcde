//! Request headers. Most requests on a connection repeat an earlier request's headers, except for
//! the varying ones; they share the parsed form.

use crate::{
    hpack::field::{FieldName, SharedField},
    service::WholeRequests,
};
use http::{
    Extensions, HeaderMap, HeaderValue, Method, Uri,
    header::CONTENT_LENGTH,
    uri::{Authority, PathAndQuery, Scheme},
};
use std::rc::Rc;

/// Different headers that are remembered for a connection.
const KNOWN_HEADS_MAX: usize = 16;

/// The values of the [varying headers](crate::Config::varying_headers), in their order. Of a
/// repeated header, the first value counts.
pub type VaryingValues = [Option<HeaderValue>; 2];

/// The headers of a request without the varying ones.
#[derive(Debug)]
pub struct Head {
    /// The method; POST for gRPC.
    pub method: Method,
    /// The path, with scheme and authority if the client sent an authority that is valid in a URI.
    pub uri: Uri,
    /// All other headers.
    pub headers: HeaderMap,
    /// What the connection adds to its requests.
    pub extensions: Extensions,
    pub(crate) content_length: Option<u64>,
    pub(crate) takes_whole: WholeRequests,
}

impl Head {
    /// Bytes of the longest request that the service gets whole.
    pub(crate) const fn whole_bytes_max(&self) -> usize {
        match self.takes_whole {
            WholeRequests::Never => 0,
            WholeRequests::UpTo(bytes) => bytes,
        }
    }
}

/// A request that breaks the rules for headers (RFC 9113, 8.1.1), with the reason for the log. Only
/// its stream ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Malformed(pub(crate) &'static str);

const MISPLACED: Malformed = Malformed("a pseudo-header is repeated, or follows a regular header");

/// The headers of the last requests.
pub(crate) struct KnownHeads {
    /// With the ids of their fields.
    known: Vec<(Box<[u64]>, Rc<Head>)>,
    /// The place for the next one.
    next: usize,
    ids: Vec<u64>,
    extensions: Extensions,
}

impl KnownHeads {
    pub(crate) fn new(extensions: Extensions) -> Self {
        Self { known: Vec::new(), next: 0, ids: Vec::new(), extensions }
    }

    /// The head of a request with these fields, and its varying values. `prepare` is
    /// called for a new head.
    pub(crate) fn head_of(
        &mut self,
        fields: &[SharedField],
        prepare: impl FnOnce(&mut Head) -> WholeRequests,
    ) -> Result<(Rc<Head>, VaryingValues), Malformed> {
        let (mut values, mut may_return) = (VaryingValues::default(), true);
        self.ids.clear();
        for field in fields {
            match field.name {
                FieldName::Varying(index) => {
                    values[index].get_or_insert_with(|| field.value.clone());
                }
                FieldName::Header(_) | FieldName::Malformed => self.ids.push(field.id),
                _ if values.iter().any(Option::is_some) => return Err(MISPLACED),
                _ => self.ids.push(field.id),
            }
            may_return &= field.may_return || matches!(field.name, FieldName::Varying(_));
        }
        if let Some((_, head)) = self.known.iter().find(|(ids, _)| **ids == *self.ids) {
            return Ok((head.clone(), values));
        }
        let mut head = build_head(fields, self.extensions.clone())?;
        head.takes_whole = prepare(&mut head);
        let head = Rc::new(head);
        if may_return {
            let known = (self.ids.as_slice().into(), head.clone());
            match self.known.get_mut(self.next) {
                Some(oldest) => *oldest = known,
                None => self.known.push(known),
            }
            self.next = (self.next + 1) % KNOWN_HEADS_MAX;
        }
        Ok((head, values))
    }
}

fn build_head(fields: &[SharedField], extensions: Extensions) -> Result<Head, Malformed> {
    let (mut method, mut scheme, mut authority, mut path) = (None, None, None, None);
    let mut headers = HeaderMap::with_capacity(fields.len());
    let mut has_headers = false;
    for field in fields {
        let pseudo = match &field.name {
            FieldName::Method => &mut method,
            FieldName::Scheme => &mut scheme,
            FieldName::Authority => &mut authority,
            FieldName::Path => &mut path,
            FieldName::Header(name) => {
                has_headers = true;
                headers.append(name, field.value.clone());
                continue;
            }
            FieldName::Varying(_) => continue,
            FieldName::Malformed => {
                return Err(Malformed("a header is invalid, or not allowed in HTTP/2"));
            }
        };
        if has_headers || pseudo.replace(field.value.as_bytes()).is_some() {
            return Err(MISPLACED);
        }
    }
    let (Some(method), Some(scheme), Some(path)) = (method, scheme, path) else {
        return Err(Malformed(":method, :scheme or :path is missing"));
    };
    let method = Method::from_bytes(method).map_err(|_| Malformed(":method is invalid"))?;
    let uri = build_uri(scheme, authority, path)?;
    let content_length = content_length(&headers)?;
    let takes_whole = WholeRequests::Never;
    Ok(Head { method, uri, headers, extensions, content_length, takes_whole })
}

fn build_uri(scheme: &[u8], authority: Option<&[u8]>, path: &[u8]) -> Result<Uri, Malformed> {
    let mut parts = http::uri::Parts::default();
    let invalid_path = Malformed(":path is invalid");
    let scheme = Scheme::try_from(scheme).map_err(|_| Malformed(":scheme is invalid"))?;
    parts.path_and_query = Some(PathAndQuery::try_from(path).map_err(|_| invalid_path)?);
    // Clients of a Unix socket send its path, which is not a valid authority. Nothing is routed by
    // the authority, so an invalid one is ignored. A URI has both parts or neither.
    if let Some(authority) = authority.and_then(|authority| Authority::try_from(authority).ok()) {
        parts.authority = Some(authority);
        parts.scheme = Some(scheme);
    }
    Uri::from_parts(parts).map_err(|_| invalid_path)
}

fn content_length(headers: &HeaderMap) -> Result<Option<u64>, Malformed> {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let Some(length) = lengths.next() else { return Ok(None) };
    if lengths.any(|other| other != length) {
        return Err(Malformed("content-length has several values"));
    }
    let length = length.to_str().ok().and_then(|digits| digits.parse().ok());
    length.map(Some).ok_or(Malformed("content-length is not a number"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hpack::Decoder;

    use http::HeaderName;

    fn decoder() -> Decoder {
        Decoder::with_varying(&["grpc-timeout", "metadata"].map(HeaderName::from_static))
    }

    fn literal(name: &str, value: &str) -> Vec<u8> {
        let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
        [vec![0x40], text(name), text(value)].concat()
    }

    /// The head of a request with these fields after `:method` and `:scheme`.
    fn head(fields: &[(&str, &str)]) -> Result<Rc<Head>, Malformed> {
        let block = fields.iter().flat_map(|(name, value)| literal(name, value));
        let block: Vec<u8> = b"\x83\x86".iter().copied().chain(block).collect();
        let mut decoded = Vec::new();
        decoder().decode(&block, &mut decoded, usize::MAX).unwrap();
        let heads = KnownHeads::new(Extensions::new()).head_of(&decoded, |_| WholeRequests::Never);
        heads.map(|(head, _)| head)
    }

    #[test]
    fn malformed_requests_are_refused() {
        for (fields, good) in [
            (&[(":path", "/a")][..], true),
            (&[(":path", "/a"), (":authority", "name:password@host:1"), ("a", "b")], true),
            (&[(":path", "*")], true),
            (&[(":path", "/a"), ("content-length", "5")], true),
            (&[], false),
            (&[(":path", "/a"), (":path", "/b")], false),
            (&[("a", "b"), (":path", "/a")], false),
            (&[("grpc-timeout", "1S"), (":path", "/a")], false),
            (&[(":path", "/a"), ("metadata", "a\nb")], false),
            (&[(":path", "/a"), (":method", "GET")], false),
            (&[(":path", "/a"), ("connection", "close")], false),
            (&[(":path", "/a"), (":authority", "a b")], true),
            (&[(":path", "/a"), (":authority", "/run/node.sock")], true),
            (&[(":path", "/a"), (":authority", "run%2Fnode.sock")], true),
            (&[(":path", "/a"), ("content-length", "-1")], false),
            (&[(":path", "/a"), ("content-length", "1"), ("content-length", "2")], false),
        ] {
            assert_eq!(head(fields).is_ok(), good, "{fields:?}");
        }
        let whole = head(&[(":path", "/a?b"), (":authority", "host"), ("a", "1"), ("a", "2")]);
        let whole = whole.unwrap();
        assert_eq!((whole.uri.to_string().as_str(), whole.headers.len()), ("http://host/a?b", 2));
    }

    #[test]
    fn requests_that_differ_in_the_varying_header_share_their_head() {
        let (mut decoder, mut heads) = (decoder(), KnownHeads::new(Extensions::new()));
        let mut ask = |block: &[u8]| {
            let mut fields = Vec::new();
            decoder.decode(block, &mut fields, usize::MAX).unwrap();
            heads.head_of(&fields, |_| WholeRequests::Never).unwrap()
        };
        let first =
            [b"\x83\x86", &*literal(":path", "/a"), &literal("grpc-timeout", "1S")].concat();
        let (first, value) = ask(&first);
        assert_eq!(value[0].as_ref().unwrap(), "1S");
        assert!(!first.headers.contains_key("grpc-timeout"));
        // The path is now the second newest field of the table.
        let (second, value) = ask(&[b"\x83\x86\xbf", &*literal("grpc-timeout", "2S")].concat());
        assert_eq!(value[0].as_ref().unwrap(), "2S");
        assert!(Rc::ptr_eq(&first, &second));
        let (third, value) = ask(&[b"\x83\x86\xc0", &*literal("a", "b")].concat());
        assert_eq!((value, Rc::ptr_eq(&first, &third)), ([None, None], false));
    }

    /// As Bazel does when its metadata has pushed the other headers out of the table.
    #[test]
    fn requests_that_repeat_their_literals_share_their_head() {
        let (mut decoder, mut heads) = (decoder(), KnownHeads::new(Extensions::new()));
        let mut prepared = 0;
        for call in 0..1000 {
            let (token, metadata) = (format!("token {}", call % 2), format!("{call:100}"));
            let sent = [(":path", "/a"), ("metadata", &metadata), ("authorization", &token)];
            let block = sent.iter().flat_map(|(name, value)| literal(name, value));
            let block: Vec<u8> = b"\x83\x86".iter().copied().chain(block).collect();
            let mut fields = Vec::new();
            decoder.decode(&block, &mut fields, usize::MAX).unwrap();
            let prepare = |_: &mut Head| {
                prepared += 1;
                WholeRequests::Never
            };
            let (head, [timeout, sent_metadata]) = heads.head_of(&fields, prepare).unwrap();
            assert_eq!(head.headers["authorization"], token);
            assert_eq!((timeout, sent_metadata), (None, Some(metadata.try_into().unwrap())));
        }
        assert_eq!(prepared, 2);
    }
}
