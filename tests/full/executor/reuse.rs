//! Reuse by observed inputs, and the features that it meets.

use crate::{cluster::shared_cache::count_own, executor::persistent_workers::worker_job};
use proto::{
    any::of_any,
    node::ActionUsage,
    reapi::{ActionResult, ExecuteResponse, RequestMetadata},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    assert_contains, binary,
    build_tools::run_to_exit,
    client::{
        Client, ExecutionStream, add_request_metadata, build_metadata, digest, get_request,
        result_with_files,
    },
    cluster::{Cluster, wait_for_workers},
    connected_node::own_node,
    eventually, http, random_bytes, require_root, rootless, status_and_output, until,
};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};
use tonic::Request;

pub(super) const REUSE: (&str, &str) = ("EXECUTION__REUSE_RESULTS", "true");
const METRICS: (&str, &str) = ("METRICS__LISTEN", "127.0.0.1:0");
/// Other tests may write to other parts of /usr, such as Python's caches.
const TOOLCHAIN: &str = "/bin,/lib,/lib64,/usr/bin,/usr/lib64,/usr/lib/x86_64-linux-gnu,\
    /usr/lib/aarch64-linux-gnu,/usr/lib/ld-linux-aarch64.so.1";
pub(super) const SMALL_TOOLCHAIN: (&str, &str) = ("SANDBOX__TOOLCHAIN", TOOLCHAIN);
const SETTINGS: [(&str, &str); 3] = [REUSE, METRICS, SMALL_TOOLCHAIN];

pub(super) async fn run_for(client: &Client, job: &Job, from: &RequestMetadata) -> ExecuteResponse {
    let blobs: Vec<_> = job.blobs().into_iter().map(|blob| (digest(&blob), blob)).collect();
    let missing = client.find_missing(blobs.iter().map(|it| it.0.clone()).collect()).await.unwrap();
    for (_, blob) in blobs.into_iter().filter(|(digest, _)| missing.contains(digest)) {
        client.put([blob]).await;
    }
    let mut request = Request::new(job.request());
    add_request_metadata(&mut request, from);
    let stream = client.execution.clone().execute(request).await.unwrap().into_inner();
    ExecutionStream::new(stream).await.unwrap().finish().await.unwrap()
}

/// The action whose run produced a reused result.
pub(super) fn reused_from(result: &ActionResult) -> Option<String> {
    let metadata = &result.execution_metadata.as_ref()?.auxiliary_metadata;
    Some(metadata.iter().find_map(of_any::<ActionUsage>)?.reused?.action)
}

/// It runs long enough to be worth observing.
fn reader() -> Job {
    Job::shell("sleep 0.02; cat pkg/used >out").outputs(&["out"])
}

/// The job with one version of an input that it does not read.
fn version(job: &Job, number: usize) -> Job {
    let package = InputTree::new().file("<other>", number.to_string()).file("used", "used");
    job.clone().inputs(InputTree::new().directory("pkg", package))
}

fn name(job: &Job) -> String {
    format!("{}/{}", job.digest().hash, job.digest().size_bytes)
}

/// Runs a version in the build `bNUMBER`.
async fn is_reused(client: &Client, job: &Job, number: usize) -> bool {
    let from = build_metadata(&format!("b{number}"), "//:t", "Make");
    let response = run_for(client, &version(job, number), &from).await;
    assert_eq!(response.status.clone().unwrap_or_default().code, 0, "{response:?}");
    assert_eq!(reused_from(&response.result.unwrap()).is_some(), response.cached_result);
    response.cached_result
}

async fn is_cached(client: &Client, job: &Job) -> bool {
    client.action_cache.clone().get_action_result(get_request(job.digest())).await.is_ok()
}

async fn page(node: &Node, path: &str) -> String {
    let response = http::request(&node.address(), &format!("GET {path}"), &[], b"").await;
    String::from_utf8(response.unwrap().success().unwrap().body).unwrap()
}

