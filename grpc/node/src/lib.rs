//! The life of a node:
//!
//! 1. Before any thread: read the settings, take over the sockets of systemd, and start the process
//!    that starts sandboxes, which must inherit nothing.
//! 2. Lock the store and open the listeners. Clients wait from here on, instead of failing.
//! 3. Recover the shards of the store (`recovery.rs`).
//! 4. Start the workers of actions, the upstream, the cluster and the data cores.
//! 5. Accept connections until a signal comes; `reload.rs` and `stop.rs` continue from there.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

mod action_limits;
mod action_secrets;
pub mod check;
mod core_load;
mod data_directory;
mod deletion_files;
mod devices;
mod disk_changes;
mod engine_config;
mod execution;
mod images;
mod introduction;
mod join;
mod listeners;
mod log;
mod memory_budget;
mod node_files;
mod pod;
mod queue;
mod readiness;
mod recovery;
mod reload;
mod roster_files;
mod start_reserve;
pub mod startup_report;
mod stop;
mod systemd;
mod tier_threads;
mod upstream;

pub use crate::{
    action_limits::{cgroups_summary, open_cgroups},
    check::{all_errors, check_parts as checked_parts, check_settings, sandbox::probe_sandbox},
    engine_config::plan_placement,
    images::images_without_programs,
};

use crate::{
    check::machine,
    data_directory::DataDirectories,
    engine_config::{ActionOffers, serving_line},
    execution::Execution,
    join::{JoinContext, JoinedCluster},
    listeners::Listeners,
    log::LogControl,
    memory_budget::MemoryBudget,
    node_files::NodeFiles,
    readiness::ReadinessSources,
    reload::{ReloadSources, ReloadTargets},
    startup_report::StartupReport,
    systemd::{Notifier, Supervisor},
    tier_threads::TierThreads,
    upstream::OpenedUpstream,
};
use anyhow::Context;
use backends::{
    joined::{JoinedNode, Renewal},
    peers::queries::Peers,
};
use builds::{BuildContext, NodeParts, findings::Findings};
use cache::{Access, Cache, ClaimedDisks, RecoveredDisks, StoreContext};
use cluster::Membership;
use config::{LogFormat, LogLevel, LogSettings, NodeSettings, SettingsArguments, StatusPageAccess};
use fetch::assets::Downloads;
use futures_util::future::{FutureExt, LocalBoxFuture, OptionFuture};
use net::{
    auth::Authenticator,
    tls::{CertificateReload, Tls, file_changes::FileWatcher},
    traces::Traces,
    transport::{ConnectionBalancer, page_gateway::PageGateway},
};
use pages::{
    ClientAccess,
    grpc_port::GrpcPort,
    http_server::{StatusSources, is_served_path, serve_status},
    metrics_port::StatusListener,
};
use runtime::{
    cpu_placement::{self, CpuPlacement},
    executor::IoBackend,
};
use scheduler::Executions;
use server::{
    core_server::{CoreServerParts, core_server},
    http::HttpCacheConfig,
    metrics::RequestMetrics,
    services::{ServiceContext, failover::Isolation, health::health_service},
};
use std::{process::ExitCode, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    runtime::Runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::LocalSet,
};

/// How often executions check their deadlines.
const EXECUTIONS_TICK: Duration = Duration::from_secs(1);
/// Memory that was not needed for this long returns to the kernel.
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// Serves until a signal ends the node. The exit code says whether everything stopped within the
/// grace period.
///
/// # Errors
/// The node can't start: the cause, or one line for each error in the settings.
pub fn serve(arguments: SettingsArguments, version: &'static str) -> anyhow::Result<ExitCode> {
    // With huge pages each data core would take 13 MiB more, threads in different NUMA nodes would
    // share pages, and a page fault could stall a core for milliseconds. The node works either way.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    let config_watcher = reload::watch_config_map(&arguments);
    let loaded = arguments.clone().load();
    let log_settings = match &loaded {
        Ok(settings) => settings.log,
        Err(errors) => LogSettings { level: LogLevel::Info, format: errors.log_format },
    };
    let log = log::start_log(log_settings);
    let settings = loaded.map_err(anyhow::Error::from);
    let serve = |settings| serve_with(arguments, config_watcher, settings, log, version);
    match settings.and_then(serve) {
        Err(error) if log_settings.format != LogFormat::Text => {
            // One event is one line.
            format!("{error:#}").lines().for_each(|error| tracing::error!("{error}"));
            Ok(ExitCode::FAILURE)
        }
        result => result,
    }
}

