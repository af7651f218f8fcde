//! The results that recalls on this node have deleted, in the file `findings/recalled`. A repeated
//! recall still follows their outputs, so it can finish what an earlier one left.

use crate::findings::{DIRECTORY, save_file};
use cache::StateDisk;
use prost::Message;
use proto::node::{ListStoredResultsResponse, ListedResult};
use std::{fs, io};

const FILE_NAME: &str = "recalled";
/// Beyond this size, the oldest results are forgotten.
const BYTES_MAX: usize = 12 << 20;

/// Its functions block.
#[derive(Clone)]
pub(crate) struct RecallJournal(pub StateDisk);

impl RecallJournal {
    /// The newest first.
    pub(crate) fn read(&self) -> io::Result<Vec<ListedResult>> {
        match self.0.current().with_path(DIRECTORY, |path| fs::read(path.join(FILE_NAME))) {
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
        save_file(&self.0.current(), FILE_NAME, &file.encode_to_vec())?;
        if are_all_kept { Ok(()) } else { Err(io::Error::other("they are too many")) }
    }
}
