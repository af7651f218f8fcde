//! Fetches container images from registries, on a thread of its own.
//!
//! 1. An action names an image that the settings allow. If its digest is stored, or its tag was
//!    resolved within [`TAG_KEPT`], the action gets the image without a request.
//! 2. Otherwise the first action starts a fetch, and all others that need the image wait for it.
//! 3. `registry` resolves the tag to a digest. If that image is not stored, `pull` downloads it.
//! 4. If the registry is unavailable, or does not respond within [`RESOLVE_WAIT`], the actions get
//!    the image that the tag named last.
//! 5. `store` keeps images and layers until others need the space.
//! 6. When the state disk changes, images are fetched to the new one as actions need them.

pub(crate) mod archive;
pub(crate) mod challenge;
mod credential_helper;
pub mod credentials;
pub(crate) mod layer;
pub(crate) mod manifest;
pub(crate) mod platform;
pub mod process;
pub(crate) mod pull;
pub(crate) mod reference;
pub(crate) mod registry;
pub(crate) mod session;
pub(crate) mod store;
pub(crate) mod unpack;

use crate::{
    assets::http_client::HttpClient,
    images::{
        pull::{ImageError, Puller, RemoteImage, read_image, run_blocking},
        reference::{ImageReference, RepositoryAddress, find_repository},
        registry::{ATTEMPTS_MAX, Repository, allowed_hosts},
        session::{FetchError, Session},
        store::{FoundImage, ImageStore},
    },
};
use action::{
    ExecError,
    container_images::{ImageRequest, ImageSource, LocalImage},
};
use anyhow::Context;
use base::{
    single_flight::{Joined, SingleFlight},
    text::format_duration,
};
use cache::StateDisk;
use config::{ImageRegistry, SandboxSettings};
use runtime::cpu_placement;
use std::{
    cell::{RefCell, RefMut},
    collections::HashMap,
    io,
    path::PathBuf,
    pin::pin,
    rc::Rc,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};
use tokio::{
    runtime::Builder,
    task::{self, LocalSet},
    time::timeout,
};

/// Where images are on a disk.
pub const DIRECTORY: &str = "images";
/// Requests that the thread has not seen yet.
const REQUESTS_MAX: usize = 1024;
/// Images of one registry that are fetched or wait for that, and actions that wait for one of them.
const FETCHES_MAX: usize = 100;
const WAITING_MAX: usize = 10_000;
/// How long actions wait for a registry's metadata if the node has an earlier image of that name.
const RESOLVE_WAIT: Duration = Duration::from_secs(5);
/// How long a tag stands for the same digest.
const TAG_KEPT: Duration = Duration::from_secs(60);
/// How long an image that could not be fetched is not asked for again.
const FAILURE_KEPT: Duration = Duration::from_secs(1);
/// Names of which this is known.
const ANSWERS_MAX: usize = 1000;

/// The fetches from one registry, by the canonical name of the image.
type RegistryFetches = SingleFlight<String, Result<Option<Arc<LocalImage>>, ExecError>>;

/// Starts the thread; `None` if the settings allow no registries.
///
/// # Errors
/// The client or the thread can't be made.
pub fn start_fetcher(
    settings: &SandboxSettings,
    disk: StateDisk,
    cpus: &[usize],
) -> anyhow::Result<Option<ImageSource>> {
    if settings.image_registries.is_empty() {
        return Ok(None);
    }
    let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
    let names = settings.image_registries.iter().map(|registry| registry.name.clone());
    let source = ImageSource { registries: names.collect(), requests };
    let client = HttpClient::new(allowed_hosts(&settings.image_registries));
    let client = client.context("creating the registry client")?;
    let (registries, credentials) =
        (settings.image_registries.clone(), settings.image_credentials.clone());
    let (bytes_max, cpus) = (settings.image_bytes_max, cpus.to_vec());
    let runtime = Builder::new_current_thread().enable_all().build()?;
    thread::Builder::new().name("images".to_owned()).spawn(move || {
        if let Err(error) = cpu_placement::bind_thread(&cpus) {
            tracing::warn!(%error, "can't pin the image thread to its CPUs");
        }
        // It may have much to remove, for which the node does not wait.
        let open = || {
            let root = disk.current();
            let directory = root.create_directory(DIRECTORY)?;
            let store = Arc::new(ImageStore::open(root, directory, bytes_max)?);
            Ok(Fetcher {
                client: client.clone(),
                registries: registries.clone(),
                credentials: credentials.clone(),
                disk: disk.clone(),
                puller: Puller::new(store.clone()),
                store,
                answers: RefCell::default(),
                fetches: RefCell::default(),
            })
        };
        LocalSet::new().block_on(&runtime, serve_requests(inbox, &disk, open));
    })?;
    Ok(Some(source))
}

