//! Random secret values, in every option that can carry one, reach neither the disk nor a page.

use crate::build_events::{build, name, page, start_cache};
use proto::{
    any::any,
    bep::{self, build_event::Payload, build_event_id as ids},
    bes::build_event::Event,
    node::ReadKeptFileRequest,
    reapi::ActionResult,
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::{Client, build_metadata, digest},
    free_address, random_bytes,
};
use std::{fs, path::Path, process::Command};

const SEEDS: usize = 10;
/// `*` is the value, and `|` separates arguments.
const OPTIONS: [&str; 24] = [
    "--remote_header=Authorization=Bearer *",
    "--remote_cache_header=X-Key=*",
    "--remote_exec_header=X-Key=*",
    "--remote_downloader_header=X-Key=*",
    "--bes_header=x-api-key=*",
    "--action_env=NPM_TOKEN=*",
    "--host_action_env=DB_PASSWORD=*",
    "--test_env=AWS_SECRET_ACCESS_KEY=*",
    "--repo_env=GITHUB_PAT=*",
    "--run_env=SSH_KEY=*",
    "--client_env=CI_JOB_TOKEN=*",
    "--define=signing_key=*",
    "--build_metadata=TOKEN=*",
    "--remote_default_exec_properties=container-registry-password=*",
    "--copt=-DAPI_KEY=*",
    "--test_arg=--password=*",
    "--test_arg=--password|--test_arg=*",
    "--//flags:api_token=*",
    "--jvmopt=-Djavax.net.ssl.keyStorePassword=*",
    "--remote_cache=https://user:#@cache.example",
    "--bes_results_url=https://pages/?token=#",
    "--build_metadata=REPO_URL=https://user:#@git.example/repo",
    "--client_env=BUILDKITE_REPO=https://user:#@git.example/repo",
    "--client_env=CI_JOB_URL=https://ci/job?private_token=#",
];
/// What joins the pieces of a value. `#` in an option is a single piece, as a URL would have it.
const JOINS: [&str; 9] = ["", " ", "'", "\"", "\\", "\n", "=", "ü", " --"];

/// Returns the options, and the pieces and the whole of each value.
fn random_options(seed: usize) -> (Vec<String>, Vec<String>, Vec<String>) {
    let (mut options, mut pieces, mut values) = (Vec::new(), Vec::new(), Vec::new());
    for option in OPTIONS {
        let name = format!("{seed} {option}");
        let hash = digest(name.as_bytes()).hash;
        let join = JOINS[usize::from(random_bytes(&name, 1)[0]) % JOINS.len()];
        let value = if option.contains('#') {
            hash[..12].to_owned()
        } else {
            [&hash[..12], &hash[12..24]].join(join)
        };
        options.extend(option.split('|').map(|one| one.replace(['*', '#'], &value)));
        pieces.extend([hash[..12].to_owned(), hash[12..24].to_owned()]);
        values.push(value);
    }
    (options, pieces, values)
}

fn quote(text: impl AsRef<str>) -> String {
    format!("'{}'", text.as_ref().replace('\'', "'\\''"))
}

/// The options, and their values in several quotings.
fn output(options: &[String], values: &[String]) -> String {
    let quoted = values.iter().map(|value| format!("got {value}, {}, {value:?}\n", quote(value)));
    format!("INFO: options: {}\n{}", options.join(" "), quoted.collect::<String>())
}

/// A build that has `text` as a message, as an action's output, and in short console events.
pub(super) fn events(seed: usize, options: &[String], text: &str) -> Vec<Event> {
    let parsed: Vec<String> =
        options.iter().filter(|one| !one.starts_with("--client_env")).cloned().collect();
    let options_description = parsed.iter().map(quote).collect::<Vec<_>>().join(" ");
    let metadata =
        parsed.iter().filter_map(|one| one.strip_prefix("--build_metadata=")?.split_once('='));
    let metadata = metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let failure_detail = Some(bep::FailureDetail { message: text.to_owned(), spawn: None });
    let label = "//:broken".to_owned();
    let uri = format!("bytestream://node/blobs/{}/{}", digest(text.as_bytes()).hash, text.len());
    let stderr = Some(bep::File { name: "stderr".to_owned(), uri });
    let action = bep::ActionExecuted { label: label.clone(), stderr, ..Default::default() };
    let mut payloads = vec![
        (
            None,
            Payload::Started(bep::BuildStarted {
                command: "test".into(),
                options_description,
                ..Default::default()
            }),
        ),
        (None, Payload::BuildMetadata(bep::BuildMetadata { metadata })),
        (
            None,
            Payload::UnstructuredCommandLine(bep::UnstructuredCommandLine {
                args: options.to_vec(),
            }),
        ),
        (
            Some(ids::Id::Pattern(ids::PatternExpandedId { pattern: vec!["//...".to_owned()] })),
            Payload::OptionsParsed(bep::OptionsParsed {
                cmd_line: parsed.clone(),
                explicit_cmd_line: parsed,
            }),
        ),
        (
            Some(ids::Id::TargetCompleted(ids::TargetCompletedId { label, aspect: String::new() })),
            Payload::Completed(bep::TargetComplete { failure_detail, ..Default::default() }),
        ),
        (Some(ids::Id::ActionCompleted(Default::default())), Payload::Action(action)),
    ];
    let letters: Vec<char> = text.chars().collect();
    payloads.extend(letters.chunks(7 + 13 * seed).map(|part| {
        (
            None,
            Payload::Progress(bep::Progress {
                stderr: part.iter().collect(),
                stdout: String::new(),
            }),
        )
    }));
    let events = payloads.into_iter().map(|(id, payload)| {
        Event::BazelEvent(any(&bep::BuildEvent {
            id: Some(bep::BuildEventId { id }),
            payload: Some(payload),
        }))
    });
    events.chain([Event::ComponentStreamFinished(Default::default())]).collect()
}

