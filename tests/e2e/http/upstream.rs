//! HTTP with an upstream cache: a node finds what the upstream has, and writes there what it gets.

use crate::http::{Fixture, ac_path, cas_path, encoded_result};
use ringforge_tests::{random_bytes, until};

#[test]
fn http_reads_from_the_upstream_and_writes_to_it() {
    let upstream = Fixture::start(&[]);
    let url = format!("grpc://{}", upstream.node.address());
    let start_edge = || Fixture::start(&[("BACKING__URL", &url)]);
    let first = start_edge();
    let (small, large) = (random_bytes("small", 1000), random_bytes("large", 2_000_000));
    for output in [&small, &large] {
        assert_eq!(first.put(&cas_path(output), output).status, 200);
    }
    assert_eq!(first.put(&ac_path("small"), &encoded_result(&small)).status, 200);
    assert_eq!(first.put(&ac_path("large"), &encoded_result(&large)).status, 200);
    assert_eq!(first.put("/raw/small", &small).status, 200);
    assert_eq!(first.put("/raw/large", &random_bytes("raw", 900_000)).status, 200);
    assert!(upstream.get(&cas_path(&large)).body == large, "the upstream has the blob");
    assert!(first.node.stop().success());

    // A second node, whose own store is empty.
    let second = start_edge();
    assert_eq!(second.get(&ac_path("large")).status, 200);
    assert!(
        second.get(&cas_path(&large)).body == large,
        "the node has fetched the outputs with the result"
    );
    assert_eq!(second.get("/raw/small").body, small);
    let part = second.request("GET /raw/large HTTP/1.1\r\nRange: bytes=899990-", b"");
    assert_eq!((part.status, &part.body[..]), (206, &random_bytes("raw", 900_000)[899_990..]));
    assert!(second.get("/raw/large").body == random_bytes("raw", 900_000));
    assert_eq!(second.get(&ac_path("absent")).status, 404);

    // While the upstream is down.
    let log = upstream.node.log();
    upstream.node.kill();
    assert_eq!(second.get(&ac_path("large")).status, 200, "{log}");
    let response = second.put(&cas_path(&random_bytes("new", 100)), &random_bytes("new", 100));
    assert_eq!((response.status, response.header("retry-after")), (503, Some("1")));
    assert!(second.node.stop().success());
}

#[test]
fn what_is_deleted_is_gone_upstream_too() {
    let upstream = Fixture::start(&[]);
    let url = format!("grpc://{}", upstream.node.address());
    let start_edge = |mode| Fixture::start(&[("BACKING__URL", &url), ("BACKING__WRITE", mode)]);
    let (first, second, reader) =
        (start_edge("sync"), start_edge("async"), start_edge("local-only"));
    let output = random_bytes("bad output", 1000);
    for (name, node) in [("a", &first), ("b", &second)] {
        assert_eq!(node.put(&cas_path(&output), &output).status, 200);
        assert_eq!(node.put(&ac_path(name), &encoded_result(&output)).status, 200);
        assert_eq!(node.put(&format!("/raw/{name}"), &output).status, 200);
        let paths = [ac_path(name), format!("/raw/{name}")];
        until("the upstream has the result", || {
            paths.iter().all(|path| upstream.get(path).status == 200)
        });
        for path in &paths {
            assert_eq!(node.delete(path).status, 204, "{name} {path}");
            assert_eq!(node.get(path).status, 404, "{name} {path}");
            assert_eq!(upstream.get(path).status, 404, "{name} {path}");
        }
        assert_eq!(node.delete(&paths[0]).status, 404, "there is none any more");
        // What a build stores next is found again.
        assert_eq!(node.put(&paths[0], &encoded_result(&output)).status, 200);
        until("the upstream has the new result", || upstream.get(&paths[0]).status == 200);
    }
    // A node that may not write upstream says that the result is still there.
    assert_eq!(reader.get(&ac_path("a")).status, 200);
    let refused = reader.delete(&ac_path("a"));
    let reason = String::from_utf8(refused.body).unwrap();
    assert!(refused.status == 503 && reason.contains("does not write there"), "{reason}");
    for fixture in [first, second, reader, upstream] {
        assert!(fixture.node.stop().success());
    }
}
