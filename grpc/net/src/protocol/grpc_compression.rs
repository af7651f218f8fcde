//! Decompresses the messages of requests. gRPC clients may compress each message by itself, and
//! name the compressor once in the headers (gRPC over HTTP2, Message-Encoding). Blobs have another
//! compression, inside of messages: see `zstd_stream`.

use bytes::Bytes;
use flate2::bufread::{GzDecoder, ZlibDecoder};
use http::{HeaderMap, HeaderValue};
use std::io::Read;
use tonic::{Status, metadata::MetadataValue};

pub const ENCODING_HEADER: &str = "grpc-encoding";
/// Tells a client which compressors it may use.
const ACCEPTED_HEADER: &str = "grpc-accept-encoding";
const ACCEPTED_ENCODINGS: &str = "identity,deflate,gzip";

/// How the messages of a request are compressed. The router adds it to the extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageEncoding {
    Gzip,
    /// With the header and checksum of zlib, in spite of its name.
    Deflate,
}

impl MessageEncoding {
    /// `None` for messages that are not compressed.
    ///
    /// # Errors
    /// UNIMPLEMENTED for other compressors; the status names those that the node takes.
    pub fn of_request(headers: &HeaderMap) -> Result<Option<Self>, Status> {
        match headers.get(ENCODING_HEADER).map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(None),
            Some(b"gzip") => Ok(Some(Self::Gzip)),
            Some(b"deflate") => Ok(Some(Self::Deflate)),
            Some(_) => {
                let message = format!("supported message encodings: {ACCEPTED_ENCODINGS}");
                let mut status = Status::unimplemented(message);
                let accepted = MetadataValue::from_static(ACCEPTED_ENCODINGS);
                status.metadata_mut().insert(ACCEPTED_HEADER, accepted);
                Err(status)
            }
        }
    }

    /// `None` if the message has more than `bytes_max` without its compression.
    ///
    /// # Errors
    /// INTERNAL for a damaged message.
    pub fn decompress(self, message: &[u8], bytes_max: usize) -> Result<Option<Bytes>, Status> {
        let (mut plain, read_max) = (Vec::new(), (bytes_max as u64).saturating_add(1));
        let read = match self {
            Self::Deflate => ZlibDecoder::new(message).take(read_max).read_to_end(&mut plain),
            Self::Gzip => GzDecoder::new(message).take(read_max).read_to_end(&mut plain),
        };
        read.map_err(|_| Status::internal("a compressed message is damaged"))?;
        // The connection's memory budget counts the length.
        plain.shrink_to_fit();
        Ok((plain.len() <= bytes_max).then(|| plain.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::grpc_messages::{GrpcMessageReader, MessageLimit};
    use flate2::{Compression, GzBuilder, bufread::ZlibEncoder};
    use futures_lite::future::block_on;
    use http::Extensions;
    use http_body_util::{BodyExt, Full};
    use protocol::framing::message_prefix;

    type Compress = fn(&[u8]) -> Vec<u8>;

    fn read_all(mut encoder: impl Read) -> Vec<u8> {
        let mut compressed = Vec::new();
        encoder.read_to_end(&mut compressed).unwrap();
        compressed
    }

    fn gzip(header: GzBuilder, message: &[u8]) -> Vec<u8> {
        read_all(header.buf_read(message, Compression::default()))
    }

    fn zlib(message: &[u8]) -> Vec<u8> {
        read_all(ZlibEncoder::new(message, Compression::fast()))
    }

    fn with_prefix(is_compressed: bool, message: &[u8]) -> Vec<u8> {
        let mut prefix = message_prefix(message.len()).to_vec();
        prefix[0] = u8::from(is_compressed);
        [&prefix, message].concat()
    }

    /// Decompresses a request; the error is the code of its status.
    fn decompress(encoding: MessageEncoding, request: Vec<u8>) -> Result<Vec<u8>, tonic::Code> {
        let body = Full::new(Bytes::from(request));
        let mut extensions = Extensions::new();
        extensions.insert(encoding);
        let limit = MessageLimit::Configured(100_000);
        let body = GrpcMessageReader::new(body, limit, &extensions).into_body();
        let whole = block_on(body.collect()).map_err(|status| status.code())?;
        Ok(whole.to_bytes().to_vec())
    }

    #[test]
    fn each_message_is_decompressed_by_itself() {
        let messages = [&b"text text text text"[..], b"", &[7; 9000], &[7; 100_000]];
        let plain = messages.map(|message| with_prefix(false, message)).concat();
        let compressors: [(MessageEncoding, Compress); 3] = [
            (MessageEncoding::Deflate, zlib),
            (MessageEncoding::Gzip, |m| gzip(GzBuilder::new(), m)),
            (MessageEncoding::Gzip, |m| {
                gzip(GzBuilder::new().extra("xx").filename("name").comment("comment"), m)
            }),
        ];
        for (encoding, compress) in compressors {
            let packed = messages.map(|message| with_prefix(true, &compress(message))).concat();
            assert_eq!(decompress(encoding, packed).unwrap(), plain);
            assert_eq!(decompress(encoding, plain.clone()).unwrap(), plain, "not compressed");
        }
    }

    #[test]
    fn damaged_and_huge_messages_are_refused() {
        let bomb = gzip(GzBuilder::new(), &[0; 100_001]);
        for (message, code) in [
            (&bomb[..], tonic::Code::ResourceExhausted),
            (b"", tonic::Code::Internal),
            (b"\x1f\x8b\x08\x04\0\0\0\0\0\0\xff\xff", tonic::Code::Internal),
            (b"\x1f\x8b\x08\x08\0\0\0\0\0\0no end", tonic::Code::Internal),
            (&bomb[..20], tonic::Code::Internal),
        ] {
            let request = with_prefix(true, message);
            assert_eq!(decompress(MessageEncoding::Gzip, request), Err(code), "{message:?}");
        }
        let bomb = zlib(&[0; 100_001]);
        let deflate = |message| decompress(MessageEncoding::Deflate, with_prefix(true, message));
        assert_eq!(deflate(&bomb), Err(tonic::Code::ResourceExhausted));
        let short = zlib(b"text text text text");
        for length in 0..short.len() {
            assert_eq!(deflate(&short[..length]), Err(tonic::Code::Internal), "{length} bytes");
        }
    }

    #[test]
    fn a_client_is_told_which_compressors_it_may_use() {
        let parse = |encoding| {
            let headers = HeaderMap::from_iter([(
                ENCODING_HEADER.parse().unwrap(),
                HeaderValue::from_static(encoding),
            )]);
            MessageEncoding::of_request(&headers)
        };
        assert_eq!(MessageEncoding::of_request(&HeaderMap::new()).unwrap(), None);
        assert_eq!(parse("identity").unwrap(), None);
        assert_eq!(parse("gzip").unwrap(), Some(MessageEncoding::Gzip));
        let refused = parse("snappy").unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unimplemented);
        assert_eq!(refused.metadata().get(ACCEPTED_HEADER).unwrap(), ACCEPTED_ENCODINGS);
    }
}
