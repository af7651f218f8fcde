//! `ringforge init`, `invite`, `login` and the commands around them, without a build tool.

use ringforge_tests::{
    Node, binary,
    docs::{Page, Shell},
    free_port, require_root, until,
};
use std::{fs, net::SocketAddr, process::Command};

/// The home directory is that of the operator and of the user.
pub(super) struct Team {
    pub node: Node,
    pub shell: Shell,
}

impl Team {
    pub(super) fn start(settings: &[(&str, &str)]) -> Self {
        Self::start_at("localhost", settings)
    }

    fn start_at(host: &str, settings: &[(&str, &str)]) -> Self {
        let shell = Shell::default();
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        shell.run(&format!("ringforge init --host {host} --listen {address} >admin"));
        let mut serve = Command::new(binary());
        serve.current_dir(shell.home());
        let settings = [&[("EXECUTION__ENABLED", "false")], settings].concat();
        let node = Node::start_with_command(serve, &shell.home().join("data"), address, &settings);
        Self { node, shell }
    }

    /// The output of a command that must fail.
    fn error_of(&self, command: &str) -> String {
        self.shell.run(&format!("! {{ {command}; }}"))
    }

    fn assert_errors(&self, rows: &[(&str, &str)]) {
        for (command, expected) in rows {
            let error = self.error_of(command);
            assert!(error.contains(expected) && !error.contains("rf_"), "{command}: {error}");
        }
    }
}

#[test]
fn init_writes_private_files_and_changes_nothing_if_it_fails() {
    let shell = Shell::default();
    shell.run("umask 0; ringforge init --host a.example");
    let modes = shell.run("stat -c %a ringforge-config{,/*}");
    assert_eq!(modes, format!("700\n{}", "600\n".repeat(6)));
    shell.run("mkdir used; touch used/tokens");
    let files = || shell.run("find . -type f -exec sha256sum {} + | sort; find . | sort");
    let before = files();
    let own = "--directory own --certificate ringforge-config/node.pem --key ringforge-config";
    for (arguments, expected) in [
        ("--host a.example", "config.yaml exists"),
        ("--host a.example --directory used", "tokens exists"),
        ("--host https://a --directory new", "without scheme or port"),
        ("--host a.example --directory new >/dev/full", "No space left"),
        (&format!("--host b.example {own}/node.key"), "is not valid for b.example"),
        (&format!("--host a.example {own}/ca.key"), "is not the private key"),
    ] {
        let error = shell.run(&format!("! ringforge init {arguments}"));
        assert!(error.contains(expected), "{arguments}: {error}");
        assert_eq!(files(), before, "{arguments}");
    }
    let invitation = shell.run(&format!("ringforge init --host a.example {own}/node.key"));
    assert!(invitation.starts_with("ringforge://a.example:8980/sha256-"), "{invitation}");
}

#[test]
fn renew_certifies_any_key_that_a_node_can_use() {
    let shell = Shell::default();
    shell.run("ringforge init --host a.example");
    for kind in ["RSA", "ED25519", "EC -pkeyopt ec_paramgen_curve:P-384"] {
        shell.run(&format!("openssl genpkey -algorithm {kind} -out ringforge-config/node.key"));
        shell.run("ringforge renew");
        let certified = shell.run("openssl x509 -in ringforge-config/node.pem -noout -pubkey");
        assert_eq!(certified, shell.run("openssl pkey -in ringforge-config/node.key -pubout"));
    }
}

#[test]
fn a_configuration_of_another_user_in_a_shared_directory_is_not_used() {
    require_root!();
    let shell = Shell::default();
    for (setup, is_used) in [
        ("ringforge init --host localhost", true),
        ("chown 65534 ringforge-config", false),
        ("chown 65534 .", true),
    ] {
        shell.run(setup);
        assert_eq!(shell.run("ringforge config print").contains("node.pem"), is_used, "{setup}");
    }
}

