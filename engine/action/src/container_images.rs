//! Container images: root file systems that an action may request by name. Some are configured
//! directories; others are fetched from registries before their first action is queued.

use crate::{
    ExecError,
    foreign_properties::native_spelling,
    image_reference::ImageReference,
    platform_properties::{fingerprint_names, property_value},
};
use base::settings::platform_names::IMAGE_PROPERTY;
use cache::DiskRoot;
use proto::reapi::Platform;
use sandbox::InsideUser;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, OnceLock},
};
use tokio::sync::oneshot;

/// Clients put this before a name from a registry.
const IMAGE_SCHEME: &str = "docker://";
/// Images that an error message names.
const LISTED_IMAGES_MAX: usize = 10;
/// Characters of a requested name that an error message repeats.
const SHOWN_CHARS_MAX: usize = 200;

/// An image whose files are on this node. A fetched one stays there as long as anybody holds this.
#[derive(Debug, Default, PartialEq)]
pub struct LocalImage {
    /// The directory that becomes the root of an action.
    pub root: PathBuf,
    /// `sha256:…` of a fetched image; empty for a directory of the settings.
    pub digest: String,
    /// What its configuration says about the processes that run in it.
    pub process: ImageProcess,
    /// The disk of a fetched image.
    pub disk: Option<DiskRoot>,
    /// The same image, fetched again after that disk has left service.
    pub successor: OnceLock<Arc<Self>>,
}

impl LocalImage {
    pub(crate) fn copies(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |image| image.successor.get().map(Arc::as_ref))
    }

    pub fn current(&self) -> &Self {
        self.copies().last().unwrap_or(self)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.disk.as_ref().is_some_and(DiskRoot::is_retired)
    }
}

/// The environment and the user that an image gives its actions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageProcess {
    /// Variables with distinct names. Those of a command take precedence.
    pub environment: Vec<(String, String)>,
    /// The user as the action sees it.
    pub user: InsideUser,
}

impl ImageProcess {
    /// Adds the variables that the command does not set.
    pub(crate) fn add_variables(&self, command: &mut Vec<(String, String)>) {
        let declared: BTreeSet<_> = command.iter().map(|(name, _)| name).collect();
        let missing = self.environment.iter().filter(|(name, _)| !declared.contains(name));
        let missing: Vec<_> = missing.cloned().collect();
        command.extend(missing);
    }
}

/// Asks for an image of a registry.
#[derive(Debug)]
pub struct ImageRequest {
    /// The name, without `docker://`.
    pub name: String,
    /// Gets the image; `None` if the settings allow no such name.
    pub reply: oneshot::Sender<Result<Option<Arc<LocalImage>>, ExecError>>,
}

/// Where images come from that are no directories of the settings.
#[derive(Clone, Debug)]
pub struct ImageSource {
    /// Registries, and parts of registries, whose images are fetched.
    pub registries: Arc<[String]>,
    /// Takes the requests. When this is closed, no action gets an image any more, whoever waits for
    /// one included.
    pub requests: async_channel::Sender<ImageRequest>,
}

/// The images that actions may ask for.
#[derive(Clone, Debug, Default)]
pub struct ContainerImages {
    /// The images of the settings by name; `None` stands for the node's toolchain.
    named: Arc<BTreeMap<String, Option<Arc<LocalImage>>>>,
    source: Option<ImageSource>,
}

impl ContainerImages {
    /// Takes the images of the settings by name, and where other images are fetched.
    #[must_use]
    pub fn new(
        images: impl IntoIterator<Item = (String, Option<LocalImage>)>,
        source: Option<ImageSource>,
    ) -> Self {
        let named = images.into_iter();
        let named =
            named.map(|(name, image)| (strip_scheme(&name).to_owned(), image.map(Arc::new)));
        Self { named: Arc::new(named.collect()), source }
    }

