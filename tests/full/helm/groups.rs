//! Executor groups, and the autoscaling of all groups.

use crate::helm::render::{self, RenderedChart, template};
use serde_json::{Value, json};

const STORAGE: &str = "release-name-ringforge";
const DEFAULT: &str = "release-name-ringforge-default";
const LARGE: &str = "release-name-ringforge-large";

fn farm(set: &[&str]) -> RenderedChart {
    RenderedChart::from_text(template("farm", set).unwrap())
}

fn config(chart: &RenderedChart, group: &str) -> Value {
    let text = chart.named("ConfigMap", group)["data"]["config.yaml"].clone();
    serde_saphyr::from_str(text.as_str().unwrap()).unwrap()
}

fn pod(chart: &RenderedChart, group: &str) -> Value {
    chart.named("StatefulSet", group)["spec"]["template"].clone()
}

/// The groups whose pods have all these labels.
fn selected(chart: &RenderedChart, labels: &Value) -> Vec<&'static str> {
    let matches = |group: &&str| {
        let own = &pod(chart, group)["metadata"]["labels"];
        labels.as_object().unwrap().iter().all(|(name, value)| own[name] == *value)
    };
    [STORAGE, DEFAULT, LARGE].into_iter().filter(matches).collect()
}

#[test]
fn clients_reach_only_the_storage_group_and_each_group_owns_its_pods() {
    let chart = farm(&["networkPolicy.enabled=true"]);
    for (service, groups) in
        [("", &[STORAGE][..]), ("-nodes", &[STORAGE]), ("-executors", &[DEFAULT, LARGE])]
    {
        let service = chart.named("Service", &format!("{STORAGE}{service}"));
        assert_eq!(selected(&chart, &service["spec"]["selector"]), groups);
    }
    for group in [STORAGE, DEFAULT, LARGE] {
        let selector = &chart.named("StatefulSet", group)["spec"]["selector"];
        assert_eq!(selected(&chart, &selector["matchLabels"]), [group]);
    }
    let policy = &chart.find("NetworkPolicy")["spec"];
    assert_eq!(policy["podSelector"], policy["ingress"][0]["from"][0]["podSelector"]);
    assert_eq!(policy["podSelector"]["matchExpressions"][0]["values"], json!(["node", "executor"]));
}

#[test]
fn a_group_overrides_the_top_level_values_without_changing_other_groups() {
    let chart = farm(&[
        "config.store.bytes_max=900GiB",
        "config.execution.platform={pool=old,gpu=*}",
        "nodeSelector.disk=nvme",
        "executorGroups.large.pool=huge",
        "executorGroups.large.image.tag=own",
    ]);
    for (pointer, expected) in [
        ("/cluster/role", json!(["both", "executor", "executor"])),
        ("/cluster/pools", json!(vec![["default", "huge"]; 3])),
        ("/execution/enabled", json!([false, true, true])),
        ("/execution/platform", json!([["pool=old", "gpu=*"], ["gpu=*"], ["pool=huge", "gpu=*"]])),
        ("/execution/pool_only", json!([false, false, true])),
        ("/execution/slots", json!(["auto", 12, 4])),
        ("/server/grace", json!(["30s", "600s", "3600s"])),
        ("/store/bytes_max", json!(["900GiB", "143360MiB", "389120MiB"])),
    ] {
        let value = |group| config(&chart, group).pointer(pointer).cloned();
        assert_eq!(json!([STORAGE, DEFAULT, LARGE].map(value)), expected, "{pointer}");
    }
    let image = concat!("ringforge:", env!("CARGO_PKG_VERSION"));
    for (pointer, expected) in [
        ("/terminationGracePeriodSeconds", json!([60, 630, 3630])),
        ("/nodeSelector", json!([{"disk": "nvme"}, {"disk": "nvme"}, {"machine": "large"}])),
        ("/containers/0/image", json!([image, image, "ringforge:own"])),
        ("/containers/0/resources/limits/cpu", json!([4, 16, 32])),
        ("/containers/0/securityContext/privileged", json!([false, true, true])),
    ] {
        let value = |group| pod(&chart, group)["spec"].pointer(pointer).cloned();
        assert_eq!(json!([STORAGE, DEFAULT, LARGE].map(value)), expected, "{pointer}");
    }
}

#[test]
fn executors_join_the_storage_nodes_under_their_own_dns_names() {
    let chart = farm(&["clusterSecret=s", "config.tls.certificate=c", "config.tls.key=k"]);
    let variables = pod(&chart, LARGE)["spec"]["containers"][0]["env"].to_string();
    for address in ["\"{}-nodes.default.svc:7946", "$(POD_NAME).{}-executors.default.svc:8980"] {
        assert!(variables.contains(&address.replace("{}", STORAGE)), "{address}: {variables}");
    }
}

#[test]
fn a_group_in_a_user_namespace_gets_the_seccomp_profile_on_its_machines() {
    let chart =
        farm(&["executorGroups.large.access=userns", "executorGroups.large.seccomp.install=true"]);
    let installer = chart.find("DaemonSet");
    assert_eq!(installer["metadata"]["name"], format!("{LARGE}-seccomp"));
    assert_eq!(installer["spec"]["template"]["spec"]["nodeSelector"], json!({"machine": "large"}));
}

