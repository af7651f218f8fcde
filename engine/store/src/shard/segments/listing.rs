//! Lists the records of a segment that is in service, however damaged its file is.

use crate::shard::{
    Shard,
    index::{action_result_index::ActionResultEntry, blob_index::INDEX_PARTS},
    segments::{
        format::{RecordEntry, RecordKind, UnusedTime},
        read_segment::read_listed_records,
    },
};
use base::digest::DigestFunction;
use futures_lite::future::yield_now;
use runtime::file_system::File;
use std::{io, sync::Arc};

impl Shard {
    /// At least the records to which the index points, in the order of the file. Without an intact
    /// footer this takes a search of the whole index.
    pub(crate) async fn list_records(
        &self,
        id: u32,
        file: Option<Arc<File>>,
    ) -> io::Result<Vec<RecordEntry>> {
        if let Some(file) = file
            && let Some(records) =
                self.env.disk.run_blocking(move || read_listed_records(&file)).await?
        {
            return Ok(records);
        }
        let mut records = Vec::new();
        for part in 0..INDEX_PARTS {
            // In one piece: a blob that moves to another table meanwhile must not be missed.
            let blobs = self
                .index
                .borrow()
                .part(part)
                .filter_map(|blob| blob.record_entry())
                .filter(|(segment, _)| *segment == id)
                .collect::<Vec<_>>();
            records.extend(blobs.into_iter().map(|(_, record)| record));
            let is_here = |result: &&ActionResultEntry| result.location.segment == id;
            records.extend(self.action_results.borrow().part(part).filter(is_here).map(record_of));
            yield_now().await;
        }
        records.sort_unstable_by_key(|record| record.offset);
        Ok(records)
    }
}

/// The record of a result as a footer lists it.
pub(crate) fn record_of(result: &ActionResultEntry) -> RecordEntry {
    RecordEntry {
        kind: RecordKind::ActionResult,
        function: DigestFunction::Sha256,
        unused: UnusedTime::NONE,
        offset: result.location.offset,
        length: result.length.into(),
        packed_size: None,
        hash: result.key,
    }
}
