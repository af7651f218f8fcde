//! Clusters of nodes on loopback or on the hosts of a test network, and what tests need to see
//! which node runs an action. Nodes are called `n1`, `n2`, … and counted from 1.

use super::{
    Node,
    action::Job,
    client::{Client, ExecutionStream, operation_metadata, status_to_proto},
    eventually, free_port,
    network::Network,
    process_share::next_uids,
};
use proto::{
    longrunning::CancelOperationRequest,
    reapi::{
        BatchUpdateBlobsRequest, ExecuteResponse, batch_update_blobs_request,
        execution_stage::Value as Stage,
    },
    rpc,
};
use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tonic::{Code, Status};

/// Pause of a client between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a client retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);
/// How many user ids a node has for its actions.
const UIDS_PER_NODE: u32 = 100;
/// `cluster.timeout_scale` of all nodes: a loaded machine must not make them drop each other.
pub const TIMEOUT_SCALE: u32 = 2;
/// The gossip port of nodes on the hosts of a test network.
pub const GOSSIP_PORT: u16 = 7946;
/// The port of their metrics.
const METRICS_PORT: u16 = 9090;
/// How long a node may take to send its metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often in a row all nodes have to say that nothing is left to copy. Where nodes have joined
/// or left, the list of nodes says so before the gauges of the copies do.
const QUIET_LOOKS: u32 = 5;

/// Settings as pairs of `SECTION__KEY` and value.
pub type Settings = Vec<(String, String)>;

/// Nodes with one slot each, killed when the cluster is dropped.
pub struct Cluster {
    members: Vec<Member>,
    directory: TempDir,
}

struct Member {
    node: Option<Node>,
    host: Option<u8>,
    /// Another program than that under test.
    program: Option<PathBuf>,
    metrics: String,
    settings: Settings,
    uid_first: u32,
}

impl Cluster {
    /// Starts nodes on loopback, all with the same settings.
    #[must_use]
    pub fn start(count: u8, settings: &[(&str, &str)]) -> Self {
        Self::start_each(count, |_| settings.iter().copied().map(owned).collect())
    }

    /// Starts nodes on loopback, with settings by the number of the node.
    #[must_use]
    pub fn start_each(count: u8, settings: impl Fn(u8) -> Settings) -> Self {
        let mut cluster = Self::prepare(count, settings);
        (1..=cluster.len()).for_each(|i| cluster.restart(i));
        cluster
    }

    /// A cluster on loopback of which no node runs yet. [`Self::restart`] starts them.
    #[must_use]
    pub fn prepare(count: u8, settings: impl Fn(u8) -> Settings) -> Self {
        let address = |_| format!("127.0.0.1:{}", free_port());
        let gossip: Vec<String> = (0..count).map(address).collect();
        let members = (1..=count).zip(&gossip).map(|(i, listen)| {
            let own = [("CLUSTER__LISTEN", &**listen), ("CLUSTER__PEERS", &gossip.join(","))];
            Member::new(i, None, address(i), &own, settings(i))
        });
        Self::of_members(members.collect())
    }

    /// Starts a node on each host from 1 to `count`. `peers` is the setting `cluster.peers`;
    /// without it, each node gets the addresses of all.
    #[must_use]
    pub fn start_on_network(network: &Network, count: u8, peers: Option<&str>) -> Self {
        Self::start_on_network_with(network, count, peers, &[])
    }

    /// Like [`Self::start_on_network`], with more settings, the same for all nodes.
    #[must_use]
    pub fn start_on_network_with(
        network: &Network,
        count: u8,
        peers: Option<&str>,
        settings: &[(&str, &str)],
    ) -> Self {
        let settings = |_| settings.iter().copied().map(owned).collect();
        let mut cluster = Self::prepare_on_network(network, count, peers, settings);
        (1..=cluster.len()).for_each(|i| cluster.restart_on_network(Some(network), i));
        cluster
    }

    /// A cluster on a test network of which no node runs yet, with settings by the number of the
    /// node. [`Self::restart_on_network`] starts them.
    #[must_use]
    pub fn prepare_on_network(
        network: &Network,
        count: u8,
        peers: Option<&str>,
        settings: impl Fn(u8) -> Settings,
    ) -> Self {
        let gossip = |i| format!("{}:{GOSSIP_PORT}", network.host(i).v4());
        let all = (1..=count).map(gossip).collect::<Vec<_>>().join(",");
        let members = (1..=count).map(|i| {
            let own = [
                ("CLUSTER__LISTEN", &*gossip(i)),
                ("CLUSTER__PEERS", peers.unwrap_or(&all)),
                ("CLUSTER__SECRET", "the secret of this test network"),
                ("CLUSTER__RESOLVE_EVERY", "1s"),
            ];
            let metrics = format!("{}:{METRICS_PORT}", network.host(i).v4());
            Member::new(i, Some(i), metrics, &own, settings(i))
        });
        Self::of_members(members.collect())
    }