fn read_all(path: &Path, found: &mut Vec<(String, String)>) {
    match fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| read_all(&entry.unwrap().path(), found)),
        Err(_) => {
            let content = String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
            found.push((path.display().to_string(), content));
        }
    }
}

#[tokio::test]
async fn no_secret_value_reaches_the_disk_a_page_or_the_log() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, builds) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let client = node.client().await;
    let (mut secrets, mut texts) = (Vec::new(), Vec::new());
    for seed in 0..SEEDS {
        let ((options, pieces, values), id) = (random_options(seed), format!("seed-{seed}"));
        let text = output(&options, &values);
        let [log] = &client.put([text.clone().into()]).await[..] else { panic!("not one blob") };
        let (stream, events) = (build(&id), events(seed, &options, &text));
        builds
            .send((1..).zip(events).map(|(number, event)| stream.request(number, event)))
            .await
            .unwrap();
        secrets.extend(
            pieces.into_iter().enumerate().map(|(at, piece)| (seed, OPTIONS[at / 2], piece)),
        );
        let own = [
            "?",
            "/console?",
            "/console.log?",
            "/targets?",
            "/target?label=//:broken&",
            "/executions?",
            "/compare?with=seed-0&",
        ];
        let own = own.map(|path| format!("/build/{id}{path}"));
        let own =
            [&own[..], &[format!("/build/{id}/file/{}/{}?", log.hash, log.size_bytes)]].concat();
        let others = [
            "/?",
            "/builds?",
            "/history?target=//:broken&",
            "/trends?",
            "/tests?",
            "/usage?",
            "/flaky?",
        ];
        for path in
            own.iter().map(String::as_str).chain(others.into_iter().filter(|_| seed == SEEDS - 1))
        {
            for format in ["html", "json"] {
                let (status, body) = page(&pages, &format!("{path}format={format}")).await;
                assert_eq!(status, 200, "{path}: {body}");
                texts.push((path.to_owned(), body));
            }
        }
        assert!(builds.console(&id).await.contains("got <redacted>"));
    }
    texts.push(("the log".to_owned(), node.log()));
    node.stop();
    // The CAS has the action's output as the client uploaded it.
    fs::remove_dir_all(directory.path().join("segments")).unwrap();
    read_all(directory.path(), &mut texts);
    let mut leaks = Vec::new();
    for (seed, option, secret) in &secrets {
        let place = texts.iter().find(|(_, text)| text.contains(secret));
        leaks.extend(place.map(|(place, _)| format!("seed {seed}, {option}: {place}")));
    }
    assert!(leaks.is_empty(), "{} leaks: {:#?}", leaks.len(), &leaks[..leaks.len().min(30)]);
}

/// The options whose values Bazel passes to actions.
fn is_passed_to_actions(option: &str) -> bool {
    ["action_env", "--test_", "--define", "opt=", "--//"].iter().any(|part| option.contains(part))
}

pub(super) fn passed_test(log: &str) -> Event {
    let uri = format!("bytestream://node/blobs/{}/{}", digest(log.as_bytes()).hash, log.len());
    let result = bep::TestResult {
        status: bep::TestStatus::Passed.into(),
        test_action_output: vec![bep::File { name: "test.log".to_owned(), uri }],
        ..Default::default()
    };
    let id = ids::TestResultId { label: "//:test".to_owned(), run: 1, shard: 1, attempt: 1 };
    Event::BazelEvent(any(&bep::BuildEvent {
        id: Some(bep::BuildEventId { id: Some(ids::Id::TestResult(id)) }),
        payload: Some(Payload::TestResult(result)),
    }))
}

