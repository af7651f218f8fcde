//! A node behind nginx, with the settings of docs/reference/proxies.md.

use crate::http::{Connection, Fixture, cas_path};
use ringforge_tests::{cache_servers::CacheServer, random_bytes};
use std::fs;

#[test]
#[ignore = "full tier: needs nginx"]
fn a_node_behind_nginx_serves_all_that_it_serves_itself() {
    let fixture = Fixture::start(&[("STORE__BLOB_BYTES_MAX", "8MiB")]);
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/proxies.md");
    let page = fs::read_to_string(page).unwrap();
    let (_, rest) = page.rsplit_once("```nginx\n").unwrap();
    let (location, _) = rest.split_once("```\n").unwrap();
    assert!(location.contains("127.0.0.1:8981/;"), "{location}");
    let as_in_docs = location.replace("127.0.0.1:8981", &fixture.http_address);
    // Without the slash at the end of the location, nginx asks for //cas/HASH.
    let with_double_slash = as_in_docs.replace("/cache/", "/double");
    // The address as it is makes an instance of the prefix.
    let as_instance = as_in_docs.replace("/cache/", "/team/").replace("/;", ";");
    let nginx = CacheServer::start_nginx(&[as_in_docs, with_double_slash, as_instance].join("\n"));
    let request = |method: &str, path: &str, body: &[u8]| {
        let head = format!("{method} {path} HTTP/1.1\r\nContent-Length: {}", body.len());
        Connection::to(&nginx.address()).request(&head, body)
    };
    for prefix in ["/cache", "/double", "/team"] {
        for size in [1000, 5_000_000] {
            let blob = random_bytes(prefix, size);
            let path = format!("{prefix}{}", cas_path(&blob));
            assert_eq!(request("GET", &path, b"").status, 404, "{path}");
            assert_eq!(request("PUT", &path, &blob).status, 200, "{path}");
            assert!(request("GET", &path, b"").body == blob, "{path}");
            assert_eq!(request("HEAD", &path, b"").status, 200, "{path}");
        }
        let key = format!("{prefix}/raw/ccache/ab/cdef");
        assert_eq!(request("PUT", &key, prefix.as_bytes()).status, 200);
        assert_eq!(request("GET", &key, b"").body, prefix.as_bytes());
        assert_eq!(request("DELETE", &key, b"").status, 204);
        assert_eq!(request("GET", &key, b"").status, 404);
        let too_large = random_bytes("too large", 9 << 20);
        let response = request("PUT", &format!("{prefix}{}", cas_path(&too_large)), &too_large);
        assert_eq!(response.status, 413, "{prefix}");
    }
    assert!(fixture.node.stop().success());
}
