//! Forwards the blobs that clients write to a full node: to the replicas, and to the upstream if
//! the instance writes there. This node keeps nothing.

use crate::{
    fan_out::{Node, Placed, QUICK_BYTES_PER_MILLISECOND, Route},
    sender::Sent,
    writer::Writer,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, Hasher},
    settings::cluster::CopyMode,
    tier::{TierError, TierResult},
};
use bytes::Bytes;
use cache::{MemoryBlobs, RedirectedUpload, Result, TierHandle, UploadChunk};
use futures_util::{
    future::{OptionFuture, join, join_all, join3},
    stream::{FuturesUnordered, StreamExt},
};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a client may send nothing.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How far a replica may fall behind the others, in addition to the time for bytes.
const LAG_MAX: Duration = Duration::from_secs(5);

type PieceSender = async_channel::Sender<Result<Bytes>>;

/// The receivers of an upload.
struct PieceReaders {
    replicas: Vec<PieceSender>,
    /// Replicas that must accept each piece. The others are dropped when `lag_left` is used up.
    replicas_wanted: usize,
    upstream: Option<PieceSender>,
    lag_left: Duration,
}

impl PieceReaders {
    /// Sends a piece to all, and drops those that have ended or are too slow.
    async fn send(&mut self, piece: &Bytes) {
        let Self { replicas, replicas_wanted, upstream, lag_left } = self;
        let send = |reader: PieceSender| async move {
            reader.send(Ok(piece.clone())).await.ok().map(|()| reader)
        };
        let mut sends: FuturesUnordered<_> = replicas.drain(..).map(send).collect();
        let to_replicas = async {
            while replicas.len() < *replicas_wanted
                && let Some(reader) = sends.next().await
            {
                replicas.extend(reader);
            }
            *lag_left +=
                Duration::from_micros(1000 * piece.len() as u64 / QUICK_BYTES_PER_MILLISECOND);
            let deadline = Instant::now() + *lag_left;
            while let Ok(Some(reader)) = tokio::time::timeout_at(deadline, sends.next()).await {
                replicas.extend(reader);
            }
            *lag_left = deadline.saturating_duration_since(Instant::now());
        };
        let to_upstream = OptionFuture::from(upstream.take().map(send));
        *upstream = join(to_replicas, to_upstream).await.1.flatten();
    }
}

impl Writer {
    /// Sends items to their replicas, or to the next nodes. Returns for each item the responses of
    /// the nodes that accepted it, or an error if they are not enough.
    async fn forward<I: Placed, T, F: Future<Output = TierResult<Vec<TierResult<T>>>>>(
        &self,
        items: &[I],
        mode: CopyMode,
        send: impl Fn(Node, Vec<I>) -> F,
    ) -> Vec<Result<Vec<T>>> {
        let mut accepted: Vec<Vec<T>> = items.iter().map(|_| Vec::new()).collect();
        let accept = |at: usize, response| accepted[at].push(response);
        let outcomes = self.peers.fan_out(Route::Forward, items, send, accept).await;
        let result = |(accepted, outcome): (Vec<T>, TierResult<()>)| {
            let is_enough = !accepted.is_empty() && (outcome.is_ok() || mode == CopyMode::Async);
            if is_enough { Ok(accepted) } else { Err(forwarding_error(outcome.err())) }
        };
        accepted.into_iter().zip(outcomes).map(result).collect()
    }

    /// Streams an upload to its replicas while it arrives.
    pub(super) async fn forward_upload(
        &self,
        digest: Digest,
        upload: &RedirectedUpload,
        upstream: Option<TierHandle>,
        mode: CopyMode,
    ) -> Result<()> {
        // The stream cannot be repeated, so nodes that are down are replaced before it starts.
        let probe = |node: Node, _| async move {
            Ok(vec![node.cache.blobs().probe().await.map(|()| node.clone())])
        };
        let nodes = self.forward(&[*digest.hash()], mode, probe).await.remove(0);
        let (mut replicas, mut writes) = (Vec::new(), Vec::new());
        for node in nodes.iter().flatten().cloned() {
            let (reader, pieces) = async_channel::bounded(1);
            replicas.push(reader);
            writes.push(self.sender.stream(Ok(node), digest, pieces.boxed()));
        }
        let replicas_wanted = if mode == CopyMode::Sync { writes.len() } else { 1 };
        let mut readers =
            PieceReaders { replicas, replicas_wanted, upstream: None, lag_left: LAG_MAX };
        let to_upstream = OptionFuture::from(upstream.as_ref().map(|upstream| {
            let (reader, pieces) = async_channel::bounded(1);
            readers.upstream = Some(reader);
            upstream.client().write(digest, pieces.boxed())
        }));
        let (sent, written, written_upstream) =
            join3(send_pieces(digest, upload, readers), join_all(writes), to_upstream).await;
        sent?;
        match upstream.zip(written_upstream) {
            Some((upstream, Ok(()) | Err(TierError::Unsupported(_)))) => {
                upstream.mark_written(&[digest]);
            }
            Some((_, Err(error))) => {
                let why = format!("the upstream cache did not store {digest}: {error}");
                return Err(BlobError::Upstream(why.into()));
            }
            None => {}
        }
        nodes?;
        let is_stored = written.iter().any(|written| matches!(written, Ok(Sent::Stored)));
        match written.into_iter().filter_map(TierResult::err).find(TierError::is_retryable) {
            error if is_stored && (error.is_none() || mode == CopyMode::Async) => Ok(()),
            error => Err(forwarding_error(error)),
        }
    }

