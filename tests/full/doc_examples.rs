//! Runs the commands in the docs as they are written, against nodes on the ports that they name.
//! Only placeholders are replaced.

use ringforge_tests::{
    assert_contains,
    cache_servers::{find_installed_program, installed_program},
    docs::{Page, Shell},
    is_root, repository_path, require_root, skip,
};

/// Starts a node with all ports that the docs use.
const START_NODE: &str = "RINGFORGE__HTTP__LISTEN=127.0.0.1:8981 \
    RINGFORGE__METRICS__LISTEN=127.0.0.1:9980 ringforge serve >node.log 2>&1 &\n\
    wait_for node.log\n";
const STOP_NODES: &str = "kill $(jobs -p); wait\n";

/// Executes an action. `$action` is then its digest, and `$output` the hash of its output.
const RUN_ACTION: &str = "ringforge run --output out -- sh -c 'echo built >out' 2>run.log\n\
    action=$(sed -n 's/^ringforge: action //p' run.log)\n\
    output=$(echo built | sha256sum | cut -c -64)\n";

/// The commands under a heading.
fn commands(page: &str, heading: &str) -> String {
    Page::read(page).code(heading, "sh").concat()
}

fn run_with_node(shell: &Shell, script: &str) -> String {
    shell.run_in_own_network(&format!("{START_NODE}{script}\n{STOP_NODES}"))
}

#[test]
fn getting_started_executes_an_action_and_checks_the_node() {
    require_root!();
    let script = &Page::read("docs/getting-started.md").code("1. Start a node", "sh")[1];
    let output = run_with_node(&Shell::default(), &format!("mkdir ringforge\n{script}"));
    assert_contains(&output, &["hello from ", "0 errors, 0 warnings"]);
}

#[test]
fn curl_stores_reads_and_deletes() {
    require_root!();
    let script = format!(
        "{RUN_ACTION}action=${{action%/*}}\nseq 1000 >file\necho a note >notes.txt\n\
         curl() {{ command curl --fail --silent --show-error \"$@\"; }}\n{}\
         cmp file copy\ncurl http://127.0.0.1:8981/raw/notes\n\
         command curl --silent --head http://127.0.0.1:8981/ac/$action",
        commands("docs/reference/http.md", "curl")
    );
    let output = run_with_node(&Shell::default(), &script);
    let expected = ["\n36\n3HTTP", "content-length: 3893", "outputFiles", "a note", " 404 "];
    assert_contains(&output, &expected);
}

#[test]
fn three_nodes_on_one_machine_form_a_cluster() {
    require_root!();
    let start = commands("docs/reference/cluster.md", "Start a cluster");
    let (definitions, _) = start.split_once("node 1").expect("the line that starts a node");
    let look = commands("docs/reference/cluster.md", "Inspect a cluster");
    let script = format!(
        "{definitions}for n in 1 2 3; do node $n >n$n.log 2>&1 & wait_for n$n.log; done\n\
         look() {{\n{look}}}\n\
         until [[ $(look | grep -c 127.0.0.1:898) == 3 ]]; do sleep 0.1; done\nlook"
    );
    assert_contains(&Shell::default().run_in_own_network(&script), &["n1", "n2", "n3"]);
}

#[test]
fn one_node_grows_into_a_farm() {
    require_root!();
    let script = commands("docs/reference/cluster.md", "From one node to a farm");
    let output = Shell::default().run_in_own_network(&script);
    assert_contains(&output, &["ran on n3", "ran on n4", "n4 is drained"]);
}

#[test]
fn an_action_is_traced_and_its_result_deleted() {
    require_root!();
    let page = "docs/troubleshooting.md";
    let deletions = commands(page, "A cached result is wrong");
    let deletions = deletions.lines().flat_map(|line| [RUN_ACTION, line, "\n"]);
    let script = [
        RUN_ACTION,
        &commands("docs/reference/traces.md", "One action as a timeline")
            .replace("b00bc5b8…/142", "$action"),
        "cat action.json\n",
        &commands(page, "No cache hits and no errors"),
        &deletions.collect::<String>().replace("ACTION", "$action").replace("DIGEST", "$output"),
    ];
    let script = script.concat().replace("HOST:PORT", "127.0.0.1:8980");
    let output = run_with_node(&Shell::default(), &script);
    assert_contains(&output, &["traceEvents", "0 errors", "1 deleted\n1 deleted\n"]);
}

