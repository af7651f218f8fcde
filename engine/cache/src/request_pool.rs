//! [`RequestPool`]: runs requests to other caches, for callers on any thread.
//!
//! 1. A request of many bytes goes to the transfer thread of its hash, any other to the tier
//!    thread.
//! 2. It waits in that thread's queue while the thread runs as many requests as the pool allows. A
//!    full queue refuses it.
//! 3. It runs to its end even if its caller has gone, because other requests may depend on it.
//!
//! Each tier has its own pool, so a tier that hangs delays no other.

use crate::transfer_threads::{Caller, TransferKey, run_on_thread, thread_count};
use base::blob_error::BlobError;
use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, join, join_all},
};
use std::sync::{Arc, OnceLock};
use store::blob::Result;
use tokio::sync::oneshot;

/// Requests that wait for one thread. Callers that race may exceed it by one each.
const WAITING_MAX: usize = 4096;

type Queue = async_channel::Sender<BoxFuture<'static, ()>>;

/// The queues of one pool. Clones share them.
#[derive(Clone)]
pub struct RequestPool {
    tier_thread: Queue,
    transfer_threads: Arc<OnceLock<Vec<Queue>>>,
}

impl RequestPool {
    /// Returns a pool that runs `running_max` requests on each thread, and its work, which must run
    /// on the tier thread. Dropping the work cancels all requests.
    pub fn new(running_max: usize) -> (Self, impl Future<Output = ()> + Send) {
        let open_queue = move |thread: Option<usize>| {
            // A bounded channel would allocate its whole capacity, for each thread and peer.
            let (queue, requests): (Queue, _) = async_channel::unbounded();
            let serve = requests.for_each_concurrent(running_max, std::convert::identity).boxed();
            (queue, run_on_thread(thread, serve).boxed())
        };
        let (tier_thread, serve) = open_queue(None);
        let pool = Self { tier_thread, transfer_threads: Arc::default() };
        let transfer_threads = pool.transfer_threads.clone();
        let work = async move {
            let (queues, others): (_, Vec<_>) =
                (0..thread_count()).map(Some).map(open_queue).unzip();
            transfer_threads.get_or_init(|| queues);
            drop(transfer_threads);
            join(serve, join_all(others)).await;
        };
        (pool, work)
    }

    /// Starts a request. The returned future only waits for its output.
    ///
    /// # Errors
    /// `Overloaded`, `Stopped`.
    pub fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        key: TransferKey,
        caller: Caller,
        request: F,
    ) -> Result<impl Future<Output = Result<T>> + Send + use<T, F>> {
        let others = self.transfer_queues();
        let queue = key.thread_among(others.len()).map_or(&self.tier_thread, |at| &others[at]);
        if queue.len() >= WAITING_MAX {
            return Err(BlobError::Overloaded);
        }
        let (reply, output) = oneshot::channel();
        // The caller may be gone.
        let request = request.map(|output| drop(reply.send(output))).boxed();
        queue.try_send(caller.scope(request)).map_err(|_| BlobError::Stopped)?;
        Ok(output.map(|output| output.map_err(|_| BlobError::Stopped)))
    }

    fn transfer_queues(&self) -> &[Queue] {
        self.transfer_threads.get().map_or(&[], Vec::as_slice)
    }

    /// The length of the longest queue, and its limit.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        let lengths = self.transfer_queues().iter().map(Queue::len);
        (lengths.fold(self.tier_thread.len(), usize::max), WAITING_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::requests_take_leases,
        transfer_threads::tests::{digest, start_threads},
    };
    use base::tier::threads::current_thread;
    use std::future::pending;

    #[tokio::test]
    async fn each_thread_has_its_own_limit_and_queue() {
        let [low, high, small] = [digest(0, 1 << 20), digest(255, 1 << 20), digest(0, 100)]
            .map(|digest| TransferKey::of([&digest]));
        start_threads(2);
        let (pool, work) = RequestPool::new(1);
        let work = tokio::spawn(work);
        let locate = |key| {
            pool.run(key, Caller::default(), async { (current_thread(), requests_take_leases()) })
        };
        assert_eq!(locate(high).unwrap().await.unwrap(), (None, false), "before the work runs");
        assert_eq!(locate(high).unwrap().await.unwrap(), (Some(1), false));

        let (started, has_started) = oneshot::channel();
        let hang = async { started.send(()).unwrap() }.then(|()| pending::<()>());
        let hanging = pool.run(high, Caller::default(), hang).unwrap();
        has_started.await.unwrap();
        (0..WAITING_MAX).for_each(|_| drop(locate(high).unwrap()));
        assert!(matches!(locate(high), Err(BlobError::Overloaded)));
        assert_eq!(pool.waiting(), (WAITING_MAX, WAITING_MAX));
        assert_eq!(locate(low).unwrap().await.unwrap().0, Some(0));
        assert_eq!(locate(small).unwrap().await.unwrap().0, None);

        work.abort();
        assert!(matches!(hanging.await, Err(BlobError::Stopped)));
    }

    #[tokio::test]
    async fn a_request_outlives_its_caller_and_the_work_ends_after_it() {
        start_threads(1);
        let (pool, work) = RequestPool::new(1);
        let (sender, mut sent) = oneshot::channel();
        drop(pool.run(TransferKey::SMALL, Caller::default(), async { sender.send(7) }));
        drop(pool);
        work.await;
        assert_eq!(sent.try_recv(), Ok(7));
    }
}
