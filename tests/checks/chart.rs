//! The files of the Helm chart agree with the program: the values in `config`, their schema and the
//! version. Tests that need Helm are in tests/full/helm.

use ringforge_tests::{is_generating, repository_path};
use std::fs;
use std::process::Command;

use serde_json::Value;

fn text(path: &str) -> String {
    fs::read_to_string(repository_path(path)).expect("a file of the repository")
}

fn yaml(path: &str) -> Value {
    serde_saphyr::from_str(&text(path)).expect("a YAML file")
}

/// `section.key` of every setting. `pointer` is the JSON pointer from a section to its keys.
fn keys(config: &Value, pointer: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for (section, content) in config.as_object().expect("sections") {
        let settings = content.pointer(pointer).and_then(Value::as_object).expect("keys");
        keys.extend(settings.keys().map(|key| format!("{section}.{key}")));
    }
    keys.sort();
    keys
}

/// The only default that differs, in config.yaml and in the chart: the chart's image has no
/// programs that an action could run.
const EXECUTION_ENABLED: [&str; 2] =
    ["a cache only.\n    enabled: auto\n", "a cache only.\n    enabled: false\n"];

#[test]
fn the_chart_has_the_defaults_of_config_yaml() {
    let mut config = yaml("config.yaml");
    config["execution"]["enabled"] = false.into();
    let values = yaml("charts/ringforge/values.yaml");
    assert_eq!(keys(&values["config"], ""), keys(&config, ""));
    assert_eq!(values["config"], config);
}

/// `scripts/reference` generates the block `config`, which is the last one.
#[test]
fn the_chart_has_the_comments_of_config_yaml() {
    let config = text("config.yaml");
    let (_, sections) = config.split_once("\n\n").unwrap();
    let indent = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("  {line}\n") };
    let block: String = sections.lines().map(indent).collect();
    let block = block.replace(EXECUTION_ENABLED[0], EXECUTION_ENABLED[1]);
    let path = "charts/ringforge/values.yaml";
    let values = text(path);
    let (head, current) = values.split_once("\nconfig:\n").unwrap();
    if current != block {
        assert!(is_generating(), "{path} is not current: run scripts/reference");
        fs::write(repository_path(path), format!("{head}\nconfig:\n{block}")).unwrap();
    }
}

#[test]
fn the_schema_has_every_value_and_no_other() {
    let schema: Value = serde_json::from_str(&text("charts/ringforge/values.schema.json")).unwrap();
    let values = yaml("charts/ringforge/values.yaml");
    let properties = &schema["properties"];
    let sections = &properties["config"]["properties"];
    assert_eq!(keys(sections, "/properties"), keys(&values["config"], ""));
    assert!(sections.as_object().unwrap().values().all(|s| s["additionalProperties"] == false));
    for key in values.as_object().unwrap().keys() {
        assert!(properties.get(key).is_some(), "{key}");
    }
}

/// With `RINGFORGE_BLESS=1` (`scripts/reference`) it updates the chart's schema first.
#[test]
fn the_schema_of_config_is_that_of_ringforge_config_schema() {
    let program = Command::new(ringforge_tests::binary()).args(["config", "schema"]).output();
    let mut program: Value =
        serde_json::from_slice(&program.expect("the program runs").stdout).unwrap();
    program.as_object_mut().unwrap().remove("$schema");
    let path = "charts/ringforge/values.schema.json";
    let mut chart: Value = serde_json::from_str(&text(path)).unwrap();
    if is_generating() {
        chart["properties"]["config"] = program.clone();
        let path = repository_path(path);
        fs::write(path, format!("{chart:#}\n")).unwrap();
    }
    let is_current = chart["properties"]["config"] == program;
    assert!(is_current, "{path} is not current: run scripts/reference");
}

#[test]
fn the_chart_has_the_version_of_the_program() {
    let chart = yaml("charts/ringforge/Chart.yaml");
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn kubernetes_waits_longer_than_the_grace_of_the_node() {
    let values = yaml("charts/ringforge/values.yaml");
    let grace = values["config"]["server"]["grace"].as_str().unwrap();
    let grace: u64 = grace.strip_suffix('s').unwrap().parse().unwrap();
    assert!(values["terminationGracePeriodSeconds"].as_u64().unwrap() > grace);
}
