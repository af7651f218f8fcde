//! A team whose certificates and tokens are made by hand, with a real Bazel: the lines that the
//! node's pages and commands offer for copying, and the credentials of docs/reference/security.md.
//! The certificate is valid for `localhost`, not for the node's address.

use crate::clients::bazel_9;
use ringforge_tests::{
    Node, binary,
    cache_servers::find_installed_program,
    docs::{Page, Shell},
    free_port, require_root, skip,
};
use std::{cell::Cell, net::SocketAddr, process::Command};

const BUILD: &str = r#"
load("//:rules.bzl", "shell")
shell(name = "main", src = "in.txt", command = "cp $2 $1")
"#;
const SETUP: &str = r#"
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
$new -subj /CN=builds -keyout ca.key -out ca.pem
$new -subj /CN=localhost -CA ca.pem -CAkey ca.key -keyout node.key -out node.pem \
    -addext subjectAltName=DNS:localhost,IP:127.0.0.2 -addext basicConstraints=CA:FALSE
for name in admin ci alice bob; do ringforge token $name >>tokens 2>$name.token; done
cat >config.yaml <<END
metrics.listen: 127.0.0.1:METRICS_PORT
tls: {certificate: $PWD/node.pem, key: $PWD/node.key}
auth:
  tokens: $PWD/tokens
  grants: ["admin * all", "ci * read+write+execute", "* * read+write_cas+execute"]
END
ringforge check --config config.yaml
"#;
const ALICE: &str = "--ca ca.pem --token-file alice.token";

/// The home directory also serves as /etc/ringforge. The workspace is a directory in it.
struct Team {
    shell: Shell,
    port: u16,
    metrics_port: u16,
    builds: Cell<u32>,
}

impl Team {
    /// The blocks under a heading, with the paths and addresses of the test.
    fn code(&self, page: &str, heading: &str, language: &str) -> Vec<String> {
        let adapt = |text: &String| {
            text.replace("/etc/ringforge", self.shell.home().to_str().unwrap())
                .replace("cache.example", "localhost")
                .replace(":8980", &format!(":{}", self.port))
        };
        Page::read(&format!("docs/{page}")).code(heading, language).iter().map(adapt).collect()
    }

