//! The whole backlog with real files and paused time. Its upstream fails on command.

use super::{source::LEASE_DURATION, *};
use crate::BlobSource;
use async_trait::async_trait;
use base::tier::{
    BlobStream, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
    results::InlineOutputs,
};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use proto::reapi::ActionResult;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Mutex,
};

const BATCH_BYTES: u64 = 1000;

/// The blobs on both sides, and how the upstream fails.
#[derive(Default)]
struct FakeStores {
    local: BTreeMap<Digest, Bytes>,
    /// The blobs that the result of an action refers to.
    results: BTreeMap<Digest, Vec<Digest>>,
    upstream: BTreeSet<Digest>,
    upstream_results: BTreeSet<(String, Digest)>,
    /// Errors of the next calls. After them the upstream works.
    failures: Vec<TierError>,
    refused: BTreeSet<Digest>,
    /// The upstream refuses every batch that contains one of these.
    batch_breakers: BTreeSet<Digest>,
    /// Blobs that are known to be corrupt upstream.
    corrupt_upstream: BTreeSet<Digest>,
    /// Every write of a blob.
    written: Vec<Digest>,
    /// Every lease, with its start.
    leased: Vec<(tokio::time::Instant, Arc<BacklogItem>)>,
    calls: u64,
    /// The calls of `find_missing` among them: one for each batch.
    find_missing_calls: u64,
}

#[derive(Clone, Default)]
struct FakeBackend(Arc<Mutex<FakeStores>>);

impl FakeBackend {
    fn with<T>(&self, test: impl FnOnce(&mut FakeStores) -> T) -> T {
        test(&mut self.0.lock().unwrap())
    }

    fn put(&self, bytes: Vec<u8>) -> Digest {
        let digest = Digest::of(&bytes);
        self.with(|stores| stores.local.insert(digest, bytes.into()));
        digest
    }

    fn call<T>(&self, answer: impl FnOnce(&mut FakeStores) -> TierResult<T>) -> TierResult<T> {
        self.with(|stores| {
            stores.calls += 1;
            stores.failures.pop().map_or_else(|| answer(stores), Err)
        })
    }
}

fn keep(stores: &mut FakeStores, digest: Digest, bytes: &[u8]) -> TierResult<()> {
    if stores.refused.contains(&digest) {
        return Err(TierError::Refused("no".into()));
    }
    assert_eq!(Digest::of(bytes), digest);
    stores.upstream.insert(digest);
    stores.written.push(digest);
    Ok(())
}

impl FakeBackend {
    fn get(&self, digest: Digest) -> Result<Bytes, BlobError> {
        self.with(|stores| stores.local.get(&digest).cloned()).ok_or(BlobError::NotFound(digest))
    }
}

#[async_trait]
impl BlobSource for FakeBackend {
    async fn read_blobs(&self, digests: Vec<Digest>) -> crate::Result<Vec<crate::Result<Bytes>>> {
        Ok(digests.into_iter().map(|digest| self.get(digest)).collect())
    }

    async fn open_blob(&self, digest: Digest) -> Result<BlobStream, BlobError> {
        Ok(stream::iter([Ok(self.get(digest)?)]).boxed())
    }
}

#[async_trait]
impl BacklogSource for FakeBackend {
    async fn extend_leases(&self, items: Vec<Arc<BacklogItem>>) {
        let now = tokio::time::Instant::now();
        self.with(|stores| stores.leased.extend(items.into_iter().map(|item| (now, item))));
    }

    fn blobs(&self) -> &dyn BlobSource {
        self
    }

    fn find_corrupt_upstream(&self, digests: &[Digest]) -> Vec<Digest> {
        self.with(|stores| {
            let digests = digests.iter().copied();
            digests.filter(|digest| stores.corrupt_upstream.contains(digest)).collect()
        })
    }

    fn mark_written_upstream(&self, digests: &[Digest]) {
        self.with(|stores| {
            digests.iter().for_each(|digest| _ = stores.corrupt_upstream.remove(digest))
        });
    }

    async fn read_action_result(
        &self,
        _: &str,
        action: Digest,
    ) -> Result<Option<source::PendingResult>, BlobError> {
        let needed = self.with(|stores| stores.results.get(&action).cloned());
        let (result, written_at) = (ActionResult::default(), std::time::UNIX_EPOCH);
        Ok(needed.map(|blobs| source::PendingResult { result, blobs, written_at }))
    }
}

