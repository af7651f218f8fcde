//! The Helm chart, rendered: it is valid for Kubernetes, gives pods whole CPUs, refuses impossible
//! values, and its pod runs actions. No cluster is needed: crun runs the pod.

mod groups;
mod notes;
mod pod;
mod release_test;
mod render;
mod storage;
mod team;

use render::{RenderedChart, VALUES, helm, template};
use serde_json::{Value, json};
use std::collections::BTreeSet;

#[test]
fn every_example_of_values_passes_lint_and_the_schemas_of_kubernetes() {
    for values in VALUES {
        let linted = helm(&["lint", "--strict"], values, &[]);
        assert!(linted.is_ok(), "{values}: {linted:?}");
    }
    render::validate(&VALUES.map(RenderedChart::of));
}

/// GitOps tools render the chart again and again, and apply each difference.
#[test]
fn every_example_renders_the_same_each_time() {
    for values in VALUES {
        assert_eq!(template(values, &[]), template(values, &[]), "{values}");
    }
}

/// Otherwise the kubelet gives no container of the pod CPUs of its own.
#[test]
fn every_container_of_a_pinned_node_has_equal_requests_and_limits() {
    for values in ["cache", "cluster", "executors", "host", "production"] {
        let pod = RenderedChart::of(values).pod();
        for container in containers(&pod) {
            let limits = &container["resources"]["limits"];
            let requests = container["resources"].get("requests").unwrap_or(limits);
            assert_eq!(requests, limits, "{values}: {}", container["name"]);
            assert!(limits["cpu"].is_number() || limits["cpu"].is_string(), "{values}");
        }
        let node_cpu = &pod["containers"][0]["resources"]["limits"]["cpu"];
        let whole_cpus =
            node_cpu.as_u64().or_else(|| node_cpu.as_str().and_then(|cpu| cpu.parse().ok()));
        assert!(whole_cpus.is_some(), "{values}: {node_cpu}");
    }
}

#[test]
fn impossible_values_are_refused_with_a_reason() {
    for (set, reason) in [
        (
            &["access=cache", "config.execution.enabled=true"][..],
            "set config.execution.enabled to false",
        ),
        (&["service.type=NodePort"], "who may use the nodes"),
        (&["ingress.enabled=true", "ingress.host=a"], "openToAll: true"),
        (&["ingress.enabled=true", "openToAll=true"], "ingress.host"),
        (&["grpcRoute.enabled=true", "openToAll=true"], "grpcRoute.parentRefs"),
        (&["storage.existingClaim=a", "replicas=2"], "a single node"),
        (&["resources.cpu=3500m"], "a whole number"),
        (&["autoscaling.enabled=true"], "config.backing.url"),
        (&["clusterSecret=s", "config.cluster.listen=a:1"], "leave that empty"),
        (&["resources.cpu=4", "sidecars[0].name=logs"], "not Guaranteed"),
        (
            &["resources.cpu=4", "initContainers[0].name=a"],
            "container a needs limits for cpu and memory",
        ),
        (&["monitoring.serviceMonitor.enabled=true", "metrics.enabled=false"], "metrics.enabled"),
        (&["team.hosts={a.example}"], "without team.enabled"),
        (&["team.enabled=true", "team.hosts={a.example:443}"], "/team/hosts"),
        (&["team.enabled=true", "config.auth.mode=none"], "contradicts"),
        (&["replica=2"], "replica"),
        (&["config.server.listn=x"], "listn"),
        (&["access=root"], "access"),
        (&["storage.kind=tape"], "kind"),
        (&["storage.size=100GB"], "/storage/size"),
        (
            &[
                "access=userns",
                "config.execution.enabled=true",
                "config.sandbox.containers_on_request=true",
            ],
            "too few user IDs",
        ),
        // Kubernetes takes text alone there, and `--set` makes a boolean of it.
        (&["nodeSelector.build=true"], "/nodeSelector/build"),
    ] {
        let error = template("", set).unwrap_err();
        assert!(error.contains(reason), "{set:?}: {error}");
    }
}

