//! Copies each part of a build to the build's replicas (`placement.rs`).
//!
//! Events reach the replicas as they arrive. The rest happens here, in rounds:
//!
//! 1. The index remembers for each part a hash of the nodes that have it. A change clears it.
//! 2. When the storage nodes change, the hash is cleared for the parts that now belong elsewhere.
//! 3. Each part without a hash is sent to its replicas, once it is quiet.
//!
//! A replica that fails is avoided for a while, so its parts go to a substitute.

mod events;
mod placement;
mod records;

use self::placement::{Members, Placement};
use crate::{
    BuildContext,
    events::summary,
    nodes::{Node, calls_client},
    now_ms,
    store::{Part, Placed},
};
use backends::peers::queries::QUERY_TIMEOUT;
use cluster::StorageMember;
use proto::node::GetPlacedViewRequest;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::sync::Mutex;
use tonic::{Code, Status};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a replica is avoided after it has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(15);
/// A record is sent when it has been unchanged for this long, and for 1 ms more per KiB.
const QUIET_MS: i64 = 2000;

pub(crate) struct Replicator {
    members: Members,
    /// Held for a round.
    progress: Mutex<Progress>,
    /// The latest view in which a round has placed all parts.
    placed_view: AtomicU64,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Progress {
    failed: Vec<(Node, Instant)>,
    /// The members and the failed nodes that all hashes were last compared with.
    compared: Option<(Arc<[StorageMember]>, Vec<Node>)>,
}

impl Progress {
    fn is_usable(&self, node: &Node) -> bool {
        self.failed.iter().all(|(failed, _)| failed != node)
    }
}

impl Replicator {
    pub(crate) fn new(copies: usize, out_after: Duration) -> Self {
        Self {
            members: Members::new(copies, out_after),
            progress: Mutex::default(),
            placed_view: AtomicU64::default(),
            is_stopping: AtomicBool::default(),
        }
    }
}

impl BuildContext {
    pub(crate) fn placement(&self) -> Placement {
        let network = self.node.peers.0.as_ref();
        network.map(|network| self.replicator.members.placement(network)).unwrap_or_default()
    }

    /// Runs for as long as it is polled.
    pub(crate) async fn replicate_builds(self) {
        while self.node.peers.0.is_some() {
            tokio::time::sleep(INTERVAL).await;
            // The store logs its errors. If it is broken, waiting for its builds would not end.
            if self.replicate_once().await.is_err_and(|error| error.code() == Code::Internal) {
                self.replicator.placed_view.store(self.placement().view, Relaxed);
            }
        }
    }

    /// Sends what the replicas lack, also of running builds, before this node leaves its cluster.
    pub async fn hand_over(&self) {
        if self.node.peers.0.is_some() {
            self.replicator.is_stopping.store(true, Relaxed);
            let context = self.clone();
            let _ = self.run(async move { context.replicate_once().await }).await;
        }
    }

    /// See `GetPlacedViewResponse`.
    pub fn placed_view(&self) -> u64 {
        self.replicator.placed_view.load(Relaxed)
    }

    /// Whether each node has placed its builds on the current storage nodes. Nodes that are down or
    /// have an earlier version never will, and do not count.
    pub async fn is_placed_everywhere(&self) -> bool {
        let view = self.placement().view;
        let query =
            |peer| async { calls_client(peer).get_placed_view(GetPlacedViewRequest {}).await };
        let others = self.node.peers.query_all(QUERY_TIMEOUT, query).await;
        let mut errors = others.gaps.iter().filter_map(|gap| gap.error.as_ref());
        self.placed_view() == view
            && others.by_node.iter().all(|(_, response)| response.view == view)
            && errors.all(|error| error.code() == Code::Unimplemented)
    }

    async fn replicate_once(&self) -> Result<(), Status> {
        let mut progress = self.replicator.progress.lock().await;
        progress.failed.retain(|(_, failed)| failed.elapsed() < FAILURE_PAUSE);
        let placement = self.placement();
        let is_stopping = self.replicator.is_stopping.load(Relaxed);
        let is_leaving = is_stopping || placement.is_out();
        if is_leaving {
            self.save().await;
        }
        let failed = progress.failed.iter().map(|(node, _)| node.clone()).collect();
        let state = Some((placement.members().clone(), failed));
        if progress.compared != state && !is_stopping {
            self.clear_misplaced(&placement, &progress).await?;
            progress.compared = state;
        }
        let (mut position, mut are_all_placed) = (0, true);
        loop {
            let parts = self.with_store(move |store| store.parts(position, true)).await?;
            let Some(last) = parts.last() else { break };
            position = last.position;
            for part in parts.into_iter().filter(|one| is_leaving || is_quiet(&one.part)) {
                are_all_placed &= self.place(part, &placement, &mut progress).await?;
            }
            if self.placement().members() != placement.members() && !is_stopping {
                return Ok(());
            }
        }
        if are_all_placed && !is_stopping {
            self.replicator.placed_view.store(placement.view, Relaxed);
        }
        Ok(())
    }

    async fn clear_misplaced(
        &self,
        placement: &Placement,
        progress: &Progress,
    ) -> Result<(), Status> {
        let mut position = 0;
        while !self.replicator.is_stopping.load(Relaxed) {
            let mut parts = self.with_store(move |store| store.parts(position, false)).await?;
            let Some(last) = parts.last() else { break };
            position = last.position;
            parts.retain(|Placed { part, placement: hash, .. }| {
                let is_usable = |node: &Node| progress.is_usable(node);
                *hash != 0
                    && *hash != placement.owners_hash(part.key())
                    && *hash != placement.replicas_with_hash(part.key(), is_usable).1
            });
            self.with_store(move |store| {
                parts.iter().try_for_each(|one| store.set_placement(one, 0))
            })
            .await?;
        }
        Ok(())
    }

    /// Returns whether all replicas have the part.
    async fn place(
        &self,
        placed: Placed,
        placement: &Placement,
        progress: &mut Progress,
    ) -> Result<bool, Status> {
        let is_usable = |node: &Node| progress.is_usable(node);
        let (replicas, hash) = placement.replicas_with_hash(placed.part.key(), is_usable);
        let mut is_placed = !replicas.is_empty();
        for replica in replicas.into_iter().filter(|node| *node != Node::This) {
            let sent = match &placed.part {
                Part::Events(events) => self.complete_replica(&events.summary, &replica).await,
                // Any client can cause these records.
                Part::Calls(record) if record.is_refused => Ok(()),
                Part::Calls(record) => self.send_record(&record.summary, &replica).await,
            };
            if let Err(error) = sent {
                let error = error.message();
                tracing::debug!(?replica, error, "a node did not store a replica of a build");
                progress.failed.push((replica, Instant::now()));
                is_placed = false;
            }
        }
        if is_placed {
            self.with_store(move |store| store.set_placement(&placed, hash)).await?;
        }
        Ok(is_placed)
    }
}

fn is_quiet(part: &Part) -> bool {
    match part {
        Part::Events(events) => !summary::is_streaming(&events.summary, now_ms()),
        Part::Calls(record) => {
            now_ms() - record.summary.ended_ms >= QUIET_MS + (record.file_bytes >> 10).cast_signed()
        }
    }
}
