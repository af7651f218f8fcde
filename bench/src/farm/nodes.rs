//! Starts and stops the nodes of a farm on loopback. Nodes are counted from 0.

use std::{
    cell::RefCell,
    collections::HashMap,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use proto::node::{CacheState, Member};
use tokio::time::sleep;
use tonic::metadata::MetadataMap;

use crate::{
    cluster::members,
    farm::{FarmOptions, metrics::Metrics},
    relay::Relay,
    upstream::hits::send_signal,
};
use load::{
    grpc_client::{ClientStyle, GrpcClient, plain_endpoint},
    payload::Seed,
    setup::ServerSetup,
};

/// Offsets of a node's other ports from its gRPC port.
const GOSSIP_OFFSET: usize = 50;
const RELAY_OFFSET: usize = 100;
const METRICS_OFFSET: usize = 140;
/// The nodes that all nodes list in `cluster.peers`.
const SEED_NODES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of every wait for the nodes.
const WAIT_TIMEOUT: Duration = Duration::from_secs(100);
/// Consecutive polls in which no node may have anything to replicate. Rebalancing starts some time
/// after a membership change, so one poll is not enough.
const QUIET_POLLS: u32 = 15;

/// How the nodes of a farm are started.
#[derive(Clone, Copy)]
pub(super) struct FarmPlan {
    /// The name of the farm's directory.
    pub name: &'static str,
    pub nodes: usize,
    /// Action slots per node; 0 for a cache only.
    pub slots: usize,
    /// Whether the traffic between nodes passes through relays, which count it.
    pub is_relayed: bool,
    /// More settings, as `SECTION__KEY` and value.
    pub settings: &'static [(&'static str, &'static str)],
}

/// Running nodes. Dropping the farm kills them and removes their data, but not their logs.
pub(super) struct Farm<'a> {
    options: &'a FarmOptions,
    plan: FarmPlan,
    processes: RefCell<Vec<Child>>,
    /// The settings that only one node has, by its number.
    own_settings: HashMap<usize, Vec<(&'static str, String)>>,
    pub relays: Vec<Relay>,
    /// Of the clients from [`Self::connect`].
    pub client_style: ClientStyle,
}

impl<'a> Farm<'a> {
    /// A farm without nodes.
    pub(super) fn new(options: &'a FarmOptions, plan: FarmPlan) -> Self {
        let (processes, own_settings, relays, client_style) = Default::default();
        Self { options, plan, processes, own_settings, relays, client_style }
    }

    fn len(&self) -> usize {
        self.processes.borrow().len()
    }

    /// Starts the nodes, and waits until they form a cluster.
    pub(super) async fn start(options: &'a FarmOptions, plan: FarmPlan) -> Result<Self> {
        // Lets the runtime close the listeners of the previous farm's relays.
        sleep(POLL_INTERVAL).await;
        let mut farm = Self::new(options, plan);
        farm.grow_to(plan.nodes).await?;
        farm.wait_until_replicated().await?;
        Ok(farm)
    }

    /// Starts more nodes, and waits until all nodes know each other.
    pub(super) async fn grow_to(&mut self, nodes: usize) -> Result<()> {
        for node in self.len()..nodes {
            if self.plan.is_relayed {
                let listen = self.address(node + RELAY_OFFSET);
                self.relays.push(Relay::start(&listen, self.address(node), Duration::ZERO).await?);
            }
            self.processes.borrow_mut().push(self.spawn(node)?);
        }
        self.wait_for("the nodes to find each other", |_| true).await
    }

    /// Starts a node with further settings, waits for rebalancing, and returns its number.
    pub(super) async fn add_node(&mut self, own: Vec<(&'static str, String)>) -> Result<usize> {
        let node = self.len();
        self.configure(node, own);
        self.grow_to(node + 1).await?;
        self.wait_until_replicated().await?;
        Ok(node)
    }

    pub(super) fn pid(&self, node: usize) -> u32 {
        self.processes.borrow()[node].id()
    }

    /// Stops a node with SIGTERM, and starts it with its data after `downtime`.
    pub(super) async fn restart(&mut self, node: usize, downtime: Duration) -> Result<()> {
        send_signal(self.pid(node), "-TERM")?;
        let started = Instant::now();
        while self.processes.get_mut()[node].try_wait()?.is_none() {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "node {node} did not exit after SIGTERM");
            sleep(POLL_INTERVAL).await;
        }
        sleep(downtime).await;
        self.processes.borrow_mut()[node] = self.spawn(node)?;
        Ok(())
    }

    /// HOST:PORT of a node's gRPC server.
    pub(super) fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", usize::from(self.options.port) + node)
    }

    /// A new connection to a node.
    pub(super) async fn connect(&self, node: usize, seed: Seed) -> Result<ServerSetup> {
        let endpoint = plain_endpoint(&self.address(node))?;
        let client =
            GrpcClient::connect_with_headers(&endpoint, MetadataMap::new(), self.client_style);
        Ok(ServerSetup::new(client.await?, seed))
    }

    pub(super) async fn metrics(&self, node: usize) -> Result<Metrics> {
        Metrics::read(&self.address(node + METRICS_OFFSET)).await
    }

    /// Changes a node's own settings for its next start.
    pub(super) fn configure(&mut self, node: usize, own: Vec<(&'static str, String)>) {
        self.own_settings.insert(node, own);
    }

    /// Bytes that have passed between the nodes, without gossip.
    pub(super) fn relayed_bytes(&self) -> u64 {
        self.relays.iter().map(Relay::bytes).sum()
    }

    /// Waits until no node has anything left to replicate.
    pub(super) async fn wait_until_replicated(&self) -> Result<()> {
        let mut quiet_polls = 0;
        self.wait_for("replication to finish", |caches| {
            let is_quiet = caches.iter().all(|cache| cache.uncopied == 0 && !cache.moving);
            quiet_polls = if is_quiet { quiet_polls + 1 } else { 0 };
            quiet_polls == QUIET_POLLS
        })
        .await
    }

    /// Waits until all nodes know each other, and `condition` holds for the states of their caches.
    pub(super) async fn wait_for(
        &self,
        what: &str,
        mut condition: impl FnMut(&[CacheState]) -> bool,
    ) -> Result<()> {
        let started = Instant::now();
        while !self.caches().await.is_some_and(|caches| condition(&caches)) {
            for node in 0..self.len() {
                if let Some(status) = self.processes.borrow_mut()[node].try_wait()? {
                    let log = fs::read_to_string(self.directory(node).with_extension("log"))?;
                    bail!("node {node} exited with {status}:\n{log}");
                }
            }
            ensure!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting for {what}");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Each node's report of its own cache; `None` unless all nodes know each other.
    async fn caches(&self) -> Option<Vec<CacheState>> {
        let mut caches = Vec::new();
        for node in 0..self.len() {
            let client = GrpcClient::connect(&self.address(node)).await.ok()?;
            let members = members(&client).await.ok()?;
            let is_serving = |member: &&Member| member.state.as_ref().is_some_and(|s| !s.draining);
            if members.iter().filter(is_serving).count() != self.len() {
                return None;
            }
            let mut own = self.own_settings.get(&node).into_iter().flatten();
            // The roles that the rows set hold no replicas.
            if !own.any(|(key, _)| *key == "CLUSTER__ROLE") {
                caches.push(members.into_iter().next()?.state?.cache?);
            }
        }
        Some(caches)
    }

    fn directory(&self, node: usize) -> PathBuf {
        self.options.data.join(format!("{}-{node}", self.plan.name))
    }

    fn spawn(&self, node: usize) -> Result<Child> {
        let gossip = |node| self.address(node + GOSSIP_OFFSET);
        let mut settings = vec![
            ("STORE__DIRECTORY", self.directory(node).display().to_string()),
            ("EXECUTION__NODE_ID", format!("n{node}")),
            ("EXECUTION__ENABLED", (self.plan.slots > 0).to_string()),
            ("EXECUTION__SLOTS", self.plan.slots.to_string()),
            ("SANDBOX__UID_FIRST", (900_000 + 100 * node).to_string()),
            ("STORE__BYTES_MAX", "2GiB".to_owned()),
            ("METRICS__LISTEN", self.address(node + METRICS_OFFSET)),
            ("CLUSTER__LISTEN", gossip(node)),
            ("CLUSTER__PEERS", (0..SEED_NODES).map(gossip).collect::<Vec<_>>().join(",")),
            ("CLUSTER__RESOLVE_EVERY", "1s".to_owned()),
        ];
        if self.plan.is_relayed {
            settings.push(("CLUSTER__ENDPOINT", self.address(node + RELAY_OFFSET)));
        }
        settings.extend(self.plan.settings.iter().map(|&(key, value)| (key, value.to_owned())));
        settings.extend(self.own_settings.get(&node).into_iter().flatten().cloned());
        let path = self.directory(node).with_extension("log");
        let log = File::options().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot create {}", path.display()))?;
        let mut command = Command::new(&self.options.binary);
        command.args(["serve", "--listen", &self.address(node)]);
        command.envs(settings.into_iter().map(|(key, value)| (format!("RINGFORGE__{key}"), value)));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        command.spawn().with_context(|| format!("cannot start {}", self.options.binary.display()))
    }
}

impl Drop for Farm<'_> {
    fn drop(&mut self) {
        // An error means that the node has exited already, or never created its directory.
        for process in self.processes.get_mut() {
            let _ = process.kill();
            let _ = process.wait();
        }
        for node in 0..self.len() {
            let _ = fs::remove_dir_all(self.directory(node));
        }
    }
}
