//! Blobs, chunks and action results for the tests.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use proto::{
    asset::Qualifier,
    reapi::{ActionResult, Digest, OutputFile},
};
use ringforge_tests::{client::digest, random_bytes};
use std::sync::LazyLock;

pub(crate) const KIB: usize = 1 << 10;
pub(crate) const MIB: usize = 1 << 20;
/// A blob of this size is stored in a segment.
pub(crate) const SMALL: usize = 3000;
/// A blob of this size has its own file, and is streamed by HTTP and between nodes.
pub(crate) const LARGE: usize = MIB + 50 * KIB;
/// A blob of this size can be stored as chunks only.
pub(crate) const CHUNKED: usize = 2 * MIB + 50 * KIB;
/// A chunk size that both chunking functions can produce.
const CHUNK_BYTES: usize = 400 * KIB;

/// Pseudo-random text of 64 bytes to [`CHUNKED`], which compresses to three quarters of its size.
/// Texts are cut from one pool, because generating each would take most of the tests' time.
pub(crate) fn text(seed: &str, length: usize) -> Bytes {
    static POOL: LazyLock<String> = LazyLock::new(|| STANDARD.encode(random_bytes("", 3 * MIB)));
    let hash = digest(seed.as_bytes()).hash;
    let offset = usize::from_str_radix(&hash[..5], 16).unwrap();
    [&hash[..], &POOL[offset..offset + length - hash.len()]].concat().into()
}

/// Cuts a blob into at least two chunks, as a client does before SpliceBlob.
pub(crate) fn cut(blob: &Bytes) -> Vec<Bytes> {
    let size = CHUNK_BYTES.min(blob.len().div_ceil(2));
    blob.chunks(size).map(|chunk| blob.slice_ref(chunk)).collect()
}

/// A result with the output file `out`.
pub(crate) fn result_with(output: &[u8]) -> ActionResult {
    let file =
        OutputFile { path: "out".into(), digest: Some(digest(output)), ..Default::default() };
    ActionResult { output_files: vec![file], ..Default::default() }
}

/// The digest of the first output file.
pub(crate) fn output_of(result: &ActionResult) -> Option<Digest> {
    result.output_files.first()?.digest.clone()
}

/// The qualifier by which a Remote Asset client names the SHA-256 of a file.
pub(crate) fn checksum(content: &[u8]) -> Qualifier {
    let hash = STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, content));
    Qualifier { name: "checksum.sri".into(), value: format!("sha256-{hash}") }
}

/// HASH/SIZE.
pub(crate) fn digest_text(digest: &Digest) -> String {
    format!("{}/{}", digest.hash, digest.size_bytes)
}
