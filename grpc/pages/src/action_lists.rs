//! Views of queued, running and finished actions, and of their stages.

use base::{
    clock::unix_ms,
    reapi::{
        requester::Requester,
        stages::{STAGES, Timestamps},
    },
};
use scheduler::{ActiveAction, FinishedAction};
use serde_json::{Value, json};

fn requester_view(requester: &Requester) -> Value {
    let Requester { target, mnemonic, tool, invocation, .. } = requester;
    json!({"target": target, "mnemonic": mnemonic, "tool": tool, "invocation": invocation})
}

pub(crate) fn active_view(action: &ActiveAction) -> Value {
    let has_inputs = action.times.stage_durations()[1].is_some();
    json!({
        "action": action.action.to_string(),
        "instance": action.instance,
        "requester": requester_view(&action.requester),
        "peer": action.peer.as_deref(),
        "priority": action.priority,
        "stage": if has_inputs { "run" } else { "inputs" },
        "elapsed_us": action.since.elapsed().unwrap_or_default().as_micros() as u64,
    })
}

pub(crate) fn finished_view(action: &FinishedAction) -> Value {
    json!({
        "action": action.action.to_string(),
        "instance": action.instance,
        "requester": requester_view(&action.requester),
        "peer": action.peer.as_deref(),
        "end": action.end,
        "exit_code": action.exit_code,
        "why": action.why,
        "ended_ms": unix_ms(action.ended),
        "times": times_view(&action.times),
    })
}

/// The finished stages, one after another.
pub(crate) fn times_view(times: &Timestamps) -> Value {
    let (mut stages, mut total_us) = (Vec::new(), 0_u64);
    for (name, duration) in STAGES.into_iter().zip(times.stage_durations()) {
        let Some(duration) = duration else { continue };
        let duration_us = duration.as_micros() as u64;
        stages.push(json!({"name": name, "start_us": total_us, "duration_us": duration_us}));
        total_us = total_us.saturating_add(duration_us);
    }
    json!({"stages": stages, "total_us": total_us})
}
