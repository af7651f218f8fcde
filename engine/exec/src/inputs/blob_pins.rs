//! Hard links to the store's files that stubs refer to. A link keeps the file readable after the
//! store has evicted or compressed the blob.

use crate::inputs::directory_remover::DirectoryRemover;
use base::digest::Digest;
use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The links of one cached tree or one diff layer. Dropping this removes them.
#[derive(Debug)]
pub(crate) struct BlobPins {
    /// The data layer of overlays.
    layer: Arc<PathBuf>,
    /// The directory of the links in it; created with the first link.
    name: String,
    exists: bool,
    numbers: HashMap<Digest, usize>,
    remover: DirectoryRemover,
}

impl BlobPins {
    /// No two sets of pins may have the same `id`.
    pub(crate) fn new(layer: Arc<PathBuf>, id: u64, remover: DirectoryRemover) -> Self {
        Self { layer, name: format!("p{id}"), exists: false, numbers: HashMap::new(), remover }
    }

    /// Links the store's file of a blob, and returns the absolute path of the link in the layer.
    ///
    /// # Errors
    /// As mkdir(2), link(2).
    pub(crate) fn pin(&mut self, digest: Digest, stored: &Path) -> io::Result<String> {
        if let Some(number) = self.numbers.get(&digest) {
            return Ok(format!("/{}/{number}", self.name));
        }
        if !self.exists {
            fs::create_dir(self.layer.join(&self.name))?;
            self.exists = true;
        }
        let path = format!("{}/{}", self.name, self.numbers.len());
        let link = self.layer.join(&path);
        match fs::hard_link(stored, &link) {
            // The file is at its link limit, or on another file system.
            Err(error) if error.kind() != io::ErrorKind::NotFound => drop(fs::copy(stored, link)?),
            other => other?,
        }
        self.numbers.insert(digest, self.numbers.len());
        Ok(format!("/{path}"))
    }

    /// Leaves the links on disk, for the next start to remove.
    pub(crate) const fn leak(&mut self) {
        self.exists = false;
    }
}

impl Drop for BlobPins {
    fn drop(&mut self) {
        if self.exists {
            self.remover.remove(&self.layer, &self.name);
        }
    }
}
