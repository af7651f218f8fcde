//! Tests of zstd compression in ByteStream and in batches: a blob is the same whether it is sent
//! compressed or not, and never becomes larger than its digest says. And of gRPC's own compression.

use crate::cache::{
    byte_stream_write::{messages, read_name, write_name},
    interrupted_writes::OpenWrite,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::{QueryWriteStatusRequest, WriteRequest},
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, Digest, FindMissingBlobsRequest,
        batch_read_blobs_response, batch_update_blobs_request::Request,
        compressor::Value as Compressor,
    },
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{assert_refused, digest},
    connected_node::{ConnectedNode, own_node},
    eventually, is_root, random_bytes,
    raw_http2::{DATA, END_STREAM, RawConnection},
};
use std::io::Write;
use tonic::{Code, Status};

/// Bytes that compress to about half of their size.
fn compressible(seed: &str, length: usize) -> Bytes {
    random_bytes(seed, length).iter().map(|byte| b'a' + byte % 16).collect::<Vec<u8>>().into()
}

/// Compresses a blob into one frame, as clients do.
fn zstd(blob: &[u8]) -> Bytes {
    zstd::encode_all(blob, 3).unwrap().into()
}

fn decompress(compressed: &[u8]) -> Bytes {
    zstd::decode_all(compressed).expect("a whole stream of zstd").into()
}

fn compressed_name(plain: &str) -> String {
    plain.replacen("blobs/", "compressed-blobs/zstd/", 1)
}

/// The messages that write `compressed` as the blob `digest`.
fn write_messages(
    uuid: &str,
    blob: &Digest,
    compressed: &Bytes,
    piece: usize,
) -> Vec<WriteRequest> {
    messages(&compressed_name(&write_name(uuid, blob)), compressed, piece)
}

async fn read_compressed(
    node: &ConnectedNode,
    blob: &Digest,
    offset: i64,
) -> Result<Bytes, Status> {
    node.read_range(&compressed_name(&read_name(blob)), offset, 0).await
}

#[tokio::test]
async fn blobs_written_or_read_compressed_are_unchanged() {
    let node = own_node(&[]).await;
    for (size, piece) in [
        (1, 100),
        (1000, 1),
        (65_536, 10_000),
        (65_537, 1 << 20),
        (1 << 20, 1 << 20),
        ((1 << 20) + 1, 1 << 20),
        (5_000_000, 70_000),
    ] {
        for (kind, blob) in
            [("random", random_bytes("both", size)), ("compressible", compressible("both", size))]
        {
            let (stored, compressed) = (digest(&blob), zstd(&blob));
            let committed =
                node.write(write_messages(kind, &stored, &compressed, piece)).await.unwrap();
            assert_eq!(usize::try_from(committed).unwrap(), compressed.len(), "{kind} {size}");
            assert_eq!(node.find_missing(vec![stored.clone()]).await.unwrap(), []);
            assert!(node.read(&stored).await.unwrap() == blob, "{kind} {size}");
            let received = read_compressed(&node, &stored, 0).await.unwrap();
            assert!(decompress(&received) == blob, "{kind} {size}");
            assert!(
                kind == "random" || size < 1000 || received.len() < size * 3 / 4,
                "{}",
                received.len()
            );
        }
    }
}

#[tokio::test]
async fn compressed_reads_may_start_at_any_offset() {
    let node = own_node(&[]).await;
    for size in [10_usize, 65_537, 3_000_001] {
        let blob = compressible("offsets", size);
        let stored = node.put([blob.clone()]).await.remove(0);
        for offset in [0, 1, size / 2, size - 1, size] {
            let rest =
                read_compressed(&node, &stored, i64::try_from(offset).unwrap()).await.unwrap();
            assert!(decompress(&rest) == blob[offset..], "{size} from {offset}");
        }
        for offset in [-1, stored.size_bytes + 1, i64::MAX, i64::MIN] {
            let outside = read_compressed(&node, &stored, offset).await;
            assert_refused(outside, Code::OutOfRange, "an offset outside the blob");
        }
        let limited = node.read_range(&compressed_name(&read_name(&stored)), 0, 5).await;
        assert_refused(limited, Code::InvalidArgument, "a limit of a compressed read");
    }
    let absent = read_compressed(&node, &digest(b"absent and compressed"), 0).await;
    assert_refused(absent, Code::NotFound, "an absent blob");
}

