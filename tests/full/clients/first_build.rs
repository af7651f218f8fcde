//! From an empty directory to a build over TLS on another host and its page in a browser, with the
//! commands of the README and the guides. No file is edited.

use crate::clients::bazel_9;
use ringforge_tests::{
    assert_contains,
    browser::Browser,
    cache_servers::find_installed_program,
    docs::{Page, Shell},
    network::Network,
    require_root, skip, until,
};

const BUILD: &str = r#"
load("//:rules.bzl", "shell")
shell(name = "main", src = "in.txt", command = "cp $2 $1")
"#;

fn without_comments(block: &str) -> Vec<&str> {
    block.lines().map(|line| line.split('#').next().unwrap().trim()).collect()
}

fn word_after<'a>(text: &'a str, start: &str) -> &'a str {
    let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("no {start} in {text}"));
    rest.split_whitespace().next().unwrap()
}

fn write_workspace(laptop: &Shell) {
    bazel_9::write_offline_workspace(|name, text| laptop.write(&format!("work/{name}"), text));
    for (name, text) in
        [("MODULE.bazel", ""), ("BUILD", ""), ("app/BUILD", BUILD), ("app/in.txt", "1")]
    {
        laptop.write(&format!("work/{name}"), text);
    }
}

/// Returns the lines of the page `/setup`.
fn log_in_with_browser(link: &str, invitation: &str) -> String {
    let mut browser = Browser::start();
    browser.accept_any_certificate();
    browser.open(link);
    browser.evaluate(&format!("document.querySelector('[type=password]').value = '{invitation}'"));
    browser.click("form.login button");
    assert_eq!(browser.evaluate("location.href"), link);
    assert_eq!(
        browser.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol"),
        "h2"
    );
    let text = browser.evaluate("document.body.innerText").to_string();
    assert!(text.contains("//app:main") && text.contains("token:alice"), "{text}");
    browser.click("a[href='/setup']");
    assert_eq!(browser.errors, [""; 0]);
    browser.evaluate("document.querySelector('pre').textContent").as_str().unwrap().to_owned()
}

#[test]
fn a_first_build_prints_its_link_and_a_ci_job_logs_in_and_out() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let shell = Shell::with_programs(&[bazel]);
    write_workspace(&shell);
    let build = &Page::read("docs/getting-started.md").code("2. Build", "sh")[1];
    assert!(build.starts_with(&Page::read("README.md").code("", "sh")[1]));
    let questions = Page::read("docs/builds.md").code("", "sh").concat();
    let job = Page::read("docs/team.md").code("CI", "yml").concat();
    let steps: Vec<_> = job.lines().filter_map(|it| it.trim().strip_prefix("- run: ")).collect();
    let script = format!(
        "ringforge serve >open.log 2>&1 & wait_for open.log\n\
         cd work\n{build}{questions}\
         kill $!; wait; echo 2 >app/in.txt; cd\n\
         ringforge init --host 127.0.0.1; INVITATION=$(ringforge invite ci --role ci)\n\
         ringforge serve >team.log 2>&1 & wait_for team.log\n\
         cd work\n{}\nif grep -rs rf_ ~/.config; then exit 1; fi",
        steps.join("\n")
    );
    // The workspace also has the stand-ins for Bazel's modules.
    let output = shell.run_in_own_network(&script.replace("//...", "//app/..."));
    let links = ["to: http://127.0.0.1:8980/build/", "to: https://127.0.0.1:8980/build/"];
    assert_contains(&output, &links);
    assert_contains(&output, &["1 remote.", "1 remote cache hit", "as token:ci"]);
}

