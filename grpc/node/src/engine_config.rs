//! Turns the settings into the configuration of the engine, the services and the transport.

use crate::{action_limits, memory_budget::MemoryBudget, startup_report::StartupReport};
use action::{
    ExecLimits,
    container_images::ContainerImages,
    devices::OfferedDevices,
    platform_properties::{NetworkAccess, PlatformProperties},
    resource_limits::ComputeResources,
    sandbox_request::AllowedPrivileges,
};
use anyhow::Context;
use base::{limits::Limits, settings::seeds::Seed, text::format_size};
use builds::BuildsConfig;
use cache::{RecoveredDisks, StoreContext, StoreResources};
use config::{
    AbandonedActions, ClientAuth, ClusterRole, ClusterSettings, CpuChoice, MetricsSettings,
    MetricsTls, NodeSettings, SandboxSettings, ServerSettings,
};
use executor::{
    DiskUse, ExecutionsConfig, InputCacheConfig, InputSamplingConfig, PersistentWorkersConfig,
    ReuseConfig, SandboxConfig,
};
use net::{
    auth::{shared_file::SharedFile, shared_state::SharedState},
    tls::Tls,
    transport::{
        ConnectionConfig, HandshakeConfig, PeerTimeouts, ServedPorts, page_gateway::PageGateway,
    },
};
use pages::metrics_port::StatusListener;
use runtime::cpu_placement::{
    CpuPlacement, CpuPlacementRequest, NodeWork, allowed_cpus, plan_cpu_placement,
};
use rustix::process::{Resource, getrlimit};
use sandbox::ToolchainMounts;
use scheduler::{QueueConfig, SchedulerConfig, SizeFile};
use server::{
    metrics::StoreMetricsConfig,
    services::{ReloadableRequestLimits, RequestLimits},
};
use std::{
    net::{SocketAddr, TcpListener},
    time::Duration,
};

/// TLS handshakes at the same time on one core. Each takes about 70 KiB and a few round trips.
const HANDSHAKES_MAX: usize = 256;

/// The default of `server.connections_max` for each data core, and at least.
const CONNECTIONS_PER_CORE: usize = 1024;
const CONNECTIONS_MIN: usize = 4096;
/// The parts of the limit on open files that connections and open segments may use.
const CONNECTION_DESCRIPTORS_DIVISOR: usize = 2;
const SEGMENT_DESCRIPTORS_DIVISOR: usize = 4;

/// How long the runs of a peer are left alone after gossip has dropped it, which takes 2 to 5 s.
const PEER_LOST_AFTER: Duration = Duration::from_secs(4);

/// The shortest time for which the input cache trusts a lookup in the store, even if leases are
/// shorter.
const INPUT_CACHE_TRUST_MIN: Duration = Duration::from_secs(1);

/// Assigns the CPUs that this process may use. Call it before the thread is pinned.
///
/// # Errors
/// The settings name another CPU.
pub fn plan_placement(settings: &NodeSettings) -> anyhow::Result<CpuPlacement> {
    let allowed = allowed_cpus().context("reading the CPU affinity of this process")?;
    // This knows the quotas of both cgroup versions, and rounds them down.
    let usable = std::thread::available_parallelism().ok().map(usize::from);
    let request = placement_request(settings, usable.filter(|cpus| *cpus < allowed.0.len()));
    let placement = plan_cpu_placement(&request, &allowed)?;
    let shards = MemoryBudget::cores_max(&settings.limits);
    if request.shards > 0 || !request.data.is_empty() || shards >= placement.shards.into() {
        return Ok(placement);
    }
    Ok(plan_cpu_placement(&CpuPlacementRequest { shards, ..request }, &allowed)?)
}

fn placement_request(settings: &NodeSettings, quota: Option<usize>) -> CpuPlacementRequest {
    let cpus = &settings.cpus;
    let list = |choice: &CpuChoice| match choice {
        CpuChoice::Auto => Vec::new(),
        CpuChoice::List(cpus) => cpus.clone(),
    };
    CpuPlacementRequest {
        data: list(&cpus.data),
        control: list(&cpus.control),
        actions: list(&cpus.actions),
        shards: cpus.shards,
        quota,
        busy_polls: !settings.server.busy_poll.is_zero(),
        work: match (settings.execution_off_reason(), settings.cluster.role) {
            (Some(_), _) => NodeWork::Cache,
            (None, ClusterRole::Executor) => NodeWork::Actions,
            (None, _) => NodeWork::Both,
        },
    }
}