/// Serves requests until the node drains. Then the thread ends, and with it all fetches.
async fn serve_requests(
    inbox: async_channel::Receiver<ImageRequest>,
    disk: &StateDisk,
    open: impl Fn() -> io::Result<Fetcher>,
) {
    // A disk may get the role back while actions hold its images, so its fetcher stays.
    let mut fetchers: Vec<Rc<Fetcher>> = open().map(Rc::new).into_iter().collect();
    while let Ok(ImageRequest { name, reply }) = inbox.recv().await {
        let root = disk.current();
        if root.is_retired() {
            disk.wait_for_successor(&root).await;
        }
        fetchers.retain(|fetcher| !fetcher.store.disk.is_retired());
        let known = fetchers.iter().find(|fetcher| fetcher.store.disk == disk.current()).cloned();
        let add = || open().map(Rc::new).inspect(|fetcher| fetchers.push(fetcher.clone()));
        match known.map_or_else(add, Ok) {
            Ok(fetcher) => fetcher.serve(ImageRequest { name, reply }),
            Err(error) => {
                tracing::error!(%error, "can't open the image directory");
                let cause = format!("can't open the image directory: {error}");
                let message = format!("the image {name:?} can't be fetched: {cause}");
                drop(reply.send(Err(ExecError::ImageUnavailable(message))));
            }
        }
    }
}

/// What is known of a name for some time.
struct KnownAnswer {
    until: Instant,
    /// The digest, or why the image could not be fetched.
    digest: Result<String, ExecError>,
}

struct Fetcher {
    client: HttpClient,
    registries: Vec<ImageRegistry>,
    credentials: Option<PathBuf>,
    disk: StateDisk,
    store: Arc<ImageStore>,
    puller: Puller,
    /// Recent outcomes, by canonical name.
    answers: RefCell<HashMap<String, KnownAnswer>>,
    /// By the host of the registry, so that a slow registry does not block the others.
    fetches: RefCell<HashMap<String, RegistryFetches>>,
}

/// What a name stands for.
enum Resolved {
    Stored(Arc<LocalImage>),
    Remote(RemoteImage),
}

impl Fetcher {
    fn serve(self: Rc<Self>, ImageRequest { name, reply }: ImageRequest) {
        let reference = ImageReference::parse(&name);
        let address = reference.as_ref().and_then(|one| find_repository(one, &self.registries));
        let (Some(reference), Some(address)) = (reference, address) else {
            // The caller may have gone.
            drop(reply.send(Ok(None)));
            return;
        };
        let name = reference.to_string();
        if let Some(answer) = self.known_answer(&name, &reference) {
            drop(reply.send(answer.map(Some)));
            return;
        }
        let joined = self.fetches_from(&address.host).join(name, reply);
        match joined {
            Joined::First => {
                drop(task::spawn_local(self.clone().fetch_for_all(reference, address)))
            }
            Joined::Shared => {}
            Joined::Refused(reply) => drop(reply.send(Err(ExecError::Overloaded))),
        }
    }

