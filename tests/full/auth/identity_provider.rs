//! JSON Web Tokens (JWT) of an identity provider, whose keys (JWKS) are in a file or at an address.

use crate::auth::{Fixture, connect};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair},
};
use ringforge_tests::{Node, certificates::Certificates, command, eventually, free_port};
use serde_json::{Value, json};
use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

const ISSUER: &str = "urn:idp:realm";
/// The log line of a failed fetch.
const FETCH_FAILED: &str = "can't fetch the keys of the identity provider";

fn base64_url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn claims(subject: &str) -> Value {
    json!({
        "iss": ISSUER, "aud": ["cache"], "sub": subject, "exp": now() + 600, "nbf": now() - 5,
        "roles": ["builders"],
    })
}

fn header_and_claims(algorithm: &str, key_id: &str, claims: &Value) -> String {
    let header = json!({"alg": algorithm, "kid": key_id, "typ": "JWT"});
    let encode_part = |value: &Value| base64_url(value.to_string().as_bytes());
    format!("{}.{}", encode_part(&header), encode_part(claims))
}

/// A signing key of the provider.
enum Key {
    Ecdsa(Box<EcdsaKeyPair>),
    Ed25519(Box<Ed25519KeyPair>),
    /// A file with the private key, for the openssl command.
    Rsa(PathBuf),
}

impl Key {
    fn ecdsa() -> Self {
        let (random, algorithm) = (SystemRandom::new(), &ECDSA_P256_SHA256_FIXED_SIGNING);
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self::Ecdsa(Box::new(EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap()))
    }

    fn ed25519() -> Self {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
        Self::Ed25519(Box::new(Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap()))
    }

    fn rsa(fixture: &Fixture) -> Self {
        let file = fixture.path("rsa.key");
        openssl(&["genrsa", "-out", file.to_str().unwrap(), "2048"], b"");
        Self::Rsa(file)
    }

    /// The public key as an entry of a JWKS.
    fn jwk(&self, id: &str) -> Value {
        match self {
            Self::Ecdsa(key) => {
                let point = key.public_key().as_ref();
                let (x, y) = (base64_url(&point[1..33]), base64_url(&point[33..]));
                json!({"kty": "EC", "crv": "P-256", "kid": id, "use": "sig", "x": x, "y": y})
            }
            Self::Ed25519(key) => {
                let x = base64_url(key.public_key().as_ref());
                json!({"kty": "OKP", "crv": "Ed25519", "kid": id, "alg": "EdDSA", "x": x})
            }
            Self::Rsa(file) => {
                let file = file.to_str().unwrap();
                let modulus = openssl(&["rsa", "-in", file, "-noout", "-modulus"], b"");
                let modulus = String::from_utf8(modulus).unwrap();
                let digits = modulus.trim().strip_prefix("Modulus=").unwrap();
                let bytes: Vec<u8> = (0..digits.len())
                    .step_by(2)
                    .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
                    .collect();
                let modulus = base64_url(&bytes);
                json!({"kty": "RSA", "kid": id, "alg": "RS256", "n": modulus, "e": "AQAB"})
            }
        }
    }

    /// An `authorization` header with a signed token for these claims.
    fn token(&self, id: &str, claims: &Value) -> String {
        let (algorithm, message_text) = match self {
            Self::Ecdsa(_) => ("ES256", header_and_claims("ES256", id, claims)),
            Self::Ed25519(_) => ("EdDSA", header_and_claims("EdDSA", id, claims)),
            Self::Rsa(_) => ("RS256", header_and_claims("RS256", id, claims)),
        };
        let message = message_text.as_bytes();
        let signature = match self {
            Self::Ecdsa(key) => key.sign(&SystemRandom::new(), message).unwrap().as_ref().to_vec(),
            Self::Ed25519(key) => key.sign(message).as_ref().to_vec(),
            Self::Rsa(file) => {
                openssl(&["dgst", "-sha256", "-sign", file.to_str().unwrap()], message)
            }
        };
        assert!(!signature.is_empty(), "{algorithm}");
        format!("Bearer {message_text}.{}", base64_url(&signature))
    }
}

fn openssl(arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let mut child = Command::new("openssl")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("openssl is installed");
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "openssl {arguments:?}");
    output.stdout
}

