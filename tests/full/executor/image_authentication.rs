//! Tests of how a node authenticates to registries, also after redirects.

use crate::executor::image_registry::{allow, layers, tagged, with_image};
use base64::{Engine, engine::general_purpose::STANDARD};
use ringforge_tests::{
    binary,
    connected_node::{own_node, own_node_with_command},
    registry::{Registry, RegistryRequest, RegistryResponse},
    require_root,
};
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};
use tempfile::NamedTempFile;

fn response(head: &str, body: &str) -> Option<RegistryResponse> {
    Some((head.to_owned(), body.into()))
}

/// Demands the bearer token `name`, which the token server gives to requests that `accepts`. It
/// answers others with `refusal`.
fn demand_token(
    request: &RegistryRequest,
    name: &str,
    refusal: &str,
    accepts: impl Fn(&RegistryRequest) -> bool,
) -> Option<RegistryResponse> {
    if request.path.starts_with("/oauth") {
        return match accepts(request) {
            true => response("200 OK", &json!({"access_token": name, "token": null}).to_string()),
            false => response(refusal, r#"{"errors": [{"message": "no\nentry"}]}"#),
        };
    }
    if request.to_storage || request.authorization == format!("Bearer {name}") {
        return None;
    }
    response("401 No\r\nwww-authenticate: Basic realm=x, Bearer realm=/oauth,service=hub", "")
}

fn basic(login: &str) -> String {
    format!("Basic {}", STANDARD.encode(login))
}

#[tokio::test]
async fn each_kind_of_login_gets_its_token() {
    require_root!();
    let (registry, file, layers) = (Registry::start(), NamedTempFile::new().unwrap(), layers());
    let write = |auths: Value| fs::write(&file, json!({"auths": auths}).to_string()).unwrap();
    write(json!({}));
    let credentials = ("SANDBOX__IMAGE_CREDENTIALS", file.path().to_str().unwrap());
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&registry)), credentials]).await;
    let (host, auth) = (&*registry.host(), |login: &str| json!({"auth": STANDARD.encode(login)}));
    let scope = "scope=repository%3Ateam%2Ftools%3Apull";
    let form = format!("POST /oauth  client_id=ringforge&service=hub&{scope}&grant_type=");
    let get = |authorization: &str| format!("GET /oauth?{scope}&service=hub {authorization} ");
    let azure = json!({"auth": STANDARD.encode("0000:"), "identitytoken": "a+b"});
    for (tag, auths, expected) in [
        ("azure", json!({host: azure}), format!("{form}refresh_token&refresh_token=a%2Bb")),
        (
            "podman",
            json!({host: auth("a:1"), format!("{host}/team"): auth("b:2")}),
            get(&basic("b:2")),
        ),
        ("post", json!({host: auth("a:1")}), format!("{form}password&username=a&password=1")),
        ("public", json!({host: {}}), get("")),
        ("bearer", json!({host: {"registrytoken": "bearer"}}), "no request".to_owned()),
    ] {
        write(auths);
        registry.add_image(tag, &layers);
        let is_expected = move |one: &RegistryRequest| {
            format!("{} {} {} {}", one.method, one.path, one.authorization, one.body) == expected
        };
        registry.intercept(move |request| demand_token(request, tag, "405 No", &is_expected));
        assert_eq!(node.stdout(&with_image(&tagged(&registry, tag))).await, "second", "{tag}");
    }
    registry.intercept(|request| demand_token(request, "token", "401 No", |_| false));
    for (tag, auths, said) in [
        ("none", json!({}), "401 Unauthorized: no entry; sandbox.image_credentials has no login"),
        ("empty", json!({host: {}}), "sandbox.image_credentials has no login"),
        ("wrong", json!({host: auth("a:secret")}), "check the login for 127.0.0.1:"),
    ] {
        write(auths);
        let message = node.expect_failure(&with_image(&tagged(&registry, tag))).await.message;
        assert!(message.contains(said) && !message.contains("secret"), "{message}");
    }
}