#[tokio::test]
async fn a_reused_result_is_cached_shown_and_counted_also_after_a_restart() {
    require_root!();
    let settings = [&SETTINGS[..], &[("BUILDS__INPUT_SAMPLE_PERCENT", "100")]].concat();
    let node = Node::temporary(&settings);
    let job = reader();
    assert!(!is_reused(&node.client().await, &job, 0).await);
    let node = node.restart(&settings);
    let client = node.client().await;
    assert!(is_reused(&client, &job, 1).await);
    assert!(is_cached(&client, &version(&job, 1)).await);
    let action = page(&node, &format!("/action/{}", name(&version(&job, 1)))).await;
    let original = name(&version(&job, 0));
    assert_contains(&action, &["Reused", &original, "/build/b0", "<code>pkg/&lt;other&gt;</code>"]);
    assert!(!action.contains("<code>pkg/used</code></li>") && !action.contains("incomplete"));
    assert_contains(&page(&node, "/build/b1").await, &["reused", "run time saved"]);
    assert_contains(&page(&node, "/build/b1/executions").await, &[">reused<", "saved "]);
    assert_eq!(node.metrics().value("ringforge_reuse_hits_total"), Some(1.0));
    assert!(node.metrics().value("ringforge_reuse_saved_seconds_total") >= Some(0.02));
    let (_, unused, _) = node.run("unused-inputs", &[]);
    assert!(unused.contains("pkg/<other>") && !unused.contains("pkg/used"), "{unused}");
}

#[tokio::test]
async fn a_package_among_few_is_observed_at_once_and_among_many_once_it_has_changed() {
    require_root!();
    let node = own_node(&SETTINGS).await;
    let reader = Job::shell("sleep 0.05; cat node_modules/own/used >out").outputs(&["out"]);
    for (packages, is_first_edit_reused) in [(2000, false), (40, true)] {
        let job = |used: &'static str, unused: &'static str| {
            let own =
                InputTree::new().file(&format!("unused{packages}"), unused).file("used", used);
            let modules = (0..packages).fold(InputTree::new().directory("own", own), |all, at| {
                all.directory(&format!("p{at:04}"), InputTree::new().file("index", "third party"))
            });
            let inputs = InputTree::new().directory("node_modules", modules).file("other", "");
            reader.clone().inputs(inputs)
        };
        for (used, unused, expected) in [
            ("a", "1", false),
            ("a", "2", is_first_edit_reused),
            ("a", "3", true),
            ("b", "3", false),
            ("b", "4", true),
        ] {
            let is_reused = node.run(&job(used, unused)).await.cached_result;
            assert_eq!(is_reused, expected, "{packages} {used} {unused}");
        }
    }
}

#[tokio::test]
async fn only_successes_of_isolated_actions_are_reused() {
    require_root!();
    let secrets = tempfile::tempdir().unwrap();
    fs::write(secrets.path().join("TOKEN"), "a value that is secret").unwrap();
    let offers = [
        ("SANDBOX__NETWORK_ON_REQUEST", "true"),
        ("SANDBOX__NAMESPACES_ON_REQUEST", "true"),
        ("AUTH__GRANTS", "anonymous * all+secret:TOKEN"),
        ("EXECUTION__SECRETS", secrets.path().to_str().unwrap()),
    ];
    let node = own_node(&[&SETTINGS[..], &offers].concat()).await;
    let mut in_worker = reader();
    in_worker.action.platform = worker_job(&[]).action.platform;
    for (job, expected) in [
        (reader().platform(&[("reuse-results", "true")]), true),
        (reader().platform(&[("reuse-results", "false")]), false),
        (reader().platform(&[("network", "true")]), false),
        (reader().platform(&[("namespaces", "true")]), false),
        (reader().platform(&[("env-secrets", "TOKEN")]), false),
        (reader().do_not_cache(), false),
        (in_worker, false),
        (Job::shell("false"), false),
        (Job::shell("echo >>pkg/used"), false),
    ] {
        assert!(!is_reused(&node, &job, 0).await);
        assert_eq!(is_reused(&node, &job, 1).await, expected, "{:?}", job.action);
    }
}

#[tokio::test]
async fn nothing_is_reused_by_default_or_without_root() {
    require_root!();
    let (home, program) = rootless::create_home();
    let without_root = rootless::start(home.path(), &program, &[REUSE]);
    assert_contains(&without_root.log(), &["runs can be observed only on an overlay"]);
    for node in [Node::temporary(&[]), without_root] {
        let client = node.client().await;
        let job = reader();
        assert!(!is_reused(&client, &job, 0).await && !is_reused(&client, &job, 1).await);
    }
}