#[test]
fn the_store_of_a_stopped_node_is_read_and_changed() {
    require_root!();
    let shell = Shell::default();
    run_with_node(&shell, RUN_ACTION);
    let script = commands("docs/reference/storage.md", "Commands for a stopped node")
        .replace("HASH[/SIZE]", "$(echo built | sha256sum | cut -c -64)")
        .replace("[FILE]", "FILE");
    let output = shell.run(&format!("{}cat FILE", script.replace("DIR", "data")));
    assert_contains(&output, &["results       1\n", "/6\n", "built\n"]);
}

#[test]
fn profiles_are_downloaded() {
    require_root!();
    let script =
        commands("docs/reference/status.md", "CPU profile").replace("seconds=30", "seconds=1");
    let script = script.replace("curl ", "curl --fail ");
    run_with_node(&Shell::default(), &format!("{script}test -s profile"));
}

#[test]
fn a_command_is_tried_in_the_sandbox() {
    require_root!();
    let output = run_with_node(&Shell::default(), &commands("docs/execution.md", ""));
    assert_contains(&output, &["Free Software Foundation", "\n1\n"]);
}

#[test]
fn an_action_is_executed_by_hand() {
    require_root!();
    let example = Page::read("docs/execution.md").code("Run an action manually", "text").concat();
    let lines = example.lines().filter_map(|line| line.strip_prefix("$ "));
    let script = lines.collect::<Vec<_>>().join("\n").replace("HOST", "127.0.0.1");
    let script = script.replace("HASH/SIZE", "$action");
    let shell = Shell::default();
    shell.write("src/a.c", "int a;\n");
    run_with_node(&shell, &format!("{RUN_ACTION}{script}\nls out/out out/a.o"));
}

#[test]
fn doctor_says_whether_the_old_cache_answers() {
    require_root!();
    let (shell, page) = (Shell::default(), Page::read("docs/operations.md"));
    let config = page
        .code("Move from another cache", "yaml")
        .concat()
        .replace("old-cache.example:9092", "127.0.0.1:8980");
    shell.write("node.yaml", &config);
    let doctor = page.spans.iter().find(|span| span.starts_with("ringforge doctor --config"));
    // The old cache has the default port and directory. Other findings depend on the machine.
    let flags = "--listen 127.0.0.1:8990 --data new";
    let output = run_with_node(&shell, &format!("{} {flags} || true", doctor.expect("a command")));
    let finding = output.lines().find(|line| line.contains("127.0.0.1:8980"));
    assert!(finding.is_some_and(|line| line.starts_with("ok")), "{output}");
}

#[test]
fn grpcurl_calls_a_node_by_reflection() {
    let Some(grpcurl) = find_installed_program("grpcurl", "grpcurl") else {
        return skip("run scripts/install grpcurl");
    };
    if is_root() {
        let script = commands("docs/reference/clients.md", "Others");
        assert_contains(&run_with_node(&Shell::with_programs(&[grpcurl]), &script), &["SHA256"]);
    }
}

#[test]
fn the_commands_for_editors_shells_and_manuals_write_their_files() {
    let (shell, page) = (Shell::default(), Page::read("docs/reference/cli.md"));
    shell.write("node.yaml", "log: {level: debug}\n");
    shell.run("mkdir -p etc/bash_completion.d usr/local/share/man/man1");
    for start in ["config diff FILE", "config schema", "completions bash", "man /"] {
        let span = page.spans.iter().find(|span| span.starts_with(&format!("ringforge {start}")));
        shell.run(&span.expect(start).replace(" /", " ./").replace("FILE", "node.yaml"));
    }
    shell.run("bash -n etc/bash_completion.d/ringforge; ls usr/local/share/man/man1/ringforge.1");
}

#[test]
fn promtool_accepts_the_configuration_for_prometheus() {
    let shell = Shell::with_programs(&[installed_program("prometheus", "promtool")]);
    let chart = repository_path("charts/ringforge").display().to_string();
    let config = Page::read("docs/operations.md").code("Monitor", "yml").concat();
    shell.write("prometheus.yml", &config.replace("/usr/share/ringforge", &chart));
    let output = shell.run("promtool check config prometheus.yml");
    assert!(output.contains("1 rule files found"), "{output}");
}
