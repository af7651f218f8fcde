//! Tests of Execute and WaitExecution: responses, the action cache, stages and timeouts.

use bytes::Bytes;
use prost::Message;
use prost_types::Timestamp;
use proto::reapi::{ExecuteRequest, Tree, execution_stage::Value as Stage};
use ringforge_tests::{
    TIME_LIMIT,
    action::{InputTree, Job},
    client::{ExecutionStream, digest, get_request, operation_metadata},
    connected_node::own_node,
    eventually,
    pause_point::{NETWORK, PausePoint},
    random_bytes, require_root,
};
use std::time::Duration;
use tonic::Code;

/// Prints something else in every execution.
const UNIQUE: &str = "cat /proc/sys/kernel/random/uuid";

#[tokio::test]
async fn a_command_that_does_nothing_succeeds() {
    require_root!();
    let node = own_node(&[]).await;
    for program in ["true", "/bin/true", "/usr/bin/true"] {
        let response = node.run(&Job::new(&[program])).await;
        assert_eq!(response.status.unwrap_or_default().code, 0);
        assert!(!response.cached_result);
        let result = response.result.unwrap();
        assert_eq!(result.exit_code, 0);
        assert!(result.output_files.is_empty() && result.output_directories.is_empty());
        assert!(!result.execution_metadata.unwrap().worker.is_empty());
    }
}

#[tokio::test]
async fn stdout_and_stderr_are_stored_and_inlined_on_request() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("printf out; printf err >&2");
    let result = node.expect_success(&job).await;
    assert_eq!(node.read(result.stdout_digest.as_ref().unwrap()).await.unwrap(), "out");
    assert_eq!(node.read(result.stderr_digest.as_ref().unwrap()).await.unwrap(), "err");
    for (inline_stdout, inline_stderr) in
        [(false, false), (true, false), (false, true), (true, true)]
    {
        for skip_cache_lookup in [false, true] {
            let request =
                ExecuteRequest { inline_stdout, inline_stderr, skip_cache_lookup, ..job.request() };
            let result = node.execute(request).await.unwrap().result.unwrap();
            assert_eq!(result.stdout_raw, if inline_stdout { "out" } else { "" });
            assert_eq!(result.stderr_raw, if inline_stderr { "err" } else { "" });
            assert!(result.stdout_digest.is_some() && result.stderr_digest.is_some());
        }
    }
}

#[tokio::test]
async fn output_files_are_inlined_by_their_exact_paths() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("printf 1 > a; printf 2 > b/c").outputs(&["a", "b/c"]);
    node.put(job.blobs()).await;
    let inline_output_files = ["a", "c", "b", "/b/c"].map(str::to_owned).to_vec();
    let request = ExecuteRequest { inline_output_files, ..job.request() };
    for _ in 0..2 {
        let result = node.execute(request.clone()).await.unwrap().result.unwrap();
        let contents: Vec<_> =
            result.output_files.iter().map(|file| (&*file.path, &*file.contents)).collect();
        assert_eq!(contents, [("a", &b"1"[..]), ("b/c", b"")]);
    }
}

#[tokio::test]
async fn long_output_is_stored_completely() {
    require_root!();
    let node = own_node(&[]).await;
    let result = node
        .expect_success(&Job::shell("head -c 3000000 /dev/zero; head -c 70000 /dev/zero >&2"))
        .await;
    let stdout = node.read(result.stdout_digest.as_ref().unwrap()).await.unwrap();
    assert!(stdout.len() == 3_000_000 && stdout.iter().all(|&byte| byte == 0));
    assert_eq!(result.stderr_digest.unwrap().size_bytes, 70_000);
}

#[tokio::test]
async fn a_result_is_cached_for_execute_and_get_action_result() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell(&format!("{UNIQUE} > out")).outputs(&["out"]);
    let first = node.expect_success(&job).await;
    let again = node.execute(job.request()).await.unwrap();
    assert!(again.cached_result);
    assert_eq!(again.result.unwrap(), first);
    let request = get_request(job.digest());
    let found = node.action_cache.clone().get_action_result(request).await.unwrap();
    assert_eq!(found.into_inner(), first);
}

