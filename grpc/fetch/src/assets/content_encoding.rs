//! `Content-Encoding`, handled as in Bazel's `HttpConnector` and `HttpStream`: request gzip unless
//! the URL names a compressed file, and decode it unless the URL names a gzip file. Many servers
//! label a `.tar.gz` file itself as gzip-encoded. Other encodings are neither requested nor
//! decoded.

use crate::assets::{origin::OriginError, received_content::ReceivedContent};
use base::{blob_error::BlobError, limits::BLOB_WRITE_BYTES};
use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::{HeaderMap, header::CONTENT_ENCODING};
use reqwest::Url;
use runtime::file_system::File;
use std::io::{self, BufRead, BufReader, Read};
use tokio::task::spawn_blocking;

const COMPRESSED_EXTENSIONS: [&str; 7] = ["bz2", "gz", "jar", "tgz", "war", "xz", "zip"];
const GZIP_EXTENSIONS: [&str; 2] = ["gz", "tgz"];
/// The first byte of a gzip member.
const GZIP_MAGIC: u8 = 0x1f;

fn has_extension(url: &Url, extensions: &[&str]) -> bool {
    let extension = url.path().rsplit_once('.').map_or("", |(_, extension)| extension);
    extensions.iter().any(|known| extension.eq_ignore_ascii_case(known))
}

pub(super) fn names_compressed_file(url: &Url) -> bool {
    has_extension(url, &COMPRESSED_EXTENSIONS)
}

pub(super) fn names_gzip_file(url: &Url) -> bool {
    has_extension(url, &GZIP_EXTENSIONS)
}

pub(super) fn is_gzip_encoded(headers: &HeaderMap) -> bool {
    let encoding = headers.get(CONTENT_ENCODING).map_or(&[][..], |value| value.as_bytes());
    encoding.eq_ignore_ascii_case(b"gzip") || encoding.eq_ignore_ascii_case(b"x-gzip")
}

/// Decodes a file into `decoded`, which limits the size. Works piece by piece on blocking threads,
/// so it stops when the download times out.
pub(super) async fn decode_gzip(
    encoded: File,
    decoded: &mut ReceivedContent,
) -> Result<(), OriginError> {
    let length = encoded.length().map_err(BlobError::from)?;
    let reader = BufReader::new(FileReader { file: encoded, position: 0, length });
    let mut decoder = Some(GzDecoder::new(reader));
    while let Some(current) = decoder {
        let step = spawn_blocking(move || decode_piece(current)).await;
        let (piece, next) = step.map_err(|_| BlobError::Stopped)?.map_err(decoding_error)?;
        decoded.add(piece).await?;
        decoder = next;
    }
    Ok(())
}

/// Returns the next piece, and the decoder for the rest if there is any. Like Java and gzip, it
/// decodes concatenated members and ignores padding after the last one.
fn decode_piece<R: BufRead>(
    mut decoder: GzDecoder<R>,
) -> io::Result<(Bytes, Option<GzDecoder<R>>)> {
    let mut piece = Vec::new();
    decoder.by_ref().take(BLOB_WRITE_BYTES as u64).read_to_end(&mut piece)?;
    if piece.len() == BLOB_WRITE_BYTES {
        return Ok((piece.into(), Some(decoder)));
    }
    let mut rest = decoder.into_inner();
    let has_member = rest.fill_buf()?.first() == Some(&GZIP_MAGIC);
    Ok((piece.into(), has_member.then(|| GzDecoder::new(rest))))
}

fn decoding_error(error: io::Error) -> OriginError {
    match error.raw_os_error() {
        Some(_) => BlobError::from(error).into(),
        None => OriginError::Encoding(error.to_string()),
    }
}

struct FileReader {
    file: File,
    position: u64,
    length: u64,
}

impl Read for FileReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.length - self.position).unwrap_or(usize::MAX);
        let count = into.len().min(left);
        self.file.read_exact_at(&mut into[..count], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}
