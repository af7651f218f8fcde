//! The client with a server that has blobs and results where Bazel looks for them.

use crate::object_storage::{
    fake_store::FakeStore,
    http_cache::*,
    tests::{blob, check_client_contract, outgoing, read_all, result, settings},
};
use std::collections::BTreeSet;

fn client_of(store: &FakeStore, options: &[(&str, &str)]) -> HttpCacheClient {
    let url = format!("http://127.0.0.1:{}/team/cache/", store.port);
    HttpCacheClient::new(&settings(&url, options)).unwrap()
}

#[tokio::test]
async fn an_http_cache_passes_all_checks() {
    for ignores_ranges in [false, true] {
        let store = FakeStore::start().await;
        *store.state.ignores_ranges.lock().unwrap() = ignores_ranges;
        check_client_contract(&client_of(&store, &[])).await;
    }
}

#[tokio::test]
async fn blobs_and_results_lie_where_bazel_looks_for_them() {
    let store = FakeStore::start().await;
    let client = client_of(&store, &[]);
    let (digest, bytes) = blob(100, 1);
    client.write(digest, outgoing(&bytes)).await.unwrap();
    client.put_action_result("", digest, result("by default")).await.unwrap();
    client.put_action_result("other", digest, result("by another")).await.unwrap();
    let objects = store.state.objects.lock().unwrap().clone();
    assert_eq!(objects[&format!("/team/cache/cas/{}", digest.hex())], bytes);
    let stored = &objects[&format!("/team/cache/ac/{}", digest.hex())];
    assert_eq!(ActionResult::decode(&**stored).unwrap(), result("by default"));
    assert_eq!(objects.len(), 3);
    for (instance, expect) in [("", "by default"), ("other", "by another")] {
        let found = client.get_action_result(instance, digest, None).await.unwrap();
        assert_eq!(found, Some(result(expect)));
    }
    assert_eq!(client.get_action_result("third", digest, None).await.unwrap(), None);
}

#[tokio::test]
async fn blobs_and_results_of_other_digest_functions_are_left_out() {
    let store = FakeStore::start().await;
    let client = client_of(&store, &[]);
    let bytes = Bytes::from_static(b"abc");
    let digest = DigestFunction::Blake3.digest(&bytes);
    for refused in [
        client.write(digest, outgoing(&bytes)).await,
        client.write_many(vec![(digest, bytes)]).await.unwrap().remove(0),
        client.put_action_result("", digest, result("")).await,
    ] {
        assert!(matches!(refused, Err(TierError::Unsupported(_))), "{refused:?}");
    }
    assert_eq!(client.find_missing(vec![digest]).await.unwrap(), [digest]);
    assert!(matches!(client.read(digest, 0).await, Err(TierError::NotFound)));
    let lookup = client.get_action_result("", digest, None).await;
    assert!(matches!(lookup, Err(TierError::Unsupported(_))), "{lookup:?}");
    assert!(store.state.objects.lock().unwrap().is_empty());
}

#[tokio::test]
async fn objects_of_earlier_versions_are_still_found() {
    let store = FakeStore::start().await;
    let url = format!("http://127.0.0.1:{}/team/cache/", store.port);
    let earlier = ObjectStorageClient::new(&settings(&url, &[])).unwrap();
    let (digest, bytes) = blob(5000, 1);
    earlier.write(digest, outgoing(&bytes)).await.unwrap();
    earlier.put_action_result("main", digest, result("earlier")).await.unwrap();
    let client = client_of(&store, &[]);
    assert_eq!(client.find_missing(vec![digest]).await.unwrap(), []);
    assert!(read_all(client.read(digest, 10).await.unwrap()).await.unwrap() == bytes[10..]);
    assert_eq!(client.read_many(vec![digest]).await.unwrap().remove(0).unwrap(), bytes);
    let found = client.get_action_result("main", digest, None).await.unwrap();
    assert_eq!(found, Some(result("earlier")));
    assert_eq!(client.get_action_result("", digest, None).await.unwrap(), None);
}

#[tokio::test]
async fn directories_are_made_where_the_server_wants_them() {
    let (small, large) = (blob(100, 1), blob(9 << 20, 2));
    for (digest, bytes) in [small, large] {
        let store = FakeStore::start().await;
        *store.state.directories.lock().unwrap() = Some(BTreeSet::new());
        let client = client_of(&store, &[]);
        client.write(digest, outgoing(&bytes)).await.unwrap();
        assert_eq!(client.find_missing(vec![digest]).await.unwrap(), []);
    }
}

#[tokio::test]
async fn every_request_has_the_credentials() {
    let store = FakeStore::start().await;
    *store.state.authorization.lock().unwrap() = Some("Bearer sesame".to_owned());
    check_client_contract(&client_of(&store, &[("authorization", "Bearer sesame")])).await;
    let url = format!("http://127.0.0.1:{}/", store.port);
    let headers = vec![("Authorization".to_owned(), "Bearer sesame".to_owned())];
    let by_header = ObjectStorageSettings { headers, ..settings(&url, &[]) };
    HttpCacheClient::new(&by_header).unwrap().probe().await.unwrap();
    let stranger = client_of(&store, &[]);
    let (digest, bytes) = blob(100, 1);
    for refused in [
        stranger.probe().await,
        stranger.write(digest, outgoing(&bytes)).await,
        stranger.find_missing(vec![digest]).await.map(drop),
        stranger.get_action_result("", digest, None).await.map(drop),
    ] {
        assert!(matches!(refused, Err(TierError::Refused(_))), "{refused:?}");
    }
}