    fn of_members(members: Vec<Member>) -> Self {
        Self { members, directory: tempfile::tempdir().expect("a directory") }
    }

    /// Has node `i` run another program from its next start on; `None` is the one under test.
    pub fn set_program(&mut self, i: usize, program: Option<PathBuf>) {
        self.members[i - 1].program = program;
    }

    /// Starts a node that does not run. It keeps its data, and gets another port than before.
    pub fn restart(&mut self, i: usize) {
        self.restart_on_network(None, i);
    }

    /// Like [`Self::restart`], for a cluster on a test network.
    pub fn restart_on_network(&mut self, network: Option<&Network>, i: usize) {
        let directory = self.data_directory(i);
        let member = &mut self.members[i - 1];
        let scale = TIMEOUT_SCALE.to_string();
        // Earlier versions do not know the setting.
        let scale = member.program.is_none().then_some(("CLUSTER__TIMEOUT_SCALE", &*scale));
        let own = member.settings.iter().map(|(key, value)| (&**key, &**value));
        let settings: Vec<(&str, &str)> = scale.into_iter().chain(own).collect();
        member.node = Some(match (network, member.host, &member.program) {
            (Some(network), Some(host), _) => {
                Node::start_on_host(network.host(host), &directory, &settings)
            }
            (_, _, Some(program)) => {
                let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
                Node::start_with_command(Command::new(program), &directory, listen, &settings)
            }
            _ => Node::start_with(&directory, &settings),
        });
    }

    /// The metrics port of node `i`, as HOST:PORT.
    #[must_use]
    pub fn metrics_address(&self, i: usize) -> String {
        self.members[i - 1].metrics.clone()
    }

    /// The `store.directory` of node `i`.
    #[must_use]
    pub fn data_directory(&self, i: usize) -> PathBuf {
        self.directory.path().join(format!("n{i}"))
    }

    /// Removes all data of node `i`, which must not run.
    pub fn erase(&self, i: usize) {
        assert!(self.members[i - 1].node.is_none(), "n{i} runs");
        fs::remove_dir_all(self.data_directory(i)).expect("a directory that nobody uses");
    }

    /// How many nodes it has, with those that do not run.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether it has no nodes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Node `i`, which has to run.
    #[must_use]
    pub fn node(&self, i: usize) -> &Node {
        self.members[i - 1].node.as_ref().expect("the node runs")
    }

    /// The addresses of the nodes that run.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.members.iter().filter_map(|member| Some(member.node.as_ref()?.address())).collect()
    }

    /// A client of node `i`.
    #[must_use]
    pub fn client(&self, i: usize) -> Client {
        Client::connect_lazy(&self.node(i).address())
    }

    /// Sends SIGKILL to node `i`.
    pub fn kill(&mut self, i: usize) {
        self.members[i - 1].node.take().expect("the node runs").kill();
    }

    /// Sends SIGTERM to node `i`, which has to exit with 0.
    pub fn stop(&mut self, i: usize) -> ExitStatus {
        let mut node = self.members[i - 1].node.take().expect("the node runs");
        node.signal("TERM");
        let status = node.wait();
        assert!(status.success(), "n{i} {status}\n{}", node.log());
        status
    }

    /// Waits until the nodes that run know each other, and none has anything left to copy to the
    /// others.
    pub async fn wait_until_copied(&self) {
        let running: Vec<usize> =
            (1..=self.len()).filter(|i| self.members[i - 1].node.is_some()).collect();
        self.wait_until_copied_among(&running).await;
    }

    /// The same for some nodes, which know only each other.
    pub async fn wait_until_copied_among(&self, nodes: &[usize]) {
        let mut quiet_looks = 0;
        eventually("everything has all its copies", async || {
            let has_copied = |i: &usize| self.members[i - 1].has_copied(nodes.len() - 1);
            quiet_looks = if nodes.iter().all(has_copied) { quiet_looks + 1 } else { 0 };
            quiet_looks == QUIET_LOOKS
        })
        .await;
    }

    /// A metric of node `i`, by its name with labels and the space behind them.
    #[must_use]
    pub fn metric(&self, i: usize, name: &str) -> Option<usize> {
        find_metric(&self.members[i - 1].read_metrics()?, name)
    }

    /// Whether node `i` runs the process of an action, recognised by its user id.
    #[must_use]
    pub fn runs_action(&self, i: usize) -> bool {
        let first = self.members[i - 1].uid_first;
        let Ok(processes) = fs::read_dir("/proc") else { return false };
        processes.flatten().any(|process| {
            use std::os::unix::fs::MetadataExt;
            let is_of_node =
                |process: fs::Metadata| (first..first + UIDS_PER_NODE).contains(&process.uid());
            // Sandboxes without an action have such a user id too. They get their name before it,
            // so the name is read after it.
            process.metadata().is_ok_and(is_of_node)
                && fs::read_to_string(process.path().join("comm"))
                    .is_ok_and(|name| !name.starts_with("sandbox-"))
        })
    }

    /// Waits until node `i` runs the process of an action.
    pub async fn wait_until_runs_action(&self, i: usize) {
        eventually(&format!("n{i} runs an action"), async || self.runs_action(i)).await;
    }

    /// Waits until the actions that any node accepts run on all nodes.
    pub async fn wait_for_all_workers(&self) {
        let running = self.members.iter().filter(|member| member.node.is_some()).count();
        for i in 1..=self.len() {
            if self.members[i - 1].node.is_some() {
                wait_for_workers(&self.client(i), running).await;
            }
        }
    }
}

