//! [`SourceTracker`]: spreads a large blob from node to node when many need it at the same time.
//!
//! 1. A node that lacks a large blob asks its nearest owner where to read it.
//! 2. The owner assigns one of the owners, or a node that asked earlier. That node relays the bytes
//!    as they arrive.
//! 3. The assignments form a tree. A node gets a further reader only when the tree has grown two
//!    levels deeper, so both the depth and the load of any node grow with the logarithm of the
//!    number of readers.
//!
//! A node that only proxies the blob to a client can't relay it. So only the first reader may do
//! that, and the others store the blob.
//!
//! An assignment is only a hint: if its source fails, the reader turns to the replicas.

use base::{digest::Digest, settings::cluster::COPIES_MAX, shared_lock::SharedLock};
use cache::cluster::SourceQuery;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// After this time a tree starts again at the owners: its nodes may have left, or evicted the blob.
const TREE_LIFE: Duration = Duration::from_secs(60);
/// Blobs that are tracked, and nodes for each of them.
const TREES_MAX: usize = 1024;
const SOURCES_MAX: usize = 128;

struct Source {
    node_id: Arc<str>,
    /// Hops from an owner.
    depth: usize,
    readers: usize,
}

struct Tree {
    started_at: Instant,
    sources: Vec<Source>,
}

/// The trees by blob and zone.
#[derive(Default)]
pub(super) struct SourceTracker(SharedLock<HashMap<(Digest, Arc<str>), Tree>>);

impl SourceTracker {
    /// The node from which `reader` should read; `None` if the query names no replica, or is a
    /// proxy's for a blob that has had a reader.
    pub(super) fn assign(&self, reader: Arc<str>, query: SourceQuery) -> Option<Arc<str>> {
        let mut trees = self.0.lock();
        let key = (query.digest, query.zone);
        if trees.get(&key).is_none_or(|tree| tree.started_at.elapsed() >= TREE_LIFE) {
            if trees.len() >= TREES_MAX {
                // Most blobs have one reader.
                trees.retain(|_, tree| tree.sources.iter().filter(|one| one.depth > 0).count() > 1);
                if trees.len() >= TREES_MAX / 2 {
                    trees.clear();
                }
            }
            let owners = query.replicas.into_iter().take(COPIES_MAX);
            let sources = owners.map(|node_id| Source { node_id, depth: 0, readers: 0 }).collect();
            trees.insert(key.clone(), Tree { started_at: Instant::now(), sources });
        } else if query.is_proxy {
            return None;
        }
        let sources = &mut trees.get_mut(&key)?.sources;
        sources.retain(|source| source.node_id != reader);
        let source =
            sources.iter_mut().min_by_key(|one| (one.depth + 2 * one.readers, one.readers))?;
        source.readers += 1;
        let (assigned, depth) = (source.node_id.clone(), source.depth + 1);
        if sources.len() < SOURCES_MAX && !query.is_proxy {
            sources.push(Source { node_id: reader, depth, readers: 0 });
        }
        Some(assigned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(blob: usize, zone: &str) -> SourceQuery {
        let digest = Digest::of(&blob.to_le_bytes());
        SourceQuery {
            digest,
            zone: zone.into(),
            replicas: vec!["a".into(), "b".into()],
            is_proxy: false,
        }
    }

    #[test]
    fn only_the_first_reader_may_proxy_and_it_is_no_source() {
        let tracker = SourceTracker::default();
        let assign = |reader: &str, is_proxy| {
            tracker.assign(reader.into(), SourceQuery { is_proxy, ..query(0, "") })
        };
        assert_eq!([assign("1", true), assign("2", true)], [Some("a".into()), None]);
        assert!((2..50).all(|reader| &*assign(&reader.to_string(), false).unwrap() != "1"));
    }

    #[test]
    fn no_node_sends_a_hot_blob_often() {
        for (readers, sent_max) in [(6, 1), (7, 2), (50, 4), (500, 9)] {
            let (tracker, mut sent) = (SourceTracker::default(), HashMap::<_, usize>::new());
            for reader in 0..readers {
                let source = tracker.assign(format!("{reader}").into(), query(0, "")).unwrap();
                *sent.entry(source).or_default() += 1;
            }
            assert!(sent.values().all(|count| *count <= sent_max), "{readers}: {sent:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_tree_starts_at_the_owners_in_each_zone_and_after_a_while() {
        let tracker = SourceTracker::default();
        let assign = |reader: &str, zone| tracker.assign(reader.into(), query(0, zone)).unwrap();
        assert_eq!(["1", "2", "3"].map(|reader| assign(reader, "east")).join(" "), "a b 1");
        assert_eq!(&*assign("4", "west"), "a");
        assert_ne!(&*assign("2", "east"), "2");
        tokio::time::advance(TREE_LIFE).await;
        assert_eq!(&*assign("5", "east"), "a");
        (0..3 * TREES_MAX).for_each(|blob| drop(tracker.assign("1".into(), query(blob, ""))));
        assert!(tracker.0.lock().len() <= TREES_MAX);
    }
}
