//! The fetched images and their layers on disk, limited to `sandbox.image_bytes_max` together.
//!
//! ```text
//! images/layer-HASH-ID/       an extracted layer
//! images/HASH-ID/rootfs       the root file system of an image: hard links to its layers' files
//! images/HASH-ID/image.json   its layers, size and configuration
//! images/HASH-ID/size         its size, if it was fetched by a version without shared layers
//! images/tags.json            the digest that each tag had last
//! images/new-ID/              an unfinished image or layer
//! images/old-ID/              one that is being removed
//! ```
//!
//! A file's content counts once, in its layer. Eviction removes layers that no image or pull holds,
//! and then the least recently used image that no action holds, until there is enough space.
//!
//! An image is flushed to disk with its layers before it gets its name. So after a crash a layer is
//! kept only if an image refers to it.
//!
//! An image gets a new ID each time. So a sandbox that was built ahead for an evicted image is
//! never used for the next one of the same hash.

mod record;
mod staging;
mod tags;

pub(crate) use crate::images::store::staging::{ImageSize, Staging};
use crate::images::{
    process::ProcessConfig,
    store::{record::ImageRecord, tags::Tags},
};
use action::container_images::LocalImage;
use cache::DiskRoot;
use parking_lot::Mutex;
use rustix::fs::{CWD, Mode, OFlags};
use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

/// All fetched images.
#[derive(Debug)]
pub(crate) struct ImageStore {
    pub(crate) disk: DiskRoot,
    directory: PathBuf,
    bytes_max: u64,
    state: Mutex<StoreState>,
    /// Held while space is freed, so that no thread gives up on space that another is freeing.
    eviction: Mutex<()>,
    tags: Tags,
}

#[derive(Debug, Default)]
struct StoreState {
    /// By digest.
    images: HashMap<String, StoredImage>,
    /// By digest. Images and pulls that use a layer hold it too.
    layers: HashMap<String, Arc<Layer>>,
    /// Of all images and layers, unfinished ones included.
    bytes: u64,
    /// Counts uses, for the order of eviction.
    uses: u64,
}

#[derive(Debug)]
struct StoredImage {
    /// Actions that use it hold this too.
    image: Arc<LocalImage>,
    /// The same directory as actions got it before its configuration was added.
    unconfigured: Weak<LocalImage>,
    record: ImageRecord,
    /// Keeps the layers from being evicted.
    _layers: Vec<Arc<Layer>>,
    last_use: u64,
}

/// An extracted layer. It is not evicted while this is held.
#[derive(Debug)]
pub(crate) struct Layer {
    pub digest: String,
    pub directory: PathBuf,
    pub bytes: u64,
}

/// A stored image.
pub(crate) struct FoundImage {
    pub image: Arc<LocalImage>,
    /// False for an image that an earlier version fetched without its configuration.
    pub(crate) has_config: bool,
}

impl ImageStore {
    /// Finds the images of earlier processes, and removes what they have left unfinished.
    ///
    /// # Errors
    /// As readdir(3).
    pub(crate) fn open(disk: DiskRoot, directory: PathBuf, bytes_max: u64) -> io::Result<Self> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                entries.push((entry.metadata()?.modified()?, entry.path()));
            }
        }
        entries.sort();
        let (mut state, mut kept) = (StoreState::default(), HashSet::new());
        for (_, path) in &entries {
            if state.load_image(&disk, path).is_some() {
                kept.insert(path.clone());
            }
        }
        kept.extend(state.layers.values().map(|layer| layer.directory.clone()));
        entries.iter().filter(|(_, path)| !kept.contains(path)).for_each(|(_, path)| remove(path));
        let (tags, state) = (Tags::load(&directory), Mutex::new(state));
        let store = Self { disk, directory, bytes_max, state, eviction: Mutex::default(), tags };
        // The limit may be lower than before.
        store.take_space(0);
        Ok(store)
    }

    /// The image with this digest, if it is stored.
    pub(crate) fn find(&self, digest: &str) -> Option<FoundImage> {
        let mut state = self.state.lock();
        state.uses += 1;
        let last_use = state.uses;
        let stored = state.images.get_mut(digest)?;
        stored.last_use = last_use;
        Some(FoundImage { image: stored.image.clone(), has_config: stored.record.config.is_some() })
    }

    /// The layer with this digest, if it is stored.
    pub(crate) fn find_layer(&self, digest: &str) -> Option<Arc<Layer>> {
        self.state.lock().layers.get(digest).cloned()
    }

    /// The image that a tag named when it was last resolved, if it is still stored.
    pub(crate) fn find_by_tag(&self, name: &str) -> Option<FoundImage> {
        self.find(&self.tags.get(name)?)
    }

    /// Records the digest of a tag on disk. A failure is logged: it matters only if the registry is
    /// down after a restart.
    pub(crate) fn set_tag(&self, name: &str, digest: &str) {
        let is_stored = |digest: &str| self.state.lock().images.contains_key(digest);
        if let Err(error) = self.tags.set(name, digest, is_stored) {
            tracing::warn!(image = name, %error, "the digest of a tag can't be saved");
        }
    }

    /// Adds the configuration to an image that an earlier version fetched.
    ///
    /// # Errors
    /// As write(2), rename(2).
    pub(crate) fn add_config(
        &self,
        image: &Arc<LocalImage>,
        config: ProcessConfig,
    ) -> io::Result<Arc<LocalImage>> {
        let directory = image.root.parent().ok_or(io::ErrorKind::NotFound)?;
        let _one_writer = self.eviction.lock();
        let mut record = match self.state.lock().images.get(&image.digest) {
            Some(stored) if stored.record.config.is_some() => return Ok(stored.image.clone()),
            Some(stored) => stored.record.clone(),
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        record.config = Some(config);
        record.write(directory)?;
        let configured = Arc::new(record.describe(&self.disk, directory, &image.digest));
        if let Some(stored) = self.state.lock().images.get_mut(&image.digest) {
            stored.unconfigured = Arc::downgrade(image);
            (stored.image, stored.record) = (configured.clone(), record);
        }
        Ok(configured)
    }

    /// Whether an image of this size fits if all others are evicted.
    pub(crate) const fn can_hold(&self, bytes: u64) -> bool {
        bytes <= self.bytes_max
    }

    /// A file without a name, for a download.
    ///
    /// # Errors
    /// As open(2).
    pub(crate) fn temporary_file(&self) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(CWD, &self.directory, flags, Mode::from_raw_mode(0o600))?.into())
    }

    /// Takes this many bytes, and evicts for them. Returns false if that is not enough.
    fn take_space(&self, bytes: u64) -> bool {
        let _eviction = self.eviction.lock();
        loop {
            let mut state = self.state.lock();
            if state.bytes.saturating_add(bytes) <= self.bytes_max {
                state.bytes += bytes;
                return true;
            }
            let Some(directory) = state.evict_layer().or_else(|| state.evict_image()) else {
                return false;
            };
            drop(state);
            remove(&directory);
        }
    }
}

