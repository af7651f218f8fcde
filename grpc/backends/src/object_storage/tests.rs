//! The checks that every object store has to pass, here with a directory; checks that only a
//! directory allows; and invalid settings.

use crate::object_storage::*;
use base::blob_error::BlobError;
use std::{fs, path::PathBuf};
use tempfile::TempDir;

/// The size of a blob with several parts, the last one shorter.
const LARGE: usize = (20 << 20) + 123;

type Options<'a> = &'a [(&'a str, &'a str)];

pub(crate) fn settings(url: &str, options: Options) -> ObjectStorageSettings {
    let options = options.iter().map(|(key, value)| (key.to_string(), value.to_string()));
    ObjectStorageSettings {
        url: url.to_owned(),
        options: options.collect(),
        concurrency: 8,
        connect_timeout: Duration::from_secs(5),
        request_timeout: Duration::from_secs(60),
        idle_timeout: Duration::from_secs(60),
        headers: Vec::new(),
        default_instance: String::new(),
    }
}

/// Pseudorandom bytes.
pub(crate) fn blob(size: usize, seed: u64) -> (Digest, Bytes) {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(size);
    (Digest::of(&bytes), bytes.into())
}

/// Streams a blob in pieces that are no multiple of a part.
pub(crate) fn outgoing(bytes: &Bytes) -> BlobStream {
    let pieces: Vec<_> = bytes.chunks(300_007).map(|p| Ok(Bytes::copy_from_slice(p))).collect();
    stream::iter(pieces).boxed()
}

pub(crate) async fn read_all(mut incoming: UnverifiedBlobStream) -> TierResult<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(piece) = incoming.next().await {
        bytes.extend_from_slice(&piece?);
    }
    Ok(bytes)
}

pub(crate) fn result(stdout: &str) -> ActionResult {
    ActionResult {
        stdout_raw: stdout.as_bytes().to_vec().into(),
        exit_code: 3,
        ..Default::default()
    }
}

/// Checks everything that an upstream client has to do.
pub(crate) async fn check_client_contract(client: &impl Tier) {
    client.probe().await.unwrap();
    blobs_come_back(client).await;
    batches_answer_in_order(client).await;
    results_belong_to_an_instance(client).await;
}

async fn blobs_come_back(client: &impl Tier) {
    let one_part = usize::try_from(PART_BYTES_MIN).unwrap();
    for (seed, size) in [1, 1000, one_part, one_part + 1, LARGE].into_iter().enumerate() {
        let (digest, bytes) = blob(size, seed as u64 + 1);
        assert_eq!(client.find_missing(vec![digest]).await.unwrap(), [digest], "{size}");
        assert!(matches!(client.read(digest, 0).await, Err(TierError::NotFound)), "{size}");
        assert!(matches!(client.read(digest, digest.size()).await, Err(TierError::NotFound)));
        for time in ["first", "again"] {
            client.write(digest, outgoing(&bytes)).await.unwrap_or_else(|e| panic!("{time}: {e}"));
        }
        assert!(client.find_missing(vec![digest]).await.unwrap().is_empty(), "{size}");
        for offset in [0, 1, size / 2, size - 1, size] {
            let read = read_all(client.read(digest, offset as u64).await.unwrap()).await.unwrap();
            assert!(read == bytes[offset..], "{size} from {offset}");
        }
        assert!(matches!(client.read(digest, size as u64 + 1).await, Err(TierError::NotFound)));
    }
}

async fn batches_answer_in_order(client: &impl Tier) {
    let blobs: Vec<_> = (100..140).map(|seed| blob(2000, seed)).collect();
    let (absent, _) = blob(2000, 99);
    let written = client.write_many(blobs.clone()).await.unwrap();
    assert_eq!(written.len(), blobs.len());
    written.into_iter().for_each(|written| written.unwrap());

    let mut digests: Vec<_> = blobs.iter().map(|(digest, _)| *digest).collect();
    digests.insert(7, absent);
    assert_eq!(client.find_missing(digests.clone()).await.unwrap(), [absent]);
    let mut read = client.read_many(digests).await.unwrap();
    assert!(matches!(read.remove(7), Err(TierError::NotFound)));
    for (read, (_, bytes)) in read.into_iter().zip(&blobs) {
        assert_eq!(read.unwrap(), bytes);
    }
}

async fn results_belong_to_an_instance(client: &impl Tier) {
    let (action, _) = blob(100, 77);
    assert_eq!(client.get_action_result("main", action, None).await.unwrap(), None);
    client.put_action_result("main", action, result("first")).await.unwrap();
    client.put_action_result("main", action, result("second")).await.unwrap();
    client.put_action_result("a/b ü", action, result("other")).await.unwrap();
    assert_eq!(
        client.get_action_result("main", action, None).await.unwrap(),
        Some(result("second"))
    );
    assert_eq!(
        client.get_action_result("a/b ü", action, None).await.unwrap(),
        Some(result("other"))
    );
    assert_eq!(client.get_action_result("", action, None).await.unwrap(), None);
    assert_eq!(client.find_missing(vec![action]).await.unwrap(), [action]);
}

