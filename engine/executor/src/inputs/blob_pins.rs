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

/// The data layer of overlays on one disk.
#[derive(Debug)]
pub(crate) struct PinLayer {
    pub(crate) path: PathBuf,
    /// Holds the store's files on that disk.
    pub(crate) blobs_directory: PathBuf,
    pub(crate) remover: DirectoryRemover,
}

/// The links of one cached tree or one diff layer. Dropping this removes them.
#[derive(Debug)]
pub(crate) struct BlobPins {
    layers: Arc<[PinLayer]>,
    /// The directory of the links in each layer; created with its first link.
    name: String,
    used_layers: Vec<usize>,
    numbers: HashMap<Digest, usize>,
}

impl BlobPins {
    /// No two sets of pins may have the same `id`.
    pub(crate) fn new(layers: Arc<[PinLayer]>, id: u64) -> Self {
        Self { layers, name: format!("p{id}"), used_layers: Vec::new(), numbers: HashMap::new() }
    }

    /// Links the store's file of a blob, and returns the absolute path of the link in its layer.
    ///
    /// # Errors
    /// As mkdir(2), link(2).
    pub(crate) fn pin(&mut self, digest: Digest, stored: &Path) -> io::Result<String> {
        if let Some(number) = self.numbers.get(&digest) {
            return Ok(format!("/{}/{number}", self.name));
        }
        let is_same_disk = |layer: &PinLayer| stored.starts_with(&layer.blobs_directory);
        let layer = self.layers.iter().position(is_same_disk).unwrap_or(0);
        if !self.used_layers.contains(&layer) {
            fs::create_dir(self.layers[layer].path.join(&self.name))?;
            self.used_layers.push(layer);
        }
        let path = format!("{}/{}", self.name, self.numbers.len());
        let link = self.layers[layer].path.join(&path);
        match fs::hard_link(stored, &link) {
            // The file is at its link limit, or on a disk that is being drained.
            Err(error) if error.kind() != io::ErrorKind::NotFound => drop(fs::copy(stored, link)?),
            other => other?,
        }
        self.numbers.insert(digest, self.numbers.len());
        Ok(format!("/{path}"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Leaves the links on disk, for the next start to remove.
    pub(crate) fn leak(&mut self) {
        self.used_layers.clear();
    }
}

impl Drop for BlobPins {
    fn drop(&mut self) {
        for layer in self.used_layers.iter().map(|layer| &self.layers[*layer]) {
            layer.remover.remove(&layer.path, &self.name);
        }
    }
}