#[test]
fn keda_scales_a_group_from_zero_by_the_demand_of_its_pool() {
    let scaled = farm(&["autoscaling.keda.authenticationRef.name=a"]).named("ScaledObject", LARGE);
    assert_eq!(render::validate_custom_resource(&scaled), "valid\n");
    assert_eq!(scaled["spec"]["scaleTargetRef"]["name"], LARGE);
    assert_eq!(scaled["spec"]["minReplicaCount"], 0);
    let trigger = &scaled["spec"]["triggers"][0]["metadata"];
    let labels = format!("namespace=\"default\",service=\"{STORAGE}-nodes\",pool=\"large\"");
    assert_eq!(trigger["query"], format!("max(ringforge_pool_demand{{{labels}}})"));
    assert_eq!(trigger["threshold"], "4");
}

/// By the queue alone, a farm with all slots busy and nothing queued would shrink.
#[test]
fn the_autoscaler_counts_running_actions() {
    for (set, pool, per_node) in [
        (&[][..], "default", "4"),
        (&["resources.cpu=1"], "default", "1"),
        (&["resources.cpu=6500m", "pinned=false"], "default", "3"),
        (&["config.execution.slots=6", "config.execution.platform={pool=gpu}"], "gpu", "6"),
        (&["config.execution.slots=6", "autoscaling.actionsPerNode=5"], "default", "5"),
    ] {
        let chart = RenderedChart::from_text(template("executors", set).unwrap());
        let expected = json!([{"type": "Object", "object": {
            "describedObject": {"apiVersion": "v1", "kind": "Pod", "name": format!("{STORAGE}-0")},
            "metric": {"name": "ringforge_pool_demand",
                       "selector": {"matchLabels": {"pool": pool}}},
            "target": {"type": "AverageValue", "averageValue": per_node},
        }}]);
        assert_eq!(chart.find("HorizontalPodAutoscaler")["spec"]["metrics"], expected, "{set:?}");
    }
    let separate = ["clusterSecret=", "config.tls.certificate=c", "config.tls.key=k"];
    assert!(template("executors", &separate).unwrap().contains("ringforge_executions_running"));
    let own = template("executors", &["autoscaling.metrics[0].type=Resource"]).unwrap();
    assert!(own.contains("type: Resource") && !own.contains("ringforge_pool_demand"), "{own}");
}

#[test]
fn impossible_groups_are_refused_with_a_reason() {
    for (set, reason) in [
        (&["executorGroups.large.port=1"][..], "port"),
        (&["executorGroups.large.config.server.listn=x"], "listn"),
        (&["executorGroups.Large.replicas=1"], "Large"),
        (&["executorGroups.large.pool=a b"], "pool"),
        (&["executorGroups.large.config.server.grace=1s"], "see graceSeconds"),
        (&["executorGroups.large.access=cache"], "no sandbox"),
        (&["executorGroups.large.resources.cpu=3500m"], "a whole number"),
        (&["executorGroups.large.autoscaling.minReplicas=11"], "exceeds maxReplicas"),
        (&["executorGroups.dashboards.replicas=1"], "rename it"),
        (&["executorGroups.a-name-that-is-far-too-long-for-it.replicas=1"], "52 characters"),
        (&["config.tls.certificate=c", "config.tls.key=k"], "set clusterSecret"),
    ] {
        let error = template("farm", set).unwrap_err();
        assert!(error.contains(reason), "{set:?}: {error}");
    }
}

#[test]
fn a_change_restarts_only_the_groups_that_need_it() {
    let before = farm(&["team.enabled=true"]);
    for (change, expected) in [
        ("config.log.level=debug", &[][..]),
        ("config.auth.grants={role:admin * all}", &[]),
        ("replicas=5", &[]),
        ("executorGroups.gpu.poolOnly=true", &[]),
        ("executorGroups.large.config.execution.slots=2", &[LARGE]),
        ("executorGroups.large.pool=huge", &[LARGE]),
        ("resources.memory=20Gi", &[STORAGE]),
        ("team.hosts={10.0.0.1}", &[STORAGE]),
        ("config.cluster.timeout_scale=2", &[STORAGE, DEFAULT, LARGE]),
    ] {
        let after = farm(&["team.enabled=true", change]);
        let has_changed = |group: &&str| pod(&before, group) != pod(&after, group);
        let restarted: Vec<_> = [STORAGE, DEFAULT, LARGE].into_iter().filter(has_changed).collect();
        assert_eq!(restarted, expected, "{change}");
        let job = |chart: &RenderedChart| chart.find("Job")["metadata"]["name"].clone();
        assert!(expected.is_empty() || job(&before) != job(&after), "{change}");
    }
    let alone = |set| RenderedChart::from_text(template("", set).unwrap());
    assert_ne!(pod(&alone(&[]), STORAGE), pod(&alone(&["config.cluster.pools={mac}"]), STORAGE));
}

#[test]
fn each_group_has_a_disruption_budget_by_which_it_is_restarted() {
    let chart = farm(&["executorGroups.large.disruptionBudget.maxUnavailable=1"]);
    for (group, expected) in [(STORAGE, json!(1)), (DEFAULT, json!("33%")), (LARGE, json!(1))] {
        let budget = &chart.named("PodDisruptionBudget", group)["spec"];
        assert_eq!(budget["maxUnavailable"], expected);
        assert_eq!(selected(&chart, &budget["selector"]["matchLabels"]), [group]);
    }
    let arguments = &chart.find("Job")["spec"]["template"]["spec"]["containers"][0]["args"];
    assert_eq!(arguments.as_array().unwrap()[1..], [format!("--restart={DEFAULT}")]);
}
