//! Finds where the settings allow an image to be fetched.

use action::image_reference::{DEFAULT_REGISTRY, DOCKER_HUB_HOSTS};
pub(crate) use action::image_reference::{
    DIGEST_ALGORITHM, ImageReference, canonical_registry, is_digest,
};
use base::digest::Digest;
use config::ImageRegistry;

/// Where the settings say that the image may be fetched; `None` if they allow it nowhere. The
/// longest name that fits counts.
pub(crate) fn find_repository(
    image: &ImageReference,
    registries: &[ImageRegistry],
) -> Option<RepositoryAddress> {
    let allowed = registries.iter().filter_map(|one| Some((image.match_length(&one.name)?, one)));
    let (_, ImageRegistry { url, .. }) = allowed.max_by_key(|(length, _)| *length)?;
    let (scheme, place) = url.split_once("://")?;
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    let is_hub = canonical_registry(host) == DEFAULT_REGISTRY;
    let host = if is_hub { DOCKER_HUB_HOSTS[0] } else { host };
    let separator = if path.is_empty() { "" } else { "/" };
    let repository = format!("{path}{separator}{}", image.repository);
    Some(RepositoryAddress { scheme: scheme.to_owned(), host: host.to_owned(), repository })
}

/// Where the images of one repository lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RepositoryAddress {
    pub scheme: String,
    /// With the port, if the settings name one.
    pub host: String,
    pub repository: String,
}

/// A digest as registries write it.
pub(crate) fn digest_text(digest: &Digest) -> String {
    format!("{DIGEST_ALGORITHM}{}", digest.hex())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_docker_hub_are_one_registry() {
        let hosts = [
            "docker.io",
            "Docker.IO",
            DOCKER_HUB_HOSTS[0],
            DOCKER_HUB_HOSTS[1],
            DOCKER_HUB_HOSTS[2],
        ];
        let prefixes = hosts.map(|host| format!("{host}/")).into_iter().chain([String::new()]);
        let names =
            prefixes.flat_map(|at| [format!("{at}debian"), format!("{at}library/debian:latest")]);
        for name in names {
            let reference = ImageReference::parse(&name).unwrap();
            assert_eq!(reference.to_string(), "docker.io/library/debian:latest");
            for host in hosts {
                for (path, is_allowed) in
                    [("", true), ("/library", true), ("/debian", true), ("/deb", false)]
                {
                    let registry = ImageRegistry {
                        name: format!("{host}{path}"),
                        url: format!("https://{host}"),
                    };
                    let found = find_repository(&reference, &[registry]);
                    let found = found.map(|at| format!("{}/{}", at.host, at.repository));
                    let expected = is_allowed.then_some("registry-1.docker.io/library/debian");
                    assert_eq!(found.as_deref(), expected, "{name} in {host}{path}");
                }
            }
        }
    }

    #[test]
    fn an_image_comes_only_from_where_the_settings_say() {
        let registry = |name: &str, scheme: &str, place: &str| ImageRegistry {
            name: name.to_owned(),
            url: format!("{scheme}://{place}"),
        };
        let registries = [
            registry("docker.io", "https", "mirror.example/hub"),
            registry("r.example/team", "https", "r.example"),
            registry("r.example/team/own", "http", "127.0.0.1:5000"),
        ];
        for (name, expected) in [
            ("debian", Some(("https", "mirror.example", "hub/library/debian"))),
            ("r.example/team/a", Some(("https", "r.example", "team/a"))),
            ("r.example/team/own/a", Some(("http", "127.0.0.1:5000", "team/own/a"))),
            ("r.example/team", Some(("https", "r.example", "team"))),
            ("r.example/teams/a", None),
            ("r.example:444/team/a", None),
            ("other.example/team/a", None),
        ] {
            let found = find_repository(&ImageReference::parse(name).unwrap(), &registries);
            let found = found.as_ref().map(|at| (&*at.scheme, &*at.host, &*at.repository));
            assert_eq!(found, expected, "{name}");
        }
    }
}
