//! The WebDAV methods that clients like sccache use to keep their entries in directories.

use crate::http::{Fixture, HttpResponse, cas_path};

fn request(fixture: &Fixture, method: &str, path: &str) -> HttpResponse {
    fixture.request(&format!("{method} {path} HTTP/1.1\r\nDepth: 0\r\nContent-Length: 0"), b"")
}

#[test]
fn a_webdav_client_can_look_up_create_directories_and_write() {
    let fixture = Fixture::start(&[]);
    for base in ["/raw/sccache", "/team/raw"] {
        let key = format!("{base}/9/6/e/96e3b4");
        // The client looks up the entry, then each parent directory: directories always exist.
        assert_eq!(request(&fixture, "PROPFIND", &key).status, 404);
        for directory in [format!("{base}/9/6/e/"), format!("{base}/")] {
            let response = request(&fixture, "PROPFIND", &directory);
            let xml = String::from_utf8(response.body).unwrap();
            assert_eq!(response.status, 207, "{directory}");
            assert!(xml.contains("<D:collection/>") && xml.contains(&directory), "{xml}");
            assert_eq!(request(&fixture, "MKCOL", &directory).status, 201, "{directory}");
        }
        assert_eq!(fixture.put(&key, b"an entry").status, 200);
        let response = request(&fixture, "PROPFIND", &key);
        let xml = String::from_utf8(response.body).unwrap();
        assert_eq!(response.status, 207);
        assert!(xml.contains("<D:getcontentlength>8<") && !xml.contains("collection"), "{xml}");
        assert_eq!(fixture.get(&key).body, b"an entry");
    }
    for (method, status) in [("PROPFIND", 405), ("MKCOL", 404)] {
        assert_eq!(request(&fixture, method, &cas_path(b"x")).status, status, "{method}");
        assert_eq!(request(&fixture, method, "/").status, 404, "{method}");
    }
    assert!(fixture.node.stop().success());
}
