//! The client with a server that can fail in many ways.

mod connection;
pub(crate) mod server;

use crate::{
    reapi::digest_function_to_proto,
    reapi_client::{
        ReapiClient,
        results::{InstanceNames, join_instances},
        tests::server::{FakeServer, ServerFault, client_for, free_port},
    },
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    tier::{BlobStream, Tier, TierError, TierResult},
};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::reapi::ActionResult;
use std::time::Duration;

/// Bytes that are hard to compress, and differ with the seed.
fn blob_of(size: usize, seed: u64) -> Bytes {
    let mut state = seed.wrapping_add(1 << 40);
    let bytes = (0..size).map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_be_bytes()[4] & 0x3f
    });
    bytes.collect::<Vec<_>>().into()
}

fn outgoing(blob: &Bytes, piece: usize) -> BlobStream {
    let pieces: Vec<_> =
        blob.chunks(piece).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    stream::iter(pieces).boxed()
}

async fn whole(client: &ReapiClient, digest: Digest, offset: u64) -> TierResult<Bytes> {
    let mut pieces = client.read(digest, offset).await?;
    let mut whole = BytesMut::new();
    while let Some(piece) = pieces.try_next().await? {
        assert!(!piece.is_empty());
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

const SIZES: [usize; 5] = [1, 1000, 64 << 10, (256 << 10) + 1, 3_000_000];

#[tokio::test]
async fn blobs_are_written_and_read_compressed_or_not() {
    for zstd in [false, true] {
        let server = FakeServer::start().await;
        if zstd {
            server.enable_zstd();
        }
        let client = server.client(|settings| settings.instance = "main/cache".to_owned());
        for size in SIZES {
            let blob = blob_of(size, 1);
            let digest = Digest::of(&blob);
            assert!(matches!(client.read(digest, 0).await, Err(TierError::NotFound)));
            for _ in 0..2 {
                client.write(digest, outgoing(&blob, 70_000)).await.unwrap();
                assert_eq!(server.get_blob(digest), Some(blob.clone()));
            }
            let offsets = [0, 1, size as u64 / 2, size as u64 - 1, size as u64];
            for offset in offsets {
                let rest = blob.slice(usize::try_from(offset).unwrap()..);
                assert_eq!(whole(&client, digest, offset).await.unwrap(), rest);
            }
            let beyond = client.read(digest, size as u64 + 1).await;
            assert!(matches!(beyond, Err(TierError::Refused(_))));
        }
        let names: Vec<_> =
            server.take_requests().into_iter().filter(|asked| !asked.starts_with("cap")).collect();
        assert!(names.iter().all(|name| name.contains(" main/cache/")), "{names:?}");
        assert_eq!(names.iter().any(|name| name.contains("compressed-blobs/zstd/")), zstd);
    }
}

#[tokio::test]
async fn nothing_is_compressed_where_that_is_disabled() {
    let server = FakeServer::start().await;
    server.enable_zstd();
    let client = server.client(|settings| settings.compression = false);
    let digest = server.insert_blob(&blob_of(1_000_000, 1));
    whole(&client, digest, 0).await.unwrap();
    assert_eq!(server.take_requests(), [format!("read blobs/{digest}")]);
}

#[tokio::test]
async fn find_missing_returns_only_missing_blobs_of_the_request() {
    let server = FakeServer::start().await;
    let client = server.client(|_| ());
    let blobs: Vec<_> = (0..25_000).map(|n| blob_of(8, n)).collect();
    let digests: Vec<_> = blobs.iter().map(|blob| Digest::of(blob)).collect();
    for blob in blobs.iter().step_by(3) {
        server.insert_blob(blob);
    }
    let expect: Vec<_> = (0..digests.len()).filter(|n| n % 3 > 0).map(|n| digests[n]).collect();
    for fault in [ServerFault::None, ServerFault::More] {
        server.set_fault(fault);
        assert_eq!(client.find_missing(digests.clone()).await.unwrap(), expect);
        assert_eq!(server.take_requests().len(), 3, "a request has too many digests");
    }
    assert_eq!(client.find_missing(Vec::new()).await.unwrap(), []);
    server.set_fault(ServerFault::NoDigest);
    let unclear = client.find_missing(digests[..2].to_vec()).await;
    assert!(matches!(unclear, Err(TierError::Unreachable(_))));
}

/// The answer for each blob, as one letter.
fn words<T>(answers: &[TierResult<T>]) -> String {
    let word = |answer: &TierResult<T>| match answer {
        Ok(_) => '+',
        Err(TierError::NotFound) => 'a',
        Err(TierError::Unreachable(_)) => 'u',
        Err(TierError::Corrupt(_)) => 'w',
        Err(TierError::Refused(_)) => 'r',
        Err(TierError::Unsupported(_)) => 'n',
        Err(_) => '?',
    };
    answers.iter().map(word).collect()
}

#[tokio::test]
async fn answers_for_small_blobs_are_in_the_order_of_the_request() {
    let server = FakeServer::start().await;
    server.set_capabilities(|offer| offer.max_batch_total_size_bytes = 100_000);
    let client = server.client(|_| ());
    let mut blobs: Vec<_> = (0..6).map(|n| blob_of(30_000, n)).collect();
    blobs.push(blob_of(100_001, 9));
    let mut named: Vec<_> = blobs.iter().map(|blob| (Digest::of(blob), blob.clone())).collect();
    assert_eq!(words(&client.write_many(named.clone()).await.unwrap()), "+++++++");
    assert_eq!(client.properties().batch_bytes_max, 100_000);
    let absent = Digest::of(b"absent");
    let asked: Vec<_> = named.iter().map(|(digest, _)| *digest).chain([absent]).collect();
    let answers = client.read_many(asked.clone()).await.unwrap();
    assert_eq!(words(&answers), "+++++++a");
    for (answer, blob) in answers.iter().zip(&blobs) {
        assert_eq!(answer.as_ref().unwrap(), blob);
    }
    // Two batches of three blobs, one large blob, and one more batch for the missing one.
    let count =
        |asked: &[String], method: &str| asked.iter().filter(|one| one.starts_with(method)).count();
    let asked_of = server.take_requests();
    let counts = ["update", "write", "batch", "read"].map(|method| count(&asked_of, method));
    assert_eq!(counts, [2, 1, 3, 1]);

    for (fault, reads, writes) in [
        (ServerFault::More, "++++a", "++++r"),
        (ServerFault::Fewer, "+u+ua", "+u+ur"),
        (ServerFault::Longer, "wwwwa", "++++r"),
    ] {
        server.set_fault(fault);
        let few = [&asked[..4], &[absent]].concat();
        server.set_capabilities(|offer| offer.max_batch_total_size_bytes = 0);
        client.probe().await.unwrap();
        assert_eq!(words(&client.read_many(few).await.unwrap()), reads, "{fault:?}");
        named.truncate(4);
        named.push((absent, Bytes::from_static(b"another")));
        assert_eq!(words(&client.write_many(named.clone()).await.unwrap()), writes, "{fault:?}");
    }
    assert!(client.read_many(Vec::new()).await.unwrap().is_empty());
}

#[tokio::test]
async fn blobs_of_both_digest_functions_go_where_the_server_supports_them() {
    for blake3 in [true, false] {
        let server = FakeServer::start().await;
        if blake3 {
            let functions = DigestFunction::ALL.map(digest_function_to_proto);
            server.set_capabilities(|offer| offer.digest_functions = functions.to_vec());
        }
        let client = server.client(|_| ());
        let functions = DigestFunction::ALL.into_iter().cycle();
        let blobs = (0..6).map(|n| blob_of(9, n)).zip(functions);
        let named: Vec<_> = blobs.map(|(blob, function)| (function.digest(&blob), blob)).collect();
        let digests: Vec<_> = named.iter().map(|(digest, _)| *digest).collect();
        assert_eq!(client.find_missing(digests.clone()).await.unwrap(), digests);
        let written = words(&client.write_many(named.clone()).await.unwrap());
        assert_eq!(written, if blake3 { "++++++" } else { "+n+n+n" });
        let read = client.read_many(digests.clone()).await.unwrap();
        assert_eq!(words(&read), if blake3 { "++++++" } else { "+a+a+a" });
        for ((_, blob), read) in named.iter().zip(&read) {
            assert_eq!(read.as_ref().unwrap_or(blob), blob);
        }
        let missing = client.find_missing(digests.clone()).await.unwrap();
        let is_left_out = |digest: &Digest| !blake3 && digest.function() == DigestFunction::Blake3;
        assert_eq!(missing, digests.into_iter().filter(is_left_out).collect::<Vec<_>>());

        let large = blob_of(300_000, 1);
        let digest = DigestFunction::Blake3.digest(&large);
        let written = client.write(digest, outgoing(&large, 70_000)).await;
        let stored = client.put_action_result("", digest, ActionResult::default()).await;
        let found = client.get_action_result("", digest, None).await;
        assert_eq!([written.is_ok(), stored.is_ok(), matches!(found, Ok(Some(_)))], [blake3; 3]);
        assert_eq!(matches!(found, Err(TierError::Unsupported(_))), !blake3);
        assert_eq!(whole(&client, digest, 0).await.ok(), blake3.then_some(large));
    }
}

#[tokio::test]
async fn a_batch_beyond_a_limit_that_was_not_announced_is_sent_in_halves() {
    let server = FakeServer::start().await;
    server.set_fault(ServerFault::SmallBatches);
    let client = server.client(|_| ());
    let mut blobs: Vec<_> = (0..60).map(|n| blob_of(10_000, n)).collect();
    blobs.push(blob_of(150_000, 99));
    let named: Vec<_> = blobs.iter().map(|blob| (Digest::of(blob), blob.clone())).collect();
    let written = client.write_many(named.clone()).await.unwrap();
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    let calls = server.take_requests().len();
    assert!(client.properties().batch_bytes_max <= 100_000, "it remembers the limit");
    let digests: Vec<_> = named.iter().map(|(digest, _)| *digest).collect();
    for (read, blob) in client.read_many(digests.clone()).await.unwrap().iter().zip(&blobs) {
        assert_eq!(read.as_ref().unwrap(), blob);
    }
    assert!(server.take_requests().len() < calls);
    let absent: Vec<_> = (0..5000_u32).map(|n| Digest::of(&n.to_be_bytes())).collect();
    let asked = [&digests[..], &absent].concat();
    assert_eq!(client.find_missing(asked).await.unwrap(), absent);
}

#[tokio::test]
async fn a_server_that_refuses_every_batch_gets_few_of_them() {
    let server = FakeServer::start().await;
    server.set_fault(ServerFault::NoBatches);
    let client = server.client(|_| ());
    let named = (0..200).map(|n| blob_of(10_000, n)).map(|blob| (Digest::of(&blob), blob));
    let refused = client.write_many(named.collect()).await;
    assert!(matches!(refused, Err(TierError::Busy { .. })), "{refused:?}");
    assert!(server.take_requests().len() < 10);
}

#[tokio::test]
async fn results_of_instances_do_not_mix_where_the_server_ignores_their_names() {
    let action = Digest::of(b"action");
    let result = |exit_code| ActionResult { exit_code, ..Default::default() };
    let code = async |client: &ReapiClient, instance: &str| {
        let found = client.get_action_result(instance, action, None).await.unwrap();
        found.map(|found| found.exit_code)
    };
    for ignores in [true, false] {
        let server = FakeServer::start().await;
        server.ignore_instances(ignores);
        let own = server.client(|settings| settings.default_instance = "main".to_owned());
        // Another client of the server stored it, without a name that means anything.
        server.insert_result("", action, result(1));
        assert_eq!(code(&own, "main").await, Some(1));
        for instance in ["", "other"] {
            assert_eq!(code(&own, instance).await, None, "{instance:?} {ignores}");
        }
        for (instance, exit_code) in [("", 2), ("other", 3)] {
            own.put_action_result(instance, action, result(exit_code)).await.unwrap();
        }
        // Another node finds them, whatever it does first.
        let reader = server.client(|settings| settings.default_instance = "main".to_owned());
        for client in [&own, &reader] {
            let codes = [code(client, "other").await, code(client, "").await];
            assert_eq!(codes, [Some(3), Some(2)], "{ignores}");
            assert_eq!(code(client, "main").await, Some(1), "{ignores}");
            assert_eq!(code(client, "third").await, None, "{ignores}");
        }
    }
}

#[tokio::test]
async fn a_result_that_an_earlier_version_stored_in_an_instance_is_still_found() {
    let server = FakeServer::start().await;
    let action = Digest::of(b"action");
    server.insert_result("main", action, ActionResult { exit_code: 4, ..Default::default() });
    let client = server.client(|_| ());
    let found = client.get_action_result("main", action, None).await.unwrap();
    assert_eq!(found.map(|found| found.exit_code), Some(4));
    assert_eq!(client.capabilities.instance_names(), InstanceNames::Respected);
    assert_eq!(client.get_action_result("other", action, None).await.unwrap(), None);
}

#[tokio::test]
async fn results_of_two_instances_do_not_mix() {
    let server = FakeServer::start().await;
    let client = server.client(|settings| settings.instance = "tier".to_owned());
    let action = Digest::of(b"action");
    let result = |exit_code| ActionResult { exit_code, ..Default::default() };
    assert_eq!(client.get_action_result("a", action, None).await.unwrap(), None);
    client.put_action_result("a", action, result(1)).await.unwrap();
    client.put_action_result("", action, result(2)).await.unwrap();
    for (instance, expect) in [("a", Some(1)), ("", Some(2)), ("b", None)] {
        let found = client.get_action_result(instance, action, None).await.unwrap();
        assert_eq!(found.map(|found| found.exit_code), expect, "{instance}");
    }
    assert!(server.take_requests().contains(&"put action tier/a".to_owned()));
    for (own, client, expect) in
        [("", "", ""), ("a", "", "a"), ("", "b", "b"), ("a", "b/c", "a/b/c")]
    {
        assert_eq!(join_instances(own, client), expect);
    }
    let large = ActionResult { stdout_raw: blob_of(5 << 20, 1), ..Default::default() };
    let refused = client.put_action_result("a", action, large).await;
    assert!(matches!(refused, Err(TierError::Refused(_))));
}

#[tokio::test]
async fn a_blob_of_the_wrong_length_is_corrupt() {
    for zstd in [false, true] {
        let server = FakeServer::start().await;
        if zstd {
            server.enable_zstd();
        }
        let client = server.client(|_| ());
        let digest = server.insert_blob(&blob_of(300_000, 1));
        server.set_fault(ServerFault::Longer);
        let longer = whole(&client, digest, 0).await;
        assert!(matches!(longer, Err(TierError::Corrupt(_))), "{longer:?}");
        server.set_fault(ServerFault::Shorter);
        let shorter = whole(&client, digest, 0).await;
        assert!(matches!(shorter, Err(TierError::Corrupt(_))), "{shorter:?}");
        server.set_fault(ServerFault::Bomb);
        let bomb = whole(&client, digest, 0).await;
        assert!(matches!(bomb, Err(TierError::Corrupt(_))), "{bomb:?}");
    }
}

#[tokio::test]
async fn every_call_to_a_server_that_hangs_times_out() {
    let server = FakeServer::start().await;
    let client = server.client(|settings| {
        settings.call_deadline = Duration::from_millis(200);
        settings.idle_deadline = Duration::from_millis(200);
    });
    let blob = blob_of(40 << 20, 1);
    let digest = server.insert_blob(&blob);
    let timed_out = |result: TierResult<()>| {
        assert!(matches!(result, Err(TierError::TimedOut)), "{result:?}");
    };
    server.set_fault(ServerFault::Hangs);
    timed_out(client.probe().await);
    timed_out(client.find_missing(vec![digest]).await.map(drop));
    timed_out(client.read(digest, 0).await.map(drop));
    for one in [digest, Digest::of(b"small")] {
        timed_out(client.read_many(vec![one]).await.map(drop));
    }
    timed_out(client.write_many(vec![(digest, blob.slice(..9))]).await.map(drop));
    timed_out(client.get_action_result("", digest, None).await.map(drop));
    server.set_fault(ServerFault::HangsHalfway);
    timed_out(whole(&client, digest, 0).await.map(drop));
    server.set_fault(ServerFault::Trickles);
    timed_out(whole(&client, server.insert_blob(&blob.slice(..9000)), 0).await.map(drop));
    server.set_fault(ServerFault::TakesNothing);
    timed_out(client.write(digest, outgoing(&blob, 1 << 20)).await);
    // The server reads this small blob, and does not answer.
    let small = blob.slice(..10);
    timed_out(client.write(Digest::of(&small), outgoing(&small, 10)).await);
}

#[tokio::test]
async fn a_busy_server_can_ask_for_a_pause() {
    let server = FakeServer::start().await;
    server.set_fault(ServerFault::Busy);
    let client = server.client(|_| ());
    let digest = Digest::of(b"x");
    let half_a_second = Some(Duration::from_millis(500));
    for error in [
        client.find_missing(vec![digest]).await.map(drop).unwrap_err(),
        client.read(digest, 0).await.map(drop).unwrap_err(),
        client.write(digest, outgoing(&Bytes::from_static(b"x"), 1)).await.unwrap_err(),
        client.probe().await.unwrap_err(),
    ] {
        let TierError::Busy { retry_after, .. } = error else { panic!("{error}") };
        assert_eq!(retry_after, half_a_second);
    }
}

#[tokio::test]
async fn a_write_is_not_finished_where_its_source_fails() {
    for zstd in [false, true] {
        let server = FakeServer::start().await;
        if zstd {
            server.enable_zstd();
        }
        let client = server.client(|_| ());
        let blob = blob_of(500_000, 1);
        let digest = Digest::of(&blob);
        let fails = stream::iter([Err(BlobError::Stopped)]);
        let failed = client.write(digest, outgoing(&blob, 1000).chain(fails).boxed()).await;
        assert!(matches!(failed, Err(TierError::LocalStore(BlobError::Stopped))), "{failed:?}");
        let short = client.write(digest, outgoing(&blob.slice(1..), 1000)).await;
        assert!(matches!(short, Err(TierError::LocalStore(BlobError::Incomplete(_)))), "{short:?}");
        let long = [&blob[..], b"x"].concat().into();
        let long = client.write(digest, outgoing(&long, 1000)).await;
        assert!(matches!(long, Err(TierError::LocalStore(BlobError::Mismatch(_)))), "{long:?}");
        assert_eq!(server.get_blob(digest), None);
        server.set_fault(ServerFault::KeepsLess);
        let less = client.write(digest, outgoing(&blob, 1000)).await;
        assert!(matches!(less, Err(TierError::Unreachable(_))), "{less:?}");
    }
}

#[tokio::test]
async fn reads_work_while_get_capabilities_hangs() {
    let server = FakeServer::start().await;
    server.set_fault(ServerFault::CapabilitiesHang);
    let client = server.client(|settings| settings.call_deadline = Duration::from_secs(2));
    let blob = blob_of(100_000, 1);
    let digest = server.insert_blob(&blob);
    let (one, other) = tokio::join!(whole(&client, digest, 0), whole(&client, digest, 0));
    assert_eq!(one.unwrap(), blob);
    assert_eq!(other.unwrap(), blob);
    client.write(digest, outgoing(&blob, 1000)).await.unwrap();
}

#[tokio::test]
async fn reads_work_where_get_capabilities_fails() {
    let server = FakeServer::start().await;
    server.enable_zstd();
    server.set_fault(ServerFault::NoCapabilities);
    let client = server.client(|_| ());
    let blob = blob_of(100_000, 1);
    let digest = server.insert_blob(&blob);
    assert_eq!(whole(&client, digest, 0).await.unwrap(), blob);
    assert_eq!(words(&client.read_many(vec![digest]).await.unwrap()), "+");
    // GetCapabilities is called once, and again by a probe.
    let asked = server.take_requests();
    assert_eq!(asked.iter().filter(|one| one.starts_with("cap")).count(), 1, "{asked:?}");
    server.set_fault(ServerFault::None);
    client.probe().await.unwrap();
    assert_eq!(whole(&client, digest, 0).await.unwrap(), blob);
    assert!(server.take_requests().contains(&format!("read compressed-blobs/zstd/{digest}")));
    server.set_capabilities(|offer| offer.digest_functions = vec![9]);
    assert!(matches!(client.probe().await, Err(TierError::Refused(_))));
}

#[tokio::test]
async fn a_server_that_is_down_is_unreachable_until_it_is_up() {
    let port = free_port();
    let client = client_for(port, |settings| settings.instance = "main".to_owned());
    assert_eq!(client.name(), format!("grpc://127.0.0.1:{port}/main"));
    let digest = Digest::of(b"x");
    for gone in [
        client.probe().await,
        client.read(digest, 0).await.map(drop),
        client.read_many(vec![digest]).await.map(drop),
        client.write(digest, outgoing(&Bytes::from_static(b"x"), 1)).await,
    ] {
        assert!(matches!(gone, Err(TierError::Unreachable(_))), "{gone:?}");
    }
    let server = FakeServer::start_at(port, None).await;
    server.insert_blob(&Bytes::from_static(b"x"));
    client.probe().await.unwrap();
    assert_eq!(whole(&client, digest, 0).await.unwrap(), "x");
}

#[tokio::test]
async fn readers_that_stall_do_not_delay_others() {
    let server = FakeServer::start().await;
    let client = server.client(|_| ());
    let digest = server.insert_blob(&blob_of(8 << 20, 1));
    let mut still = Vec::new();
    for _ in 0..16 {
        still.push(client.read(digest, 0).await.unwrap());
    }
    assert_eq!(whole(&client, digest, 0).await.unwrap().len(), 8 << 20);
    for mut pieces in still {
        while let Some(piece) = pieces.next().await {
            piece.unwrap();
        }
    }
}
