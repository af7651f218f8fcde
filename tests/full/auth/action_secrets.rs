//! Secrets for actions: who gets them, and that their values reach nothing but the action.

use crate::auth::{Fixture, bearer};
use proto::{
    bytestream::ReadRequest,
    reapi::{RequestMetadata, execution_stage::Value as Stage},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, ExecutionStream, build_metadata, operation_metadata},
    cluster::{Cluster, assert_succeeded, worker_of},
    command,
    connected_node::own_node,
    eventually, free_port, http,
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use std::{fs, process::Command};
use tonic::{Code, Request, Status};

const VALUE: &str = "planted-7f3a9c1e";
const MASKED: &str = "****************";
const GRANTS: &str = "anonymous * all+secret:API_*,token:ci * secret:CI_KEY";

fn with_secrets(job: Job, names: &str) -> Job {
    job.platform(&[("env-secrets", names)])
}

/// Writes the secrets, and returns their directory.
fn write_secrets(fixture: &Fixture) -> String {
    fs::create_dir(fixture.path("secrets")).unwrap();
    fixture.write_file("secrets/API_KEY", &format!("{VALUE}\n"));
    fixture.write_file("secrets/CI_KEY", "only-for-the-ci");
    fixture.path("secrets").to_str().unwrap().to_owned()
}

/// A storage node for clients, and an executor with the secrets. Both log all that they can.
async fn start_cluster(fixture: &Fixture) -> Cluster {
    let secrets = write_secrets(fixture);
    let tokens = fixture.write_tokens(&["ci", "dev"]);
    let cluster = Cluster::start_each(2, |node| {
        let own = match node {
            1 => [("CLUSTER__ROLE", "storage"), ("AUTH__AUDIT", "log")],
            _ => [("EXECUTION__SECRETS", &*secrets), NETWORK],
        };
        let common = [
            ("AUTH__TOKENS", &*tokens),
            ("AUTH__GRANTS", GRANTS),
            ("CLUSTER__SECRET", "the secret of these nodes"),
            ("LOG__LEVEL", "debug"),
        ];
        own.iter().chain(&common).map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    });
    let slots = "ringforge_pool_slots{pool=\"default\"} ";
    eventually("the executor has joined", async || cluster.metric(1, slots) == Some(1)).await;
    cluster
}

async fn start_as(client: &Client, name: &str, job: &Job) -> Result<ExecutionStream, Status> {
    client.put(job.blobs()).await;
    let mut request = Request::new(job.request());
    request.metadata_mut().insert("authorization", bearer(name).parse().unwrap());
    ExecutionStream::new(client.execution.clone().execute(request).await?.into_inner()).await
}

