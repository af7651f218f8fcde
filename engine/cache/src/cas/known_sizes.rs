//! The sizes of blobs that a full node has promised to a client but could not store. Clients of the
//! HTTP cache name a blob by its hash alone, and other caches need its size too.

use base::digest::{Digest, HASH_BYTES};
use parking_lot::Mutex;
use std::collections::HashMap;

/// Digests in each of two generations.
const GENERATION_LEN_MAX: usize = 100_000;

#[derive(Default)]
pub(crate) struct KnownSizes(Mutex<[HashMap<[u8; HASH_BYTES], Digest>; 2]>);

impl KnownSizes {
    pub(super) fn insert(&self, digests: &[Digest]) {
        let [new, old] = &mut *self.0.lock();
        for digest in digests {
            if new.len() >= GENERATION_LEN_MAX {
                *old = std::mem::take(new);
            }
            new.insert(*digest.hash(), *digest);
        }
    }

    pub(super) fn get(&self, named: &Digest) -> Option<Digest> {
        let generations = self.0.lock();
        let found = generations.iter().find_map(|digests| digests.get(named.hash()));
        found.copied().filter(|digest| digest.function() == named.function())
    }
}
