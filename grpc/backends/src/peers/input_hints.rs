//! Names the new blobs of a forwarded action in a header, so that its executor fetches them in one
//! round trip. An edit renews every directory above it, and each level would take one.
//!
//! The client has just uploaded those directories to this node, so only the local store is read.

use base::digest::{Digest, DigestFunction, HASH_BYTES, digest_from_proto};
use cache::Cas;
use parking_lot::Mutex;
use proto::reapi::Directory;
use std::collections::HashSet;

/// For each blob its hash, and its size in two bytes.
pub const INPUT_HINTS_HEADER: &str = "ringforge-inputs-bin";
const HINT_BYTES: usize = HASH_BYTES + 2;
/// These take 1.5 KiB of `server.header_bytes_max`.
const HINTS_MAX: usize = 32;
/// The size of the directories that are decoded for one action.
const DECODED_BYTES_MAX: u64 = 128 << 10;
const SEEN_MAX: usize = 16_384;

/// The directories of earlier actions for one peer, which it probably has.
#[derive(Default)]
pub(super) struct InputHints(Mutex<HashSet<u64>>);

impl InputHints {
    /// The header's value for an action.
    pub(super) async fn encode(&self, local: &Cas, command: Digest, root: Digest) -> Vec<u8> {
        let mut hints = vec![command];
        let mut level = self.select_new(vec![root], 1);
        let mut bytes = 0;
        while !level.is_empty() {
            hints.extend(&level);
            bytes += level.iter().map(Digest::size).sum::<u64>();
            if bytes > DECODED_BYTES_MAX || hints.len() == HINTS_MAX {
                break;
            }
            let mut children = Vec::new();
            for encoded in local.get_many(level).await.into_iter().flatten().flatten() {
                let directory: Directory = proto::bounded::decode(encoded).unwrap_or_default();
                for child in directory.directories {
                    children.extend(digest_from_proto(root.function(), child.digest.as_ref()));
                }
            }
            level = self.select_new(children, HINTS_MAX - hints.len());
        }
        hints.iter().filter_map(encode_hint).flatten().collect()
    }

    /// All count as seen afterwards, because the peer reads them with a hint or without.
    fn select_new(&self, mut directories: Vec<Digest>, count_max: usize) -> Vec<Digest> {
        let mut seen = self.0.lock();
        if seen.len() >= SEEN_MAX {
            seen.clear();
        }
        directories.retain(|one| one.size() <= u16::MAX.into() && seen.insert(one.hash_prefix()));
        directories.truncate(count_max);
        directories
    }
}

fn encode_hint(digest: &Digest) -> Option<Vec<u8>> {
    Some([&digest.hash()[..], &u16::try_from(digest.size()).ok()?.to_le_bytes()].concat())
}

pub fn decode_input_hints(function: DigestFunction, header: &[u8]) -> Vec<Digest> {
    let decode = |&[hash @ .., low, high]: &[u8; HINT_BYTES]| {
        Digest::from_parts(function, hash, u16::from_le_bytes([low, high]).into())
    };
    header.as_chunks().0.iter().take(HINTS_MAX).map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_is_named_once_and_a_large_blob_never() {
        let cas = cache::Cache::stopped().cas("", cache::Access::Local);
        let [command, root, large] = [1, 300, 70_000].map(|size| Digest::of(&vec![0; size]));
        let hints = InputHints::default();
        for (command, root, expected) in [
            (command, root, vec![command, root]),
            (command, root, vec![command]),
            (large, large, vec![]),
        ] {
            let header = hints.encode(&cas, command, root).await;
            assert_eq!(decode_input_hints(DigestFunction::Sha256, &header), expected);
        }
    }
}
