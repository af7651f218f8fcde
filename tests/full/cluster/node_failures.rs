//! Tests of nodes that are killed, stopped or restarted while they run actions for each other. No
//! action that a client waits for is lost.

use proto::reapi::ExecuteResponse;
use ringforge_tests::{
    action::Job,
    client::Client,
    cluster::{Cluster, assert_succeeded, execute_with_retries, wait_for_workers, worker_of},
    require_root,
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};
use tokio::{sync::watch, task::JoinHandle};

/// More than the slots of any cluster here, so that every node has something to do.
const CLIENTS: usize = 12;

/// Clients that execute one action after the other until they are stopped, so that some are running
/// whenever a node fails.
pub(crate) struct ActionLoad {
    addresses: Addresses,
    stop: watch::Sender<bool>,
    clients: Vec<JoinHandle<BTreeSet<String>>>,
}

type Addresses = Arc<Mutex<Vec<String>>>;

impl ActionLoad {
    /// Clients of any node that runs. Where one is gone, they try again at another.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::start_anywhere(cluster.addresses())
    }

    pub(crate) fn start_anywhere(addresses: Vec<String>) -> Self {
        let addresses = Arc::new(Mutex::new(addresses));
        Self::spawn(addresses.clone(), move || {
            let addresses = addresses.clone();
            async move { execute_with_retries(|| addresses.lock().unwrap().clone(), &job()).await }
        })
    }

    /// Clients of one node, which never try again.
    pub(crate) fn start_at(client: &Client) -> Self {
        let client = client.clone();
        Self::spawn(Addresses::default(), move || {
            let client = client.clone();
            async move { client.run(&job()).await }
        })
    }

    fn spawn<F>(addresses: Addresses, execute: impl Fn() -> F + Clone + Send + 'static) -> Self
    where
        F: Future<Output = ExecuteResponse> + Send + 'static,
    {
        let (stop, stopped) = watch::channel(false);
        let clients = (0..CLIENTS).map(|_| {
            let (execute, stopped) = (execute.clone(), stopped.clone());
            tokio::spawn(async move {
                let mut workers = BTreeSet::new();
                loop {
                    workers.insert(worker_of(assert_succeeded(&execute().await)));
                    if *stopped.borrow() {
                        return workers;
                    }
                }
            })
        });
        let clients = clients.collect();
        Self { addresses, stop, clients }
    }

    /// Has the clients use the addresses that the nodes have now.
    pub(crate) fn follow(&self, cluster: &Cluster) {
        self.use_addresses(cluster.addresses());
    }

    fn use_addresses(&self, addresses: Vec<String>) {
        *self.addresses.lock().unwrap() = addresses;
    }

    /// Ends the clients, of whose actions none may have failed, and gives the nodes that ran them.
    pub(crate) async fn stop(self) -> BTreeSet<String> {
        self.stop.send_replace(true);
        let mut workers = BTreeSet::new();
        for client in self.clients {
            workers.extend(client.await.expect("the client does not panic"));
        }
        workers
    }
}

fn job() -> Job {
    Job::shell("sleep 0.4; echo x > out").outputs(&["out"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_of_a_killed_peer_run_on_other_nodes() {
    require_root!();
    let mut cluster = Cluster::start(3, &[]);
    wait_for_workers(&cluster.client(1), 3).await;
    let load = ActionLoad::start_at(&cluster.client(1));
    for i in 2..=3 {
        cluster.wait_until_runs_action(i).await;
        cluster.kill(i);
    }
    // Both peers are gone.
    cluster.wait_until_runs_action(1).await;
    load.stop().await;
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_for_all_workers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_actions_of_a_killed_node_run_on_other_nodes() {
    require_root!();
    let mut cluster = Cluster::start(3, &[]);
    wait_for_workers(&cluster.client(1), 3).await;
    let load = ActionLoad::start_anywhere(vec![cluster.node(1).address()]);
    for i in 1..=3 {
        cluster.wait_until_runs_action(i).await;
    }
    cluster.kill(1);
    load.follow(&cluster);
    load.stop().await;
    // Peers do not continue the actions that the killed node had forwarded.
    cluster.wait_for_all_workers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_peer_finishes_or_returns_its_actions() {
    require_root!();
    let mut cluster = Cluster::start(3, &[]);
    wait_for_workers(&cluster.client(1), 3).await;
    let load = ActionLoad::start_at(&cluster.client(1));
    cluster.wait_until_runs_action(2).await;
    cluster.stop(2);
    let workers = load.stop().await;
    assert!(workers.contains("n2"), "n2 finishes its running action: {workers:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_loses_no_forwarded_action() {
    require_root!();
    let mut cluster = Cluster::start(3, &[]);
    wait_for_workers(&cluster.client(1), 3).await;
    let load = ActionLoad::start(&cluster);
    cluster.wait_until_runs_action(2).await;
    load.use_addresses(cluster.addresses().split_off(1));
    cluster.stop(1);
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_can_be_restarted_one_by_one_under_load() {
    require_root!();
    let mut cluster = Cluster::start(3, &[]);
    cluster.wait_for_all_workers().await;
    let load = ActionLoad::start(&cluster);
    for i in 1..=3 {
        cluster.wait_until_runs_action(i).await;
        cluster.stop(i);
        cluster.restart(i);
        load.follow(&cluster);
        cluster.wait_until_runs_action(i).await;
    }
    load.stop().await;
}
