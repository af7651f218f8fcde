//! The clients of the history test: random CAS, action cache and Execute calls through any node.
//! They never retry, and record what each call showed.

use super::{
    NODES, POOL, Random,
    checker::{Call, Event},
};
use crate::cluster::shared_cache::result_with;
use bytes::Bytes;
use futures_util::future::join_all;
use proto::{
    bytestream::WriteRequest,
    node::{DeleteResultsRequest, results_client::ResultsClient},
    reapi::{
        ActionResult, BatchUpdateBlobsRequest, Digest, GetActionResultRequest,
        batch_update_blobs_request,
    },
    rpc,
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest, execute_response, status_to_proto},
    eventually, random_bytes,
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    sync::{Semaphore, oneshot},
    task::{JoinHandle, JoinSet},
};
use tonic::{Code, Status};

const CALL_INTERVAL: Duration = Duration::from_millis(15);
/// Concurrent calls per node, so that a frozen node does not stop the calls to the others.
const CALLS_PER_NODE: usize = 8;
/// Few enough action cache keys that they are often overwritten.
const KEYS: usize = 24;
/// A blob of this size is streamed to its replicas during the upload.
const LARGE_LEN: usize = 2_200_000;
/// Half of the queries ask for these newest blobs, which may not be replicated yet.
const RECENT_BLOBS: usize = 10;
/// The blobs that an audit reads through each node, besides querying all of them.
const AUDIT_READS: usize = 10;

pub(super) struct Clients {
    started: Instant,
    targets: Mutex<BTreeMap<usize, Target>>,
    /// The digest of each blob, by its number.
    blobs: Mutex<Vec<Digest>>,
    calls: Mutex<Vec<Call>>,
    finished: AtomicUsize,
    next_name: AtomicUsize,
}

/// A node that clients may call.
#[derive(Clone)]
struct Target {
    node: usize,
    client: Client,
    permits: Arc<Semaphore>,
}

/// Random calls in the background.
pub(super) struct Load {
    pub stop: oneshot::Sender<()>,
    pub task: JoinHandle<()>,
}

impl Load {
    /// Returns when all calls have ended.
    pub(super) async fn stop(self) {
        drop(self.stop);
        eventually("all calls end", async || self.task.is_finished()).await;
        self.task.await.unwrap();
    }
}

fn failed(status: &Status) -> Event {
    Event::Failed(status.code(), status.message().to_owned())
}

fn key_digest(key: usize) -> Digest {
    digest(format!("action {key}").as_bytes())
}

fn only_output(result: &ActionResult) -> Option<&Digest> {
    let [output] = &result.output_files[..] else { return None };
    output.digest.as_ref().filter(|_| result.exit_code == 0)
}

impl Clients {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            targets: Mutex::default(),
            blobs: Mutex::default(),
            calls: Mutex::default(),
            finished: AtomicUsize::new(0),
            next_name: AtomicUsize::new(0),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn connect(&self, node: usize, client: Client) {
        let permits = Arc::new(Semaphore::new(CALLS_PER_NODE));
        self.targets.lock().unwrap().insert(node, Target { node, client, permits });
    }

    pub(super) fn disconnect(&self, node: usize) {
        self.targets.lock().unwrap().remove(&node);
    }

    /// The client of one node after the other, as `turn` grows.
    pub(super) fn client(&self, turn: usize) -> Client {
        let targets = self.targets();
        targets[turn % targets.len()].client.clone()
    }

    pub(super) fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    /// Waits until this many more calls have ended.
    pub(super) async fn wait_for_calls(&self, count: usize) {
        let goal = self.finished.load(Ordering::Relaxed) + count;
        eventually("calls end", async || self.finished.load(Ordering::Relaxed) >= goal).await;
    }

    pub(super) fn start_load(self: &Arc<Self>, mut random: Random) -> Load {
        let (clients, (stop, mut stopped)) = (Arc::clone(self), oneshot::channel());
        let task = tokio::spawn(async move {
            let mut calls = JoinSet::new();
            while tokio::time::timeout(CALL_INTERVAL, &mut stopped).await.is_err() {
                let targets = clients.targets();
                let target = targets[random.below(targets.len())].clone();
                let Ok(permit) = Arc::clone(&target.permits).try_acquire_owned() else { continue };
                let (clients, random) =
                    (Arc::clone(&clients), Random(random.below(usize::MAX) as u64));
                calls.spawn(async move {
                    clients.random_call(&target, random).await;
                    clients.finished.fetch_add(1, Ordering::Relaxed);
                    drop(permit);
                });
            }
            calls.join_all().await;
        });
        Load { stop, task }
    }

    /// Queries everything through every node.
    pub(super) async fn audit(&self) {
        let (targets, blobs) = (self.targets(), self.blobs.lock().unwrap().len());
        let audit_node = async |target: &Target| {
            self.find(target, (0..blobs).collect()).await;
            for blob in (0..blobs).rev().skip(target.node).step_by(NODES.len()).take(AUDIT_READS) {
                self.read(target, blob).await;
            }
            for key in 0..KEYS {
                self.get_result(target, key).await;
            }
            self.execute(target, self.new_name()).await;
        };
        join_all(targets.iter().map(audit_node)).await;
    }

