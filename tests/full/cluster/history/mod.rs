//! A black-box history test. Clients call all nodes of a farm with mixed roles while its nodes are
//! killed, frozen, wiped, added and partitioned, or their [`disks`] fail. Each fault is one round:
//!
//! 1. Start the clients, inject the fault, and repair it, either soon or after the peers noticed.
//! 2. Stop the clients, and wait until nothing is left to replicate.
//! 3. Audit: ask every node for every blob and action result, and execute an action through it.
//!
//! [`checker`] then compares the recorded calls with the guarantees of docs/reference/cluster.md. A
//! seed determines the faults and the random choices of the clients, but not the timing.
//! `RINGFORGE_HISTORY_SEEDS=FIRST-LAST` selects other seeds; see `scripts/soak history`.

mod builds;
mod checker;
mod clients;
mod disks;
mod growth;

use builds::Builds;
use checker::{Fault, History, Round};
use clients::Clients;
use disks::NodeDisks;
use ringforge_tests::{
    cluster::{Cluster, Settings},
    eventually, http, is_root,
    network::Network,
};
use std::{ops::RangeInclusive, sync::Arc};

/// The role of each node, and the pool that it offers. The last two nodes are added later.
const NODES: [(&str, Option<&str>); 7] = [
    ("both", None),
    ("storage", None),
    ("both", None),
    ("executor", Some(POOL)),
    ("frontend", None),
    ("storage", None),
    ("executor", Some(POOL)),
];
const FIRST_NODES: usize = 5;
/// The pool of the actions that name one.
const POOL: &str = "special";
/// Calls that finish before a fault, during it, and after its repair.
const CALLS_PER_STAGE: usize = 40;

/// splitmix64.
pub(crate) struct Random(pub u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let word = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((word ^ (word >> 31)) % limit as u64) as usize
    }

    pub(crate) fn choose<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

fn holds_replicas(node: usize) -> bool {
    ["both", "storage"].contains(&NODES[node - 1].0)
}

fn settings(node: u8, write: &str) -> Settings {
    let (role, pool) = NODES[usize::from(node) - 1];
    let settings = [
        ("CLUSTER__ROLE", role),
        ("CLUSTER__WRITE", write),
        ("CLUSTER__POOLS", POOL),
        ("EXECUTION__SLOTS", "2"),
    ];
    let mut settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned())).to_vec();
    settings.extend(pool.map(|pool| ("EXECUTION__PLATFORM".to_owned(), format!("pool={pool}"))));
    settings
}

/// The farm of one seed, and the faults that it has had.
struct Farm<'a> {
    /// Without it the nodes are on loopback.
    network: Option<&'a Network>,
    cluster: Cluster,
    clients: Arc<Clients>,
    random: Random,
    /// The nodes that have been started.
    nodes: Vec<usize>,
    rounds: Vec<Round>,
    /// Of the first nodes. It comes after the cluster, so that the nodes end first.
    disks: Vec<NodeDisks>,
}

impl<'a> Farm<'a> {
    fn new(network: Option<&'a Network>, cluster: Cluster, random: Random) -> Self {
        let (nodes, rounds, disks) = Default::default();
        Self { network, cluster, clients: Arc::new(Clients::new()), random, nodes, rounds, disks }
    }