    /// The directories of the images in the settings.
    pub fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        self.named.values().flatten().map(|image| &image.root)
    }

    /// The ports of the registries on this machine's loopback.
    pub fn loopback_ports(&self) -> Vec<u16> {
        let port = |registry: &String| {
            let (host, port) = registry.split('/').next()?.rsplit_once(':')?;
            port.parse().ok().filter(|_| matches!(host, "localhost" | "127.0.0.1" | "[::1]"))
        };
        let mut ports: Vec<u16> = self.names().registries.iter().filter_map(port).collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// The names that this node accepts.
    pub(crate) fn names(&self) -> ImageNames {
        let registries = self.source.iter().flat_map(|source| source.registries.iter().cloned());
        ImageNames { named: self.named.keys().cloned().collect(), registries: registries.collect() }
    }

    /// A hash of all names and registries; 0 for none. Nodes with the same one accept the same
    /// actions.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let ImageNames { named, registries } = self.names();
        let registries = registries.iter().map(|registry| format!("{registry}/*"));
        fingerprint_names(&named.into_iter().chain(registries).collect::<Vec<_>>())
    }

    /// The image for an action of this platform; `None` for the node's toolchain. Waits until an
    /// image of a registry is here.
    ///
    /// # Errors
    /// `NoWorker` for an unknown image, and for one that the registry does not give;
    /// `ImageUnavailable` if it may do so later; `Overloaded`, `Draining`.
    pub(crate) async fn find(
        &self,
        platform: Option<&Platform>,
    ) -> Result<Option<Arc<LocalImage>>, ExecError> {
        let mut properties = platform.into_iter().flat_map(|platform| &platform.properties);
        let Some(property) = properties.find(|property| property.name == IMAGE_PROPERTY) else {
            return Ok(None);
        };
        let name = strip_scheme(&property.value);
        if let Some(image) = self.named.get(name) {
            return Ok(image.clone());
        }
        let fetched = match &self.source {
            Some(source) => source.fetch(name).await?,
            None => None,
        };
        let unknown = || self.names().unknown_image(&property.value);
        fetched.map(Some).ok_or_else(unknown)
    }

    /// Fetches the image of a queued action again, if its disk has left service.
    pub async fn restore(&self, image: &LocalImage, platform: &Platform) -> Result<(), ExecError> {
        let lost = image.current();
        let Some(source) = self.source.as_ref().filter(|_| lost.is_lost()) else { return Ok(()) };
        let name = requested_image(platform).unwrap_or_default();
        // Its tag may have moved.
        let name = format!("{}@{}", name.split('@').next().unwrap_or(name), lost.digest);
        let fetched = source.fetch(&name).await?.filter(|fetched| !fetched.is_lost());
        let no_disk = || ExecError::WorkerFailed("the disk of the image has failed".to_owned());
        // Another worker may have been first.
        drop(lost.successor.set(fetched.ok_or_else(no_disk)?));
        Ok(())
    }

    /// Starts to fetch an image for which no action waits yet. The fetch logs its outcome.
    pub fn prefetch(&self, name: &str) {
        if let Some(source) = &self.source {
            let request = ImageRequest { name: name.to_owned(), reply: oneshot::channel().0 };
            drop(source.requests.try_send(request));
        }
    }

    /// Ends the wait of all actions for images of registries, with `Draining`.
    pub fn stop_fetching(&self) {
        if let Some(source) = &self.source {
            source.requests.close();
        }
    }
}

/// The images of a node's settings, and the registries from which it fetches others.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageNames {
    pub(crate) named: Vec<String>,
    pub(crate) registries: Vec<String>,
}

impl ImageNames {
    /// # Errors
    /// `NoWorker` if the platform names an image that the settings do not allow.
    pub(crate) fn check(&self, platform: &Platform) -> Result<(), ExecError> {
        let Some(value) = property_value(Some(platform), IMAGE_PROPERTY) else { return Ok(()) };
        let name = strip_scheme(value);
        let is_allowed = self.is_named(name) || self.is_fetched(name);
        if is_allowed { Ok(()) } else { Err(self.unknown_image(value)) }
    }

    fn is_named(&self, name: &str) -> bool {
        self.named.iter().any(|known| known == name)
    }

    /// Whether an image comes from a registry.
    pub(crate) fn is_fetched(&self, name: &str) -> bool {
        let is_listed = |image: ImageReference| {
            self.registries.iter().any(|registry| image.match_length(registry).is_some())
        };
        !self.is_named(name) && ImageReference::parse(name).is_some_and(is_listed)
    }

    fn unknown_image(&self, name: &str) -> ExecError {
        let shown: String = name.chars().take(SHOWN_CHARS_MAX).collect();
        let known = self.named.iter().take(LISTED_IMAGES_MAX).cloned();
        let registries = self.registries.iter().map(|registry| format!("{registry}/…"));
        let listed = known.chain(registries).collect::<Vec<_>>().join(", ");
        let offered = match self.named.len() {
            _ if listed.is_empty() => {
                "no images are configured (sandbox.images, sandbox.image_registries)".to_owned()
            }
            all if all > LISTED_IMAGES_MAX => format!("{all} are offered, including {listed}"),
            _ => format!("offered: {listed}"),
        };
        ExecError::NoWorker(format!(
            "no worker has the image {shown:?} (platform property {IMAGE_PROPERTY:?}); {offered}"
        ))
    }
}

impl ImageSource {
    /// Waits for an image; `None` if the settings allow no such name.
    async fn fetch(&self, name: &str) -> Result<Option<Arc<LocalImage>>, ExecError> {
        let (reply, image) = oneshot::channel();
        let request = ImageRequest { name: name.to_owned(), reply };
        self.requests.try_send(request).map_err(|error| match error {
            async_channel::TrySendError::Full(_) => ExecError::Overloaded,
            async_channel::TrySendError::Closed(_) => ExecError::Draining,
        })?;
        image.await.map_err(|_| ExecError::Draining)?
    }
}

/// The name of a platform's image, without `docker://`.
pub(crate) fn requested_image(platform: &Platform) -> Option<&str> {
    let mut properties = platform.properties.iter();
    let property = properties.find(|one| native_spelling(&one.name) == IMAGE_PROPERTY)?;
    Some(strip_scheme(&property.value))
}

