//! The state of cores and actions as JSON, under `/debug`.

use crate::{
    StatusPages, action_usage,
    page::{Page, PageRequest, PageResult},
    snapshot::NodeSnapshot,
};
use base::{
    clock::since_epoch,
    reapi::{
        requester::Requester,
        stages::{STAGES, Timestamps},
    },
};
use serde_json::{Map, Value, json};
use std::time::SystemTime;

pub(crate) async fn cores(pages: &StatusPages, _: &PageRequest) -> PageResult {
    let snapshot = pages.take_snapshot().await;
    Ok(Page::Json(json!({
        "node": &*pages.context.node_id,
        "version": env!("CARGO_PKG_VERSION"),
        "started": unix_seconds(pages.started),
        "store": {
            "used_bytes": snapshot.store_space.used,
            "limit_bytes": snapshot.store_space.limit,
            "disk_free_bytes": snapshot.store_space.free,
            "disks": disk_views(&snapshot),
        },
        "cores": core_views(pages, &snapshot),
    })))
}

pub(crate) fn disk_views(snapshot: &NodeSnapshot) -> Vec<Value> {
    let views = snapshot.store_space.disks.iter().map(|disk| {
        json!({
            "path": disk.path,
            "state": disk.state.name(),
            "problem": disk.problem,
            "used_bytes": disk.used,
            "limit_bytes": disk.limit,
            "free_bytes": disk.free,
            "errors": disk.errors,
        })
    });
    views.collect()
}

pub(crate) fn core_views(pages: &StatusPages, snapshot: &NodeSnapshot) -> Vec<Value> {
    let core = |(core, answer): (usize, &server::metrics::CoreSample)| {
        let inbox =
            u16::try_from(core).ok().and_then(|core| pages.store.store().inbox_counts(core));
        let inbox = inbox.unwrap_or_default();
        let counts = &answer.counts;
        json!({
            "core": core,
            "answering": answer.answering,
            "busy": snapshot.core_shares.get(core),
            "busy_seconds": counts.busy_time.as_secs_f64(),
            "stalls": counts.stalls.count,
            "stalled_seconds": counts.stalls.total_delay.as_secs_f64(),
            "connections": snapshot.connections.get(core),
            "inbox": inbox.len,
            "inbox_max": inbox.len_max,
            "in_flight": counts.in_flight,
            "uploads": counts.uploads,
            "requests": {
                "own": counts.requests.from_this_core,
                "other": counts.requests.from_other_cores,
                "elsewhere": counts.requests.from_other_threads,
            },
            "blobs": counts.shard.blobs,
            "results": counts.shard.results,
            "segments": counts.shard.segments,
            "segment_bytes": counts.shard.segment_bytes,
            "evicted_blobs": counts.shard.evictions.blobs,
        })
    };
    snapshot.cores.iter().enumerate().map(core).collect()
}

pub(crate) async fn actions(pages: &StatusPages, _: &PageRequest) -> PageResult {
    Ok(Page::Json(action_views(&pages.take_snapshot().await)))
}

fn action_views(snapshot: &NodeSnapshot) -> Value {
    let activity = &snapshot.activity;
    let named = |action: String, instance: &str, requester: &Requester| {
        Map::from_iter([
            ("action".to_owned(), json!(action)),
            ("instance".to_owned(), json!(instance)),
            ("target".to_owned(), json!(requester.target)),
            ("mnemonic".to_owned(), json!(requester.mnemonic)),
            ("invocation".to_owned(), json!(requester.invocation)),
        ])
    };
    let waiting = activity.waiting.iter().map(|action| {
        let mut value = named(action.action.to_string(), &action.instance, &action.requester);
        value.insert("priority".to_owned(), json!(action.priority));
        value.insert("queued".to_owned(), json!(unix_seconds(action.since)));
        value
    });
    let running = activity.running.iter().map(|action| {
        let mut value = named(action.action.to_string(), &action.instance, &action.requester);
        value.insert("peer".to_owned(), json!(action.peer.as_deref()));
        value.insert("since".to_owned(), json!(unix_seconds(action.since)));
        value.insert("seconds".to_owned(), stage_seconds(&action.times));
        value
    });
    let ended = |all: &[std::sync::Arc<scheduler::FinishedAction>]| -> Vec<Map<String, Value>> {
        let action = |action: &std::sync::Arc<scheduler::FinishedAction>| {
            let mut value = named(action.action.to_string(), &action.instance, &action.requester);
            value.insert("peer".to_owned(), json!(action.peer.as_deref()));
            value.insert("ended".to_owned(), json!(unix_seconds(action.ended)));
            value.insert("end".to_owned(), json!(action.end));
            value.insert("exit_code".to_owned(), json!(action.exit_code));
            value.insert("why".to_owned(), json!(action.why));
            value.insert("seconds".to_owned(), stage_seconds(&action.times));
            value.insert(
                "used".to_owned(),
                json!(action.usage.as_ref().map(action_usage::usage_json)),
            );
            value
        };
        all.iter().map(action).collect()
    };
    let counts = snapshot.counts.as_ref().map(|counts| {
        let all = &counts.schedule;
        json!({
            "slots": all.slots,
            "running": all.executing,
            "away": all.forwarded,
            "queued": all.queued,
        })
    });
    json!({
        "counts": counts,
        "waiting": waiting.collect::<Vec<_>>(),
        "running": running.collect::<Vec<_>>(),
        "failed": ended(&activity.failed),
        "refused": ended(&activity.refused),
        "recent": ended(&activity.recent),
    })
}

/// Finished stages only.
fn stage_seconds(times: &Timestamps) -> Value {
    let finished = STAGES.into_iter().zip(times.stage_durations());
    let finished = finished.filter_map(|(name, duration)| Some((name, duration?.as_secs_f64())));
    finished
        .map(|(name, duration)| (name.to_owned(), json!(duration)))
        .collect::<Map<_, _>>()
        .into()
}

/// Seconds since 1970 (UTC).
fn unix_seconds(at: SystemTime) -> f64 {
    since_epoch(at).as_secs_f64()
}
