//! The alert rules and dashboards in the chart: their expressions use only series, labels and
//! methods that a node has, promtool accepts the rules, and the docs describe each alert and each
//! panel.

use ringforge_tests::{
    Node, certificates::Certificates, client::digest, free_address, free_port, metrics::scrape,
    repository_path, require_root, until,
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const RULES: &str = "charts/ringforge/rules/ringforge.yaml";
const DASHBOARDS: &str = "charts/ringforge/dashboards";

/// Labels that Prometheus adds when it scrapes, and the label of histogram buckets.
const OTHER_LABELS: [&str; 3] = ["instance", "job", "le"];

/// All rules of [`RULES`].
fn rules() -> Vec<Value> {
    let rules: Value =
        serde_saphyr::from_str(&fs::read_to_string(repository_path(RULES)).unwrap()).unwrap();
    let groups = rules["groups"].as_array().unwrap().iter();
    groups.flat_map(|group| group["rules"].as_array().unwrap().clone()).collect()
}

/// Adds every expression of a dashboard to `found`.
fn collect_expressions(dashboard: &Value, found: &mut Vec<String>) {
    match dashboard {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if name == "expr" || name == "query" => {
                        found.push(text.clone());
                    }
                    other => collect_expressions(other, found),
                }
            }
        }
        Value::Array(values) => values.iter().for_each(|value| collect_expressions(value, found)),
        _ => {}
    }
}

fn all_expressions() -> Vec<String> {
    let mut found: Vec<_> =
        rules().iter().map(|rule| rule["expr"].as_str().unwrap().to_owned()).collect();
    for entry in fs::read_dir(repository_path(DASHBOARDS)).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        collect_expressions(&serde_json::from_str(&text).unwrap(), &mut found);
    }
    found
}

/// The selectors of an expression: the name of a series, and the label matchers in braces behind
/// it.
fn selectors(expression: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (start, _) in expression.match_indices("ringforge") {
        let part = &expression[start..];
        let is_name_character = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
        let name: String = part.chars().take_while(|&c| is_name_character(c)).collect();
        let rest = &part[name.len()..];
        let braces = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        if name.contains(['_', ':']) {
            found
                .push((name, braces.map_or_else(String::new, |(matchers, _)| matchers.to_owned())));
        }
    }
    found
}

/// The metrics of a node: the labels of each series, by the name of the series.
type Metrics = BTreeMap<String, BTreeSet<String>>;

fn read_metrics(address: &str) -> Option<Metrics> {
    let text = scrape(address);
    let mut families = Metrics::new();
    for line in text.lines().filter(|line| line.starts_with("ringforge")) {
        let (series, _) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels = labels.trim_end_matches('}').to_owned();
        families.entry(name.to_owned()).or_default().insert(labels);
    }
    Some(families)
}

/// What the expression uses and the node does not have.
fn missing(expression: &str, metrics: &Metrics, recorded: &BTreeSet<String>) -> Vec<String> {
    let mut missing = Vec::new();
    for (name, labels) in selectors(expression) {
        if name.contains(':') {
            if !recorded.contains(&name) {
                missing.push(format!("{name} is not recorded"));
            }
            continue;
        }
        let Some(series) = metrics.get(&name) else {
            missing.push(format!("{name}: no such series"));
            continue;
        };
        for matcher in labels.split(',').filter(|matcher| !matcher.is_empty()) {
            let label: String = matcher.chars().take_while(|c| c.is_ascii_lowercase()).collect();
            let is_known = series.iter().any(|labels| labels.contains(&format!("{label}=\"")));
            if !is_known && !OTHER_LABELS.contains(&label.as_str()) {
                missing.push(format!("{name}: no label {label}"));
            }
            let is_exact_method = label == "method" && matcher.starts_with("method=\"");
            if is_exact_method && !series.iter().any(|labels| labels.contains(matcher)) {
                missing.push(format!("{name}: no series with {matcher}"));
            }
        }
    }
    missing
}

