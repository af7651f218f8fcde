//! The results that recalls on this node have deleted, in the file `findings/recalled`. A repeated
//! recall still follows their outputs, so it can finish what an earlier one left.

use crate::save_file;
use prost::Message;
use proto::node::{ListStoredResultsResponse, ListedResult};
use std::{fs, io, path::PathBuf};

/// Beyond this size, the oldest results are forgotten.
const BYTES_MAX: usize = 12 << 20;

/// Its functions block.
#[derive(Clone)]
pub(crate) struct RecallJournal(pub PathBuf);

impl RecallJournal {
    /// The newest first.
    pub(crate) fn read(&self) -> io::Result<Vec<ListedResult>> {
        match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => Ok(ListStoredResultsResponse::decode(&*bytes?)?.recalled),
        }
    }

    /// Fails if not all of them are recorded.
    pub(super) fn add(&self, mut recalled: Vec<ListedResult>) -> io::Result<()> {
        let (added, mut bytes) = (recalled.len(), 0);
        if added == 0 {
            return Ok(());
        }
        // The listing has logged a file that can't be read.
        recalled.extend(self.read().unwrap_or_default());
        recalled.retain(|result| {
            bytes += result.encoded_len();
            bytes <= BYTES_MAX
        });
        let are_all_kept = recalled.len() >= added;
        let file = ListStoredResultsResponse { recalled, ..Default::default() };
        save_file(&self.0, &file.encode_to_vec())?;
        if are_all_kept { Ok(()) } else { Err(io::Error::other("they are too many")) }
    }
}
