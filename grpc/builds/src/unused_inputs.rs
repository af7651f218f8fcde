//! Reports the inputs that actions declare and never open.
//!
//! 1. Each node lists the targets that look worst by its own samples.
//! 2. The called node selects the worst of those that the caller may see.
//! 3. It fetches their samples from all nodes, and combines them: another node may have run an
//!    action that opened an input, or the earlier of two runs.

use crate::{BuildContext, Viewer, blocking::run_blocking};
use backends::peers::queries::QUERY_TIMEOUT;
use futures_util::future::join;
use proto::node::{
    GetInputSamplesRequest, InputSampleList, InputSamples, TargetUnusedInputs, UnusedInput,
    UnusedInputsReport, UnusedInputsRequest, unused_inputs_client::UnusedInputsClient,
};
use scheduler::{InputSampleTable, find_unused_inputs};
use serde_json::{Value, json};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};
use tonic::Status;

/// Targets in a report, and targets of one instance that a node lists.
const TARGETS_MAX: usize = 50;
/// Targets of all instances that a node lists.
const LISTED_MAX: usize = 1000;
/// Targets in one request for samples. Each has up to 256 KiB, and a message up to 4 MiB.
const FETCHED_MAX: usize = 10;

#[derive(Clone)]
pub struct InputUsage {
    pub context: BuildContext,
}

impl InputUsage {
    /// The report for the whole cluster.
    pub async fn report(
        &self,
        viewer: Viewer,
        request: UnusedInputsRequest,
    ) -> Result<UnusedInputsReport, Status> {
        let own = self.list_own(viewer.clone(), request.clone());
        let ask = |peer| {
            let request = request.clone();
            async move { UnusedInputsClient::new(peer).list_sampled_targets(request).await }
        };
        let (own, lists) = join(own, self.context.node.peers.query_all(QUERY_TIMEOUT, ask)).await;
        let mut report = UnusedInputsReport { missing_nodes: lists.gaps.len() as u32, ..own? };
        for (_, list) in lists.by_node {
            report.sampling_nodes += list.sampling_nodes;
            report.is_truncated |= list.is_truncated && viewer.is_admin;
            report.targets.extend(list.targets);
        }
        let mut listed = std::mem::take(&mut report.targets);
        sort_worst_first(&mut listed);
        let mut seen = HashSet::new();
        listed.retain(|one| {
            viewer.may_see(&one.instance_name)
                && seen.insert((one.instance_name.clone(), one.target.clone()))
        });
        report.is_truncated |= listed.len() > TARGETS_MAX;
        let mut by_instance: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for one in listed.into_iter().take(TARGETS_MAX) {
            by_instance.entry(one.instance_name).or_default().push(one.target);
        }
        for (instance, targets) in by_instance {
            for targets in targets.chunks(FETCHED_MAX) {
                let (instance_name, targets) = (instance.clone(), targets.to_vec());
                self.add_targets(&mut report, GetInputSamplesRequest { instance_name, targets })
                    .await?;
            }
        }
        sort_worst_first(&mut report.targets);
        Ok(report)
    }

    /// Adds targets to the report, by the samples of all nodes.
    async fn add_targets(
        &self,
        report: &mut UnusedInputsReport,
        request: GetInputSamplesRequest,
    ) -> Result<(), Status> {
        let ask = |peer| {
            let request = request.clone();
            async move { UnusedInputsClient::new(peer).get_input_samples(request).await }
        };
        let others = self.context.node.peers.query_all(QUERY_TIMEOUT, ask).await;
        report.missing_nodes = report.missing_nodes.max(others.gaps.len() as u32);
        let mut lists: Vec<_> = others.by_node.into_iter().map(|(_, list)| list).collect();
        lists.push(self.own_samples(request).await?);
        let combine = move || {
            let mut by_target: HashMap<&str, Vec<&InputSamples>> = HashMap::new();
            for samples in lists.iter().flat_map(|list| &list.targets) {
                by_target.entry(&samples.target).or_default().push(samples);
            }
            by_target.values().filter_map(|nodes| find_unused_inputs(nodes)).collect::<Vec<_>>()
        };
        report.targets.extend(self.run_blocking(combine).await?);
        Ok(())
    }