    fn fetches_from(&self, host: &str) -> RefMut<'_, RegistryFetches> {
        RefMut::map(self.fetches.borrow_mut(), |fetches| {
            let new = || SingleFlight::new(FETCHES_MAX, WAITING_MAX);
            fetches.entry(host.to_owned()).or_insert_with(new)
        })
    }

    /// An image that is here, or why it could not be fetched a moment ago.
    fn known_answer(
        &self,
        name: &str,
        reference: &ImageReference,
    ) -> Option<Result<Arc<LocalImage>, ExecError>> {
        let answers = self.answers.borrow();
        let known = answers.get(name).filter(|known| Instant::now() < known.until);
        match known.map(|known| &known.digest) {
            Some(Err(error)) => Some(Err(error.clone())),
            Some(Ok(digest)) => self.store.find(digest).map(|found| Ok(found.image)),
            None if reference.has_digest() => {
                let found = self.store.find(&reference.version);
                found.filter(|found| found.has_config).map(|found| Ok(found.image))
            }
            None => None,
        }
    }

    fn remember(&self, name: &str, outcome: &Result<Arc<LocalImage>, ExecError>) {
        let (kept, digest) = match outcome {
            Ok(image) => (TAG_KEPT, Ok(image.digest.clone())),
            Err(error) => (FAILURE_KEPT, Err(error.clone())),
        };
        let (mut answers, now) = (self.answers.borrow_mut(), Instant::now());
        if answers.len() >= ANSWERS_MAX {
            answers.retain(|_, known| now < known.until);
        }
        if answers.len() < ANSWERS_MAX {
            answers.insert(name.to_owned(), KnownAnswer { until: now + kept, digest });
        }
    }

    async fn fetch_for_all(self: Rc<Self>, reference: ImageReference, address: RepositoryAddress) {
        let (name, host, started) = (reference.to_string(), address.host.clone(), Instant::now());
        let session = Session::new(&self.client, self.credentials.as_deref());
        let repository = Repository::new(session, address);
        let fetch = Box::pin(self.fetch(&reference, &host, &repository));
        let fetched = self.disk.unless_retired(&self.store.disk, fetch).await;
        let fetched = match fetched.unwrap_or_else(|error| Err(error.into())) {
            Ok(image) => {
                let (digest, took) = (&image.digest, format_duration(started.elapsed()));
                tracing::info!(image = name, digest, took, "fetched an image");
                Ok(image)
            }
            Err(error) => {
                let is_outage = matches!(error, ImageError::Fetch(FetchError::Unavailable(_)));
                let error = error.for_action(&name);
                tracing::warn!(%error, "an image can't be fetched");
                is_outage.then(|| self.fall_back(&reference)).flatten().ok_or(error)
            }
        };
        self.remember(&name, &fetched);
        self.fetches_from(&host).finish(&name, &fetched.map(Some));
    }

    /// The stored image that a name stood for last. A fetch must not hold it while it pulls the
    /// successor, which may need its space.
    fn last_known(&self, reference: &ImageReference) -> Option<FoundImage> {
        match reference.has_digest() {
            true => self.store.find(&reference.version),
            false => self.store.find_by_tag(&reference.to_string()),
        }
    }

    fn fall_back(&self, reference: &ImageReference) -> Option<Arc<LocalImage>> {
        let FoundImage { image, .. } = self.last_known(reference)?;
        let (name, digest) = (reference.to_string(), &image.digest);
        tracing::warn!(image = name, digest, "the registry is unavailable; using the cached image");
        Some(image)
    }

    async fn fetch(
        &self,
        reference: &ImageReference,
        host: &str,
        repository: &Repository<'_>,
    ) -> Result<Arc<LocalImage>, ImageError> {
        let mut resolving = pin!(self.resolve(reference, repository));
        let resolved = match timeout(RESOLVE_WAIT, &mut resolving).await {
            Ok(resolved) => resolved,
            Err(_) => {
                // The request goes on, so that a slow registry can still move the tag.
                if let Some(image) = self.fall_back(reference) {
                    let (name, outcome) = (reference.to_string(), Ok(image));
                    self.remember(&name, &outcome);
                    self.fetches_from(host).reply(&name, &outcome.map(Some));
                }
                resolving.await
            }
        };
        let image = match resolved? {
            Resolved::Stored(image) => image,
            Resolved::Remote(image) => self.puller.pull(repository, image).await?,
        };
        self.save_tag(reference, &image).await?;
        Ok(image)
    }

    /// Does everything but download layers.
    async fn resolve(
        &self,
        reference: &ImageReference,
        repository: &Repository<'_>,
    ) -> Result<Resolved, ImageError> {
        let attempts = if self.last_known(reference).is_some() { 1 } else { ATTEMPTS_MAX };
        let (digest, manifest) = match reference.has_digest() {
            true => (reference.version.clone(), None),
            false => repository.resolve_tag(&reference.version, attempts).await?,
        };
        let image = match self.store.find(&digest) {
            None => return Ok(Resolved::Remote(read_image(repository, digest, manifest).await?)),
            Some(FoundImage { image, has_config: true }) => return Ok(Resolved::Stored(image)),
            Some(FoundImage { image, has_config: false }) => image,
        };
        // An earlier version fetched the files. They work as before until the registry delivers the
        // configuration.
        self.save_tag(reference, &image).await?;
        let configured = async {
            let config = read_image(repository, digest, manifest).await?.config;
            let (store, image) = (self.store.clone(), image.clone());
            run_blocking(move || Ok(store.add_config(&image, config)?)).await
        };
        let configured = configured.await.unwrap_or_else(|error| {
            let error = error.for_action(&reference.to_string());
            tracing::warn!(%error, "using an image without its configured environment and user");
            image
        });
        Ok(Resolved::Stored(configured))
    }

    async fn save_tag(
        &self,
        reference: &ImageReference,
        image: &LocalImage,
    ) -> Result<(), ImageError> {
        if reference.has_digest() {
            return Ok(());
        }
        let (store, name, digest) =
            (self.store.clone(), reference.to_string(), image.digest.clone());
        run_blocking(move || {
            store.set_tag(&name, &digest);
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use tokio::sync::oneshot;

    #[test]
    fn without_a_directory_actions_are_told_why_they_get_no_image() {
        let (requests, inbox) = async_channel::bounded(1);
        let (reply, answer) = oneshot::channel();
        requests.try_send(ImageRequest { name: "a".to_owned(), reply }).unwrap();
        requests.close();
        let disk = StateDisk::new("".as_ref());
        block_on(serve_requests(inbox, &disk, || Err(io::Error::other("no directory"))));
        let refused = block_on(answer).unwrap().unwrap_err();
        assert!(matches!(refused, ExecError::ImageUnavailable(_)), "{refused:?}");
        assert!(refused.to_string().ends_with("no directory"), "{refused}");
    }
}