impl Member {
    fn new(i: u8, host: Option<u8>, metrics: String, own: &[(&str, &str)], more: Settings) -> Self {
        let uid_first = next_uids(UIDS_PER_NODE);
        let mut settings: Settings = own.iter().copied().map(owned).collect();
        settings.push(("METRICS__LISTEN".to_owned(), metrics.clone()));
        settings.push(("EXECUTION__NODE_ID".to_owned(), format!("n{i}")));
        settings.push(("EXECUTION__SLOTS".to_owned(), "1".to_owned()));
        settings.push(("SANDBOX__UID_FIRST".to_owned(), uid_first.to_string()));
        // The first node has transfer threads, as those of a large machine.
        settings.push(("CPUS__SHARDS".to_owned(), if i == 1 { "2" } else { "1" }.to_owned()));
        settings.extend(more);
        Self { node: None, host, program: None, metrics, settings, uid_first }
    }

    /// Whether the node knows this many others that serve, and has nothing left to copy to them.
    fn has_copied(&self, others: usize) -> bool {
        let Some(page) = self.read_metrics() else { return false };
        find_metric(&page, "ringforge_cluster_nodes{state=\"serving\"} ") == Some(others)
            && find_metric(&page, "ringforge_cluster_moving ") == Some(0)
            && find_metric(&page, "ringforge_cluster_uncopied ") == Some(0)
    }

    /// The metrics; `None` where the node does not answer.
    fn read_metrics(&self) -> Option<String> {
        let mut stream = TcpStream::connect(&self.metrics).ok()?;
        stream.set_read_timeout(Some(METRICS_TIMEOUT)).ok()?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n").ok()?;
        let mut page = String::new();
        stream.read_to_string(&mut page).ok()?;
        Some(page)
    }
}

fn find_metric(page: &str, name: &str) -> Option<usize> {
    page.lines().find_map(|line| line.strip_prefix(name)?.parse().ok())
}

fn owned((key, value): (&str, &str)) -> (String, String) {
    (key.to_owned(), value.to_owned())
}

/// The id of the node that ran an action.
#[must_use]
pub fn worker_of(response: &ExecuteResponse) -> String {
    let result = response.result.as_ref().expect("a result");
    result.execution_metadata.clone().unwrap_or_default().worker
}

/// The id of the node that runs an action now.
#[must_use]
pub fn current_worker(execution: &ExecutionStream) -> String {
    operation_metadata(&execution.operation).partial_execution_metadata.unwrap_or_default().worker
}

/// Uploads and executes jobs concurrently. The outcomes are in the order of the jobs.
pub async fn execute_all(client: &Client, jobs: &[Job]) -> Vec<Result<ExecuteResponse, Status>> {
    let executions = jobs.iter().map(async |job| {
        client.put(job.blobs()).await;
        client.execute(job.request()).await
    });
    futures_util::future::join_all(executions).await
}

/// Executes jobs concurrently, which all have to succeed, and returns the nodes that ran them.
pub async fn workers_of(client: &Client, jobs: &[Job]) -> BTreeSet<String> {
    let responses = execute_all(client, jobs).await.into_iter();
    responses
        .map(|response| worker_of(assert_succeeded(&response.expect("the job is accepted"))))
        .collect()
}

/// Asserts that an action ran and exited with 0.
pub fn assert_succeeded(response: &ExecuteResponse) -> &ExecuteResponse {
    let status = response.status.clone().unwrap_or_default();
    assert_eq!(status.code, 0, "{}", status.message);
    assert_eq!(response.result.as_ref().expect("a result").exit_code, 0);
    response
}

