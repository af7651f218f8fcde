//! Opens the upstream cache and the tier of chunks, and starts their work on the tier thread.

use crate::{memory_budget::MemoryBudget, tier_threads::TierThreads};
use anyhow::Context;
use base::{
    clock::unix_millis, settings::store::Durability, state_file::replace_file_synced, tier::Tier,
};
use cache::{
    Backlog, BacklogConfig, BacklogWriter, Cache, StoreContext, StoreLayout, TierConfig,
    UpstreamConfig,
};
use config::{NodeSettings, UpstreamSettings};
use remote::{BreakerConfig, HedgeConfig, ResilienceConfig, ResilientClient, RetryConfig};
use server::metrics::MonitoredUpstream;
use std::{fs, io::Write, path::Path, sync::Arc, time::Duration};

/// Concurrent uploads from the backlog.
const BACKLOG_WRITES_MAX: usize = 8;
/// Each disk has this file. A later time would exempt results from revalidation.
const SINCE_FILE: &str = "UPSTREAM";

/// The configured upstream and its backlog, before the cache uses them.
pub(crate) struct OpenedUpstream {
    client: ResilientClient,
    config: UpstreamConfig,
    backlog: (Backlog, BacklogWriter),
}

impl OpenedUpstream {
    /// Also returns [`UpstreamConfig::since_micros`].
    pub(crate) fn backlog(&self) -> (Backlog, u64) {
        (self.backlog.0.clone(), self.config.since_micros)
    }
}

impl TierThreads {
    /// Adds the blobs that are stored only as chunks, if the store can have any. New ones appear
    /// only with compression on, and only if no other cache expects whole blobs.
    pub(crate) fn add_chunks(
        &self,
        cache: Cache,
        settings: &NodeSettings,
        store: &StoreContext,
    ) -> anyhow::Result<Cache> {
        let layout = StoreLayout::new(store.state_disk.current().path());
        if !layout.may_have_compressed_blobs().context("reading the store format")? {
            return Ok(cache);
        }
        let is_shared = settings.cluster.listen.is_some() && settings.cluster.share;
        let is_alone = settings.backing.url.is_empty() && !is_shared;
        let removes = is_alone && settings.store.compress_bytes_per_second > 0;
        let removal = removes.then(|| store.live_settings.clone());
        let (cache, work) = cache.with_chunks(peer_tier_config(settings), removal);
        self.runtime().spawn(work);
        Ok(cache)
    }

    /// Opens the upstream and its backlog, if one is configured.
    pub(crate) fn open_upstream(
        &self,
        settings: &NodeSettings,
        store: &StoreContext,
    ) -> anyhow::Result<Option<OpenedUpstream>> {
        let _inside = self.runtime().enter();
        let open = || open_upstream(settings, store);
        (!settings.backing.url.is_empty())
            .then(open)
            .transpose()
            .context("the upstream cache (backing)")
    }

    /// Adds the upstream to the cache. Also returns it for metrics.
    pub(crate) fn add_upstream(
        &self,
        cache: Cache,
        upstream: Option<OpenedUpstream>,
    ) -> (Cache, Option<MonitoredUpstream>) {
        let Some(OpenedUpstream { client, config, backlog }) = upstream else {
            return (cache, None);
        };
        let (cache, work) = cache.with_upstream(Arc::new(client.clone()), config, backlog);
        self.runtime().spawn(work);
        let monitored = cache.upstream().map(|(upstream, backlog)| MonitoredUpstream {
            name: client.name().to_owned(),
            guard: client,
            upstream: upstream.clone(),
            backlog: Some(backlog.clone()),
        });
        (cache, monitored)
    }
}

fn open_upstream(settings: &NodeSettings, store: &StoreContext) -> anyhow::Result<OpenedUpstream> {
    let backing = &settings.backing;
    let client =
        backends::open_upstream_client(backing, MemoryBudget::upstream_windows(&settings.limits))?;
    tokio::spawn(report_upstream(client.clone()));
    let config = BacklogConfig {
        items_max: backing.backlog_max,
        sync: settings.store.durability == Durability::Sync,
        in_flight_max: BACKLOG_WRITES_MAX,
    };
    let directory = store.state_disk.current().path().join(Backlog::DIRECTORY);
    let backlog = Backlog::open(store.state_disk.clone(), config)
        .with_context(|| format!("opening the write backlog: {}", directory.display()))?;
    let list = store.disks.current();
    let since = list.open_disks().filter_map(|disk| upstream_since(disk.root.path())).min();
    let config = UpstreamConfig {
        tier: TierConfig { absent_kept: backing.absent_kept, ..peer_tier_config(settings) },
        write_mode: backing.write,
        write_mode_by_instance: backing.write_by_instance.iter().cloned().collect(),
        copies_outputs: backing.copy_outputs,
        revalidate_after: backing.revalidate_after,
        store_settings: store.live_settings.clone(),
        renews_blobs: backing.url.starts_with("grpc") || backing.url.starts_with("http"),
        since_micros: since.unwrap_or(0),
    };
    let client = ResilientClient::new(client, resilience_config(backing));
    Ok(OpenedUpstream { client, config, backlog })
}

/// Without the file, it is when the first start with an upstream created the backlog.
fn upstream_since(root: &Path) -> Option<u64> {
    let saved = fs::read_to_string(root.join(SINCE_FILE)).ok().and_then(|text| text.parse().ok());
    let created = fs::metadata(root.join(Backlog::DIRECTORY)).and_then(|backlog| backlog.created());
    saved.or(created.ok().map(|created| unix_millis(created) * 1000))
}

pub(crate) fn save_upstream_since(root: &Path, micros: u64) {
    let path = root.join(SINCE_FILE);
    if fs::read_to_string(&path).ok() != Some(micros.to_string())
        && let Err(error) = replace_file_synced(&path, |file| write!(file, "{micros}"))
    {
        tracing::warn!(%error, "can't save since when the store has an upstream");
    }
}

/// Reports a wrong name or a missing permission at startup, before clients see errors. The node
/// does not wait for this, because the upstream may start later.
async fn report_upstream(client: Arc<dyn Tier>) {
    let tier = client.name();
    match client.probe().await {
        Ok(()) => tracing::info!(tier, "the upstream cache is reachable"),
        Err(error) => tracing::warn!(tier, %error, "the upstream cache can't be used yet"),
    }
}

/// The limits for other nodes. A peer may get a blob at any moment, so absence is not cached.
pub(crate) fn peer_tier_config(settings: &NodeSettings) -> TierConfig {
    TierConfig {
        jobs_max: settings.backing.waiting_max,
        absent_kept: Duration::ZERO,
        blob_bytes_max: settings.store.blob_bytes_max,
    }
}

/// The timeouts and limits of calls, for the upstream cache and for other nodes.
pub(crate) fn resilience_config(settings: &UpstreamSettings) -> ResilienceConfig {
    ResilienceConfig {
        seed: uuid::Uuid::new_v4().as_u64_pair().0,
        timeout: settings.timeout,
        idle_timeout: settings.idle_timeout,
        concurrency_max: settings.concurrency_max,
        waiting_max: settings.waiting_max,
        breaker: BreakerConfig {
            outages_max: settings.failures_max,
            open_for: settings.open_for,
            ..BreakerConfig::default()
        },
        retry: RetryConfig::default(),
        hedge: if settings.hedge { HedgeConfig::default() } else { HedgeConfig::disabled() },
    }
}