/// Uploads a failure and a pass of a test, each with this log.
async fn upload_flaky_test(client: &Client, build: &str, job: &Job, log: &str) {
    let from = build_metadata(build, "//:test", "TestRunner");
    client.put(job.blobs()).await;
    let stdout_digest = client.put([log.to_owned().into()]).await.pop();
    drop(client.get_result(&job.digest(), &from).await);
    for exit_code in [1, 0] {
        let stdout_digest = stdout_digest.clone();
        let result = ActionResult { exit_code, stdout_digest, ..Default::default() };
        client.put_result(&job.digest(), result, &from).await;
    }
}

#[tokio::test]
async fn values_stay_masked_after_a_restart_and_in_what_comes_from_the_cas() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let start = || start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let (mut node, mut builds) = start();
    let (mut secrets, mut texts) = (Vec::new(), Vec::new());
    for seed in 0..SEEDS / 2 {
        let ((options, pieces, values), id) = (random_options(seed), format!("seed-{seed}"));
        let values = values.into_iter().zip(OPTIONS).filter(|(_, one)| is_passed_to_actions(one));
        let text = output(&[], &values.map(|(value, _)| value).collect::<Vec<_>>());
        let log = format!("passed\n{text}");
        let (stream, mut events) = (build(&id), events(seed, &options, &text));
        events.insert(events.len() - 1, passed_test(&log));
        let mut requests = (1..).zip(events).map(|(number, event)| stream.request(number, event));
        builds.send(requests.by_ref().take(4)).await.unwrap();
        node.stop();
        (node, builds) = start();
        let client = node.client().await;
        client.put([text.clone().into()]).await;
        // Nothing in this command marks the values as secret.
        let job = Job::new(&["echo", &text]).variable("DATA", &text).outputs(&["out"]);
        upload_flaky_test(&client, &id, &job, &log).await;
        builds.send(requests).await.unwrap();
        let (action, log) = (job.digest(), digest(log.as_bytes()));
        let mut paths = vec![
            format!("/build/{id}?"),
            format!("/build/{id}/console?"),
            format!("/build/{id}/target?label=//:test&"),
            format!("/build/{id}/file/{}/{}?name=test.log&", log.hash, log.size_bytes),
            format!("/action/{}/{}?", action.hash, action.size_bytes),
            "/flaky?".to_owned(),
        ];
        paths.extend((seed > 0).then(|| format!("/build/{id}/explain?")));
        for path in
            paths.iter().flat_map(|path| ["html", "json"].map(|to| format!("{path}format={to}")))
        {
            let (status, body) = page(&pages, &path).await;
            assert!(status == 200 && body.contains("got "), "{path}: {body}");
            texts.push((path, body));
        }
        // Neither a missing log nor one that is too large to mask falls back to the raw blob.
        for (size, expected) in [(1, 404), (33 << 20, 403)] {
            let path = format!("/build/{id}/file/{}/{size}?name=test.log", log.hash);
            assert_eq!(page(&pages, &path).await.0, expected, "{path}");
        }
        secrets.extend(pieces);
        let request = ReadKeptFileRequest { name: name(&id), hash: "fingerprints".to_owned() };
        assert!(builds.queries().read_kept_file(request).await.is_err());
    }
    node.stop();
    fs::remove_dir_all(directory.path().join("segments")).unwrap();
    read_all(directory.path(), &mut texts);
    texts.retain(|(_, text)| secrets.iter().any(|secret| text.contains(secret)));
    assert!(texts.is_empty(), "{:#?}", texts.iter().map(|(place, _)| place).collect::<Vec<_>>());
}

#[tokio::test]
async fn without_events_a_log_loses_the_values_that_its_command_names() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let (node, _) = start_cache(directory.path(), &[("METRICS__LISTEN", &pages)]);
    let job = Job::new(&["test", "--token", "hunter1", "hunter2"]).variable("PASSWORD", "hunter2");
    let client = node.client().await;
    upload_flaky_test(&client, "buck2", &job, "got hunter1 and hunter2").await;
    let action = format!("/action/{}/{}?format=json", job.digest().hash, job.digest().size_bytes);
    let flaky =
        Command::new(binary()).args(["flaky", "--logs", "--node", &node.address()]).output();
    for text in [
        page(&pages, &action).await.1,
        page(&pages, "/flaky?format=json").await.1,
        String::from_utf8(flaky.unwrap().stdout).unwrap(),
    ] {
        assert!(
            text.contains("got <redacted> and <redacted>") && !text.contains("hunter"),
            "{text}"
        );
    }
}

/// Overwrites all files below a directory with zeros.
fn erase(path: &Path) {
    match fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| erase(&entry.unwrap().path())),
        Err(_) => fs::write(path, vec![0; path.metadata().unwrap().len() as usize]).unwrap(),
    }
}