/// Executes jobs by the dozen until each of these nodes has run one. No other may run any.
pub async fn expect_workers(client: &Client, nodes: &[&str], job: impl Fn() -> Job) {
    let expected: BTreeSet<String> = nodes.iter().map(ToString::to_string).collect();
    let mut found = BTreeSet::new();
    eventually(&format!("{nodes:?} run the actions of one client"), async || {
        let jobs: Vec<Job> = (0..12).map(|_| job()).collect();
        found.extend(workers_of(client, &jobs).await);
        assert!(found.is_subset(&expected), "{found:?}, not {expected:?}");
        found == expected
    })
    .await;
}

/// Waits until the actions that one node accepts run on `count` nodes.
pub async fn wait_for_workers(client: &Client, count: usize) {
    eventually(&format!("the actions of one client run on {count} nodes"), async || {
        let jobs: Vec<Job> = (0..2 * count).map(|_| Job::shell("sleep 0.2")).collect();
        workers_of(client, &jobs).await.len() == count
    })
    .await;
}

/// Executes a job as a client does that retries: it uploads and executes at one address after the
/// other, as long as the failure says that a node is not there.
pub async fn execute_with_retries(
    addresses: impl Fn() -> Vec<String>,
    job: &Job,
) -> ExecuteResponse {
    let started = Instant::now();
    for attempt in 0.. {
        let addresses = addresses();
        let client = Client::connect_lazy(&addresses[attempt % addresses.len()]);
        let status = match try_execute(&client, job).await {
            Ok(response) => return response,
            Err(status) => status,
        };
        let code = Code::from_i32(status.code);
        let retryable = [Code::Unavailable, Code::Cancelled, Code::Unknown, Code::Internal];
        assert!(retryable.contains(&code), "{status:?}");
        assert!(started.elapsed() < RETRY_TIMEOUT, "retried in vain: {status:?}");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    unreachable!("attempts do not end")
}

/// Uploads and executes a job once.
pub async fn try_execute(client: &Client, job: &Job) -> Result<ExecuteResponse, rpc::Status> {
    let requests = job.blobs().into_iter().map(|data| batch_update_blobs_request::Request {
        digest: Some(super::client::digest(&data)),
        data,
        compressor: 0,
    });
    let request = BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
    let uploaded = client.cas.clone().batch_update_blobs(request).await;
    for blob in uploaded.map_err(|status| status_to_proto(&status))?.into_inner().responses {
        match blob.status.unwrap_or_default() {
            status if status.code == 0 => {}
            status => return Err(status),
        }
    }
    let mut execution =
        client.start(job.request()).await.map_err(|status| status_to_proto(&status))?;
    // `finish` would panic where the stream breaks, which is allowed here.
    while !execution.operation.done {
        execution.next().await.map_err(|status| status_to_proto(&status))?;
    }
    let response = execution.finish().await.map_err(|status| status_to_proto(&status))?;
    match response.status.clone().unwrap_or_default() {
        status if status.code == 0 => Ok(response),
        status => Err(status),
    }
}

/// An action that occupies the only slot of a node until it is released.
pub struct OccupiedSlot {
    client: Client,
    /// The execution of the action.
    pub action: ExecutionStream,
}

impl OccupiedSlot {
    /// Starts the action, and returns when it runs.
    pub async fn of(client: &Client) -> Self {
        let sleep = Job::new(&["sleep", "100000"]);
        client.put(sleep.blobs()).await;
        let mut action = client.start(sleep.request()).await.expect("the job is accepted");
        action.wait_for_stage(Stage::Executing).await;
        Self { client: client.clone(), action }
    }

    /// Cancels the action, and returns when it has ended.
    pub async fn release(self) {
        let request = CancelOperationRequest { name: self.action.operation.name.clone() };
        let mut operations = self.client.operations.clone();
        operations.cancel_operation(request).await.expect("the operation is known");
        let response = self.action.finish().await.expect("the stream goes on until the end");
        let status = response.status.unwrap_or_default();
        assert_eq!(status.code, Code::Cancelled as i32, "{}", status.message);
    }
}

/// Occupies the only slot of a node, and then starts a job that the node has to forward. Returns
/// when both run: the local slot, then the forwarded execution.
pub async fn start_on_peer(client: &Client, job: &Job) -> (OccupiedSlot, ExecutionStream) {
    let local = OccupiedSlot::of(client).await;
    client.put(job.blobs()).await;
    let mut forwarded = client.start(job.request()).await.expect("the job is accepted");
    forwarded.wait_for_stage(Stage::Executing).await;
    (local, forwarded)
}