    fn start_with_config(&self, settings: &[(&str, &str)]) -> Node {
        let mut serve = Command::new("sh");
        serve.args(["-c", r#"exec "$0" "$@" --config config.yaml"#]).arg(binary());
        serve.current_dir(self.shell.home());
        let address = SocketAddr::from(([127, 0, 0, 1], self.port));
        Node::start_with_command(serve, &self.shell.home().join("store"), address, settings)
    }

    /// Changes the source file, and asserts that a Bazel command executes its action on the node.
    fn assert_builds(&self, command: &str) {
        self.builds.set(self.builds.get() + 1);
        self.shell.write("work/app/in.txt", &"x".repeat(self.builds.get() as usize));
        let output = self.shell.run(&format!("cd work\n{command}"));
        assert!(output.contains("1 remote"), "{command}\n{output}");
    }

    fn assert_builds_with(&self, bazelrc: &str) {
        self.shell.write(".bazelrc", &format!("{bazelrc}\n"));
        self.assert_builds("bazel build //app:main");
    }

    /// What a status page has between two texts, without HTML escapes.
    fn on_page(&self, path: &str, start: &str, end: char) -> String {
        let page = self.shell.run(&format!("curl -sSf '127.0.0.1:{}{path}'", self.metrics_port));
        let (_, rest) = page.split_once(start).unwrap_or_else(|| panic!("no {start} in {page}"));
        rest.split(end).next().unwrap().replace("&quot;", "\"").replace("&#39;", "'")
    }

    fn line_to_copy(&self, path: &str) -> String {
        let token = self.shell.run("cat alice.token");
        let text = self.on_page(path, "<pre class=copy>", '<');
        text.replace("TOKEN", token.trim()).replace("FILE", "alice.token")
    }

    fn url(&self) -> String {
        format!("grpcs://localhost:{}", self.port)
    }
}

#[test]
fn a_team_builds_with_the_lines_of_the_docs_and_of_the_pages() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let shell = Shell::with_programs(&[bazel]);
    bazel_9::write_offline_workspace(|name, text| shell.write(&format!("work/{name}"), text));
    shell.run("cd work; touch MODULE.bazel BUILD; ln -s ../{ca.pem,client.pem,client.key} .");
    shell.write("work/app/BUILD", BUILD);
    let team = Team { shell, port: free_port(), metrics_port: free_port(), builds: Cell::new(0) };

    let checked = team.shell.run(&SETUP.replace("METRICS_PORT", &team.metrics_port.to_string()));
    assert!(checked.contains("4 tokens") && checked.contains("3 grants"), "{checked}");
    let node = team.start_with_config(&[]);
    let doctor =
        team.on_page("/", "To find out why, run <code>", '<').replace("FILE", "alice.token");
    team.shell.run(&doctor);
    test_a_person(&team);
    test_troubleshooting(&team);
    test_pages_and_administrator(&team);
    assert!(node.stop().success());
    test_other_credentials(&team);
}

fn test_a_person(team: &Team) {
    let report = team.shell.run(&format!("ringforge doctor --node {} {ALICE}", team.url()));
    for finding in
        ["a blob was stored", "this caller may not store action results", "0 errors, 0 warnings"]
    {
        assert!(report.contains(finding), "{report}");
    }
    let json = team.shell.run(&format!("ringforge doctor --json --node {} {ALICE}", team.url()));
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let flags = json["findings"].as_array().unwrap().last().unwrap()["found"].as_str().unwrap();
    assert!(flags.contains("--bes_header="), "{flags}");
    team.assert_builds(&format!("bazel build {flags} //app:main"));
    team.assert_builds_with(&team.line_to_copy("/"));
}

/// Runs `ringforge explain`, which exits with 1 if it finds a difference.
fn assert_explains(team: &Team, command: &str) {
    let output = team.shell.run(&format!("(\n{command}\n) || test $? = 1"));
    assert!(output.contains("app/in.txt"), "{command}\n{output}");
}

fn test_troubleshooting(team: &Team) {
    let blocks = team.code("builds.md", "Why was this not cached?", "sh");
    let (build, explain) = blocks[1].split_once('\n').unwrap();
    team.assert_builds(build);
    team.assert_builds(&build.replace("old.json", "new.json"));
    assert_explains(team, &format!("cd work; {explain}"));

    let commands = blocks[0].replace("HOST:PORT", &format!("{} {ALICE}", team.url()));
    let [list, show, explain] = commands.lines().collect::<Vec<_>>()[..] else {
        panic!("{commands}")
    };
    let builds = team.shell.run(list);
    // Builds without events have the last table.
    let id =
        builds.rsplit("\n\n").next().unwrap().lines().nth(1).unwrap().split(' ').next().unwrap();
    let report = team.shell.run(&show.replace("ID", id));
    assert_explains(team, explain);
    assert_explains(team, report.split_once("Why was it not cached? ").unwrap().1);
}

fn test_pages_and_administrator(team: &Team) {
    let build = format!("/build/{}", team.on_page("/builds", "href=\"/build/", '"'));
    assert_explains(team, &team.line_to_copy(&build));
    let action = team.on_page("/", "href=\"/action/", '"');
    let output = team.shell.run(&team.line_to_copy(&format!("/action/{action}")));
    assert!(output.contains("exit status 0"), "{output}");

    let flags = format!("--node {} --ca ca.pem --token-file admin.token", team.url());
    let commands = ["cluster", "trace ACTION --output action.json", "delete ACTION"];
    let commands = commands.map(|command| format!("ringforge {command} {flags}\n")).concat();
    let commands = commands.replace("ACTION", &action);
    let as_ci = format!("(\n{}) || true", commands.replace("admin.token", "ci.token"));
    assert_eq!(team.shell.run(&as_ci).matches("does not have admin").count(), 3);
    let output = team.shell.run(&format!("{commands}cat action.json"));
    assert!(output.contains("1 deleted") && output.contains("traceEvents"), "{output}");
}

fn test_other_credentials(team: &Team) {
    let home = team.shell.home().to_str().unwrap();
    let [token, helper, password] = &team.code("reference/security.md", "Callers", "sh")[..] else {
        panic!("three scripts")
    };
    team.shell.write("work/tools/cache-token", helper);
    team.shell.run(&format!(
        "mkdir -p .config\n(\n{token}) 2>.config/cache-token\nchmod +x work/tools/cache-token\n\
         echo secret | {}\
         openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=alice \
         -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -keyout me.key -out me.pem\n\
         cp me.key client.key; cp me.pem client.pem",
        password.replacen("htpasswd ", "htpasswd -i ", 1)
    ));
    let (htpasswd, ca) = (format!("{home}/htpasswd"), format!("{home}/ca.pem"));
    team.shell.write("tls.yaml", &team.code("reference/security.md", "TLS", "text").concat());
    team.shell
        .run("mkdir tls; cp node.pem tls/tls.crt; cp node.key tls/tls.key; cp ca.pem tls/ca.crt");
    team.shell.run("ringforge check --config tls.yaml");
    let client_ca = ("TLS__CLIENT_CA", &*ca);
    let node = team.start_with_config(&[
        ("AUTH__HTPASSWD", &htpasswd),
        client_ca,
        ("TLS__CLIENT_AUTH", "request"),
    ]);
    let tls = team.code("reference/security.md", "TLS", "bazelrc").concat();
    let tls = tls.replace("/etc/ssl/our-ca.pem", &ca).replace("/home/me", home);
    team.assert_builds_with(&tls);
    let (without_certificate, _) = tls.split_once("build --tls_client_certificate").unwrap();
    let logins = team.code("reference/security.md", "Callers", "bazelrc").concat();
    let logins = logins.replace("rf_…", team.shell.run("cat .config/cache-token").trim());
    let logins = logins.replace("YWxpY2U6…", "YWxpY2U6c2VjcmV0");
    let (helpers, headers): (Vec<_>, Vec<_>) =
        logins.lines().partition(|line| line.contains("helper"));
    for login in headers {
        team.assert_builds_with(&format!("{without_certificate}{login}"));
    }
    assert!(node.stop().success());

    let settings = [client_ca, ("TLS__CLIENT_AUTH", "verify"), ("SERVER__INSTANCES", "main")];
    let node = team.start_with_config(&settings);
    team.assert_builds_with(&team.line_to_copy("/"));
    assert!(node.stop().success());

    // Last, because a Bazel server goes on sending what a credential helper has returned.
    let node = team.start_with_config(&[]);
    team.assert_builds_with(&format!("{without_certificate}{}", helpers.concat()));
    assert!(node.stop().success());
}