#[tokio::test]
async fn a_result_that_a_client_has_overwritten_is_not_reused() {
    require_root!();
    let node = own_node(&SETTINGS).await;
    let job = reader();
    let real = node.expect_success(&version(&job, 0)).await;
    node.put(["forged".into()]).await;
    let output_files = result_with_files(&[("out", "forged")]).output_files;
    let forged = ActionResult { output_files, ..real };
    node.put_result(&version(&job, 0).digest(), forged, &RequestMetadata::default()).await;
    assert!(!is_reused(&node, &job, 1).await);
}

#[tokio::test]
async fn a_changed_toolchain_ends_reuse_until_a_new_run_is_observed() {
    require_root!();
    let tools = tempfile::tempdir_in("/opt").unwrap();
    fs::set_permissions(&tools, fs::Permissions::from_mode(0o755)).unwrap();
    let compiler = tools.path().join("compiler");
    fs::write(&compiler, "old").unwrap();
    let toolchain = format!("{TOOLCHAIN},{}", tools.path().display());
    let node = own_node(&[REUSE, (SMALL_TOOLCHAIN.0, &toolchain)]).await;
    let job = Job::shell(&format!("sleep 0.2; cat {}", compiler.display()));
    assert!(!is_reused(&node, &job, 0).await && is_reused(&node, &job, 1).await);
    fs::write(&compiler, "new").unwrap();
    let mut number = 1;
    eventually("results are reused again", async || {
        number += 1;
        let is_reused = is_reused(&node, &job, number).await;
        assert_eq!(node.stdout(&version(&job, number)).await, "new");
        is_reused
    })
    .await;
}

#[tokio::test]
async fn executors_share_runs_and_a_deletion_or_recall_reaches_every_copy() {
    require_root!();
    let cluster = Cluster::start_each(3, |number| {
        let own = match number {
            1 => [("EXECUTION__ENABLED", "false")].to_vec(),
            _ => [REUSE, SMALL_TOOLCHAIN].to_vec(),
        };
        own.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
    });
    cluster.wait_until_copied().await;
    for number in [2, 3] {
        until("the toolchain is hashed", || cluster.node(number).log().contains("share observed"));
    }
    let front = cluster.client(1);
    for (command, deleted) in [("delete", 0), ("delete", 1), ("recall", 0)] {
        let job = reader();
        assert!(!is_reused(&cluster.client(2), &job, 0).await);
        cluster.wait_until_copied().await;
        assert!(is_reused(&cluster.client(3), &job, 1).await && is_reused(&front, &job, 2).await);
        assert!(!front.run_again(&version(&job, 9), &Default::default()).await.cached_result);
        cluster.wait_until_copied().await;
        let action = name(&version(&job, deleted));
        let argument = if command == "delete" { &action } else { "--build=b0" };
        let arguments = [command, argument, "--node", &cluster.node(1).address()];
        let (_, output, errors) =
            status_and_output(&run_to_exit(Command::new(binary()).args(arguments)));
        for (node, number) in (1..=3).flat_map(|node| [(node, 0), (node, 1), (node, 2)]) {
            let remains = is_cached(&cluster.client(node), &version(&job, number)).await;
            assert!(!remains, "{command}: version {number} on node {node}: {output}{errors}");
        }
        assert!(command == "delete" || output.contains("b2"), "a consumer is missing: {output}");
        assert!(!is_reused(&front, &job, 3).await);
    }
}

#[tokio::test]
async fn a_reused_action_fetches_no_inputs() {
    require_root!();
    let mut cluster = Cluster::prepare(3, |number| {
        let own = match number {
            1 => [("CLUSTER__ROLE", "storage")].to_vec(),
            _ => [("CLUSTER__ROLE", "executor"), REUSE, SMALL_TOOLCHAIN].to_vec(),
        };
        own.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
    });
    cluster.restart(1);
    let (library, job) = (random_bytes("a library", 300_000), Job::shell("sleep 0.02; wc library"));
    // One executor at a time, because the queue prefers the one that has the inputs.
    for number in [2, 3] {
        cluster.restart(number);
        until("the toolchain is hashed", || cluster.node(number).log().contains("share observed"));
        wait_for_workers(&cluster.client(1), 1).await;
        let inputs = InputTree::new().file("library", library.clone());
        let job = job.clone().inputs(inputs.file("x", number.to_string()));
        let is_reused = cluster.client(1).run(&job).await.cached_result;
        let copies = count_own(&cluster.client(number), &[digest(&library)]).await;
        assert_eq!((is_reused, copies), (number == 3, usize::from(number == 2)));
        cluster.wait_until_copied_among(&[1, number]).await;
        assert!(cluster.stop(number).success());
    }
}