#[tokio::test]
async fn skip_cache_lookup_runs_an_action_again_and_replaces_its_result() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell(UNIQUE);
    let first = node.expect_success(&job).await;
    let request = ExecuteRequest { skip_cache_lookup: true, ..job.request() };
    let again = node.execute(request).await.unwrap();
    assert!(!again.cached_result);
    let again = again.result.unwrap();
    assert_ne!(again.stdout_digest, first.stdout_digest);
    let cached = node.execute(job.request()).await.unwrap();
    assert!(cached.cached_result);
    assert_eq!(cached.result.unwrap().stdout_digest, again.stdout_digest);
}

#[tokio::test]
async fn do_not_cache_is_respected() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell(UNIQUE).do_not_cache();
    let first = node.expect_success(&job).await;
    let again = node.execute(job.request()).await.unwrap();
    assert!(!again.cached_result);
    assert_ne!(again.result.unwrap().stdout_digest, first.stdout_digest);
    let request = get_request(job.digest());
    let found = node.action_cache.clone().get_action_result(request).await;
    assert_eq!(found.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn a_failed_command_returns_its_outputs_and_is_not_cached() {
    require_root!();
    let node = own_node(&[]).await;
    for (script, code) in [("exit 3", 3), ("kill -9 $$", 137), ("no-such-program", 127)] {
        let job = Job::shell(&format!("echo out > o; {UNIQUE}; {script}")).outputs(&["o"]);
        let mut printed = Vec::new();
        for _ in 0..2 {
            let response = node.run(&job).await;
            assert_eq!(
                response.status.unwrap_or_default().code,
                0,
                "the status is OK although the command failed"
            );
            assert!(!response.cached_result);
            let result = response.result.unwrap();
            assert_eq!(result.exit_code, code, "{script}");
            assert_eq!(result.output_files[0].digest, Some(digest(b"out\n")));
            printed.push(result.stdout_digest.unwrap().hash);
        }
        assert_ne!(printed[0], printed[1], "{script}");
    }
}

#[tokio::test]
async fn a_cached_result_with_a_missing_output_is_not_used() {
    require_root!();
    let node = own_node(&[]).await;
    let absent = digest(&random_bytes("gone output", 10));
    let job = Job::shell("echo fresh");
    node.put(job.blobs()).await;
    let request = proto::reapi::UpdateActionResultRequest {
        action_digest: Some(job.digest()),
        action_result: Some(proto::reapi::ActionResult {
            stdout_digest: Some(absent),
            ..Default::default()
        }),
        ..Default::default()
    };
    // The node may also refuse such a result.
    let _ = node.action_cache.clone().update_action_result(request).await;
    let response = node.execute(job.request()).await.unwrap();
    assert!(!response.cached_result);
    assert_eq!(response.result.unwrap().stdout_digest, Some(digest(b"fresh\n")));
}

fn nanoseconds(stamp: Option<&Timestamp>) -> i128 {
    let stamp = stamp.expect("a timestamp");
    i128::from(stamp.seconds) * 1_000_000_000 + i128::from(stamp.nanos)
}

#[tokio::test]
async fn timestamps_are_in_order() {
    require_root!();
    let node = own_node(&[]).await;
    let job =
        Job::shell("sleep 0.2; echo > o").outputs(&["o"]).inputs(InputTree::new().file("i", "i"));
    let metadata = node.expect_success(&job).await.execution_metadata.unwrap();
    let steps = [
        ("queued", &metadata.queued_timestamp),
        ("worker_start", &metadata.worker_start_timestamp),
        ("input_fetch_start", &metadata.input_fetch_start_timestamp),
        ("input_fetch_completed", &metadata.input_fetch_completed_timestamp),
        ("execution_start", &metadata.execution_start_timestamp),
        ("execution_completed", &metadata.execution_completed_timestamp),
        ("output_upload_start", &metadata.output_upload_start_timestamp),
        ("output_upload_completed", &metadata.output_upload_completed_timestamp),
        ("worker_completed", &metadata.worker_completed_timestamp),
    ];
    for pair in steps.windows(2) {
        let [(before, first), (after, second)] = pair else { unreachable!() };
        let (first, second) = (nanoseconds(first.as_ref()), nanoseconds(second.as_ref()));
        assert!(first <= second, "{before} {first} is after {after} {second}");
    }
    let took = nanoseconds(metadata.execution_completed_timestamp.as_ref())
        - nanoseconds(metadata.execution_start_timestamp.as_ref());
    assert!(took >= 200_000_000, "{took}");
    let virtual_duration = metadata.virtual_execution_duration.unwrap();
    assert!(
        virtual_duration.seconds > 0 || virtual_duration.nanos >= 200_000_000,
        "{virtual_duration:?}"
    );
}

#[tokio::test]
async fn stages_advance_and_name_the_action() {
    require_root!();
    let (node, pause) = (own_node(&[NETWORK]).await, PausePoint::new());
    let job = pause.shell("true");
    node.put(job.blobs()).await;
    let mut stream = node.execution.clone().execute(job.request()).await.unwrap().into_inner();
    let (mut stages, mut paused) = (Vec::new(), Some(pause.wait()));
    while let Some(operation) = stream.message().await.unwrap() {
        assert!(!operation.name.is_empty());
        let metadata = operation_metadata(&operation);
        assert_eq!(metadata.action_digest, Some(job.digest()));
        assert_eq!(operation.done, metadata.stage == Stage::Completed as i32);
        stages.push(metadata.stage);
        if metadata.stage == Stage::Executing as i32 {
            drop(paused.take()); // it goes on
        }
    }
    assert!(stages.contains(&(Stage::Executing as i32)), "{stages:?}");
    assert!(stages.is_sorted(), "{stages:?}");
    assert_eq!(stages.last(), Some(&(Stage::Completed as i32)));
}

#[tokio::test]
async fn a_short_action_needs_one_message() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["true"]).do_not_cache();
    node.put(job.blobs()).await;
    // On a busy machine even a short action may take long, so several are tried.
    eventually("an action is completed in its first message", async || {
        let begun = node.start(job.request()).await.unwrap();
        operation_metadata(&begun.operation).stage == Stage::Completed as i32
    })
    .await;
}

