//! Streams a large blob from a replica to one reader, without storing or hashing it.
//!
//! A replica that sends the last byte of a blob vouches for all that it has sent. One whose stream
//! breaks vouches for nothing. So after a break the blob is read again from its start, and the
//! bytes that the reader already has are compared by their checksums instead of being sent.

use crate::tier::{context::TierContext, fetch::RESUMES_MAX};
use base::{
    checksums::{BlockChecksummer, BlockChecksums},
    digest::Digest,
    tier::{TierError, TierResult, UnverifiedBlobStream},
};
use bytes::Bytes;
use futures_util::stream::StreamExt;
use store::blob::Result;

type Reader = async_channel::Sender<Result<Bytes>>;

/// Sends the pieces of a blob, or an error in place of the rest. Sends nothing if the blob should
/// be stored instead.
pub(crate) async fn proxy_to_reader(context: &TierContext, digest: Digest, reader: &Reader) {
    let Some(tier) = context.client.sharded() else { return };
    if !tier.may_proxy(digest).await {
        return;
    }
    let open = || tier.read_verified(digest);
    let on_resume = || context.counters.resumed.add(1);
    match proxy(digest, open, on_resume, reader).await {
        Ok(false) => context.counters.abandoned.add(1),
        Ok(true) => context.counters.count_fetched(digest),
        // The reader may be gone.
        Err(error) => drop(reader.send(Err(context.blob_error(digest, error))).await),
    }
}

/// Returns whether the reader has taken all pieces.
async fn proxy<F: Future<Output = TierResult<UnverifiedBlobStream>>>(
    digest: Digest,
    open: impl Fn() -> F,
    on_resume: impl Fn(),
    reader: &Reader,
) -> TierResult<bool> {
    let (mut sent, mut resumes) = (SentBytes::default(), 0);
    loop {
        match send_rest(digest, open().await?, &mut sent, reader).await {
            Err(error) if error.is_retryable() && resumes < RESUMES_MAX => resumes += 1,
            outcome => return outcome,
        }
        on_resume();
    }
}

/// The start of the blob that the reader has.
#[derive(Default)]
struct SentBytes {
    length: u64,
    /// `None` if there is no such byte.
    checksums: Option<BlockChecksums>,
}

/// Sends what follows `sent` in a stream of the whole blob.
async fn send_rest(
    digest: Digest,
    mut stream: UnverifiedBlobStream,
    sent: &mut SentBytes,
    reader: &Reader,
) -> TierResult<bool> {
    let (mut checksums, mut received) = (BlockChecksummer::default(), 0);
    while received < digest.size() {
        let mut piece = match stream.next().await.unwrap_or(Err(TierError::Corrupt(digest))) {
            Ok(piece) => piece,
            Err(error) => {
                if received > sent.length {
                    *sent = SentBytes { length: received, checksums: Some(checksums.finish()) };
                }
                return Err(error);
            }
        };
        let known = sent.length.saturating_sub(received).min(piece.len() as u64);
        received += piece.len() as u64;
        checksums.update(&piece.split_to(known as usize));
        let ends_known = known > 0 && received >= sent.length;
        if received > digest.size()
            || ends_known && Some(checksums.clone().finish()) != sent.checksums
        {
            return Err(TierError::Corrupt(digest));
        }
        checksums.update(&piece);
        if !piece.is_empty() && reader.send(Ok(piece)).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;
    use std::cell::RefCell;

    /// Proxies `abcdef` from these streams, in which `!` is a break. Returns what the reader gets.
    async fn read(streams: &[&[&'static str]]) -> (String, bool) {
        let streams = RefCell::new(streams.iter());
        let open = || {
            let piece = |piece: &&'static str| match *piece {
                "!" => Err(TierError::Unreachable("the link broke".to_owned())),
                piece => Ok(Bytes::from(piece)),
            };
            let next = streams.borrow_mut().next().ok_or(TierError::NotFound);
            let pieces = next.map(|pieces| pieces.iter().map(piece).collect::<Vec<_>>());
            std::future::ready(pieces.map(|pieces| stream::iter(pieces).boxed()))
        };
        let (sender, pieces) = async_channel::unbounded();
        let outcome = proxy(Digest::of(b"abcdef"), open, || {}, &sender).await;
        let pieces = std::iter::from_fn(|| pieces.try_recv().ok()).flat_map(Result::unwrap);
        (String::from_utf8(pieces.collect()).unwrap(), outcome.is_ok())
    }

    #[tokio::test]
    async fn a_reader_gets_the_last_byte_only_if_one_stream_had_all_its_bytes() {
        let cases: [(&[&[&str]], &str, bool); 9] = [
            (&[&["ab", "cdef"]], "abcdef", true),
            (&[&["ab", "c", "!"], &["a", "bcd", "ef"]], "abcdef", true),
            (&[&["abc", "!"], &["a", "!"], &["abc", "d", "!"], &["abcdef"]], "abcdef", true),
            (&[&["aXc", "!"], &["abcdef"]], "aXc", false),
            (&[&["aXc", "!"], &["abc", "def"]], "aXc", false),
            (&[&["abc", "!"]], "abc", false),
            (&[&["abc"]], "abc", false),
            (&[&["abc", "defg"]], "abc", false),
            (&[&["!"], &["!"], &["!"], &["!"], &["abcdef"]], "", false),
        ];
        for (streams, expected, is_whole) in cases {
            assert_eq!(read(streams).await, (expected.to_owned(), is_whole), "{streams:?}");
        }
    }
}
