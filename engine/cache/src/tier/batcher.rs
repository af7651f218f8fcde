//! [`Batcher`]: sends small queries in shared calls, at the times that [`CombinedQueries`] chooses.

use crate::{CombinedQueries, transfer_threads::Caller};
use base::tier::ServerNumber;
use futures_util::{
    future::{FutureExt, OptionFuture},
    stream::{FuturesUnordered, StreamExt},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

/// Queries share a call if they have the same server, and all or none of them take leases.
type CallKey = (ServerNumber, bool);

/// A call counts as in flight until this is dropped.
pub type CallInFlight = oneshot::Sender<()>;

/// Accepts queries from the requests of a [`RequestPool`](crate::RequestPool). They wait for their
/// responses, so the pool limits the queries.
pub struct Batcher<Q>(mpsc::UnboundedSender<(ServerNumber, Caller, Q, u64)>);

impl<Q: Send + 'static> Batcher<Q> {
    /// Returns the batcher and its work, which makes each call with `send`.
    pub fn new<F: Future<Output = ()> + Send + 'static>(
        mut waiting: CombinedQueries<CallKey, (Caller, Q)>,
        send: impl Fn(Vec<Q>, CallInFlight) -> F + Send,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (queries, mut inbox) = mpsc::unbounded_channel::<(_, Caller, _, _)>();
        let work = async move {
            let mut calls = FuturesUnordered::new();
            let mut call_ends = FuturesUnordered::new();
            let mut received = Vec::new();
            loop {
                let next_call = waiting.next_call_at().map(sleep_until);
                tokio::select! {
                    biased;
                    Some(()) = calls.next() => {}
                    Some(key) = call_ends.next() => waiting.end_call(key),
                    1.. = inbox.recv_many(&mut received, usize::MAX) => {}
                    Some(()) = OptionFuture::from(next_call) => {}
                    else => return,
                }
                let now = Instant::now();
                for (server, caller, query, bytes) in received.drain(..) {
                    waiting.add((server, caller.takes_leases), (caller, query), bytes, now);
                }
                while let Some((key, queries)) = waiting.begin_call(now) {
                    let (callers, queries): (Vec<_>, _) = queries.into_iter().unzip();
                    // The call belongs to the span of a request that is traced.
                    let span = callers.into_iter().find_map(|caller| caller.span);
                    let caller = Caller { span, takes_leases: key.1 };
                    let (in_flight, ended) = oneshot::channel();
                    calls.push(caller.scope(Box::pin(send(queries, in_flight))));
                    call_ends.push(ended.map(move |_| key));
                }
            }
        };
        (Self(queries), work)
    }

    /// Adds a query about this many bytes. A stopping node drops it.
    pub fn add(&self, server: ServerNumber, query: Q, bytes: u64) {
        drop(self.0.send((server, Caller::current(), query, bytes)));
    }
}
