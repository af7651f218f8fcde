//! The event log of one invocation: a sequence of frames, in the order of their arrival.
//!
//! ```text
//! u32 LE   length of the batch
//! u32 LE   length of the data
//! u32 LE   CRC-32 of the two lengths and the batch
//! batch    an EventBatch whose events have `data_bytes` instead of `data`
//! data     the data of these events, one after another
//! ```
//!
//! The log is not synced. It ends at the first frame that is incomplete or damaged.

use bytes::Bytes;
use prost::Message;
use proto::node::{EventBatch, StoredEvent};
use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

const HEADER_BYTES: usize = 12;

/// Encodes a frame, and replaces the `data` of the batch's events by `data_bytes`.
pub(crate) fn encode_frame(batch: &mut EventBatch) -> Vec<u8> {
    let mut data = Vec::new();
    for event in &mut batch.events {
        event.data_bytes = event.data.len() as u32;
        data.push(std::mem::take(&mut event.data));
    }
    let lengths = [batch.encoded_len(), data.iter().map(Bytes::len).sum()];
    let mut frame = Vec::with_capacity(HEADER_BYTES + lengths[0] + lengths[1]);
    frame.extend(lengths.iter().flat_map(|&length| (length as u32).to_le_bytes()));
    let encoded = batch.encode_to_vec();
    frame.extend(checksum(&frame, &encoded).to_le_bytes());
    frame.extend(encoded);
    data.iter().for_each(|piece| frame.extend_from_slice(piece));
    frame
}

fn checksum(lengths: &[u8], batch: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(lengths);
    hasher.update(batch);
    hasher.finalize()
}

/// Where the data of an event is.
#[derive(Clone, Copy)]
pub(crate) struct DataSpan {
    pub offset: u64,
    pub bytes: u32,
}

/// The fields of an EventBatch that locate console output and kept files. Decoding only these is
/// several times faster.
#[derive(Message)]
struct Outline {
    #[prost(message, repeated, tag = "3")]
    events: Vec<EventOutline>,
}

/// The same for a StoredEvent.
#[derive(Message)]
pub(crate) struct EventOutline {
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(bool, tag = "7")]
    pub is_console: bool,
    #[prost(string, tag = "8")]
    pub kept_file: String,
    #[prost(uint32, tag = "12")]
    data_bytes: u32,
}

pub(crate) struct Frame<B = EventBatch> {
    pub batch: B,
    data_offset: u64,
    /// The position of the next frame.
    pub end: u64,
}

pub(crate) struct EventLog {
    file: File,
    /// Later bytes may still be written.
    bytes: u64,
}

impl EventLog {
    pub(crate) fn open(path: &Path, bytes_max: u64) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(Self { bytes: file.metadata()?.len().min(bytes_max), file })
    }

    /// `None` at the end of the log.
    pub(crate) fn frame_at(&self, position: u64) -> io::Result<Option<Frame>> {
        self.decode_frame(position)
    }

    fn decode_frame<B: Message + Default>(&self, position: u64) -> io::Result<Option<Frame<B>>> {
        let batch_offset = position.saturating_add(HEADER_BYTES as u64);
        if batch_offset > self.bytes {
            return Ok(None);
        }
        let mut header = [[0; 4]; 3];
        self.file.read_exact_at(header.as_flattened_mut(), position)?;
        let [batch_bytes, data_bytes, expected] = header.map(u32::from_le_bytes);
        let data_offset = batch_offset + u64::from(batch_bytes);
        let end = data_offset + u64::from(data_bytes);
        if end > self.bytes {
            return Ok(None);
        }
        let encoded = self.read(DataSpan { offset: batch_offset, bytes: batch_bytes })?;
        if checksum(header[..2].as_flattened(), &encoded) != expected {
            return Ok(None);
        }
        Ok(B::decode(&*encoded).ok().map(|batch| Frame { batch, data_offset, end }))
    }

    /// Visits all events. They are not sorted if the log was repaired.
    pub(crate) fn scan(&self, visit: impl FnMut(StoredEvent, DataSpan)) -> io::Result<()> {
        self.scan_as(|batch: EventBatch| batch.events, |event| event.data_bytes, visit)
    }

    pub(crate) fn scan_outline(&self, visit: impl FnMut(EventOutline, DataSpan)) -> io::Result<()> {
        self.scan_as(|batch: Outline| batch.events, |event| event.data_bytes, visit)
    }

    fn scan_as<B: Message + Default, E>(
        &self,
        events: impl Fn(B) -> Vec<E>,
        data_bytes: impl Fn(&E) -> u32,
        mut visit: impl FnMut(E, DataSpan),
    ) -> io::Result<()> {
        let mut position = 0;
        while let Some(Frame { batch, data_offset: mut offset, end }) =
            self.decode_frame(position)?
        {
            for event in events(batch) {
                let span = DataSpan { offset, bytes: data_bytes(&event) };
                offset += u64::from(span.bytes);
                visit(event, span);
            }
            position = end;
        }
        Ok(())
    }

    pub(crate) fn read(&self, span: DataSpan) -> io::Result<Bytes> {
        let mut data = vec![0; span.bytes as usize];
        self.file.read_exact_at(&mut data, span.offset)?;
        Ok(data.into())
    }

    pub(crate) fn read_message<M: Message + Default>(&self, span: DataSpan) -> io::Result<M> {
        M::decode(self.read(span)?).map_err(io::Error::other)
    }

    /// The batch of a frame with the data of its events.
    pub(crate) fn read_batch(&self, frame: Frame) -> io::Result<EventBatch> {
        let Frame { mut batch, data_offset: offset, end } = frame;
        let mut data = self.read(DataSpan { offset, bytes: (end - offset) as u32 })?;
        for event in &mut batch.events {
            event.data = data.split_to(data.len().min(event.data_bytes as usize));
        }
        Ok(batch)
    }
}