#[tokio::test]
async fn a_blob_that_lies_compressed_is_the_same_for_everybody() {
    let settings = [("STORE__LEASE", "0s"), ("STORE__COMPRESS_BYTES_PER_SECOND", "1GiB")];
    let node = own_node(&settings).await;
    let blob = compressible("at rest", 700_000);
    let stored = node.put([blob.clone()]).await.remove(0);
    let directory = node.process.directory().join("store/cas").join(&stored.hash[..2]);
    let (plain, compressed) =
        (directory.join(&stored.hash), directory.join(format!("{}.700000.zst", stored.hash)));
    eventually("it is compressed", async || compressed.exists() && !plain.exists()).await;
    assert_eq!(node.find_missing(vec![stored.clone()]).await.unwrap(), []);
    assert!(node.read(&stored).await.unwrap() == blob);
    let part = node.read_range(&read_name(&stored), 262_100, 300_000).await.unwrap();
    assert!(part == blob[262_100..562_100]);
    for offset in [0_usize, 262_144, 300_000] {
        let rest = read_compressed(&node, &stored, i64::try_from(offset).unwrap()).await.unwrap();
        assert!(decompress(&rest) == blob[offset..], "from {offset}");
        let file = std::fs::read(&compressed).unwrap();
        let is_sent_as_it_lies = file.windows(rest.len()).any(|part| part == &rest[..]);
        assert_eq!(is_sent_as_it_lies, offset < 300_000, "from {offset}");
    }
    if is_root() {
        let inputs = InputTree::new().file("input", blob.clone());
        let job = Job::shell("cp input out").inputs(inputs).outputs(&["out"]);
        assert_eq!(node.expect_success(&job).await.output_files[0].digest, Some(stored));
    }
}

#[tokio::test]
async fn what_comes_compressed_is_read_as_it_came() {
    let settings = [("STORE__LEASE", "0s"), ("STORE__COMPRESS_BYTES_PER_SECOND", "1GiB")];
    let node = own_node(&settings).await;
    let blobs = [100_000, 300_000, 2_000_000].map(|size| compressible("as it came", size));
    let [batched, single, in_parts] = blobs.each_ref().map(|blob| (digest(blob), zstd(blob)));
    update(&node, vec![upload(&blobs[0], batched.1.clone(), Compressor::Zstd)]).await.unwrap();
    for (stored, stream) in [&single, &in_parts] {
        node.write(write_messages("kept", stored, stream, 1 << 20)).await.unwrap();
    }
    // Not every decoder may take this one, so nobody else gets it.
    let unusual = compressible("unusual", 400_000);
    let stream = Bytes::from([zstd(&unusual), zstd(b"")].concat());
    node.write(write_messages("unusual", &digest(&unusual), &stream, 100_000)).await.unwrap();
    let received = read_compressed(&node, &digest(&unusual), 0).await.unwrap();
    assert!(received != stream && decompress(&received) == unusual);

    let cas = node.process.directory().join("store/cas");
    for ((stored, stream), blob) in [batched, single, in_parts].iter().zip(&blobs) {
        assert!(read_compressed(&node, stored, 0).await.unwrap() == stream, "{}", blob.len());
        let plain = cas.join(&stored.hash[..2]).join(&stored.hash);
        eventually("nobody needs it uncompressed", async || !plain.exists()).await;
        let request = BatchReadBlobsRequest {
            digests: vec![stored.clone()],
            acceptable_compressors: vec![Compressor::Zstd as i32],
            ..Default::default()
        };
        let batch = node.cas.clone().batch_read_blobs(request).await.unwrap().into_inner();
        assert!(batch.responses[0].data == stream, "{}", blob.len());
        let part = node.read_range(&read_name(stored), 70_000, 20_000).await.unwrap();
        assert!(part == blob[70_000..90_000]);
        assert!(node.read(stored).await.unwrap() == blob);
        let rest = read_compressed(&node, stored, 70_000).await.unwrap();
        assert!(decompress(&rest) == blob[70_000..]);
    }
}