impl StoreState {
    /// Adds the image in a directory with its layers; `None` if there is no complete one.
    fn load_image(&mut self, disk: &DiskRoot, directory: &Path) -> Option<()> {
        let (digest, record) = ImageRecord::read(directory)?;
        let layers = record.find_layers(directory.parent()?)?;
        let is_other_copy = |layer: &Layer| {
            self.layers.get(&layer.digest).is_some_and(|known| known.directory != layer.directory)
        };
        if self.images.contains_key(&digest) || layers.iter().any(is_other_copy) {
            return None;
        }
        let layers = layers.into_iter().map(|layer| self.add_layer(layer)).collect();
        self.add_image(record.describe(disk, directory, &digest), record, layers);
        Some(())
    }

    /// Returns the known layer if the digest has one.
    fn add_layer(&mut self, layer: Layer) -> Arc<Layer> {
        let entry = self.layers.entry(layer.digest.clone()).or_insert_with(|| {
            self.bytes += layer.bytes;
            Arc::new(layer)
        });
        entry.clone()
    }

    /// Returns the known image if the digest has one.
    fn add_image(
        &mut self,
        image: LocalImage,
        record: ImageRecord,
        layers: Vec<Arc<Layer>>,
    ) -> Arc<LocalImage> {
        self.uses += 1;
        let entry = self.images.entry(image.digest.clone()).or_insert_with(|| {
            self.bytes += record.bytes;
            let (image, unconfigured) = (Arc::new(image), Weak::new());
            StoredImage { image, unconfigured, record, _layers: layers, last_use: self.uses }
        });
        entry.image.clone()
    }

    /// Forgets a layer that only the store holds. Returns its directory.
    fn evict_layer(&mut self) -> Option<PathBuf> {
        let unused = self.layers.values().find(|layer| Arc::strong_count(layer) == 1)?;
        let layer = self.layers.remove(&unused.digest.clone())?;
        self.bytes = self.bytes.saturating_sub(layer.bytes);
        Some(layer.directory.clone())
    }

    /// Forgets the least recently used image that only the store holds. Returns its directory.
    fn evict_image(&mut self) -> Option<PathBuf> {
        let unused = self.images.values().filter(|stored| {
            Arc::strong_count(&stored.image) == 1 && stored.unconfigured.strong_count() == 0
        });
        let digest = unused.min_by_key(|stored| stored.last_use)?.image.digest.clone();
        let stored = self.images.remove(&digest)?;
        self.bytes = self.bytes.saturating_sub(stored.record.bytes);
        tracing::info!(digest, "evicted an image");
        stored.image.root.parent().map(Path::to_owned)
    }
}

/// Removes a directory. If that is interrupted, the next start removes the rest.
fn remove(directory: &Path) {
    let id = directory.to_string_lossy().rsplit_once('-').map(|(_, id)| id.to_owned());
    let old = directory.with_file_name(format!("old-{}", id.unwrap_or_default()));
    let removed = fs::rename(directory, &old).and_then(|()| fs::remove_dir_all(&old));
    if let Err(error) = removed {
        tracing::warn!(directory = %directory.display(), %error, "an image can't be removed");
    }
}

#[cfg(test)]
mod tests;