fn open_files_max() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize)
}

pub(crate) fn store_context(config: &NodeSettings, memory: &MemoryBudget) -> StoreContext {
    let mut context = StoreContext::new(config.store.clone());
    context.resources = StoreResources {
        open_segments_max: open_files_max() / SEGMENT_DESCRIPTORS_DIVISOR,
        index_bytes_max: memory.index,
    };
    context
}

pub(crate) fn connections_max(server: &ServerSettings, cores: u16) -> usize {
    match server.connections_max {
        0 => (usize::from(cores) * CONNECTIONS_PER_CORE)
            .min(open_files_max() / CONNECTION_DESCRIPTORS_DIVISOR)
            .max(CONNECTIONS_MIN),
        connections => connections,
    }
}

pub(crate) fn engine_limits(config: &NodeSettings, memory: &MemoryBudget) -> Limits {
    let uploads_max = config.limits.uploads_max.min(memory.uploads_max());
    Limits {
        inbox_len_max: config.limits.inbox_len_max.min(memory.inbox_len_max()),
        in_flight_max: config.limits.in_flight_max,
        uploads_max,
        waiting_upload_bytes: memory.waiting_upload_bytes(uploads_max),
        upload_queue_bytes: memory.upload_queue_bytes(),
        upload_idle: config.limits.upload_idle,
        blob_bytes_max: config.store.blob_bytes_max,
        tree_bytes_max: config.limits.tree_bytes_max,
        tree_directories_max: config.limits.tree_directories_max,
    }
}

fn sandbox_config(settings: &SandboxSettings, output_bytes_max: u64) -> SandboxConfig {
    // A script can hide a write that this limit refuses, and its result would be cached. So it
    // stops only absurd sparse files: the node itself checks outputs and the use of the disk.
    let file_bytes_max = output_bytes_max.saturating_add(1).max(8 << 40);
    SandboxConfig {
        mounts: ToolchainMounts::new(settings.toolchain.clone(), settings.toolchain_links),
        limits: sandbox::SandboxLimits {
            file_bytes_max,
            open_files_max: settings.open_files_max,
            processes_max: settings.processes_max,
            tmp_bytes_max: settings.tmp_bytes_max,
            tmp_inodes_max: settings.tmp_inodes_max,
        },
        uid_first: settings.uid_first,
    }
}

/// Which actions may use the host's network.
const fn network_access(settings: &SandboxSettings) -> NetworkAccess {
    match (settings.network, settings.network_on_request) {
        (true, _) => NetworkAccess::Always,
        (false, true) => NetworkAccess::OnRequest,
        (false, false) => NetworkAccess::Never,
    }
}

const fn allowed_privileges(settings: &SandboxSettings) -> AllowedPrivileges {
    AllowedPrivileges {
        root: settings.root_on_request,
        namespaces: settings.namespaces_on_request,
        containers: settings.containers_on_request,
    }
}

/// What actions may ask for, besides memory and CPUs.
#[derive(Default)]
pub(crate) struct ActionOffers {
    pub(crate) devices: OfferedDevices,
    pub(crate) images: ContainerImages,
}

fn queue_config(cluster: &ClusterSettings) -> QueueConfig {
    QueueConfig {
        is_clustered: cluster.listen.is_some(),
        pools: cluster.pools.clone(),
        pool_wait: cluster.pool_wait,
        default_isa: cluster.default_isa.clone(),
        timeout_scale: cluster.timeout_scale,
    }
}

fn input_cache_config(config: &NodeSettings) -> InputCacheConfig {
    let execution = &config.execution;
    InputCacheConfig {
        entries_max: execution.tree_cache_entries_max,
        // Most of the lease from the last lookup is still left then.
        lookup_valid_for: (config.store.lease / 4).max(INPUT_CACHE_TRUST_MIN),
        lease: config.store.lease,
        unused_max: config.store.unused_max,
    }
}

fn scheduler_config(
    config: &NodeSettings,
    slots: usize,
    capacity: ComputeResources,
) -> SchedulerConfig {
    let execution = &config.execution;
    SchedulerConfig {
        offer: None,
        slots,
        capacity,
        forwards: match config.cluster.listen {
            Some(_) => config.cluster.offload,
            None => !config.cluster.pools.is_empty(),
        },
        queue: queue_config(&config.cluster),
        lost_after: PEER_LOST_AFTER * config.cluster.timeout_scale,
        queue_max: execution.queue_max,
        operations_max: execution.operations_max,
        abandon_after: execution.abandon_after,
        finish_abandoned: execution.abandoned_runs == AbandonedActions::Finish,
        ended_max: execution.operations_max,
        remember_ended: execution.operations_kept,
        node_id: execution.node_id.as_str().into(),
    }
}

