//! Names of images in registries, such as `registry.example/team/tools:1@sha256:…`.

/// The registry of names that have none.
pub const DEFAULT_REGISTRY: &str = "docker.io";
/// Other names of Docker Hub. Only the first one serves the registry API for certain.
pub const DOCKER_HUB_HOSTS: [&str; 3] =
    ["registry-1.docker.io", "index.docker.io", "registry.hub.docker.com"];
/// The namespace of Docker Hub's repositories without a slash.
const DEFAULT_NAMESPACE: &str = "library/";
const DEFAULT_TAG: &str = "latest";
const NAME_BYTES_MAX: usize = 500;
/// Before the hash in a digest.
pub const DIGEST_ALGORITHM: &str = "sha256:";

/// An image in a registry.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
// The canonical name, which is the same for all spellings.
#[display("{registry}/{repository}{}{version}", if self.has_digest() { '@' } else { ':' })]
pub struct ImageReference {
    /// The canonical name of its registry.
    pub registry: String,
    /// The path of the image there.
    pub repository: String,
    /// A tag, or `sha256:` and a hash.
    pub version: String,
}

impl ImageReference {
    /// `None` for what is no such name.
    pub fn parse(name: &str) -> Option<Self> {
        let (path, digest) = match name.split_once('@') {
            Some((path, digest)) => (path, Some(digest)),
            None => (name, None),
        };
        let (path, tag) = match path.rsplit_once(':') {
            Some((path, tag)) if !tag.contains('/') => (path, tag),
            _ => (path, DEFAULT_TAG),
        };
        let host = path.split_once('/').filter(|(host, _)| is_host(host));
        let (registry, repository) = host.unwrap_or((DEFAULT_REGISTRY, path));
        let registry = canonical_registry(registry);
        let repository = match registry == DEFAULT_REGISTRY && !repository.contains('/') {
            true => format!("{DEFAULT_NAMESPACE}{repository}"),
            false => repository.to_owned(),
        };
        let is_known =
            name.len() <= NAME_BYTES_MAX && is_repository(&repository) && is_path_segment(tag);
        (is_known && digest.is_none_or(is_digest)).then(|| Self {
            registry,
            repository,
            version: digest.unwrap_or(tag).to_owned(),
        })
    }

    /// Whether the name has a digest.
    pub fn has_digest(&self) -> bool {
        self.version.starts_with(DIGEST_ALGORITHM)
    }

    /// The length of the path in `HOST[/PATH]`, if the image lies within it.
    #[must_use]
    pub fn match_length(&self, allowed: &str) -> Option<usize> {
        let (host, path) = allowed.split_once('/').unwrap_or((allowed, ""));
        if canonical_registry(host) != self.registry {
            return None;
        }
        let official = self.repository.strip_prefix(DEFAULT_NAMESPACE);
        if self.registry == DEFAULT_REGISTRY && official == Some(path) {
            return Some(self.repository.len());
        }
        let rest = self.repository.strip_prefix(path)?;
        (path.is_empty() || rest.is_empty() || rest.starts_with('/')).then_some(path.len())
    }
}

/// A registry's host in lower case, and `docker.io` for all names of Docker Hub.
pub fn canonical_registry(host: &str) -> String {
    let host = host.to_ascii_lowercase();
    if DOCKER_HUB_HOSTS.contains(&&*host) { DEFAULT_REGISTRY.to_owned() } else { host }
}

/// `sha256:` and 64 digits of lowercase hex.
pub fn is_digest(text: &str) -> bool {
    let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.strip_prefix(DIGEST_ALGORITHM)
        .is_some_and(|hash| hash.len() == 64 && hash.bytes().all(is_hex))
}

/// Docker's rule for what is a registry and what the first part of a path.
fn is_host(part: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-:".contains(&byte);
    (part.contains(['.', ':']) || part == "localhost") && part.bytes().all(is_allowed)
}

fn is_repository(path: &str) -> bool {
    path.split('/').all(is_path_segment)
}

/// Whether a text is neither empty nor anything but a plain part of an address.
fn is_path_segment(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    #[test]
    fn names_are_read_as_docker_reads_them() {
        let with_digest = |name: &str| format!("{name}@{HASH}");
        for (name, expected) in [
            ("debian", Some(("docker.io", "library/debian", "latest"))),
            ("debian:12", Some(("docker.io", "library/debian", "12"))),
            ("team/tools:1", Some(("docker.io", "team/tools", "1"))),
            ("r.example/tools", Some(("r.example", "tools", "latest"))),
            ("r.example:5000/a/b:1.2_x", Some(("r.example:5000", "a/b", "1.2_x"))),
            ("localhost/a", Some(("localhost", "a", "latest"))),
            (&with_digest("r.example/a:1"), Some(("r.example", "a", HASH))),
            (&with_digest("a"), Some(("docker.io", "library/a", HASH))),
            ("", None),
            ("a b", None),
            ("r.example/", None),
            ("r.example/../a", None),
            ("r.example//a", None),
            ("r.example/a?b=c", None),
            ("r.example/a:..", None),
            ("r.example/a@sha256:12", None),
            ("r.example/a@md5:12", None),
            ("user@r.example/a", None),
        ] {
            let found = ImageReference::parse(name);
            let found = found.as_ref().map(|r| (&*r.registry, &*r.repository, &*r.version));
            assert_eq!(found, expected, "{name}");
        }
        assert_eq!(ImageReference::parse(&"a".repeat(501)), None);
    }
}
