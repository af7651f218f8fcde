//! Tests of ByteStream.Write by a single call: what is stored, and what is refused without a trace.

use bytes::Bytes;
use proto::{
    bytestream::WriteRequest,
    reapi::{Digest, GetCapabilitiesRequest},
};
use ringforge_tests::{
    client::{assert_refused, digest, status_to_proto},
    connected_node::own_node,
    random_bytes,
};
use tonic::{Code, Request, metadata::MetadataValue};

/// The resource name that writes this blob.
pub(crate) fn write_name(uuid: &str, digest: &Digest) -> String {
    format!("uploads/{uuid}/blobs/{}/{}", digest.hash, digest.size_bytes)
}

/// The resource name that reads this blob.
pub(crate) fn read_name(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.hash, digest.size_bytes)
}

/// The messages of a whole write: the first has the name, the last has `finish_write`.
pub(crate) fn messages(name: &str, blob: &Bytes, piece: usize) -> Vec<WriteRequest> {
    let mut messages: Vec<WriteRequest> = Vec::new();
    let mut offset = 0;
    loop {
        let end = (offset + piece).min(blob.len());
        messages.push(WriteRequest {
            resource_name: if offset == 0 { name.to_owned() } else { String::new() },
            write_offset: i64::try_from(offset).unwrap(),
            finish_write: end == blob.len(),
            data: blob.slice(offset..end),
        });
        if end == blob.len() {
            return messages;
        }
        offset = end;
    }
}

#[tokio::test]
async fn blobs_and_messages_of_all_sizes_are_accepted() {
    let node = own_node(&[]).await;
    for (size, piece) in [
        (1, 1),
        (10, 3),
        (4096, 4096),
        (65_535, 1000),
        (65_536, 65_536),
        (65_537, 65_536),
        (1 << 20, 1 << 16),
        ((3 << 20) + 1, 1 << 20),
        (9 << 20, 4 << 20),
    ] {
        let blob = random_bytes(&format!("write {size} {piece}"), size);
        let digest = digest(&blob);
        let name = write_name("one", &digest);
        let committed = node.write(messages(&name, &blob, piece)).await.unwrap();
        assert_eq!(committed, digest.size_bytes, "{size} {piece}");
        // The blob is present as soon as the write has returned.
        assert_eq!(node.find_missing(vec![digest.clone()]).await.unwrap(), []);
        assert!(node.read(&digest).await.unwrap() == blob, "{size} {piece}");
    }
}

#[tokio::test]
async fn finish_write_may_come_in_a_message_without_data() {
    let node = own_node(&[]).await;
    for size in [10, 100_000] {
        let blob = random_bytes("an end of its own", size);
        let mut all = messages(&write_name("end", &digest(&blob)), &blob, size);
        all[0].finish_write = false;
        let write_offset = i64::try_from(size).unwrap();
        all.push(WriteRequest { write_offset, finish_write: true, ..Default::default() });
        assert_eq!(node.write(all).await.unwrap(), write_offset);
        assert!(node.read(&digest(&blob)).await.unwrap() == blob);
    }
}

#[tokio::test]
async fn messages_without_data_are_allowed() {
    let node = own_node(&[]).await;
    let blob = random_bytes("empty messages", 100);
    let name = write_name("empty", &digest(&blob));
    let mut all = messages(&name, &blob, 50);
    let nothing = |write_offset| WriteRequest { write_offset, ..Default::default() };
    all.insert(1, nothing(50));
    all.insert(0, WriteRequest { resource_name: name, ..nothing(0) });
    assert_eq!(node.write(all).await.unwrap(), 100);
    assert_eq!(node.read(&digest(&blob)).await.unwrap(), blob);
}

#[tokio::test]
async fn the_empty_blob_may_be_written() {
    let node = own_node(&[]).await;
    let all = messages(&write_name("nothing", &digest(b"")), &Bytes::new(), 1);
    assert_eq!(node.write(all).await.unwrap(), 0);
}

