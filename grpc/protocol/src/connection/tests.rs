//! Which URLs and headers are valid.

use super::*;

fn connect_settings(port: u16) -> ConnectSettings {
    ConnectSettings {
        url: format!("grpc://127.0.0.1:{port}"),
        ca: None,
        certificate: None,
        key: None,
        headers: Vec::new(),
        connect_timeout: Duration::from_secs(10),
    }
}

#[test]
fn only_grpc_and_grpcs_urls_are_valid() {
    for (url, expect) in [
        ("grpc://host:1", Some((false, "host:1"))),
        ("grpcs://host.example:443", Some((true, "host.example:443"))),
        ("grpc://127.0.0.1:8980/", Some((false, "127.0.0.1:8980"))),
        ("grpc://[::1]:8980", Some((false, "[::1]:8980"))),
        ("grpcs://[2001:db8::1]:443", Some((true, "[2001:db8::1]:443"))),
        ("", None),
        ("host:1", None),
        ("http://host:1", None),
        ("https://host:1", None),
        ("GRPC://host:1", None),
        ("grpc://", None),
        ("grpc://host", None),
        ("grpc://host:", None),
        ("grpc://host:0", None),
        ("grpc://host:+1", None),
        ("grpc://host:65536", None),
        ("grpc://:1", None),
        ("grpc://::1:1", None),
        ("grpc://[::1]", None),
        ("grpc://[host]:1", None),
        ("grpc://[::1:1", None),
        ("grpc://user:secret@host:1", Some((false, "host:1"))),
        ("grpc://user:a/secret@1@host:1", Some((false, "host:1"))),
        ("grpc://user:secret@host", None),
        ("grpc://secret@host:1", None),
        ("grpc://host:1/instance", None),
        ("grpc://host:1?x", None),
        ("grpc://host:1#x", None),
    ] {
        let split = TargetUrl::parse(url);
        let parts = split.as_ref().ok().map(|parts| (parts.tls, parts.authority));
        assert_eq!(parts, expect, "{url}");
        if let Err(error) = split {
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }
    for url in ["grpc://ho st:1", "grpc://ho\"st:1", "grpc://ho[st:1"] {
        let connect = ConnectSettings { url: url.to_owned(), ..connect_settings(1) };
        assert!(matches!(GrpcTarget::new(&connect), Err(ConnectSettingsError::Url(..))), "{url}");
    }
}

#[test]
fn headers_are_checked_and_their_values_are_hidden() {
    let long = "x".repeat(HEADER_BYTES_MAX + 1);
    for (name, value, good) in [
        ("authorization", "Bearer secret", true),
        ("X-Token", "secret", true),
        ("x-empty", "", true),
        ("", "secret", false),
        ("two words", "secret", false),
        ("x-token", "secret\r\nx-other: 1", false),
        ("x-token", "sécret", false),
        ("x-token", &long, false),
        ("x-token-bin", "c2VjcmV0", false),
        ("grpc-timeout", "1S", false),
        ("Content-Type", "text/plain", false),
        ("te", "trailers", false),
        (":path", "/secret", false),
    ] {
        let headers = vec![(name.to_owned(), value.to_owned())];
        let connect = ConnectSettings { headers, ..connect_settings(1) };
        let target = GrpcTarget::new(&connect);
        assert_eq!(target.is_ok(), good, "{name}");
        for shown in [format!("{target:?}"), format!("{connect:?}")] {
            assert!(value.is_empty() || !shown.contains(value), "{shown}");
        }
        if let Err(error) = target {
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }
    let headers = vec![("x".to_owned(), String::new()); HEADERS_MAX + 1];
    let connect = ConnectSettings { headers, ..connect_settings(1) };
    assert!(matches!(GrpcTarget::new(&connect), Err(ConnectSettingsError::TooManyHeaders(17))));
}

#[test]
fn name_and_password_of_a_url_become_a_header_and_stay_hidden() {
    let connect = |headers: &[&str]| ConnectSettings {
        url: "grpc://ci:s%2Fecret@127.0.0.1:1".to_owned(),
        headers: headers.iter().map(|name| ((*name).to_owned(), "x".to_owned())).collect(),
        ..connect_settings(1)
    };
    let target = GrpcTarget::new(&connect(&["x-other"])).unwrap();
    assert_eq!(target.name(), "grpc://127.0.0.1:1");
    let (endpoint, headers) = target.endpoint_and_headers();
    assert_eq!(endpoint.uri(), "http://127.0.0.1:1/");
    // ci:s/ecret
    assert_eq!(headers.get("authorization").unwrap(), "Basic Y2k6cy9lY3JldA==");
    let both = GrpcTarget::new(&connect(&["Authorization"])).unwrap_err();
    for shown in [format!("{target:?}"), format!("{:?}", connect(&[])), both.to_string()] {
        assert!(!shown.contains("ecret") && !shown.contains("Y2k6"), "{shown}");
    }
}