#[tokio::test]
async fn values_of_harmless_names_stay_hidden_after_a_restart_and_with_unreadable_events() {
    let (directory, pages) = (tempfile::tempdir().unwrap(), free_address());
    let settings = [("METRICS__LISTEN", &*pages), ("BUILDS__SHOWN_VARIABLES", "TEAM")];
    let (mut node, builds) = start_cache(directory.path(), &settings);
    let word = |seed: String| -> String {
        random_bytes(&seed, 9).iter().map(|byte| char::from(b'a' + byte % 26)).collect()
    };
    let lists = ["/?", "/builds?", "/flaky?", "/nonreproducible?", "/tests?", "/usage?"];
    let (mut paths, mut values) = (Vec::from(lists.map(str::to_owned)), Vec::new());
    for seed in 0..3 {
        let mut job = Job::new(&["test"]).outputs(&["out"]);
        job = job.variable("MODE", "by-build").variable("TEAM", "by-operator");
        let mut options = vec!["--build_metadata=ALLOW_ENV=MODE".to_owned()];
        for number in 0..20 {
            let name = word(format!("name {number}")).to_uppercase();
            let value = word(format!("value {seed} {number}"));
            // A rule sets the variables that no option has.
            let option = ["test_env", "action_env", "client_env"].get(number % 4);
            options.extend(option.map(|option| format!("--{option}={name}={value}")));
            job = job.variable(&name, &value);
            values.push(value);
        }
        let (id, action) = (format!("seed-{seed}"), job.digest());
        upload_flaky_test(&node.client().await, &id, &job, "log").await;
        let (stream, events) = (build(&id), events(seed, &options, "text"));
        builds.send((1..).zip(events).map(|(at, event)| stream.request(at, event))).await.unwrap();
        let own = ["?", "/explain?", "/executions?", "/targets?", "/compare?with=seed-0&"];
        paths.extend(own.map(|path| format!("/build/{id}{path}")));
        paths.push(format!("/action/{}/{}?", action.hash, action.size_bytes));
    }
    for state in ["new", "restarted", "unreadable"] {
        if state == "restarted" {
            node.stop();
            node = start_cache(directory.path(), &settings).0;
        } else if state == "unreadable" {
            erase(&directory.path().join("invocations"));
        }
        let mut all = String::new();
        for path in &paths {
            let (status, body) = page(&pages, &format!("{path}format=json")).await;
            assert!(status == 200 || state == "unreadable", "{state}, {path}: {body}");
            assert!(!values.iter().any(|value| body.contains(value)), "{state}, {path}: {body}");
            all += &body;
        }
        assert!(all.contains("<changed>"), "{state}");
        let shown = ["by-build", "by-operator"].map(|value| all.contains(value));
        assert_eq!(shown, [state != "unreadable"; 2], "{state}");
    }
}

#[tokio::test]
async fn a_diff_is_hidden_from_other_callers_and_from_pages_without_a_login() {
    for (grants, is_admin) in [("anonymous * all", true), ("anonymous * read+write", false)] {
        let pages = free_address();
        let node = Node::temporary(&[("METRICS__LISTEN", &pages), ("AUTH__GRANTS", grants)]);
        for (id, content) in [("old", "hunter1"), ("new", "hunter2")] {
            let job = Job::new(&["test"]).inputs(InputTree::new().file("a.xml", content));
            upload_flaky_test(&node.client().await, id, &job.outputs(&["out"]), "log").await;
        }
        let text = node.run("explain", &["--build=new"]).1;
        assert!(text.contains("a.xml") && text.contains("+hunter2") == is_admin, "{text}");
        let (_, body) = page(&pages, "/build/new/explain").await;
        assert!(body.contains("a.xml") && !body.contains("hunter"), "{body}");
    }
}

#[tokio::test]
async fn a_diff_is_shown_to_the_builds_own_caller() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = directory.path().join("tokens");
    let line = |name: &str| format!("{name} {}\n", digest(name.as_bytes()).hash);
    fs::write(&tokens, line("own") + &line("other")).unwrap();
    let node = Node::temporary(&[
        ("AUTH__TOKENS", tokens.to_str().unwrap()),
        ("AUTH__GRANTS", "* * read+write"),
    ]);
    let client = Client::connect(&format!("token:own@{}", node.address())).await;
    for (id, content) in [("old", "hunter1"), ("new", "hunter2")] {
        let job = Job::new(&["test"]).inputs(InputTree::new().file("a.xml", content));
        upload_flaky_test(&client, id, &job.outputs(&["out"]), "log").await;
    }
    for (token, is_shown) in [("own", true), ("other", false)] {
        let output =
            node.command("explain").arg("--build=new").env("RINGFORGE_TOKEN", token).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(text.contains("a.xml") && text.contains("+hunter2") == is_shown, "{text}");
    }
}
