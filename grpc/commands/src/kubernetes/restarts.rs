//! Restarts the outdated pods of StatefulSets in batches.
//!
//! The StatefulSet's controller replaces one pod at a time, from the highest ordinal down. This
//! evicts the next ones in the same order, until the disruption budget refuses. New pods that do
//! not become ready use up that budget, so a broken upgrade stops after one batch.

use crate::kubernetes::api::Api;
use anyhow::bail;
use client::output;
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::{cmp::Reverse, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After this long, the controller continues alone.
const DURATION_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns when each outdated pod was told to stop.
pub(super) async fn restart_outdated(api: &Api, names: &[String]) -> anyhow::Result<()> {
    let deadline = Instant::now() + DURATION_MAX;
    let mut remaining: Vec<&String> = names.iter().collect();
    while Instant::now() < deadline {
        for name in std::mem::take(&mut remaining) {
            if !evict_batch(api, name).await? {
                remaining.push(name);
            }
        }
        if remaining.is_empty() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("after a day, the disruption budgets of {remaining:?} still allow no restart")
}

/// Returns whether no outdated pod is left.
async fn evict_batch(api: &Api, name: &str) -> anyhow::Result<bool> {
    let namespace = &api.namespace;
    let set = api.get(&format!("apis/apps/v1/namespaces/{namespace}/statefulsets/{name}")).await?;
    if set["status"]["observedGeneration"] != set["metadata"]["generation"] {
        return Ok(false);
    }
    let labels = set["spec"]["selector"]["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)));
    let selector = labels.collect::<Vec<_>>().join(",");
    let path = format!("api/v1/namespaces/{namespace}/pods");
    let pods = api.get(&format!("{path}?labelSelector={selector}")).await?;
    for pod in outdated_pods(&set, &pods) {
        let name = pod["name"].as_str().unwrap_or_default();
        // The pod's successor has the same name.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
            "deleteOptions": {"preconditions": {"uid": pod["uid"]}},
        });
        let refusals = [StatusCode::TOO_MANY_REQUESTS, StatusCode::NOT_FOUND, StatusCode::CONFLICT];
        if !api.post(&format!("{path}/{name}/eviction"), &eviction, &refusals).await?.is_success() {
            return Ok(false);
        }
        output::print_text(&format!("restarting {name}\n"))?;
    }
    Ok(true)
}

/// The metadata of the pods to evict, in order. An operator can hold some back with a partition,
/// and all with the strategy `OnDelete`.
fn outdated_pods<'a>(set: &Value, pods: &'a Value) -> Vec<&'a Value> {
    let strategy = &set["spec"]["updateStrategy"];
    let partition = strategy["rollingUpdate"]["partition"].as_u64().unwrap_or(0);
    let ordinal = |pod: &Value| pod["name"].as_str()?.rsplit('-').next()?.parse::<u64>().ok();
    let all = pods["items"].as_array().into_iter().flatten().map(|pod| &pod["metadata"]);
    let mut outdated: Vec<&Value> = all
        .filter(|pod| pod["labels"]["controller-revision-hash"] != set["status"]["updateRevision"])
        .filter(|pod| pod["deletionTimestamp"].is_null())
        .filter(|pod| strategy["type"] != "OnDelete" && ordinal(pod) >= Some(partition))
        .collect();
    outdated.sort_by_key(|pod| Reverse(ordinal(pod)));
    outdated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_pods_are_evicted_from_the_highest_ordinal_down() {
        let pod = |name, revision, deleted: Option<&str>| {
            let labels = json!({"controller-revision-hash": revision});
            json!({"metadata": {"name": name, "labels": labels, "deletionTimestamp": deleted}})
        };
        let pods = json!({"items": [
            pod("a-0", "old", None), pod("a-10", "older", None), pod("a-11", "old", Some("now")),
            pod("a-12", "new", None), pod("a-2", "old", None),
        ]});
        for (strategy, expected) in [
            (json!({"type": "RollingUpdate"}), &["a-10", "a-2", "a-0"][..]),
            (json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}), &["a-10", "a-2"]),
            (json!({"type": "OnDelete"}), &[]),
        ] {
            let set =
                json!({"spec": {"updateStrategy": strategy}, "status": {"updateRevision": "new"}});
            let names = outdated_pods(&set, &pods).into_iter().map(|pod| &pod["name"]);
            assert!(names.eq(expected), "{strategy}");
        }
    }
}