fn settings(jwks: &str) -> Vec<(&str, &str)> {
    vec![
        ("AUTH__JWKS", jwks),
        ("AUTH__JWT_ISSUER", ISSUER),
        ("AUTH__JWT_AUDIENCE", "cache,other"),
        ("AUTH__JWT_GROUPS", "roles"),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signed_tokens_of_each_algorithm_are_accepted_and_invalid_ones_rejected() {
    let fixture = Fixture::new();
    let keys = [("r", Key::rsa(&fixture)), ("e", Key::ecdsa()), ("d", Key::ed25519())];
    let jwks: Vec<Value> = keys.iter().map(|(id, key)| key.jwk(id)).collect();
    let jwks = fixture.write_file("jwks.json", &json!({ "keys": jwks }).to_string());
    let mut settings = settings(&jwks);
    settings.push(("AUTH__GRANTS", "jwt:alice main read, group:builders main execute"));
    let node = Node::temporary(&settings);
    let anonymous = connect(&node, None).await;
    for (id, key) in &keys {
        let alice = anonymous.with_authorization(Some(&key.token(id, &claims("alice"))));
        let capabilities = alice.capabilities("main").await.unwrap();
        assert!(capabilities.execution_capabilities.unwrap().exec_enabled, "{id}");
        let as_password = key.token(id, &claims("alice")).replace("Bearer ", "any:");
        let basic = format!("Basic {}", STANDARD.encode(as_password));
        assert_eq!(
            anonymous.with_authorization(Some(&basic)).capabilities_status("main").await,
            "ok"
        );
        let mallory = anonymous.with_authorization(Some(&key.token(id, &claims("mallory"))));
        assert!(
            mallory.capabilities("main").await.is_ok(),
            "the grant to mallory's group is enough"
        );
        let other = mallory.capabilities_status("other").await;
        assert!(other.starts_with("PermissionDenied: jwt:mallory does not have"), "{other}");
    }
    let with = |name: &str, value: Value| {
        let mut claims = claims("alice");
        claims[name] = value;
        claims
    };
    let (_, rsa) = &keys[0];
    for (header, expect) in [
        (rsa.token("r", &with("exp", json!(now() - 90))), "the token has expired (exp)"),
        (rsa.token("r", &with("nbf", json!(now() + 90))), "the token is not valid yet (nbf)"),
        (
            rsa.token("r", &with("iss", json!("urn:evil"))),
            "the token has the wrong issuer (iss; auth.jwt_issuer)",
        ),
        (
            rsa.token("r", &with("aud", json!("mail"))),
            "the token has the wrong audience (aud; auth.jwt_audience)",
        ),
        (Key::ecdsa().token("e", &claims("alice")), "the token has an invalid signature"),
        (Key::ed25519().token("x", &claims("alice")), "the token is signed by an unknown key"),
    ] {
        let status = anonymous.with_authorization(Some(&header)).capabilities_status("main").await;
        assert_eq!(status, format!("Unauthenticated: {expect}"));
    }
    assert!(node.stop().success());
}

/// Serves a text over HTTP on the loopback and returns its URL. While the text is empty, the server
/// answers 503.
fn serve_text(text: Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/keys", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4096];
            let _ = stream.read(&mut request);
            let body = text.lock().unwrap().clone();
            let head = if body.is_empty() { "503 Not Now" } else { "200 OK" };
            let length = body.len();
            // An error means that the client has closed the connection.
            let _ = write!(
                stream,
                "HTTP/1.1 {head}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
            );
        }
    });
    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_fetches_new_keys_and_keeps_the_old_ones_during_an_outage() {
    let (first, second) = (Key::ecdsa(), Key::ed25519());
    let jwks = Arc::new(Mutex::new(String::new()));
    let url = serve_text(jwks.clone());
    let mut settings = settings(&url);
    settings.push(("AUTH__JWKS_REFRESH", "1s"));
    let node = Node::temporary(&settings);
    // The provider is down: the node serves, but it can't verify any token yet.
    let alice = connect(&node, Some(&first.token("1", &claims("alice")))).await;
    let status = alice.capabilities_status("").await;
    assert_eq!(status, "Unavailable: the keys of the identity provider are not loaded yet");
    *jwks.lock().unwrap() = json!({"keys": [first.jwk("1")]}).to_string();
    eventually("the node has fetched the keys", async || {
        alice.capabilities_status("").await == "ok"
    })
    .await;
    // The provider replaces its key: the node accepts tokens of the new one only.
    let bob = alice.with_authorization(Some(&second.token("2", &claims("bob"))));
    assert!(bob.capabilities_status("").await.starts_with("Unauthenticated"));
    *jwks.lock().unwrap() = json!({"keys": [second.jwk("2")]}).to_string();
    eventually("the node has fetched the new key", async || {
        bob.capabilities_status("").await == "ok"
    })
    .await;
    assert!(alice.capabilities_status("").await.starts_with("Unauthenticated"));
    // An invalid JWKS or an outage does not remove the keys that the node has.
    for body in ["{\"keys\": []}", ""] {
        let before = node.log().matches(FETCH_FAILED).count();
        *jwks.lock().unwrap() = body.to_owned();
        eventually("the node has logged that it cannot fetch the keys", async || {
            node.log().matches(FETCH_FAILED).count() > before
        })
        .await;
        assert_eq!(bob.capabilities_status("").await, "ok");
    }
    assert!(node.stop().success());
}

