//! Says what the pods of the Helm chart have got: their I/O backend, staging strategy and CPUs. For
//! each that is not the best, it gives the cost and the values that help.

use crate::doctor::{findings::Findings, survival::Nodes};
use proto::node::PodFacts;
use std::collections::BTreeMap;

/// Names on one line.
const NAMES_MAX: usize = 6;

/// What a pod has, and the remedy if that is not the best.
type Verdict = (String, Option<&'static str>);

pub(super) fn report(findings: &mut Findings, nodes: &Nodes<'_>) {
    report_topic(findings, nodes, "io", |pod| Some(judge_io(pod)));
    report_topic(findings, nodes, "staging", judge_staging);
    report_topic(findings, nodes, "cpus", |pod| Some(judge_cpus(pod)));
}

/// Pods with the same verdict share a line.
fn report_topic(
    findings: &mut Findings,
    nodes: &Nodes<'_>,
    topic: &'static str,
    judge: fn(&PodFacts) -> Option<Verdict>,
) {
    let mut groups: BTreeMap<Verdict, Vec<&str>> = BTreeMap::new();
    for (name, facts) in nodes {
        if let Some(verdict) = facts.pod.as_ref().and_then(judge) {
            groups.entry(verdict).or_default().push(name);
        }
    }
    for ((text, remedy), names) in groups {
        let mut list = names[..names.len().min(NAMES_MAX)].join(", ");
        if names.len() > NAMES_MAX {
            list += &format!(" and {} more", names.len() - NAMES_MAX);
        }
        match remedy {
            None => findings.ok(topic, format!("{list}: {text}")),
            Some(remedy) => findings.warning(topic, format!("{list}: {text}"), remedy),
        }
    }
}

fn judge_io(pod: &PodFacts) -> Verdict {
    if pod.has_io_uring {
        return ("io_uring".to_owned(), None);
    }
    let remedy = "set seccomp.install: true, and leave config.server.io_backend at auto; the line \
                  io_uring in the pod's log has the cause";
    ("epoll, which takes more system calls and CPU time for each request".to_owned(), Some(remedy))
}

fn judge_staging(pod: &PodFacts) -> Option<Verdict> {
    let cost = match pod.staging.as_str() {
        "" => return None,
        "overlay" => return Some(("an overlay, so large inputs are not copied".to_owned(), None)),
        "pooled copies" => "each busy slot has its own copy of the inputs, on disk and in memory",
        _ => "all inputs are written again for each action",
    };
    let remedy = "set access: privileged, with a volume on ext4 or XFS; the line inputs in the \
                  pod's log has the cause";
    Some((format!("{}, so {cost}", pod.staging), Some(remedy)))
}

fn judge_cpus(pod: &PodFacts) -> Verdict {
    if pod.has_exclusive_cpus {
        return (format!("{} exclusive CPU(s)", pod.cpus), None);
    }
    let remedy = match pod.is_guaranteed {
        true => {
            "give the kubelet cpuManagerPolicy: static, and any injected container equal requests \
             and limits; see \"Dedicated CPUs\" in the chart's README.md"
        }
        false => {
            "set resources: {cpu: N, memory: SIZE} with a whole N; see \"Dedicated CPUs\" in the \
             chart's README.md"
        }
    };
    ("no exclusive CPUs, so other pods can delay its requests".to_owned(), Some(remedy))
}
