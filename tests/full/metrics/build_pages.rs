//! The pages for build events: their content, their JSON, and how they behave in a real browser.

use crate::metrics::{
    Fixture,
    build_events::{
        Publisher, built_target, console, details, failed_action, failed_test, file, tool_logs,
    },
    login::{self, bearer, token},
    status_pages::{HOSTILE, percent_encoded},
};
use proto::{
    bes::build_event::Event,
    reapi::{BatchUpdateBlobsRequest, GetActionResultRequest, RequestMetadata},
};
use ringforge_tests::{
    browser::Browser,
    client::{add_request_metadata, digest},
    until,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tonic::Request;

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

pub(crate) fn view(fixture: &Fixture, path: &str) -> Value {
    let response = fixture.get_with(path, "Accept: application/json\r\n");
    assert_eq!(response.status, 200, "{path}: {response:?}");
    serde_json::from_str(&response.body).unwrap()
}

fn texts<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|item| item[field].as_str().unwrap()).collect()
}

fn visible_text(browser: &mut Browser) -> String {
    browser.evaluate("document.body.innerText").as_str().unwrap().to_owned()
}

/// Looks up an action for a build, and waits until the node has counted the miss.
async fn miss(fixture: &Fixture, id: &str, instance: &str, target: &str) {
    let mut request = Request::new(GetActionResultRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(digest(b"action")),
        ..GetActionResultRequest::default()
    });
    let metadata = RequestMetadata {
        target_id: target.to_owned(),
        action_mnemonic: target.to_owned(),
        tool_invocation_id: id.to_owned(),
        ..RequestMetadata::default()
    };
    add_request_metadata(&mut request, &metadata);
    fixture.client.action_cache.clone().get_action_result(request).await.unwrap_err();
    let path = format!("/build/{}?format=json", percent_encoded(id));
    until("the miss is counted", || {
        let page: Value = serde_json::from_str(&fixture.get(&path).body).unwrap();
        page["calls"]["summary"]["counts"]["misses"] == 1
    });
}