#[tokio::test]
async fn the_empty_blob_is_read_as_an_empty_frame() {
    let node = own_node(&[]).await;
    let nothing = digest(b"");
    let frame = read_compressed(&node, &nothing, 0).await.unwrap();
    assert!(!frame.is_empty() && decompress(&frame).is_empty());
    for sent in [zstd(b""), Bytes::new()] {
        assert_eq!(node.write(write_messages("nothing", &nothing, &sent, 100)).await.unwrap(), -1);
    }
}

#[tokio::test]
async fn compressed_data_that_does_not_match_the_digest_is_refused() {
    let node = own_node(&[]).await;
    // Small blobs in one message are decompressed in another way than large ones in parts.
    for size in [1000_usize, 3_000_000] {
        let blob = compressible("promised", size);
        let promised = digest(&blob);
        let compressed = zstd(&blob);
        let more = |end: &[u8]| Bytes::from([&compressed[..], end].concat());
        let claims = |size_bytes| Digest { size_bytes, ..promised.clone() };
        // The header of a frame that needs a window of 2^log bytes.
        let window =
            |log: u8| Bytes::from(vec![0x28, 0xb5, 0x2f, 0xfd, 0, (log - 10) << 3, 1, 0, 0]);
        for (what, digest, sent) in [
            ("other bytes", &promised, zstd(&compressible("sent", size))),
            ("one byte more", &promised, zstd(&[&blob[..], b"x"].concat())),
            ("one byte less", &promised, zstd(&blob[1..])),
            ("a size that is too small", &claims(promised.size_bytes - 1), compressed.clone()),
            ("a size that is too large", &claims(promised.size_bytes + 1), compressed.clone()),
            ("a bomb", &promised, zstd(&vec![0; 200 << 20])),
            ("frames of nothing", &promised, zstd(b"").repeat(1 << 20).into()),
            ("a frame without its end", &promised, compressed.slice(..compressed.len() - 1)),
            ("half a frame", &promised, compressed.slice(..compressed.len() / 2)),
            ("nothing", &promised, Bytes::new()),
            ("bytes after the frame", &promised, more(b"more")),
            ("a second frame", &promised, more(&compressed)),
            ("no zstd", &promised, blob.clone()),
            ("a window of 1 GiB", &promised, window(30)),
            ("a window of 16 MiB", &promised, window(24)),
        ] {
            for piece in [sent.len().clamp(1, 4 << 20), sent.len() / 3 + 1] {
                let name = format!("{what} {size} {piece}").replace(' ', "-");
                let result = node.write(write_messages(&name, digest, &sent, piece)).await;
                assert_refused(result, Code::InvalidArgument, what);
                let missing = node.find_missing(vec![digest.clone()]).await.unwrap();
                assert_eq!(missing.len(), 1, "{what}: the blob must not be stored");
            }
        }
        // The failed writes do not prevent a valid one.
        node.write(write_messages("right", &promised, &compressed, 100_000)).await.unwrap();
        assert!(node.read(&promised).await.unwrap() == blob);
    }
}

#[tokio::test]
async fn a_write_may_have_several_frames() {
    let node = own_node(&[]).await;
    let blob = compressible("frames", 300_000);
    let mut compressed: Vec<u8> = blob.chunks(70_000).flat_map(zstd).collect();
    // A skippable frame of three bytes, and an empty frame.
    compressed.extend([0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3]);
    compressed.extend(zstd(b""));
    let stored = digest(&blob);
    node.write(write_messages("frames", &stored, &compressed.into(), 10_000)).await.unwrap();
    assert!(node.read(&stored).await.unwrap() == blob);
}

