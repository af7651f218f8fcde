//! The status pages and their JSON, and the pages in a real browser. Names that clients choose must
//! never become markup.

use crate::metrics::Fixture;
use proto::reapi::{Digest, RequestMetadata};
use ringforge_tests::{
    action::{InputTree, Job},
    browser::Browser,
    client::{Client, add_request_metadata, digest},
    require_root, until,
};
use serde_json::Value;
use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
};
use tonic::Request;

pub(crate) const HOSTILE: &str = "<script>alert(1)</script>\"'><img src=x onerror=alert(2)>";

/// Executes a job with the request metadata of a build tool.
async fn execute(client: &Client, job: &Job, instance: &str, target: &str) {
    client.put(job.blobs()).await;
    let mut request_message = job.request();
    instance.clone_into(&mut request_message.instance_name);
    let mut request = Request::new(request_message);
    let metadata = RequestMetadata {
        target_id: target.to_owned(),
        action_mnemonic: "Genrule".to_owned(),
        tool_invocation_id: "build-1".to_owned(),
        ..RequestMetadata::default()
    };
    add_request_metadata(&mut request, &metadata);
    let mut stream = client.execution.clone().execute(request).await.unwrap().into_inner();
    while let Some(operation) = stream.message().await.unwrap() {
        if operation.done {
            return;
        }
    }
    panic!("the stream has ended before the action");
}

pub(crate) fn percent_encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

fn path(kind: &str, digest: &Digest, instance: &str) -> String {
    let Digest { hash, size_bytes } = digest;
    format!("/{kind}/{hash}/{size_bytes}?instance={}", percent_encoded(instance))
}

