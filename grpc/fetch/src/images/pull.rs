//! Pulls one image.
//!
//! 1. [`read_image`] walks the index, if there is one, to the manifest for this machine, and reads
//!    the image's configuration.
//! 2. [`Puller::pull`] pins the layers that the store has. It downloads and extracts the others,
//!    [`LAYERS_MAX`] at a time. Pulls from one registry that need the same layer download it once.
//! 3. The root file system is built from the layers with hard links.

use crate::images::{
    layer::extract_layer,
    manifest::{Descriptor, ImageConfig, Manifest},
    platform::Platform,
    process::ProcessConfig,
    reference::is_digest,
    registry::Repository,
    session::FetchError,
    store::{ImageSize, ImageStore, Layer, Staging},
    unpack::{UnpackError, apply_layer},
};
use action::{ExecError, container_images::LocalImage};
use base::text::printable;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    io,
    rc::Rc,
    sync::{Arc, Weak},
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, Semaphore},
    task,
};

/// Images that are downloaded from one registry concurrently. Each registry has its own limit, so
/// that a slow one delays no other.
const DOWNLOADS_MAX: usize = 3;
/// Layers of one image that are downloaded or extracted concurrently.
const LAYERS_MAX: usize = 2;
/// Manifests that are read in search of the one for this machine.
const MANIFESTS_MAX: usize = 32;
/// Platforms that an error message names.
const LISTED_PLATFORMS_MAX: usize = 12;

/// Why an image can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error("disk: {0}")]
    Disk(#[from] io::Error),
}

impl ImageError {
    /// The error for the client of an action. It may quote a registry or an archive.
    pub(crate) fn for_action(self, name: &str) -> ExecError {
        let cause = printable(&format!("{:.1000}", self.to_string()));
        let message = format!("the image {name:?} can't be used: {cause}");
        match self {
            Self::Fetch(FetchError::Refused(_))
            | Self::Unpack(UnpackError::Archive(_) | UnpackError::NoRoom(_)) => {
                ExecError::NoWorker(message)
            }
            Self::Fetch(_) | Self::Unpack(_) | Self::Disk(_) => {
                ExecError::ImageUnavailable(message)
            }
        }
    }
}

/// An image in a registry, for this machine's platform.
pub(crate) struct RemoteImage {
    /// Of the manifest or index that the image's name resolves to.
    pub digest: String,
    pub config: ProcessConfig,
    layers: Vec<Descriptor>,
}

/// Finds the image for this machine. `manifest` is the content of `digest`, if the caller has it.
/// Index entries with a platform are tried first. The platform of the others is in their
/// configuration, or they are indexes themselves.
///
/// # Errors
/// [`FetchError`]; `Refused` names the platforms of an image that does not run here.
pub(crate) async fn read_image(
    repository: &Repository<'_>,
    digest: String,
    mut manifest: Option<Vec<u8>>,
) -> Result<RemoteImage, FetchError> {
    let (own, mut offered) = (Platform::own(), BTreeSet::new());
    // A stack of digests, each with whether an index declared it to be for this machine.
    let mut candidates = vec![(digest.clone(), false)];
    for _ in 0..MANIFESTS_MAX {
        let Some((candidate, is_declared)) = candidates.pop() else { break };
        let text = match manifest.take() {
            Some(text) => text,
            None => repository.read_manifest(&candidate).await?,
        };
        match Manifest::parse(&text).map_err(FetchError::Refused)? {
            Manifest::Index(entries) => {
                let (usable, others) = order_entries(&entries, &own);
                candidates.extend(usable.into_iter().take(MANIFESTS_MAX).rev());
                offered.extend(others);
            }
            Manifest::Image { config, layers } => {
                let ImageConfig { platform, config } = match config {
                    Some(config) => repository.read_config(&config).await?,
                    None => ImageConfig::default(),
                };
                if is_declared || platform.rank(&own).is_some() {
                    return Ok(RemoteImage { digest, config: config.unwrap_or_default(), layers });
                }
                offered.insert(platform.to_string());
            }
            Manifest::Artifact(kind) if candidate == digest => {
                return Err(FetchError::Refused(format!(
                    "it is an artifact of type {kind}, not a container image"
                )));
            }
            Manifest::Artifact(_) => {}
        }
    }
    let offered: Vec<_> = offered.into_iter().take(LISTED_PLATFORMS_MAX).collect();
    Err(FetchError::Refused(match offered.join(", ") {
        none if none.is_empty() => format!("its index has no image for {own}"),
        offered => format!("it is built for {offered}, and this node runs {own}"),
    }))
}