struct Directory {
    client: ObjectStorageClient,
    place: TempDir,
}

impl Directory {
    fn new() -> Self {
        let place = tempfile::tempdir().unwrap();
        let url = format!("file://{}/new directory", place.path().display());
        Self { client: ObjectStorageClient::new(&settings(&url, &[])).unwrap(), place }
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut left = vec![self.place.path().to_owned()];
        while let Some(directory) = left.pop() {
            for entry in fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() { left.push(path) } else { found.push(path) }
            }
        }
        found
    }
}

#[tokio::test]
async fn a_directory_passes_all_checks() {
    check_client_contract(&Directory::new().client).await;
}

#[tokio::test]
async fn the_names_of_objects_never_change() {
    let directory = Directory::new();
    let digest = Digest::of(b"abc");
    directory.client.write(digest, outgoing(&Bytes::from_static(b"abc"))).await.unwrap();
    directory.client.put_action_result("main", digest, result("")).await.unwrap();
    let root = directory.place.path().join("new directory");
    let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(fs::read(root.join(format!("cas/sha256/ba/{hash}-3"))).unwrap(), b"abc");
    let key = base::digest::hex(&base::tier::results::result_key("main", digest));
    assert!(root.join(format!("ac/sha256/{}/{key}", &key[..2])).is_file());

    let digest = base::digest::DigestFunction::Blake3.digest(b"abc");
    assert_eq!(directory.client.find_missing(vec![digest]).await.unwrap(), [digest]);
    directory.client.write(digest, outgoing(&Bytes::from_static(b"abc"))).await.unwrap();
    let hash = "6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
    assert_eq!(fs::read(root.join(format!("cas/blake3/64/{hash}-3"))).unwrap(), b"abc");
    assert_eq!(directory.client.get_action_result("main", digest, None).await.unwrap(), None);
}

#[tokio::test]
async fn an_object_of_the_wrong_size_counts_as_missing() {
    let directory = Directory::new();
    let (digest, bytes) = blob(1000, 1);
    directory.client.write(digest, outgoing(&bytes)).await.unwrap();
    let file = directory.files().remove(0);
    for size in [0, 999, 1001] {
        fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(size).unwrap();
        assert_eq!(directory.client.find_missing(vec![digest]).await.unwrap(), [digest]);
        for offset in [0, 5] {
            let read = directory.client.read(digest, offset).await;
            assert!(matches!(read, Err(TierError::NotFound)), "{size}");
        }
        let read = directory.client.read_many(vec![digest]).await.unwrap();
        assert!(matches!(read[0], Err(TierError::NotFound)), "{size}");
        directory.client.write(digest, outgoing(&bytes)).await.unwrap();
        assert!(directory.client.find_missing(vec![digest]).await.unwrap().is_empty(), "healed");
    }
}

#[tokio::test]
async fn a_write_replaces_a_corrupt_object() {
    let directory = Directory::new();
    for size in [1000, usize::try_from(PART_BYTES_MIN).unwrap() + 1] {
        let (digest, bytes) = blob(size, 2);
        directory.client.write(digest, outgoing(&bytes)).await.unwrap();
        let named = format!("{}-{size}", digest.hex());
        let file = directory.files().into_iter().find(|file| file.ends_with(&named)).unwrap();
        fs::write(&file, vec![0; size]).unwrap();
        directory.client.write(digest, outgoing(&bytes)).await.unwrap();
        assert!(fs::read(&file).unwrap() == bytes, "{size}");
    }
}

#[tokio::test]
async fn a_corrupt_action_result_counts_as_missing() {
    let directory = Directory::new();
    let (action, _) = blob(10, 1);
    directory.client.put_action_result("", action, result(&"x".repeat(500))).await.unwrap();
    let file = directory.files().remove(0);
    let whole = fs::read(&file).unwrap();
    for size in 0..whole.len() {
        fs::write(&file, &whole[..size]).unwrap();
        assert_eq!(
            directory.client.get_action_result("", action, None).await.unwrap(),
            None,
            "{size}"
        );
    }
    fs::write(&file, &whole).unwrap();
    assert!(directory.client.get_action_result("", action, None).await.unwrap().is_some());
    fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(RESULT_BYTES_MAX + 1).unwrap();
    assert_eq!(directory.client.get_action_result("", action, None).await.unwrap(), None);
}