#[tokio::test]
async fn a_compressed_write_of_a_present_blob_returns_minus_one() {
    let node = own_node(&[]).await;
    let blob = compressible("present", 300_000);
    let stored = node.put([blob.clone()]).await.remove(0);
    let mut all = write_messages("present", &stored, &zstd(&blob), 1000);
    assert_eq!(node.write(all.clone()).await.unwrap(), -1);
    // Also if the client never finishes its stream.
    all.truncate(1);
    let forever = tokio_stream::StreamExt::chain(
        tokio_stream::iter(all),
        tokio_stream::pending::<WriteRequest>(),
    );
    let result = node.byte_stream.clone().write(forever).await.unwrap();
    assert_eq!(result.into_inner().committed_size, -1);
}

#[tokio::test]
async fn a_write_ends_early_when_another_client_has_written_the_blob() {
    let node = own_node(&[]).await;
    for (form, committed) in [("plain", 24 << 20), ("compressed", -1)] {
        // Random bytes do not compress, so both forms have the same size.
        let blob = random_bytes(form, 24 << 20);
        let stored = digest(&blob);
        let mut all = match form {
            "plain" => messages(&write_name("slow", &stored), &blob, 1 << 20),
            _ => write_messages("slow", &stored, &zstd(&blob), 1 << 20),
        };
        // The slow client never sends the last messages.
        all.truncate(20);
        let slow = OpenWrite::new(&node, &all[..1]).await;
        node.write(messages(&write_name("quick", &stored), &blob, 4 << 20)).await.unwrap();
        for message in &all[1..] {
            // An error means that the call has returned already.
            let _ = slow.messages.send(message.clone()).await;
        }
        assert_eq!(slow.finish().await.unwrap(), committed, "{form}");
        assert!(node.read(&stored).await.unwrap() == blob);
    }
}

#[tokio::test]
async fn a_compressed_write_resumes_at_the_uncompressed_offset() {
    let node = own_node(&[]).await;
    let blob = compressible("goes on", 3_000_000);
    let stored = digest(&blob);
    let name = compressed_name(&write_name("goes-on", &stored));
    // A complete frame with only the first part of the blob.
    let mut first_part = write_messages("goes-on", &stored, &zstd(&blob[..1_000_000]), 100_000);
    first_part.last_mut().unwrap().finish_write = false;
    assert_eq!(node.write(first_part).await.unwrap(), 1_000_000);
    let query_status = || {
        let request = QueryWriteStatusRequest { resource_name: name.clone() };
        let mut client = node.byte_stream.clone();
        async move { client.query_write_status(request).await.unwrap().into_inner() }
    };
    let status = query_status().await;
    assert_eq!((status.committed_size, status.complete), (1_000_000, false));
    let rest = zstd(&blob[1_000_000..]);
    let mut all = write_messages("goes-on", &stored, &rest, 100_000);
    for message in &mut all {
        message.write_offset += 1_000_000;
    }
    let mut wrong = all.clone();
    wrong[1].write_offset += 1;
    assert_refused(node.write(wrong).await, Code::InvalidArgument, "an offset beside the others");
    // The first message of the refused write was accepted, so the committed size has grown.
    let status = query_status().await;
    assert!(status.committed_size > 1_000_000 && !status.complete, "{status:?}");
    // A write may always start again at 0. Its offsets count compressed bytes.
    let compressed = zstd(&blob);
    let committed =
        node.write(write_messages("goes-on", &stored, &compressed, 100_000)).await.unwrap();
    assert_eq!(usize::try_from(committed).unwrap(), compressed.len());
    let status = query_status().await;
    assert_eq!((status.committed_size, status.complete), (stored.size_bytes, true));
    assert!(node.read(&stored).await.unwrap() == blob);
}