#[tokio::test]
async fn the_resource_name_may_be_repeated_but_not_changed() {
    let node = own_node(&[]).await;
    let blob = random_bytes("repeated name", 1000);
    let name = write_name("name", &digest(&blob));
    let mut all = messages(&name, &blob, 400);
    all[1].resource_name.clone_from(&name);
    assert_eq!(node.write(all.clone()).await.unwrap(), 1000);
    let other = random_bytes("another blob", 1000);
    let mut all = messages(&write_name("name", &digest(&other)), &other, 400);
    all[1].resource_name = name;
    assert_refused(node.write(all).await, Code::InvalidArgument, "another name");
    assert_eq!(node.find_missing(vec![digest(&other)]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn resource_names_may_have_an_instance_and_metadata() {
    let node = own_node(&[]).await;
    for (before, after) in
        [("main/", ""), ("a/b/", "/file.txt"), ("", "/x/blobs/y/uploads"), ("ü b/", "/ü")]
    {
        let blob = random_bytes(before, 100 + after.len());
        let digest = digest(&blob);
        let name = format!("{before}{}{after}", write_name("u", &digest));
        assert_eq!(node.write(messages(&name, &blob, 30)).await.unwrap(), digest.size_bytes);
        let name = format!("{before}{}", read_name(&digest));
        assert_eq!(node.read_range(&name, 0, 0).await.unwrap(), blob, "{name}");
    }
}

#[tokio::test]
async fn bytes_that_do_not_match_the_digest_are_refused() {
    let node = own_node(&[]).await;
    for size in [1000_usize, 200_000] {
        let (promised, sent) = (random_bytes("promised", size), random_bytes("sent", size));
        let digest = digest(&promised);
        let name = |case: &str| write_name(&format!("{case}-{size}"), &digest);
        let mut long = messages(&name("long"), &promised, size / 3);
        let after = i64::try_from(size).unwrap();
        let last = long.len() - 1;
        long[last].finish_write = false;
        long.push(WriteRequest {
            write_offset: after,
            finish_write: true,
            data: Bytes::from_static(b"x"),
            ..Default::default()
        });
        let mut one = messages(&name("one"), &promised, size).remove(0);
        one.data = random_bytes("longer", size + 1);
        for (what, all) in [
            ("wrong bytes", messages(&name("hash"), &sent, size / 3)),
            ("wrong bytes in one message", messages(&name("hash-one"), &sent, size)),
            ("too few", messages(&name("few"), &promised.slice(..size - 1), size / 3)),
            ("too few in one message", messages(&name("few-one"), &promised.slice(..1), size)),
            ("none", messages(&name("none"), &Bytes::new(), size)),
            ("too many", long),
            ("too many in one message", vec![one]),
        ] {
            assert_refused(node.write(all).await, Code::InvalidArgument, what);
            let missing = node.find_missing(vec![digest.clone()]).await.unwrap();
            assert_eq!(missing.len(), 1, "{what}: the blob must not be stored");
        }
        // A failed write does not prevent a later one, not even under the same name.
        let again = messages(&name("hash"), &promised, size / 3);
        assert_eq!(node.write(again).await.unwrap(), after);
        assert!(node.read(&digest).await.unwrap() == promised);
    }
}

#[tokio::test]
async fn a_message_after_finish_write_is_an_error() {
    let node = own_node(&[]).await;
    for pieces in [1, 3] {
        let blob = random_bytes("after the end", 900 + pieces);
        let name = write_name("after", &digest(&blob));
        let mut all = messages(&name, &blob, 900 / pieces + 1);
        all.push(WriteRequest {
            write_offset: i64::try_from(blob.len()).unwrap(),
            data: Bytes::from_static(b"more"),
            ..Default::default()
        });
        assert_refused(node.write(all).await, Code::InvalidArgument, "more after the end");
    }
}

#[tokio::test]
async fn an_offset_other_than_the_committed_size_is_an_error() {
    let node = own_node(&[]).await;
    let blob = random_bytes("offsets", 1000);
    let digest = digest(&blob);
    for (first, second) in
        [(1, 500), (-1, 500), (i64::MAX, 500), (0, 499), (0, 501), (0, 0), (0, -1)]
    {
        let name = write_name(&format!("offset {first} {second}"), &digest);
        let mut all = messages(&name, &blob, 500);
        (all[0].write_offset, all[1].write_offset) = (first, second);
        let result = node.write(all).await;
        let code = result.expect_err("a wrong offset").code();
        let expected = if first == 1 { Code::Aborted } else { Code::InvalidArgument };
        assert_eq!(code, expected, "{first} {second}");
        assert_eq!(node.find_missing(vec![digest.clone()]).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn a_write_of_a_present_blob_ends_at_once() {
    let node = own_node(&[]).await;
    let blob = random_bytes("present", 300_000);
    let digest = node.put([blob.clone()]).await.remove(0);
    let mut all = messages(&write_name("present", &digest), &blob, 1000);
    assert_eq!(node.write(all.clone()).await.unwrap(), digest.size_bytes);
    // Also if the client never finishes its stream.
    all.truncate(1);
    let forever = tokio_stream::StreamExt::chain(
        tokio_stream::iter(all),
        tokio_stream::pending::<WriteRequest>(),
    );
    let result = node.byte_stream.clone().write(forever).await.unwrap();
    assert_eq!(result.into_inner().committed_size, digest.size_bytes);
}

#[tokio::test]
async fn a_write_above_the_size_limit_is_refused_at_once() {
    let node = own_node(&[("STORE__BLOB_BYTES_MAX", "1MiB")]).await;
    for (size, good) in [(1 << 20, true), ((1 << 20) + 1, false)] {
        let blob = random_bytes("largest", size);
        let result = node.write(messages(&write_name("u", &digest(&blob)), &blob, 1 << 18)).await;
        if good {
            assert_eq!(result.unwrap(), digest(&blob).size_bytes);
        } else {
            assert_refused(result, Code::InvalidArgument, "a blob above the largest");
        }
    }
    let huge = Digest { size_bytes: i64::MAX, ..digest(b"huge") };
    let all = messages(&write_name("u", &huge), &Bytes::from_static(b"x"), 1);
    assert_refused(node.write(all).await, Code::InvalidArgument, "the largest size");
}

#[tokio::test]
async fn a_blob_that_never_fits_is_refused_for_good() {
    let node = own_node(&[("STORE__BYTES_MAX", "300MiB")]).await;
    let large = Digest { size_bytes: 400 << 20, ..digest(b"large") };
    let all = messages(&write_name("u", &large), &random_bytes("its beginning", 1000), 100);
    let refused = status_to_proto(&node.write(all).await.unwrap_err());
    assert_eq!(refused.code, Code::InvalidArgument as i32);
    assert!(refused.message.contains("store.bytes_max"), "{}", refused.message);
    assert_eq!(refused.details, [], "no advice to try again");
    let capabilities =
        node.capabilities.clone().get_capabilities(GetCapabilitiesRequest::default()).await;
    let cache = capabilities.unwrap().into_inner().cache_capabilities.unwrap();
    assert_eq!(cache.max_cas_blob_size_bytes, 300 << 20);
}

#[tokio::test]
async fn a_store_without_room_says_what_to_do() {
    let node = own_node(&[("STORE__FREE_BYTES_MIN", "1PiB")]).await;
    for size in [100, 3 << 20] {
        let blob = random_bytes("no room", size);
        let refused = node.write(messages(&write_name("u", &digest(&blob)), &blob, size)).await;
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains("store.free_bytes_min"), "{refused}");
    }
    assert!(node.process.log().contains("the store has no capacity"));
}

#[tokio::test]
async fn invalid_resource_names_are_refused() {
    let node = own_node(&[]).await;
    let blob = random_bytes("names", 3);
    let Digest { hash, .. } = digest(&blob);
    let upper = hash.to_uppercase();
    for (name, code) in [
        (String::new(), Code::InvalidArgument),
        (format!("blobs/{hash}/3"), Code::InvalidArgument),
        (format!("uploads/blobs/{hash}/3"), Code::InvalidArgument),
        (format!("uploads//blobs/{hash}/3"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{hash}"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{hash}/"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{hash}/03"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{hash}/-3"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{hash}/x"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{upper}/3"), Code::InvalidArgument),
        (format!("uploads/u/blobs/{}/3", &hash[1..]), Code::InvalidArgument),
        (format!("uploads/u/blobs/../../../etc/{hash}/3"), Code::InvalidArgument),
        (format!("/uploads/u/blobs/{hash}/3"), Code::InvalidArgument),
        (format!("a//uploads/u/blobs/{hash}/3"), Code::InvalidArgument),
        (format!("operations/u/blobs/{hash}/3"), Code::InvalidArgument),
        (format!("uploads/u/compressed-blobs/brotli/{hash}/3"), Code::Unimplemented),
        (format!("uploads/u/blobs/sha256tree/{hash}/3"), Code::Unimplemented),
    ] {
        let result = node.write(messages(&name, &blob, 3)).await;
        let status = result.expect_err(&name);
        let unimplemented = code == Code::Unimplemented && status.code() == Code::InvalidArgument;
        assert!(status.code() == code || unimplemented, "{name:?}: {status:?}");
    }
    assert_refused(node.write(Vec::new()).await, Code::InvalidArgument, "no message");
    assert_eq!(node.find_missing(vec![digest(&blob)]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn the_resource_name_header_has_to_match_the_message() {
    let node = own_node(&[]).await;
    let blob = random_bytes("header", 100);
    let name = write_name("u", &digest(&blob));
    for (header, good) in [("something/else", false), (name.as_str(), true)] {
        let mut request = Request::new(tokio_stream::iter(messages(&name, &blob, 100)));
        let key = "build.bazel.remote.execution.v2.resource-name";
        request.metadata_mut().insert(key, MetadataValue::try_from(header).unwrap());
        let result = node.byte_stream.clone().write(request).await;
        if good {
            result.unwrap();
        } else {
            assert_refused(result, Code::InvalidArgument, "another name in the header");
        }
    }
}