#[expect(clippy::too_many_lines, reason = "the steps of a start, in their order")]
fn serve_with(
    arguments: SettingsArguments,
    watcher: FileWatcher,
    settings: NodeSettings,
    log: LogControl,
    version: &'static str,
) -> anyhow::Result<ExitCode> {
    settings.ignored_variables.iter().for_each(|text| tracing::warn!("{text}"));
    settings.cluster.secret_warning().inspect(|text| tracing::warn!("{text}"));
    let renewal = Renewal::of(&settings, None);
    if let Some(renewal) = &renewal {
        // This runtime ends with its threads, before the node starts other processes.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(renewal.renew_at_start());
    }
    let tls = settings.tls.as_ref().map(Tls::open).transpose().context("tls")?;
    let (tls, certificate_reload) = tls.unzip();
    let mut report = StartupReport::new(version);
    if let (None, Some(file)) = (&arguments.config, &settings.file) {
        report.add("config", file.display().to_string());
    }
    // Before the node starts another process, which would inherit these sockets.
    let Supervisor { notifier, sockets } = Supervisor::from_environment(config::environment())?;
    let mut listeners = Listeners::from_supervisor(sockets)?;
    check::auth::refuse_exposed_without_auth(&settings, &listeners.inherited_addresses())?;
    let placement = plan_placement(&settings)?;
    let pending_execution = execution::prepare(&settings, &placement)?;
    cpu_placement::bind_thread(&placement.control).context("pinning to the control CPUs")?;
    runtime::executor::request_short_time_slices();
    let (authenticator, auth_tasks) = check::auth::open_identities(&settings).context("auth")?;
    let io_backend = machine::check_machine(&mut report, settings.server.io_backend)?;

    report.add("placement", machine::placement_summary(&placement));
    let memory = MemoryBudget::new(&settings.limits, placement.shards);
    report.add("memory", memory.to_string());
    let store = engine_config::store_context(&settings, &memory);
    let disks = ClaimedDisks::claim(&store, Arc::new(DataDirectories::new(&settings)))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut stop_signals, hangups) = register_signals(&runtime)?;
    let mut addresses = StartupReport::default();
    listeners.open(&settings, &notifier)?;
    listeners.report(&mut addresses, tls.as_ref());
    let inherited = listeners.take_metrics_listener();
    let status_listener = engine_config::open_metrics_port(
        settings.metrics,
        inherited,
        tls.as_ref(),
        &mut addresses,
    )?;
    let serving_address = listeners.serving_address(&settings);
    let announcements = recovery::Announcements {
        metrics_port: status_listener.as_ref(),
        member: join::recovering_member(
            &settings,
            serving_address,
            tls.as_ref(),
            (&store, &disks),
        )?,
        notifier: &notifier,
    };
    let disks = (disks, placement.cores(), settings.server.stall_timeout);
    let disks = recovery::recover_disks(&runtime, disks, announcements, &mut stop_signals)?;
    let list = store.disks.current();
    let state_disk = node_files::find_state_disk(&list).context("no disk is in service")?;
    store.state_disk.set(state_disk.root.clone());
    let scratch = node_files::best_disk(&list, true).unwrap_or(state_disk).layout().clone();
    drop(list);
    machine::report_links(&mut report, scratch.root());
    engine_config::report_store_contents(&mut report, &store, &disks);
    let execution = execution::open(
        pending_execution,
        &mut report,
        &settings,
        &scratch,
        &store.state_disk,
        &placement,
    )?;

    let [certificate_hangup, auth_hangup, notifier_hangup, hangup_signal] = hangups;
    report.add("callers", auth_tasks.summary.to_string());
    report.append(addresses);
    let background_tasks: BackgroundTasks = [
        Box::pin(renew_certificates(certificate_reload, certificate_hangup)),
        Box::pin(OptionFuture::from(renewal.map(Renewal::run)).map(drop)),
        Box::pin(auth_tasks.start(auth_hangup)?),
        Box::pin(notifier.clone().run(notifier_hangup)),
        Box::pin(log.report_suppressed()),
    ];
    let node = PreparedNode {
        settings,
        reload_sources: ReloadSources { settings: arguments, watcher, log, hangup_signal },
        tls,
        authenticator,
        background_tasks,
        store,
        placement,
        memory,
        io_backend,
        disks,
        execution,
        listeners,
        status_listener,
        report,
        stop_signals,
        notifier,
    };
    node.run(&runtime)
}

