//! Looks up action results at their replicas, on the tier thread. Queries for one replica share
//! calls.

use crate::fan_out::{Node, Peers, Route};
use base::tier::TierError;
use bytes::Bytes;
use cache::{Batcher, CallInFlight, action_cache, cluster::ResultKey};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::{sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::timeout};

/// How long the others may take after the first one has answered, where the newest answer counts.
const NEWEST_ANSWER: Duration = Duration::from_millis(500);

/// A lookup.
pub(super) struct ResultQuery {
    key: ResultKey,
    /// Gets the stored bytes, if another node has them.
    reply: oneshot::Sender<Bytes>,
}

impl Peers {
    /// The stored bytes of a result, if another node has it.
    pub(super) async fn find_result(
        self,
        batcher: Arc<Batcher<ResultQuery>>,
        key: ResultKey,
    ) -> Option<Bytes> {
        let placement = self.placement();
        let server = placement.first_to_query(&key).filter(|_| !placement.pending().results);
        let Some(server) = server else { return self.find_newest_result(key).await };
        let (reply, result) = oneshot::channel();
        batcher.add(server, ResultQuery { key, reply }, 0);
        result.await.ok()
    }

    /// Looks up results that have the same replica.
    pub(super) async fn find_together(self, queries: Vec<ResultQuery>, _call: CallInFlight) {
        let keys: Vec<ResultKey> = queries.iter().map(|query| query.key).collect();
        let get = |node: Node, keys| async move {
            let results = node.cache.get_results(keys).await?.into_iter();
            Ok(results.map(|result| result.ok_or(TierError::NotFound)).collect())
        };
        let replies = queries.into_iter().map(|query| Some(query.reply));
        let mut replies: Vec<_> = replies.collect();
        let answer = |position: usize, result: Bytes| {
            if let Some(reply) = replies[position].take() {
                // The caller may be gone.
                drop(reply.send(result));
            }
        };
        // A dropped sender means a miss.
        self.fan_out(Route::Lookup, &keys, get, answer).await;
    }

    /// The newest result that any of its replicas has, while results are being rebalanced.
    async fn find_newest_result(&self, key: ResultKey) -> Option<Bytes> {
        let placement = self.placement();
        let nodes = placement.nodes_to_query(&key).filter_map(|node| self.node(node).ok());
        let get = |node: Node| async move { node.cache.get_result(key).await };
        let mut answers: FuturesUnordered<_> = nodes.map(get).collect();
        let mut newest: Option<Bytes> = None;
        loop {
            let wait = if newest.is_some() { NEWEST_ANSWER } else { Duration::MAX };
            match timeout(wait, answers.next()).await {
                Ok(Some(Ok(Some(result)))) => {
                    let is_newer = |known: &Bytes| action_cache::is_newer(&result, known);
                    if newest.as_ref().is_none_or(is_newer) {
                        newest = Some(result);
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return newest,
            }
        }
    }
}