#[tokio::test]
async fn a_credential_helper_gives_the_login_of_each_pull() {
    require_root!();
    let (registry, directory) = (Registry::start(), tempfile::tempdir().unwrap());
    let [file, helper] = ["config.json", "docker-credential-a"].map(|it| directory.path().join(it));
    let write = |name: &str, script: &str| {
        fs::write(&file, json!({"credHelpers": {registry.host(): name}}).to_string()).unwrap();
        fs::write(&helper, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    };
    write("a", "");
    let node = own_node_with_command(
        |_| {
            let mut command = Command::new("env");
            command.arg(format!("PATH={}:/usr/bin:/bin", directory.path().display())).arg(binary());
            command
        },
        &[
            ("SANDBOX__IMAGE_REGISTRIES", &allow(&registry)),
            ("SANDBOX__IMAGE_CREDENTIALS", file.to_str().unwrap()),
        ],
    )
    .await;
    let login = |password: &str| {
        let secret = format!("{password}$RINGFORGE__SANDBOX__IMAGE_REGISTRIES");
        format!(r#"echo "{{\"Username\": \"$1-$(cat)\", \"Secret\": \"{secret}\"}}""#)
    };
    let user = format!("get-{}", registry.host());
    for (tag, name, script, expected) in [
        ("first", "a", login("1"), basic(&format!("{user}:1"))),
        ("rotated", "a", login("2"), basic(&format!("{user}:2"))),
        ("public", "missing", String::new(), String::new()),
    ] {
        write(name, &script);
        registry.add_image(tag, &layers());
        let is_expected = move |one: &RegistryRequest| one.authorization == expected;
        registry.intercept(move |request| demand_token(request, tag, "401 No", &is_expected));
        assert_eq!(node.stdout(&with_image(&tagged(&registry, tag))).await, "second", "{tag}");
    }
    registry.intercept(|request| demand_token(request, "token", "401 No", |_| false));
    for (tag, name, script, said) in [
        ("missing", "b", "", "docker-credential-b is not in the node's PATH"),
        ("unknown", "a", "echo credentials not found in native keychain; exit 1", "has no login"),
        ("failing", "a", "echo secret; echo secret >&2; exit 3", "has failed (exit status: 3)"),
        ("endless", "a", "exec yes secret", "has failed"),
        ("garbage", "a", "echo secret", "printed no JSON"),
        ("wrong", "a", &login("secret"), "check the login that docker-credential-a has"),
    ] {
        write(name, script);
        let message = node.expect_failure(&with_image(&tagged(&registry, tag))).await.message;
        assert!(message.contains(said) && !message.contains("secret"), "{tag}: {message}");
    }
}

#[tokio::test]
async fn after_a_redirect_each_host_gets_only_its_own_credentials() {
    require_root!();
    let ([front, back], file) =
        ([(); 2].map(|()| Registry::start()), NamedTempFile::new().unwrap());
    let auth = |login: &str| json!({"auth": STANDARD.encode(login)});
    let auths = json!({front.host(): auth("front:1"), back.host(): auth("back:2")});
    fs::write(&file, json!({"auths": auths}).to_string()).unwrap();
    back.add_image("1", &layers());
    let back_host = back.host();
    front.intercept(move |request| {
        let redirect = |to: &str| response(&format!("307 Moved\r\nlocation: {to}"), "");
        let path = &request.path;
        if path.starts_with("/oauth?") {
            return redirect(&path.replacen("/oauth", "/oauth2", 1));
        }
        let is_own = |one: &RegistryRequest| one.authorization == basic("front:1");
        demand_token(request, "front", "401 No", is_own).or_else(|| match path {
            _ if path.ends_with("/loop") => redirect(path),
            _ if path.contains("/team/") => redirect(&path.replace("/team/", "/moved/")),
            _ => redirect(&format!("http://{back_host}{path}")),
        })
    });
    let is_own = |one: &RegistryRequest| one.authorization == basic("back:2");
    back.intercept(move |request| demand_token(request, "back", "401 No", is_own));
    let credentials = ("SANDBOX__IMAGE_CREDENTIALS", file.path().to_str().unwrap());
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&front)), credentials]).await;
    assert_eq!(node.stdout(&with_image(&tagged(&front, "1"))).await, "second");
    for (registry, own) in
        [(&front, ["Bearer front", &basic("front:1")]), (&back, ["Bearer back", &basic("back:2")])]
    {
        for request in registry.take_requests() {
            let is_own = !request.to_storage && own.contains(&&*request.authorization);
            assert!(is_own || request.authorization.is_empty(), "{request:?}");
        }
    }
    let status = node.expect_failure(&with_image(&tagged(&front, "loop"))).await;
    assert!(status.message.ends_with("redirects more than 10 times"), "{status:?}");
}
