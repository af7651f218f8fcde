//! What a shard does with blobs of all sizes. The tests run it with each durability.

use crate::{
    blob::{
        BlobContent, BlobSource,
        source::{UploadChunk, UploadPieces, UploadReceiver},
    },
    shard::Shard,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
};
use bytes::Bytes;
use runtime::Env;
use std::time::Duration;

/// Sizes on both sides of each limit that decides where a blob is stored.
const BLOB_SIZES: [usize; 6] = [1, 100, 4096, 64 * 1024, 64 * 1024 + 10, 1_000_000];

/// A blob whose bytes depend on its size.
pub(crate) fn test_blob(size: usize) -> Bytes {
    let mut state = size as u64 | 1 << 40;
    let bytes = (0..size).map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    });
    bytes.collect::<Vec<_>>().into()
}

/// The bytes of a blob, whether it is small or in a file.
pub(crate) fn content_bytes(content: BlobContent) -> Vec<u8> {
    match content {
        BlobContent::Bytes(bytes) => bytes.to_vec(),
        BlobContent::File(blob) => {
            let mut bytes = vec![0; usize::try_from(blob.digest.size()).unwrap()];
            blob.file.read_exact_at(&mut bytes, 0).unwrap();
            assert_eq!(blob.file.length().unwrap(), blob.digest.size());
            bytes
        }
    }
}

/// An upload in these pieces. With `ends: false`, the sender leaves before the end.
pub(crate) async fn chunk_source(digest: Digest, pieces: &[Bytes], ends: bool) -> BlobSource {
    let (sender, receiver) = async_channel::bounded(pieces.len() + 1);
    for piece in pieces {
        sender
            .send(UploadChunk::Bytes(UploadPieces::new(vec![piece.clone()], None)))
            .await
            .unwrap();
    }
    if ends {
        sender.send(UploadChunk::End).await.unwrap();
    }
    BlobSource::Chunks(UploadReceiver::new(
        digest,
        receiver,
        Env::real().timers.clone(),
        Duration::from_secs(10),
    ))
}

/// Checks everything, on an empty store. The blobs are the same for each digest function, and what
/// one client stores is no blob of another with another function.
pub(crate) async fn check_blob_store(store: &Shard) {
    for function in DigestFunction::ALL {
        for size in BLOB_SIZES {
            whole_blobs_are_found_as_they_were(store, function, size).await;
            blobs_in_pieces_are_found_as_they_were(store, function, size).await;
            wrong_bytes_leave_nothing(store, function, size).await;
        }
        the_empty_blob_is_always_present(store, function).await;
    }
}

async fn whole_blobs_are_found_as_they_were(store: &Shard, function: DigestFunction, size: usize) {
    let blob = test_blob(size);
    let digest = function.digest(&blob);
    assert_eq!(store.find_missing(vec![digest]), [digest]);
    assert!(matches!(store.get(digest).await, Err(BlobError::NotFound(_))));
    // Twice, because clients retry.
    for _ in 0..2 {
        store.put(digest, BlobSource::Bytes(blob.clone())).await.unwrap();
        assert_eq!(store.find_missing(vec![digest]), []);
        assert_eq!(content_bytes(store.get(digest).await.unwrap()), blob);
    }
}

async fn blobs_in_pieces_are_found_as_they_were(
    store: &Shard,
    function: DigestFunction,
    size: usize,
) {
    let blob = test_blob(size + 1);
    let digest = function.digest(&blob);
    let (first, second) = (blob.slice(..size / 2), blob.slice(size / 2..));
    store.put(digest, chunk_source(digest, &[first, second], true).await).await.unwrap();
    assert_eq!(content_bytes(store.get(digest).await.unwrap()), blob);
}

async fn wrong_bytes_leave_nothing(store: &Shard, function: DigestFunction, size: usize) {
    let blob = test_blob(size + 2);
    let digest = function.digest(&blob);
    let mut other = blob.to_vec();
    other[size / 2] ^= 1;
    let other = Bytes::from(other);
    let (short, long) = (blob.slice(1..), [&blob[..], b"x"].concat().into());
    for wrong in [other, short, long] {
        let whole = store.put(digest, BlobSource::Bytes(wrong.clone())).await;
        assert!(matches!(whole, Err(BlobError::Mismatch(_))), "{whole:?}");
        let pieces = store.put(digest, chunk_source(digest, &[wrong], true).await).await;
        assert!(matches!(pieces, Err(BlobError::Mismatch(_))), "{pieces:?}");
        assert_eq!(store.find_missing(vec![digest]), [digest]);
    }
    let half = blob.slice(..size / 2);
    let left = store.put(digest, chunk_source(digest, &[half], false).await).await;
    assert!(matches!(left, Err(BlobError::Incomplete(_))), "{left:?}");
    assert_eq!(store.find_missing(vec![digest]), [digest]);
}

async fn the_empty_blob_is_always_present(store: &Shard, function: DigestFunction) {
    let empty = function.digest(b"");
    assert_eq!(store.find_missing(vec![empty]), []);
    assert_eq!(content_bytes(store.get(empty).await.unwrap()), b"");
    store.put(empty, BlobSource::Bytes(Bytes::new())).await.unwrap();
    let wrong = store.put(empty, BlobSource::Bytes(Bytes::from_static(b"x"))).await;
    assert!(matches!(wrong, Err(BlobError::Mismatch(_))));
}
