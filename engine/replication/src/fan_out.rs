//! Sends many items to the nodes that are responsible for them: queries, reads and writes.
//!
//! 1. Send each item to its first node, or to all its replicas: one request to each node.
//! 2. If a node lacks an item, refuses it or fails, try the next one.
//! 3. If a node is slow, try the next one as well (a hedged request).
//! 4. After the replicas, try one fallback node for each replica that is down. Writers and readers
//!    use the same order, so a write to a fallback node is visible.

use crate::placement::Placement;
use base::{
    digest::{Digest, HASH_BYTES},
    tier::{TierError, TierResult, transfer_time},
};
use cache::cluster::{ClusterNodes, NodeCache, ResultKey};
use futures_util::{
    future::Either,
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// How long a node may take before a request is hedged, in addition to the time for bytes.
const HEDGE_AFTER: Duration = Duration::from_millis(100);
/// That time for a write to all replicas. A replica that is passed over misses data for a while.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// How long a client waits for nodes that it can do without.
const PATIENCE: Duration = Duration::from_secs(5);
/// Bytes that a healthy node transfers in a millisecond.
pub(super) const QUICK_BYTES_PER_MILLISECOND: u64 = 16 << 10;
/// Requests for each hedged one. If all nodes are slow, hedging makes them slower.
const REQUESTS_PER_HEDGE: u32 = 10;
/// Hedges that can be saved up. They last until a dead node is detected.
const SAVED_HEDGES_MAX: u32 = 1000;

/// Something that has replicas.
pub(super) trait Placed: Copy + Send + Sync {
    /// The hash that selects its replicas, and its bytes.
    fn hash_and_size(&self) -> (&[u8; HASH_BYTES], u64);
}

impl Placed for Digest {
    fn hash_and_size(&self) -> (&[u8; HASH_BYTES], u64) {
        (self.hash(), self.size())
    }
}

impl Placed for ResultKey {
    fn hash_and_size(&self) -> (&[u8; HASH_BYTES], u64) {
        (self, 0)
    }
}

/// Which nodes get an item, and when it is done.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Finds a node that has a blob, and gives up after [`PATIENCE`].
    Presence,
    /// Finds a node that streams a blob.
    Stream,
    /// Reads small blobs, and stops as soon as nodes have supplied some.
    FirstRead,
    /// Reads small blobs from the nodes after the first.
    FurtherRead,
    /// Reads a result. A fallback node may have an outdated one, so it never replaces a slow node.
    Lookup,
    /// Writes to one replica, and gives up after [`PATIENCE`].
    WriteOne,
    /// Writes to all replicas. This node has the items, and can be a fallback itself.
    WriteAll,
    /// Writes to all replicas for a node that is full.
    Forward,
}

impl Route {
    const fn is_to_all(self) -> bool {
        matches!(self, Self::WriteAll | Self::Forward)
    }

    const fn is_write(self) -> bool {
        self.is_to_all() || matches!(self, Self::WriteOne)
    }

    fn slow_after(self, bytes: u64) -> Duration {
        match self {
            Self::Presence | Self::Stream => HEDGE_AFTER,
            Self::WriteAll | Self::Forward => REPLACE_AFTER + transfer_time(bytes),
            _ => HEDGE_AFTER + Duration::from_millis(bytes / QUICK_BYTES_PER_MILLISECOND),
        }
    }
}

/// A token bucket that limits hedged requests.
struct HedgeBudget(AtomicU32);

impl HedgeBudget {
    const FULL: u32 = SAVED_HEDGES_MAX * REQUESTS_PER_HEDGE;

    fn count_request(&self) {
        // An error means that the bucket is full.
        let _ = self.0.try_update(Relaxed, Relaxed, |n| (n < Self::FULL).then_some(n + 1));
    }

    fn spend(&self) -> bool {
        self.0.try_update(Relaxed, Relaxed, |n| n.checked_sub(REQUESTS_PER_HEDGE)).is_ok()
    }
}

/// The state of one item. The numbers count nodes.
#[derive(Default)]
struct Progress {
    /// Nodes that must still succeed.
    wanted: u8,
    /// Nodes whose response is outstanding: in time, and overdue.
    active: u8,
    slow: u8,
    failed: u8,
    /// Nodes that were tried: of the route, and after those.
    tried: u8,
    fallbacks: u8,
    /// Whether any node has succeeded.
    is_accepted: bool,
    error: Option<TierError>,
}