#[test]
fn an_image_may_be_named_by_its_digest() {
    let text = template("", &["image.repository=r.example/cache@sha256:0123"]).unwrap();
    assert_eq!(text.matches("image: \"r.example/cache@sha256:0123\"\n").count(), 3, "{text}");
}

#[test]
fn an_unprivileged_pod_drops_all_capabilities_that_it_does_not_need() {
    let pod = RenderedChart::of("cluster").pod();
    let context = &pod["containers"][0]["securityContext"];
    assert_eq!(pod["hostUsers"], false);
    assert_eq!(context["allowPrivilegeEscalation"], false);
    assert_eq!(context["capabilities"]["drop"], json!(["ALL"]));
    assert_eq!(context["seccompProfile"]["type"], "Localhost");
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers"].into_iter().filter_map(|key| pod[key].as_array()).flatten()
}

/// What the Pod Security Standard "restricted" asks of a pod, as kubernetes.io lists it.
fn restricted_violations(pod: &Value) -> Vec<String> {
    const VOLUMES: [&str; 7] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    let mut violations = Vec::new();
    let mut check = |holds: bool, rule: &str| {
        if !holds {
            violations.push(rule.to_owned());
        }
    };
    for key in ["hostNetwork", "hostPID", "hostIPC"] {
        check(pod[key] != true, key);
    }
    for volume in pod["volumes"].as_array().into_iter().flatten() {
        let is_allowed = VOLUMES.iter().any(|kind| volume.get(kind).is_some());
        check(is_allowed, &format!("volume {}", volume["name"]));
    }
    for container in containers(pod) {
        let context = &container["securityContext"];
        let mut ports = container["ports"].as_array().into_iter().flatten();
        check(ports.all(|port| port.get("hostPort").is_none()), "hostPort");
        check(context["privileged"] != true, "privileged");
        check(context["allowPrivilegeEscalation"] == false, "allowPrivilegeEscalation");
        check(context["runAsNonRoot"] == true && context["runAsUser"] != 0, "runAsNonRoot");
        let profile = context["seccompProfile"]["type"].as_str();
        check(matches!(profile, Some("RuntimeDefault" | "Localhost")), "seccompProfile");
        check(context["capabilities"] == json!({"drop": ["ALL"]}), "capabilities");
        check(context.get("procMount").is_none(), "procMount");
    }
    violations
}

#[test]
fn a_cache_passes_the_pod_security_standard_restricted() {
    for values in ["", "cache", "gateway", "ingress", "production", "team"] {
        let rendered = RenderedChart::of(values);
        assert_eq!(restricted_violations(&rendered.pod()), [""; 0], "{values}");
        let test = &rendered.find("Pod")["spec"];
        assert_eq!(restricted_violations(test), [""; 0], "{values}");
    }
    for job in RenderedChart::of("production").all("Job") {
        assert_eq!(restricted_violations(&job["spec"]["template"]["spec"]), [""; 0]);
    }
    for values in ["actions", "executors", "host"] {
        assert!(!restricted_violations(&RenderedChart::of(values).pod()).is_empty(), "{values}");
    }
}

/// An upgrade finds the StatefulSet of a release whose nodes are root, as earlier defaults had it.
/// An ordinary user could not use their files, and Kubernetes refuses to change the size of claims.
#[test]
fn an_installed_release_keeps_its_access_and_the_size_of_its_claims() {
    let old = template("", &["access=privileged", "storage.size=200Gi"]).unwrap();
    let old = RenderedChart::from_text(old).find("StatefulSet");
    let api = render::KubernetesApi::start(&[old]);
    for (set, privileged, size) in [
        (&[][..], true, "200Gi"),
        (&["access=cache"], false, "200Gi"),
        (&["fullnameOverride=other"], false, "20Gi"),
    ] {
        let rendered = api.render(set);
        let context = &rendered.pod()["containers"][0]["securityContext"];
        assert_eq!(context["privileged"], privileged, "{set:?}");
        let claim = &rendered.find("StatefulSet")["spec"]["volumeClaimTemplates"][0];
        assert_eq!(claim["spec"]["resources"]["requests"]["storage"], size, "{set:?}");
    }
}

