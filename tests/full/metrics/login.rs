//! `metrics.pages: login`: credentials, sessions, and which instances each caller sees.

use crate::metrics::{Fixture, HttpResponse, status_pages::percent_encoded};
use proto::reapi::{GetActionResultRequest, RequestMetadata};
use ringforge_tests::{
    binary,
    browser::Browser,
    client::{add_request_metadata, digest},
    command, free_address, until,
};
use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};
use tempfile::TempDir;
use tonic::Request;

/// The password is `correct horse`, with bcrypt's lowest cost.
const HTPASSWD: &str = "ann:$2y$04$kTvd89G8VusnBT58Icwm7.9cXN8LltL/Lrr2uvxsfUovCSw/.pjpW\n";
const GRANTS: &str = "red red read+write, blue blue read+write, ann red read, boss * admin";

pub(crate) fn token(name: &str) -> String {
    format!("{name}-0123456789abcdefghij")
}

pub(crate) fn bearer(name: &str) -> String {
    format!("Authorization: Bearer {}\r\n", token(name))
}

fn write_tokens(files: &TempDir, names: &[&str]) {
    let line = |name: &&str| {
        let mut command = Command::new(binary());
        command.args(["token", name, "--stdin"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(token(name).as_bytes()).unwrap();
        child.wait_with_output().unwrap().stdout
    };
    fs::write(files.path().join("new"), names.iter().flat_map(line).collect::<Vec<_>>()).unwrap();
    fs::rename(files.path().join("new"), files.path().join("tokens")).unwrap();
}

/// A node on which the teams `red` and `blue` have each run one build in their own instance.
pub(crate) async fn start(more_settings: &[(&str, &str)]) -> (Fixture, TempDir) {
    let files = tempfile::tempdir().unwrap();
    write_tokens(&files, &["red", "blue", "boss", "nobody"]);
    fs::write(files.path().join("htpasswd"), HTPASSWD).unwrap();
    let [tokens, htpasswd] = ["tokens", "htpasswd"].map(|name| files.path().join(name));
    let settings = [
        ("EXECUTION__ENABLED", "false"),
        ("METRICS__PAGES", "login"),
        ("AUTH__TOKENS", tokens.to_str().unwrap()),
        ("AUTH__HTPASSWD", htpasswd.to_str().unwrap()),
        ("AUTH__GRANTS", GRANTS),
    ];
    let fixture = Fixture::start(&[&settings, more_settings].concat()).await;
    for team in ["red", "blue"] {
        let mut request = Request::new(GetActionResultRequest {
            instance_name: team.to_owned(),
            action_digest: Some(digest(b"action")),
            ..GetActionResultRequest::default()
        });
        let metadata = RequestMetadata {
            target_id: format!("//{team}:secret"),
            tool_invocation_id: format!("{team}-build"),
            ..RequestMetadata::default()
        };
        add_request_metadata(&mut request, &metadata);
        let authorization = format!("Bearer {}", token(team)).parse().unwrap();
        request.metadata_mut().insert("authorization", authorization);
        fixture.client.action_cache.clone().get_action_result(request).await.unwrap_err();
        until("the build is recorded", || {
            let page = fixture.get_with(&format!("/build/{team}-build"), &bearer(team));
            page.body.contains(":secret")
        });
    }
    (fixture, files)
}

fn post(fixture: &Fixture, path: &str, headers: &str, form: &str) -> HttpResponse {
    let length = form.len();
    fixture.send(&format!(
        "POST {path} HTTP/1.1\r\nHost: pages\r\n{headers}Content-Length: {length}\r\n\r\n{form}"
    ))
}

/// Logs in, and returns the `Cookie` header of the session.
fn log_in(fixture: &Fixture, form: &str) -> String {
    let response = post(fixture, "/login", "", form);
    let cookie = response.header("set-cookie").unwrap_or_else(|| panic!("{response:?}"));
    let (cookie, attributes) = cookie.split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; Max-Age=43200; HttpOnly; SameSite=Lax");
    format!("Cookie: {cookie}\r\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_caller_sees_the_instances_that_it_may_read() {
    let (fixture, _files) = start(&[]).await;
    let ann = log_in(&fixture, "name=ann&password=correct+horse");
    let callers = [String::new(), bearer("nobody"), ann, bearer("blue"), bearer("boss")];
    let empty = format!("{}/0", digest(b"").hash);
    for (path, statuses) in [
        ("/metrics", [200, 200, 200, 200, 200]),
        ("/status.css", [200, 200, 200, 200, 200]),
        ("/", [401, 403, 303, 303, 200]),
        ("/builds", [401, 403, 200, 200, 200]),
        ("/build/red-build", [401, 403, 200, 404, 200]),
        ("/build/red-build/explain", [401, 403, 200, 404, 200]),
        ("/build/red-build?format=json", [401, 403, 200, 404, 200]),
        (&format!("/action/{empty}?instance=blue"), [401, 403, 403, 200, 200]),
        (&format!("/directory/{empty}?instance=red"), [401, 403, 200, 403, 200]),
        (&format!("/tree/{empty}?instance=red"), [401, 403, 200, 403, 200]),
        (&format!("/blob/{empty}?instance=red"), [401, 403, 200, 403, 403]),
        ("/debug/actions", [401, 403, 403, 403, 200]),
        ("/debug/cores", [401, 403, 403, 403, 200]),
        ("/debug/profile?seconds=0", [401, 403, 403, 403, 400]),
    ] {
        let found = callers.each_ref().map(|caller| fixture.get_with(path, caller).status);
        assert_eq!(found, statuses, "{path}");
    }
    for (caller, expected) in callers[2..].iter().zip([[true, false], [false, true], [true, true]])
    {
        let list = fixture.get_with("/builds", caller).body;
        assert_eq!(["red-build", "blue-build"].map(|id| list.contains(id)), expected, "{list}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_login_refuses_bad_credentials_other_sites_and_foreign_redirects() {
    let (fixture, _files) = start(&[]).await;
    let valid = format!("password={}", token("red"));
    for (headers, form, status) in [
        ("", "password=wrong", 401),
        ("", "name=ann&password=wrong", 401),
        ("", "password=a%0D%0Ab", 400),
        ("", "", 401),
        ("Origin: http://elsewhere\r\n", &valid, 403),
        ("Origin: null\r\n", &valid, 403),
        ("Sec-Fetch-Site: same-site\r\n", &valid, 403),
        ("Origin: http://pages\r\n", &valid, 303),
    ] {
        let response = post(&fixture, "/login", headers, form);
        assert_eq!(response.status, status, "{headers} {form}: {response:?}");
        assert_eq!(response.header("set-cookie").is_some(), status == 303, "{response:?}");
    }
    assert_eq!(post(&fixture, "/logout", "Origin: http://elsewhere\r\n", "").status, 403);
    let behind_proxy = post(&fixture, "/login", "Origin: https://pages\r\n", &valid);
    assert!(behind_proxy.header("set-cookie").unwrap().ends_with("; Secure"));
    for (next, location) in [
        ("/build/a?b=c", "/build/a?b=c"),
        ("//elsewhere", "/"),
        ("/\\elsewhere", "/"),
        ("/\t/elsewhere", "/"),
        ("https://elsewhere", "/"),
    ] {
        let form = format!("{valid}&next={}", percent_encoded(next));
        assert_eq!(post(&fixture, "/login", "", &form).header("location"), Some(location));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_session_is_valid_on_nodes_with_the_same_secret_until_its_token_is_revoked() {
    let start_with_secret = async || {
        let gossip = free_address();
        start(&[("CLUSTER__LISTEN", &gossip), ("CLUSTER__SECRET", "the secret of this test")]).await
    };
    let (first, files) = start_with_secret().await;
    let session = log_in(&first, &format!("password={}", token("red")));
    assert_eq!(start_with_secret().await.0.get_with("/builds", &session).status, 200);
    assert_eq!(start(&[]).await.0.get_with("/builds", &session).status, 401);
    assert_eq!(first.get_with("/builds", &session).status, 200);
    write_tokens(&files, &["blue"]);
    first.node.signal("HUP");
    until("the session has ended", || first.get_with("/builds", &session).status == 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_logout_ends_the_session_on_all_nodes() {
    let gossip = [(); 2].map(|()| free_address());
    let start_node = async |id: &str, listen: &str| {
        start(&[
            ("EXECUTION__NODE_ID", id),
            ("CLUSTER__LISTEN", listen),
            ("CLUSTER__PEERS", &gossip[0]),
            ("CLUSTER__SECRET", "the secret of this test"),
        ])
        .await
    };
    let (first, _files) = start_node("n1", &gossip[0]).await;
    let (second, _other_files) = start_node("n2", &gossip[1]).await;
    let [ended, other] = [(); 2].map(|()| log_in(&first, &format!("password={}", token("red"))));
    assert_eq!(second.get_with("/builds", &ended).status, 200);
    assert_eq!(post(&first, "/logout", &ended, "").status, 303);
    assert_eq!(first.get_with("/builds", &ended).status, 401);
    until("the other node knows of it", || second.get_with("/builds", &ended).status == 401);
    assert_eq!(second.get_with("/builds", &other).status, 200);
}

#[test]
fn a_login_needs_credentials_to_check() {
    let parent = tempfile::tempdir().unwrap();
    let output = command(parent.path(), 0, &[("METRICS__PAGES", "login")]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("auth.tokens"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_browser_follows_a_link_through_the_login_and_logs_out() {
    let (fixture, _files) = start(&[]).await;
    let link = format!("http://{}/build/red-build", fixture.metrics_address);
    let mut browser = Browser::start();
    browser.open(&link);
    assert_eq!(browser.evaluate("location.pathname"), "/login");
    browser.evaluate(&format!("document.forms[0].password.value = '{}'", token("red")));
    browser.click("form.login button");
    assert_eq!(browser.evaluate("location.href"), link);
    let text = browser.evaluate("document.body.innerText");
    assert!(text.as_str().unwrap().contains("//red:secret"), "{text}");
    assert_eq!(browser.evaluate("document.cookie"), "");
    browser.click("nav.site button");
    browser.open(&link);
    assert_eq!(browser.evaluate("location.pathname"), "/login");
    assert_eq!(browser.errors, Vec::<String>::new());
}