    async fn random_call(&self, target: &Target, mut random: Random) {
        let (blobs, key) = (self.blobs.lock().unwrap().len(), random.below(KEYS));
        let kind = if blobs == 0 { 0 } else { random.below(100) };
        let mut any_blob = || match random.below(2) {
            0 => random.below(blobs),
            _ => blobs - 1 - random.below(blobs.min(RECENT_BLOBS)),
        };
        match kind {
            0..15 => drop(self.upload(target, vec![self.new_blob(100 + 5000 * kind)]).await),
            15 => self.upload_large(target).await,
            16..35 => self.find(target, (0..10).map(|_| any_blob()).collect()).await,
            35..55 => self.read(target, any_blob()).await,
            55..67 => self.put_and_record_result(target, key).await,
            67..69 => self.delete_result(target, key).await,
            69..90 => self.get_result(target, key).await,
            90..97 => self.execute(target, self.new_name()).await,
            // An action that may be cached or running.
            _ => self.execute(target, key).await,
        }
    }

    fn targets(&self) -> Vec<Target> {
        self.targets.lock().unwrap().values().cloned().collect()
    }

    fn new_name(&self) -> usize {
        KEYS + self.next_name.fetch_add(1, Ordering::Relaxed)
    }

    fn new_blob(&self, len: usize) -> Bytes {
        random_bytes(&format!("blob {}", self.new_name()), len)
    }

    /// The number of a blob, which is assigned when it is first named.
    fn number(&self, blob: &Digest) -> usize {
        let mut blobs = self.blobs.lock().unwrap();
        blobs.iter().position(|known| known == blob).unwrap_or_else(|| {
            blobs.push(blob.clone());
            blobs.len() - 1
        })
    }

    fn digest_of(&self, blob: usize) -> Digest {
        self.blobs.lock().unwrap()[blob].clone()
    }

    /// Records the events of a call that has just ended.
    fn record(&self, nodes: &[usize], start: Duration, events: impl IntoIterator<Item = Event>) {
        let end = self.now();
        let calls =
            events.into_iter().map(|event| Call { nodes: nodes.to_vec(), start, end, event });
        self.calls.lock().unwrap().extend(calls);
    }

    /// Uploads a batch, and returns whether all of it was acknowledged.
    async fn upload(&self, target: &Target, blobs: Vec<Bytes>) -> bool {
        let requests = blobs.into_iter().map(|data| {
            let digest = Some(digest(&data));
            batch_update_blobs_request::Request { digest, data, compressor: 0 }
        });
        let request =
            BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
        let start = self.now();
        let events: Vec<Event> = match target.client.cas.clone().batch_update_blobs(request).await {
            Ok(response) => (response.into_inner().responses.into_iter())
                .map(|blob| match blob.status.unwrap_or_default() {
                    status if status.code == 0 => Event::Stored(self.number(&blob.digest.unwrap())),
                    status => Event::Failed(Code::from_i32(status.code), status.message),
                })
                .collect(),
            Err(status) => vec![failed(&status)],
        };
        let is_acknowledged = events.iter().all(|event| matches!(event, Event::Stored(_)));
        self.record(&[target.node], start, events);
        is_acknowledged
    }

    async fn upload_large(&self, target: &Target) {
        let data = self.new_blob(LARGE_LEN);
        let blob = digest(&data);
        let messages = (0..LARGE_LEN).step_by(1 << 20).map(|offset| {
            let end = LARGE_LEN.min(offset + (1 << 20));
            WriteRequest {
                resource_name: format!("uploads/u/blobs/{}/{LARGE_LEN}", blob.hash),
                write_offset: offset as i64,
                finish_write: end == LARGE_LEN,
                data: data.slice(offset..end),
            }
        });
        let (messages, number, start) = (messages.collect(), self.number(&blob), self.now());
        let event = match target.client.write(messages).await {
            Ok(size) if size == blob.size_bytes => Event::Stored(number),
            Ok(size) => Event::Wrong(format!("committed {size} bytes of blob {number}")),
            Err(status) => failed(&status),
        };
        self.record(&[target.node], start, [event]);
    }

    /// FindMissingBlobs of these blobs, and of one that was never written.
    async fn find(&self, target: &Target, blobs: Vec<usize>) {
        let absent = digest(&self.new_blob(100));
        let digests = blobs.iter().map(|blob| self.digest_of(*blob)).chain([absent.clone()]);
        let (digests, start) = (digests.collect(), self.now());
        let events = match target.client.find_missing(digests).await {
            Ok(missing) if missing.contains(&absent) => {
                let event = |blob| match missing.contains(&self.digest_of(blob)) {
                    true => Event::Missing(blob),
                    false => Event::Found(blob),
                };
                blobs.into_iter().map(event).collect()
            }
            Ok(_) => vec![Event::Wrong("found a blob that was never written".to_owned())],
            Err(status) => vec![failed(&status)],
        };
        self.record(&[target.node], start, events);
    }

