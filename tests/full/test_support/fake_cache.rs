//! Tests of the fake cache and its faults, and of the certificates for tests.

use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::WriteRequest,
    reapi::{
        ActionResult, Digest, GetActionResultRequest, GetCapabilitiesRequest,
        capabilities_client::CapabilitiesClient,
    },
    rpc,
};
use ringforge_tests::{
    certificates::Certificates,
    client::{Client, digest, update_request},
    fake_cache::{
        CallFailure, FailedCalls, FakeCache, FakeCacheOptions, ReadInterruption, WrongBytes,
        WrongMissing, WrongResult,
    },
};
use std::time::Duration;
use tonic::{
    Code, Status,
    transport::{Channel, ClientTlsConfig},
};

async fn start() -> (FakeCache, Client) {
    let cache = FakeCache::start();
    let client = Client::connect(&cache.address().to_string()).await;
    (cache, client)
}

async fn get_result(client: &Client, action: &Digest) -> Result<ActionResult, Status> {
    let action_digest = Some(action.clone());
    let request = GetActionResultRequest { action_digest, ..Default::default() };
    client.action_cache.clone().get_action_result(request).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn without_faults_it_is_a_correct_cache() {
    let (cache, client) = start().await;
    let small = Bytes::from_static(b"small");
    let large: Bytes = (0..1_000_000_u32).map(|i| i.to_le_bytes()[0]).collect();
    let digests = vec![digest(&small), digest(&large), digest(b"")];
    assert_eq!(client.find_missing(digests.clone()).await.unwrap(), digests[..2]);
    client.put([small.clone()]).await;
    let name = format!("a/b/uploads/u-u-i-d/blobs/{}/{}", digests[1].hash, large.len());
    let parts = [large.slice(..400_000), large.slice(400_000..)];
    let write = |at: usize, data: Bytes| WriteRequest {
        resource_name: name.clone(),
        write_offset: i64::try_from(at).unwrap(),
        finish_write: at > 0,
        data,
    };
    let [one, two] = parts;
    let written = client.write(vec![write(0, one), write(400_000, two)]).await.unwrap();
    assert_eq!(written, 1_000_000);
    assert_eq!(client.find_missing(digests.clone()).await.unwrap(), []);
    assert_eq!(client.read(&digests[1]).await.unwrap(), large);
    assert_eq!(client.read(&digests[2]).await.unwrap(), "");
    let name = format!("a/b/blobs/{}/{}", digests[1].hash, large.len());
    assert_eq!(client.read_range(&name, 300_000, 0).await.unwrap(), large.slice(300_000..));
    assert_eq!(client.read_range(&name, 7, 9).await.unwrap(), large.slice(7..16));
    let wrong = client.write(vec![WriteRequest { finish_write: true, ..write(0, small) }]).await;
    assert_eq!(wrong.unwrap_err().code(), Code::InvalidArgument);
    let absent = client.read(&digest(b"absent")).await.unwrap_err();
    assert_eq!(absent.code(), Code::NotFound);

    let action = digest(b"action");
    assert_eq!(get_result(&client, &action).await.unwrap_err().code(), Code::NotFound);
    let result = ActionResult { exit_code: 7, ..Default::default() };
    let request = update_request(action.clone(), result.clone());
    client.action_cache.clone().update_action_result(request).await.unwrap();
    assert_eq!(get_result(&client, &action).await.unwrap(), result);

    let blobs: Vec<Bytes> = cache.blobs().into_values().collect();
    assert!(blobs.len() == 2 && blobs.contains(&large));
    assert_eq!(cache.results()[&action.hash], result);
    assert_eq!(cache.instances().into_iter().collect::<Vec<_>>(), ["", "a/b"]);
    assert_eq!(
        (cache.call_count("Read"), cache.call_count("Write"), cache.call_count("GetTree")),
        (5, 2, 0)
    );
}

#[tokio::test]
async fn blobs_are_corrupted_as_set() {
    let (cache, client) = start().await;
    let (one, other) = (cache.put("one blob"), cache.put("the other blob"));
    for (wrong, expect) in [
        (WrongBytes::Shorter, &b"one blo"[..]),
        (WrongBytes::Longer, b"one blob\0"),
        (WrongBytes::LastByte, b"one bloc"),
    ] {
        cache.set_faults(|faults| faults.wrong_bytes = [(one.hash.clone(), wrong)].into());
        assert_eq!(client.read(&one).await.unwrap(), expect);
        assert_eq!(client.read(&other).await.unwrap(), "the other blob");
    }
    cache.set_faults(|faults| faults.all_wrong_bytes = Some(WrongBytes::SameLength));
    let read = client.read(&other).await.unwrap();
    assert!(read.len() == 14 && read != "the other blob");
    cache.clear_faults();
    assert_eq!(client.read(&one).await.unwrap(), "one blob");
}

#[tokio::test]
async fn find_missing_blobs_answers_wrongly_as_set() {
    let (cache, client) = start().await;
    let digests = vec![cache.put("there"), digest(b"absent")];
    cache.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Nothing));
    assert_eq!(client.find_missing(digests.clone()).await.unwrap(), []);
    cache.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Everything));
    assert_eq!(client.find_missing(digests.clone()).await.unwrap(), digests);
}

