//! Limits of requests. A reload of the settings changes most of them while requests run.

use parking_lot::RwLock;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Limits of requests. Clones share the values.
#[derive(Clone, Debug)]
pub struct RequestLimits {
    pub message_bytes_max: usize,
    reloadable: Arc<CurrentRequestLimits>,
}

/// The limits that a reload changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadableRequestLimits {
    /// Instances that the node serves; empty for all.
    pub instances: Vec<String>,
    /// Sum of the blobs in one batch, in bytes.
    pub batch_bytes_max: usize,
    /// Digests in one FindMissingBlobs.
    pub find_missing_digests_max: usize,
}

#[derive(Debug, Default)]
struct CurrentRequestLimits {
    instances_count: AtomicUsize,
    instances: RwLock<Vec<String>>,
    batch_bytes_max: AtomicUsize,
    find_missing_digests_max: AtomicUsize,
}

impl RequestLimits {
    pub fn new(message_bytes_max: usize, initial: ReloadableRequestLimits) -> Self {
        let limits = Self { message_bytes_max, reloadable: Arc::default() };
        limits.replace(initial);
        limits
    }

    /// Requests that run may still see the old values.
    pub fn replace(&self, next: ReloadableRequestLimits) {
        let ReloadableRequestLimits { instances, batch_bytes_max, find_missing_digests_max } = next;
        let reloadable = &self.reloadable;
        reloadable.batch_bytes_max.store(batch_bytes_max, Ordering::Relaxed);
        reloadable.find_missing_digests_max.store(find_missing_digests_max, Ordering::Relaxed);
        // A panic can't leave the list half written.
        let mut served = reloadable.instances.write();
        // Within the lock, so that the count always belongs to the list. It spares requests the
        // lock where all instances are served.
        reloadable.instances_count.store(instances.len(), Ordering::Release);
        *served = instances;
    }

    pub(crate) fn serves_instance(&self, instance: &str) -> bool {
        if self.reloadable.instances_count.load(Ordering::Acquire) == 0 {
            return true;
        }
        let served = self.reloadable.instances.read();
        served.is_empty() || served.iter().any(|name| name == instance)
    }

    /// Sum of the blobs in one batch, in bytes.
    pub fn batch_bytes_max(&self) -> usize {
        self.reloadable.batch_bytes_max.load(Ordering::Relaxed)
    }

    /// Digests in one FindMissingBlobs.
    pub fn find_missing_digests_max(&self) -> usize {
        self.reloadable.find_missing_digests_max.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_limits_apply_to_all_clones() {
        let of = |instances: &[&str], bound| ReloadableRequestLimits {
            instances: instances.iter().map(|&name| name.to_owned()).collect(),
            batch_bytes_max: bound,
            find_missing_digests_max: bound + 1,
        };
        let bounds = RequestLimits::new(10, of(&[], 1));
        let clone = bounds.clone();
        for (instances, asked, expect) in [
            (&[][..], "any", true),
            (&["main"], "any", false),
            (&["main", "any"], "any", true),
            (&["main", ""], "", true),
            (&[], "any", true),
        ] {
            bounds.replace(of(instances, 7));
            assert_eq!(clone.serves_instance(asked), expect, "{instances:?}");
            assert_eq!((clone.batch_bytes_max(), clone.find_missing_digests_max()), (7, 8));
        }
    }
}
