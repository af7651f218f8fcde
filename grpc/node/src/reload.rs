//! Reloads the configuration on SIGHUP, or when Kubernetes replaces the file, and applies the
//! settings that may change while the node runs; `live.rs` lists them:
//!
//! 1. Read and validate all sources again.
//! 2. Combine the live settings of the new ones with the rest of the current ones, and validate the
//!    result.
//! 3. Apply it; no step can fail from here, so a change is applied whole or not at all.
//! 4. Log which changes are in effect and which need a restart.

use crate::{check::auth, engine_config, log::LogControl};
use anyhow::Context;
use base::settings::seeds::Seed;
use cache::LiveSettings;
use cluster::Membership;
use config::{NodeSettings, SettingDifference, SettingsArguments, arguments::is_from_kubernetes};
use net::{tls::file_changes::FileWatcher, transport::ConnectionBalancer};
use replication::CopyRate;
use server::{metrics::SettingsReloads, services::ServiceContext};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{signal::unix::Signal, sync::watch, task::LocalSet};

/// Kubernetes replaces a file whole, and sends no signal. Any other file may be in the middle of an
/// edit, and is not watched.
pub(crate) fn watch_config_map(arguments: &SettingsArguments) -> FileWatcher {
    FileWatcher::new(arguments.config.iter().filter(|file| is_from_kubernetes(file)))
}

/// What a reload reads, and what starts it.
pub(crate) struct ReloadSources {
    pub(crate) settings: SettingsArguments,
    pub(crate) watcher: FileWatcher,
    pub(crate) log: LogControl,
    pub(crate) hangup_signal: Signal,
}

/// The parts of the node that take new settings.
pub(crate) struct ReloadTargets {
    /// Limits on requests, and identities.
    pub(crate) node: ServiceContext,
    pub(crate) store_settings: LiveSettings,
    /// Open connections.
    pub(crate) connections: ConnectionBalancer,
    /// `None` without a cluster.
    pub(crate) membership: Option<Rc<Membership>>,
    /// `None` without a shared cache.
    pub(crate) copy_rate: Option<Arc<CopyRate>>,
}

impl ReloadSources {
    /// Starts a task in `local` that reloads on each signal. Returns the current `server.grace`.
    pub(crate) fn start(
        self,
        local: &LocalSet,
        current_settings: Arc<NodeSettings>,
        targets: ReloadTargets,
        metrics: SettingsReloads,
    ) -> watch::Receiver<Duration> {
        let (grace, current_grace) = watch::channel(current_settings.server.grace);
        let Self { settings, watcher, log, hangup_signal } = self;
        let reloader = Reloader { settings, current_settings, log, grace, targets, metrics };
        local.spawn_local(reloader.run(watcher, hangup_signal));
        current_grace
    }
}

/// The task that reloads, and the settings that are in effect.
struct Reloader {
    settings: SettingsArguments,
    current_settings: Arc<NodeSettings>,
    log: LogControl,
    grace: watch::Sender<Duration>,
    targets: ReloadTargets,
    metrics: SettingsReloads,
}

impl Reloader {
    async fn run(mut self, mut watcher: FileWatcher, mut hangup_signal: Signal) {
        loop {
            watcher.changed(&mut hangup_signal).await;
            // One event is one line.
            let outcome = self.reload_once().await;
            let outcome = outcome.map_err(|error| format!("{error:#}").replace('\n', "; "));
            let error = outcome.as_ref().err().cloned();
            self.targets.node.reload_error.send_replace(error.unwrap_or_default());
            match outcome {
                Ok(changes) if changes.is_empty() => {
                    tracing::info!("configuration reloaded: no change");
                    self.metrics.count_unchanged();
                }
                Ok(changes) => self.report_changes(&changes),
                Err(error) => {
                    tracing::error!(
                        error,
                        "the new configuration is invalid; keeping the current one"
                    );
                    self.metrics.count_refused();
                }
            }
        }
    }

    /// Returns the differences from the settings before.
    async fn reload_once(&mut self) -> anyhow::Result<Vec<SettingDifference>> {
        let arguments = self.settings.clone();
        // This may resolve host names, which blocks.
        let new = tokio::task::spawn_blocking(move || arguments.load()).await;
        let new = new.context("reading the configuration")??;
        let changes = self.current_settings.differences(&new);
        // A rule may connect a live setting with one that needs a restart.
        let next = self.current_settings.with_live_settings_of(&new)?;
        auth::check_auth_change(&self.current_settings, &next)?;
        let seeds = engine_config::cluster_seeds(&next)?;
        self.apply(&next, seeds);
        if let Some(executions) = &self.targets.node.executions
            && self.current_settings.cluster.pools != next.cluster.pools
        {
            executions.set_pools(next.cluster.pools.clone()).await;
        }
        self.current_settings = Arc::new(next);
        self.targets.node.settings.send_replace(self.current_settings.clone());
        Ok(changes)
    }

    /// Applies settings that are valid. Nothing here can fail.
    fn apply(&self, next: &NodeSettings, seeds: Vec<Seed>) {
        let targets = &self.targets;
        self.log.set_level(next.log.level);
        targets.node.request_limits.replace(engine_config::live_request_limits(&next.server));
        targets.store_settings.set(&next.store);
        targets.copy_rate.iter().for_each(|rate| rate.set(next.cluster.copy_bytes_per_second));
        let cores = targets.node.cache.monitor().shards();
        targets
            .connections
            .set_connections_max(engine_config::connections_max(&next.server, cores));
        self.grace.send_replace(next.server.grace);
        let (auth, current) = (&next.auth, &self.current_settings.auth);
        // Each change makes known callers prove their identity again.
        if (&auth.grants, auth.caller_limits()) != (&current.grants, current.caller_limits()) {
            targets.node.authenticator.apply_settings(&auth.grants, auth.caller_limits());
            if let Some(node) = targets.node.joined.clone() {
                tokio::task::spawn_local(node.share_grants(auth.grants.clone()));
            }
        }
        if let Some(membership) = &targets.membership
            && self.current_settings.cluster.peers != next.cluster.peers
        {
            membership.set_seeds(seeds);
        }
    }

    fn report_changes(&self, changes: &[SettingDifference]) {
        let (live, waiting): (Vec<_>, Vec<_>) = changes.iter().partition(|change| change.is_live);
        for change in live {
            tracing::info!("applied: {change}");
        }
        for change in &waiting {
            tracing::warn!("{} needs a restart: {change}", change.key);
        }
        // Counted last: whoever sees the metric finds the log lines.
        self.metrics.count_applied(waiting.len());
    }
}