#[async_trait]
impl Tier for FakeBackend {
    fn name(&self) -> &'static str {
        "below"
    }

    fn properties(&self) -> TierProperties {
        TierProperties::new(BATCH_BYTES)
    }

    async fn probe(&self) -> TierResult<()> {
        Ok(())
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        tokio::time::sleep(Duration::from_millis(3)).await;
        self.with(|stores| stores.find_missing_calls += 1);
        self.call(|stores| {
            Ok(digests.into_iter().filter(|digest| !stores.upstream.contains(digest)).collect())
        })
    }

    async fn read(&self, _: Digest, _: u64) -> TierResult<UnverifiedBlobStream> {
        Err(TierError::NotFound)
    }

    async fn read_many(&self, _: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        Err(TierError::NotFound)
    }

    async fn write(&self, digest: Digest, mut bytes: BlobStream) -> TierResult<()> {
        let mut whole = Vec::new();
        while let Some(piece) = bytes.next().await {
            whole.extend_from_slice(&piece?);
        }
        assert!(whole.len() as u64 > BATCH_BYTES, "a small blob was written alone");
        self.call(|stores| keep(stores, digest, &whole))
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert!(blobs.iter().map(|(digest, _)| digest.size()).sum::<u64>() <= BATCH_BYTES);
        self.call(|stores| {
            if blobs.iter().any(|(digest, _)| stores.batch_breakers.contains(digest)) {
                return Err(TierError::Refused("not this batch".into()));
            }
            Ok(blobs.iter().map(|(digest, bytes)| keep(stores, *digest, bytes)).collect())
        })
    }

    async fn get_action_result(
        &self,
        _: &str,
        _: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        Ok(None)
    }

    async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        _: ActionResult,
    ) -> TierResult<()> {
        self.call(|stores| {
            let complete = stores.results[&action].iter().all(|it| stores.upstream.contains(it));
            assert!(complete, "a result was written before its blobs");
            stores.upstream_results.insert((instance.to_owned(), action));
            Ok(())
        })
    }
}

/// Opens the backlog, runs `test` beside its writer, and drops both when `test` has ended.
fn with_backlog<T>(
    at: &Path,
    backend: &FakeBackend,
    items_max: usize,
    test: impl AsyncFnOnce(Backlog) -> T,
) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let config = BacklogConfig { items_max, sync: false, in_flight_max: 3 };
        let (backlog, writer) = Backlog::open(StateDisk::new(at), config).unwrap();
        let run = writer.run(Arc::new(backend.clone()), Arc::new(backend.clone()));
        tokio::select! {
            biased;
            answer = test(backlog) => answer,
            () = run => panic!("the writer ended while a handle exists"),
        }
    })
}

/// Stores blobs of many sizes, and a result that refers to all of them.
fn stored_items(backend: &FakeBackend, seed: u8) -> Vec<BacklogItem> {
    let sizes = [1, 300, 600, 5000, 900, 70];
    let blobs: Vec<Digest> = sizes.into_iter().map(|size| backend.put(vec![seed; size])).collect();
    let action = Digest::of(&[seed, 255]);
    backend.with(|stores| stores.results.insert(action, blobs.clone()));
    let instance = "main".to_owned();
    blobs
        .into_iter()
        .map(BacklogItem::Blob)
        .chain([BacklogItem::ActionResult { instance, action }])
        .collect()
}

fn is_upstream(backend: &FakeBackend, items: &[BacklogItem]) -> bool {
    backend.with(|stores| {
        items.iter().all(|item| match item {
            BacklogItem::Blob(digest) => stores.upstream.contains(digest),
            BacklogItem::ActionResult { instance, action } => {
                stores.upstream_results.contains(&(instance.clone(), *action))
            }
        })
    })
}

#[test]
fn items_are_written_upstream_and_leave_the_log() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    with_backlog(at.path(), &backend, 100, async |backlog| {
        backlog.enqueue(items.clone()).await.unwrap();
        assert_eq!(backlog.pending(), 7);
        backlog.wait_until_idle().await;
        assert_eq!((backlog.pending(), backlog.status().written), (0, 7));
    });
    assert!(is_upstream(&backend, &items));
    with_backlog(at.path(), &backend, 100, async |backlog| assert_eq!(backlog.pending(), 0));
}

