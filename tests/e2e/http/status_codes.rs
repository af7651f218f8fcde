//! The status code of each method on each kind of path, of invalid requests, and of ranges.

use crate::http::{Fixture, ac_path, cas_path, encoded_result};
use ringforge_tests::{client::digest, random_bytes};

#[test]
fn each_method_on_each_path_has_its_status_code() {
    let fixture = Fixture::start(&[("SERVER__INSTANCES", "[\"\", main]")]);
    let blob = random_bytes("table", 1000);
    assert_eq!(fixture.put(&cas_path(&blob), &blob).status, 200);
    assert_eq!(fixture.put(&ac_path("known"), &encoded_result(&blob)).status, 200);
    assert_eq!(fixture.put("/raw/known", b"anything").status, 200);
    let (known, absent) = (cas_path(&blob), cas_path(b"never written"));
    let other = known.replace("/cas/", "/other/cas/");
    for (method, path, status) in [
        ("GET", known.as_str(), 200),
        ("HEAD", &known, 200),
        ("PUT", &known, 400),
        ("POST", &known, 405),
        ("DELETE", &known, 405),
        ("OPTIONS", &known, 405),
        ("GET", &absent, 404),
        ("HEAD", &absent, 404),
        ("GET", &ac_path("known"), 200),
        ("HEAD", &ac_path("known"), 200),
        ("POST", &ac_path("known"), 405),
        ("GET", &ac_path("absent"), 404),
        ("HEAD", &ac_path("absent"), 404),
        ("GET", "/raw/known", 200),
        ("HEAD", "/raw/known", 200),
        ("GET", "/raw/absent", 404),
        ("HEAD", "/raw/absent", 404),
        ("POST", "/raw/known", 405),
        // Instances share blobs, but not results.
        ("GET", &format!("/main{known}"), 200),
        ("GET", &format!("/main{}", ac_path("known")), 404),
        ("GET", "/main/raw/known", 404),
        ("GET", &format!("{known}?of=interest"), 200),
        // An instance that the node does not serve.
        ("GET", &other, 400),
        ("PUT", &other, 400),
    ] {
        let head = match method {
            "PUT" => format!("{method} {path} HTTP/1.1\r\nContent-Length: 0"),
            _ => format!("{method} {path} HTTP/1.1"),
        };
        let response = fixture.request(&head, b"");
        assert_eq!(response.status, status, "{method} {path}: {response:?}");
        let length: usize = response.header("content-length").unwrap().parse().unwrap();
        if method == "HEAD" {
            assert!(response.body.is_empty());
            assert!(length > 0, "{path}: HEAD has the length that GET would have");
        } else {
            assert_eq!(response.body.len(), length);
        }
        if status == 405 {
            let is_blob = path.contains("/cas/");
            let allowed = if is_blob { "GET, HEAD, PUT" } else { "GET, HEAD, PUT, DELETE" };
            assert_eq!(response.header("allow"), Some(allowed));
        }
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn invalid_paths_are_bad_requests_and_unknown_ones_are_not_found() {
    let fixture = Fixture::start(&[]);
    let upper = cas_path(b"x").to_uppercase().replace("/CAS/", "/cas/");
    for (method, path, status) in [
        ("GET", upper.as_str(), 400),
        ("GET", "/cas/abc", 400),
        ("GET", "/cas/../ac/known", 400),
        ("GET", "/raw/../known", 400),
        ("GET", "/raw/", 400),
        ("GET", "/raw/a%2Fb", 400),
        ("GET", "/raw/a%zz", 400),
        ("GET", "/", 404),
        ("GET", "/metrics", 404),
        ("PUT", "/", 404),
        ("POST", "/", 404),
    ] {
        let response =
            fixture.request(&format!("{method} {path} HTTP/1.1\r\nContent-Length: 0"), b"");
        assert_eq!(response.status, status, "{method} {path}: {response:?}");
        assert!(!response.body.is_empty(), "{method} {path}: the body has the reason");
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn invalid_uploads_are_refused_and_store_nothing() {
    let fixture = Fixture::start(&[
        ("STORE__BLOB_BYTES_MAX", "1MiB"),
        ("SERVER__MESSAGE_BYTES_MAX", "128KiB"),
        ("SERVER__BATCH_BYTES_MAX", "64KiB"),
    ]);
    let (blob, large) = (random_bytes("right", 1000), random_bytes("right, large", 500_000));
    let (wrong, wrong_large) = (random_bytes("wrong", 1000), random_bytes("wrong, large", 500_000));
    let too_large = vec![7; (1 << 20) + 1];
    let malformed = {
        let mut result = crate::http::action_result(&blob);
        result.output_files[0].path = "../etc/passwd".to_owned();
        prost::Message::encode_to_vec(&result)
    };
    let many = encoded_result(&blob).repeat(2000);
    for (path, body, status, case) in [
        (cas_path(&blob), &wrong[..], 400, "other bytes"),
        (cas_path(&blob), &blob[1..], 400, "a part"),
        (cas_path(&large), &wrong_large, 400, "other bytes, large"),
        (cas_path(&large), b"", 400, "nothing"),
        (cas_path(b""), &blob, 400, "something under the hash of nothing"),
        (cas_path(&too_large), &too_large, 413, "larger than blobs may be"),
        ("/raw/large".to_owned(), &too_large, 413, "larger than blobs may be"),
        (ac_path("text"), b"this is no ActionResult", 400, "text as a result"),
        (ac_path("path"), &malformed, 400, "a result that leads out of its directory"),
        (ac_path("many"), &many, 413, "a result larger than a message may be"),
    ] {
        let response = fixture.put(&path, body);
        assert_eq!(response.status, status, "{case}: {response:?}");
        assert!(!response.body.is_empty(), "{case}: the body has the reason");
        let read = fixture.get(&path);
        let expected = if path == cas_path(b"") { 200 } else { 404 };
        assert_eq!(read.status, expected, "{case}: {read:?}");
    }
    let encoding =
        format!("PUT {} HTTP/1.1\r\nContent-Encoding: gzip\r\nContent-Length: 0", cas_path(b""));
    assert_eq!(fixture.request(&encoding, b"").status, 415);
    // Wrong bytes are refused even if the blob is stored already.
    assert_eq!(fixture.put(&cas_path(&blob), &blob).status, 200);
    assert_eq!(fixture.put(&cas_path(&blob), &wrong).status, 400);
    assert_eq!(fixture.get(&cas_path(&blob)).body, blob);
    assert!(fixture.node.stop().success());
}

#[test]
fn range_requests_get_their_part_of_a_blob() {
    let fixture = Fixture::start(&[]);
    let large = random_bytes("ranges", 700_000);
    assert_eq!(fixture.put(&cas_path(&large), &large).status, 200);
    assert_eq!(fixture.put("/raw/ranges", &large).status, 200);
    let tag = format!("\"{}\"", digest(&large).hash);
    for path in [cas_path(&large), "/raw/ranges".to_owned()] {
        for (headers, status, part, range) in [
            ("Range: bytes=0-99", 206, &large[..100], Some("bytes 0-99/700000")),
            ("Range: bytes=600000-", 206, &large[600_000..], Some("bytes 600000-699999/700000")),
            ("Range: bytes=-7", 206, &large[699_993..], Some("bytes 699993-699999/700000")),
            (
                "Range: bytes=699999-9999999",
                206,
                &large[699_999..],
                Some("bytes 699999-699999/700000"),
            ),
            ("Range: bytes=0-1,5-6", 200, &large, None),
            ("Range: nonsense", 200, &large, None),
            ("Range: bytes=0-9\r\nIf-Range: \"other\"", 200, &large, None),
            (
                &format!("Range: bytes=0-9\r\nIf-Range: {tag}"),
                206,
                &large[..10],
                Some("bytes 0-9/700000"),
            ),
            ("Range: bytes=700000-", 416, b"the blob has 700000 bytes\n", Some("bytes */700000")),
            (&format!("If-None-Match: {tag}"), 304, b"", None),
            (&format!("If-None-Match: \"other\", W/{tag}"), 304, b"", None),
            ("If-None-Match: *", 304, b"", None),
            ("If-None-Match: \"other\"", 200, &large, None),
        ] {
            let response = fixture.request(&format!("GET {path} HTTP/1.1\r\n{headers}"), b"");
            assert_eq!(response.status, status, "{headers}");
            assert!(response.body == part, "{headers}: {} bytes", response.body.len());
            assert_eq!(response.header("content-range"), range, "{headers}");
            let expected = (status != 416).then_some(tag.as_str());
            assert_eq!(response.header("etag"), expected, "{headers}");
        }
        let head = fixture.request(&format!("HEAD {path} HTTP/1.1\r\nRange: bytes=0-9"), b"");
        assert_eq!((head.status, head.header("content-length")), (200, Some("700000")));
    }
    assert!(fixture.node.stop().success());
}