impl Progress {
    /// The next node to send the item to, if it needs one.
    fn next_node<'a>(
        &mut self,
        placement: &'a Placement,
        route: Route,
        hash: &[u8; HASH_BYTES],
    ) -> Option<&'a Arc<str>> {
        while self.active < self.wanted {
            let replica = match route.is_write() {
                true => placement.nodes_to_write(hash).nth(self.tried.into()),
                false => placement.nodes_to_query(hash).nth(self.tried.into()),
            };
            if replica.is_some() {
                self.tried += 1;
                return replica;
            }
            let fallbacks_max = match route {
                Route::WriteOne => 0,
                Route::Lookup if self.slow > 0 => 0,
                Route::WriteAll | Route::Forward => self.failed + self.slow,
                // The writer passes over a fallback node that is full.
                _ => 2 * (self.failed + self.slow),
            };
            if self.fallbacks >= fallbacks_max {
                break;
            }
            let fallback = placement.fallbacks(hash).nth(self.fallbacks.into())?;
            self.fallbacks += 1;
            match (fallback, route) {
                (Some(_), _) => return fallback,
                (None, Route::WriteAll) => self.wanted -= 1,
                (None, Route::Forward) => self.failed += 1,
                (None, _) => {}
            }
        }
        None
    }

    fn record_error(&mut self, error: TierError, route: Route, is_fallback: bool) {
        self.failed += u8::from(error.is_retryable());
        match error {
            TierError::Full(_) if route.is_to_all() && is_fallback => self.failed += 1,
            // A replica may stay full for days. It catches up afterward.
            TierError::Full(_) if route.is_to_all() => self.wanted -= 1,
            error if route.is_write() || error.is_retryable() => {
                self.error = self.error.take().filter(|first| !is_down(first)).or(Some(error));
            }
            _ => {}
        }
    }

    fn outcome(self, placement: &Placement, route: Route) -> TierResult<()> {
        let is_stored = route == Route::WriteAll || (route == Route::Forward && self.is_accepted);
        match self.error {
            _ if self.wanted == 0 => Ok(()),
            // Every live node has the item, as it will when the others are declared dead.
            Some(error) if is_stored && is_down(&error) && placement.ranks_all() => Ok(()),
            Some(error) => Err(error),
            None if self.active + self.slow > 0 => Err(TierError::TimedOut),
            None => Err(TierError::NotFound),
        }
    }
}

/// Whether a node did not respond at all.
pub(super) const fn is_down(error: &TierError) -> bool {
    matches!(error, TierError::Unreachable(_) | TierError::TimedOut)
}

/// One request: the positions of its items, each with whether the node is a fallback for it.
#[derive(Default)]
struct Request {
    items: Vec<(usize, bool)>,
    is_slow: bool,
}

/// Another node.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) name: Arc<str>,
    pub(super) cache: Arc<dyn NodeCache>,
}

/// The other nodes, and what belongs to each. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) placement: watch::Receiver<Arc<Placement>>,
    pub(super) nodes: Arc<dyn ClusterNodes>,
    hedges: Arc<HedgeBudget>,
}

impl Peers {
    /// The nodes of the current `placement`.
    #[must_use]
    pub fn new(placement: watch::Receiver<Arc<Placement>>, nodes: Arc<dyn ClusterNodes>) -> Self {
        Self { placement, nodes, hedges: Arc::new(HedgeBudget(HedgeBudget::FULL.into())) }
    }

    pub(super) fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }

    pub(super) fn node(&self, name: &Arc<str>) -> TierResult<Node> {
        let gone = || TierError::Unreachable(format!("{name} is not in the cluster"));
        Ok(Node { name: name.clone(), cache: self.nodes.find(name).ok_or_else(gone)? })
    }

    /// Calls `send` for each node, which returns one result for each item that it is given. Passes
    /// each success to `accept` immediately, with the position of its item. Returns for each item
    /// `Ok`, `NotFound` if all its nodes lack it, or the error that leaves this unknown.
    pub(super) async fn fan_out<
        I: Placed,
        T,
        F: Future<Output = TierResult<Vec<TierResult<T>>>>,
    >(
        &self,
        route: Route,
        items: &[I],
        send: impl Fn(Node, Vec<I>) -> F,
        mut accept: impl FnMut(usize, T),
    ) -> Vec<TierResult<()>> {
        let placement = self.placement();
        let mut round = Round::new(&placement, route, items);
        let (mut events, mut in_flight) = (FuturesUnordered::new(), 0);
        let is_impatient = matches!(route, Route::Presence | Route::WriteOne);
        let mut patience = if is_impatient { PATIENCE } else { Duration::MAX };
        while route != Route::FirstRead || in_flight > 0 || round.wanted == items.len() {
            for (name, request) in round.next_requests() {
                self.hedges.count_request();
                let sent: Vec<I> = request.items.iter().map(|(at, _)| items[*at]).collect();
                let slow = route.slow_after(sent.iter().map(|item| item.hash_and_size().1).sum());
                patience = patience.max(PATIENCE + slow);
                let response = self.node(name).map(|node| send(node, sent));
                let number = round.requests.len();
                round.requests.push(request);
                events.push(Either::Left(async move {
                    (number, Some(async { response?.await }.await))
                }));
                events.push(Either::Right(async move {
                    sleep(slow).await;
                    (number, None)
                }));
                in_flight += 1;
            }
            if in_flight == 0 || round.wanted == 0 {
                break;
            }
            match timeout(patience, events.next()).await {
                Ok(Some((number, Some(response)))) => {
                    in_flight -= 1;
                    round.record_response(number, response, &mut accept);
                }
                Ok(Some((number, None))) => round.record_slow(number, &self.hedges),
                Ok(None) | Err(_) => break,
            }
        }
        round.progress.into_iter().map(|item| item.outcome(&placement, route)).collect()
    }

    /// As [`Self::fan_out`] for a route that needs one node, and returns the responses.
    pub(super) async fn query<I: Placed, T, F: Future<Output = TierResult<Vec<TierResult<T>>>>>(
        &self,
        route: Route,
        items: &[I],
        send: impl Fn(Node, Vec<I>) -> F,
    ) -> Vec<TierResult<T>> {
        let mut found: Vec<Option<T>> = items.iter().map(|_| None).collect();
        let outcomes = self.fan_out(route, items, send, |at, one| found[at] = Some(one)).await;
        let result = |(found, outcome): (Option<T>, TierResult<()>)| {
            outcome.map_err(inconclusive).and(found.ok_or(TierError::NotFound))
        };
        found.into_iter().zip(outcomes).map(result).collect()
    }
}