fn strip_scheme(name: &str) -> &str {
    name.strip_prefix(IMAGE_SCHEME).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use proto::reapi::platform::Property;
    use std::path::Path;

    fn images(names: &[&str]) -> ContainerImages {
        images_and(names, None)
    }

    fn local(root: PathBuf) -> LocalImage {
        LocalImage { root, ..LocalImage::default() }
    }

    fn images_and(names: &[&str], source: Option<ImageSource>) -> ContainerImages {
        let root = |name: &&str| (name.to_string(), Some(local(Path::new("/images").join(name))));
        ContainerImages::new(names.iter().map(root), source)
    }

    fn platform_with(value: &str) -> Platform {
        let property = Property { name: IMAGE_PROPERTY.to_owned(), value: value.to_owned() };
        Platform { properties: vec![property] }
    }

    fn find(images: &ContainerImages, value: &str) -> Result<Option<Arc<LocalImage>>, ExecError> {
        block_on(images.find(Some(&platform_with(value))))
    }

    #[test]
    fn an_image_is_found_by_its_whole_name() {
        let images = images(&["debian", "docker://r.example/gcc:13@sha256:ab"]);
        for (value, root) in [
            ("debian", Some("/images/debian")),
            ("docker://debian", Some("/images/debian")),
            ("r.example/gcc:13@sha256:ab", Some("/images/docker://r.example/gcc:13@sha256:ab")),
            ("docker://r.example/gcc:13", None),
            ("docker://docker://debian", None),
            ("", None),
        ] {
            let found = find(&images, value).ok().flatten();
            assert_eq!(found.as_ref().map(|image| &*image.root), root.map(Path::new), "{value:?}");
        }
        assert_eq!(block_on(images.find(None)).unwrap(), None);
        let own = ContainerImages::new([("own".to_owned(), None)], None);
        assert_eq!(find(&own, "docker://own").unwrap(), None);
        assert!(find(&own, "other").is_err(), "there is no other image");
    }

    #[test]
    fn the_error_for_an_unknown_image_names_the_known_ones() {
        let many: Vec<String> = (0..50).map(|n| format!("image-{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for (names, said) in [
            (&[][..], "; no images are configured (sandbox.images, sandbox.image_registries)"),
            (&["a"], "; offered: a"),
            (&["a", "b"], "; offered: a, b"),
            (&many, "; 50 are offered, including image-0, image-1, image-10,"),
        ] {
            let refused = find(&images(names), "docker://x").unwrap_err();
            assert!(matches!(refused, ExecError::NoWorker(_)), "{refused:?}");
            assert!(refused.to_string().contains(said), "{refused}");
        }
    }

    #[test]
    fn images_of_registries_are_asked_for_and_waited_for() {
        let (requests, asked) = async_channel::bounded::<ImageRequest>(1);
        let source = ImageSource { registries: ["r.example".to_owned()].into(), requests };
        let (some, none) =
            (images_and(&["a"], Some(source.clone())), images_and(&[], Some(source)));
        let inbox = &asked;
        let answer = |answer: Result<Option<Arc<LocalImage>>, ExecError>| async move {
            let request = inbox.recv().await.unwrap();
            assert_eq!(request.name, "r.example/x");
            request.reply.send(answer).unwrap();
        };
        let found = |images: &ContainerImages, given| {
            let platform = platform_with("docker://r.example/x");
            let both = futures_util::future::join(images.find(Some(&platform)), answer(given));
            block_on(both).0
        };
        let image = Arc::new(local("/x".into()));
        assert_eq!(found(&some, Ok(Some(image.clone()))).unwrap(), Some(image));
        for (images, said) in
            [(&some, "; offered: a, r.example/…"), (&none, "; offered: r.example/…")]
        {
            let refused = found(images, Ok(None)).unwrap_err();
            assert!(refused.to_string().ends_with(said), "{refused}");
        }
        assert!(matches!(found(&some, Err(ExecError::Overloaded)), Err(ExecError::Overloaded)));
        some.stop_fetching();
        assert!(matches!(find(&some, "x"), Err(ExecError::Draining)));
    }

    #[test]
    fn nodes_with_the_same_names_have_the_same_fingerprint() {
        assert_eq!(images(&[]).fingerprint(), 0);
        assert_eq!(images(&["a", "b"]).fingerprint(), images(&["docker://b", "a"]).fingerprint());
        let (requests, _) = async_channel::bounded(1);
        let source = ImageSource { registries: ["a".to_owned()].into(), requests };
        let mut fingerprints = vec![images_and(&["a"], Some(source)).fingerprint()];
        for names in [&["a"][..], &["b"], &["a", "b"], &["ab"]] {
            fingerprints.push(images(names).fingerprint());
        }
        let distinct: std::collections::BTreeSet<u64> = fingerprints.iter().copied().collect();
        assert_eq!(distinct.len(), 5, "{fingerprints:?}");
    }
}