pub(crate) fn executions_config(
    config: &NodeSettings,
    store: &StoreContext,
    (placement, offers): (&CpuPlacement, ActionOffers),
    limits: &Limits,
) -> ExecutionsConfig {
    let ActionOffers { devices, images } = offers;
    let execution = &config.execution;
    let slots = if execution.slots == 0 { placement.action_cpu_count() } else { execution.slots };
    let capacity = action_limits::action_capacity(execution, placement);
    let capacity = ComputeResources { devices: devices.counts(), ..capacity };
    let privileges = allowed_privileges(&config.sandbox);
    ExecutionsConfig {
        scheduler: scheduler_config(config, slots, capacity),
        size_file: SizeFile::new(store.state_disk.clone()),
        input_sampling: InputSamplingConfig {
            percent: config.builds.input_sample_percent,
            disk: store.state_disk.clone(),
        },
        reuse: ReuseConfig {
            is_in_cluster: config.cluster.listen.is_some(),
            is_valid_result: server::services::action_cache::is_valid_result,
        },
        cpus: placement.actions.clone(),
        topology: placement.topology.clone(),
        limits: ExecLimits {
            timeout_default: execution.timeout_default,
            timeout_max: execution.timeout_max,
            timeout_grace: execution.timeout_grace,
            input_files_max: execution.input_files_max,
            input_bytes_max: execution.input_bytes_max,
            output_files_max: execution.output_files_max,
            output_bytes_max: execution.output_bytes_max,
            stream_bytes_max: execution.stream_bytes_max,
            tree_bytes_max: limits.tree_bytes_max,
            tree_directories_max: limits.tree_directories_max,
            resource_limits: action_limits::action_limits(&config.sandbox, capacity),
            images,
            platform_properties: PlatformProperties::new(execution.platform.clone())
                .with_devices(&devices)
                .with_privileges(privileges),
            devices,
            network: network_access(&config.sandbox),
            is_pool_only: execution.pool_only,
            reuses_results: execution.reuse_results,
            secrets_directory: execution.secrets.clone(),
        },
        sandbox: sandbox_config(&config.sandbox, execution.output_bytes_max),
        disk_max: DiskUse {
            bytes: config.sandbox.disk_bytes_max,
            files: config.sandbox.disk_files_max,
        },
        input_cache: input_cache_config(config),
        persistent_workers: PersistentWorkersConfig {
            max: execution.persistent_workers_max,
            idle: execution.persistent_workers_idle,
        },
    }
}

pub(crate) fn request_limits(server: &ServerSettings) -> RequestLimits {
    RequestLimits::new(server.message_bytes_max, live_request_limits(server))
}

/// The limits on requests that may change while the node runs.
pub(crate) fn live_request_limits(server: &ServerSettings) -> ReloadableRequestLimits {
    ReloadableRequestLimits {
        instances: server.instances.clone(),
        batch_bytes_max: server.batch_bytes_max,
        find_missing_digests_max: server.find_missing_digests_max,
    }
}

/// The addresses at which this node looks for other nodes.
pub(crate) fn cluster_seeds(settings: &NodeSettings) -> anyhow::Result<Vec<Seed>> {
    let shared = SharedFile::find(&settings.auth).map(|file| file.read()).transpose()?;
    let joined = shared.iter().flat_map(SharedState::machines).filter(|(_, it)| it.holds_replicas);
    // The address of a pod is unknown until it has started.
    let joined = joined.map(|(_, machine)| machine.gossip).filter(|it| !it.ip().is_unspecified());
    let joined = joined.map(|address| address.to_string());
    let seeds = settings
        .cluster
        .peers
        .iter()
        .cloned()
        .chain(joined)
        .take(base::settings::cluster::SEEDS_MAX);
    seeds.map(|peer| peer.parse().with_context(|| format!("cluster.peers: {peer:?}"))).collect()
}

/// What the metrics of the store need to know of its settings.
pub(crate) fn store_metrics_config(store: &StoreContext) -> StoreMetricsConfig {
    StoreMetricsConfig {
        disks: store.disks.clone(),
        tuning: store.live_settings.clone(),
        quotas: store.quotas.clone(),
    }
}

