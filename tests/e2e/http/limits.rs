//! Bodies above a limit are refused with the name of the setting.

use crate::http::Fixture;
use ringforge_tests::client::digest;

#[test]
fn refusals_say_which_limit_a_body_exceeds() {
    let fixture = Fixture::start(&[("STORE__BLOB_BYTES_MAX", "12MiB")]);
    let result = format!("/ac/{}", digest(b"an action").hash);
    let empty_files = format!(r#"{{"outputFiles": [{}{{}}]}}"#, "{},".repeat(1_000_000));
    for (path, content_type, body, status, cause) in [
        ("/raw/key", "text/plain", vec![0; 13 << 20], 413, "store.blob_bytes_max"),
        (&result, "application/octet-stream", vec![0; 9 << 20], 413, "server.message_bytes_max"),
        (&result, "application/octet-stream", b"\x12\x00".repeat(1_500_000), 400, "elements"),
        (&result, "application/json", empty_files.into_bytes(), 400, "most of them empty"),
    ] {
        let length = body.len();
        let head = format!(
            "PUT {path} HTTP/1.1\r\nContent-Type: {content_type}\r\nContent-Length: {length}"
        );
        let response = fixture.request(&head, &body);
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == status && text.contains(cause), "{}: {text}", response.status);
    }
}