/// Executes a job all of whose names are markup, one that fails, and twelve that succeed. Returns
/// the first two.
async fn execute_jobs(fixture: &Fixture) -> (Job, Job) {
    let subdirectory = InputTree::new().file("inner.txt", "inside");
    let inputs = InputTree::new().file("in&<b>put", "x").directory("<i>folder", subdirectory);
    let name = "<b onmouseover=alert(3)>";
    let script = format!("printf '%s' \"$V\"; mkdir d; echo x > d/out; echo x > '{name}'");
    let hostile = Job::shell(&script).inputs(inputs).variable("V", HOSTILE).outputs(&[name, "d"]);
    execute(&fixture.client, &hostile, "in<st>ance", HOSTILE).await;
    let failing = Job::shell("echo because >&2; exit 7");
    execute(&fixture.client, &failing, "", "//app:broken").await;
    for number in 0..12 {
        let job = Job::shell(&format!("echo {number}"));
        execute(&fixture.client, &job, "", &format!("//app/some/package:target_{number}")).await;
    }
    (hostile, failing)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pages_show_actions_and_escape_what_clients_send() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let (hostile, failing) = execute_jobs(&fixture).await;
    let action = fixture.get(&path("action", &hostile.digest(), "in<st>ance"));
    let inputs = fixture.get(&path("directory", &hostile.inputs.digest(), "in<st>ance"));
    let overview = fixture.get("/");
    let build = |instance| fixture.get(&format!("/build/build%2D1?instance={instance}"));
    for (response, texts) in [
        (&build(""), &["By target", "exit 7", "//app:broken", "Slowest actions"][..]),
        (&build("in%3Cst%3Eance"), &["By target", "alert(1)"]),
        (&fixture.get("/builds"), &["href=\"/build/build-1?instance=in%3Cst%3Eance\""]),
        (
            &overview,
            &["exit 7", "//app:broken", "Genrule", "Cores", "Settings", "in&lt;st&gt;", ">tonic/"],
        ),
        (
            &action,
            &[
                "alert(1)",
                "in&amp;&lt;b&gt;put",
                "&lt;i&gt;folder/",
                "stdout",
                "d/</a>",
                "peak memory",
                "href=\"/build/build-1\"",
            ],
        ),
        (&inputs, &["in&amp;&lt;b&gt;put", "&lt;i&gt;folder/"]),
    ] {
        assert_eq!(response.status, 200, "{response:?}");
        for header in ["content-security-policy: default-src 'none';", "nosniff", "no-store"] {
            assert!(response.headers.contains(header), "{header}: {}", response.headers);
        }
        for text in texts {
            assert!(response.body.contains(text), "{text}: {}", response.body);
        }
        let body = response.body.replace("<script src=/status.js></script>", "");
        for markup in ["<script", "<img", "<b onmouseover", "<b>put", "<i>", "<st>"] {
            assert!(!body.contains(markup), "{markup}: {body}");
        }
    }
    let address = format!("grpc://{}", fixture.node.address());
    assert!(overview.body.contains(&format!("build --remote_executor={address}")));
    let failed = fixture.get(&path("action", &failing.digest(), ""));
    let again =
        format!("ringforge run --node {address} --again --action {}/", failing.digest().hash);
    let places = ["because", &again, "<h2>Command</h2>"].map(|text| failed.body.find(text));
    assert!(places[0].is_some() && places.is_sorted(), "{places:?}: {}", failed.body);
    for (path, status) in [
        ("/action/abc/1".to_owned(), 400),
        (format!("/action/{}/-1", "0".repeat(64)), 400),
        (path("action", &digest(b"never"), ""), 404),
        (path("tree", &digest(b"never"), ""), 404),
        ("/build/never".to_owned(), 404),
        ("/nothing".to_owned(), 404),
    ] {
        assert_eq!(fixture.get(&path).status, status, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn output_is_shown_in_color_as_json_and_as_a_download() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let job = Job::shell(r"printf '9%%\r\033[Ka.c: \033[01;31merror:\033[m <no>\r\n' >&2; exit 1");
    execute(&fixture.client, &job, "", "//app:colors").await;
    let path = path("action", &job.digest(), "");
    let page = fixture.get(&path).body;
    let shown = "<pre class=console>a.c: <span class=\"bold fg1\">error:</span> &lt;no&gt;\n</pre>";
    assert!(page.contains(shown), "{page}");
    let json = fixture.get_with(&path, "Accept: application/json\r\n");
    assert_eq!(json.body, fixture.get(&format!("{path}&format=json")).body);
    let view: Value = serde_json::from_str(&json.body).unwrap();
    let raw = "9%\r\x1b[Ka.c: \x1b[01;31merror:\x1b[m <no>\r\n";
    assert_eq!((&view["run"]["exit_code"], &view["stderr"]["text"]), (&1.into(), &raw.into()));

    let large = "<script>alert(1)</script>".repeat(100_000);
    let Digest { hash, size_bytes } = fixture.client.put([large.clone().into()]).await.remove(0);
    let file = fixture.get(&format!("/blob/{hash}/{size_bytes}?name=out%2Fa%22%0D%0A.html"));
    assert!(file.body == large, "{}", file.headers);
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("content-disposition", "attachment; filename*=UTF-8''a%22%0D%0A.html"),
        ("content-security-policy", "default-src 'none'; sandbox"),
        ("x-content-type-options", "nosniff"),
    ] {
        assert_eq!(file.header(name), Some(value));
    }
    assert_eq!(fixture.get(&format!("/blob/{hash}/1")).status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn json_metrics_and_log_report_the_same_actions() {
    require_root!();
    let fixture = Fixture::start(&[("CPUS__SHARDS", "2")]).await;
    execute_jobs(&fixture).await;
    let json = |path: &str| -> Value { serde_json::from_str(&fixture.get(path).body).unwrap() };
    let cores = json("/debug/cores");
    assert_eq!(cores["cores"].as_array().unwrap().len(), 2);
    assert!(cores["cores"][0]["busy_seconds"].as_f64().unwrap() > 0.0);
    let actions = json("/debug/actions");
    assert_eq!(actions["recent"].as_array().unwrap().len(), 14);
    let failed = &actions["failed"][0];
    assert_eq!(failed["target"], "//app:broken");
    assert_eq!(failed["end"], "failure");
    assert_eq!(failed["exit_code"], 7);
    assert!(failed["seconds"]["run"].as_f64().is_some(), "{failed}");
    assert!(failed["used"]["memory_bytes_max"].as_u64().unwrap() > 100_000, "{failed}");
    assert!(failed["used"]["inputs"]["linked_files"].as_u64().is_some(), "{failed}");

    let page = fixture.node.metrics();
    let value = |series: &str| page.value(series).unwrap();
    assert_eq!(value("ringforge_executions_ended_total{end=\"failure\"}"), 1.0);
    assert_eq!(value("ringforge_executions_ended_total{end=\"success\"}"), 13.0);
    assert_eq!(value("ringforge_execution_stage_seconds_count{stage=\"queue\"}"), 14.0);
    let misses = "ringforge_lookups_total{instance=\"\",asked=\"result\",found=\"false\"}";
    assert_eq!(value(misses), 13.0);
    assert!(page.sum("ringforge_core_requests_total") > 0.0);
    // Only the action that failed has a line in the log.
    let mut line = String::new();
    until("the log has one line about the failed action", || {
        let log = fixture.node.log();
        let mut lines = log.lines().filter(|line| line.contains("an action failed"));
        line = lines.next().unwrap_or_default().to_owned();
        !line.is_empty() && lines.next().is_none()
    });
    for part in ["//app:broken", "Genrule", "exit_code=7", "run_ms="] {
        assert!(line.contains(part), "{part}: {line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn refused_actions_are_shown_with_their_reason() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let job = Job::shell("true").platform(&[("no-such-<b>property", "x")]);
    fixture.client.put(job.blobs()).await;
    let refused = fixture.client.execute(job.request()).await.unwrap_err();
    until("the refusal is recorded", || fixture.get("/").body.contains("Recent refusals"));
    let page = fixture.get("/").body;
    assert!(page.contains("no-such-&lt;b&gt;property") && !page.contains("<b>property"), "{page}");
    assert!(page.contains("Refused requests") && page.contains("<th scope=row>Execute"), "{page}");
    let actions: Value = serde_json::from_str(&fixture.get("/debug/actions").body).unwrap();
    let recorded = &actions["refused"][0];
    assert_eq!(recorded["end"], "refused");
    assert!(recorded["why"].as_str().unwrap().ends_with(refused.message()), "{recorded}");
    assert!(fixture.get(&path("action", &job.digest(), "")).body.contains("no-such-&lt;b&gt;"));
    let ended = "ringforge_executions_ended_total{end=\"refused\"}";
    assert_eq!(fixture.node.metrics().value(ended), Some(1.0));
    assert!(fixture.node.log().contains("an action was refused"), "{}", fixture.node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn metrics_pages_decides_which_hosts_get_pages() {
    for (pages, for_localhost, for_other_host) in
        [("local", 200, 403), ("all", 200, 200), ("none", 403, 403)]
    {
        let settings = [("EXECUTION__ENABLED", "false"), ("METRICS__PAGES", pages)];
        let fixture = Fixture::start(&settings).await;
        for path in ["/", "/status.css", "/debug/cores"] {
            assert_eq!(fixture.get(path).status, for_localhost, "{pages} {path}");
            let request = format!("GET {path} HTTP/1.1\r\nHost: elsewhere.example:80\r\n\r\n");
            assert_eq!(fixture.send(&request).status, for_other_host, "{pages} {path}");
        }
        assert_eq!(fixture.get("/metrics").status, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn several_clients_can_read_pages_at_once() {
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "false")]).await;
    let read_pages = |address: String| {
        for path in ["/", "/debug/cores", "/debug/actions", "/metrics"].repeat(10) {
            let mut stream = TcpStream::connect(&address).unwrap();
            write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        }
    };
    let address = || fixture.metrics_address.clone();
    let readers: Vec<_> =
        (0..4).map(|_| address()).map(|at| thread::spawn(move || read_pages(at))).collect();
    readers.into_iter().for_each(|reader| reader.join().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_browser_shows_the_pages_on_wide_and_narrow_screens_in_light_and_dark() {
    require_root!();
    let fixture = Fixture::start(&[]).await;
    let (hostile, _) = execute_jobs(&fixture).await;
    let url = |path: &str| format!("http://{}{path}", fixture.metrics_address);
    let action = path("action", &hostile.digest(), "in<st>ance");
    let mut browser = Browser::start();
    for (page, text) in
        [("/", "Recent failures"), (&*action, "Environment"), ("/build/build-1", "By target")]
    {
        let mut screenshots = Vec::new();
        for (width, scheme, scripts) in [
            (1280, "light", true),
            (1280, "dark", false),
            (400, "light", false),
            (400, "dark", true),
        ] {
            browser.emulate(width, scheme, scripts);
            browser.open(&url(page));
            let description = format!("{page} {width} {scheme}");
            let page_width =
                browser.evaluate("document.documentElement.scrollWidth").as_u64().unwrap();
            assert!(page_width <= u64::from(width), "{description}: {page_width} pixels wide");
            let text_on_page = browser.evaluate("document.body.innerText");
            assert!(text_on_page.as_str().unwrap().contains(text), "{description}: {text_on_page}");
            let screenshot = browser.screenshot();
            // An empty page has a third of that.
            assert!(screenshot.len() > 20_000, "{description}: {} bytes", screenshot.len());
            assert!(!screenshots.contains(&screenshot), "{description} looks like another");
            if let Some(directory) = std::env::var_os("RINGFORGE_TEST_PICTURES") {
                let name = format!("{text}-{width}-{scheme}.base64");
                std::fs::write(std::path::Path::new(&directory).join(name), &screenshot).unwrap();
            }
            screenshots.push(screenshot);
        }
    }
    browser.emulate(1280, "light", true);
    browser.open(&url("/"));
    let later_job = Job::shell("echo later");
    execute(&fixture.client, &later_job, "", "//app:later").await;
    until("the open page shows a new action without a reload", || {
        let text_on_page = browser.evaluate("document.body.innerText");
        text_on_page.as_str().unwrap().contains("//app:later")
    });
    assert_eq!(browser.errors, Vec::<String>::new());
}
