//! Histories of whole clusters under a seed: clients write, read and delete through any node,
//! messages are late, lost or repeated, clocks differ, nodes die, leave, return, are new or full,
//! the network splits and heals. The roster, placement, replication and lookups are real. Gossip,
//! stores, links and time are simulated.
//!
//! [`Model`] knows what clients may expect. What was acknowledged with two copies survives the loss
//! of any node. No client gets wrong bytes, a result that was never written, or one without its
//! output. Every query ends. When nothing is left to copy, everything is at all its replicas, and
//! all nodes have the same results. `farm.rs` has histories with executors, frontends and an
//! upstream.

mod availability;
mod farm;
mod membership_changes;
mod model;
mod network;
mod node_lifecycle;
mod scenarios;
mod seeds;

use self::{
    model::Model,
    network::{Network, NetworkFaults},
};
use super::{
    ClusterCache, ClusterCacheConfig, CopyMode, Peers, Placement, PlacementConfig, ReplicaReader,
    renewal::RENEWAL_INTERVAL,
};
use base::{
    clock::{Clock, SimulatedTime},
    digest::{Digest, DigestFunction},
    random::SeededRandom,
    tier::results::result_key,
};
use bytes::Bytes;
use cache::{
    Access, Cache, Cas, MemoryDisk, TierConfig,
    action_cache::{self, CompleteResult, DeletionSet},
    cluster::Replicas,
};
use cluster::{BlobLeases, OwnCache, Roster};
use futures_util::future::join_all;
use parking_lot::Mutex;
use proto::{
    node::{self, CacheState, NodeState},
    reapi::{ActionResult, OutputFile},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

const STEPS: usize = 50;
const NODES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// Fewer than real ones: most of the time would go into them.
const PARTITIONS: usize = 64;
/// Actions whose results are written and deleted.
const ACTIONS: usize = 5;
/// How long the others take a dead node for alive.
const FAILURE_DETECTION: Duration = Duration::from_secs(4);
/// `cluster.out_after`.
const OUT_AFTER: Duration = Duration::from_secs(300);
/// `store.lease`.
const LEASE: Duration = Duration::from_secs(40);
/// The time between two rounds of gossip.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);
/// How far the clocks of two nodes may differ.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(120);
/// The longest time of a step, in which nodes that are far behind have to copy everything.
const STEP_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// How often a client tries again.
const TRIES: usize = 100;

const NO_FAULTS: NetworkFaults = NetworkFaults { lost: 0, late: 0, repeated: 0 };

const TIER_CONFIG: TierConfig =
    TierConfig { jobs_max: 1000, absent_kept: Duration::ZERO, blob_bytes_max: 1 << 30 };

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// Nodes with such names hold no replicas.
fn is_executor(name: &str) -> bool {
    name.starts_with("executor") || name.starts_with("frontend")
}

fn action(number: usize) -> Digest {
    Digest::of(number.to_string().as_bytes())
}

async fn find_result(blobs: &Cas, action: Digest) -> Option<ActionResult> {
    let result = blobs.action_cache().get(action, |_, _| true).await;
    result.expect("the store answers").and_then(CompleteResult::into_message)
}

/// What outlives a node's process.
#[derive(Default)]
struct DataDirectory {
    disk: MemoryDisk,
    roster: node::Roster,
    is_handed_off: bool,
    deletions: DeletionFile,
}

type DeletionFile = Arc<Mutex<Arc<[u8]>>>;

struct Node {
    disk: MemoryDisk,
    store_id: u64,
    roster: Roster,
    is_stalled: bool,
    has_joined: bool,
    deletions: Arc<DeletionSet>,
    deletion_file: DeletionFile,
    local: Cache,
    /// The default instance of `local`.
    blobs: Cas,
    cache: ClusterCache,
    placement: watch::Sender<Arc<Placement>>,
    clock: &'static SimulatedTime,
    /// How far the clock is ahead.
    ahead: Duration,
    /// The number of the process, over all nodes.
    started: u64,
    /// Ends with the node.
    tasks: JoinSet<()>,
}

impl Node {
    fn state(&self, name: &str) -> NodeState {
        let progress = *self.cache.counters().progress().borrow();
        NodeState {
            stalled: self.is_stalled,
            decommissioned: self.roster.decommissioned(),
            ..node_state(name, self.started, OwnCache { progress, ..own_cache(self.store_id) })
        }
    }

    fn placement(&self) -> Arc<Placement> {
        self.placement.borrow().clone()
    }
}

fn own_cache(store_id: u64) -> OwnCache {
    let leases = BlobLeases { seconds: LEASE.as_secs() as u32, lost_blobs: 0 };
    OwnCache { bytes_max: 1, store_id, leases, ..OwnCache::default() }
}

fn node_state(name: &str, started: u64, cache: OwnCache) -> NodeState {
    let cache = (!is_executor(name)).then(|| CacheState::from(&cache));
    NodeState { node_id: name.to_owned(), started, cache, ..NodeState::default() }
}

struct Cluster {
    random: SeededRandom,
    network: Network,
    mode: CopyMode,
    /// Whether clocks differ.
    has_skew: bool,
    /// Whether nodes write to the store that is connected as the upstream.
    has_upstream: bool,
    /// The right time, less the time since `began`. It grows with each write.
    time: Duration,
    began: Instant,
    /// What any node has saved.
    all_deletions: Arc<DeletionSet>,
    /// The writes of nodes that had missed a deletion. Each may displace a replica of a later
    /// result, which the next lookup there restores.
    void_writes: Vec<(&'static str, Digest)>,
    starts: u64,
    nodes: BTreeMap<&'static str, Node>,
    /// One side of a split network.
    cut_off: BTreeSet<&'static str>,
    /// Whether a node was full: a replica may lack what was written then until the next renewal.
    had_full_node: bool,
    /// The disks of dead nodes.
    disks: BTreeMap<&'static str, DataDirectory>,
    /// Whether nodes have met that have not exchanged their rosters yet.
    has_strangers: bool,
    /// The bandwidths for rebalancing from which a node chooses.
    bandwidths: &'static [u64],
    model: Model,
    /// When the history began, if it is printed.
    printed_since: Option<Instant>,
}

impl Drop for Cluster {
    /// The network and the caches refer to each other.
    fn drop(&mut self) {
        self.nodes.keys().for_each(|name| self.network.disconnect(name));
    }
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut random = SeededRandom::new(seed);
        let faults = NetworkFaults {
            lost: random.choose(&[0, 20, 200]),
            late: random.choose(&[0, 50]),
            repeated: random.choose(&[0, 100]),
        };
        let network = Network::new(random.fork(), faults);
        let mode = random.choose(&[CopyMode::Async, CopyMode::Sync]);
        let has_skew = random.choose(&[false, true]);
        let (nodes, cut_off, had_full_node, disks, model) = Default::default();
        let (time, starts) = (CLOCK_DIFFERENCE_MAX, 0);
        Self {
            random,
            network,
            mode,
            has_skew,
            has_upstream: false,
            time,
            began: Instant::now(),
            all_deletions: Arc::default(),
            void_writes: Vec::new(),
            starts,
            nodes,
            cut_off,
            had_full_node,
            disks,
            has_strangers: false,
            bandwidths: &[1 << 10, 1 << 30],
            model,
            printed_since: None,
        }
    }

    /// Prints an event, and what the nodes have left to copy.
    fn note(&self, event: fmt::Arguments<'_>) {
        let Some(since) = self.printed_since else { return };
        let node = |(name, node): (&&str, &Node)| {
            let counters = node.cache.counters();
            let rebalancing = if counters.progress().borrow().pending.any { "+" } else { "" };
            format!("{name}:{}{rebalancing}", counters.uncopied())
        };
        let nodes: Vec<String> = self.nodes.iter().map(node).collect();
        println!("{:10.3} s  {:30} {event}", since.elapsed().as_secs_f64(), nodes.join(" "));
    }

    fn knows_all_deletions(&self, name: &str) -> bool {
        self.nodes[name].deletions.checksums().eq(self.all_deletions.checksums())
    }

    fn alive_disks(&self) -> Vec<MemoryDisk> {
        self.nodes.values().map(|node| node.disk.clone()).collect()
    }

    /// The placement of the first node.
    fn placement(&self) -> Arc<Placement> {
        self.nodes.values().next().expect("a node").placement()
    }

    fn side(&self, is_cut_off: bool) -> impl Iterator<Item = (&'static str, &Node)> {
        let nodes = self.nodes.iter().map(|(name, node)| (*name, node));
        nodes.filter(move |(name, _)| self.cut_off.contains(name) == is_cut_off)
    }

    /// One round of gossip on each side of a split.
    fn publish_members(&mut self) {
        for is_cut_off in [false, true] {
            let (names, states): (Vec<_>, Vec<_>) =
                self.side(is_cut_off).map(|(name, node)| (name, node.state(name))).unzip();
            let senders = self.side(is_cut_off).filter(|_| self.has_strangers);
            let rosters: Vec<_> = senders.map(|(_, node)| node.roster.for_peers(now())).collect();
            for name in names {
                let node = self.nodes.get_mut(name).expect("it runs");
                rosters.iter().for_each(|roster| node.roster.merge(roster, now()));
                node.roster.update(&states.iter().collect::<Vec<_>>(), now());
                let (known, view) = (node.placement(), node.roster.view());
                if known.view() != view {
                    node.placement.send_replace(Arc::new(known.for_view(view.clone())));
                }
                if !std::mem::replace(&mut node.has_joined, true) {
                    node.tasks.spawn(node.cache.follow_deletions());
                }
            }
        }
        self.has_strangers = false;
    }

    /// Waits until nothing is left to copy to the nodes that are up.
    async fn wait_until_idle(&mut self) {
        loop {
            tokio::time::sleep(2 * GOSSIP_INTERVAL).await;
            self.publish_members();
            // A node that can't catch up with deletions holds its results back until the cut heals.
            let is_held = !self.cut_off.is_empty()
                && self.nodes.values().any(|node| !node.deletions.is_current());
            let is_busy = |node: &Node| {
                node.cache.counters().uncopied() > 0
                    || node.roster.view().pending.any && !is_held
                    || !*node.cache.has_deletions().borrow()
            };
            if !self.nodes.values().filter(|node| !node.is_stalled).any(is_busy) {
                return;
            }
        }
    }

    /// Waits until the nodes that are down are out, and nothing is left to copy.
    async fn settle(&mut self) {
        self.wait_until_idle().await;
        while self.nodes.values().any(|node| node.roster.view().down().next().is_some()) {
            tokio::time::sleep(OUT_AFTER).await;
            self.wait_until_idle().await;
        }
    }

    fn random_node(&mut self) -> &'static str {
        let names: Vec<&'static str> = self.nodes.keys().copied().collect();
        self.random.choose(&names)
    }

    /// Lets the clocks go on, so that two writes never have the same time.
    fn next_time(&mut self) {
        self.time += Duration::from_millis(1);
        self.set_clocks();
    }

    fn set_clocks(&self) {
        let time = self.time + self.began.elapsed();
        self.nodes.values().for_each(|node| node.clock.set(time + node.ahead));
    }

    async fn put_blob(&mut self) {
        let node = self.random_node();
        self.put_blob_at(node).await;
    }

    /// Returns the blob if it was acknowledged.
    async fn put_blob_at(&mut self, node: &str) -> Option<Digest> {
        let bytes =
            Bytes::from(self.random.next_u64().to_string().repeat(1 + self.random.index(90)));
        let digest = Digest::of(&bytes);
        let answers = self.nodes[node].blobs.put_many(vec![(digest, bytes.clone())]).await;
        let is_acknowledged = answers.expect("the store answers")[0].is_ok();
        self.note(format_args!("{node} writes {digest}: {is_acknowledged}"));
        if is_acknowledged {
            self.model.blob_was_written(digest, bytes, &self.alive_disks());
        }
        is_acknowledged.then_some(digest)
    }

    fn random_action(&mut self) -> Digest {
        action(self.random.index(ACTIONS))
    }

    async fn find_result(&self, node: &str, action: Digest) -> Option<i32> {
        self.set_clocks();
        let result = find_result(&self.nodes[node].blobs, action).await?;
        assert!(self.model.was_written(&action, result.exit_code), "{result:?}");
        assert!(!self.model.is_deleted(&action, result.exit_code), "{node} serves {result:?}");
        let outputs = action_cache::directly_referenced_blobs(DigestFunction::Sha256, &result);
        let disks = self.alive_disks();
        let is_stored = |output: &Digest| {
            self.has_upstream || disks.iter().any(|disk| disk.lock().blob(output).is_some())
        };
        assert!(outputs.is_some_and(|outputs| outputs.iter().all(is_stored)), "{result:?}");
        Some(result.exit_code)
    }

    /// As clients do: looks up the result, and writes one.
    async fn put_result(&mut self) {
        let Some(output) = self.model.random_blob(&mut self.random) else { return };
        let (action, node) = (self.random_action(), self.random_node());
        let found = self.find_result(node, action).await;
        let number = i32::try_from(self.random.below(1 << 30)).expect("it fits");
        let digest = proto::reapi::Digest {
            hash: base::digest::hex(output.hash()),
            size_bytes: output.size_i64(),
        };
        let output = OutputFile { digest: Some(digest), ..OutputFile::default() };
        let result =
            ActionResult { exit_code: number, output_files: vec![output], ..Default::default() };
        self.next_time();
        self.model.result_is_sent(action, number);
        let may_be_void = !self.knows_all_deletions(node);
        self.void_writes.extend(may_be_void.then_some((node, action)));
        let written = self.nodes[node].blobs.action_cache().put(action, &result).await;
        self.note(format_args!("{node} replaces {found:?} of {action} by {number}: {written:?}"));
        // With different clocks, a result is newer only than what its node has seen.
        let is_newest = !may_be_void && (!self.has_skew || self.model.is_surely(&action, found));
        self.model.result_was_written(action, Some(number), written.is_ok() && is_newest);
    }

    async fn delete_result(&mut self) {
        let (action, first) = (self.random_action(), self.random_node());
        match self.random.chance_per_mille(700) {
            true => self.delete_everywhere(first, action).await,
            false => self.delete_at_each_node(first, action).await,
        }
    }

    /// As `ringforge delete`.
    async fn delete_everywhere(&mut self, first: &'static str, action: Digest) {
        let others = self.side(self.cut_off.contains(first)).filter(|(name, _)| *name != first);
        let others = others.map(|(name, _)| name.into()).collect();
        self.next_time();
        let Node { blobs, roster, .. } = &self.nodes[first];
        let deletion =
            blobs.action_cache().delete_everywhere(vec![(String::new(), action)], others);
        let failures = deletion.await.expect("the store answers").expect("all have sets").failures;
        let absent = &roster.view().absent;
        self.note(format_args!("{first} deletes the result of {action}: {failures:?} {absent:?}"));
        if failures.is_empty() && absent.is_empty() {
            self.model.deletion_has_succeeded(action);
        }
        self.model.result_was_written(action, None, self.knows_all_deletions(first));
    }

    /// As while a node has no deletion set: deletes a result here, and asks all others to.
    async fn delete_at_each_node(&mut self, first: &'static str, action: Digest) {
        let reached = self.side(self.cut_off.contains(first)).map(|(name, _)| name);
        let others = reached.filter(|name| *name != first);
        let names: Vec<&'static str> = [first].into_iter().chain(others).collect();
        self.next_time();
        let mut reaches_all = names.len() == self.nodes.len();
        for name in names {
            if name != first && self.random.chance_per_mille(200) {
                reaches_all = false;
                continue;
            }
            let deletion = self.nodes[name].blobs.action_cache().delete(action).await;
            assert_eq!(deletion.expect("the store answers").failures, [""; 0]);
        }
        self.note(format_args!("{first} deletes the result of {action}, at all: {reaches_all}"));
        let is_newest = reaches_all || !self.has_skew;
        self.model.result_was_written(action, None, is_newest);
    }

    async fn read_blob(&mut self) {
        let Some(digest) = self.model.random_blob(&mut self.random) else { return };
        let node = self.random_node();
        self.read_blob_at(node, digest).await;
    }

    async fn read_blob_at(&self, node: &str, digest: Digest) {
        self.note(format_args!("{node} reads {digest}"));
        // A message may be lost, and the client tries again.
        for _ in 0..TRIES {
            if let Ok(bytes) = self.nodes[node].blobs.read(digest, u64::MAX).await {
                return self.model.assert_bytes(&digest, &bytes);
            }
        }
        panic!("{node} does not find {digest}");
    }

    fn cut(&mut self, cut_off: BTreeSet<&'static str>) {
        self.note(format_args!("{cut_off:?} are cut off"));
        self.network.cut_off(cut_off.clone());
        self.cut_off = cut_off;
    }

    fn heal(&mut self) {
        self.note(format_args!("the network heals"));
        self.cut_off.clear();
        self.network.cut_off(BTreeSet::new());
        self.has_strangers = true;
        self.publish_members();
    }

    /// Splits the network for a while. Both sides go on with what they have.
    async fn split_network(&mut self) {
        let names: Vec<&'static str> = self.nodes.keys().copied().collect();
        let is_cut_off = |_: &&'static str| self.random.chance_per_mille(500);
        let cut_off: BTreeSet<&'static str> = names.iter().copied().filter(is_cut_off).collect();
        if cut_off.is_empty() || cut_off.len() == names.len() {
            return;
        }
        self.cut(cut_off);
        // The nodes have not noticed it yet.
        self.put_blob().await;
        self.publish_members();
        for _ in 0..=self.random.index(6) {
            match self.random.index(4) {
                0 => self.put_result().await,
                1 => self.delete_result().await,
                _ => {
                    let writer = self.random_node();
                    let Some(digest) = self.put_blob_at(writer).await else { continue };
                    let side = self.side(self.cut_off.contains(writer));
                    let side: Vec<&'static str> = side.map(|(name, _)| name).collect();
                    let reader = self.random.choose(&side);
                    self.read_blob_at(reader, digest).await;
                }
            }
        }
        if self.random.chance_per_mille(300) {
            // Each side takes the other one out.
            self.settle().await;
        }
        self.heal();
        if self.random.chance_per_mille(500) {
            self.settle().await;
        }
    }

    /// Many clients of a node read and ask at the same time, so that they share calls to the
    /// replicas. Some of them go away.
    async fn read_together(&mut self) {
        let name = self.random_node();
        self.note(format_args!("{name} has many requests"));
        let blobs = &self.nodes[name].blobs;
        let mut requests = Vec::new();
        for _ in 0..=self.random.index(30) {
            let Some(digest) = self.model.random_blob(&mut self.random) else { return };
            let patience = self.random.choose(&[Duration::from_millis(10), STEP_TIME_MAX]);
            let (action, asks) = (action(self.random.index(ACTIONS)), self.random.index(3));
            requests.push(timeout(patience, async move {
                match asks {
                    0 => drop(find_result(blobs, action).await),
                    1 => drop(blobs.find_missing(vec![digest]).await.expect("the store answers")),
                    _ => return blobs.read(digest, u64::MAX).await.ok().map(|read| (digest, read)),
                }
                None
            }));
        }
        // Messages may be lost, and other bytes are never an answer.
        for (digest, bytes) in join_all(requests).await.into_iter().flatten().flatten() {
            self.model.assert_bytes(&digest, &bytes);
        }
    }

    /// A few requests of clients.
    async fn use_cache(&mut self) {
        for _ in 0..=self.random.index(6) {
            match self.random.index(4) {
                0 => self.put_blob().await,
                1 => self.put_result().await,
                2 => self.delete_result().await,
                _ => self.read_blob().await,
            }
        }
    }

    /// Fills the disk of a node for a while. Clients write and read through it as before. Another
    /// one may stop meanwhile.
    async fn fill_node(&mut self) {
        let name = self.random_node();
        let disk = self.nodes[name].disk.clone();
        self.note(format_args!("{name} is full"));
        disk.lock().is_full = true;
        self.had_full_node = true;
        self.use_cache().await;
        let others = self.nodes.keys().copied().filter(|other| *other != name);
        let others: Vec<&'static str> = others.collect();
        let stops = others.len() > 1 && self.random.chance_per_mille(300);
        if stops {
            let other = self.random.choose(&others);
            self.stop_node(other, true).await;
        }
        self.note(format_args!("{name} has capacity"));
        disk.lock().is_full = false;
        if stops {
            self.settle().await;
        }
    }

    /// Everything that was acknowledged is at its replicas, and every node finds it.
    async fn check(&self) {
        let placement = self.placement();
        let replicas_of = |hash: &[u8; 32]| {
            let replicas = placement.replicas(placement.partition_of(hash));
            replicas
                .map(|replica| (replica.clone(), self.nodes[&**replica].disk.clone()))
                .collect::<Vec<_>>()
        };
        for (digest, bytes) in self.model.blobs() {
            for (replica, disk) in replicas_of(digest.hash()) {
                assert_eq!(disk.lock().blob(digest), Some(bytes), "{digest} at {replica}");
            }
        }
        for action in (0..ACTIONS).map(action) {
            let key = result_key("", action);
            let stored: Vec<Option<Bytes>> = replicas_of(&key)
                .into_iter()
                .map(|(_, disk)| disk.lock().result(&key).cloned())
                .collect();
            assert!(stored.iter().all(|one| *one == stored[0]), "{action}: {stored:?}");
            let result = stored[0].as_ref().and_then(action_cache::decode_stored);
            let expected = result.as_ref().map(|result| result.exit_code);
            self.model.assert_is_newest(&action, expected);
            if result.is_some_and(|result| !self.model.has_output(&result)) {
                continue;
            }
            for name in self.nodes.keys() {
                let mut found = None;
                for _ in 0..TRIES {
                    found = self.find_result(name, action).await;
                    if found == expected {
                        break;
                    }
                }
                assert_eq!(found, expected, "the result of {action} at {name}");
            }
        }
    }

    async fn step(&mut self) {
        match self.random.index(20) {
            0..=4 => self.put_blob().await,
            5..=7 => self.put_result().await,
            8 => self.delete_result().await,
            9..=12 => self.read_blob().await,
            13 => self.kill_node().await,
            14 => self.remove_node().await,
            15 => self.fill_node().await,
            16 => self.split_network().await,
            17 => self.read_together().await,
            18 => self.restart_node().await,
            _ => self.add_node(),
        }
    }

    async fn play(seed: u64, is_printed: bool) {
        let mut cluster = Self::new(seed);
        cluster.printed_since = is_printed.then(Instant::now);
        for &name in &NODES[..2 + cluster.random.index(3)] {
            cluster.start_node(name);
        }
        cluster.publish_members();
        for step in 0..STEPS {
            let ended = timeout(STEP_TIME_MAX, cluster.step()).await;
            cluster.note(format_args!("that was step {step}"));
            assert!(ended.is_ok(), "step {step} does not end");
        }
        let ended = timeout(STEP_TIME_MAX, cluster.settle()).await;
        cluster.note(format_args!("the end"));
        assert!(ended.is_ok(), "copying does not end");
        cluster.network.set_faults(NO_FAULTS);
        // Each node shares its deletions with all others in this time.
        tokio::time::sleep(Duration::from_secs(300)).await;
        if cluster.had_full_node {
            tokio::time::sleep(2 * RENEWAL_INTERVAL).await;
        }
        for (node, action) in
            cluster.void_writes.iter().filter(|(it, _)| cluster.nodes.contains_key(it))
        {
            cluster.find_result(node, *action).await;
        }
        cluster.check().await;
    }
}