pub(crate) fn builds(
    settings: &NodeSettings,
    store: &StoreContext,
    memory: &MemoryBudget,
) -> BuildsConfig {
    BuildsConfig {
        state_disk: store.state_disk.clone(),
        retention: settings.builds.retention,
        bytes_max: settings.builds.disk_bytes_max(store.live_settings.bytes_max()),
        memory_bytes: memory.reports as usize,
        shown_variables: settings.builds.shown_variables.clone(),
        lease: settings.store.lease,
        copies: settings.cluster.copies,
        out_after: settings.cluster.out_after,
    }
}

/// Reports how much the store holds.
pub(crate) fn report_store_contents(
    report: &mut StartupReport,
    store: &StoreContext,
    recovered: &RecoveredDisks,
) {
    let (RecoveredDisks { blobs, results, .. }, list) = (recovered, store.disks.current());
    let roots: Vec<_> =
        list.open_disks().map(|disk| disk.layout().root().display().to_string()).collect();
    report.add("data", format!("{} ({blobs} blobs, {results} results)", roots.join(", ")));
    let free = list.open_disks().map(|disk| disk.usage.free_bytes()).max().unwrap_or(u64::MAX);
    let kept_free = store.live_settings.free_bytes_min();
    if free < kept_free {
        let [free, kept_free] = [free, kept_free].map(format_size);
        tracing::warn!(
            free,
            kept_free,
            "the store has no capacity: free disk space, or lower store.free_bytes_min"
        );
    }
}

/// Opens the port for metrics, if there is one.
pub(crate) fn open_metrics_port(
    settings: MetricsSettings,
    inherited: Option<TcpListener>,
    tls: Option<&Tls>,
    report: &mut StartupReport,
) -> anyhow::Result<Option<StatusListener>> {
    let listener = match (inherited, settings.listen) {
        (Some(listener), _) => listener,
        (None, Some(address)) => TcpListener::bind(address)
            .with_context(|| format!("can't listen on {address} (metrics.listen)"))?,
        (None, None) => return Ok(None),
    };
    listener.set_nonblocking(true)?;
    let tls = match settings.tls {
        MetricsTls::None => None,
        MetricsTls::Server => tls.map(|tls| tls.for_metrics(false)),
        MetricsTls::Verify => tls.map(|tls| tls.for_metrics(true)),
    };
    let scheme = if tls.is_some() { "https" } else { "http" };
    report.add("metrics", format!("{scheme}://{}/metrics", listener.local_addr()?));
    Ok(Some(StatusListener { listener, tls, access: settings.pages }))
}

/// How new connections are accepted.
pub(crate) fn connection_opening(
    server: &ServerSettings,
    tls: Option<Tls>,
    pages: Option<PageGateway>,
    cores: u16,
) -> HandshakeConfig {
    let each = connections_max(server, cores) / usize::from(cores.max(1));
    // Handshakes that hang must leave room for connections that work.
    let handshakes_max = (each / 4).clamp(1, HANDSHAKES_MAX);
    HandshakeConfig { tls, handshakes_max, pages }
}

/// The address for clients, and what TLS asks of them.
pub(crate) fn serving_line(address: SocketAddr, tls: Option<&Tls>) -> String {
    match tls {
        None => format!("grpc://{address}"),
        Some(tls) => {
            let ends = humantime::format_rfc3339_seconds(tls.current_configs().expires);
            let clients = match tls.client_auth {
                ClientAuth::None => "need no certificate",
                ClientAuth::Request => "may present certificates",
                ClientAuth::Require => "need a certificate from any issuer",
                ClientAuth::Verify => "need a certificate signed by tls.client_ca",
            };
            format!("grpcs://{address} (certificate valid until {ends}; clients {clients})")
        }
    }
}

pub(crate) fn serve_config(
    server: &ServerSettings,
    memory: &MemoryBudget,
    ports: ServedPorts,
) -> ConnectionConfig {
    ConnectionConfig {
        streams_max: server.streams_max,
        header_bytes_max: server.header_bytes_max,
        message_bytes_max: server.message_bytes_max,
        buffers: memory.connection_buffers(),
        age_max: server.connection_age_max,
        drain_grace: server.grace,
        timeouts: PeerTimeouts::DEFAULT,
        ports,
    }
}