    /// The worst targets of each instance by this node's samples, without their inputs.
    pub async fn list_own(
        &self,
        viewer: Viewer,
        UnusedInputsRequest { target_prefix }: UnusedInputsRequest,
    ) -> Result<UnusedInputsReport, Status> {
        let Some(table) = self.table() else { return Ok(UnusedInputsReport::default()) };
        self.run_blocking(move || {
            let mut all = table.all();
            all.retain(|one| {
                one.target.starts_with(&target_prefix) && viewer.may_see(&one.instance_name)
            });
            let targets = all.iter().filter_map(|samples| find_unused_inputs(&[samples]));
            let mut targets: Vec<_> =
                targets.map(|one| TargetUnusedInputs { inputs: Vec::new(), ..one }).collect();
            sort_worst_first(&mut targets);
            let mut counts: HashMap<String, usize> = HashMap::new();
            targets.retain(|one| {
                let count = counts.entry(one.instance_name.clone()).or_default();
                *count += 1;
                // One more than a report takes shows that it is truncated.
                *count <= TARGETS_MAX + 1
            });
            let is_truncated = targets.len() > LISTED_MAX;
            targets.truncate(LISTED_MAX);
            UnusedInputsReport { targets, is_truncated, sampling_nodes: 1, missing_nodes: 0 }
        })
        .await
    }

    /// This node's samples of some targets.
    pub async fn samples(
        &self,
        viewer: &Viewer,
        mut request: GetInputSamplesRequest,
    ) -> Result<InputSampleList, Status> {
        if request.targets.len() > FETCHED_MAX {
            let message = format!("a request may name at most {FETCHED_MAX} targets");
            return Err(Status::invalid_argument(message));
        }
        if !viewer.may_see(&request.instance_name) {
            request.targets.clear();
        }
        self.own_samples(request).await
    }

    async fn own_samples(
        &self,
        request: GetInputSamplesRequest,
    ) -> Result<InputSampleList, Status> {
        let Some(table) = self.table() else { return Ok(InputSampleList::default()) };
        self.run_blocking(move || {
            let found =
                request.targets.iter().filter_map(|one| table.get(&request.instance_name, one));
            InputSampleList { targets: found.map(Arc::unwrap_or_clone).collect() }
        })
        .await
    }

    fn table(&self) -> Option<Arc<InputSampleTable>> {
        self.context.node.executions.as_ref()?.input_samples()
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = run_blocking(&self.context.node.control_runtime, work).await;
        done.ok_or_else(|| Status::unavailable("the node is stopping"))
    }
}

fn sort_worst_first(targets: &mut [TargetUnusedInputs]) {
    targets.sort_by_cached_key(|one| {
        let cost = (one.rerun_millis, one.reruns, one.problem.is_empty(), one.unused_bytes);
        (Reverse(cost), one.instance_name.clone(), one.target.clone())
    });
}

/// What a reader of the report has to know, in sentences.
#[must_use]
pub fn report_notes(report: &UnusedInputsReport) -> Vec<String> {
    let missing = format!(
        "{} of the cluster's nodes did not respond. Their actions may have opened these inputs.",
        report.missing_nodes
    );
    let notes = [
        (report.sampling_nodes == 0, "No node samples actions. Set builds.input_sample_percent."),
        (report.missing_nodes > 0, &missing),
        (report.is_truncated, "Further targets are left out. Select them by a label prefix."),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).collect()
}

/// The report as the command and the page give it.
#[must_use]
pub fn report_json(report: &UnusedInputsReport) -> Value {
    let input = |input: &UnusedInput| {
        json!({
            "path": input.path,
            "size_bytes": input.size_bytes,
            "reruns": input.reruns,
        })
    };
    let target = |target: &TargetUnusedInputs| {
        json!({
            "instance": target.instance_name,
            "target": target.target,
            "sampled_runs": target.sampled_runs,
            "reruns": target.reruns,
            "rerun_ms": target.rerun_millis,
            "unused_bytes": target.unused_bytes,
            "inputs": target.inputs.iter().map(input).collect::<Vec<_>>(),
            "truncated": target.is_truncated,
            "problem": Some(&target.problem).filter(|problem| !problem.is_empty()),
        })
    };
    json!({
        "targets": report.targets.iter().map(target).collect::<Vec<_>>(),
        "truncated": report.is_truncated,
        "sampling_nodes": report.sampling_nodes,
        "missing_nodes": report.missing_nodes,
        "notes": report_notes(report),
    })
}