    /// Starts nodes. Like a load balancer, the clients use each one as soon as it is ready.
    async fn start(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.cluster.restart_on_network(self.network, node);
        }
        for &node in nodes {
            let address = self.cluster.metrics_address(node);
            eventually(&format!("n{node} is ready"), async || {
                let response = http::request(&address, "GET /readyz", &[], &[]).await;
                response.is_ok_and(|response| response.status == 200)
            })
            .await;
            self.clients.connect(node, self.cluster.client(node));
            if !self.nodes.contains(&node) {
                self.nodes.push(node);
            }
        }
    }

    /// The nodes that a fault hits. At most one holds replicas, because there are only two.
    fn choose_victims(&mut self, fault: Fault) -> Vec<usize> {
        let (storing, others): (Vec<usize>, Vec<usize>) =
            self.nodes.iter().partition(|node| holds_replicas(**node));
        let both = [self.random.choose(&storing), self.random.choose(&others)];
        match (fault, self.random.below(6)) {
            (Fault::Add, _) => (FIRST_NODES + 1..=NODES.len()).collect(),
            // The first node has to last, for the check of its growth.
            (Fault::Kill, choice) if !self.disks.is_empty() => vec![2 + choice % 2],
            _ if !self.disks.is_empty() => both[..1].to_vec(),
            (_, 0) => both[1..].to_vec(),
            (_, 1 | 2) => both.to_vec(),
            _ => both[..1].to_vec(),
        }
    }

    /// The links between the victims and the other nodes.
    fn links_to(&self, victims: &[usize]) -> Vec<(u8, u8)> {
        let others = self.nodes.iter().filter(|node| !victims.contains(node));
        others.flat_map(|&i| victims.iter().map(move |&j| (i as u8, j as u8))).collect()
    }

    async fn inject(&mut self, fault: Fault, victims: &[usize]) {
        match fault {
            Fault::Kill | Fault::Wipe => {
                for &node in victims {
                    self.cluster.kill(node);
                    self.clients.disconnect(node);
                    if fault == Fault::Wipe {
                        self.cluster.erase(node);
                    }
                }
            }
            Fault::Freeze => {
                victims.iter().for_each(|&node| self.cluster.node(node).signal("STOP"))
            }
            Fault::Partition => {
                self.links_to(victims)
                    .into_iter()
                    .for_each(|(i, j)| self.network.unwrap().cut_pair(i, j));
            }
            Fault::Add => self.start(victims).await,
            _ => self.disks[victims[0] - 1].inject(fault, &self.cluster, &mut self.random),
        }
    }

    async fn repair(&mut self, fault: Fault, victims: &[usize]) {
        match fault {
            Fault::Kill | Fault::Wipe => self.start(victims).await,
            Fault::Freeze => {
                victims.iter().for_each(|&node| self.cluster.node(node).signal("CONT"))
            }
            Fault::Partition => {
                self.links_to(victims)
                    .into_iter()
                    .for_each(|(i, j)| self.network.unwrap().heal_pair(i, j));
            }
            Fault::Add => {}
            _ => self.disks[victims[0] - 1].repair(fault, &self.cluster).await,
        }
    }

    async fn wait_until_noticed(&self, victims: &[usize]) {
        let observer = *self.nodes.iter().find(|node| !victims.contains(node)).unwrap();
        let peers = self.nodes.len() - victims.len() - 1;
        eventually(&format!("n{observer} notices the loss of {victims:?}"), async || {
            let serving = "ringforge_cluster_nodes{state=\"serving\"} ";
            self.cluster.metric(observer, serving).is_some_and(|count| count <= peers)
        })
        .await;
    }

    async fn wait_until_settled(&self) {
        self.cluster.wait_until_copied().await;
        eventually("rebalancing ends", async || {
            let epochs = |node| self.cluster.metric(node, "ringforge_cluster_previous_epochs ");
            self.nodes.iter().all(|node| epochs(*node) == Some(0))
        })
        .await;
    }

    async fn run_round(&mut self, fault: Fault) {
        let victims = self.choose_victims(fault);
        let is_long = fault != Fault::Add && self.random.below(2) == 0;
        let load = self.clients.start_load(Random(self.random.below(usize::MAX) as u64));
        self.clients.wait_for_calls(CALLS_PER_STAGE).await;
        let begin = self.clients.now();
        println!("{begin:.3?}: {fault:?} {victims:?}, until the peers notice: {is_long}");
        self.inject(fault, &victims).await;
        if matches!(fault, Fault::LoseDisk | Fault::LoseStateDisk) {
            // Until then, the page cache of the destroyed disk accepts writes.
            self.disks[victims[0] - 1].wait_for_state("failed", &self.cluster).await;
        }
        let injected = self.clients.now();
        match fault {
            Fault::Kill | Fault::Wipe | Fault::Freeze | Fault::Partition if is_long => {
                self.wait_until_noticed(&victims).await;
            }
            Fault::HangDisk if is_long => {
                self.disks[victims[0] - 1].wait_for_state("failed", &self.cluster).await;
            }
            _ => {}
        }
        self.clients.wait_for_calls(CALLS_PER_STAGE).await;
        println!("{:.3?}: repair", self.clients.now());
        self.repair(fault, &victims).await;
        self.clients.wait_for_calls(CALLS_PER_STAGE).await;
        load.stop().await;
        self.wait_until_settled().await;
        let settled = self.clients.now();
        println!("{settled:.3?}: settled");
        self.rounds.push(Round { fault, victims, begin, injected, settled });
        for &node in &self.nodes {
            // The old connection may have a failure left to report.
            self.clients.connect(node, self.cluster.client(node));
        }
        self.clients.audit().await;
    }

    async fn run_rounds(&mut self, mut faults: Vec<Fault>) {
        while !faults.is_empty() {
            let fault = faults.swap_remove(self.random.below(faults.len()));
            self.run_round(fault).await;
        }
    }

    fn check_history(&self, seed: u64, write: &str) {
        let calls = self.clients.take_calls();
        let history = History { is_sync: write == "sync", rounds: self.rounds.clone(), calls };
        println!("{} events", history.calls.len());
        let violations = history.violations();
        let shown = violations[..violations.len().min(20)].join("\n");
        let count = violations.len();
        assert!(violations.is_empty(), "seed {seed}, {write}: {count} violations\n{shown}");
    }
}