#[test]
fn four_commands_lead_to_a_build_over_tls_and_its_page() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let manual = Page::read("docs/team.md").code("Set up", "sh").concat();
    let [init, serve, invite, login, build] = without_comments(&manual)[..] else {
        panic!("{manual}")
    };
    assert_eq!(
        without_comments(&Page::read("README.md").code("", "sh")[2]),
        [init, serve, invite, login]
    );

    let network = Network::new(1);
    let (server, laptop) = (Shell::default(), Shell::laptop(&[bazel]));
    let on_server = |script: &str| network.host(1).enter(|| server.run(script));
    let on_laptop =
        |script: &str| network.client().enter(|| laptop.run(&format!("cd work\n{script}")));
    write_workspace(&laptop);

    let host = network.host(1).v4().to_string();
    on_server(&init.replace("cache.example", &host));
    network.host(1).enter(|| server.start_node(serve));
    let log = || on_server("cat log");
    until("the node names its pages", || log().contains(&format!("https://{host}:8980/")));
    let invitation = on_server(invite).lines().next().unwrap().to_owned();
    assert!(on_laptop(&login.replace("INVITATION", &invitation)).contains("as token:alice"));
    let output = on_laptop(build);
    assert!(output.contains("1 remote") && !output.contains("WARNING"), "{output}");
    let link = word_after(&output, "Streaming build results to: ");
    let token = invitation.rsplit('/').next().unwrap();
    assert!(
        !on_laptop("cat ~/.bazelrc ~/.config/ringforge/nodes/*/bazelrc .ringforge/*")
            .contains(token)
    );

    // Its test action is no build of Alice's.
    on_laptop("ringforge doctor --node");
    let id = link.rsplit('/').next().unwrap();
    for command in ["status", "build latest", &format!("build {link}"), "explain || test $? = 1"] {
        assert!(on_laptop(&format!("ringforge {command}")).contains(id), "{command}");
    }

    let lines = network.client().enter(|| log_in_with_browser(link, &invitation));

    // A role without uploads or execution gets the result, and its build has a page too.
    let reader = on_server("ringforge invite bob --role reader").lines().next().unwrap().to_owned();
    let output = on_laptop(&format!("ringforge login {reader}; bazel clean; {build}"));
    assert!(
        output.contains("1 remote cache hit") && output.contains("Streaming build"),
        "{output}"
    );

    // Without the binary.
    laptop.write("work/app/in.txt", "2");
    laptop.write(".bazelrc", &lines.replace("TOKEN", token));
    let output = on_laptop(&format!(
        "curl -sSfk -H 'Authorization: Bearer {token}' -O https://{host}:8980/setup/ca.pem\n\
         ringforge logout; bazel shutdown; {build}"
    ));
    assert!(output.contains("1 remote") && output.contains("Streaming build"), "{output}");

    on_server("ringforge revoke alice");
    until("the node reloads its tokens", || log().matches("reloaded tokens").count() == 3);
    let output = on_laptop(&format!("echo 3 >app/in.txt; ! {build}"));
    assert!(output.contains("the bearer token is unknown"), "{output}");
}

