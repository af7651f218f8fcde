//! Sends a blob as zstd: as it lies, if the store has compressed it, or compressed on the way.

use bytes::Bytes;
use cache::CompressedReader;
use futures_lite::future::yield_now;
use futures_util::stream::{self, Stream, StreamExt};
use protocol::{
    error_status::blob_status,
    zstd_stream::{FRAME_BYTES, ZstdFrameCompressor},
};
use std::{cell::RefCell, io, rc::Rc};
use tonic::Status;

/// One compressor for all streams of a core. It keeps no state between pieces.
#[derive(Clone, Default)]
pub(crate) struct SharedCompressor {
    compressor: Rc<RefCell<Option<ZstdFrameCompressor>>>,
}

impl SharedCompressor {
    fn compress_frame(&self, piece: &[u8]) -> io::Result<Bytes> {
        let mut packer = self.compressor.borrow_mut();
        if packer.is_none() {
            *packer = Some(ZstdFrameCompressor::new()?);
        }
        packer.as_mut().expect("was made before").compress_frame(piece)
    }
}

/// Streams a blob as it lies compressed.
pub(crate) fn stream_frames(
    blob: CompressedReader,
) -> impl Stream<Item = Result<Bytes, Status>> + 'static {
    stream::unfold(Some(blob), async |blob| {
        let mut blob = blob?;
        match blob.next().await {
            Ok(frame) => frame.map(|frame| (Ok(frame), Some(blob))),
            Err(error) => Some((Err(blob_status(&error)), None)),
        }
    })
}

/// Compresses a stream of pieces. An empty stream becomes one empty frame.
pub(crate) fn compress_stream<S>(
    packer: SharedCompressor,
    pieces: S,
) -> impl Stream<Item = Result<Bytes, Status>> + 'static
where
    S: Stream<Item = Result<Bytes, Status>> + 'static,
{
    let start = (Some(Box::pin(pieces)), Bytes::new(), false);
    stream::unfold((packer, start), async |(packer, (mut pieces, mut rest, has_output))| {
        if rest.is_empty() {
            rest = match pieces.as_mut()?.next().await {
                Some(Ok(piece)) => piece,
                Some(Err(status)) => return Some((Err(status), (packer, (None, rest, true)))),
                None if has_output => return None,
                None => {
                    pieces = None;
                    rest
                }
            };
        }
        if has_output {
            yield_now().await;
        }
        let piece = rest.split_to(rest.len().min(FRAME_BYTES));
        let packed =
            packer.compress_frame(&piece).map_err(|error| Status::internal(error.to_string()));
        if packed.is_err() {
            pieces = None;
            rest.clear();
        }
        Some((packed, (packer, (pieces, rest, true))))
    })
}
