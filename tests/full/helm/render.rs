//! Runs Helm on the chart, and finds the rendered objects.

use ringforge_tests::{repository_path, watchdog::Watchdog};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

/// The examples of values in the chart's `ci`, by name. The empty name stands for the defaults.
pub(crate) const VALUES: [&str; 12] = [
    "",
    "actions",
    "cache",
    "claim",
    "cluster",
    "executors",
    "farm",
    "gateway",
    "host",
    "ingress",
    "production",
    "team",
];

/// The version of Kubernetes for which the chart is rendered and checked.
pub(crate) const KUBERNETES: &str = "1.34.0";

/// Checks all objects of the charts against Kubernetes' schemas. Unknown keys are errors.
pub(crate) fn validate(charts: &[RenderedChart]) {
    let directory = tempfile::tempdir().unwrap();
    let files = charts.iter().enumerate().map(|(number, chart)| {
        let file = directory.path().join(format!("{number}-{}.yaml", chart.values));
        fs::write(&file, &chart.text).unwrap();
        file
    });
    let output = Command::new(program("kubernetes-validate"))
        .args(["--strict", "--kubernetes-version", KUBERNETES])
        .args(files)
        .output()
        .unwrap();
    let output_text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{output_text}");
    let passed = output_text.matches("passed for resource statefulset/").count();
    let groups = charts.iter().flat_map(|chart| chart.all("StatefulSet")).count();
    assert!(passed == groups && groups >= charts.len(), "{output_text}");
}

/// The output of `helm template`.
pub(crate) struct RenderedChart {
    values: String,
    text: String,
}

impl RenderedChart {
    pub(crate) fn of(values: &str) -> Self {
        let text = template(values, &[]).unwrap();
        Self { values: values.to_owned(), text }
    }

    /// Output that was rendered with a test's own values.
    pub(crate) fn from_text(text: String) -> Self {
        Self { values: "values of a test".to_owned(), text }
    }

    /// All objects of a kind.
    pub(crate) fn all(&self, kind: &str) -> impl Iterator<Item = Value> {
        let documents = self.text.split("\n---").map(|part| part.trim_start_matches('-'));
        let parsed = documents.filter_map(|text| serde_saphyr::from_str::<Value>(text).ok());
        parsed.filter(move |document| document["kind"] == kind)
    }

    /// The first object of a kind.
    pub(crate) fn find(&self, kind: &str) -> Value {
        self.all(kind).next().unwrap_or_else(|| panic!("{}: no {kind}", self.values))
    }

    /// The object of a kind with this name.
    pub(crate) fn named(&self, kind: &str, name: &str) -> Value {
        let found = self.all(kind).find(|object| object["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("{}: no {kind} {name}", self.values))
    }

    /// The specification of a node's pod.
    pub(crate) fn pod(&self) -> Value {
        self.find("StatefulSet")["spec"]["template"]["spec"].clone()
    }

    /// The node's config.yaml.
    pub(crate) fn configuration(&self) -> String {
        self.find("ConfigMap")["data"]["config.yaml"].as_str().unwrap().to_owned()
    }
}

/// Renders the chart, or returns Helm's error.
pub(crate) fn template(values: &str, set: &[&str]) -> Result<String, String> {
    helm(&["template", "--kube-version", KUBERNETES], values, set)
}

/// Runs Helm on the chart with an example of values and more of them.
pub(crate) fn helm(arguments: &[&str], values: &str, set: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program("helm"));
    command.args(arguments).arg(repository_path("charts/ringforge"));
    if !values.is_empty() {
        command
            .arg("--values")
            .arg(repository_path(format!("charts/ringforge/ci/{values}-values.yaml")));
    }
    for value in set {
        command.args(["--set", value]);
    }
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let stdout = String::from_utf8(output.stdout).unwrap();
    if output.status.success() { Ok(stdout) } else { Err(stderr + &stdout) }
}

/// Kubernetes' API with a few objects, for `lookup` in templates.
pub(crate) struct KubernetesApi {
    process: Child,
    port: String,
}

impl KubernetesApi {
    pub(crate) fn start(objects: &[Value]) -> Self {
        let mut command = Command::new(installed_path("helm/python/bin/python"));
        command.arg(repository_path("tests/full/helm/kubernetes_api.py"));
        command.arg(Value::from(objects).to_string());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let _watchdog = Watchdog::of_reads("the Kubernetes API", &process);
        let mut port = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut port).unwrap();
        Self { process, port: port.trim().to_owned() }
    }

    /// Renders the chart as an upgrade does, with access to these objects.
    pub(crate) fn render(&self, set: &[&str]) -> RenderedChart {
        let server = format!("--kube-apiserver=http://127.0.0.1:{}", self.port);
        let arguments = ["template", "--kube-version", KUBERNETES, "--dry-run=server", &server];
        RenderedChart::from_text(helm(&arguments, "", set).unwrap())
    }
}

impl Drop for KubernetesApi {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Checks an object against the custom resource definition of its kind: `valid`, or the errors.
pub(crate) fn validate_custom_resource(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap().to_lowercase();
    let (group, _) = object["apiVersion"].as_str().unwrap().split_once('/').unwrap();
    let definition = installed_path(&format!("crds/{group}_{kind}s.yaml"));
    assert!(definition.is_file(), "no {}: run scripts/install crds", definition.display());
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), object.to_string()).unwrap();
    let mut check = Command::new(installed_path("helm/python/bin/python"));
    check
        .arg(repository_path("tests/full/helm/validate_custom_resource.py"))
        .arg(definition)
        .arg(file.path());
    let output = check.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// A file of the chart.
pub(crate) fn chart_file(path: &str) -> String {
    repository_file(&format!("charts/ringforge/{path}"))
}

/// A file of the repository.
pub(crate) fn repository_file(path: &str) -> String {
    fs::read_to_string(repository_path(path)).unwrap()
}

/// A path below the directory where `scripts/install helm` and `scripts/install crds` install.
pub(crate) fn installed_path(path: &str) -> PathBuf {
    let home = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    home.join(".local/share/ringforge").join(path)
}

pub(crate) fn program(name: &str) -> PathBuf {
    let program = installed_path("helm/bin").join(name);
    assert!(program.is_file(), "no {name}: run scripts/install helm");
    program
}
