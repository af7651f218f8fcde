//! An image or a layer while it is written: reserves its disk space, and makes it visible when it
//! is complete.

use crate::images::{
    process::ProcessConfig,
    reference::DIGEST_ALGORITHM,
    store::{
        ImageStore, Layer,
        record::{ImageRecord, LAYER_PREFIX, ROOT_NAME},
        remove,
    },
    unpack::{UnpackError, open_root},
};
use action::container_images::LocalImage;
use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::fs::PermissionsExt},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// The bytes of an image that is being pulled, including all its layers. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageSize(Arc<AtomicU64>);

impl ImageSize {
    /// # Errors
    /// `NoRoom` if the image would not fit into an empty store.
    pub(crate) fn add(&self, bytes: u64, store: &ImageStore) -> Result<(), UnpackError> {
        let add = |size: u64| size.checked_add(bytes).filter(|size| store.can_hold(*size));
        let added = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        let message = "it needs more than sandbox.image_bytes_max";
        added.map(drop).map_err(|_| UnpackError::NoRoom(message.to_owned()))
    }
}

/// A new directory of the store. Dropping it removes it, unless it was completed.
#[derive(Debug)]
pub(crate) struct Staging {
    store: Arc<ImageStore>,
    /// The end of the directory's name, before and after it is complete.
    id: String,
    image_size: ImageSize,
    /// Space that it has reserved.
    bytes: u64,
    is_complete: bool,
}

impl Staging {
    /// # Errors
    /// As mkdir(2).
    pub(crate) fn create(store: &Arc<ImageStore>, image_size: ImageSize) -> io::Result<Self> {
        let id = uuid::Uuid::new_v4().simple().to_string();
        let staging = Self { store: store.clone(), id, image_size, bytes: 0, is_complete: false };
        fs::create_dir(staging.directory())?;
        Ok(staging)
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.store.directory.join(format!("new-{}", self.id))
    }

    /// Creates the directory for the root file system of an image.
    ///
    /// # Errors
    /// As mkdir(2), open(2).
    pub(crate) fn create_root(&self) -> io::Result<OwnedFd> {
        let root = self.directory().join(ROOT_NAME);
        fs::create_dir(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755))?;
        open_root(&root)
    }

    /// Reserves disk space, and evicts other images for it.
    ///
    /// # Errors
    /// `OthersInUse` while actions or pulls hold the others; `NoRoom` if the image is too large by
    /// itself.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<(), UnpackError> {
        self.image_size.add(bytes, &self.store)?;
        if !self.store.take_space(bytes) {
            return Err(UnpackError::OthersInUse);
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Makes a layer available. If another registry delivered it first, returns that one.
    ///
    /// # Errors
    /// As rename(2).
    pub(crate) fn complete_layer(mut self, digest: &str) -> io::Result<Arc<Layer>> {
        let directory = self.rename(LAYER_PREFIX, digest)?;
        let layer =
            Layer { digest: digest.to_owned(), directory: directory.clone(), bytes: self.bytes };
        let mut state = self.store.state.lock();
        state.bytes = state.bytes.saturating_sub(std::mem::take(&mut self.bytes));
        let layer = state.add_layer(layer);
        drop(state);
        if layer.directory != directory {
            remove(&directory);
        }
        Ok(layer)
    }

    /// Makes an image available, and durable with its layers. If another registry delivered it
    /// first, returns that one.
    ///
    /// # Errors
    /// As write(2), syncfs(2), rename(2).
    pub(crate) fn complete_image(
        mut self,
        digest: &str,
        layers: Vec<Arc<Layer>>,
        config: ProcessConfig,
    ) -> io::Result<Arc<LocalImage>> {
        let record = ImageRecord::new(self.bytes, layers.iter().map(Arc::as_ref), config);
        record.write(&self.directory())?;
        let parent = File::open(&self.store.directory)?;
        rustix::fs::syncfs(&parent)?;
        let directory = self.rename("", digest)?;
        parent.sync_all()?;
        let image = record.describe(&self.store.disk, &directory, digest);
        let mut state = self.store.state.lock();
        state.bytes = state.bytes.saturating_sub(std::mem::take(&mut self.bytes));
        let image = state.add_image(image, record, layers);
        drop(state);
        if !image.root.starts_with(&directory) {
            remove(&directory);
        }
        Ok(image)
    }

    fn rename(&mut self, prefix: &str, digest: &str) -> io::Result<PathBuf> {
        let hash = digest.strip_prefix(DIGEST_ALGORITHM).unwrap_or(digest);
        let directory = self.store.directory.join(format!("{prefix}{hash}-{}", self.id));
        fs::rename(self.directory(), &directory)?;
        self.is_complete = true;
        Ok(directory)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if !self.is_complete {
            remove(&self.directory());
        }
        let mut state = self.store.state.lock();
        state.bytes = state.bytes.saturating_sub(self.bytes);
    }
}
