//! The settings, by `ringforge config`: where a value comes from, which errors are reported, and
//! that config.yaml, the schema and docs/reference/configuration.md describe every key with its
//! default.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Runs `ringforge config print` in `directory`. Of the variables for settings it gets only `env`.
fn config_print(directory: &Path, arguments: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = Command::new(ringforge_tests::binary());
    command.args(["config", "print"]).args(arguments).current_dir(directory);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RINGFORGE__") {
            command.env_remove(name);
        }
    }
    command.envs(env.iter().copied()).output().expect("the program runs")
}

/// Stdout of a command that has to succeed.
fn stdout(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout.clone()).expect("text")
}

/// The values of a configuration in YAML.
fn values(printed: &str) -> Value {
    serde_saphyr::from_str(printed).expect("a configuration in YAML")
}

/// Asserts that the printed line of `key` has this value and this origin.
fn assert_line(printed: &str, key: &str, value: &str, origin: &str) {
    let key = format!("{key}:");
    let line = printed
        .lines()
        .find(|line| line.trim_start().starts_with(&key))
        .expect("the configuration has the key");
    let words = line.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(words, format!("{key} {value} # {origin}"));
}

struct FileInDirectory {
    directory: tempfile::TempDir,
}

impl FileInDirectory {
    fn new(name: &str, text: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join(name), text).expect("a file");
        Self { directory }
    }

    fn directory(&self) -> PathBuf {
        self.directory.path().to_owned()
    }
}

#[test]
fn without_a_file_every_setting_has_the_default_of_config_yaml() {
    // The program looks for no file by itself.
    let files = FileInDirectory::new("config.yaml", "log: {level: trace}\n");
    let printed = stdout(&config_print(&files.directory(), &[], &[]));
    let documented = fs::read_to_string(repository().join("config.yaml")).unwrap();
    assert_eq!(values(&printed), values(&documented));
    let is_default = |line: &str| line.ends_with(':') || line.ends_with("# default");
    assert!(printed.lines().all(is_default), "{printed}");
}

#[test]
fn the_values_of_config_yaml_are_the_defaults() {
    let output = config_print(repository(), &["--config", "config.yaml"], &[]);
    let printed_with = stdout(&output);
    let printed_without = stdout(&config_print(repository(), &[], &[]));
    assert_eq!(values(&printed_with), values(&printed_without));
    assert!(!printed_with.contains("# default"), "{printed_with}");
}

#[test]
fn the_environment_overrides_the_file_and_the_file_the_defaults() {
    let text = "store:\n  lease: 1m\n  durability: sync\n";
    let files = FileInDirectory::new("node.yaml", text);
    let env = [
        ("RINGFORGE__STORE__LEASE", "2m"),
        ("RINGFORGE__SERVER__INSTANCES", "main, release"),
        ("RINGFORGE_PORT", "tcp://10.0.0.1:8980"),
    ];
    let printed = stdout(&config_print(&files.directory(), &["--config", "node.yaml"], &env));
    assert_line(&printed, "lease", "2m", "env RINGFORGE__STORE__LEASE");
    assert_line(&printed, "instances", "[main, release]", "env RINGFORGE__SERVER__INSTANCES");
    assert_line(&printed, "durability", "sync", "node.yaml:3");
    assert_line(&printed, "segment_bytes", "64MiB", "default");
}

#[test]
fn a_flag_overrides_everything() {
    let env = [("RINGFORGE__SERVER__LISTEN", "127.0.0.1:1")];
    let arguments = ["--listen", "127.0.0.1:2", "--data", "/srv/blobs"];
    let printed = stdout(&config_print(repository(), &arguments, &env));
    assert_line(&printed, "listen", "127.0.0.1:2", "flag --listen");
    assert_line(&printed, "directory", "/srv/blobs", "flag --data");
}

