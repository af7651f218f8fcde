//! The client with object stores that are busy, slow, or used by two writers at once.

use crate::object_storage::{
    fake_store::FakeStore,
    tests::{blob, outgoing, read_all, result, settings},
    *,
};
use futures_util::future::join_all;

fn s3(store: &FakeStore) -> ObjectStorageSettings {
    let endpoint = format!("http://127.0.0.1:{}", store.port);
    let options = [
        ("aws_endpoint", endpoint.as_str()),
        ("aws_region", "here"),
        ("aws_access_key_id", "key"),
        ("aws_secret_access_key", "secret"),
        ("allow_http", "true"),
    ];
    settings("s3://bucket/prefix", &options)
}

fn azure(store: &FakeStore) -> ObjectStorageSettings {
    let endpoint = format!("http://127.0.0.1:{}/account", store.port);
    let options = [
        ("azure_storage_account_name", "account"),
        ("azure_storage_account_key", "c2VjcmV0"),
        ("azure_storage_endpoint", endpoint.as_str()),
        ("allow_http", "true"),
    ];
    settings("az://container/prefix", &options)
}

fn google(store: &FakeStore) -> ObjectStorageSettings {
    // Without a key of its own the library would ask the cloud's metadata address for one.
    let key = format!(
        r#"{{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true,
            "gcs_base_url": "http://127.0.0.1:{}"}}"#,
        store.port
    );
    settings("gs://bucket/prefix", &[("google_service_account_key", &key), ("allow_http", "true")])
}

#[tokio::test]
async fn each_kind_of_request_survives_a_busy_store() {
    for (name, settings) in [("s3", s3 as fn(&_) -> _), ("azure", azure), ("google", google)] {
        let store = FakeStore::start().await;
        // Every request is refused once.
        let mut refused = std::collections::BTreeSet::new();
        store.refuse(move |_, request| {
            let answers = [(503, "SlowDown"), (429, "rateLimitExceeded")];
            let answer = answers[refused.len() % 2];
            refused.insert(request.to_owned()).then_some(answer)
        });
        let client = ObjectStorageClient::new(&settings(&store)).unwrap();
        let (small, few) = blob(100, 1);
        let (large, many) = blob(20 << 20, 2);
        client.write(small, outgoing(&few)).await.unwrap_or_else(|error| panic!("{name}: {error}"));
        client
            .write(large, outgoing(&many))
            .await
            .unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(client.find_missing(vec![small, large]).await.unwrap(), [], "{name}");
        assert!(read_all(client.read(large, 0).await.unwrap()).await.unwrap() == many, "{name}");
        client.put_action_result("", small, result("x")).await.unwrap();
        assert_eq!(client.get_action_result("", small, None).await.unwrap(), Some(result("x")));
    }
}

#[tokio::test]
async fn two_writers_of_one_blob_both_succeed() {
    for (name, settings) in [("s3", s3 as fn(&_) -> _), ("azure", azure)] {
        let store = FakeStore::start().await;
        let clients = [(); 4].map(|()| ObjectStorageClient::new(&settings(&store)).unwrap());
        let (digest, bytes) = blob(20 << 20, 3);
        let writes = clients.iter().map(|client| client.write(digest, outgoing(&bytes)));
        for written in join_all(writes).await {
            written.unwrap_or_else(|error| panic!("{name}: {error}"));
        }
        let read = read_all(clients[0].read(digest, 0).await.unwrap()).await.unwrap();
        assert!(read == bytes, "{name}");
    }
}

#[tokio::test]
async fn slow_stores_get_the_time_that_they_need() {
    // A machine that stands still for a second exceeds the first timeout too.
    if use_slow_store(Duration::from_secs(1)).await.is_err() {
        use_slow_store(Duration::from_secs(30)).await.unwrap();
    }
}

/// Uses a store that takes twice as long as the timeout to complete an upload.
async fn use_slow_store(timeout: Duration) -> TierResult<()> {
    let store = FakeStore::start().await;
    *store.state.pauses.lock().unwrap() = (Duration::from_millis(10), 2 * timeout);
    let settings =
        ObjectStorageSettings { request_timeout: timeout, idle_timeout: timeout, ..s3(&store) };
    let client = ObjectStorageClient::new(&settings).unwrap();
    let (digest, bytes) = blob(20 << 20, 4);
    client.write(digest, outgoing(&bytes)).await?;
    assert!(read_all(client.read(digest, 0).await?).await? == bytes);
    Ok(())
}

#[tokio::test]
async fn an_error_after_the_start_of_a_completion_is_noticed() {
    let store = FakeStore::start().await;
    let mut refused = false;
    store.refuse(move |method, request| {
        let is_completion = method == http::Method::POST && request.contains("uploadId");
        (is_completion && !std::mem::replace(&mut refused, true)).then_some((200, "InternalError"))
    });
    let client = ObjectStorageClient::new(&s3(&store)).unwrap();
    let (digest, bytes) = blob(9 << 20, 5);
    client.write(digest, outgoing(&bytes)).await.unwrap();
    assert!(read_all(client.read(digest, 0).await.unwrap()).await.unwrap() == bytes);
}

#[tokio::test]
async fn wrong_names_and_missing_permissions_are_named() {
    for (status, code, expect) in [
        (404, "NoSuchBucket", "there is no such bucket"),
        (404, "ContainerNotFound", "there is no such container"),
        (403, "AccessDenied", "s3:ListBucket"),
    ] {
        let store = FakeStore::start().await;
        store.refuse(move |_, _| Some((status, code)));
        let error = ObjectStorageClient::new(&s3(&store)).unwrap().probe().await.unwrap_err();
        assert!(error.to_string().contains(expect), "{code}: {error}");
        assert_eq!(store.requests(""), 1);
    }
}
