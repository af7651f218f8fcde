//! Gets the contents of input files from the CAS, in batches: small files as bytes, large ones as
//! the path of the store's file. Data cores only read; the calling thread creates all files.

use action::{ExecError, input_directory::SMALL_FILE_BYTES_MAX};
use base::{blob_error::BlobError, digest::Digest};
use bytes::Bytes;
use cache::Cas;
use futures_lite::future::block_on;
use runtime::device::is_unreadable;
use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
};

/// The limits of one request to the store, which delays other requests.
const BATCH_FILES_MAX: usize = 512;
const BATCH_BYTES_MAX: u64 = 2 << 20;

pub(crate) enum FileContent {
    Bytes(Bytes),
    /// For [`FileSource::use_stored`].
    Stored(PathBuf),
}

/// The contents of a list of files, in its order.
pub(crate) struct FileSource<'a> {
    blobs: &'a Cas,
    unread: VecDeque<Digest>,
    ready: VecDeque<FileContent>,
}

impl<'a> FileSource<'a> {
    /// `known` has contents that were read before.
    pub(crate) fn new(blobs: &'a Cas, files: Vec<Digest>, known: &[(Digest, Bytes)]) -> Self {
        let mut source = Self { blobs, unread: files.into(), ready: VecDeque::new() };
        while let Some((_, bytes)) =
            known.iter().find(|file| Some(&file.0) == source.unread.front())
        {
            source.unread.pop_front();
            source.ready.push_back(FileContent::Bytes(bytes.clone()));
        }
        source
    }

    /// Whether [`Self::next`] will not have to ask the store.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The content of the next file.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`.
    pub(crate) fn next(&mut self) -> Result<FileContent, ExecError> {
        if self.ready.is_empty() {
            self.read_batch()?;
        }
        let unlisted = || ExecError::WorkerFailed("an input file was not listed".to_owned());
        self.ready.pop_front().ok_or_else(unlisted)
    }

    fn read_batch(&mut self) -> Result<(), ExecError> {
        let (mut batch, mut small, mut large, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        while batch.len() < BATCH_FILES_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(digest) = self.unread.pop_front()
        {
            batch.push(digest);
            match digest.size() {
                0 => {}
                size @ 1..=SMALL_FILE_BYTES_MAX => {
                    small.push(digest);
                    bytes += size;
                }
                _ => large.push(digest),
            }
        }
        let mut small = self.read_small(small)?.into_iter().map(FileContent::Bytes);
        let mut large = self.look_up_large(large)?.into_iter().map(FileContent::Stored);
        self.ready.extend(batch.iter().filter_map(|digest| match digest.size() {
            0 => Some(FileContent::Bytes(Bytes::new())),
            1..=SMALL_FILE_BYTES_MAX => small.next(),
            _ => large.next(),
        }));
        Ok(())
    }

    fn read_small(&self, digests: Vec<Digest>) -> Result<Vec<Bytes>, ExecError> {
        if digests.is_empty() {
            return Ok(Vec::new());
        }
        let contents = block_on(self.blobs.get_many(digests.clone()))?;
        let check = |(content, digest)| match content {
            // The client has the file and can upload it.
            Err(BlobError::Upstream(_)) => Err(ExecError::MissingBlobs(vec![digest])),
            other => other.map_err(ExecError::from_blob_error),
        };
        contents.into_iter().zip(digests).map(check).collect()
    }

    fn look_up_large(&self, digests: Vec<Digest>) -> Result<Vec<PathBuf>, ExecError> {
        if digests.is_empty() {
            return Ok(Vec::new());
        }
        let files = match block_on(self.blobs.prepare_links(digests.clone())) {
            // Files are rarely missing on this node, so it is not checked beforehand.
            Err(BlobError::NotFound(_)) => {
                let mut distinct = digests.clone();
                distinct.sort_unstable();
                distinct.dedup();
                block_on(self.blobs.fetch_missing(distinct))?;
                block_on(self.blobs.prepare_links(digests))
            }
            other => other,
        };
        Ok(files.map_err(ExecError::from_blob_error)?.into_iter().map(|file| file.path).collect())
    }

    /// Opens or links the store's file. A full store may have deleted it since the lookup, and
    /// still be able to create it again.
    ///
    /// # Errors
    /// `MissingBlobs` if the store has evicted the blob; those of `access`.
    pub(crate) fn use_stored<T>(
        &self,
        digest: Digest,
        path: &Path,
        mut access: impl FnMut(&Path) -> io::Result<T>,
    ) -> Result<T, ExecError> {
        let mut try_path = |path: &Path| match access(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if is_unreadable(&error) => {
                // If the store finds the damage too, the next attempt gets another copy.
                let hash = digest.hex();
                drop(block_on(self.blobs.verify_file(digest.function(), &hash, false)));
                Err(ExecError::WorkerFailed(format!("{}: {error}", path.display())))
            }
            other => Ok(Some(other?)),
        };
        let mut outcome = try_path(path)?;
        if outcome.is_none()
            && let Some(path) = self.look_up_large(vec![digest])?.pop()
        {
            outcome = try_path(&path)?;
        }
        outcome.ok_or_else(|| ExecError::MissingBlobs(vec![digest]))
    }
}