/// The signals that end the node, and four receivers of SIGHUP.
fn register_signals(runtime: &Runtime) -> std::io::Result<(stop::StopSignals, [Signal; 4])> {
    let _control = runtime.enter();
    let hangup = || signal(SignalKind::hangup());
    Ok((stop::StopSignals::new()?, [hangup()?, hangup()?, hangup()?, hangup()?]))
}

/// A node before its first thread starts.
struct PreparedNode {
    settings: NodeSettings,
    reload_sources: ReloadSources,
    tls: Option<Tls>,
    authenticator: Authenticator,
    background_tasks: BackgroundTasks,
    store: StoreContext,
    placement: CpuPlacement,
    memory: MemoryBudget,
    io_backend: IoBackend,
    disks: RecoveredDisks,
    execution: Execution,
    listeners: Listeners,
    status_listener: Option<StatusListener>,
    report: StartupReport,
    stop_signals: stop::StopSignals,
    notifier: Notifier,
}

/// Tasks that the control core runs as long as the node lives: certificates, authentication,
/// systemd, the log.
type BackgroundTasks = [LocalBoxFuture<'static, ()>; 5];

impl PreparedNode {
    /// Starts the threads, accepts connections, waits for a signal and stops everything.
    #[expect(clippy::too_many_lines, reason = "the steps of a start, in their order")]
    fn run(self, runtime: &Runtime) -> anyhow::Result<ExitCode> {
        let Self { settings, tls, store: store_context, placement, disks, mut listeners, .. } =
            self;
        let settings = Arc::new(settings);
        let shard_count = placement.shards;
        let limits = Arc::new(engine_config::engine_limits(&settings, &self.memory));
        let (cache, cores) = Cache::new(&store_context, shard_count, &limits);
        deletion_files::load(cache.deletions(), &store_context.disks);
        let upstream = TierThreads::start(&placement)?;
        let opened_upstream = upstream.open_upstream(&settings, &store_context)?;
        let backlog = opened_upstream.as_ref().map(OpenedUpstream::backlog);
        let mut cache = upstream.add_chunks(cache, &settings, &store_context)?;
        let pod = pod::pod_facts(self.io_backend, &self.execution, &placement).map(Arc::new);
        let (sandboxes, offers, cache_only_reason) = match self.execution {
            Execution::Available(parts) => (Some(parts.0), parts.1, String::new()),
            Execution::Unavailable(reason) => (None, ActionOffers::default(), reason),
        };
        // Any node of a cluster accepts actions, and can own the queue. So does a standalone node
        // that expects remote workers.
        let has_executors = settings.cluster.listen.is_some() || !settings.cluster.pools.is_empty();
        let started = (sandboxes.is_some() || has_executors).then(|| {
            let machine = (&placement, offers);
            let config =
                engine_config::executions_config(&settings, &store_context, machine, &limits);
            let store = cache.cas("", Access::Local);
            executor::start_executions(config, store, sandboxes, store_context.disks.clone())
        });
        let started = started.transpose()?;
        let executions = started.as_ref().map(|(started, _)| started.executions.clone());
        let local = LocalSet::new();
        let join = JoinContext {
            config: &settings,
            serving_address: listeners.serving_address(&settings),
            store: &cache.replica(),
            store_context: &store_context,
            upstreams: &upstream,
        };
        let cluster = local.block_on(runtime, join::join_cluster(join, tls.as_ref()))?;
        if let Some(shared) = cluster.as_ref().and_then(|cluster| cluster.cache.as_ref()) {
            cache = cache.with_replicas(Arc::new(shared.cache.clone()));
        }
        let deletions = cache.deletions().clone();
        local.spawn_local(deletion_files::keep_saved(deletions, store_context.disks.clone()));
        let cluster_cache = cache.clone();
        let (cache, monitored_upstream) = upstream.add_upstream(cache, opened_upstream);
        upstream.runtime().spawn(cache.repair(&store_context));

        let connections_max = engine_config::connections_max(&settings.server, shard_count);
        let (balancer, socket_queues) = ConnectionBalancer::new(shard_count, connections_max);
        let request_metrics = RequestMetrics::new(shard_count);
        let peering = cluster.as_ref().map(|cluster| cluster.peers.clone());
        let findings = Findings::open(
            cache.clone(),
            store_context.state_disk.clone(),
            settings.builds.rerun_percent,
            runtime.handle().clone(),
        );
        let parts = NodeParts {
            node_id: settings.execution.node_id.as_str().into(),
            cache: cache.clone(),
            peers: Peers(peering.clone()),
            executions: executions.clone(),
            findings: findings.clone(),
            calls: request_metrics.builds.clone(),
            control_runtime: runtime.handle().clone(),
        };
        let builds = engine_config::builds(&settings, &store_context, &self.memory);
        let builds = BuildContext::start(builds, parts).context("starting the thread `builds`")?;
        let traces = Traces::open(&settings.traces, &settings.execution.node_id, shard_count)?;
        let (drain, draining) = watch::channel(false);
        let (report_isolation, isolation) = watch::channel(Isolation::None);
        let page_access = listeners.page_access(&settings);
        let has_pages = page_access != StatusPageAccess::Nobody;
        let (pages, page_calls) = has_pages.then(|| PageGateway::new(is_served_path)).unzip();
        let grpc_port =
            page_calls.map(|calls| GrpcPort { calls, access: page_access, has_tls: tls.is_some() });
        let context = ServiceContext {
            node_id: settings.execution.node_id.as_str().into(),
            cache: cache.clone(),
            limits: limits.clone(),
            request_limits: engine_config::request_limits(&settings.server),
            joined: JoinedNode::new(&settings, &self.authenticator),
            authenticator: self.authenticator,
            settings: watch::Sender::new(settings.clone()),
            reload_error: watch::Sender::default(),
            pod,
            store_settings: store_context.live_settings.clone(),
            peering,
            lookups: request_metrics.lookups.on_core(0),
            chunk_jobs: Arc::default(),
            downloads: Downloads::start(&settings.assets, upstream.runtime())
                .context("creating the download client (assets)")?,
            builds: builds.clone(),
            executions: executions.clone(),
            cache_only_reason: cache_only_reason.into(),
            closing: draining.clone(),
            isolation: isolation.clone(),
            pages: pages.clone(),
            control_runtime: runtime.handle().clone(),
        };
        let (health_reporter, health) = health_service();
        let [joined, stalled, stopping] = [cluster.is_none(), false, false].map(watch::Sender::new);
        let has_tokens = context.joined.as_ref().map(|node| node.is_current());
        let has_tokens = has_tokens.unwrap_or_else(|| watch::channel(true).1);
        let mut sources = ReadinessSources {
            has_tokens: has_tokens.clone(),
            joined: joined.subscribe(),
            has_deletions: (cluster.as_ref().and_then(|cluster| cluster.cache.as_ref()))
                .map_or_else(|| watch::channel(true).1, |shared| shared.cache.has_deletions()),
            isolation,
            stalled: stalled.subscribe(),
            stopping: stopping.subscribe(),
        };
        let (report_readiness, readiness) = watch::channel(sources.current());
        let server = core_server(CoreServerParts {
            context: context.clone(),
            health,
            balancer: balancer.clone(),
            request_metrics: request_metrics.clone(),
            http_cache: HttpCacheConfig {
                header_bytes_max: settings.server.header_bytes_max as usize,
                readiness: readiness.clone(),
            },
            tracer: traces.as_ref().map(|traces| traces.tracer.clone()),
            socket_queues,
            handshake: engine_config::connection_opening(
                &settings.server,
                tls.clone(),
                pages,
                shard_count,
            ),
            config: engine_config::serve_config(&settings.server, &self.memory, listeners.ports()),
            busy_poll: settings.server.busy_poll,
            draining: draining.clone(),
        });
        let running_cores =
            cores.start(cache.clone(), self.io_backend, &placement.cores(), disks, server)?;
        let access =
            ClientAccess::new(&settings, listeners.serving_address(&settings), tls.clone());
        let mut report = self.report;
        if has_pages {
            report.add_first_steps(&settings, &access, context.is_cache_only());
        }
        report.publish(settings.log.format);

        let workers = started.map(|started| start_schedule(&local, started, cluster.as_ref()));
        let tasks = self.background_tasks;
        spawn_background_tasks(&local, cluster.as_ref(), executions.as_ref(), tasks);
        local.spawn_local(sources.report(report_readiness, health_reporter));
        let disks = store_context.disks.clone();
        let state_disk = store_context.state_disk.clone();
        let files = NodeFiles {
            disks: disks.clone(),
            state_disk,
            builds: builds.clone(),
            backlog,
            has_images: !settings.sandbox.image_registries.is_empty(),
            removing: Default::default(),
        };
        local.spawn_local(files.run());
        local.spawn_local(disk_changes::follow_disks(disks, stalled.clone(), executions.clone()));
        Traces::start_export(traces.as_ref(), &local);
        local.spawn_local(builds.clone().record_calls());
        local.spawn_local(findings.run(builds.clone()));
        let homes = cluster.as_ref().and_then(JoinedCluster::upstream_metrics);
        let status = StatusSources {
            context: context.clone(),
            store_config: engine_config::store_metrics_config(&store_context),
            access,
            settings: settings.printed_yaml.clone(),
            cluster_cache,
            balancer: balancer.clone(),
            requests: request_metrics.clone(),
            upstreams: monitored_upstream.into_iter().chain(homes).collect(),
            has_http: listeners.has_http(),
            tls,
            traces: traces.clone(),
        };
        let status = status.into_server(readiness);
        local.spawn_local(serve_status(self.status_listener, grpc_port, status));
        if let Some(cluster) = &cluster {
            cluster.start_storage_tasks(&local, joined.clone(), stalled.subscribe());
            if cluster.cache.is_some() {
                let (views, balancer) = (cluster.peers.peers().storage(), balancer.clone());
                let joined = joined.subscribe();
                local.spawn_local(readiness::follow_isolation(
                    joined,
                    views,
                    report_isolation,
                    balancer,
                ));
            }
            local.spawn_local(cluster.yield_copies_to_clients(cache.monitor()));
            if let Some(node) = context.joined.clone() {
                let (membership, settings) = (cluster.membership(), context.settings.clone());
                local.spawn_local(update_seeds(node.saved_state(), settings, membership));
                local.spawn_local(node.run(cluster.peers.peers().clone(), cluster.peers.address()));
            }
            let attempt = introduction::wait_for_first_attempt(
                &cluster.peers,
                joined.subscribe(),
                has_tokens,
            );
            local.block_on(runtime, attempt);
        }
        let sockets_to_keep = listeners.take_sockets_to_keep();
        listeners.accept_connections(&local, &balancer, &draining);
        self.notifier.ready("serving");
        for (name, socket) in sockets_to_keep {
            self.notifier.keep_socket(name, &socket);
        }

        let membership = cluster.as_ref().map(JoinedCluster::membership);
        let targets = ReloadTargets {
            node: context,
            store_settings: store_context.live_settings,
            connections: balancer.clone(),
            membership: membership.clone(),
            copy_rate: cluster.as_ref().and_then(JoinedCluster::copy_rate),
        };
        let grace = self.reload_sources.start(&local, settings, targets, request_metrics.reloads);
        let shutdown = stop::NodeShutdown {
            drain,
            stopping,
            notifier: self.notifier,
            executions,
            membership,
            cache_departure: cluster.as_ref().and_then(JoinedCluster::cache_departure),
            connections: balancer,
            cache,
            builds: builds.clone(),
        };
        let in_time = local.block_on(runtime, shutdown.on_signal(self.stop_signals, grace));
        local.block_on(runtime, Traces::flush(traces));
        local.block_on(runtime, builds.save());
        drop(local);
        let exit_code = stop::join_threads(in_time, workers, running_cores);
        upstream.stop();
        exit_code
    }
}

/// Starts the scheduler on the control core and connects it to the cluster, which takes the actions
/// that this node forwards. Returns the workers.
fn start_schedule(
    local: &LocalSet,
    (started, workers): (scheduler::StartedScheduler, executor::Workers),
    cluster: Option<&JoinedCluster>,
) -> executor::Workers {
    local.spawn_local(started.schedule);
    match cluster {
        Some(cluster) => cluster.join_queue(started.executions, started.forwarded_actions),
        None => {
            let (actions, executions) = (started.forwarded_actions, started.executions);
            local.spawn_local(backends::peers::forwarding::run_forwarded_actions(
                actions, executions, None,
            ));
        }
    }
    workers
}

/// Starts the tasks that the control core runs beside the scheduler.
fn spawn_background_tasks(
    local: &LocalSet,
    cluster: Option<&JoinedCluster>,
    executions: Option<&Executions>,
    tasks: BackgroundTasks,
) {
    if let Some(executions) = executions {
        local.spawn_local(tick_executions(executions.clone()));
    }
    local.spawn_local(release_memory());
    tasks.into_iter().for_each(|task| drop(local.spawn_local(task)));
    if let Some(cluster) = cluster {
        local.spawn_local(cluster.run(executions.cloned()));
    }
}

/// A joined node learns of storage nodes that have joined or moved.
async fn update_seeds(
    mut saved_state: watch::Receiver<impl Sized>,
    settings: watch::Sender<Arc<NodeSettings>>,
    membership: Rc<Membership>,
) {
    while saved_state.changed().await.is_ok() {
        if let Ok(seeds) = engine_config::cluster_seeds(&settings.borrow()) {
            membership.set_seeds(seeds);
        }
    }
}

/// Reads the certificates again when they change.
async fn renew_certificates(reload: Option<CertificateReload>, hangup: Signal) {
    match reload {
        Some(reload) => reload.run(hangup).await,
        // A task must listen for SIGHUP, or the signal would end the process.
        None => std::future::pending().await,
    }
}

async fn release_memory() {
    loop {
        tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
        drop(tokio::task::spawn_blocking(runtime::buffer_pool::release_unused_memory).await);
    }
}

async fn tick_executions(executions: Executions) {
    let mut interval = tokio::time::interval(EXECUTIONS_TICK);
    loop {
        interval.tick().await;
        executions.tick();
    }
}