#[test]
fn three_empty_machines_become_a_cluster_that_shares_revocations() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let manual = Page::read("docs/cluster.md").code("Add machines", "sh").concat();
    let [invite, join, serve] = without_comments(&manual)[..] else { panic!("{manual}") };
    let network = Network::new(3);
    let (machines, laptop) = (<[Shell; 3]>::default(), Shell::laptop(&[bazel]));
    let on =
        |n: u8, script: &str| network.host(n).enter(|| machines[usize::from(n) - 1].run(script));
    let first_line = |n, script: &str| on(n, script).lines().next().unwrap().to_owned();
    let on_laptop =
        |script: &str| network.client().enter(|| laptop.run(&format!("cd work\n{script}")));
    let start = |n: u8| {
        let command = format!("RINGFORGE__SANDBOX__UID_FIRST=9{n}0000 {serve}");
        network.host(n).enter(|| machines[usize::from(n) - 1].start_node(&command));
    };
    let stop = |n: u8, signal: &str| {
        on(n, &format!("kill -{signal} $(cat pid)"));
        until("the node has ended", || on(n, "readlink /proc/$(cat pid)/exe || true").is_empty());
    };
    let host = |n| network.host(n).v4().to_string();
    write_workspace(&laptop);

    let admin = first_line(1, &format!("ringforge init --host {}", host(1)));
    let alice = first_line(1, "ringforge invite alice");
    start(1);
    let build = "bazel clean; bazel build //app:main";
    assert!(on_laptop(&format!("ringforge login {alice}; {build}")).contains("1 remote."));
    let join = join.replace("INVITATION", &first_line(1, invite));
    stop(1, "TERM");
    start(1);
    for n in [2, 3] {
        on(n, &join);
        start(n);
    }
    on(1, &format!("ringforge login {admin}"));
    until("all is replicated", || {
        let report = on(1, "ringforge doctor --node || true");
        report.contains("3 nodes")
            && report.contains("0 errors")
            && report.contains("no entry has only one")
    });

    // The login for every project leads to the dead node, and that of the workspace to a live one.
    let bob = first_line(2, "ringforge invite bob");
    on_laptop(&format!("ringforge login {bob}; ringforge login --all-projects {alice}"));
    stop(1, "KILL");
    let output = on_laptop(build);
    assert!(output.contains("1 remote cache hit"), "{output}");
    assert!(on_laptop(&format!("echo 2 >app/in.txt; {build}")).contains("1 remote."));
    let output = on_laptop(&format!("rm -r .ringforge; {build} --config=ringforge-offline"));
    assert!(!output.contains("1 remote") && !output.contains("Streaming"), "{output}");

    let output = on(3, "! ringforge revoke alice");
    assert!(output.contains("revoked alice") && output.contains("were not reached"), "{output}");
    start(1);
    until("the returning node refuses the token", || {
        on_laptop("! ringforge status").contains("token is unknown")
    });
    on_laptop(&format!("ringforge login {}", bob.replace(&host(2), &host(1))));
}

#[test]
fn a_mac_uses_the_cache_and_builds_for_linux_on_request() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    let network = Network::new(1);
    let (server, laptop) = (Shell::default(), Shell::laptop(&[bazel]));
    let on_server = |script: &str| network.host(1).enter(|| server.run(script));
    let on_laptop =
        |script: &str| network.client().enter(|| laptop.run(&format!("cd work\n{script}")));
    write_workspace(&laptop);
    for (setting, value) in [("os", "linux"), ("cpu", std::env::consts::ARCH)] {
        let build = format!(
            "package(default_visibility = ['//visibility:public'])\n\
             constraint_setting(name = '{setting}')\n\
             constraint_value(name = '{value}', constraint_setting = '{setting}')"
        );
        laptop.write(&format!("work/modules/platforms/{setting}/BUILD"), &build);
    }
    let invitation = on_server(&format!("ringforge init --host {}", network.host(1).v4()));
    network.host(1).enter(|| server.start_node("ringforge serve"));

    let invitation = invitation.lines().next().unwrap();
    let node = network.host(1).v4();
    on_laptop(&format!("echo build --remote_executor=grpcs://{node}:8980 >>.bazelrc"));
    let output = on_laptop(&format!("ringforge login --system macos {invitation}"));
    assert_contains(&output, &["use only its cache", "--config=ringforge-linux"]);
    assert_contains(&on_laptop("! ringforge build latest"), &["none of the recent builds"]);
    let build = "bazel clean; bazel build //app:main //.ringforge/...";
    assert!(!on_laptop(build).contains("1 remote"));
    assert_contains(&on_laptop(build), &["1 remote cache hit"]);
    assert_contains(&on_laptop(&format!("{build} --config=ringforge-linux")), &["1 remote."]);
    assert!(!on_laptop(&format!("{build} --config=ringforge-offline")).contains("1 remote"));
    on_laptop("bazel query --config=ringforge-linux --config=ringforge-offline //app:main");
    assert_contains(&on_laptop("ringforge status"), &["not in builds for this system"]);
}
