//! The client with an S3 server (moto, installed by scripts/install s3): signatures, multipart
//! uploads, ranges over HTTP, and a store that refuses requests, is down or hangs.

use crate::object_storage::{
    tests::{blob, check_client_contract, outgoing, read_all, result, settings},
    *,
};
use ringforge_tests::free_port;
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

/// The pause between two checks whether the server is up.
const PAUSE: Duration = Duration::from_millis(50);

/// The number of these checks: they take three minutes.
const LOOKS_MAX: usize = 3600;

const BUCKET: &str = "cache";

struct MotoServer {
    server: Child,
    port: u16,
}

impl MotoServer {
    /// Starts a server without buckets, and without access control.
    fn start(port: u16, flags: &[&str]) -> Self {
        let program =
            moto_program().unwrap_or_else(|| panic!("no moto_server: run scripts/install s3"));
        let mut server = Command::new(&program)
            .args(["-H", "127.0.0.1", "-p", &port.to_string()])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        // The server blocks when nobody reads its log.
        let log = BufReader::new(server.stderr.take().unwrap());
        std::thread::spawn(move || log.lines().for_each(drop));
        // Dropping this value stops the server, also after a panic.
        let s3 = Self { server, port };
        for _ in 0..LOOKS_MAX {
            if TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return s3;
            }
            std::thread::sleep(PAUSE);
        }
        panic!("{} does not listen", program.display());
    }

    fn with_bucket(port: u16) -> Self {
        let s3 = Self::start(port, &[]);
        let answer = s3.ask(&format!("PUT /{BUCKET} HTTP/1.1"), "");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        s3
    }

    /// Turns access control on.
    fn enforce_auth(&self) {
        let closed = self.ask("POST /moto-api/reset-auth HTTP/1.1", "0");
        assert!(closed.starts_with("HTTP/1.1 200"), "{closed}");
    }

    /// Creates a user with all permissions for S3. Returns the access key and its secret.
    fn create_user(&self) -> [String; 2] {
        // The scope selects the service. The signature is not checked yet.
        let head = "POST / HTTP/1.1\r\nContent-Type: application/x-www-form-urlencoded\r\n\
                    Authorization: AWS4-HMAC-SHA256 \
                    Credential=x/20300101/us-east-1/iam/aws4_request";
        let policy = "{%22Version%22:%222012-10-17%22,%22Statement%22:[{%22Effect%22:%22Allow%22,\
                      %22Action%22:%22s3:*%22,%22Resource%22:%22*%22}]}";
        let ask = |action: &str, more: &str| {
            let form = format!("Action={action}&Version=2010-05-08&UserName=node{more}");
            let answer = self.ask(head, &form);
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            answer
        };
        ask("CreateUser", "");
        ask("PutUserPolicy", &format!("&PolicyName=all&PolicyDocument={policy}"));
        let key = ask("CreateAccessKey", "");
        ["AccessKeyId", "SecretAccessKey"].map(|name| {
            let (_, rest) = key.split_once(&format!("<{name}>")).unwrap();
            rest.split_once('<').unwrap().0.to_owned()
        })
    }

    /// Makes a minimal HTTP request.
    fn ask(&self, line: &str, body: &str) -> String {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        let (port, size) = (self.port, body.len());
        let more = format!("Host: 127.0.0.1:{port}\r\nConnection: close\r\nContent-Length: {size}");
        write!(connection, "{line}\r\n{more}\r\n\r\n{body}").unwrap();
        let mut answer = String::new();
        connection.read_to_string(&mut answer).unwrap();
        answer
    }
}

impl Drop for MotoServer {
    fn drop(&mut self) {
        self.server.kill().unwrap();
        self.server.wait().unwrap();
    }
}

/// Finds moto in PATH, or where the script installs it.
fn moto_program() -> Option<PathBuf> {
    let home = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    let path = std::env::var_os("PATH").unwrap_or_default();
    let installed = home.join(".local/share/ringforge/s3/bin");
    std::iter::once(installed)
        .chain(std::env::split_paths(&path))
        .map(|directory| directory.join("moto_server"))
        .find(|program| program.is_file())
}