    async fn read(&self, target: &Target, blob: usize) {
        let (expected, start) = (self.digest_of(blob), self.now());
        let event = match target.client.read(&expected).await {
            Ok(data) if digest(&data) == expected => Event::Found(blob),
            Ok(_) => Event::Wrong(format!("other bytes for blob {blob}")),
            Err(status) if status.code() == Code::NotFound => Event::Missing(blob),
            Err(status) => failed(&status),
        };
        self.record(&[target.node], start, [event]);
    }

    async fn put_and_record_result(&self, target: &Target, key: usize) {
        let output = self.new_blob(100);
        if !self.upload(target, vec![output.clone()]).await {
            return;
        }
        let result = result_with(&digest(&output), 0);
        let (output, start) = (Some(self.number(&digest(&output))), self.now());
        let response = target.client.update_result("", &key_digest(key), result).await;
        let put = Event::Put { key, output, is_acknowledged: response.is_ok() };
        self.record(&[target.node], start, response.err().iter().map(failed).chain([put]));
    }

    async fn delete_result(&self, target: &Target, key: usize) {
        let action_digest = Some(key_digest(key));
        let request = DeleteResultsRequest { action_digest, ..Default::default() };
        let start = self.now();
        let response = ResultsClient::new(target.client.channel.clone()).delete(request).await;
        let is_acknowledged =
            response.as_ref().is_ok_and(|done| done.get_ref().failures.is_empty());
        let put = Event::Put { key, output: None, is_acknowledged };
        self.record(&[target.node], start, response.err().iter().map(failed).chain([put]));
    }

    async fn get_result(&self, target: &Target, key: usize) {
        let action_digest = Some(key_digest(key));
        let request = GetActionResultRequest { action_digest, ..Default::default() };
        let start = self.now();
        let events = match target.client.action_cache.clone().get_action_result(request).await {
            Ok(result) => match only_output(result.get_ref()).map(|output| self.number(output)) {
                Some(blob) => vec![Event::Got { key, output: Some(blob) }, Event::Found(blob)],
                None => vec![Event::Wrong(format!("{result:?}"))],
            },
            Err(status) if status.code() == Code::NotFound => {
                vec![Event::Got { key, output: None }]
            }
            Err(status) => vec![failed(&status)],
        };
        self.record(&[target.node], start, events);
    }

    /// Executes the action with this name. Every third one needs the pool.
    async fn execute(&self, target: &Target, name: usize) {
        let (input, is_in_pool) = (format!("input {name}"), name.is_multiple_of(3));
        let expected = digest(input.to_uppercase().as_bytes());
        let mut job = Job::shell("tr a-z A-Z <in >out").outputs(&["out"]);
        job = job.inputs(InputTree::new().file("in", input));
        job = job.platform(if is_in_pool { &[("pool", POOL)] } else { &[] });
        job.action.salt.clear();
        if !self.upload(target, job.blobs()).await {
            return;
        }
        let start = self.now();
        let response = async {
            let mut execution = target.client.start(job.request()).await?;
            while !execution.operation.done {
                execution.next().await?;
            }
            Ok(execute_response(&execution.operation))
        };
        let response = match response.await.map_err(|status: Status| status_to_proto(&status)) {
            Ok(response) if response.status.as_ref().is_none_or(|status| status.code == 0) => {
                response
            }
            Ok(response) => return self.record_failure(start, &job, response.status.unwrap()),
            Err(status) => return self.record_failure(start, &job, status),
        };
        let result = response.result.unwrap_or_default();
        let worker = &result.execution_metadata.as_ref().unwrap().worker;
        let worker: usize = worker.trim_start_matches('n').parse().unwrap();
        let (role, pool) = NODES[worker - 1];
        let may_run =
            if is_in_pool { pool.is_some() } else { ["both", "executor"].contains(&role) };
        let event =
            match (may_run && only_output(&result) == Some(&expected), response.cached_result) {
                (true, true) => Event::Found(self.number(&expected)),
                (true, false) => Event::Stored(self.number(&expected)),
                (false, _) => Event::Wrong(format!("action {name}: {:?}", only_output(&result))),
            };
        self.record(&[target.node, worker], start, [event]);
    }

    /// Records a failed execution, which any node may have attempted.
    fn record_failure(&self, start: Duration, job: &Job, status: rpc::Status) {
        let details = status.details.iter().map(|any| String::from_utf8_lossy(&any.value));
        let details: String = details.collect();
        let inputs = job.blobs().into_iter().map(|blob| digest(&blob));
        let missing = inputs.filter(|blob| details.contains(&blob.hash));
        let mut events: Vec<_> = missing.map(|blob| Event::Missing(self.number(&blob))).collect();
        if events.is_empty() {
            events.push(Event::Failed(Code::from_i32(status.code), status.message));
        }
        self.record(&(1..=NODES.len()).collect::<Vec<_>>(), start, events);
    }
}