    /// Writes blobs to their replicas. Each succeeds if enough nodes have it.
    pub(super) async fn forward_blobs(
        &self,
        blobs: Vec<(Digest, Bytes)>,
        mode: CopyMode,
    ) -> Vec<Result<()>> {
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let source = &MemoryBlobs(blobs.into_iter().collect());
        let send = |node: Node, digests: Vec<Digest>| async move {
            let sent = self.sender.send_blobs_from(source, node.cache.blobs(), &digests).await;
            Ok(sent
                .into_iter()
                .map(|sent| (sent? == Sent::Stored).then_some(()).ok_or(TierError::NotFound))
                .collect())
        };
        self.forward(&digests, mode, send).await.into_iter().map(|nodes| nodes.map(drop)).collect()
    }
}

/// Clients repeat a write whose replicas did not respond, but give up on a full store.
fn forwarding_error(cause: Option<TierError>) -> BlobError {
    cause.filter(TierError::is_retryable).map_or(BlobError::Full, crate::replication_error)
}

/// Sends the pieces of an upload to its readers, and then an error if the digest does not match.
async fn send_pieces(
    digest: Digest,
    upload: &RedirectedUpload,
    mut readers: PieceReaders,
) -> Result<()> {
    let mut hasher = Hasher::new(digest.function());
    let error = loop {
        let pieces = match timeout(IDLE_MAX, upload.chunks.recv()).await {
            Ok(Ok(UploadChunk::Bytes(pieces))) => pieces,
            Ok(Ok(UploadChunk::End)) if hasher.clone().finish() == digest => return Ok(()),
            Ok(Ok(UploadChunk::End | UploadChunk::Invalid)) => break BlobError::Mismatch(digest),
            Ok(Err(_)) | Err(_) => break BlobError::Incomplete(digest),
        };
        for piece in pieces.iter() {
            hasher.update(piece);
            readers.send(piece).await;
        }
    };
    let readers = readers.replicas.iter().chain(&readers.upstream);
    join_all(readers.map(|reader| reader.send(Err(error.clone())))).await;
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cache::UploadPieces;
    use tokio::sync::watch;

    /// An upload of these pieces, which is complete.
    fn upload_of(pieces: &[&'static str]) -> RedirectedUpload {
        let (chunks, receiver) = async_channel::unbounded();
        for piece in pieces {
            let piece = UploadPieces::new(vec![Bytes::from_static(piece.as_bytes())], None);
            chunks.try_send(UploadChunk::Bytes(piece)).unwrap();
        }
        chunks.try_send(UploadChunk::End).unwrap();
        RedirectedUpload { chunks: receiver, outcome: watch::Sender::new(None) }
    }

    fn readers_of(replicas: Vec<PieceSender>) -> PieceReaders {
        PieceReaders { replicas, replicas_wanted: 1, upstream: None, lag_left: LAG_MAX }
    }

    #[tokio::test]
    async fn an_upload_ends_well_though_its_replicas_stop_listening() {
        for (text, is_right) in [("two", true), ("too", false)] {
            let (replica, _) = async_channel::bounded(1);
            let upload = upload_of(&["one ", text]);
            let sent =
                send_pieces(Digest::of(b"one two"), &upload, readers_of(vec![replica])).await;
            assert_eq!(sent.is_ok(), is_right);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_takes_nothing_does_not_hold_up_an_upload() {
        let (quick, pieces) = async_channel::unbounded();
        let (slow, stalled) = async_channel::bounded(1);
        let (upload, started_at) = (upload_of(&["one ", "two ", "three"]), Instant::now());
        let readers = readers_of(vec![slow, quick]);
        send_pieces(Digest::of(b"one two three"), &upload, readers).await.unwrap();
        assert_eq!((pieces.len(), stalled.len()), (3, 1));
        assert!(stalled.is_closed(), "it is not taken for complete");
        assert_eq!(started_at.elapsed().as_secs(), LAG_MAX.as_secs());
    }
}
