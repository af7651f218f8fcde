//! The timeline of a build: its actions in lanes, so that no two overlap, and what limited it.

use crate::StatusPages;
use proto::node::{Timeline, build_limit::Kind};
use reports::message_json::message_json;
use serde_json::Value;

/// The timeline, with a `lane` for each action and the number of `lanes`.
pub(super) fn timeline_view(timeline: &Timeline) -> Value {
    let mut view = message_json(timeline);
    let mut lane_ends: Vec<u64> = Vec::new();
    let action_views = view["actions"].as_array_mut().into_iter().flatten();
    for (action, action_view) in timeline.actions.iter().zip(action_views) {
        let lane = lane_ends.iter().position(|end| *end <= action.start_ms).unwrap_or_else(|| {
            lane_ends.push(0);
            lane_ends.len() - 1
        });
        lane_ends[lane] = action.start_ms.saturating_add(action.duration_ms);
        action_view["lane"] = lane.into();
    }
    view["lanes"] = lane_ends.len().into();
    view
}

/// What limited the build. More jobs help only if there are more slots, whichever pool it used.
pub(super) async fn limit_view(pages: &StatusPages, timeline: Option<&Timeline>) -> Option<Value> {
    let limit = timeline?.limit?;
    let mut view = message_json(&limit);
    if limit.kind() == Kind::Jobs {
        let pools = pages.executions.as_ref()?.sample_queue().await?.pools;
        let slots = pools.iter().map(|pool| pool.slots).min();
        view["slots"] = slots.filter(|slots| *slots > limit.concurrent_actions)?.into();
    }
    Some(view)
}