/// The failure of one node is not an outage of the cluster.
pub(super) fn inconclusive(error: TierError) -> TierError {
    match error {
        error if error.is_outage() => TierError::Inconclusive(format!("a replica {error}")),
        error => error,
    }
}

/// The state of one fan-out.
struct Round<'a, I> {
    placement: &'a Placement,
    route: Route,
    items: &'a [I],
    progress: Vec<Progress>,
    /// The sum of [`Progress::wanted`].
    wanted: usize,
    /// The items that may need another node.
    open: Vec<usize>,
    requests: Vec<Request>,
}

impl<'a, I: Placed> Round<'a, I> {
    fn new(placement: &'a Placement, route: Route, items: &'a [I]) -> Self {
        let start = |item: &I| {
            let replicas = || placement.nodes_to_write(item.hash_and_size().0).count() as u8;
            let wanted = if route.is_to_all() { replicas() } else { 1 };
            Progress { wanted, tried: (route == Route::FurtherRead).into(), ..Progress::default() }
        };
        let progress: Vec<Progress> = items.iter().map(start).collect();
        let wanted = progress.iter().map(|item| usize::from(item.wanted)).sum();
        let open = (0..items.len()).collect();
        Self { placement, route, items, progress, wanted, open, requests: Vec::new() }
    }

    /// Groups the open items by their next nodes.
    fn next_requests(&mut self) -> Vec<(&'a Arc<str>, Request)> {
        // There are few nodes and thousands of items. Equal names of one placement are one `Arc`.
        let mut requests: Vec<(&Arc<str>, Request)> = Vec::new();
        for at in self.open.drain(..) {
            let (item, hash) = (&mut self.progress[at], self.items[at].hash_and_size().0);
            let wanted = item.wanted;
            while let Some(node) = item.next_node(self.placement, self.route, hash) {
                item.active += 1;
                let known = requests.iter().position(|(name, _)| Arc::ptr_eq(name, node));
                let number = known.unwrap_or_else(|| {
                    requests.push((node, Request::default()));
                    requests.len() - 1
                });
                requests[number].1.items.push((at, item.fallbacks > 0));
            }
            self.wanted -= usize::from(wanted - item.wanted);
        }
        requests
    }

    fn record_response<T>(
        &mut self,
        number: usize,
        response: TierResult<Vec<TierResult<T>>>,
        accept: &mut impl FnMut(usize, T),
    ) {
        let Request { items, is_slow } = std::mem::take(&mut self.requests[number]);
        let mut results = response.map(Vec::into_iter);
        for (at, is_fallback) in items {
            let result = results.as_mut().map_err(|error| error.clone()).and_then(|results| {
                results.next().unwrap_or_else(|| Err(TierError::incomplete_response()))
            });
            let item = &mut self.progress[at];
            *(if is_slow { &mut item.slow } else { &mut item.active }) -= 1;
            let wanted = item.wanted;
            match result {
                _ if wanted == 0 => {}
                Ok(found) => {
                    item.wanted -= 1;
                    item.is_accepted = true;
                    accept(at, found);
                }
                Err(error) => {
                    item.record_error(error, self.route, is_fallback);
                    self.open.push(at);
                }
            }
            self.wanted -= usize::from(wanted - item.wanted);
        }
    }

    fn record_slow(&mut self, number: usize, hedges: &HedgeBudget) {
        let request = &mut self.requests[number];
        let is_needed = request.items.iter().any(|(at, _)| self.progress[*at].wanted > 0);
        if is_needed && (self.route.is_to_all() || hedges.spend()) {
            request.is_slow = true;
            for &(at, _) in &request.items {
                self.progress[at].active -= 1;
                self.progress[at].slow += 1;
                self.open.push(at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_nodes_do_not_double_all_requests() {
        let hedges = HedgeBudget(HedgeBudget::FULL.into());
        let hedged = (0..100_000).filter(|_| {
            hedges.count_request();
            hedges.spend()
        });
        assert!(hedged.count().abs_diff(10_000 + SAVED_HEDGES_MAX as usize) <= 1);
    }
}
