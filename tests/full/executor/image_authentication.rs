//! Tests of how a node authenticates to registries, also after redirects.

use crate::executor::image_registry::{allow, layers, tagged, with_image};
use base64::{Engine, engine::general_purpose::STANDARD};
use ringforge_tests::{
    connected_node::own_node,
    registry::{Registry, RegistryRequest, RegistryResponse},
    require_root,
};
use serde_json::{Value, json};
use std::fs;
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
        ("helper", json!({host: {}}), "to a credential helper (credsStore, credHelpers)"),
        ("wrong", json!({host: auth("a:secret")}), "check the login for 127.0.0.1:"),
    ] {
        write(auths);
        let message = node.expect_failure(&with_image(&tagged(&registry, tag))).await.message;
        assert!(message.contains(said) && !message.contains("secret"), "{message}");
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