/// A failed build that has `text` in every field and file.
async fn publish_failed_build(fixture: &Fixture, instance: &str, text: &str) {
    let log = format!("\x1b[31mlog {text}\x1b[0m\n");
    let escaped = text.replace('<', "&lt;").replace('"', "&quot;");
    let xml = format!(
        "<testsuite><testcase classname=\"{escaped}\" name=\"{escaped}\">\
         <failure><![CDATA[case {text}]]></failure></testcase>\
         <testcase name=\"{escaped}\"><skipped message=\"{escaped}\"/></testcase></testsuite>"
    );
    let span = |cat, dur| json!({"cat": cat, "name": format!("span {text}"), "ts": 0, "dur": dur});
    let trace = [
        span("build phase marker", 0),
        span("action processing", 9000),
        span("action processing", 5000),
        span("critical path component", 9000),
        span("Remote execution queuing time", 2000),
    ];
    let trace = trace.map(|event| format!("{event},\n")).concat();
    let lcov = format!("SF:source {text}\nDA:1,1\nDA:2,0\nend_of_record\n");
    fixture.client.put([&log, &xml, &trace, &lcov].map(|text| text.clone().into())).await;
    let [stderr, test_log, output] = ["stderr", "test.log", text].map(|n| file(n, instance, &log));
    let outputs = vec![test_log, file("test.xml", instance, &xml), output.clone()];
    let logs =
        vec![file("profile", instance, &trace), file("coverage_report.lcov", instance, &lcov)];
    let events = (details(text).into_iter().chain(built_target(text, text, output)))
        .chain(failed_test(text, vec![outputs.clone(), outputs]))
        .chain([failed_action(text, stderr), tool_logs(logs)])
        .chain([console("[1 / 2]\n"), console(&format!("\r\x1b[1A\x1b[Kconsole {text}\n"))]);
    Publisher::start(fixture, text, instance, text).await.finish(events, 1).await;
    miss(fixture, text, instance, text).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_browser_shows_every_page_of_a_build_and_client_text_stays_text() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let text = format!("{HOSTILE}{}", "w".repeat(80));
    publish_failed_build(&fixture, "in<st>\"ance", &text).await;
    let encoded = percent_encoded(&text);
    let build = format!("/build/{encoded}");
    let summary = ["Failures", "log <", "case <", "Console", "console <", "span <", "By target"];
    let mut browser = Browser::start();
    let mut links = BTreeSet::new();
    for (path, expected) in [
        (format!("/builds?search={encoded}&user={encoded}"), &["failed", HOSTILE][..]),
        (build.clone(), &summary),
        (format!("{build}/console"), &["console <script>"]),
        (format!("{build}/targets?search={encoded}"), &["1 to 1 of 1"]),
        (format!("{build}/target?label={encoded}"), &["shard 2", "case <", "log <", "Outputs"]),
        (format!("{build}/explain"), &["Why was this not cached?", HOSTILE]),
        (format!("{build}/coverage"), &["50.0 %", "source <"]),
        (format!("{build}/compare?with={encoded}"), &["The other build", "No difference"]),
        (format!("{build}/executions?search={encoded}"), &["No execution matches"]),
        (format!("/tests?repository={encoded}"), &[HOSTILE, "✗"]),
        (format!("/usage?instance={encoded}"), &["CPU time"]),
        (format!("/history?target={encoded}"), &["failed", "1.5 s", HOSTILE]),
        (format!("/trends?branch={encoded}"), &["Cache hit rate", "Queue time"]),
    ] {
        for (width, scheme, scripts) in [(1280, "light", true), (400, "dark", false)] {
            browser.emulate(width, scheme, scripts);
            browser.open(&format!("http://{}{path}", fixture.metrics_address));
            browser.evaluate("[...document.querySelectorAll('details')].map(it => it.open = true)");
            let shown = visible_text(&mut browser);
            let mut rest = &*shown;
            for text in expected {
                rest = rest.split_once(text).unwrap_or_else(|| panic!("{text}: {shown}")).1;
            }
            assert!(!shown.contains("[1 / 2]") && !shown.contains("&lt;"), "{shown}");
            let injected = "document.querySelectorAll('script:not([src]), img, st').length";
            assert_eq!(browser.evaluate(injected), 0, "{path}");
            let page_width = browser.evaluate("document.documentElement.scrollWidth");
            assert!(page_width.as_u64().unwrap() <= width.into(), "{path}: {page_width} pixels");
        }
        let found = "[...document.querySelectorAll('main a')].map(a => a.getAttribute('href'))";
        links.extend(serde_json::from_value::<Vec<String>>(browser.evaluate(found)).unwrap());
        assert!(view(&fixture, &path).is_object());
    }
    assert!(links.iter().any(|link| link.contains("/file/")), "{links:?}");
    for link in &links {
        assert_eq!(fixture.get(link.split('#').next().unwrap()).status, 200, "{link}");
    }
    browser.open(&format!("http://{}{build}", fixture.metrics_address));
    let color = "getComputedStyle(document.querySelector('.failure .console span')).color";
    assert_eq!(browser.evaluate(color), "rgb(255, 123, 114)");
    assert_eq!(browser.errors, Vec::<String>::new());
    let timeline = &view(&fixture, &build)["timeline"];
    assert_eq!([&timeline["lanes"], &timeline["critical_path"][0]["queue_ms"]], [2, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_overview_offers_the_lines_that_turn_build_events_on() {
    let (fixture, _files) = login::start(&[]).await;
    let lines = format!(
        "build --bes_backend=grpc://{}\n\
         build --bes_header=authorization=&quot;Bearer TOKEN&quot;\n\
         build --bes_results_url=http://localhost/build/</pre>",
        fixture.node.address()
    );
    let page = fixture.get_with("/", &bearer("boss")).body;
    assert!(page.contains(&lines), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn open_pages_follow_a_running_build() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let mut browser = Browser::start();
    browser.open(&format!("http://{}/builds", fixture.metrics_address));
    let mut build = Publisher::start(&fixture, "live", "", "test").await;
    let badge = "document.querySelector('.status')?.innerText";
    until("the list shows the build", || browser.evaluate(badge) == "running");
    browser.click("table.builds a");
    build.send([console("Compiling main.cc\n")]).await;
    until("the page shows the log", || visible_text(&mut browser).contains("Compiling main.cc"));
    build.finish([], 0).await;
    until("the page shows the end", || browser.evaluate(badge) == "succeeded");
    until("the page stops refreshing", || {
        browser.evaluate("document.querySelector('[data-refresh]') === null") == true
    });
    assert_eq!(browser.errors, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_list_joins_builds_with_and_without_events_and_filters_them() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    Publisher::start(&fixture, "job-10", "", "ann").await.finish(details("main"), 0).await;
    Publisher::start(&fixture, "job-20", "ci", "bob").await.finish(details("fix"), 1).await;
    miss(&fixture, "job-10", "", "//bazel:target").await;
    miss(&fixture, "job-2", "", "//buck2:target").await;
    for (query, expected) in [
        ("", &["job-10", "job-2", "job-20"][..]),
        ("search=JOB-2", &["job-2", "job-20"]),
        ("search=127.0.0.1", &["job-2"]),
        ("search=ann+main", &["job-10"]),
        ("user=bob&command=&instance=", &["job-20"]),
        ("branch=main&commit=ma", &["job-10"]),
        ("status=failed", &["job-20"]),
        ("instance=ci", &["job-20"]),
        ("before=1", &[]),
    ] {
        let list = view(&fixture, &format!("/builds?{query}"));
        let mut ids = texts(&list["builds"], "id");
        ids.sort_unstable();
        assert_eq!(ids, expected, "{query}");
    }
    assert_eq!(view(&fixture, "/builds?user=ann")["builds"][0]["misses"], 1);
    for (id, has_events, target) in [("job-1", true, "//bazel:"), ("job-2", false, "//buck2:")] {
        let page = fixture.get(&format!("/build/{id}")).body;
        assert!(page.contains(target) && page.contains("Why was this not cached?"), "{page}");
        assert_eq!(page.contains("sent no build events"), !has_events, "{page}");
    }
    for (path, status) in [
        ("/builds?status=green", 400),
        ("/builds?before=noon", 400),
        ("/trends?days=0", 400),
        ("/build/job-10/console?offset=-1", 400),
        ("/build/job-10/console?offset=18446744073709551615", 200),
        ("/build/job-10/targets?offset=4294967295", 200),
        ("/build/job-10/target", 400),
        ("/build/job-10/target?label=//no:such", 404),
        ("/build/job-10/file/abc/1", 400),
        ("/history", 200),
        ("/history?target=//no:such", 200),
    ] {
        assert_eq!(fixture.get(path).status, status, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_large_build_is_shown_in_parts_and_dropped_events_are_reported() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let log: String = (0..120_000).map(|line| format!("line {line}\n")).collect();
    let target = |number| built_target(&format!("//:t{number:03}"), "rule", file("out", "", "x"));
    let malformed = Event::BazelEvent(prost_types::Any {
        type_url: "type.googleapis.com/build_event_stream.BuildEvent".into(),
        value: vec![0xff],
    });
    let events = (0..250).flat_map(target).chain([console(&log), malformed]);
    Publisher::start(&fixture, "large", "", "build").await.finish(events, 0).await;
    let page = fixture.get("/build/large").body;
    for text in ["line 119999", "All 250 targets", "were dropped", "<pre class=console>line "] {
        assert!(page.contains(text), "{text}");
    }
    assert!(page.len() < 200_000, "{}", page.len());
    let mut paged = String::new();
    while paged.len() < log.len() {
        let part = view(&fixture, &format!("/build/large/console?offset={}", paged.len()));
        paged += part["console"]["text"].as_str().filter(|text| !text.is_empty()).unwrap();
    }
    // HTTP/1.0 has no chunked encoding.
    let download = fixture.send("GET /build/large/console.log HTTP/1.0\r\n\r\n");
    assert!(paged == log && download.body == log, "{}", download.headers);
    let last = view(&fixture, "/build/large/targets?offset=248");
    assert_eq!(texts(&last["targets"], "label"), ["//:t248", "//:t249"]);
}

fn case(name: &str, status: &str, millis: u64, message: &str) -> Value {
    json!({"class": "", "name": name, "status": status, "duration_ms": millis, "message": message})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn test_cases_come_from_the_xml_file_of_each_shard() {
    let fixture = Fixture::start(&[CACHE_ONLY]).await;
    let deep = format!("{}<testcase name='deep'/>", "<a>".repeat(100_000));
    let files = [
        (
            "<testsuites><testsuite><testcase name='a&amp;b' time='1.5'/>\
             <testcase name='off' status='notrun'/></testsuite></testsuites>",
            json!([case("a&b", "PASSED", 1500, ""), case("off", "SKIPPED", 0, "")]),
            false,
        ),
        (
            "<testcase name='f'><failure message='1 &lt; 0'>at f: 1 &lt; &#48;</failure>\
             <error message='crashed'/><system-out>noise</system-out></testcase>",
            json!([case("f", "FAILED", 0, "at f: 1 < 0\ncrashed\n")]),
            false,
        ),
        (
            "<!DOCTYPE t [<!ENTITY e 'long'>]><testcase name='e'><error>&e;</error></testcase>",
            json!([case("e", "FAILED", 0, "\u{fffd}\n")]),
            false,
        ),
        (&deep, json!([]), true),
        ("<s><testcase name='a' time='-x'/><testc", json!([case("a", "PASSED", 0, "")]), true),
    ];
    fixture.client.put(files.iter().map(|(xml, ..)| xml.to_string().into())).await;
    let shards = files.iter().map(|(xml, ..)| vec![file("test.xml", "", xml)]).collect();
    Publisher::start(&fixture, "b", "", "test").await.finish(failed_test("//:t", shards), 3).await;
    for (shard, (_, expected, is_malformed)) in (1..).zip(files) {
        let path = format!("/build/b/target?label=//:t&attempt=1-{shard}-1");
        let cases = &view(&fixture, &path)["attempt"]["cases"];
        let listed = ["failed", "others"].map(|list| cases[list].as_array().unwrap().clone());
        assert_eq!(json!(listed.concat()), expected, "shard {shard}");
        assert_eq!(fixture.get(&path).body.contains("is malformed"), is_malformed, "{cases}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn build_events_and_their_files_stay_in_their_instance() {
    let (fixture, _files) = login::start(&[]).await;
    let secret = "blue's compiler error";
    let blob = proto::reapi::batch_update_blobs_request::Request {
        digest: Some(digest(secret.as_bytes())),
        data: secret.into(),
        compressor: 0,
    };
    let mut upload = Request::new(BatchUpdateBlobsRequest {
        instance_name: "blue".into(),
        requests: vec![blob],
        ..BatchUpdateBlobsRequest::default()
    });
    let authorization = format!("Bearer {}", token("blue")).parse().unwrap();
    upload.metadata_mut().insert("authorization", authorization);
    fixture.client.cas.clone().batch_update_blobs(upload).await.unwrap();
    // Both teams name the blob, but only blue may read its instance.
    for team in ["red", "blue"] {
        let events = failed_test("//:t", vec![vec![file("test.log", "blue", secret)]]);
        let names = [&format!("{team}-events"), team, team];
        Publisher::start_as(&fixture, names, Some(token(team))).await.finish(events, 3).await;
    }
    let blob =
        format!("file/{}/{}?cas_instance=blue", digest(secret.as_bytes()).hash, secret.len());
    for (path, text) in [
        ("/builds", "blue-events"),
        ("/history?target=//:t", "blue-events"),
        ("/trends?user=blue", "Cache hit rate"),
        ("/build/blue-events", "compiler error"),
        ("/build/blue-events/targets", "//:t"),
        ("/build/blue-events/console", "Download"),
        ("/build/blue-events/target?label=//:t", "compiler error"),
        (&format!("/build/blue-events/{blob}"), "compiler error"),
    ] {
        let shows = |team, path: &str| fixture.get_with(path, &bearer(team)).body.contains(text);
        assert!(shows("blue", path) && !shows("red", path), "{path}");
        if text == "compiler error" {
            assert!(!shows("red", &path.replace("blue-events", "red-events")), "{path}");
        }
    }
    // An administrator may not read the CAS, and so gets the copy that is kept with the build.
    let kept = fixture.get_with(&format!("/build/blue-events/{blob}"), &bearer("boss"));
    assert_eq!(kept.body, secret);
}
