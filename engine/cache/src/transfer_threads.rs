//! Spreads the bytes that a node exchanges with other caches over several threads.
//!
//! The tier thread combines small requests, and runs replication and the backlog. Each
//! transfer of many bytes runs on the transfer thread that the blob's hash selects. Clients keep
//! separate connections for each such thread ([`base::tier::threads`]), so that sockets, TLS,
//! encoding and checksums all run there. Without transfer threads, everything runs where it is
//! called.

use crate::cluster::{requests_take_leases, with_leases};
use base::{
    digest::{Digest, owner_of_hash},
    trace::{self, SpanContext},
};
use futures_util::future::BoxFuture;
use std::{cell::RefCell, collections::BTreeMap};
use tokio::{runtime::Handle, task::AbortHandle};

/// For fewer bytes, the two changes of thread would cost more than they take off the tier thread.
const TRANSFER_BYTES_MIN: u64 = 64 << 10;

thread_local! {
    /// Empty except on the tier thread.
    static RUNTIMES: RefCell<Vec<Handle>> = const { RefCell::new(Vec::new()) };
}

/// Lets the calling thread pass its transfers to these runtimes.
pub fn pass_transfers_to(runtimes: Vec<Handle>) {
    RUNTIMES.set(runtimes);
}

/// The number of threads to which the calling thread can pass transfers.
#[must_use]
pub fn thread_count() -> usize {
    RUNTIMES.with_borrow(Vec::len)
}

/// On whose behalf a request is made.
#[derive(Clone, Default)]
pub struct Caller {
    /// The span to which its calls belong.
    pub span: Option<SpanContext>,
    /// Whether its calls lease blobs at other nodes.
    pub takes_leases: bool,
}

impl Caller {
    /// The caller of the running request.
    pub(crate) fn current() -> Self {
        Self { span: trace::current_context(), takes_leases: requests_take_leases() }
    }

    /// Makes the calls of `request` belong to this caller.
    pub(crate) fn scope<T: 'static>(self, request: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        Box::pin(trace::in_context(self.span, with_leases(self.takes_leases, request)))
    }
}

/// One digest and the total size of some blobs, which select the thread of their transfer.
#[derive(Clone, Copy, Debug)]
pub struct TransferKey(Option<Digest>, u64);

impl TransferKey {
    /// For a request that moves few bytes.
    pub const SMALL: Self = Self(None, 0);

    /// `None` is the tier thread.
    pub(crate) fn thread_among(self, threads: usize) -> Option<usize> {
        let digest = self.0.filter(|_| threads > 0 && self.1 >= TRANSFER_BYTES_MIN)?;
        Some(owner_of_hash(digest.hash(), threads as u16).0.into())
    }

    /// For a transfer of these blobs.
    pub fn of<'a>(digests: impl IntoIterator<Item = &'a Digest>) -> Self {
        // Lists are often in the order of the shards, so the first would select the first thread.
        let end_of_hash = |digest: &Digest| digest.hash().last_chunk::<4>().copied();
        digests.into_iter().fold(Self::SMALL, |Self(chosen, bytes), digest| {
            let chosen = chosen.into_iter().chain([*digest]).min_by_key(end_of_hash);
            Self(chosen, bytes.saturating_add(digest.size()))
        })
    }

    /// For a transfer whose size is not known yet.
    #[must_use]
    pub const fn of_unknown_size(digest: Digest) -> Self {
        Self(Some(digest), u64::MAX)
    }
}

/// Moves a part of the tier thread's work to its transfer thread. Dropping the future cancels it.
pub async fn run_transfer<T: Send + 'static>(
    key: TransferKey,
    transfer: impl Future<Output = T> + Send + 'static,
) -> T {
    run_on_thread(key.thread_among(thread_count()), transfer).await
}