#[test]
fn several_nodes_are_one_cluster_whose_secret_stays() {
    let first = RenderedChart::from_text(template("", &["replicas=3"]).unwrap());
    let job = first.find("Job")["spec"]["template"]["spec"]["containers"][0].clone();
    let name = "release-name-ringforge-cluster";
    assert_eq!(job["args"], json!([format!("--cluster-secret={name}")]));
    // So it can't replace the Secret of an installed release.
    let create = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}]);
    assert_eq!(first.find("Role")["rules"], create);
    let variables = first.pod()["containers"][0]["env"].clone();
    let variable = |name: &str| {
        let mut all = variables.as_array().unwrap().iter();
        all.find(|one| one["name"] == name).unwrap_or_else(|| panic!("no {name}")).clone()
    };
    let reference = &variable("RINGFORGE__CLUSTER__SECRET")["valueFrom"]["secretKeyRef"];
    assert_eq!(reference["name"], name);
    assert_eq!(variable("RINGFORGE__CLUSTER__SHARE")["value"], "true");
    assert!(!template("", &[]).unwrap().contains("kind: Role"), "one node has no peers");
    let apart = template("", &["replicas=3", "config.cluster.share=false"]).unwrap();
    assert!(apart.contains("{name: RINGFORGE__CLUSTER__SHARE, value: \"false\"}"), "{apart}");
    let own = ["replicas=3", "env[0].name=RINGFORGE__CLUSTER__SHARE", "env[0].value=no"];
    assert_eq!(template("", &own).unwrap().matches("RINGFORGE__CLUSTER__SHARE").count(), 1);
}

/// The system calls that the pod may make and its actions may not: those that build the sandbox,
/// and io_uring.
#[test]
fn the_seccomp_profile_of_the_pod_allows_only_what_the_node_needs_beyond_its_actions() {
    let profile: Value = serde_json::from_str(&render::chart_file("files/seccomp.json")).unwrap();
    let mut allowed = BTreeSet::new();
    let mut names = BTreeSet::new();
    for rule in profile["syscalls"].as_array().unwrap() {
        for name in rule["names"].as_array().unwrap().iter().filter_map(Value::as_str) {
            assert!(names.insert(name), "{name} has two rules");
            if rule["action"] == "SCMP_ACT_ALLOW" {
                allowed.insert(name);
            }
        }
    }
    let policy = render::repository_file("engine/sandbox/policy/seccomp.txt");
    let forbidden: BTreeSet<_> = policy
        .lines()
        .filter_map(|line| line.split('#').next()?.split_whitespace().next())
        .collect();
    let both: Vec<_> = forbidden.intersection(&allowed).copied().collect();
    assert_eq!(
        both.join(" "),
        "chroot fsconfig fsmount fsopen io_uring_enter io_uring_register io_uring_setup mount \
         mount_setattr move_mount open_tree pivot_root setdomainname sethostname setns umount2"
    );
}

/// A profile that a machine lacks keeps the pod from starting.
#[test]
fn a_cache_gets_the_seccomp_profile_of_the_chart_only_on_request() {
    for (set, profile) in [
        (&[][..], None),
        (&["seccomp.localhostProfile=", "seccomp.install=true"], None),
        (&["seccomp.install=true"], Some("ringforge/seccomp.json")),
        (&["seccomp.localhostProfile=own/profile.json"], Some("own/profile.json")),
        (&["access=userns"], Some("ringforge/seccomp.json")),
    ] {
        let text = template("", set).unwrap();
        let is_installed = profile.is_some() && set.contains(&"seccomp.install=true");
        assert_eq!(text.contains("kind: DaemonSet"), is_installed, "{set:?}");
        let expected = profile.map_or_else(
            || json!({"type": "RuntimeDefault"}),
            |path| json!({"type": "Localhost", "localhostProfile": path}),
        );
        let pod = RenderedChart::from_text(text).pod();
        assert_eq!(pod["containers"][0]["securityContext"]["seccompProfile"], expected, "{set:?}");
    }
}

#[test]
fn services_name_a_protocol_that_gateways_accept() {
    for (values, set, protocol) in [
        ("gateway", &[][..], "kubernetes.io/h2c"),
        ("team", &[], "https"),
        ("", &["service.appProtocol=grpc"], "grpc"),
    ] {
        let text = template(values, set).unwrap();
        assert_eq!(text.matches(&format!("appProtocol: {protocol}\n")).count(), 2, "{values}");
    }
}