/// The openssl command as a web server with TLS. Dropped, it is killed.
struct OpensslServer(Child);

impl Drop for OpensslServer {
    fn drop(&mut self) {
        // An error means that it has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_fetched_only_from_a_server_with_a_trusted_certificate() {
    let fixture = Fixture::new();
    let certificates = Certificates::new(&fixture.path("certificates"));
    let key = Key::ed25519();
    let site = fixture.path("site");
    fs::create_dir(&site).unwrap();
    fs::write(site.join("jwks.json"), json!({"keys": [key.jwk("1")]}).to_string()).unwrap();
    let port = free_port().to_string();
    let child = Command::new("openssl")
        .args(["s_server", "-quiet", "-WWW", "-accept", &port])
        .arg("-cert")
        .arg(certificates.path("server.pem"))
        .arg("-key")
        .arg(certificates.path("server.key"))
        .current_dir(&site)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("openssl is installed");
    let _server = OpensslServer(child);
    let url = format!("https://localhost:{port}/jwks.json");
    let (right, wrong) = (certificates.path("ca.pem"), certificates.path("other-ca.pem"));
    for (ca, is_trusted) in [(right, true), (wrong, false)] {
        let mut settings = settings(&url);
        settings.push(("AUTH__JWKS_CA", ca.to_str().unwrap()));
        let node = Node::temporary(&settings);
        let alice = connect(&node, Some(&key.token("1", &claims("alice")))).await;
        if is_trusted {
            eventually("the node has fetched the keys", async || {
                alice.capabilities_status("").await == "ok"
            })
            .await;
        } else {
            eventually("the node has logged that it cannot fetch the keys", async || {
                node.log().contains(FETCH_FAILED)
            })
            .await;
            assert!(alice.capabilities_status("").await.starts_with("Unavailable"));
        }
    }
}

#[test]
fn incomplete_or_insecure_provider_settings_are_refused() {
    let fixture = Fixture::new();
    let jwks =
        fixture.write_file("jwks.json", &json!({"keys": [Key::ed25519().jwk("1")]}).to_string());
    let issuer = ("AUTH__JWT_ISSUER", ISSUER);
    let audience = ("AUTH__JWT_AUDIENCE", "cache");
    let insecure_url = format!("http:{}idp.example/keys", "//");
    for (settings, expected) in [
        (vec![("AUTH__JWKS", &*jwks), audience], "`auth.jwt_issuer`: expected the issuer"),
        (vec![("AUTH__JWKS", &*jwks), issuer], "`auth.jwt_audience`: expected the audience"),
        (vec![issuer], "`auth.jwt_issuer`: expected no value unless auth.jwks is set"),
        (
            vec![("AUTH__JWKS", &*insecure_url), issuer, audience],
            "`auth.jwks`: expected a file or an https:// URL",
        ),
        (vec![("AUTH__JWKS", "absent.json"), issuer, audience], "can't read absent.json"),
    ] {
        let output = command(&fixture.path("store"), 0, &settings).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && stderr.contains(expected), "{stderr}");
    }
}
