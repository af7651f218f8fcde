//! A release with `team`: its roles, the hook, and the files that the init container prepares.

use crate::helm::render::{RenderedChart, template};
use ringforge_tests::{assert_contains, binary};
use serde_json::Value;
use std::{fs, process::Command};
use tempfile::TempDir;

struct Pod(TempDir);

impl Pod {
    /// Its Secret has the files of `ringforge init`, as that of the chart's Job does.
    fn new() -> Self {
        let pod = Self(tempfile::tempdir().unwrap());
        pod.run("init --host cache.example --directory secret").unwrap();
        pod.write("secret/token", "first");
        pod.write("nodes", "a-0.cache.example:8980\na-1.cache.example:8980\n");
        let tls = "tls: {certificate: team/node.pem, key: team/node.key}";
        let auth = "auth: {tokens: team/tokens, grants: ['role:admin * all', 'role:ci * read']}";
        pod.write("config.yaml", &format!("server: {{listen: '0.0.0.0:8980'}}\n{tls}\n{auth}\n"));
        pod
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn run(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(binary());
        let output = command.current_dir(&self.0).args(line.split_whitespace()).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        if output.status.success() { Ok(out) } else { Err(error) }
    }

    fn start(&self, arguments: &str) -> Result<String, String> {
        let files = "--directory team --secret secret --storage-nodes nodes";
        self.run(&format!("kubernetes team {files} {arguments}"))
    }

    fn command(&self, line: &str) -> String {
        self.run(&format!("{line} --config config.yaml")).unwrap()
    }
}

#[test]
fn a_restart_keeps_tokens_revocations_and_the_renewed_certificate() {
    let pod = Pod::new();
    pod.start("--host cache.example").unwrap();
    assert_contains(&pod.read("team/tokens.shared"), &["\"a-0\"", "\"a-1\""]);
    assert_contains(&pod.command("invite alice --role ci"), &["cache.example:8980"]);
    pod.command("revoke helm-test");
    pod.command("renew");
    let renewed = pod.read("team/node.pem");
    pod.start("--host cache.example").unwrap();
    let members = pod.command("members");
    assert!(members.contains("alice") && !members.contains("helm-test"), "{members}");
    assert!(pod.read("team/node.pem") == renewed && renewed != pod.read("secret/node.pem"));
    for token in ["second", "third"] {
        pod.write("secret/token", token);
        pod.start("").unwrap();
        assert_eq!(pod.command("members").matches("helm-test").count(), 1);
    }
}

#[test]
fn a_new_host_is_certified_or_refused() {
    let pod = Pod::new();
    pod.start("--host eu.cache.example --host cache.example").unwrap();
    assert_contains(&pod.command("invite alice --role ci"), &["eu.cache.example:8980"]);
    assert_contains(&pod.start("--host other.example").unwrap_err(), &["team.hosts", "tlsSecret"]);
}

#[test]
fn the_tokens_of_the_operator_apply_until_they_are_revoked_or_unlinked() {
    let pod = Pod::new();
    let own = format!("--tokens {}/secret/tokens", pod.0.path().display());
    for (arguments, has_admin) in [(&*own, true), ("", false), (&own, true)] {
        pod.start(arguments).unwrap();
        assert_eq!(pod.command("members").contains("\nadmin "), has_admin);
    }
    // As in a Secret, the file can't be replaced.
    fs::create_dir(pod.0.path().join("secret/tokens.new")).unwrap();
    pod.command("revoke admin");
    assert!(!pod.command("members").contains("\nadmin "));
    pod.command("invite admin --role admin");
}

#[test]
fn a_storage_node_accepts_another_ca_only_when_the_operator_confirms_it() {
    let pod = Pod::new();
    pod.start("").unwrap();
    let first = pod.read("team/ca.pem");
    fs::remove_dir_all(pod.0.path().join("secret")).unwrap();
    pod.run("init --host other.example --directory secret").unwrap();
    assert_contains(&pod.start("").unwrap_err(), &["another CA", "restore"]);
    assert_eq!(pod.read("team/ca.pem"), first);
    pod.write("secret/replace", "yes");
    pod.start("--host other.example").unwrap();
    assert_eq!(pod.read("team/ca.pem"), pod.read("secret/ca.pem"));
}

#[test]
fn the_roles_of_init_stay_unless_the_values_define_them() {
    let pod = Pod::new();
    let grants = |text: &str| {
        let config: Value = serde_saphyr::from_str(text).unwrap();
        serde_json::from_value::<Vec<String>>(config["auth"]["grants"].clone()).unwrap()
    };
    let roles = grants(&pod.read("secret/config.yaml"));
    let own = |grant: &str, kept: &[String]| [&[grant.to_owned()], kept].concat();
    for (set, expected) in [
        ("replicas=1", roles.clone()),
        ("config.auth.grants={role:ci-arm * read}", own("role:ci-arm * read", &roles)),
        ("config.auth.grants={role:admin a all}", own("role:admin a all", &roles[1..])),
        ("config.auth.tokens=/own", Vec::new()),
    ] {
        let chart = RenderedChart::from_text(template("", &["team.enabled=true", set]).unwrap());
        assert_eq!(grants(&chart.configuration()), expected, "{set}");
    }
}

#[test]
fn the_hook_refuses_a_wrong_live_setting_of_any_group() {
    let pod = Pod::new();
    for (set, error) in [
        ("config.log.level=debug", None),
        ("config.auth.grants={role:ci * raed}", Some("raed")),
        ("executorGroups.default.config.store.lease=5parsecs", Some("store.lease")),
    ] {
        let chart = RenderedChart::from_text(template("production", &[set]).unwrap());
        let hook = chart.all("Job").find(|job| job["metadata"]["annotations"].is_object()).unwrap();
        for index in 0..2 {
            let annotations = &hook["spec"]["template"]["metadata"]["annotations"];
            let text = annotations[format!("ringforge/config-{index}")].as_str().unwrap();
            pod.write(&format!("{index}.yaml"), text);
        }
        match (pod.run("kubernetes check 0.yaml 1.yaml"), error) {
            (Err(message), Some(error)) => assert_contains(&message, &[error]),
            (outcome, _) => assert!(outcome.is_ok() && error.is_none(), "{set}: {outcome:?}"),
        }
    }
}