/// Splits an index into the candidates for `own`, best first, and the names of other platforms.
fn order_entries(entries: &[Descriptor], own: &Platform) -> (Vec<(String, bool)>, Vec<String>) {
    let (mut usable, mut others) = (Vec::new(), Vec::new());
    for entry in entries.iter().filter(|entry| is_digest(&entry.digest)) {
        match entry.platform().map(|platform| platform.rank(own).ok_or(platform)).transpose() {
            Ok(rank) => usable.push((rank, entry)),
            Err(platform) => others.push(platform.to_string()),
        }
    }
    usable.sort_by_key(|(rank, _)| (rank.is_none(), rank.clone()));
    let usable = usable.into_iter().map(|(rank, entry)| (entry.digest.clone(), rank.is_some()));
    (usable.collect(), others)
}

/// Downloads images into the store.
pub(crate) struct Puller {
    store: Arc<ImageStore>,
    /// Held while an image or a layer is downloaded, by host and digest. Registries do not share
    /// locks, so that a stalled one delays no other.
    locks: RefCell<HashMap<String, Weak<Mutex<()>>>>,
    /// By host. The settings name all of them.
    permits: RefCell<HashMap<String, Rc<Semaphore>>>,
}

impl Puller {
    pub(crate) fn new(store: Arc<ImageStore>) -> Self {
        Self { store, locks: RefCell::default(), permits: RefCell::default() }
    }

    /// # Errors
    /// [`ImageError`]. Layers that are complete stay in the store for the next attempt.
    pub(crate) async fn pull(
        &self,
        repository: &Repository<'_>,
        RemoteImage { digest, config, layers }: RemoteImage,
    ) -> Result<Arc<LocalImage>, ImageError> {
        let _lock = self.lock(repository, &format!("image {digest}")).await;
        if let Some(found) = self.store.find(&digest) {
            return Ok(found.image);
        }
        // Otherwise the first downloads could evict the layers that are needed later.
        let pinned: Vec<_> = layers.iter().map(|one| self.store.find_layer(&one.digest)).collect();
        let permits = self.permits(repository.host());
        let _permit = match pinned.iter().all(Option::is_some) {
            true => None,
            // It fails only for a closed semaphore, which this one never is.
            false => Some(permits.acquire().await.map_err(io::Error::other)?),
        };
        let size = ImageSize::default();
        let mut seen = BTreeSet::new();
        let distinct = layers.iter().filter(|layer| seen.insert(&layer.digest));
        let fetches =
            stream::iter(distinct).map(|layer| self.fetch_layer(repository, layer, &size));
        let fetched: Vec<_> = fetches.buffer_unordered(LAYERS_MAX).try_collect().await?;
        let stored = |layer: &Descriptor| fetched.iter().find(|one| one.digest == layer.digest);
        let layers: Vec<_> = layers.iter().filter_map(stored).cloned().collect();
        let store = self.store.clone();
        run_blocking(move || {
            let mut image = Staging::create(&store, size)?;
            let root = image.create_root()?;
            for layer in &layers {
                apply_layer(&layer.directory, &root, &mut |bytes| image.reserve(bytes))?;
            }
            Ok(image.complete_image(&digest, fetched, config)?)
        })
        .await
    }

    /// Returns the stored layer, and downloads it first if necessary.
    async fn fetch_layer(
        &self,
        repository: &Repository<'_>,
        layer: &Descriptor,
        size: &ImageSize,
    ) -> Result<Arc<Layer>, ImageError> {
        let lock = self.lock(repository, &layer.digest).await;
        if let Some(stored) = self.store.find_layer(&layer.digest) {
            size.add(stored.bytes, &self.store)?;
            return Ok(stored);
        }
        if !self.store.can_hold(layer.size) {
            let message = "it has a layer that is larger than sandbox.image_bytes_max".to_owned();
            return Err(UnpackError::NoRoom(message).into());
        }
        let archive = repository.download(layer, self.store.temporary_file()?).await?;
        let (store, size, digest) = (self.store.clone(), size.clone(), layer.digest.clone());
        run_blocking(move || {
            // The extraction goes on if the pull fails meanwhile.
            let _lock = lock;
            let mut layer = Staging::create(&store, size)?;
            extract_layer(archive, &layer.directory(), &mut |bytes| layer.reserve(bytes))?;
            Ok(layer.complete_layer(&digest)?)
        })
        .await
    }

    async fn lock(&self, repository: &Repository<'_>, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.borrow_mut();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let entry = locks.entry(format!("{} {name}", repository.host())).or_default();
            let lock = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }

    fn permits(&self, host: &str) -> Rc<Semaphore> {
        let mut permits = self.permits.borrow_mut();
        let permits = permits.entry(host.to_owned());
        permits.or_insert_with(|| Rc::new(Semaphore::new(DOWNLOADS_MAX))).clone()
    }
}

/// Runs disk work outside the thread that serves requests.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    task::spawn_blocking(work).await.map_err(io::Error::other)?
}