/// Kubernetes refuses an upgrade that changes one of these fields. The expected values are those of
/// the released chart, and so are the values of the second round (`helm upgrade --reuse-values`).
#[test]
fn an_upgrade_changes_no_immutable_field() {
    let labels = json!({"app.kubernetes.io/name": "ringforge",
        "app.kubernetes.io/instance": "release-name", "app.kubernetes.io/component": "node"});
    let released = json!({
        "serviceName": "release-name-ringforge-nodes",
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": labels},
        "volumeClaimTemplates": [{
            "metadata": {"name": "data", "labels": labels},
            "spec": {"accessModes": ["ReadWriteOnce"],
                     "resources": {"requests": {"storage": "20Gi"}}},
        }],
    });
    let released_values = [
        "seccomp.localhostProfile=ringforge/seccomp.json",
        "service.appProtocol=null",
        "test.address=null",
        "team=null",
        "zones=null",
    ];
    for set in [&[][..], &released_values] {
        let mut stateful_set =
            RenderedChart::from_text(template("", set).unwrap()).find("StatefulSet");
        assert_eq!(stateful_set["metadata"]["name"], "release-name-ringforge");
        let fields = stateful_set["spec"].as_object_mut().unwrap();
        for mutable in ["replicas", "template", "persistentVolumeClaimRetentionPolicy"] {
            fields.remove(mutable);
        }
        assert_eq!(stateful_set["spec"], released, "{set:?}");
    }
}

/// Kubernetes' own schemas do not have these kinds.
#[test]
fn custom_resources_fit_the_definitions_of_their_projects() {
    let route = RenderedChart::of("gateway").find("GRPCRoute");
    assert_eq!(render::validate_custom_resource(&route), "valid\n");
    let tls = ["config.metrics.tls=server", "monitoring.serviceMonitor.tlsConfig.serverName=a"];
    for set in [&[][..], &tls] {
        let rendered = RenderedChart::from_text(template("cluster", set).unwrap());
        for kind in ["ServiceMonitor", "PrometheusRule"] {
            assert_eq!(
                render::validate_custom_resource(&rendered.find(kind)),
                "valid\n",
                "{set:?} {kind}"
            );
        }
        let scheme = &rendered.find("ServiceMonitor")["spec"]["endpoints"][0]["scheme"];
        assert_eq!(scheme.is_null(), set.is_empty());
    }
    let mut wrong = RenderedChart::of("cluster").find("ServiceMonitor");
    wrong["spec"]["endpoints"][0]["intervall"] = "15s".into();
    assert!(render::validate_custom_resource(&wrong).contains("intervall"));
}

/// A kubelet has no client certificate.
#[test]
fn probes_use_the_scheme_that_metrics_tls_allows() {
    let tls = ["config.tls.certificate=c", "config.tls.key=k", "config.metrics.tls=server"];
    let mutual = ["config.tls.certificate=c", "config.tls.key=k", "config.metrics.tls=verify"];
    let probe = |set: &[&str]| {
        let rendered = RenderedChart::from_text(template("", set).unwrap());
        rendered.pod()["containers"][0]["readinessProbe"].clone()
    };
    assert!(probe(&[])["httpGet"]["scheme"].is_null());
    assert_eq!(probe(&tls)["httpGet"]["scheme"], "HTTPS");
    assert_eq!(probe(&mutual)["tcpSocket"]["port"], "grpc");
}

#[test]
fn alerts_link_to_their_runbooks() {
    let rule = RenderedChart::of("cluster").find("PrometheusRule");
    let groups = rule["spec"]["groups"].as_array().unwrap();
    let alerts = groups.iter().flat_map(|group| group["rules"].as_array().unwrap());
    let alerts: Vec<_> = alerts.filter(|rule| rule.get("alert").is_some()).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let link = alert["annotations"]["runbook_url"].as_str().unwrap_or_default();
        assert!(
            link.starts_with("file:///usr/share/doc/ringforge/docs/reference/alerts.md#"),
            "{alert}"
        );
    }
}