/// As [`run_transfer`], on a thread below [`thread_count`]. `None` is the calling thread.
pub async fn run_on_thread<T: Send + 'static>(
    thread: Option<usize>,
    transfer: impl Future<Output = T> + Send + 'static,
) -> T {
    let Some(thread) = thread else { return transfer.await };
    let transfer = Caller::current().scope(Box::pin(transfer));
    let task = RUNTIMES.with_borrow(|runtimes| runtimes[thread].spawn(transfer));
    let _cancel = CancelOnDrop(task.abort_handle());
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The node is stopping, and the caller's thread ends too.
        Err(Err(_)) => std::future::pending().await,
    }
}

struct CancelOnDrop(AbortHandle);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Divides blobs into transfers that can run in parallel: one for all small blobs, and one for the
/// others of each thread. Returns their positions in `digests`.
#[must_use]
pub fn split_by_thread(digests: &[Digest]) -> Vec<Vec<usize>> {
    let mut groups: BTreeMap<Option<usize>, Vec<usize>> = BTreeMap::new();
    for (at, digest) in digests.iter().enumerate() {
        groups.entry(TransferKey::of([digest]).thread_among(thread_count())).or_default().push(at);
    }
    groups.into_values().collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use base::digest::DigestFunction;
    use base::tier::threads::{current_thread, set_current_thread};
    use futures_util::FutureExt;
    use tokio::{runtime::Builder, sync::oneshot};

    pub(crate) fn digest(first_byte: u8, size: u64) -> Digest {
        Digest::from_parts(DigestFunction::Sha256, [first_byte; 32], size)
    }

    #[test]
    fn transfers_of_sorted_blobs_use_all_threads() {
        let mut transfers = [0; 8];
        for batch in 0..400 {
            let blob = |number: u32| Digest::of(format!("{batch} {number}").as_bytes());
            let mut digests: Vec<Digest> = (0..64).map(blob).collect();
            digests.sort_by_key(|digest| *digest.hash());
            let TransferKey(chosen, _) = TransferKey::of(&digests);
            transfers[TransferKey(chosen, u64::MAX).thread_among(transfers.len()).unwrap()] += 1;
        }
        assert!(transfers.iter().all(|count| (25..75).contains(count)), "{transfers:?}");
    }

    pub(crate) fn start_threads(count: usize) {
        let start = |number| {
            let runtime = Builder::new_current_thread().build().unwrap();
            let handle = runtime.handle().clone();
            std::thread::spawn(move || {
                set_current_thread(number);
                runtime.block_on(std::future::pending::<()>());
            });
            handle
        };
        pass_transfers_to((0..count).map(start).collect());
    }

    #[tokio::test]
    async fn large_transfers_run_on_the_thread_of_their_hash_with_the_callers_leases() {
        let run = |digests: &[Digest]| {
            let transfer = async { (current_thread(), requests_take_leases()) };
            with_leases(false, run_transfer(TransferKey::of(digests), transfer))
        };
        let (low, high, small) = (digest(0, 1 << 20), digest(255, 1 << 20), digest(255, 40 << 10));
        assert_eq!(run(&[high]).await, (None, false));
        assert_eq!(split_by_thread(&[low, small, high]), [[0, 1, 2]]);
        start_threads(2);
        for (digests, thread) in [
            (&[low][..], Some(0)),
            (&[high], Some(1)),
            (&[high, low], Some(0)),
            (&[low, high], Some(0)),
            (&[small], None),
            (&[small, small], Some(1)),
            (&[], None),
        ] {
            assert_eq!(run(digests).await, (thread, false), "{digests:?}");
        }
        assert_eq!(split_by_thread(&[high, small, low, high]), [&[1][..], &[2], &[0, 3]]);
    }

    #[tokio::test]
    async fn a_dropped_transfer_is_cancelled() {
        start_threads(1);
        let (held, released) = oneshot::channel::<()>();
        let transfer = async move {
            let _held = held;
            std::future::pending::<()>().await;
        };
        let key = TransferKey::of_unknown_size(digest(0, 1));
        assert!(run_transfer(key, transfer).now_or_never().is_none());
        assert!(released.await.is_err());
    }
}