#[test]
fn an_outage_is_survived_with_few_calls() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    backend.with(|stores| stores.failures = vec![TierError::TimedOut; 40]);
    with_backlog(at.path(), &backend, 100, async |backlog| {
        backlog.enqueue(items.clone()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(400)).await;
        assert!(backend.with(|stores| stores.calls) <= 24);
        backlog.wait_until_idle().await;
        assert_eq!(backlog.status().missing_locally, 0);
    });
    assert!(is_upstream(&backend, &items));
}

#[test]
fn pending_items_are_protected_from_eviction() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    backend.with(|stores| stores.failures = vec![TierError::TimedOut; 10_000]);
    for first in [true, false] {
        with_backlog(at.path(), &backend, 100, async |backlog| {
            backend.with(|stores| stores.leased.clear());
            let started = tokio::time::Instant::now();
            if first {
                backlog.enqueue(items.clone()).await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(1000)).await;
            let ended = tokio::time::Instant::now();
            for item in &items {
                let held = backend.with(|stores| stores.leased.clone());
                let mut until = started;
                for (at, _) in held.iter().filter(|(_, held)| **held == *item) {
                    assert!(*at <= until + Duration::from_secs(1), "{item}");
                    until = *at + LEASE_DURATION;
                }
                assert!(until > ended, "{item}");
            }
        });
    }
}

#[test]
fn a_writer_that_is_dropped_at_any_moment_loses_nothing() {
    for milliseconds in 0..40 {
        let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
        let items = stored_items(&backend, 1);
        backend.with(|stores| stores.failures = vec![TierError::Unreachable("reset".into()); 2]);
        with_backlog(at.path(), &backend, 100, async |backlog| {
            backlog.enqueue(items.clone()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        });
        with_backlog(at.path(), &backend, 100, async |backlog| backlog.wait_until_idle().await);
        assert!(is_upstream(&backend, &items), "after {milliseconds} ms");
    }
}

#[test]
fn a_full_backlog_refuses_and_keeps_what_it_has() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let (first, second) = (stored_items(&backend, 1), stored_items(&backend, 2));
    with_backlog(at.path(), &backend, 10, async |backlog| {
        backlog.enqueue(first.clone()).await.unwrap();
        let error = backlog.enqueue(second.clone()).await.unwrap_err();
        assert!(matches!(error, BacklogError::Full));
        assert_eq!(backlog.pending(), 7);
        backlog.enqueue(first.clone()).await.unwrap();
        assert_eq!(backlog.pending(), 7);
        backlog.wait_until_idle().await;
    });
    assert!(is_upstream(&backend, &first));
    assert!(!is_upstream(&backend, &second));
}

#[test]
fn a_refused_blob_and_its_result_stay_and_are_tried_again() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    let BacklogItem::Blob(bad) = items[1] else { panic!("blobs come first") };
    backend.with(|stores| stores.refused.insert(bad));
    with_backlog(at.path(), &backend, 100, async |backlog| {
        backlog.enqueue(items.clone()).await.unwrap();
        backlog.wait_until_idle().await;
        let snapshot = backlog.status();
        assert_eq!((snapshot.blobs, snapshot.action_results, snapshot.refused), (1, 1, 2));
        backend.with(|stores| stores.refused.clear());
        tokio::time::sleep(Duration::from_secs(3700)).await;
        assert_eq!(backlog.pending(), 0);
    });
    assert!(is_upstream(&backend, &items));
}

#[test]
fn a_blob_that_makes_the_upstream_refuse_its_batch_does_not_delay_the_others() {
    for bad in 0..30 {
        let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
        let blobs: Vec<Digest> = (0..30_u8).map(|seed| backend.put(vec![seed; 9])).collect();
        backend.with(|stores| stores.batch_breakers.insert(blobs[bad]));
        with_backlog(at.path(), &backend, 100, async |backlog| {
            backlog.enqueue(blobs.iter().copied().map(BacklogItem::Blob).collect()).await.unwrap();
            backlog.wait_until_idle().await;
            let snapshot = backlog.status();
            assert_eq!((snapshot.written, snapshot.refused), (29, 1), "{bad}");
        });
        let (written, calls) = backend.with(|stores| (stores.upstream.len(), stores.calls));
        assert!(written == 29 && calls < 16, "{bad}: {written} {calls}");
    }
}

