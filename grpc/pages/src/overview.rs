//! The overview of the node.

use crate::{
    StatusPages,
    action_lists::{active_view, finished_view},
    json::{core_views, disk_views},
    page::{Page, PageRequest, PageResult},
    refusals::refusals_view,
    snapshot::NodeSnapshot,
    templates::template,
};
use base::clock::unix_ms;
use cache::retention_problem;
use remote::BreakerState;
use reports::message_json::message_json;
use scheduler::{ActiveAction, FinishedAction};
use serde_json::{Value, json};
use server::metrics::LOOKUP_KINDS;
use std::sync::Arc;

/// The latest builds are here, all others on a page of their own.
const BUILDS_LISTED_MAX: u32 = 8;
const CLIENTS_LISTED_MAX: usize = 12;

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    // The overview covers all instances, so other callers start at their builds.
    if !request.viewer().is_admin {
        return Ok(Page::Redirect("/builds".to_owned()));
    }
    // The state of the node matters most when its builds can't be read.
    let builds = pages.builds(request).list(Default::default(), BUILDS_LISTED_MAX).await;
    let builds = builds.map_or_else(|error| json!({"error": error.message()}), |list| json!(list));
    let snapshot = pages.take_snapshot().await;
    let view = json!({
        "node": &*pages.context.node_id,
        "version": env!("CARGO_PKG_VERSION"),
        "started_ms": unix_ms(pages.started),
        "uptime_ms": pages.started.elapsed().unwrap_or_default().as_millis() as u64,
        "bazelrc": pages.access.bazelrc_view(
            pages.context.is_cache_only(),
            pages.context.has_persistent_workers(),
        ),
        "rates": pages.rates.borrow().graphs(&pages.requests),
        "builds": builds,
        "connections": snapshot.connections.iter().sum::<usize>(),
        "cores": core_views(pages, &snapshot),
        "store": store_view(&snapshot),
        "disks": disk_views(&snapshot),
        "lookups": lookups_view(pages),
        "refusals": refusals_view(&pages.requests),
        "clients": clients_view(pages),
        "queue": snapshot.queue.as_ref().map(message_json),
        "actions": actions_view(&snapshot),
        "cluster": cluster_view(pages),
        "upstreams": upstreams_view(pages),
        "settings": pages.settings,
    });
    Page::view(template!("overview.html"), view)
}

fn store_view(snapshot: &NodeSnapshot) -> Value {
    let sum = |number: fn(&cache::CoreCounts) -> u64| {
        snapshot.cores.iter().map(|core| number(&core.counts)).sum::<u64>()
    };
    let space = &snapshot.store_space;
    let retention = space.retention.as_ref();
    let too_short = retention.filter(|(retention, goal)| retention.time < *goal);
    json!({
        "used_bytes": space.used,
        "limit_bytes": space.limit,
        "disk_free_bytes": space.free,
        "blobs": sum(|core| core.shard.blobs as u64),
        "results": sum(|core| core.shard.results as u64),
        "segments": sum(|core| core.shard.segments as u64),
        "segment_bytes": sum(|core| core.shard.segment_bytes),
        "live_bytes": sum(|core| core.shard.live_bytes),
        "evicted_blobs": sum(|core| core.shard.evictions.blobs),
        "evicted_bytes": sum(|core| core.shard.evictions.freed_bytes),
        "refused_writes": sum(|core| core.shard.refused_writes),
        "damaged": sum(|core| core.shard.damaged),
        "retention_ms": retention.map(|(retention, _)| retention.time.as_millis() as u64),
        "retention_problem": too_short.map(|(retention, goal)| retention_problem(retention, *goal)),
    })
}

