//! The pages `/nonreproducible` and `/flaky`.

use crate::metrics::Fixture;
use bytes::Bytes;
use proto::reapi::ActionResult;
use ringforge_tests::{
    client::{build_metadata, digest, result_with_files},
    eventually,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_show_findings_as_text_and_name_no_caller() {
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "false")]).await;
    for path in ["/nonreproducible", "/flaky"] {
        assert!(fixture.get(path).body.contains("None was found."), "{path}");
    }
    let client = &fixture.client;
    for (exit_code, build, text) in [(0, "one", "<i>passed"), (1, "two", "<i>failed")] {
        let stdout_digest = client.put([Bytes::from(text)]).await.pop();
        let (output, from) =
            (result_with_files(&[("<i>out", text)]), build_metadata(build, "//:<i>", "Genrule"));
        client.put_result(&digest(b"action"), output, &from).await;
        let run = ActionResult { exit_code, stdout_digest, ..ActionResult::default() };
        client
            .put_result(&digest(b"test"), run, &build_metadata(build, "//:<i>", "TestRunner"))
            .await;
    }
    eventually("the page of the target links to the misses", async || {
        fixture.get("/nonreproducible?target=//:%3Ci%3E").body.contains("/build/two/explain")
    })
    .await;
    let download = format!("/blob/{}/9", digest(b"<i>failed").hash);
    for (path, parts) in [
        ("/nonreproducible", ["&lt;i&gt;out", "/build/two", "/build/one", &download]),
        ("/flaky", ["1 of 2 runs", "&lt;i&gt;passed", "&lt;i&gt;failed", &download]),
    ] {
        let page = fixture.get(path).body;
        assert!(parts.iter().all(|part| page.contains(part)) && !page.contains("<i>"), "{page}");
        let json = fixture.get(&format!("{path}?format=json")).body;
        assert!(json.contains("//:<i>") && !json.contains("anonymous"), "{json}");
        assert!(fixture.get(&format!("{path}?instance=other")).body.contains("None was found."));
    }
}