#[tokio::test]
async fn only_a_difference_that_reuse_has_caused_turns_it_off() {
    require_root!();
    let node = Node::temporary(&[&SETTINGS[..], &[("BUILDS__RERUN_PERCENT", "100")]].concat());
    let client = node.client().await;
    // So few inputs are on an overlay only in an observed run, or if one of them is large.
    let large = |job: &Job| {
        let package = InputTree::new().file("<other>", vec![0; 300_000]).file("used", "used");
        job.clone().inputs(InputTree::new().directory("pkg", package))
    };
    let set_mode = "stat -fc %T . | grep -q overlay && chmod +x out; true";
    let mode = Job::shell(&format!("sleep 0.02; echo >out; {set_mode}")).outputs(&["out"]);
    let [random, wrong, changed] = ["head -c9 /dev/urandom", "stat -fc %T .", "stat -fc %T ."]
        .map(|script| Job::shell(&format!("sleep 0.02; {script} >out")).outputs(&["out"]));
    for job in [large(&random), large(&wrong), large(&mode), version(&changed, 0)] {
        client.expect_success(&job).await;
    }
    for job in [&random, &wrong, &mode, &changed] {
        assert!(is_reused(&client, job, 1).await);
    }
    node.wait_for_metric("ringforge_reuse_checked_total", 4.0);
    assert_eq!(node.metrics().value("ringforge_reuse_wrong_total"), Some(2.0));
    for job in [&wrong, &mode] {
        assert!(!is_cached(&client, &version(job, 1)).await);
        assert!(!is_reused(&client, job, 2).await && !is_reused(&client, job, 3).await);
    }
    assert!(is_reused(&client, &random, 2).await);
    // Its original now gives the new output too, as with a timestamp.
    assert!(!is_reused(&client, &changed, 2).await && is_reused(&client, &changed, 3).await);
    assert_contains(&page(&node, "/nonreproducible").await, &["no longer reused"]);
}

#[tokio::test]
async fn a_check_that_ends_with_an_error_supersedes_the_observed_run() {
    require_root!();
    let node = Node::temporary(&[&SETTINGS[..], &[("BUILDS__RERUN_PERCENT", "100")]].concat());
    let client = node.client().await;
    // Only an observed run has an overlay. The others make a directory for the file.
    let script = "sleep 0.02; stat -fc %T . | grep -q overlay && echo >out || mkdir out";
    let job = Job::shell(script).old_outputs(&["out"], &[]);
    client.expect_success(&version(&job, 0)).await;
    assert!(is_reused(&client, &job, 1).await);
    node.wait_for_metric("ringforge_reuse_checked_total", 1.0);
    assert!(!is_reused(&client, &job, 2).await);
}

#[tokio::test]
async fn a_forced_run_or_an_upload_with_another_result_supersedes_the_observed_run() {
    require_root!();
    let node = own_node(&SETTINGS).await;
    let from = RequestMetadata::default();
    let script = |script: &str| Job::shell(&format!("sleep 0.02; {script}")).outputs(&["out"]);
    let random = || script("head -c9 /dev/urandom >out");
    // An action that must not be cached is not observed, so it has no overlay.
    let fails_uncached = script("stat -fc %T . | grep -q overlay");
    let [repaired, confirmed, uploaded] = [random(), reader(), reader()];
    for job in [&repaired, &confirmed, &uploaded, &fails_uncached] {
        assert!(!is_reused(&node, job, 0).await && is_reused(&node, job, 1).await);
    }
    let original_of = async |job: &Job| reused_from(&node.expect_success(&version(job, 3)).await);
    for (job, original) in [(&repaired, 1), (&confirmed, 0)] {
        assert!(!node.run_again(&version(job, 1), &from).await.cached_result);
        assert_eq!(original_of(job).await, Some(name(&version(job, original))));
    }
    let failure = node.run(&version(&fails_uncached, 2).do_not_cache()).await;
    assert_eq!(failure.result.unwrap().exit_code, 1);
    assert_eq!(original_of(&fails_uncached).await, None);
    // A client that runs an action itself uploads it without its inputs.
    let local = version(&uploaded, 2);
    node.put([local.encoded(), "local".into()]).await;
    node.put_result(&local.digest(), result_with_files(&[("out", "local")]), &from).await;
    assert_eq!(original_of(&uploaded).await, None);
}