fn s3_settings(port: u16, bucket: &str) -> ObjectStorageSettings {
    let endpoint = format!("http://127.0.0.1:{port}");
    settings(
        &format!("s3://{bucket}/some/prefix"),
        &[
            ("aws_endpoint", &endpoint),
            ("aws_region", "us-east-1"),
            ("aws_access_key_id", "key"),
            ("aws_secret_access_key", "secret"),
            ("allow_http", "true"),
        ],
    )
}

fn client(port: u16, bucket: &str) -> ObjectStorageClient {
    ObjectStorageClient::new(&s3_settings(port, bucket)).unwrap()
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn s3_passes_all_checks() {
    let s3 = MotoServer::with_bucket(free_port());
    check_client_contract(&client(s3.port, BUCKET)).await;
    let listed = s3.ask(&format!("GET /{BUCKET}?list-type=2 HTTP/1.1"), "");
    assert!(listed.contains("<Key>some/prefix/cas/sha256/"), "{listed}");
    assert!(listed.contains("<Key>some/prefix/ac/sha256/"), "{listed}");
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn requests_are_signed() {
    let s3 = MotoServer::with_bucket(free_port());
    let [key, secret] = s3.create_user();
    s3.enforce_auth();
    let mut settings = s3_settings(s3.port, BUCKET);
    settings.options.push(("aws_access_key_id".to_owned(), key));
    settings.options.push(("aws_secret_access_key".to_owned(), secret.clone()));
    check_client_contract(&ObjectStorageClient::new(&settings).unwrap()).await;

    let false_secret = secret.chars().rev().collect();
    settings.options.push(("aws_secret_access_key".to_owned(), false_secret));
    let error = ObjectStorageClient::new(&settings).unwrap().probe().await.unwrap_err();
    assert!(matches!(error, TierError::Refused(_)), "{error:?}");
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn s3_works_over_tls() {
    let s3 = MotoServer::start(free_port(), &["-s"]);
    let mut settings = s3_settings(s3.port, BUCKET);
    settings.options.push(("allow_http".to_owned(), "false".to_owned()));
    let endpoint = format!("https://127.0.0.1:{}", s3.port);
    settings.options.push(("aws_endpoint".to_owned(), endpoint));
    let error = ObjectStorageClient::new(&settings).unwrap().probe().await.unwrap_err();
    assert!(
        matches!(error, TierError::Unreachable(_)),
        "its certificate is not trusted: {error:?}"
    );

    settings.options.push(("allow_invalid_certificates".to_owned(), "true".to_owned()));
    let error = ObjectStorageClient::new(&settings).unwrap().probe().await.unwrap_err();
    assert_eq!(error.to_string(), "refused: there is no such bucket");
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn a_failed_upload_leaves_no_object_and_no_parts() {
    let s3 = MotoServer::with_bucket(free_port());
    let client = client(s3.port, BUCKET);
    let (digest, bytes) = blob(20 << 20, 3);
    let error = client.write(digest, outgoing(&bytes.slice(1..))).await.unwrap_err();
    assert!(matches!(error, TierError::LocalStore(_)), "{error}");
    assert_eq!(client.find_missing(vec![digest]).await.unwrap(), [digest]);
    for _ in 0..LOOKS_MAX {
        let uploads = s3.ask(&format!("GET /{BUCKET}?uploads HTTP/1.1"), "");
        assert!(uploads.starts_with("HTTP/1.1 200"), "{uploads}");
        if !uploads.contains("<UploadId>") {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
    panic!("the upload was not aborted");
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn a_missing_bucket_is_an_error() {
    let s3 = MotoServer::with_bucket(free_port());
    let client = client(s3.port, "nowhere");
    let (action, bytes) = blob(9 << 20, 1);
    let (small, few) = blob(10, 1);
    let errors = [
        client.probe().await.unwrap_err(),
        client.read(action, 0).await.err().unwrap(),
        client.get_action_result("", action, None).await.unwrap_err(),
        client.put_action_result("", action, result("")).await.unwrap_err(),
        client.write(action, outgoing(&bytes)).await.unwrap_err(),
        client.write(small, outgoing(&few)).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.to_string(), "refused: there is no such bucket");
    }
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn wrong_credentials_are_refused() {
    let s3 = MotoServer::with_bucket(free_port());
    s3.enforce_auth();
    let client = client(s3.port, BUCKET);
    let (digest, bytes) = blob(1000, 1);
    let errors = [
        client.probe().await.unwrap_err(),
        client.find_missing(vec![digest]).await.unwrap_err(),
        client.read(digest, 0).await.err().unwrap(),
        client.read_many(vec![digest]).await.unwrap().remove(0).unwrap_err(),
        client.write(digest, outgoing(&bytes)).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, TierError::Refused(_)), "{error:?}");
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn a_store_is_used_again_after_an_outage() {
    let port = free_port();
    let client = client(port, BUCKET);
    let (digest, bytes) = blob(1000, 1);
    for _ in 0..2 {
        let error = client.probe().await.unwrap_err();
        assert!(matches!(error, TierError::Unreachable(_)), "{error:?}");
        let error = client.write(digest, outgoing(&bytes)).await.unwrap_err();
        assert!(error.is_outage(), "{error:?}");
        assert!(client.find_missing(vec![digest]).await.unwrap_err().is_outage());

        let s3 = MotoServer::with_bucket(port);
        client.probe().await.unwrap();
        client.write(digest, outgoing(&bytes)).await.unwrap();
        let read = read_all(client.read(digest, 10).await.unwrap()).await.unwrap();
        assert!(read == bytes[10..]);
        drop(s3);
    }
}

#[tokio::test]
#[ignore = "full tier: needs moto"]
async fn a_call_to_a_store_that_hangs_times_out() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let timeout = Duration::from_millis(100);
    let settings = ObjectStorageSettings { request_timeout: timeout, ..s3_settings(port, BUCKET) };
    let client = ObjectStorageClient::new(&settings).unwrap();
    let error = client.probe().await.unwrap_err();
    assert!(matches!(error, TierError::TimedOut), "{error:?}");
}

/// Starts a server that sends one response, and then nothing.
fn serve_one_answer(answer: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let (mut connection, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        assert!(connection.read(&mut request).unwrap() > 0);
        connection.write_all(answer.as_bytes()).unwrap();
        // Until the client closes the connection.
        while connection.read(&mut request).is_ok_and(|read| read > 0) {}
    });
    port
}

#[tokio::test]
async fn a_busy_store_is_called_once_and_can_ask_for_a_pause() {
    let port = serve_one_answer(
        "HTTP/1.1 503 Slow Down\r\nRetry-After: 3\r\nContent-Length: 36\r\n\r\n\
         <Error><Code>SlowDown</Code></Error>",
    );
    let error = client(port, BUCKET).probe().await.unwrap_err();
    let TierError::Busy { why, retry_after } = error else { panic!("{error:?}") };
    assert_eq!((why.as_str(), retry_after), ("SlowDown", Some(Duration::from_secs(3))));
}

#[tokio::test]
async fn a_blob_that_stalls_times_out() {
    let port = serve_one_answer(
        "HTTP/1.1 200 OK\r\nLast-Modified: Tue, 01 Jan 2030 00:00:00 GMT\r\nETag: \"x\"\r\n\
         Content-Length: 1000\r\n\r\nthe first bytes",
    );
    let (digest, _) = blob(1000, 1);
    let idle_timeout = Duration::from_millis(100);
    let settings = ObjectStorageSettings { idle_timeout, ..s3_settings(port, BUCKET) };
    let client = ObjectStorageClient::new(&settings).unwrap();
    let error = read_all(client.read(digest, 0).await.unwrap()).await.unwrap_err();
    assert!(matches!(error, TierError::TimedOut), "{error:?}");
}