#[tokio::test]
async fn concurrent_compressed_and_plain_writes_of_a_blob_succeed() {
    let node = own_node(&[]).await;
    let blob = compressible("either form", 2_000_000);
    let (stored, compressed) = (digest(&blob), zstd(&blob));
    let writes = (0..8).map(|n| {
        let name = format!("at-once-{n}");
        let all = match n % 2 {
            0 => write_messages(&name, &stored, &compressed, 50_000 + n),
            _ => messages(&write_name(&name, &stored), &blob, 50_000 + n),
        };
        let client = (*node).clone();
        tokio::spawn(async move { client.write(all).await })
    });
    for (n, write) in writes.collect::<Vec<_>>().into_iter().enumerate() {
        let committed = write.await.unwrap().unwrap();
        let sent = if n % 2 == 0 { compressed.len() } else { blob.len() };
        assert!(committed == -1 && n % 2 == 0 || usize::try_from(committed) == Ok(sent), "{n}");
    }
    assert!(node.read(&stored).await.unwrap() == blob);
}

#[tokio::test]
async fn the_size_limit_applies_to_the_uncompressed_blob() {
    let node = own_node(&[("STORE__BLOB_BYTES_MAX", "1MiB")]).await;
    for (size, good) in [(1 << 20, true), ((1 << 20) + 1, false)] {
        let blob = Bytes::from(vec![7; size]);
        let result = node.write(write_messages("u", &digest(&blob), &zstd(&blob), 1000)).await;
        if good {
            result.unwrap();
        } else {
            assert_refused(result, Code::InvalidArgument, "a blob above the largest");
        }
    }
}

fn upload(blob: &Bytes, data: Bytes, compressor: Compressor) -> Request {
    Request { digest: Some(digest(blob)), data, compressor: compressor as i32 }
}

async fn update(node: &ConnectedNode, requests: Vec<Request>) -> Result<Vec<i32>, Status> {
    let request = BatchUpdateBlobsRequest { requests, ..Default::default() };
    let result = node.cas.clone().batch_update_blobs(request).await?.into_inner();
    Ok(result.responses.into_iter().map(|one| one.status.unwrap_or_default().code).collect())
}