async fn run_seed(network: &Network, seed: u64, write: &str) {
    println!("seed {seed}, cluster.write: {write}");
    let count = NODES.len() as u8;
    let cluster = Cluster::prepare_on_network(network, count, None, |node| settings(node, write));
    let mut farm = Farm::new(Some(network), cluster, Random(2 * seed + u64::from(write == "sync")));
    farm.start(&(1..=FIRST_NODES).collect::<Vec<_>>()).await;
    farm.wait_until_settled().await;
    farm.run_rounds(vec![Fault::Kill, Fault::Freeze, Fault::Wipe, Fault::Add, Fault::Partition])
        .await;
    farm.check_history(seed, write);
}

/// Three storage nodes with three disks each and an executor, which also serve [`builds`].
async fn run_seed_with_disks(seed: u64) {
    use Fault::{DrainDisk, FillDisk, Freeze, HangDisk, Kill, LoseDisk, LoseStateDisk};
    let write = if seed % 2 == 1 { "sync" } else { "async" };
    println!("seed {seed}, cluster.write: {write}");
    let builds = Builds::new();
    let cluster = Cluster::prepare(4, |node| [settings(node, write), builds.settings()].concat());
    let mut farm = Farm::new(None, cluster, Random(seed));
    farm.disks = (1..=3).map(|node| NodeDisks::attach(&mut farm.cluster, node)).collect();
    farm.start(&[1, 2, 3, 4]).await;
    farm.wait_until_settled().await;
    let before = growth::measure(farm.cluster.node(1));
    let load = builds.start(farm.clients.clone());
    let mut faults = vec![LoseStateDisk, HangDisk, FillDisk, DrainDisk];
    if std::env::var_os("RINGFORGE_HISTORY_SEEDS").is_some() {
        faults.extend([LoseDisk, Kill, Freeze]);
    }
    farm.run_rounds(faults).await;
    load.stop().await;
    farm.check_history(seed, write);
    builds.check_upstream(&farm.rounds).await;
    growth::check(farm.cluster.node(1), before);
    for node in &farm.nodes {
        assert!(!farm.cluster.node(*node).log().contains("panicked"), "n{node} has panicked");
    }
}

pub(crate) fn seeds() -> RangeInclusive<u64> {
    let text = std::env::var("RINGFORGE_HISTORY_SEEDS").unwrap_or_else(|_| "1".to_owned());
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let parse = |seed: &str| seed.parse().expect("RINGFORGE_HISTORY_SEEDS is SEED or FIRST-LAST");
    parse(first)..=parse(last)
}

fn run_seeds(write: &str) {
    for seed in seeds() {
        let network = Network::new(NODES.len() as u8);
        // The clients need their own thread, because starting a node blocks this one.
        network.client().enter(|| {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
            runtime.block_on(run_seed(&network, seed, write));
        });
    }
}

#[test]
fn faults_cause_no_wrong_answer_and_no_broken_lease_with_async_writes() {
    if is_root() {
        run_seeds("async");
    }
}

#[test]
fn faults_cause_no_wrong_answer_and_no_broken_lease_with_sync_writes() {
    if is_root() {
        run_seeds("sync");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn faults_of_disks_fail_no_build_and_cause_no_wrong_answer() {
    if is_root() {
        for seed in seeds() {
            run_seed_with_disks(seed).await;
        }
    }
}