#[test]
fn a_batch_that_is_refused_costs_a_bounded_number_of_calls() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let blobs: Vec<Digest> = (0..100_u8).map(|seed| backend.put(vec![seed; 9])).collect();
    backend.with(|stores| stores.batch_breakers = blobs.iter().copied().collect());
    with_backlog(at.path(), &backend, 100, async |backlog| {
        backlog.enqueue(blobs.iter().copied().map(BacklogItem::Blob).collect()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        // Pauses are random, and with them the number of batches so far.
        let (batches, calls) = backend.with(|stores| (stores.find_missing_calls, stores.calls));
        assert!(batches > 1 && calls <= 50 * batches, "{calls} calls in {batches} batches");
        backend.with(|stores| stores.batch_breakers.clear());
        tokio::time::sleep(Duration::from_secs(3700)).await;
        assert_eq!(backlog.pending(), 0);
    });
}

#[test]
fn a_blob_that_is_corrupt_upstream_is_written_again() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    backend.with(|stores| {
        stores.upstream = stores.local.keys().copied().collect();
        stores.corrupt_upstream = stores.upstream.clone();
    });
    with_backlog(at.path(), &backend, 100, async |backlog| {
        // The result alone, which brings its blobs.
        backlog.enqueue(items[6..].to_vec()).await.unwrap();
        backlog.wait_until_idle().await;
        assert!(
            backend.with(|stores| stores.corrupt_upstream.is_empty() && stores.written.len() == 6)
        );
        backlog.enqueue(items.clone()).await.unwrap();
        backlog.wait_until_idle().await;
        assert_eq!(backend.with(|stores| stores.written.len()), 6, "once");
    });
}

#[test]
fn items_that_this_node_has_lost_are_counted() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    let items = stored_items(&backend, 1);
    let BacklogItem::Blob(lost) = items[3] else { panic!("blobs come first") };
    backend.with(|stores| stores.local.remove(&lost));
    with_backlog(at.path(), &backend, 100, async |backlog| {
        backlog.enqueue(items.clone()).await.unwrap();
        backlog.wait_until_idle().await;
        let snapshot = backlog.status();
        assert_eq!((snapshot.missing_locally, snapshot.written, backlog.pending()), (2, 5, 0));
    });
    assert!(backend.with(|stores| stores.upstream_results.is_empty()));
}

#[test]
fn an_instance_name_that_is_too_long_is_an_error() {
    let (at, backend) = (tempfile::tempdir().unwrap(), FakeBackend::default());
    with_backlog(at.path(), &backend, 10, async |backlog| {
        let instance = "x".repeat(record::INSTANCE_BYTES_MAX + 1);
        let item = BacklogItem::ActionResult { instance, action: Digest::of(b"a") };
        let error = backlog.enqueue(vec![item]).await.unwrap_err();
        assert!(matches!(error, BacklogError::InstanceNameTooLong(_)));
        backlog.enqueue(vec![BacklogItem::Blob(Digest::of(b""))]).await.unwrap();
        assert_eq!(backlog.pending(), 0);
    });
}

#[test]
fn enqueue_fails_after_the_writer_has_ended() {
    let at = tempfile::tempdir().unwrap();
    let config = BacklogConfig { items_max: 1, sync: true, in_flight_max: 1 };
    let (backlog, writer) = Backlog::open(StateDisk::new(at.path()), config).unwrap();
    drop(writer);
    let push = backlog.enqueue(vec![BacklogItem::Blob(Digest::of(b"a"))]);
    assert!(matches!(push.now_or_never(), Some(Err(BacklogError::Stopped))));
    assert_eq!(backlog.wait_until_idle().now_or_never(), Some(()));
}

/// The futures can move between threads.
const _: fn() = || {
    fn is_send<T: Send>(_: T) {}
    let test = |backlog: Backlog, writer: BacklogWriter, backend: FakeBackend| {
        is_send(backlog.enqueue(Vec::new()));
        is_send(writer.run(Arc::new(backend.clone()), Arc::new(backend)));
    };
    let _ = test;
};