#[tokio::test]
async fn blobs_of_a_batch_may_be_compressed_individually() {
    let node = own_node(&[]).await;
    let blobs = [1, 1000, 300_000, 2_000_000].map(|size| compressible("batched", size));
    let mut requests: Vec<Request> =
        blobs.iter().map(|blob| upload(blob, zstd(blob), Compressor::Zstd)).collect();
    requests.push(upload(&Bytes::new(), zstd(b""), Compressor::Zstd));
    assert_eq!(update(&node, requests).await.unwrap(), [0; 5]);
    for blob in &blobs {
        assert!(node.read(&digest(blob)).await.unwrap() == blob);
    }
    let (good, other) = (compressible("good", 5000), compressible("other", 5000));
    let compressed = zstd(&other);
    let bad = [
        upload(&other, other.clone(), Compressor::Zstd),
        upload(&other, compressed.clone(), Compressor::Identity),
        upload(&other, compressed.clone(), Compressor::Deflate),
        upload(&other, compressed.slice(1..), Compressor::Zstd),
        upload(&other, compressed.slice(..compressed.len() - 1), Compressor::Zstd),
        upload(&other, zstd(&good), Compressor::Zstd),
        upload(&other, zstd(&vec![0; 200 << 20]), Compressor::Zstd),
    ];
    let mut requests = vec![upload(&good, good.clone(), Compressor::Identity)];
    requests.extend(bad);
    let codes = update(&node, requests).await.unwrap();
    let refused = Code::InvalidArgument as i32;
    assert!(codes[0] == 0 && codes[1..].iter().all(|&code| code == refused), "{codes:?}");
    assert_eq!(node.find_missing(vec![digest(&good), digest(&other)]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn the_batch_limit_counts_uncompressed_bytes() {
    let node = own_node(&[("SERVER__BATCH_BYTES_MAX", "64KiB")]).await;
    for (size, good) in [(32 << 10, true), ((32 << 10) + 1, false)] {
        let blobs = [1, 2].map(|byte| Bytes::from(vec![byte; size]));
        let requests = blobs.iter().map(|blob| upload(blob, zstd(blob), Compressor::Zstd));
        let result = update(&node, requests.collect()).await;
        if good {
            assert_eq!(result.unwrap(), [0, 0]);
        } else {
            assert_refused(result, Code::InvalidArgument, "a batch over the limit");
        }
    }
}

#[tokio::test]
async fn batch_reads_are_compressed_if_accepted_and_worth_it() {
    let node = own_node(&[]).await;
    let blobs = [
        (compressible("worth it", 300_000), true),
        (compressible("worth it", 5000), true),
        (compressible("too small", 100), false),
        (random_bytes("does not pack", 300_000), false),
    ];
    let digests = node.put(blobs.iter().map(|(blob, _)| blob.clone())).await;
    for (acceptable, zstd) in [
        (vec![], false),
        (vec![0], false),
        (vec![2, 3, 99], false),
        (vec![1], true),
        (vec![0, 1], true),
    ] {
        let request = BatchReadBlobsRequest {
            digests: digests.clone(),
            acceptable_compressors: acceptable,
            ..Default::default()
        };
        let responses = node.cas.clone().batch_read_blobs(request).await.unwrap().into_inner();
        for (result, (blob, is_worth_it)) in responses.responses.iter().zip(&blobs) {
            let batch_read_blobs_response::Response { data, compressor, .. } = result;
            let compressed = *compressor == Compressor::Zstd as i32;
            assert_eq!(compressed, zstd && *is_worth_it, "{} bytes", blob.len());
            assert!(if compressed { decompress(data) == blob } else { data == blob });
        }
    }
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    std::io::Write::write_all(&mut encoder, content).unwrap();
    encoder.finish().unwrap()
}

/// gRPC clients can compress whole messages, whatever is in them.
#[tokio::test]
async fn compressed_messages_are_accepted_by_every_service() {
    let node = own_node(&[]).await;
    let (blob, absent) = (random_bytes("in a compressed message", 10_000), digest(b"not there"));
    let write = WriteRequest {
        resource_name: write_name("gzip", &digest(&blob)),
        finish_write: true,
        data: blob.clone(),
        ..WriteRequest::default()
    };
    let find = FindMissingBlobsRequest {
        blob_digests: vec![digest(&blob), absent.clone()],
        ..FindMissingBlobsRequest::default()
    };
    let find_method = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
    for (method, message, expected) in [
        ("/google.bytestream.ByteStream/Write", write.encode_to_vec(), ""),
        (find_method, find.encode_to_vec(), absent.hash.as_str()),
    ] {
        let mut connection = RawConnection::http2(node.process.port());
        connection.send_headers(1, method, &[("grpc-encoding", "gzip")]);
        let message = gzip(&message);
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let frame = [&[1], &length[..], &message].concat();
        connection.send_frame(DATA, END_STREAM, 1, &frame);
        let reply = connection.reply(1);
        let response = String::from_utf8_lossy(&reply.data).into_owned();
        assert!(response.contains(expected), "{method}: {response}");
        assert!(!response.contains(&digest(&blob).hash), "{method}: {response}");
    }
    assert_eq!(node.read(&digest(&blob)).await.unwrap(), blob);
}

#[tokio::test]
async fn a_window_of_8_mib_is_accepted() {
    let node = own_node(&[]).await;
    let blob = compressible("a wide window", 10 << 20);
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.window_log(23).unwrap();
    encoder.write_all(&blob).unwrap();
    let compressed = Bytes::from(encoder.finish().unwrap());
    node.write(write_messages("window", &digest(&blob), &compressed, 1 << 20)).await.unwrap();
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}
