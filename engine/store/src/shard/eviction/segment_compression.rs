//! Compresses unused small blobs to save disk space. They are stored in segments, so this happens
//! when compaction copies their records anyway. The most compressible segments are also rewritten
//! just for this, while nothing needs their space.

use crate::shard::{
    Shard,
    eviction::eviction_plan::EvictionPlan,
    index::blob_index::INDEX_PARTS,
    segments::{
        format::{self, RECORD_HEADER_BYTES, RecordEntry, RecordKind},
        payload::{COMPRESSIBLE_SIZES, PayloadCompressor},
    },
    verification::scrub::ReadPacer,
};
use base::blob_error::BlobError;
use bytes::Bytes;
use futures_lite::future::yield_now;
use runtime::file_system::File;
use std::{collections::HashMap, io, sync::Arc};

/// What a copy of a record has as its payload.
pub(crate) enum CopiedPayload {
    /// That of the record.
    Same,
    /// The same, because compression would save too little.
    Incompressible,
    Compressed(Vec<u8>),
}

impl Shard {
    /// Rewrites the segments in which most bytes belong to blobs that can be compressed.
    pub(crate) async fn compress_segments_once(&self) {
        let rate = self.context.settings.compress_bytes_per_second / self.space.shards().max(1);
        let (mut pacer, compressible) =
            (ReadPacer::new(self), self.compressible_bytes_by_segment().await);
        let mut segments = self.segments.set.evictable();
        segments.retain(|(id, bytes)| compressible.get(id).is_some_and(|some| *some > bytes / 2));
        segments.sort_unstable();
        for (id, bytes) in segments {
            let is_space_needed = self.space.has_waiting_writes() || self.space.excess() != (0, 0);
            if is_space_needed || self.try_reserve_space(bytes).is_err() {
                return;
            }
            let leases = self.context.live_settings.leases();
            let plan = EvictionPlan::for_copying_all(self.env.clock.seconds(), leases);
            match self.compact_segment(id, &plan).await {
                Ok(()) | Err(BlobError::Full) => {}
                Err(error) => {
                    tracing::warn!(segment = id, %error, "the segment can't be compressed");
                }
            }
            pacer.pause(bytes, rate.max(1)).await;
        }
    }

    /// How much of each segment belongs to blobs that nobody uses and that were not compressed yet.
    async fn compressible_bytes_by_segment(&self) -> HashMap<u32, u64> {
        let (mut all, now): (HashMap<u32, u64>, _) = (HashMap::new(), self.env.clock.seconds());
        for part in 0..INDEX_PARTS {
            self.visit_blobs(part, |entry| {
                if let Some(record) = entry.record_location()
                    && entry.has_compressible_record()
                    && entry.lease_left(now) == 0
                {
                    *all.entry(record.segment).or_default() += entry.record_bytes();
                }
            })
            .await;
            yield_now().await;
        }
        all
    }

    /// What copies of these records get as their payloads.
    pub(crate) async fn compress_payloads(
        &self,
        file: Option<&Arc<File>>,
        records: &[RecordEntry],
    ) -> Vec<CopiedPayload> {
        let now = self.env.clock.seconds();
        let is_unused = |record: &RecordEntry| {
            let entry = self.index.borrow().get(&record.digest());
            entry.is_some_and(|entry| entry.lease_left(now) == 0)
        };
        let is_chosen = |record: &RecordEntry| {
            record.kind == RecordKind::Blob
                && record.packed_size.is_none()
                && COMPRESSIBLE_SIZES.contains(&record.length)
                && is_unused(record)
        };
        let chosen: Vec<Option<RecordEntry>> =
            records.iter().map(|record| Some(*record).filter(is_chosen)).collect();
        let all_same =
            || -> Vec<CopiedPayload> { records.iter().map(|_| CopiedPayload::Same).collect() };
        // Writes that wait for space should not wait for this, too.
        if self.context.settings.compress_bytes_per_second == 0
            || self.space.has_waiting_writes()
            || chosen.iter().all(Option::is_none)
        {
            return all_same();
        }
        let Some(file) = file.cloned() else { return all_same() };
        let compress = move || -> io::Result<Vec<CopiedPayload>> {
            let mut compressor = PayloadCompressor::new()?;
            let payloads = chosen.iter().map(|record| match record {
                Some(record) => compress_payload(&mut compressor, &file, record),
                None => Ok(CopiedPayload::Same),
            });
            payloads.collect()
        };
        // After an error the records are copied as they are, which reports it.
        self.env.disk.run_blocking(compress).await.unwrap_or_else(|_| all_same())
    }
}

/// Compresses the blob of a record. May block.
fn compress_payload(
    compressor: &mut PayloadCompressor,
    file: &File,
    record: &RecordEntry,
) -> io::Result<CopiedPayload> {
    let mut read = vec![0; RECORD_HEADER_BYTES + record.length as usize];
    file.read_exact_at(&mut read, record.location_in(0).header_position())?;
    let blob = format::verified_payload(&Bytes::from(read), &record.hash);
    let Some(blob) = blob.filter(|blob| record.digest().matches(blob)) else {
        // Whoever copies the record finds the damage, too.
        return Ok(CopiedPayload::Same);
    };
    Ok(match compressor.compress(&blob)? {
        Some(payload) => CopiedPayload::Compressed(payload),
        None => CopiedPayload::Incompressible,
    })
}