#[tokio::test]
async fn results_are_wrong_as_set() {
    let (cache, client) = start().await;
    let action = digest(b"action");
    let right = ActionResult { exit_code: 7, ..Default::default() };
    cache.put_result(&action, right.clone());
    for wrong in WrongResult::ALL {
        cache.set_faults(|faults| faults.wrong_result = Some(wrong));
        let result = get_result(&client, &action).await.unwrap();
        assert!(result != right && result.exit_code == 7, "{wrong:?}");
        assert_ne!(get_result(&client, &digest(b"unknown")).await.unwrap(), right);
    }
}

#[tokio::test]
async fn calls_fail_as_set() {
    let (cache, client) = start().await;
    let stored = cache.put("there");
    cache.set_faults(|faults| {
        faults.call_failure = Some(CallFailure::next_unavailable(2, Duration::from_millis(300)))
    });
    for _ in 0..2 {
        let failed = client.read(&stored).await.unwrap_err();
        assert_eq!(failed.code(), Code::Unavailable);
        let status = rpc::Status::decode(failed.details()).unwrap();
        let retry = rpc::RetryInfo::decode(&*status.details[0].value).unwrap();
        assert_eq!(retry.retry_delay.unwrap().nanos, 300_000_000);
    }
    assert_eq!(client.read(&stored).await.unwrap(), "there");
    for code in [Code::ResourceExhausted, Code::PermissionDenied] {
        let method = Some("Read");
        let failing = CallFailure { method, ..CallFailure::all_calls(code) };
        cache.set_faults(|faults| faults.call_failure = Some(failing));
        assert_eq!(client.read(&stored).await.unwrap_err().code(), code);
        assert_eq!(client.find_missing(vec![stored.clone()]).await.unwrap(), []);
    }
    let mut outcomes = Vec::new();
    for _ in 0..2 {
        cache.set_faults(|faults| faults.call_failure = Some(CallFailure::half_unavailable(7)));
        let mut half = Vec::new();
        for _ in 0..40 {
            half.push(client.read(&stored).await.is_ok());
        }
        let good = half.iter().filter(|good| **good).count();
        assert!((10..30).contains(&good), "{good} of 40");
        outcomes.push(half);
    }
    assert_eq!(outcomes[0], outcomes[1], "the same seed fails the same calls");
    assert_eq!(CallFailure::half_unavailable(7).which, FailedCalls::Half { seed: 7 });
}

#[tokio::test]
async fn reads_end_early_or_start_late_as_set() {
    let (cache, client) = start().await;
    let stored = cache.put(vec![7; 200_000]);
    let broken = ReadInterruption { after_bytes: 100_000, times: 1 };
    cache.set_faults(|faults| faults.read_interruption = Some(broken));
    assert_eq!(client.read(&stored).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(client.read(&stored).await.unwrap().len(), 200_000);
    cache.set_faults(|faults| faults.first_byte_delay = Duration::from_secs(600));
    let late = tokio::time::timeout(Duration::from_millis(200), client.read(&stored)).await;
    assert!(late.is_err(), "the read is delayed");
}

#[tokio::test]
async fn calls_need_the_configured_header() {
    let header = Some(("x-api-key", "secret".to_owned()));
    let cache = FakeCache::start_with(FakeCacheOptions { header, ..FakeCacheOptions::default() });
    let mut client = Client::connect(&cache.address().to_string()).await.capabilities;
    for (value, expect) in [(None, false), (Some("wrong"), false), (Some("secret"), true)] {
        let mut request = tonic::Request::new(GetCapabilitiesRequest::default());
        if let Some(value) = value {
            request.metadata_mut().insert("x-api-key", value.parse().unwrap());
        }
        match client.get_capabilities(request).await {
            Ok(_) => assert!(expect),
            Err(refused) => assert!(!expect && refused.code() == Code::Unauthenticated),
        }
    }
    assert_eq!(cache.call_count("GetCapabilities"), 3);
}

#[tokio::test]
async fn certificates_are_valid_expired_or_of_another_ca_as_named() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(directory.path());
    for (server, client_ca, ca, client, expect) in [
        ("server", None, "ca", None, true),
        ("server", None, "other-ca", None, false),
        ("other-server", None, "ca", None, false),
        ("expired", None, "ca", None, false),
        ("server", Some("ca"), "ca", None, false),
        ("server", Some("ca"), "ca", Some("client"), true),
        ("server", Some("ca"), "ca", Some("other-client"), false),
        ("server", Some("ca"), "ca", Some("expired-client"), false),
    ] {
        let cache = FakeCache::start_with(FakeCacheOptions {
            tls: Some(certificates.identity(server)),
            client_ca: client_ca.map(|name| certificates.ca_certificate(name)),
            ..FakeCacheOptions::default()
        });
        let mut tls = ClientTlsConfig::new().ca_certificate(certificates.ca_certificate(ca));
        if let Some(client) = client {
            tls = tls.identity(certificates.identity(client));
        }
        let channel = Channel::from_shared(format!("https://{}", cache.address())).unwrap();
        let channel = channel.tls_config(tls).unwrap().connect_lazy();
        let response = CapabilitiesClient::new(channel)
            .get_capabilities(GetCapabilitiesRequest::default())
            .await;
        assert_eq!(
            response.is_ok(),
            expect,
            "{server} {client_ca:?} {ca} {client:?}: {response:?}"
        );
    }
}