#[test]
fn members_are_invited_listed_and_revoked_on_a_running_node() {
    let team = Team::start(&[]);
    team.shell.run(
        "printf '# kept' >>ringforge-config/tokens; chmod 640 ringforge-config/tokens\n\
         for n in $(seq 8); do ringforge invite ci$n --role ci >ci$n & done; wait\n\
         printf 'build --jobs=1' >.bazelrc\n\
         ringforge invite alice >alice; ringforge login <alice; ringforge login $(cat alice)",
    );
    let bazelrc = team.shell.run("cat .bazelrc .config/ringforge/bazelrc");
    assert!(bazelrc.starts_with("build --jobs=1\ntry-import "), "{bazelrc}");
    assert_eq!(bazelrc.matches("try-import").count(), 1);
    assert!(bazelrc.contains("--remote_cache=grpcs://") && bazelrc.contains("--noremote_upload"));
    assert!(team.shell.run("ringforge status").contains("token:alice"));
    assert!(team.shell.run("ringforge doctor --node").contains("a blob was stored"));
    team.assert_errors(&[
        ("ringforge invite alice", "already has a token"),
        ("ringforge invite bob --role owner", "admin, ci, developer, reader"),
        ("ringforge invite 'a b'", "must not contain spaces"),
        ("RINGFORGE__AUTH__GRANTS=[] ringforge invite bob", "every token may do everything"),
        ("ringforge revoke bob", "bob has no token"),
        ("ringforge cluster", "token:alice does not have admin"),
        ("ringforge explain", "none of the recent builds is yours"),
    ]);

    let output = team.shell.run(&Page::read("docs/team.md").code("Maintenance", "sh").concat());
    assert!(output.contains("alice  developer  read+write_cas+execute\n"), "{output}");
    assert_eq!(output.matches(" ci ").count(), 8, "{output}");
    until("alice is refused", || {
        team.shell.run("ringforge status || true").contains("token is unknown")
    });
    until("the new certificate is loaded", || {
        team.node.log().contains("reloaded the certificates")
    });
    assert!(team.shell.run("ringforge login <ci1").contains("as token:ci1"));
    let file = team.shell.run("stat -c %a ringforge-config/tokens; cat ringforge-config/tokens");
    assert!(file.starts_with("640\n") && file.contains("\n# kept\n"), "{file}");
    assert_eq!(team.shell.run("ringforge logout >/dev/null; ls .config/ringforge"), "");
}

