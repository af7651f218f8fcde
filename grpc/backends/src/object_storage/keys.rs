//! The names of objects, and the format of a stored action result. Both must never change: other
//! nodes, also older ones, use the same store.
//!
//! ```text
//! PREFIX/cas/sha256/ab/ab12…ef-1024    a blob's bytes, as they are
//! PREFIX/ac/sha256/cd/cd34…01          SHA-256 of what follows (32 bytes), then an ActionResult
//! ```
//! Blobs and results of another digest function have its name in place of `sha256`.
//!
//! The layout is not that of bazel-remote (`cas.v2/ab/…`). There an object has a header and
//! compressed chunks, so that its size and offsets differ from those of the blob, and all instances
//! share their action results. The directories of two letters are for file systems. The size is
//! part of the name, so that an object with a wrong size does not hide the right one.

use base::{
    digest::{Digest, DigestFunction, HASH_BYTES, hex},
    tier::results::result_key,
};
use object_store::path::Path;
use prost::Message;
use proto::reapi::ActionResult;

/// Bytes of the largest stored action result, which is read into memory.
pub(crate) const RESULT_BYTES_MAX: u64 = 64 << 20;

/// The names of objects below one prefix.
#[derive(Debug)]
pub(crate) struct ObjectKeys {
    prefix: Path,
}

impl ObjectKeys {
    pub(super) const fn new(prefix: Path) -> Self {
        Self { prefix }
    }

    /// The name of a blob.
    pub(super) fn blob(&self, digest: Digest) -> Path {
        let hash = digest.hex();
        let name = format!("{hash}-{}", digest.size());
        self.object_path("cas", digest.function(), &hash, name)
    }

    /// The name of an action result. It is the hash of instance and action, so that it is short,
    /// has no special characters, and belongs to one instance.
    pub(super) fn result(&self, instance: &str, action: Digest) -> Path {
        let key = hex(&result_key(instance, action));
        self.object_path("ac", action.function(), &key, key.clone())
    }

    /// A name without an object.
    pub(crate) fn absent_object(&self) -> Path {
        self.prefix.clone().join("probe")
    }

    fn object_path(&self, kind: &str, function: DigestFunction, hash: &str, name: String) -> Path {
        self.prefix.clone().join(kind).join(function.name()).join(&hash[..2]).join(name)
    }
}

/// Encodes an action result with its hash in front. Without the hash, a message that was truncated
/// between two fields would be a valid result with fewer outputs.
pub(crate) fn encode_result(result: &ActionResult) -> Vec<u8> {
    let encoded = result.encode_to_vec();
    let mut sealed = Vec::with_capacity(HASH_BYTES + encoded.len());
    sealed.extend_from_slice(Digest::of(&encoded).hash());
    sealed.extend_from_slice(&encoded);
    sealed
}

/// Decodes a stored action result; `None` where it is corrupt.
pub(crate) fn decode_result(sealed: &[u8]) -> Option<ActionResult> {
    let (hash, encoded) = sealed.split_at_checked(HASH_BYTES)?;
    if Digest::of(encoded).hash().as_slice() != hash {
        return None;
    }
    proto::bounded::decode(encoded).ok()
}