#[test]
fn toml_and_yaml_give_the_same_settings() {
    let toml = "[server]\ninstances = ['a', 'b']\n[limits]\nin_flight_max = 7\n\
                [store]\nsegment_bytes = '128MiB'\n";
    let yaml = "server: {instances: [a, b]}\nlimits: {in_flight_max: 7}\n\
                store: {segment_bytes: 128MiB}\n";
    let toml = FileInDirectory::new("node.toml", toml);
    let yaml = FileInDirectory::new("node.yml", yaml);
    let toml = stdout(&config_print(&toml.directory(), &["--config", "node.toml"], &[]));
    let yaml = stdout(&config_print(&yaml.directory(), &["--config", "node.yml"], &[]));
    assert_eq!(values(&toml), values(&yaml));
    assert_line(&toml, "in_flight_max", "7", "node.toml:4");
}

#[test]
fn a_key_may_be_written_as_the_manual_spells_it() {
    let directory = tempfile::tempdir().unwrap();
    let print = |text: &str| {
        fs::write(directory.path().join("node.yaml"), text).unwrap();
        config_print(directory.path(), &["--config", "node.yaml"], &[])
    };
    let printed = stdout(&print("metrics.pages: none\nmetrics:\n  listen: 127.0.0.1:1\n"));
    assert_eq!(values(&printed)["metrics"]["pages"], "none");
    assert_eq!(values(&printed)["metrics"]["listen"], "127.0.0.1:1");
    for (text, expected) in [
        ("log.level: warn\nlog:\n  level: debug\n", "`log.level` is also set in its section"),
        ("log.levl: warn\n", "did you mean `log.level`"),
    ] {
        let output = print(text);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn all_defaults_can_be_written_as_toml() {
    let text = fs::read_to_string(repository().join("config.yaml")).unwrap();
    let files = FileInDirectory::new("all.toml", &toml::to_string(&values(&text)).unwrap());
    let printed = stdout(&config_print(&files.directory(), &["--config", "all.toml"], &[]));
    assert_eq!(values(&printed), values(&text));
    assert!(!printed.contains("# default"), "{printed}");
}

#[test]
fn errors_in_a_file_are_reported_with_line_key_and_remedy() {
    let cases = [
        (
            "node.yaml",
            "server:\n  listn: x\n",
            "node.yaml:2: unknown key `server.listn`; did you mean `server.listen`?",
        ),
        (
            "node.toml",
            "[store]\nleese = '1m'\n",
            "node.toml:2: unknown key `store.leese`; did you mean `store.lease`?",
        ),
        (
            "node.yaml",
            "\n\nstore: {segment_bytes: huge}\n",
            "node.yaml:3: `store.segment_bytes`: expected a size: bytes, or a number with a unit, \
             like 64MiB, found huge",
        ),
        (
            "node.yaml",
            "store:\n  small_blob_bytes_max: 32MiB\n",
            "node.yaml:2: `store.small_blob_bytes_max`: expected at most 16MiB, a quarter of \
             store.segment_bytes, found 32MiB",
        ),
        (
            "node.json",
            "{}",
            "node.json: a configuration file name must end in .yaml, .yml or .toml",
        ),
    ];
    for (name, text, expected) in cases {
        let output =
            config_print(&FileInDirectory::new(name, text).directory(), &["--config", name], &[]);
        assert_refused(&output, expected);
    }
}

#[test]
fn errors_in_the_environment_are_reported_with_the_variable() {
    let cases = [
        (
            ("RINGFORGE__SERVER__LISTN", "x"),
            "env RINGFORGE__SERVER__LISTN: unknown key `server.listn`; did you mean \
             `RINGFORGE__SERVER__LISTEN`?",
        ),
        (
            ("RINGFORGE__LOG__LEVEL", "loud"),
            "env RINGFORGE__LOG__LEVEL: `log.level`: expected one of error, warn, info, debug, \
             trace, found loud",
        ),
    ];
    for (variable, expected) in cases {
        assert_refused(&config_print(repository(), &[], &[variable]), expected);
    }
}

fn assert_refused(output: &Output, expected: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "accepted, but expected: {expected}");
    assert!(stderr.contains(expected), "{stderr}\n  does not have\n{expected}");
    assert!(output.stdout.is_empty());
}

/// Stdout of `ringforge config` with these arguments.
fn config(arguments: &[&str], directory: &Path) -> String {
    let mut command = Command::new(ringforge_tests::binary());
    let output = command.arg("config").args(arguments).current_dir(directory).output();
    stdout(&output.expect("the program runs"))
}

#[test]
fn the_reference_in_the_docs_is_current() {
    ringforge_tests::check_generated_part(
        "docs/reference/configuration.md",
        &config(&["reference"], repository()),
    );
}

#[test]
fn config_diff_shows_both_values_and_the_origin_of_the_second() {
    let first = "server:\n  instances: [main]\nstore: {segment_bytes: 128MiB, lease: 60s}\n";
    let files = FileInDirectory::new("one.yaml", first);
    let second = "[store]\nsegment_bytes = '131072KiB'\nlease = '90s'\n[cluster]\n\
                 secret = 'of sixteen characters'\n";
    fs::write(files.directory().join("other.toml"), second).unwrap();
    let expected = "\
server.instances: [] -> [main]  # one.yaml:2
store.segment_bytes: 64MiB -> 128MiB  # one.yaml:3
store.lease: 10m -> 60s  # one.yaml:3
";
    assert_eq!(config(&["diff", "one.yaml"], &files.directory()), expected);
    let expected = "\
server.instances: [main] -> []  # default
store.lease: 60s -> 90s  # other.toml:3
cluster.secret: \"\" -> (hidden)  # other.toml:5
";
    assert_eq!(config(&["diff", "one.yaml", "other.toml"], &files.directory()), expected);
    assert_eq!(config(&["diff", "one.yaml", "one.yaml"], &files.directory()), "");
    let env = [("RINGFORGE__LOG__LEVEL", "debug"), ("RINGFORGE__SERVER__GRACE", "30000ms")];
    let mut command = Command::new(ringforge_tests::binary());
    let output = command.args(["config", "diff"]).envs(env).output().unwrap();
    assert_eq!(stdout(&output), "log.level: info -> debug  # env RINGFORGE__LOG__LEVEL\n");
}

#[test]
fn the_schema_has_every_key_with_its_default_and_a_description() {
    let schema: Value = serde_json::from_str(&config(&["schema"], repository())).unwrap();
    let defaults = fs::read_to_string(repository().join("config.yaml")).unwrap();
    let defaults = values(&defaults);
    let sections = schema["properties"].as_object().unwrap();
    assert_eq!(sections.len(), defaults.as_object().unwrap().len());
    for (section, keys) in defaults.as_object().unwrap() {
        let known = sections[section]["properties"].as_object().unwrap();
        assert_eq!(known.len(), keys.as_object().unwrap().len(), "{section}");
        for (key, default) in keys.as_object().unwrap() {
            assert_eq!(&known[key]["default"], default, "{section}.{key}");
            assert!(known[key]["description"].as_str().unwrap().len() > 5, "{section}.{key}");
        }
    }
}

#[test]
fn docs_configuration_has_a_row_with_the_default_for_every_key() {
    let printed = stdout(&config_print(repository(), &[], &[]));
    let document =
        fs::read_to_string(repository().join("docs/reference/configuration.md")).unwrap();
    let rows: Vec<_> = document.lines().filter(|line| line.starts_with("| `")).collect();
    let mut section = "";
    let mut keys = 0;
    for line in printed.lines() {
        let Some(setting) = line.strip_prefix("  ") else {
            section = line.trim_end_matches(':');
            continue;
        };
        let (key, value) = setting.split_once(": ").unwrap();
        let value = value.rsplit_once("  # ").unwrap().0.trim_end();
        let row = format!("| `{section}.{key}` | `{value}` | ");
        assert_eq!(rows.iter().filter(|line| line.starts_with(&row)).count(), 1, "{row}");
        keys += 1;
    }
    assert_eq!(rows.len(), keys, "a row for a key that does not exist");
}