#[tokio::test]
async fn a_failed_write_leaves_no_object() {
    let directory = Directory::new();
    for size in [1000, LARGE] {
        let (digest, bytes) = blob(size, 5);
        let broken = outgoing(&bytes).take(2).chain(stream::iter([Err(BlobError::Overloaded)]));
        let cases: [(BlobStream, &str); 3] = [
            (outgoing(&bytes.slice(1..)), "ended before its last byte"),
            (outgoing(&bytes).chain(stream::iter([Ok(Bytes::from_static(b"x"))])).boxed(), "not"),
            (outgoing(&bytes).chain(broken).boxed(), "this node's store"),
        ];
        for (stream, says) in cases {
            let error = directory.client.write(digest, stream).await.unwrap_err();
            assert!(matches!(error, TierError::LocalStore(_)), "{says}: {error}");
            assert!(error.to_string().contains(says), "{says}: {error}");
            assert!(directory.client.find_missing(vec![digest]).await.unwrap() == [digest]);
        }
    }
}

#[tokio::test]
async fn a_cancelled_write_leaves_no_file() {
    let directory = Directory::new();
    let (digest, bytes) = blob(LARGE, 5);
    let endless = outgoing(&bytes.slice(..LARGE - 1)).chain(stream::pending()).boxed();
    let mut write = directory.client.write(digest, endless);
    let wait_until = async |is_empty: bool| {
        while directory.files().is_empty() != is_empty {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let minutes = Duration::from_secs(180);
    tokio::select! {
        _ = &mut write => panic!("it ended"),
        begun = tokio::time::timeout(minutes, wait_until(false)) => begun.expect("a file"),
    }
    drop(write);
    tokio::time::timeout(minutes, wait_until(true)).await.expect("the file is removed");
}

#[tokio::test]
async fn a_store_without_multipart_uploads_refuses_large_blobs() {
    let client = ObjectStorageClient::new(&settings("http://127.0.0.1:1/", &[])).unwrap();
    let (named, _) = blob(1, 1);
    let large = Digest::from_parts(named.function(), *named.hash(), SINGLE_PUT_BYTES_MAX + 1);
    let error = client.write(large, stream::pending().boxed()).await.unwrap_err();
    assert!(matches!(error, TierError::Refused(_)), "{error:?}");
}

#[test]
fn parts_are_large_enough_for_the_largest_blob() {
    for size in [1, PART_BYTES_MIN, 80 << 30, 1 << 40, 5 << 40] {
        assert!(size.div_ceil(multipart::part_bytes(size)) <= 10_000, "{size}");
    }
    assert_eq!(multipart::part_bytes(1 << 30), PART_BYTES_MIN);
}

#[test]
fn invalid_settings_are_refused() {
    let cases: [(&str, Options, &str); 10] = [
        ("", &[], "is not an object store URL"),
        ("bucket", &[], "is not an object store URL"),
        ("ftp://host/", &[], "is not an object store URL"),
        ("memory:///", &[], "is not an object store URL"),
        ("file://host/directory", &[], "is not an object store URL"),
        ("s3://key:hidden@bucket/", &[], "in the options, not in the URL"),
        ("http://host/?sig=hidden", &[], "in the options, not in the URL"),
        ("s3://bucket/", &[("aws_regoin", "hidden")], "no option \"aws_regoin\""),
        ("file:///nowhere", &[("aws_region", "hidden")], "no option"),
        ("s3://bucket/", &[("allow_http", "hidden")], "…"),
    ];
    for (url, options, says) in cases {
        let settings = settings(url, options);
        let Err(error) = ObjectStorageClient::new(&settings) else { panic!("{url} {options:?}") };
        let (text, shown) = (error.to_string(), format!("{settings:?} {error:?}"));
        assert!(text.contains(says), "{url}: {text}");
        assert!(!text.contains("hidden") && !shown.contains("hidden"), "{text} {shown}");
    }
}

#[tokio::test]
async fn all_kinds_of_urls_can_be_opened() {
    let account =
        [("azure_storage_account_name", "account"), ("azure_storage_account_key", "c2VjcmV0")];
    // Without a key of its own the library would ask the cloud's metadata address for one.
    let key = r#"{"private_key": "", "private_key_id": "", "client_email": "",
                  "disable_oauth": true, "gcs_base_url": "http://127.0.0.1:1"}"#;
    let key = [("google_service_account_key", key)];
    let cases: [(&str, Options); 5] = [
        ("s3://bucket/prefix", &[("aws_region", "eu-central-1"), ("AWS_ALLOW_HTTP", "true")]),
        ("gs://bucket/prefix", &key),
        ("az://container/prefix", &account),
        ("http://localhost/prefix", &[("authorization", "Bearer hidden")]),
        ("https://localhost/prefix", &[("user_agent", "node")]),
    ];
    for (url, options) in cases {
        let settings = settings(url, options);
        let client =
            ObjectStorageClient::new(&settings).unwrap_or_else(|error| panic!("{url}: {error}"));
        assert_eq!(client.name(), url);
        assert!(!format!("{settings:?}").contains("hidden"));
    }
}
