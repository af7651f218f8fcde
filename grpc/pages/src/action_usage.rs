//! The resources that an action used, as a view.

use proto::node::ActionUsage;
use serde_json::{Value, json};

/// Has the field names of the message.
pub(crate) fn usage_json(usage: &ActionUsage) -> Value {
    let inputs = usage.inputs.unwrap_or_default();
    json!({
        "user_microseconds": usage.user_microseconds,
        "system_microseconds": usage.system_microseconds,
        "memory_bytes_max": usage.memory_bytes_max,
        "read_bytes": usage.read_bytes,
        "written_bytes": usage.written_bytes,
        "minor_faults": usage.minor_faults,
        "major_faults": usage.major_faults,
        "voluntary_switches": usage.voluntary_switches,
        "involuntary_switches": usage.involuntary_switches,
        "inputs": {
            "linked_files": inputs.linked_files,
            "linked_bytes": inputs.linked_bytes,
            "copied_files": inputs.copied_files,
            "copied_bytes": inputs.copied_bytes,
            "trees_bound": inputs.trees_bound,
            "trees_reused": inputs.trees_reused,
            "trees_laid_out": inputs.trees_laid_out,
        },
        "bounds": usage.bounds.as_ref().map(|bounds| json!({
            "memory_bytes": bounds.memory_bytes,
            "processes": bounds.processes,
            "cpu_millis": bounds.cpu_millis,
            "out_of_memory": bounds.out_of_memory,
            "oom_kills": bounds.oom_kills,
            "forks_refused": bounds.forks_refused,
            "throttled_microseconds": bounds.throttled_microseconds,
        })),
        "discarded_run": usage.discarded_run.as_ref().map(|run| json!({
            "cause": run.cause,
            "reason": run.reason,
            "lost_microseconds": run.lost_microseconds,
        })),
        "image_digest": usage.image_digest,
        "warm_start": usage.warm_start.as_ref().map(|start| json!({
            "saves": start.saves,
            "has_failed_warm": start.has_failed_warm,
            "not_saved": start.not_saved,
            "modules_checked": start.modules_checked,
            "modules_not_kept": start.modules_not_kept,
        })),
        "worker": usage.worker.as_ref().map(|worker| json!({
            "actions_before": worker.actions_before,
            "private_to": worker.private_to,
        })),
    })
}
