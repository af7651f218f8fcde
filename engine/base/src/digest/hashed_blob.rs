//! Bytes with a digest that this process has computed, so that the store need not hash them again.

use crate::digest::{Digest, DigestFunction};
use bytes::Bytes;

/// A blob whose digest is known to match. Only hashing creates one.
#[derive(Clone, Debug)]
pub struct HashedBlob {
    digest: Digest,
    bytes: Bytes,
}

impl HashedBlob {
    /// Hashes one blob.
    #[must_use]
    pub fn new(function: DigestFunction, bytes: Bytes) -> Self {
        Self { digest: function.digest(&bytes), bytes }
    }

    /// Hashes several blobs, in parallel where that is faster.
    #[must_use]
    pub fn each(function: DigestFunction, blobs: Vec<Bytes>) -> Vec<Self> {
        let digests = function.digest_each(blobs.iter().map(|bytes| &bytes[..]));
        digests.into_iter().zip(blobs).map(|(digest, bytes)| Self { digest, bytes }).collect()
    }

    /// The digest of its bytes.
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digest
    }
}

/// Blobs to be stored together.
#[derive(Clone, Debug)]
pub struct BlobBatch {
    blobs: Vec<(Digest, Bytes)>,
    is_hashed: bool,
}

impl BlobBatch {
    /// Each blob with its actual or claimed digest.
    #[must_use]
    pub fn blobs(&self) -> &[(Digest, Bytes)] {
        &self.blobs
    }

    /// The blobs, and whether their digests are known to match.
    #[must_use]
    pub fn into_parts(self) -> (Vec<(Digest, Bytes)>, bool) {
        (self.blobs, self.is_hashed)
    }
}

impl From<Vec<(Digest, Bytes)>> for BlobBatch {
    fn from(blobs: Vec<(Digest, Bytes)>) -> Self {
        Self { blobs, is_hashed: false }
    }
}

impl From<Vec<HashedBlob>> for BlobBatch {
    fn from(blobs: Vec<HashedBlob>) -> Self {
        let blobs = blobs.into_iter().map(|blob| (blob.digest, blob.bytes)).collect();
        Self { blobs, is_hashed: true }
    }
}
