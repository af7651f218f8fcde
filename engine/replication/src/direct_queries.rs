//! Small queries that a data core sends to other nodes itself ([`DirectCalls`]).
//!
//! The replicas of an item are queried in turn. If one does not respond, the whole request goes to
//! the tier thread, which handles slow and dead nodes.

use crate::placement::Placement;
use async_trait::async_trait;
use base::{digest::Digest, trace};
use bytes::Bytes;
use cache::cluster::{DirectCalls, DirectQuery, NodeQueries, NodeQuery, ResultKey};
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// Queries that wait to be sent; further ones go to the tier thread.
const QUERIES_MAX: usize = 4096;
/// Bytes of the largest blob that is read this way. The core hashes it in one go.
const BLOB_BYTES_MAX: u64 = 16 << 10;
/// Blobs in one query.
const BLOBS_MAX: usize = 64;

/// Sends the queries of one core.
#[derive(Clone)]
pub(crate) struct DirectQueries {
    queries: async_channel::Sender<DirectQuery>,
    placement: watch::Receiver<Arc<Placement>>,
    /// Not set with an upstream: a peer would query it, which takes too long for a core.
    finds_missing: bool,
    pub(super) takes_leases: bool,
}

impl DirectQueries {
    pub(super) fn new(
        placement: watch::Receiver<Arc<Placement>>,
        has_upstream: bool,
    ) -> (Self, NodeQueries) {
        let (queries, receiver) = async_channel::bounded(QUERIES_MAX);
        (Self { queries, placement, finds_missing: !has_upstream, takes_leases: true }, receiver)
    }

    pub(super) fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }

    /// `None` if the node does not answer.
    async fn send<T>(
        &self,
        node: &Arc<str>,
        query: impl FnOnce(oneshot::Sender<T>) -> NodeQuery,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.enqueue(node, query(reply));
        answer.await.ok()
    }

    /// Drops the query if too many wait.
    pub(super) fn enqueue(&self, node: &Arc<str>, query: NodeQuery) {
        let (node, takes_leases, trace) =
            (node.clone(), self.takes_leases, trace::sampled_context());
        drop(self.queries.try_send(DirectQuery { node, takes_leases, trace, query }));
    }

    /// The stored bytes of a result, if one of its replicas has it. `None` if one has not answered,
    /// or if all have to be queried for the newest one.
    pub(super) async fn find_result(&self, key: ResultKey) -> Option<Option<Bytes>> {
        let placement = self.placement();
        if placement.pending().results {
            return None;
        }
        for node in placement.nodes_to_query(&key) {
            let found = self.send(node, |reply| NodeQuery::Result(key, reply)).await?;
            if found.is_some() {
                return Some(found);
            }
        }
        Some(None)
    }
}

#[async_trait]
impl DirectCalls for DirectQueries {
    /// Reads small blobs that `is_read` allows, each from one replica.
    async fn read_blobs(
        &self,
        digests: &[Digest],
        is_read: &(dyn Fn(Digest) -> bool + Sync),
    ) -> Vec<Option<Bytes>> {
        let placement = self.placement();
        let mut reads = Vec::with_capacity(digests.len());
        for &digest in digests {
            let is_queried = digest.size() <= BLOB_BYTES_MAX && is_read(digest);
            let replica = placement.node_to_read(digest.hash()).filter(|_| is_queried);
            reads.push(
                async move { self.send(replica?, |reply| NodeQuery::Blob(digest, reply)).await },
            );
        }
        join_all(reads).await
    }

    /// The blobs that no replica has. `None` if one has not answered.
    async fn find_missing(&self, digests: &[Digest]) -> Option<Vec<Digest>> {
        if !self.finds_missing || digests.len() > BLOBS_MAX {
            return None;
        }
        let placement = self.placement();
        let (mut open, mut missing, mut rank) = (digests.to_vec(), Vec::new(), 0);
        loop {
            let mut by_node: Vec<(&Arc<str>, Vec<Digest>)> = Vec::new();
            for digest in std::mem::take(&mut open) {
                let Some(node) = placement.nodes_to_query(digest.hash()).nth(rank) else {
                    missing.push(digest);
                    continue;
                };
                match by_node.iter_mut().find(|(known, _)| Arc::ptr_eq(known, node)) {
                    Some((_, digests)) => digests.push(digest),
                    None => by_node.push((node, vec![digest])),
                }
            }
            if by_node.is_empty() {
                return Some(missing);
            }
            let mut queries = Vec::with_capacity(by_node.len());
            for (node, digests) in by_node {
                queries.push(async move {
                    let query = |reply| NodeQuery::Presence(digests.clone(), reply);
                    let found = self.send(node, query).await?;
                    let found = digests.into_iter().zip(found);
                    Some(found.filter(|(_, is_found)| !is_found).map(|(digest, _)| digest))
                });
            }
            for absent in join_all(queries).await {
                open.extend(absent?);
            }
            rank += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{members, small_placement};

    /// Asks which of some blobs are missing, where "b" has all and "c" none.
    async fn find_missing(does_c_answer: bool) -> (Option<Vec<Digest>>, Vec<Digest>) {
        let placement = small_placement("a", members(&["a", "b", "c", "d"]));
        let digests: Vec<Digest> = (0..60_u8).map(|number| Digest::of(&[number])).collect();
        let is_at_b =
            |digest: &&Digest| placement.nodes_to_query(digest.hash()).any(|node| &**node == "b");
        let expected = digests.iter().filter(|digest| !is_at_b(digest)).copied().collect();
        let (queries, asked) = DirectQueries::new(watch::channel(Arc::new(placement)).1, false);
        let answer = async {
            while let Ok(DirectQuery { node, query, .. }) = asked.recv().await {
                if let NodeQuery::Presence(digests, reply) = query
                    && (does_c_answer || &*node != "c")
                {
                    reply.send(vec![&*node == "b"; digests.len()]).unwrap();
                }
            }
        };
        tokio::select! {
            missing = queries.find_missing(&digests) => (missing, expected),
            () = answer => unreachable!("it is asked as long as the test runs"),
        }
    }

    #[tokio::test]
    async fn a_blob_is_missing_if_all_its_replicas_say_so() {
        let (missing, mut expected) = find_missing(true).await;
        let mut missing = missing.unwrap();
        missing.sort_unstable();
        expected.sort_unstable();
        assert_eq!(missing, expected);
        assert_eq!(find_missing(false).await.0, None);
    }
}
