//! The chunk list of a blob: a record that names the blob and its chunks as outputs.

use crate::action_cache::decode_stored;
use base::{
    chunking::ChunkingFunction,
    digest::{Digest, DigestFunction, HASH_BYTES, Hasher, digest_message},
    tier::results::result_key,
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use proto::reapi::{ActionResult, OutputFile};
use store::{Store, blob::Result};

/// The instance of all chunk lists, because instances share the CAS. No client can name it.
pub(crate) const LISTS_INSTANCE: &str = "\0chunks";

/// Blobs up to this size are always stored whole. A larger one is read from its chunks only if none
/// of them exceeds it, so reassembly is never recursive.
pub(crate) const CHUNK_BYTES_MAX: u64 = *ChunkingFunction::FastCdc2020.chunk_bytes().end();

/// The minimum average chunk size of such a blob. Clients may cut blobs as they like, and each
/// chunk costs a request to the store.
const MEAN_CHUNK_BYTES_MIN: u64 = 64 << 10;

/// A list that this node has stored, from which the blob can be read.
pub(super) struct StoredList {
    key: [u8; HASH_BYTES],
    pub(super) blob: Digest,
    pub(super) chunks: Vec<Digest>,
}

impl StoredList {
    /// A list for the blob with the function and hash of `named`, whatever its size. This does not
    /// count as a use, and the chunks may be missing.
    pub(super) async fn find(store: &Store, named: Digest) -> Result<Option<Self>> {
        let keys = list_keys(named);
        let stored = try_join_all(keys.iter().map(|key| store.peek_action_result(*key))).await?;
        let mut lists = keys.into_iter().zip(stored).filter_map(|(key, stored)| {
            let (blob, chunks) = decode_stored_list(&stored?, named.function())?;
            let is_readable = blob.hash() == named.hash()
                && blob.size() > CHUNK_BYTES_MAX
                && chunks.len() as u64 <= blob.size() / MEAN_CHUNK_BYTES_MIN
                && chunks.iter().all(|chunk| chunk.size() <= CHUNK_BYTES_MAX);
            is_readable.then_some(Self { key, blob, chunks })
        });
        Ok(lists.next())
    }

    /// As [`Self::find`], if all chunks are there. This counts as a use of them and of the list.
    pub(super) async fn find_renewed(store: &Store, named: Digest) -> Result<Option<Self>> {
        match Self::find(store, named).await? {
            Some(list) if list.renew(store).await? => Ok(Some(list)),
            _ => Ok(None),
        }
    }

    /// Whether all chunks are present. This uses them on behalf of `store`.
    pub(super) async fn is_complete(&self, store: &Store) -> Result<bool> {
        Ok(store.find_missing(self.chunks.clone()).await?.is_empty())
    }

    /// As [`Self::is_complete`], and also notes a use of the list.
    pub(super) async fn renew(&self, store: &Store) -> Result<bool> {
        if !self.is_complete(store).await? {
            return Ok(false);
        }
        store.extend_leases(Vec::new(), vec![self.key], 0).await?;
        Ok(true)
    }
}

/// The keys under which the store keeps the lists of a blob, whatever its size.
pub(crate) fn list_keys(blob: Digest) -> Vec<[u8; HASH_BYTES]> {
    let functions = [None].into_iter().chain(ChunkingFunction::ALL.map(Some));
    let key = |function| result_key(LISTS_INSTANCE, list_key(blob, function));
    functions.map(key).collect()
}

/// The blob and the chunks of a stored list; `None` if it is damaged.
pub(crate) fn decode_stored_list(
    stored: &Bytes,
    function: DigestFunction,
) -> Option<(Digest, Vec<Digest>)> {
    decode_list(&decode_stored(stored)?, function)
}

/// The action under which the action cache keeps a list. No Action message has this digest.
pub(super) fn list_key(blob: Digest, function: Option<ChunkingFunction>) -> Digest {
    let mut hasher = Hasher::new(blob.function());
    hasher.update(b"ringforge: chunks\0");
    hasher.update(&[function.map_or(0, |function| function as u8)]);
    hasher.update(blob.hash());
    hasher.finish()
}

pub(super) fn encode_list(blob: Digest, chunks: &[Digest]) -> ActionResult {
    let output = |digest: &Digest| OutputFile {
        digest: Some(digest_message(digest)),
        ..OutputFile::default()
    };
    let output_files = [blob].iter().chain(chunks).map(output).collect();
    ActionResult { output_files, ..ActionResult::default() }
}

/// The blob and its chunks; `None` if this is not a chunk list.
pub(super) fn decode_list(
    result: &ActionResult,
    function: DigestFunction,
) -> Option<(Digest, Vec<Digest>)> {
    let digests = result.output_files.iter().map(|file| {
        let digest = file.digest.as_ref()?;
        Digest::parse(function, &digest.hash, digest.size_bytes).ok()
    });
    let digests: Vec<Digest> = digests.collect::<Option<_>>()?;
    let (blob, chunks) = digests.split_first()?;
    let bytes = chunks.iter().fold(0_u64, |sum, chunk| sum.saturating_add(chunk.size()));
    (bytes == blob.size()).then(|| (*blob, chunks.to_vec()))
}
