//! The steps from which `scenarios.rs` builds its tests. A scenario runs with several seeds, which
//! decide about the behaviour of the disk.

use crate::{
    UploadWithoutDigest,
    blob::{HashedFile, Result},
    sim::{
        client::ClientSession,
        executor::RunOutcome,
        node::{SimulatedNode, Testbed},
        random_lives::new_time,
        settings::{FaultKind, SimulationSettings, random_blobs},
    },
};
use base::{digest::Digest, random::SeededRandom, settings::store::Durability};
use bytes::Bytes;
use runtime::simulated::FaultPlan;
use std::{cell::Cell, rc::Rc, time::Duration};

/// The number of seeds.
const SEEDS_PER_SCENARIO: u64 = 40;
/// Within this time an epoch ends and is synced.
pub(crate) const EPOCH: Duration = Duration::from_secs(3);
/// Attempts to start a node whose disk has faults.
const START_ATTEMPTS_MAX: u64 = 8;
/// The largest blob that goes to a segment.
const SMALL_BLOB_BYTES_MAX: usize = 4096;

fn scenario_settings(durability: Durability) -> SimulationSettings {
    SimulationSettings {
        durability,
        shards: 1,
        fault: FaultKind::None,
        is_overfull: false,
        scrubs: false,
        compresses: false,
        small_blob_bytes_max: SMALL_BLOB_BYTES_MAX as u64,
        segment_bytes: 60_000,
        bytes_max: 0,
        clients: 1,
        steps: 1,
        clients_on_cores: false,
    }
}

/// A testbed, random numbers, and two blobs: one for a segment and one for a file.
pub struct Scenario {
    pub(crate) testbed: Testbed,
    pub random: SeededRandom,
    pub(crate) small_blob: (Digest, Bytes),
    pub(crate) large_blob: (Digest, Bytes),
}

impl Scenario {
    pub fn for_all_seeds(durability: Durability) -> impl Iterator<Item = Self> {
        (0..SEEDS_PER_SCENARIO).map(move |seed| {
            let mut random = SeededRandom::new(seed);
            let testbed = Testbed::new(scenario_settings(durability), new_time(), &mut random);
            testbed.machine.set_faults(FaultPlan::default());
            let blobs = random_blobs(&mut random.fork(), 200, false);
            let one = |small: bool| {
                let found =
                    blobs.iter().find(|blob| (blob.bytes.len() <= SMALL_BLOB_BYTES_MAX) == small);
                let found = found.expect("two hundred are of all sizes");
                (found.digest, found.bytes.clone())
            };
            let (small, large) = (one(true), one(false));
            Self { testbed, random, small_blob: small, large_blob: large }
        })
    }

    /// Starts a node, runs `work`, and kills the node. Returns the result of the work.
    pub fn run_node<F: Future + 'static>(
        &mut self,
        work: impl FnOnce(ClientSession) -> F,
    ) -> F::Output {
        let start = |_| {
            self.testbed.machine.restart(false);
            SimulatedNode::start(&self.testbed, &mut self.random).ok()
        };
        let mut node = (0..START_ATTEMPTS_MAX).find_map(start).expect("it starts");
        let (outcome, work) = (Rc::new(Cell::new(None)), work(node.session.clone()));
        let done = outcome.clone();
        let task = node.executor.spawn(Box::pin(async move { done.set(Some(work.await)) }));
        assert_eq!(node.run_until_done(&[task], &[]), RunOutcome::Done);
        drop(node);
        self.testbed.machine.restart(false);
        outcome.take().expect("it is done")
    }

    pub(crate) fn fail_power(&self) {
        self.testbed.machine.restart(true);
    }

    /// Starts a node and runs `work` until the machine stops.
    pub(crate) fn run_node_until_halt<F: Future<Output = ()> + 'static>(
        &mut self,
        work: impl FnOnce(ClientSession) -> F,
    ) {
        let mut node = SimulatedNode::start(&self.testbed, &mut self.random).expect("it starts");
        let task = node.executor.spawn(Box::pin(work(node.session.clone())));
        assert_eq!(node.run_until_done(&[task], &[]), RunOutcome::Halted);
        drop(node);
        self.testbed.machine.restart(false);
    }

    /// Checks that the blobs which a node reports as present after `wait` survive a power failure.
    /// The disk has faults during the start.
    pub(crate) fn check_present_blobs_are_durable(&mut self, at_start: FaultPlan, wait: Duration) {
        let blobs = [self.small_blob.clone(), self.large_blob.clone()];
        let world = self.testbed.machine.clone();
        world.set_faults(at_start);
        let present = self.run_node(|session| async move {
            world.set_faults(FaultPlan::default());
            session.env.timers.sleep(wait).await;
            present_blobs(&session, &blobs).await
        });
        self.fail_power();
        self.check_blobs(present);
    }

    /// Checks that both blobs can be read.
    pub(crate) fn check_both_blobs(&mut self) {
        self.check_blobs(vec![self.small_blob.clone(), self.large_blob.clone()]);
    }

    /// Checks that these blobs can be read.
    pub(crate) fn check_blobs(&mut self, blobs: Vec<(Digest, Bytes)>) {
        self.run_node(async move |session| {
            for (digest, bytes) in blobs {
                let read = session.store.read(digest, u64::MAX).await.expect("it is there");
                assert_eq!(read, bytes);
            }
        });
    }
}

pub(crate) async fn put_blob(
    session: &ClientSession,
    (digest, bytes): &(Digest, Bytes),
) -> Result<()> {
    session.store.put(*digest, bytes.clone()).await
}

/// Uploads a blob as ByteStream.Write does it.
pub(crate) async fn upload_blob(
    session: &ClientSession,
    (digest, bytes): &(Digest, Bytes),
) -> Result<()> {
    let mut upload = session.store.open_upload(*digest.hash(), *digest).await?;
    if upload.committed_bytes() < digest.size() {
        upload.write(vec![bytes.clone()]).await?;
    }
    upload.finish().await
}

/// Stores a blob as a worker stores an output.
pub(crate) async fn adopt_as_output(
    session: &ClientSession,
    (digest, bytes): &(Digest, Bytes),
) -> Result<()> {
    let ClientSession { store: cores, env, spool_directory: spool, .. } = session.clone();
    let settings = (digest.function(), 1 << 20);
    let mut spool = UploadWithoutDigest::open(env, spool, settings.0, settings.1).await?;
    spool.write(bytes).await?;
    let HashedFile { digest, checksums, file } = spool.finish().await?;
    cores.adopt_file((digest, checksums), file).await
}

/// Those of these blobs that the node reports as present.
pub(crate) async fn present_blobs(
    session: &ClientSession,
    blobs: &[(Digest, Bytes)],
) -> Vec<(Digest, Bytes)> {
    let digests = blobs.iter().map(|(digest, _)| *digest).collect();
    let missing = session.store.find_missing(digests).await.expect("a good disk");
    blobs.iter().filter(|(digest, _)| !missing.contains(digest)).cloned().collect()
}

pub(crate) async fn put_blobs_and_wait(
    session: ClientSession,
    blobs: [(Digest, Bytes); 2],
    then: Duration,
) {
    for blob in &blobs {
        put_blob(&session, blob).await.expect("a good disk");
    }
    session.env.timers.sleep(then).await;
}