/// Runs actions that try to store the value, and returns them.
async fn run_leaking_actions(client: &Client, build: &RequestMetadata) -> Vec<Job> {
    let mut jobs = Vec::new();
    for (script, output) in [
        ("echo $API_KEY >out", "out".to_owned()),
        ("(head -c 3000000 /dev/zero; echo $API_KEY) >out", "out".to_owned()),
        ("ln -s $API_KEY out", "out".to_owned()),
        ("mkdir out; echo $API_KEY >out/file", "file".to_owned()),
        ("mkdir out; ln -s $API_KEY out/link", "link".to_owned()),
        ("mkdir out; touch out/$API_KEY", MASKED.to_owned()),
    ] {
        let job = with_secrets(Job::shell(script).outputs(&["out"]), "API_KEY");
        let test = job.clone().variable("TEST_UNDECLARED_OUTPUTS_DIR", "out");
        let artifact = job.clone().variable("XML_OUTPUT_FILE", "test.xml");
        let expected = format!("output {output:?} contains the value of the secret API_KEY");
        for (job, exit_code) in [(job, 1), (artifact, 1), (test, 0)] {
            let response = client.run_again(&job, build).await;
            assert_eq!(response.status.unwrap_or_default().code, 0, "{script}");
            let result = response.result.unwrap();
            let errors = client.read(&result.stderr_digest.unwrap()).await.unwrap();
            assert!(String::from_utf8_lossy(&errors).contains(&expected), "{script}: {errors:?}");
            assert_eq!(result.exit_code, exit_code, "{script}");
            assert_eq!(result.output_directories.len(), usize::from(script.contains("mkdir")));
            let is_masked = exit_code == 0 && script.ends_with(">out");
            assert_eq!(result.output_files.len(), usize::from(is_masked), "{script}");
            for file in result.output_files {
                let content = client.read(&file.digest.unwrap()).await.unwrap();
                assert!(content.ends_with(format!("{MASKED}\n").as_bytes()), "{script}");
            }
            jobs.push(job);
        }
    }
    jobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_reaches_its_action_and_no_data_directory_log_or_page() {
    require_root!();
    let fixture = Fixture::new();
    let mut cluster = start_cluster(&fixture).await;
    let client = cluster.client(1);
    let build = build_metadata("with-secrets", "//a:b", "TestRunner");
    let script = "echo $API_KEY | tr a-z A-Z; echo \"<$API_KEY> $CI_KEY\"; echo $API_KEY >&2";
    let printing = with_secrets(Job::shell(script).variable("API_KEY", "replaced"), "API_KEY");
    let response = client.run_again(&printing, &build).await;
    assert_eq!(worker_of(assert_succeeded(&response)), "n2");
    let result = response.result.unwrap();
    let stdout = client.read(&result.stdout_digest.unwrap()).await.unwrap();
    assert_eq!(stdout, format!("{}\n<{MASKED}> \n", VALUE.to_uppercase()));
    assert_eq!(client.read(&result.stderr_digest.unwrap()).await.unwrap(), format!("{MASKED}\n"));
    assert!(client.run(&printing).await.cached_result);
    assert_eq!(client.stdout(&Job::shell("echo \"<$API_KEY>\"")).await, "<>\n");
    let large = InputTree::new().file("large", vec![1; 300_000]);
    let changing = with_secrets(Job::shell("echo >> large").inputs(large), "API_KEY");
    let response = client.run(&changing).await;
    assert!(!assert_succeeded(&response).message.contains("ran again"), "{response:?}");

    let failing = Job::shell("echo $API_KEY >out; echo $API_KEY; exit 3").outputs(&["out"]);
    let failing = with_secrets(failing, "API_KEY");
    let response = client.run_again(&failing, &build).await;
    assert!(response.message.contains("value of the secret API_KEY"), "{response:?}");
    assert_eq!(response.result.map(|one| (one.exit_code, one.output_files)), Some((3, vec![])));
    let leaking = run_leaking_actions(&client, &build).await;
    assert!(!client.run(&leaking[0]).await.cached_result);

    let actions = leaking.iter().chain([&printing, &failing]).map(Job::digest);
    let actions = actions.map(|digest| format!("/action/{}/{}", digest.hash, digest.size_bytes));
    for path in actions.chain(["/", "/debug/actions", "/build/with-secrets"].map(str::to_owned)) {
        for node in 1..=2 {
            let page =
                http::request(&cluster.metrics_address(node), &format!("GET {path}"), &[], b"")
                    .await;
            let page = String::from_utf8(page.unwrap().success().unwrap().body).unwrap();
            assert!(!page.contains(VALUE), "{path}: {page}");
        }
    }
    assert!(cluster.node(1).log().contains("UseSecret:API_KEY"));
    for node in 1..=2 {
        assert!(!cluster.node(node).log().contains(VALUE));
        cluster.stop(node);
        let grep = |text: &str| {
            let mut grep = Command::new("grep");
            grep.args(["-rlF", text]).arg(cluster.data_directory(node)).output().unwrap().stdout
        };
        assert!(!grep(&VALUE.to_uppercase()).is_empty(), "the search finds stored output");
        assert_eq!(String::from_utf8(grep(VALUE)).unwrap(), "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_caller_with_the_grant_starts_or_joins_a_run() {
    require_root!();
    let fixture = Fixture::new();
    let cluster = start_cluster(&fixture).await;
    let (client, pause_point) = (cluster.client(1), PausePoint::new());
    let job = with_secrets(pause_point.shell("test ${#CI_KEY} = 15"), "API_KEY, CI_KEY");
    let mut running = start_as(&client, "ci", &job).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    for node in 1..=2 {
        let Err(refused) = start_as(&cluster.client(node), "dev", &job).await else { panic!() };
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");
        assert!(refused.message().starts_with("token:dev does not have secret:CI_KEY"));
    }
    assert_eq!(client.expect_failure(&job).await.code, Code::Unauthenticated as i32);
    pause_point.resume();
    assert_succeeded(&running.finish().await.unwrap());
    let log = cluster.node(1).log();
    let uses: Vec<&str> = log.lines().filter(|line| line.contains("UseSecret:CI_KEY")).collect();
    assert!(uses[0].contains("token:ci") && uses[1].contains("token:dev does not"), "{uses:?}");

    for (names, code, text) in [
        ("API_OTHER", Code::FailedPrecondition, "n2 has no secret API_OTHER"),
        ("../tokens", Code::InvalidArgument, "names of environment variables"),
    ] {
        let refused = client.expect_failure(&with_secrets(Job::shell("true"), names)).await;
        assert!(refused.code == code as i32 && refused.message.contains(text), "{refused:?}");
    }
}

#[tokio::test]
async fn live_output_is_masked_and_a_changed_file_applies_to_the_next_run() {
    require_root!();
    let fixture = Fixture::new();
    let node = Node::temporary(&[("EXECUTION__SECRETS", &write_secrets(&fixture)), NETWORK]);
    let (client, pause_point) = (node.client().await, PausePoint::new());
    let (head, tail) = VALUE.split_at(9);
    let job = pause_point.job(&format!("begun {head}"), &format!("{tail} ended"));
    let mut running = start_as(&client, "any", &with_secrets(job, "API_KEY")).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let resource_name = operation_metadata(&running.operation).stdout_stream_name;
    let request = ReadRequest { resource_name, ..ReadRequest::default() };
    let mut stream = client.byte_stream.clone().read(request).await.unwrap().into_inner();
    assert_eq!(&stream.message().await.unwrap().unwrap().data[..], b"begun ");
    fixture.write_file("secrets/API_KEY", "rotated-value");
    pause_point.resume();
    let mut rest = Vec::new();
    while let Some(piece) = stream.message().await.unwrap() {
        rest.extend_from_slice(&piece.data);
    }
    assert_eq!(String::from_utf8(rest).unwrap(), format!("{MASKED} ended"));
    let job = with_secrets(Job::shell("echo $API_KEY | tr a-z A-Z"), "API_KEY");
    assert_eq!(client.stdout(&job).await, "ROTATED-VALUE\n");
}

#[tokio::test]
async fn a_node_without_secrets_refuses_the_action_and_one_that_exposes_them_does_not_start() {
    require_root!();
    let fixture = Fixture::new();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let refused = client.expect_failure(&with_secrets(Job::shell("true"), "API_KEY")).await;
    assert!(refused.message.contains("no worker has secrets"), "{refused:?}");
    for (directory, text) in [("/usr/share", "which actions can read"), ("/none", "No such file")] {
        let settings = [("EXECUTION__SECRETS", directory)];
        let output = command(&fixture.path("other"), free_port(), &settings).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("execution.secrets") && error.contains(text), "{error}");
    }
}

#[tokio::test]
async fn text_of_the_command_or_the_inputs_fails_no_action_and_base64_is_masked() {
    require_root!();
    let fixture = Fixture::new();
    let secrets = write_secrets(&fixture);
    const HOST: &str = "k3jd8slq0zx7wm2p";
    fixture.write_file("secrets/API_FILE", &format!("host = {HOST}.example\npassword = {VALUE}"));
    let node = own_node(&[
        ("EXECUTION__SECRETS", &secrets),
        ("AUTH__GRANTS", "anonymous * all+secret:API_*"),
    ])
    .await;
    let print_host = "echo \"$API_FILE\" | head -n 1 >out";
    let large = [vec![0; 2_000_000], HOST.into()].concat();
    let with_input = |script: &str, content: &[u8]| {
        let directory = InputTree::new().file("in", content.to_vec());
        Job::shell(script).inputs(InputTree::new().directory("d", directory))
    };
    for (job, exit_code) in [
        (Job::shell(print_host), 1),
        (Job::shell(&format!("{print_host} # {HOST}")), 0),
        (Job::shell(print_host).variable("HOST", HOST), 0),
        (with_input(print_host, HOST.as_bytes()), 0),
        (with_input("cp d/in out", &large), 0),
        (with_input("echo $API_FILE >out", HOST.as_bytes()), 1),
        (with_input("echo $API_FILE | tee d/in >out", b""), 1),
        (Job::shell("echo \"x$API_FILE\" | base64 >out"), 1),
    ] {
        let job = with_secrets(job.outputs(&["out"]), "API_FILE");
        let result = node.run(&job).await.result.unwrap();
        let found = (result.exit_code, result.output_files.len());
        assert_eq!(found, (exit_code, usize::from(exit_code == 0)), "{:?}", job.command);
    }
    let header = with_secrets(Job::shell("printf ci:$API_KEY | base64"), "API_KEY");
    assert_eq!(node.stdout(&header).await, format!("Y2k6{}Q==\n", "*".repeat(21)));
}