fn lookups_view(pages: &StatusPages) -> Value {
    let mut instances = pages.requests.lookups.counts_by_instance();
    instances.retain(|row| row.counts.iter().flatten().any(|count| *count > 0));
    let counts = |[found, absent]: [u64; 2]| json!({"found": found, "all": found + absent});
    let total = |kind: usize| {
        counts([0, 1].map(|at| instances.iter().map(|row| row.counts[kind][at]).sum()))
    };
    let rows =
        instances.iter().map(|row| json!({"name": row.instance, "counts": row.counts.map(counts)}));
    json!({
        "kinds": LOOKUP_KINDS.map(|(_, name)| name),
        "instances": rows.collect::<Vec<_>>(),
        "results": total(0),
        "presence": total(1),
    })
}

fn clients_view(pages: &StatusPages) -> Value {
    let clients = pages.context.authenticator.recent_clients();
    let listed = clients.iter().take(CLIENTS_LISTED_MAX).map(|client| {
        json!({
            "program": client.program,
            "address": client.client_ip,
            "connections": client.connections,
            "calls": client.calls,
            "idle_ms": client.since_last_call.as_millis() as u64,
        })
    });
    json!({
        "count": clients.len(),
        "listed": listed.collect::<Vec<_>>(),
        "doctor_command": pages.access.doctor_command(),
    })
}

/// `None` if the node executes no actions.
fn actions_view(snapshot: &NodeSnapshot) -> Option<Value> {
    let (schedule, activity) = (&snapshot.counts.as_ref()?.schedule, &snapshot.activity);
    let active = |all: &[ActiveAction]| all.iter().map(active_view).collect::<Value>();
    let finished =
        |all: &[Arc<FinishedAction>]| all.iter().map(|one| finished_view(one)).collect::<Value>();
    Some(json!({
        "slots": schedule.slots,
        "executing": schedule.executing,
        "forwarded": schedule.forwarded,
        "queued": schedule.queued,
        "is_draining": schedule.draining,
        "is_paused": schedule.paused,
        "running": active(&activity.running),
        "waiting": active(&activity.waiting),
        "refused": finished(&activity.refused),
        "failed": finished(&activity.failed),
        "recent": finished(&activity.recent),
    }))
}

fn cluster_view(pages: &StatusPages) -> Vec<Value> {
    let Some(peering) = &pages.context.peering else { return Vec::new() };
    let snapshot = peering.peers().snapshot();
    let own = &snapshot.own;
    let peers = snapshot.peers.iter().map(|(name, peer)| {
        (&**name, peer.state.as_deref(), Some(peer.updated_at.elapsed().as_millis() as u64))
    });
    let nodes = [(&*own.node_id, Some(&**own), None)].into_iter().chain(peers);
    let views = nodes.map(|(name, state, seen_ms)| {
        let condition = match state {
            None => "silent",
            Some(state) if state.stalled => "stalled",
            Some(state) if state.draining => "draining",
            Some(_) => "serving",
        };
        let state = state.cloned().unwrap_or_default();
        let cache = state.cache.unwrap_or_default();
        json!({
            "name": name,
            "endpoint": state.endpoint,
            "running": state.running,
            "slots": state.slots,
            "queued": state.queued,
            "cache_bytes": cache.bytes,
            "cache_bytes_max": cache.bytes_max,
            "to_replicate": cache.uncopied,
            "state": condition,
            "last_seen_ms_ago": seen_ms,
        })
    });
    views.collect()
}

fn upstreams_view(pages: &StatusPages) -> Vec<Value> {
    let views = pages.upstreams.iter().map(|upstream| {
        let health = upstream.guard.health();
        let breaker = match health.breaker_state {
            BreakerState::Closed => "closed",
            BreakerState::HalfOpen => "half open",
            BreakerState::Open => "open",
        };
        let backlog = upstream.backlog.as_ref().map_or(0, |backlog| {
            let backlog = backlog.status();
            backlog.blobs as u64 + backlog.action_results as u64
        });
        json!({
            "name": &*upstream.name,
            "breaker": breaker,
            "breaker_ms": health.breaker_for.as_millis() as u64,
            "calls": health.calls,
            "outages": health.outages,
            "received_bytes": health.bytes_in,
            "sent_bytes": health.bytes_out,
            "backlog": backlog,
        })
    });
    views.collect()
}