#[test]
fn a_cluster_of_caches_is_taken_for_a_cache_right_after_its_start() {
    let gossip = format!("127.0.0.1:{}", free_port());
    let team = Team::start_at(
        "127.0.0.1",
        &[
            ("CLUSTER__LISTEN", &gossip),
            ("CLUSTER__SECRET", "the secret of these nodes"),
            ("CLUSTER__CA", "ringforge-config/ca.pem"),
        ],
    );
    team.shell.run(
        "ringforge login <admin &\n\
         RINGFORGE_TOKEN=$(sed 's,.*/,,' admin) ringforge status --json \
         --node grpcs://$(cut -d/ -f3 admin) --ca ringforge-config/ca.pem >status\n\
         wait $!",
    );
    let saved = team.shell.run("cat .config/ringforge/bazelrc status");
    assert!(saved.contains("--remote_cache=") && !saved.contains("executor=grpc"), "{saved}");
    assert!(saved.contains(r#""executes": false"#), "{saved}");
}

#[test]
fn a_login_that_fails_names_the_cause_and_keeps_the_previous_one() {
    let team = Team::start(&[("SERVER__INSTANCES", "main")]);
    let listen = team.node.address();
    team.shell.run(&format!(
        "RINGFORGE__SERVER__INSTANCES=main ringforge invite alice | ringforge login\n\
         ringforge init --host localhost --listen {listen} --directory other >other.txt"
    ));
    team.assert_errors(&[
        ("ringforge login <other.txt", "the token was not sent"),
        ("sed s/localhost/127.0.0.1/ admin | ringforge login", "use a host name from"),
        ("sed -E 's/:[0-9]+/:1/' admin | ringforge login", "start the node"),
        ("sed -E 's/sha256-[0-9a-f]+/tls/' admin | ringforge login", "--ca FILE"),
        ("sed -E 's/rf_.{8}/rf_00000000/' admin | ringforge login", "was revoked"),
        ("head -c 120 admin | ringforge login", "copy all of it"),
        ("ringforge login localhost:8980", "not an invitation"),
    ]);
    let status = team.shell.run("ringforge status --json");
    assert!(status.contains("token:alice") && status.contains(r#""instance": "main""#), "{status}");
    fs::write(team.shell.home().join(".config/ringforge/login.json"), "{").unwrap();
    team.assert_errors(&[("ringforge status", "it is damaged")]);
    team.shell.run("ringforge logout");
}

#[test]
fn a_token_goes_only_to_its_node_and_each_failure_names_its_remedy() {
    let team = Team::start(&[]);
    let port = team.node.port();
    let digest = format!("{}/1", "0".repeat(64));
    let commands = [
        "status",
        "build",
        "explain",
        "flaky",
        "unused-inputs",
        "cluster",
        "drain",
        "decommission n1",
        "bench",
        "run true",
        &format!("explain {digest} {digest}"),
        &format!("trace {digest}"),
        &format!("delete {digest}"),
    ];
    for command in commands {
        let (name, rest) = command.split_once(' ').unwrap_or((command, ""));
        let separator = if name == "run" { "--" } else { "" };
        let line = |flags: &str| format!("ringforge {name} --node {flags} {separator} {rest}");
        team.assert_errors(&[
            (&line("127.0.0.1:1"), "start the node"),
            (&line(&format!("localhost:{port}")), "use grpcs://"),
            (&line(&format!("grpcs://localhost:{port}")), "--ca FILE"),
            (
                &line(&format!("grpcs://localhost:{port} --ca ringforge-config/ca.pem")),
                "--token-file",
            ),
        ]);
    }

    let variables = format!(
        "export RINGFORGE_NODE=grpcs://localhost:{port} RINGFORGE_CA=ringforge-config/ca.pem \
         RINGFORGE_TOKEN=$(sed 's,.*/,,' admin)"
    );
    let without_scheme = variables.replace("grpcs://", "");
    team.assert_errors(&[(&format!("{without_scheme}; ringforge status"), "be sent without TLS")]);
    // Bazel makes its own connection.
    let get = format!(r#"echo '{{"uri": "https://localhost:{port}/"}}' | ringforge get"#);
    assert!(team.shell.run(&format!("{without_scheme}; {get}")).contains("Bearer rf_"));
    team.shell.run("ringforge renew --host 127.0.0.1");
    until("the new certificate is loaded", || {
        team.node.log().contains("reloaded the certificates")
    });
    for setup in [&*variables, "ringforge login <admin"] {
        assert!(team.shell.run(&format!("{setup}; ringforge status")).contains("token:admin"));
        let other = format!(
            "{setup}; ringforge status --node grpcs://127.0.0.1:{port} --ca ringforge-config/ca.pem"
        );
        team.assert_errors(&[(&other, "requires credentials")]);
        let get = |uri: &str| {
            team.shell.run(&format!(r#"{setup}; echo '{{"uri": "{uri}"}}' | ringforge get"#))
        };
        assert!(get(&format!("https://localhost:{port}/a.Service")).contains("Bearer rf_"));
        assert!(get("https://localhost/file.zip").contains(r#""headers":{}"#));
    }
}

#[test]
fn a_mac_gets_no_platform_that_no_executor_has() {
    ringforge_tests::require_root!();
    let team = Team::start(&[
        ("EXECUTION__ENABLED", "true"),
        ("EXECUTION__PLATFORM", "pool=large"),
        ("EXECUTION__POOL_ONLY", "true"),
    ]);
    let output = team.shell.run("touch MODULE.bazel; ringforge login --system macos <admin");
    assert!(output.contains("No executor took a test action"), "{output}");
    team.shell.run("test -e .ringforge/BUILD.bazel -a ! -s .ringforge/BUILD.bazel");
}

#[test]
fn each_workspace_uses_its_own_login() {
    let [first, second] = [(); 2].map(|()| Team::start(&[]));
    let laptop = &first.shell;
    laptop.write("two", &second.shell.run("ringforge invite two 2>/dev/null"));
    laptop.run(
        "ringforge invite one >one; ringforge invite ci --role ci >ci\n\
         for name in a b c; do mkdir -p $name/sub; echo 9.0.0 >$name/.bazelversion; \
         touch $name/MODULE.bazel; done",
    );
    let address = format!("localhost:{}", first.node.port());
    for (command, printed, callers) in [
        ("cd a/sub; ringforge login <~/admin", "another checkout", "admin - -"),
        ("cd a; ringforge login <~/one", "as token:one", "one - -"),
        ("cd c; ! true | ringforge login", "pass an invitation", "one - -"),
        ("cd c; ! ringforge login '' </dev/null", "pass an invitation", "one - -"),
        ("ringforge login --bazelrc b/.bazelrc <two", "through", "one two -"),
        ("! ringforge login <one", "would take over", "one two -"),
        ("cd b; ringforge login </dev/null", "another checkout", "one two -"),
        ("cd c; ! ringforge login </dev/null", "one of your nodes", "one two -"),
        ("cd c; ringforge login <~/ci", "for this CI job", "one two ci"),
        ("cd c; ringforge logout; rm -r .ringforge", "Logged out", "one two -"),
        ("cd c; ringforge login --all-projects <~/ci", "for every project", "ci two ci"),
        ("cd b; ringforge status", "Every other project", "ci two ci"),
        ("! ringforge login --bazelrc c/.bazelrc <two", "would override", "ci two ci"),
        ("cd a; ringforge login --this-project <~/one", "another checkout", "one two -"),
        ("cd a; ringforge login <~/ci", "for this CI job", "ci two -"),
        ("cd a; ringforge login <~/one", "another checkout", "one two -"),
        (
            &format!("cd c; echo 6.5.0 >.bazelversion; ringforge login {address}"),
            "Bazel 6",
            "one two one",
        ),
        ("cd b; ringforge logout; ringforge logout", "not logged in", "one - one"),
        ("ringforge login --bazelrc b/.bazelrc <two", "through", "one two one"),
    ] {
        let output = laptop.run(command);
        assert!(output.contains(printed), "{command}: {output}");
        let caller = |name| {
            let status = laptop.run(&format!("cd {name}; ringforge status || true"));
            let caller = status.lines().find_map(|line| line.split_once("token:"));
            caller.map_or("-", |(_, name)| name).to_owned()
        };
        assert_eq!(["a", "b", "c"].map(caller).join(" "), callers, "{command}");
    }
    assert!(!laptop.run("cd a; git init -q; git status --porcelain").contains("ringforge"));
    assert!(laptop.run("tail -n 1 .bazelrc").contains("%workspace%"));
    let doctor = "cp $(which ringforge) copy; cd a; ../copy login </dev/null; rm ../copy; \
        ringforge doctor --node";
    assert!(laptop.run(doctor).contains("can't run its helper"));
    first.assert_errors(&[
        ("RINGFORGE_NODE=$(cat one) ringforge status", "is an invitation"),
        ("RINGFORGE_TOKEN=$(cat one) ringforge status", "is an invitation"),
        ("ringforge status $(cat one)", "take an invitation"),
        ("ringforge revoke $(cat one)", "has no token"),
        ("cd c; ln -sf ~/one .ringforge/bazelrc; ringforge login <~/one", "has a symlink"),
    ]);
    let curl = format!("curl -sSf --no-alpn --cacert ringforge-config/ca.pem https://{address}");
    assert!(laptop.run(&format!("{curl}/setup/ca.pem")).contains("BEGIN CERTIFICATE"));
}