#[tokio::test]
async fn a_timed_out_action_is_killed_and_returns_its_output() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("echo begun; sleep 1000 & sleep 1000").timeout(Duration::from_millis(300));
    let run = async || {
        let response = node.run(&job).await;
        assert_eq!(response.status.unwrap().code, Code::DeadlineExceeded as i32);
        assert!(!response.cached_result, "a timeout is not cached");
        let stdout = response.result.unwrap_or_default().stdout_digest.unwrap_or_default();
        node.read(&stdout).await.unwrap_or_default()
    };
    run().await;
    // On a busy machine the time may be over before the action prints.
    eventually("the action has printed something", async || run().await == "begun\n").await;
    let job = Job::shell("sleep 0.2; echo done").timeout(Duration::from_secs(100));
    assert_eq!(node.stdout(&job).await, "done\n");
}

#[tokio::test]
async fn an_action_may_finish_its_logs_after_its_timeout() {
    require_root!();
    let log_end = "trap 'sleep 0.2; echo ended > logs/b; exit 7' TERM";
    let cases = [
        ("it ends", "sleep 1000".to_owned(), 143, vec!["a"]),
        ("it logs its end", format!("{log_end}; sleep 1000 & wait"), 7, vec!["a", "b"]),
        ("a child does", format!("({log_end}; sleep 1000 & wait) & wait"), 143, vec!["a", "b"]),
        ("it succeeds", "trap 'exit 0' TERM; sleep 1000 & wait".to_owned(), 143, vec!["a"]),
        ("it goes on", "trap '' TERM; sleep 1000".to_owned(), 137, vec!["a"]),
    ];
    let time = TIME_LIMIT / 2;
    let grace = format!("{}s", 3 * time.as_secs());
    let settings = [("EXECUTION__TIMEOUT_GRACE", &*grace), ("EXECUTION__SLOTS", "5")];
    let node = own_node(&settings).await;
    let checks = cases.clone().map(async |(what, script, exit_code, logs)| {
        let script = format!("mkdir logs; echo begun > logs/a; echo said; {script}");
        let job = Job::shell(&script).outputs(&["logs"]).timeout(2 * time);
        let response = node.run(&job).await;
        let status = response.status.unwrap();
        assert_eq!(status.code, Code::DeadlineExceeded as i32, "{what}: {status:?}");
        // siso compares these words, and starts the action again after any others.
        assert_eq!(status.message, "execution timeout exceeded", "{what}");
        let result = response.result.unwrap();
        assert_eq!(result.exit_code, exit_code, "{what}");
        assert_eq!(node.read(&result.stdout_digest.unwrap()).await.unwrap(), "said\n", "{what}");
        let tree = result.output_directories[0].tree_digest.clone().unwrap();
        let root = Tree::decode(node.read(&tree).await.unwrap()).unwrap().root.unwrap();
        let names: Vec<&str> = root.files.iter().map(|file| &*file.name).collect();
        assert_eq!(names, logs, "{what}");
        let request = get_request(job.digest());
        let cached = node.action_cache.clone().get_action_result(request).await;
        assert_eq!(cached.unwrap_err().code(), Code::NotFound, "{what}");
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn invalid_timeouts_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    for (seconds, nanos) in [(86_401, 0), (i64::MAX, 0), (-1, 0), (1, -1), (0, i32::MAX)] {
        let mut job = Job::new(&["true"]);
        job.action.timeout = Some(prost_types::Duration { seconds, nanos });
        let status = node.expect_failure(&job).await;
        assert_eq!(status.code, Code::InvalidArgument as i32, "{seconds} {nanos}: {status:?}");
    }
    // The longest allowed timeout, and none at all.
    node.expect_success(&Job::new(&["true"]).timeout(Duration::from_secs(86_400))).await;
    node.expect_success(&Job::new(&["true"]).timeout(Duration::ZERO)).await;
}

#[tokio::test]
async fn wait_execution_follows_the_same_operation() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell(&format!("sleep 0.3; {UNIQUE}"));
    node.put(job.blobs()).await;
    let mut first = node.start(job.request()).await.unwrap();
    first.wait_for_stage(Stage::Executing).await;
    let name = first.operation.name.clone();
    let wait = || {
        let request = proto::reapi::WaitExecutionRequest { name: name.clone() };
        let mut execution = node.execution.clone();
        async move {
            let stream = execution.wait_execution(request).await?.into_inner();
            ExecutionStream::new(stream).await
        }
    };
    let second = wait().await.unwrap();
    assert_eq!(second.operation.name, name);
    // The first client disconnects, and the action continues.
    drop(first);
    let response = second.finish().await.unwrap();
    let third = wait().await.unwrap();
    assert!(third.operation.done, "the first message has the current state");
    assert_eq!(third.finish().await.unwrap(), response);
}

#[tokio::test]
async fn an_unknown_operation_is_not_found() {
    let node = own_node(&[]).await;
    for name in ["", "nobody", "a:b", "../../etc"] {
        let request = proto::reapi::WaitExecutionRequest { name: name.to_owned() };
        let result = node.execution.clone().wait_execution(request).await;
        assert_eq!(result.map(drop).unwrap_err().code(), Code::NotFound, "{name:?}");
    }
}

#[tokio::test]
async fn actions_with_different_salts_are_different() {
    require_root!();
    let node = own_node(&[]).await;
    let mut job = Job::shell(UNIQUE);
    let first = node.stdout(&job).await;
    job.action.salt = b"another".to_vec();
    assert_ne!(node.stdout(&job).await, first);
}

#[tokio::test]
async fn concurrent_actions_with_the_same_output_store_it_correctly() {
    require_root!();
    let node = own_node(&[]).await;
    let running = (0..16).map(|n| {
        let mode = if n % 2 == 0 { "644" } else { "755" };
        let job =
            Job::shell(&format!("head -c 400000 /dev/zero > o; echo one >> o; chmod {mode} o"));
        let (client, job) = ((*node).clone(), job.outputs(&["o"]));
        tokio::spawn(async move { client.expect_success(&job).await })
    });
    for (n, running) in running.collect::<Vec<_>>().into_iter().enumerate() {
        let output = running.await.unwrap().output_files.remove(0);
        assert_eq!(output.is_executable, n % 2 == 1);
        let blob = node.read(output.digest.as_ref().unwrap()).await.unwrap();
        assert_eq!(Some(digest(&blob)), output.digest);
    }
}

#[tokio::test]
async fn forty_concurrent_actions_finish() {
    require_root!();
    let node = own_node(&[]).await;
    let jobs: Vec<Job> =
        (0..40).map(|n| Job::shell(&format!("echo {n} > o")).outputs(&["o"])).collect();
    node.put(jobs.iter().flat_map(Job::blobs).collect::<Vec<Bytes>>()).await;
    let running = jobs.iter().map(|job| {
        let (client, request) = ((*node).clone(), job.request());
        tokio::spawn(async move { client.execute(request).await })
    });
    for (n, running) in running.collect::<Vec<_>>().into_iter().enumerate() {
        let result = running.await.unwrap().unwrap().result.unwrap();
        assert_eq!(result.output_files[0].digest, Some(digest(format!("{n}\n").as_bytes())));
    }
}
