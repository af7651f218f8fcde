//! Evicts the least recently used blobs of instances that exceed their quotas, except those with a
//! lease.

use crate::shard::{
    Shard,
    core_shared::share_of,
    eviction::eviction_plan::{EvictionPlan, RecordAges},
    index::{blob_entry::BlobEntry, blob_index::INDEX_PARTS},
    space::quotas::{QuotaOwner, Quotas},
};
use futures_lite::future::yield_now;
use std::{cell::RefCell, time::Duration};

/// How often a shard compares the usage with the quotas.
pub(crate) const QUOTA_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What one instance uses in a shard.
struct OwnerUsage {
    ages: RecordAges,
    bytes: u64,
}

/// What a shard uses for each instance.
#[derive(Default)]
pub(crate) struct ReportedUsage {
    /// As of its last check.
    reported: RefCell<Vec<u64>>,
    /// After the eviction that followed.
    kept: RefCell<Vec<u64>>,
}

impl ReportedUsage {
    /// Replaces what the shard reported before.
    fn report(&self, quotas: &Quotas, usage: Vec<u64>) {
        let before = self.reported.replace(usage.clone()).into_iter().chain(std::iter::repeat(0));
        for ((quota, now), before) in quotas.iter().zip(&usage).zip(before) {
            quota.update_used_bytes(before, *now);
        }
        self.kept.replace(usage);
    }

    /// Reports that the shard uses nothing any more.
    pub(crate) fn withdraw(&self, quotas: &Quotas) {
        self.report(quotas, vec![0; quotas.iter().count()]);
    }

    fn kept_bytes(&self, instance: usize) -> u64 {
        self.kept.borrow().get(instance).copied().unwrap_or(0)
    }
}

impl Shard {
    /// Evicts the least recently used blobs of instances that exceed their quotas.
    pub(crate) async fn enforce_quotas(&self) {
        let quotas = self.context.quotas.clone();
        let instances = quotas.iter().count();
        if instances == 0 {
            return;
        }
        let usage = self.usage_by_owner(instances).await;
        self.reported_usage.report(&quotas, usage.iter().map(|usage| usage.bytes).collect());
        for (at, (quota, usage)) in quotas.iter().zip(&usage).enumerate() {
            let core_part = quota.bytes_max / self.space.shards().max(1);
            let core_bytes = self.core.sum(|shard| shard.reported_usage.kept_bytes(at));
            if core_bytes > core_part && usage.bytes > 0 {
                // A little more than necessary, so that the next check does not find an excess
                // again.
                let kept = share_of(core_part / 20 * 19, usage.bytes, core_bytes);
                self.reported_usage.kept.borrow_mut()[at] = kept;
                let cutoff = EvictionPlan::for_quota_owner(
                    self.env.clock.seconds(),
                    self.context.live_settings.leases(),
                    (QuotaOwner(at as u8 + 1), usage.ages.oldest(usage.bytes - kept)),
                );
                self.evict_selected(&cutoff).await;
            }
        }
    }

    async fn usage_by_owner(&self, instances: usize) -> Vec<OwnerUsage> {
        let (now, goal) = (self.env.clock.seconds(), self.context.live_settings.leases().goal);
        let none = |_| OwnerUsage { ages: RecordAges::new(), bytes: 0 };
        let mut usage: Vec<OwnerUsage> = (0..instances).map(none).collect();
        let mut count = |entry: &BlobEntry| {
            let Some(at) = usize::from(entry.quota_owner().0).checked_sub(1) else { return };
            let bytes = entry.files_and_bytes().1 + entry.record_bytes();
            usage[at].bytes += bytes;
            if entry.lease_left(now) == 0 {
                usage[at].ages.add(entry.eviction_age(now, goal), bytes);
            }
        };
        for part in 0..INDEX_PARTS {
            self.visit_blobs(part, &mut count).await;
            yield_now().await;
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{
        Quota,
        eviction_tests::{blobs, check_present, put_all},
        tests::{config_with, with_shards},
    };
    use base::digest::Digest;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_quota_evicts_no_blob_that_another_instance_uses() {
        let directory = tempfile::tempdir().unwrap();
        let config = config_with(directory.path(), |settings| {
            settings.lease = Duration::ZERO;
            settings.bytes_max_by_instance =
                vec![("pr".to_owned(), 2 * MIB), ("other".to_owned(), MIB)];
        });
        let quotas = config.quotas.clone();
        let (pr, other) = (Some(quotas.owner_of("pr")), Some(quotas.owner_of("other")));
        assert_eq!(quotas.owner_of("main"), QuotaOwner::SHARED);
        with_shards(config, 1, true, async move |shards| {
            let shard = &shards[0];
            let all = blobs(40, 100_000);
            let (brought, others) = all.split_at(30);
            shard.core.with_user(pr.into(), put_all(shard, brought)).await;
            shard.core.with_user(Some(QuotaOwner::SHARED).into(), put_all(shard, others)).await;
            let used = || quotas.iter().map(Quota::used_bytes).collect::<Vec<u64>>();
            // This lookup is not done for an instance.
            let digests = |blobs: &[_]| blobs.iter().map(|(digest, _)| *digest).collect();
            assert_eq!(shard.find_missing(digests(brought)), []);
            shard.enforce_quotas().await;
            assert_eq!(used(), [30 * 102_400, 0]);
            assert!(!check_present(shard, brought).await.contains(&true), "all are as old");
            assert!(!check_present(shard, others).await.contains(&false));

            shard.core.with_user(pr.into(), put_all(shard, brought)).await;
            let shared: Vec<Digest> = digests(&brought[..15]);
            for asks in [other, Some(QuotaOwner::SHARED)] {
                let find = async { shard.find_missing(shared.clone()) };
                assert_eq!(shard.core.with_user(asks.into(), find).await, []);
            }
            shard.enforce_quotas().await;
            assert_eq!(used(), [15 * 102_400, 0], "half of them is everybody's");
            assert!(!check_present(shard, &all).await.contains(&false));
        });
    }
}
