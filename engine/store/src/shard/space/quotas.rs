//! Quotas of instances. A blob counts for the instance that stored it until another instance uses
//! it; from then on it belongs to all. `eviction/quota_eviction.rs` enforces them.

use base::settings::store::QUOTAS_MAX;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// The instance whose quota pays for a blob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaOwner(pub(crate) u8);

impl QuotaOwner {
    /// No instance: blobs that several use, and instances without a quota.
    pub const SHARED: Self = Self(0);
}

/// On whose behalf a shard works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUser {
    /// The instance whose quota pays for what is stored; `None` for the node itself.
    pub(crate) quota_owner: Option<QuotaOwner>,
    /// Whether nobody waits for the blobs. This neither counts as a use nor leases them.
    pub(crate) is_background: bool,
    /// Whether uses count for LRU order, but lease nothing.
    pub(crate) is_unleased: bool,
}

impl StoreUser {
    /// The store itself, for work that nobody waits for.
    pub(crate) const BACKGROUND: Self =
        Self { quota_owner: None, is_background: true, is_unleased: false };

    /// Whether the blobs that it uses are protected from eviction for `store.lease`.
    #[must_use]
    pub const fn takes_leases(self) -> bool {
        !self.is_background && !self.is_unleased
    }
}

impl From<Option<QuotaOwner>> for StoreUser {
    fn from(quota_owner: Option<QuotaOwner>) -> Self {
        Self { quota_owner, ..Self::default() }
    }
}

/// The quotas of all instances that have one. Clones share the usage.
#[derive(Clone, Debug, Default)]
pub struct Quotas(Arc<[Quota]>);

/// The quota of one instance.
#[derive(Debug)]
pub struct Quota {
    /// The name of the instance.
    pub instance: String,
    /// Disk space that the instance may use for itself alone.
    pub bytes_max: u64,
    used_bytes: AtomicU64,
}

impl Quota {
    /// Disk space that it uses, as of the last check.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Notes that a shard uses `now` bytes where it used `before`.
    pub(crate) fn update_used_bytes(&self, before: u64, now: u64) {
        // The sum wraps as well, so a smaller value is right.
        self.used_bytes.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Quotas {
    /// Quotas by instance name, in bytes. Those beyond [`QUOTAS_MAX`] are ignored.
    #[must_use]
    pub fn new(quotas: impl IntoIterator<Item = (String, u64)>) -> Self {
        let quota =
            |(instance, bytes_max)| Quota { instance, bytes_max, used_bytes: AtomicU64::new(0) };
        Self(quotas.into_iter().take(QUOTAS_MAX).map(quota).collect())
    }

    /// The owner of what this instance stores.
    #[must_use]
    pub fn owner_of(&self, instance: &str) -> QuotaOwner {
        let at = self.0.iter().position(|quota| quota.instance == instance);
        QuotaOwner(at.and_then(|at| u8::try_from(at + 1).ok()).unwrap_or_default())
    }

    /// All quotas.
    pub fn iter(&self) -> impl Iterator<Item = &Quota> {
        self.0.iter()
    }
}