/// Waits for a `sleep` with this argument that is none of `known`, and returns its process.
async fn next_sleeper(seconds: &str, known: &[String]) -> String {
    let (line, mut found) = (format!("sleep\0{seconds}\0"), None);
    let is_sleeper = |pid: &String| {
        let own = fs::read(format!("/proc/{pid}/cmdline"));
        own.is_ok_and(|own| own == line.as_bytes()) && !known.contains(pid)
    };
    eventually("the action sleeps", async || {
        let all = fs::read_dir("/proc").unwrap().flatten();
        found = all.flat_map(|entry| entry.file_name().into_string()).find(is_sleeper);
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test]
async fn a_run_that_ends_after_newer_evidence_is_not_reused() {
    require_root!();
    let slots = [("EXECUTION__SLOTS", "2"), ("EXECUTION__CPUS_MAX", "2")];
    let node = own_node(&[&SETTINGS[..], &slots].concat()).await;
    let from = RequestMetadata::default();
    for (number, evidence) in ["none", "failure", "repair", "upload"].into_iter().enumerate() {
        // The test ends each run: with success by SIGTERM, and with a failure by SIGUSR1.
        let seconds = format!("9{}{number}", std::process::id());
        let script = format!("sleep {seconds} || test $? = 143; head -c9 /dev/urandom >out");
        let job = Job::shell(&script).outputs(&["out"]);
        let [older, newer, next] = [0, 1, 2].map(|number| version(&job, number));
        let end = |signal: &str, pid: &str| {
            assert!(Command::new("kill").args([signal, pid]).status().unwrap().success());
        };
        let meanwhile = async {
            let known = [next_sleeper(&seconds, &[]).await];
            if evidence == "upload" {
                node.put([newer.encoded(), "local".into()]).await;
                let result = result_with_files(&[("out", "local")]);
                node.put_result(&newer.digest(), result, &from).await;
            } else if evidence != "none" {
                let signal = if evidence == "failure" { "-USR1" } else { "-TERM" };
                let ended = async { end(signal, &next_sleeper(&seconds, &known).await) };
                tokio::join!(node.run_again(&newer, &from), ended);
            }
            end("-TERM", &known[0]);
        };
        tokio::join!(node.expect_success(&older), meanwhile);
        let ended = async {
            end("-TERM", &next_sleeper(&seconds, &[]).await);
            std::future::pending().await
        };
        let result = tokio::select! {
            result = node.expect_success(&next) => result,
            never = ended => never,
        };
        assert_eq!(reused_from(&result) == Some(name(&older)), evidence == "none", "{evidence}");
    }
}

#[tokio::test]
async fn a_mount_in_the_toolchain_or_an_edit_of_its_source_ends_reuse() {
    require_root!();
    let (tools, outside) = (tempfile::tempdir_in("/opt").unwrap(), tempfile::tempdir().unwrap());
    fs::set_permissions(&tools, fs::Permissions::from_mode(0o755)).unwrap();
    let [tool, source] = [tools.path().join("a tool"), outside.path().join("source")];
    for path in [&tool, &source] {
        fs::write(path, "old").unwrap();
    }
    let mount = || {
        assert!(
            Command::new("mount").arg("--bind").args([&source, &tool]).status().unwrap().success()
        )
    };
    let toolchain = format!("{TOOLCHAIN},{}", tools.path().display());
    let mut reused = Vec::new();
    for change in [&mount as &dyn Fn(), &|| fs::write(&source, "new").unwrap()] {
        let node = own_node(&[REUSE, (SMALL_TOOLCHAIN.0, &toolchain)]).await;
        let job = reader();
        reused.extend([is_reused(&node, &job, 0).await, is_reused(&node, &job, 1).await]);
        change();
        reused.push(is_reused(&node, &job, 2).await);
    }
    assert!(Command::new("umount").arg("--lazy").arg(&tool).status().unwrap().success());
    assert_eq!(reused, [false, true, false].repeat(2));
}
