//! Caches who a credential belongs to, so that each is checked once. Keys are salted hashes: the
//! credentials themselves are not kept.

use crate::auth::{access_denied::AccessDenied, caller::Caller};
use crossbeam_utils::CachePadded;
use parking_lot::Mutex;
use ring::{
    digest::{Context, SHA256},
    rand::{SecureRandom, SystemRandom},
};
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::SystemTime,
};

/// Each shard has its own lock, because all cores use the cache.
const SHARDS: usize = 16;
/// The oldest entry is removed first.
const SHARD_LEN_MAX: usize = 1024;

pub(crate) type CredentialKey = [u8; 32];

#[derive(Clone)]
pub(crate) struct CachedVerdict {
    pub verdict: Result<Caller, AccessDenied>,
    /// `None` for a verdict that is valid until the credentials are reloaded.
    pub(crate) valid_until: Option<SystemTime>,
    /// The generation of credentials that the verdict is based on.
    pub(crate) generation: u64,
}

impl CachedVerdict {
    fn is_valid(&self, generation: u64, now: impl FnOnce() -> SystemTime) -> bool {
        self.generation == generation && self.valid_until.is_none_or(|until| now() < until)
    }
}

/// The cached verdict for the requests of one connection that have the same headers. It is an
/// extension of those requests, and saves them the hash and the lock that all cores share.
#[derive(Clone, Default)]
pub struct VerdictMemo(Arc<Mutex<Option<CachedVerdict>>>);

impl VerdictMemo {
    pub(crate) fn get(&self, generation: u64) -> Option<Result<Caller, AccessDenied>> {
        let memo = self.0.lock();
        let valid = memo.as_ref().filter(|cached| cached.is_valid(generation, SystemTime::now));
        valid.map(|cached| cached.verdict.clone())
    }

    pub(crate) fn set(&self, cached: Option<CachedVerdict>) {
        *self.0.lock() = cached;
    }
}

pub(crate) struct CredentialCache {
    salt: [u8; 32],
    shards: [CachePadded<Mutex<CacheShard>>; SHARDS],
}

#[derive(Default)]
struct CacheShard {
    verdicts: HashMap<CredentialKey, CachedVerdict>,
    /// Keys in the order in which they were added.
    oldest_first: VecDeque<CredentialKey>,
}

impl CredentialCache {
    pub(crate) fn new() -> Result<Self, ring::error::Unspecified> {
        let mut salt = [0; 32];
        SystemRandom::new().fill(&mut salt)?;
        Ok(Self { salt, shards: Default::default() })
    }

    /// The key for a header.
    pub(crate) fn key(&self, credential: &[u8]) -> CredentialKey {
        let mut context = Context::new(&SHA256);
        context.update(&self.salt);
        context.update(credential);
        let mut key = [0; 32];
        key.copy_from_slice(context.finish().as_ref());
        key
    }

    /// The verdict, if it is still valid.
    pub(crate) fn get(
        &self,
        key: &CredentialKey,
        generation: u64,
        now: SystemTime,
    ) -> Option<CachedVerdict> {
        let shard = self.shard(key).lock();
        let verdict = shard.verdicts.get(key)?;
        verdict.is_valid(generation, || now).then(|| verdict.clone())
    }

    pub(crate) fn put(&self, key: CredentialKey, verdict: CachedVerdict) {
        let mut shard = self.shard(&key).lock();
        if shard.verdicts.insert(key, verdict).is_none() {
            shard.oldest_first.push_back(key);
        }
        while shard.verdicts.len() > SHARD_LEN_MAX {
            let Some(oldest) = shard.oldest_first.pop_front() else { return };
            shard.verdicts.remove(&oldest);
        }
    }

    fn shard(&self, key: &CredentialKey) -> &Mutex<CacheShard> {
        &self.shards[usize::from(key[0]) % SHARDS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use config::grants::{PermissionsByInstance, ProvenIdentity};
    use std::time::Duration;

    fn verdict_for(name: &str, until: Option<SystemTime>, generation: u64) -> CachedVerdict {
        let caller =
            Caller::new(&ProvenIdentity::of_token(name, None), PermissionsByInstance::all(), None);
        CachedVerdict { verdict: Ok(caller), valid_until: until, generation }
    }

    #[test]
    fn verdicts_expire_with_time_or_generation() {
        let cache = CredentialCache::new().unwrap();
        let now = SystemTime::now();
        let later = now + Duration::from_secs(9);
        let key = cache.key(b"Bearer x");
        cache.put(key, verdict_for("a", Some(later), 1));
        assert!(cache.get(&key, 1, now).is_some());
        assert!(cache.get(&key, 2, now).is_none());
        assert!(cache.get(&key, 1, later).is_none());
        assert!(cache.get(&cache.key(b"Bearer y"), 1, now).is_none());
        assert_ne!(CredentialCache::new().unwrap().key(b"Bearer x"), key);
    }

    #[test]
    fn the_oldest_verdicts_are_removed_first() {
        let cache = CredentialCache::new().unwrap();
        let now = SystemTime::now();
        let keys: Vec<CredentialKey> = (0..SHARDS * SHARD_LEN_MAX * 2)
            .map(|n| cache.key(&n.to_be_bytes()))
            .inspect(|key| cache.put(*key, verdict_for("a", None, 0)))
            .collect();
        let found = keys.iter().filter(|key| cache.get(key, 0, now).is_some()).count();
        assert_eq!(found, SHARDS * SHARD_LEN_MAX);
        assert!(cache.get(keys.last().unwrap(), 0, now).is_some());
        for shard in &cache.shards {
            let shard = shard.lock();
            assert_eq!(shard.verdicts.len(), shard.oldest_first.len());
        }
    }
}