/// The metrics of a node with a certificate.
fn metrics_with_tls(directory: &Path) -> Metrics {
    let certificates = Certificates::new(&directory.join("certificates"));
    let [certificate, key] = ["server.pem", "server.key"].map(|name| certificates.path(name));
    let metrics_address = free_address();
    let settings = [
        ("EXECUTION__ENABLED", "false"),
        ("METRICS__LISTEN", metrics_address.as_str()),
        ("TLS__CERTIFICATE", certificate.to_str().unwrap()),
        ("TLS__KEY", key.to_str().unwrap()),
    ];
    let _node = Node::start_with(&directory.join("secured"), &settings);
    read_metrics(&metrics_address).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_expression_uses_series_that_a_node_has() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let cache_only = [("EXECUTION__ENABLED", "false")];
    let upstream = Node::start_with(&parent.path().join("back"), &cache_only);
    let url = format!("grpc://{}", upstream.address());
    let gossip = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let (peers, metrics_address) = (gossip.join(","), free_address());
    let other = [("EXECUTION__NODE_ID", "other"), ("CLUSTER__LISTEN", &gossip[1])];
    let with_peers = [("CLUSTER__PEERS", peers.as_str())];
    let _other =
        Node::start_with(&parent.path().join("other"), &[&other[..], &with_peers].concat());
    let settings = [
        ("EXECUTION__NODE_ID", "one"),
        ("CLUSTER__LISTEN", gossip[0].as_str()),
        ("CLUSTER__SHARE", "true"),
        ("METRICS__LISTEN", &metrics_address),
        ("BACKING__URL", &url),
        ("BACKING__WRITE", "async"),
    ];
    let node = Node::start_with(&parent.path().join("one"), &[&settings[..], &with_peers].concat());
    let client = node.client().await;
    // The series of response times appear with the first call to the upstream.
    client.find_missing((0..100_u8).map(|seed| digest(&[seed])).collect()).await.unwrap();
    until("the node has metrics of its peer, its pool and its upstream", || {
        read_metrics(&metrics_address).is_some_and(|metrics| {
            metrics.contains_key("ringforge_peer_slots")
                && metrics.contains_key("ringforge_pool_slots")
                && metrics.contains_key("ringforge_tier_answer_p95_seconds")
        })
    });
    let mut metrics = read_metrics(&metrics_address).unwrap();
    for (name, labels) in metrics_with_tls(parent.path()) {
        metrics.entry(name).or_insert(labels);
    }
    let recorded: BTreeSet<_> =
        rules().iter().filter_map(|rule| rule["record"].as_str()).map(str::to_owned).collect();
    let expressions = all_expressions();
    assert!(expressions.len() > 40, "{}", expressions.len());
    let errors: Vec<_> = expressions
        .iter()
        .flat_map(|expression| {
            let missing = missing(expression, &metrics, &recorded);
            missing.into_iter().map(move |error| format!("{error} in {expression}"))
        })
        .collect();
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn unknown_series_labels_and_methods_are_found() {
    let series = BTreeSet::from(["method=\"Read\",code=\"OK\"".to_owned()]);
    let metrics = Metrics::from([("ringforge_requests_total".to_owned(), series)]);
    let recorded = BTreeSet::from(["ringforge:hits:ratio".to_owned()]);
    for (expression, expected) in [
        ("rate(ringforge_requests_total{method=\"Read\",instance=~\"a\"}[5m])", ""),
        ("ringforge:hits:ratio > 1 and up{job=\"ringforge\"}", ""),
        ("ringforge:misses:ratio", "ringforge:misses:ratio is not recorded"),
        ("sum(ringforge_request_total)", "ringforge_request_total: no such series"),
        ("ringforge_requests_total{verb=\"a\"}", "ringforge_requests_total: no label verb"),
        (
            "ringforge_requests_total{method=\"Reed\"}",
            "ringforge_requests_total: no series with method=\"Reed\"",
        ),
    ] {
        assert_eq!(missing(expression, &metrics, &recorded).join("; "), expected, "{expression}");
    }
}

#[test]
fn promtool_accepts_the_rules() {
    let home = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    let promtool = home.join(".local/share/ringforge/prometheus/bin/promtool");
    assert!(promtool.is_file(), "no promtool: run scripts/install prometheus");
    let output = Command::new(promtool)
        .args(["check", "rules", "--lint=all"])
        .arg(repository_path(RULES))
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn every_panel_says_what_it_shows() {
    for entry in fs::read_dir(repository_path(DASHBOARDS)).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        let dashboard: Value = serde_json::from_str(&text).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            let description = panel["description"].as_str().unwrap_or_default();
            let is_heading = panel["type"] == "row";
            assert!(is_heading || !description.is_empty(), "{}", panel["title"]);
        }
    }
}

#[test]
fn every_alert_has_a_summary_a_severity_and_a_section_in_the_docs() {
    let mut names = BTreeSet::new();
    for rule in rules().iter().filter(|rule| rule.get("alert").is_some()) {
        let name = rule["alert"].as_str().unwrap();
        let annotations = &rule["annotations"];
        assert!(annotations["summary"].is_string(), "{name}");
        assert!(["critical", "warning"].contains(&rule["labels"]["severity"].as_str().unwrap()));
        let link = annotations["runbook"].as_str().unwrap();
        let (page, anchor) = link.split_once('#').unwrap();
        let text = fs::read_to_string(repository_path(page)).unwrap();
        let titles = text.lines().filter_map(|line| line.strip_prefix("## "));
        let mut anchors = titles.map(|title| title.to_lowercase().replace(' ', "-"));
        assert!(anchors.any(|found| found == anchor), "{link}");
        assert_eq!(anchor, name.to_lowercase());
        assert!(names.insert(name.to_owned()), "two alerts are called {name}");
    }
    let alerts = fs::read_to_string(repository_path("docs/reference/alerts.md")).unwrap();
    let described = alerts.lines().filter_map(|line| line.strip_prefix("## ")).map(str::to_owned);
    assert_eq!(
        described.collect::<BTreeSet<_>>(),
        names,
        "docs/reference/alerts.md describes exactly the alerts that exist"
    );
}
