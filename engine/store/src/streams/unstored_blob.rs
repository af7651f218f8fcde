//! A blob from another machine that this node does not store. One reader gets its pieces.

use crate::{blob::Result, streams::cache_fill::slice_piece};
use base::{
    blob_error::BlobError,
    digest::{Digest, Hasher},
};
use bytes::{Bytes, BytesMut};
use std::ops::Range;

/// The whole blob from its first byte on, in pieces.
pub struct UnstoredBlob {
    digest: Digest,
    pieces: async_channel::Receiver<Result<Bytes>>,
    received: u64,
    /// `None` if the sender verifies the blob.
    hasher: Option<Hasher>,
}

impl UnstoredBlob {
    /// Reads `digest` from `pieces`.
    pub fn new(digest: Digest, pieces: async_channel::Receiver<Result<Bytes>>) -> Self {
        Self { hasher: Some(Hasher::new(digest.function())), ..Self::verified(digest, pieces) }
    }

    /// Reads `digest` from a sender that withholds the last piece of a wrong blob.
    pub const fn verified(digest: Digest, pieces: async_channel::Receiver<Result<Bytes>>) -> Self {
        Self { digest, pieces, received: 0, hasher: None }
    }

    /// The next piece. The last one comes only after the whole blob matched its digest.
    async fn next(&mut self) -> Result<Bytes> {
        let piece = self.pieces.recv().await;
        let piece = piece.unwrap_or_else(|_| Err(BlobError::upstream_interrupted()))?;
        self.hasher.iter_mut().for_each(|hasher| hasher.update(&piece));
        self.received += piece.len() as u64;
        let (received, size) = (self.received, self.digest.size());
        let is_wrong = |hasher: &Hasher| hasher.clone().finish() != self.digest;
        if received > size || (received == size && self.hasher.as_ref().is_some_and(is_wrong)) {
            return Err(BlobError::NotFound(self.digest));
        }
        Ok(piece)
    }

    /// Takes the next piece of a range; `None` after the last.
    ///
    /// # Errors
    /// `NotFound` if the bytes do not match the digest, `Upstream` if the transfer is interrupted.
    pub async fn next_of(&mut self, range: &mut Range<u64>) -> Result<Option<Bytes>> {
        while !range.is_empty() {
            let start = self.received;
            let piece = self.next().await?;
            let end = range.end.min(start + piece.len() as u64);
            if range.start < end {
                let piece = slice_piece(&piece, range.start - start..end - start);
                range.start = end;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    /// All bytes. The caller limits their number.
    ///
    /// # Errors
    /// As [`Self::next_of`].
    pub async fn read_all(mut self) -> Result<Bytes> {
        let (mut bytes, mut rest) = (BytesMut::new(), 0..self.digest.size());
        while let Some(piece) = self.next_of(&mut rest).await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob_of(digest: Digest, pieces: &[&'static str]) -> UnstoredBlob {
        let (sender, receiver) = async_channel::unbounded();
        for piece in pieces {
            sender.try_send(Ok(Bytes::from_static(piece.as_bytes()))).unwrap();
        }
        UnstoredBlob::new(digest, receiver)
    }

    #[tokio::test]
    async fn a_reader_gets_its_range_and_no_last_piece_of_wrong_bytes() {
        let digest = Digest::of(b"one two three");
        let pieces = ["one ", "two ", "three"];
        assert_eq!(blob_of(digest, &pieces).read_all().await.unwrap(), "one two three");
        for (range, expected) in [(2..6, vec!["e ", "tw"]), (5..8, vec!["wo "]), (3..3, vec![])] {
            let (mut blob, mut rest, mut read) = (blob_of(digest, &pieces), range, Vec::new());
            while let Some(piece) = blob.next_of(&mut rest).await.unwrap() {
                read.push(piece);
            }
            assert_eq!(read, expected);
        }
        for wrong in [&["one ", "two ", "threw"][..], &["one ", "two ", "three "]] {
            let (mut blob, mut rest) = (blob_of(digest, wrong), 0..digest.size());
            assert_eq!(blob.next_of(&mut rest).await.unwrap().unwrap(), "one ");
            assert_eq!(blob.next_of(&mut rest).await.unwrap().unwrap(), "two ");
            assert!(matches!(blob.next_of(&mut rest).await, Err(BlobError::NotFound(_))));
        }
        let interrupted = blob_of(digest, &pieces[..2]).read_all().await;
        assert!(matches!(interrupted, Err(BlobError::Upstream(_))));
    }
}
