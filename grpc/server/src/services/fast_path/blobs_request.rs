//! What the requests for several blobs have in common: an instance, a digest function, and a
//! message for each blob.

use crate::services::RequestLimits;
use base::digest::DigestFunction;
use bytes::Bytes;
use proto::{message_fields::read_fields, reapi::compressor::Value as Compressor};
use protocol::reapi::parse_digest_function;
use tonic::Status;

/// The numbers of the fields that differ between the messages.
#[derive(Clone, Copy)]
pub(crate) struct FieldNumbers {
    pub digest_function: u32,
    pub(crate) acceptable_compressors: Option<u32>,
}

const INSTANCE_NAME: u32 = 1;
const BLOBS: u32 = 2;

/// A request for several blobs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BlobsRequest {
    pub instance: String,
    pub(super) digest_function: i32,
    /// The encoded message of each blob.
    pub blobs: Vec<Bytes>,
    /// Whether the client takes blobs compressed with zstd.
    pub(crate) accepts_zstd: bool,
}

impl BlobsRequest {
    /// Reads a request with at most `blobs_max` blobs, where its pieces arrived.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for more blobs, INTERNAL for another message.
    pub(super) fn decode(
        message: &[Bytes],
        numbers: FieldNumbers,
        blobs_max: usize,
    ) -> Result<Self, Status> {
        let (mut request, mut blobs) = (Self::default(), 0);
        read_fields(message, |number, value, source| {
            match number {
                INSTANCE_NAME => value.text()?.clone_into(&mut request.instance),
                BLOBS => {
                    let blob = value.bytes()?;
                    blobs += 1;
                    if blobs <= blobs_max {
                        request.blobs.push(source.slice_ref(blob));
                    }
                }
                number if number == numbers.digest_function => {
                    request.digest_function = value.int32()?;
                }
                number if Some(number) == numbers.acceptable_compressors => {
                    let is_zstd = |compressor: i32| compressor == Compressor::Zstd as i32;
                    value.each_int32(|one| request.accepts_zstd |= is_zstd(one))?;
                }
                _ => {}
            }
            Ok(())
        })?;
        if blobs > blobs_max {
            return Err(Status::invalid_argument(format!(
                "the batch has {blobs} blobs, and the limit is {blobs_max} \
                 (server.find_missing_digests_max)"
            )));
        }
        Ok(request)
    }

    pub(super) fn digest_function(&self) -> Result<DigestFunction, Status> {
        parse_digest_function(self.digest_function)
    }
}

/// Refuses a batch with too many bytes of blobs.
pub(crate) fn check_batch_bytes(total: u64, limits: &RequestLimits) -> Result<(), Status> {
    let bytes_max = limits.batch_bytes_max();
    if total > bytes_max as u64 {
        return Err(Status::invalid_argument(format!(
            "the batch has {total} bytes, and max_batch_total_size_bytes is {bytes_max} \
             (server.batch_bytes_max)"
        )));
    }
    Ok(())
}
