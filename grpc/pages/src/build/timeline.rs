//! Lays out the actions of a build's timeline in lanes, so that no two overlap.

use crate::page::message_json;
use proto::node::Timeline;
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
