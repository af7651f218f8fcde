//! The qualifiers of a request (remote-apis, qualifiers.md). Some tell contents apart; others are
//! headers for the server that has the content.

use crate::assets::{
    checksum::Checksum, git::Revision, origin::shares_credentials, request::DownloadUrl,
};
use cache::action_cache::AssetKind;
use http::{HeaderMap, HeaderName, HeaderValue};
use proto::{
    any::any,
    asset::Qualifier,
    rpc::{BadRequest, bad_request::FieldViolation},
};
use protocol::error_status::detailed_status;
use reqwest::Url;
use std::collections::BTreeMap;
use tonic::{Code, Status};

const CHECKSUM: &str = "checksum.sri";
/// Bazel takes content from a cache only if it was stored for the same id.
const CANONICAL_ID: &str = "bazel.canonical_id";
/// Headers by URL, in JSON, as older versions of Bazel send them.
const HEADERS_BY_URL: &str = "bazel.auth_headers";
/// Followed by the name of a header.
const HEADER_PREFIX: &str = "http_header:";
/// Followed by the number of a URI from 0 on, a colon, and the name of a header.
const URI_HEADER_PREFIX: &str = "http_header_url:";
const RESOURCE_TYPE: &str = "resource_type";
const GIT_REPOSITORY: &str = "application/x-git";
const BRANCH: &str = "vcs.branch";
/// Any commit-ish.
const COMMIT: &str = "vcs.commit";
/// The path of a directory within a repository.
const DIRECTORY: &str = "directory";
/// Bytes of the name of a branch or tag.
const REVISION_NAME_MAX: usize = 1000;
/// Headers of one request. A `HeaderMap` panics above 24,576.
const HEADERS_MAX: usize = 1000;

/// Headers that never follow a redirect to another origin, as in curl and Go.
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "cookie"];

/// Headers that control the connection, or make the request conditional.
const REFUSED_HEADERS: [&str; 15] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "keep-alive",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The qualifiers of a request, by what they are for.
#[derive(Clone, Debug, Default)]
pub struct Qualifiers {
    /// Those that tell contents apart, the checksum among them. By name.
    pub(super) identifying: BTreeMap<String, String>,
    pub checksum: Option<Checksum>,
    pub(super) headers: Vec<Header>,
    /// The names of those that the node can't fulfil by a download.
    unsupported: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) scope: HeaderScope,
    pub(super) name: HeaderName,
    /// Marked as sensitive, so that it is never shown.
    pub(super) value: HeaderValue,
}

/// The URIs for which a header is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeaderScope {
    All,
    Index(usize),
    /// This URL, or all of this origin.
    Url(String),
}

impl Qualifiers {
    pub(super) fn parse(kind: AssetKind, sent: &[Qualifier]) -> Result<Self, Status> {
        let mut qualifiers = Self::default();
        for Qualifier { name, value } in sent {
            if let Some(header) = name.strip_prefix(HEADER_PREFIX) {
                qualifiers.add_header(name, HeaderScope::All, header, value)?;
            } else if let Some(rest) = name.strip_prefix(URI_HEADER_PREFIX) {
                let (index, header) = rest.split_once(':').unwrap_or_default();
                let index = index.parse().map_err(|_| malformed(name))?;
                qualifiers.add_header(name, HeaderScope::Index(index), header, value)?;
            } else if name == HEADERS_BY_URL {
                qualifiers.add_headers_by_url(value)?;
            } else if !value.is_empty() || name != CANONICAL_ID {
                qualifiers.add_identifying(kind, name, value)?;
            }
        }
        Ok(qualifiers)
    }

    fn add_identifying(&mut self, kind: AssetKind, name: &str, value: &str) -> Result<(), Status> {
        if name == CHECKSUM {
            self.checksum = Checksum::parse(value);
        }
        let is_supported = match (kind, name) {
            (_, CANONICAL_ID) => true,
            (AssetKind::Blob, CHECKSUM) => self.checksum.is_some(),
            (AssetKind::Directory, RESOURCE_TYPE) => value == GIT_REPOSITORY,
            (AssetKind::Directory, BRANCH | COMMIT) => is_revision_name(value),
            (AssetKind::Directory, DIRECTORY) => is_relative_path(value),
            _ => false,
        };
        if !is_supported {
            self.unsupported.push(name.to_owned());
        }
        match self.identifying.insert(name.to_owned(), value.to_owned()) {
            Some(other) if other != value => {
                Err(Status::invalid_argument(format!("the qualifier {name:?} has two values")))
            }
            _ => Ok(()),
        }
    }

    /// `qualifier` is where the header stands.
    fn add_header(
        &mut self,
        qualifier: &str,
        scope: HeaderScope,
        name: &str,
        value: &str,
    ) -> Result<(), Status> {
        if self.headers.len() == HEADERS_MAX {
            let message = format!("a request may have at most {HEADERS_MAX} HTTP headers");
            return Err(Status::invalid_argument(message));
        }
        let name: HeaderName = name.parse().map_err(|_| malformed(qualifier))?;
        // The error does not say what is wrong: the value may be a secret.
        let mut value =
            HeaderValue::from_bytes(value.as_bytes()).map_err(|_| malformed(qualifier))?;
        value.set_sensitive(true);
        if REFUSED_HEADERS.contains(&name.as_str()) {
            self.unsupported.push(qualifier.to_owned());
        } else {
            self.headers.push(Header { scope, name, value });
        }
        Ok(())
    }

    fn add_headers_by_url(&mut self, json: &str) -> Result<(), Status> {
        type HeadersByUrl = BTreeMap<String, BTreeMap<String, String>>;
        let all: HeadersByUrl =
            serde_json::from_str(json).map_err(|_| malformed(HEADERS_BY_URL))?;
        for (url, headers) in all {
            for (name, value) in headers {
                self.add_header(HEADERS_BY_URL, HeaderScope::Url(url.clone()), &name, &value)?;
            }
        }
        Ok(())
    }

    /// Whether the hash of the content is all that the client cares about.
    pub fn are_a_checksum_alone(&self) -> bool {
        self.checksum.is_some() && self.identifying.len() == 1
    }

    /// Whether whoever has the content can tell that it is what the client wants.
    pub(super) fn are_verifiable(&self) -> bool {
        self.checksum.is_some() || self.revision().full_id().is_some()
    }

    /// The commit that is wanted of a repository. It says more than a branch.
    pub(crate) fn revision(&self) -> Revision {
        match (self.identifying.get(COMMIT), self.identifying.get(BRANCH)) {
            (Some(commit), _) => Revision::parse(commit),
            (None, Some(branch)) => Revision::of_branch(branch),
            (None, None) => Revision::parse("HEAD"),
        }
    }

    /// The path of the wanted directory in a repository, empty for all of it.
    pub fn directory(&self) -> &str {
        self.identifying.get(DIRECTORY).map_or("", String::as_str)
    }

    /// The headers for a request to `hop`, which is `target` or a URL that it redirects to.
    /// `sources` are all URIs of the request. As in Bazel, general headers follow every redirect,
    /// and the headers of one URI go only to its server, where they replace general ones.
    pub(crate) fn headers_for(
        &self,
        target: &DownloadUrl<'_>,
        hop: &Url,
        sources: &[DownloadUrl<'_>],
    ) -> HeaderMap {
        let serves_hop = |source: &&DownloadUrl<'_>| shares_credentials(&source.url, hop);
        let source = std::iter::once(target).chain(sources).find(serves_hop);
        let origin = source.map_or(hop, |source| &source.url).origin().ascii_serialization();
        let uri = source.map_or(hop.as_str(), |source| source.uri);
        let is_own = |header: &&Header| match &header.scope {
            HeaderScope::All => false,
            HeaderScope::Index(index) => source.is_some_and(|source| source.index == *index),
            HeaderScope::Url(url) => url == uri || url.trim_end_matches('/') == origin,
        };
        let own: Vec<&Header> = self.headers.iter().filter(is_own).collect();
        let is_for_all = |header: &&Header| {
            header.scope == HeaderScope::All
                && own.iter().all(|one| one.name != header.name)
                && (serves_hop(&target) || !CREDENTIAL_HEADERS.contains(&header.name.as_str()))
        };
        let mut headers = HeaderMap::new();
        for header in self.headers.iter().filter(is_for_all).chain(own.iter().copied()) {
            headers.append(&header.name, header.value.clone());
        }
        headers
    }

    /// # Errors
    /// INVALID_ARGUMENT, as the protocol wants it, if a download can't fulfil a qualifier.
    pub fn check_supported(&self) -> Result<(), Status> {
        if self.unsupported.is_empty() {
            return Ok(());
        }
        let violations = self.unsupported.iter().map(|name| FieldViolation {
            field: "qualifiers.name".to_owned(),
            description: format!("{name:?} not supported"),
            ..FieldViolation::default()
        });
        let details = BadRequest { field_violations: violations.collect() };
        let names = self.unsupported.join(", ");
        let message = format!("unsupported qualifiers or qualifier values: {names}");
        Err(detailed_status(Code::InvalidArgument, message, vec![any(&details)]))
    }
}

/// Git has more rules. These keep a name within its line of a request.
fn is_revision_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte > b' ' && byte != 0x7f;
    (1..=REVISION_NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn is_relative_path(path: &str) -> bool {
    path.is_empty() || path.split('/').all(|segment| !matches!(segment, "" | "." | ".."))
}

fn malformed(qualifier: &str) -> Status {
    Status::invalid_argument(format!("the qualifier {qualifier:?} is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(kind: AssetKind, qualifiers: &[(&str, &str)]) -> Result<Qualifiers, Status> {
        let owned = |&(name, value): &(&str, &str)| Qualifier {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        Qualifiers::parse(kind, &qualifiers.iter().map(owned).collect::<Vec<_>>())
    }

    #[test]
    fn headers_go_to_the_urls_that_they_are_for() {
        for (qualifiers, expected) in [
            (vec![("http_header:X", "1")], ["x=1", "x=1"]),
            (vec![("http_header_url:2:X", "1")], ["", "x=1"]),
            (vec![("http_header:X", "1"), ("http_header_url:0:x", "2")], ["x=2", "x=1"]),
            (vec![("http_header_url:0:X", "1"), ("http_header_url:0:X", "2")], ["x=1 x=2", ""]),
            (vec![("bazel.auth_headers", r#"{"http://a/1":{"X":"1","Y":"2"}}"#)], ["x=1 y=2", ""]),
            (vec![("bazel.auth_headers", r#"{"https://b:8":{"X":"1"}}"#)], ["", "x=1"]),
            (vec![("bazel.auth_headers", r#"{"http://a/":{"X":"1"}}"#)], ["x=1", ""]),
            (vec![("bazel.auth_headers", r#"{"http://a/2":{"X":"1"}}"#)], ["", ""]),
        ] {
            let parsed = parse(AssetKind::Blob, &qualifiers).unwrap();
            parsed.check_supported().unwrap();
            let targets = [(0, "http://a/1"), (2, "https://b:8/2")];
            let headers = targets.map(|(index, uri)| {
                let target = DownloadUrl { index, uri, url: uri.parse().unwrap() };
                let headers = parsed.headers_for(&target, &target.url, &[]);
                let shown = |(name, value): (&HeaderName, &HeaderValue)| {
                    format!("{name}={}", value.to_str().unwrap())
                };
                let mut all: Vec<_> = headers.iter().map(shown).collect();
                all.sort();
                all.join(" ")
            });
            assert_eq!(headers, expected, "{qualifiers:?}");
        }
    }

    #[test]
    fn credentials_do_not_follow_a_redirect_to_another_origin() {
        let qualifiers = [
            ("http_header:Accept", "1"),
            ("http_header:Authorization", "1"),
            ("http_header:Cookie", "1"),
            ("http_header_url:0:Token-A", "1"),
            ("http_header_url:1:Token-B", "1"),
            ("bazel.auth_headers", r#"{"http://c/":{"Token-C":"1"}}"#),
        ];
        let parsed = parse(AssetKind::Blob, &qualifiers).unwrap();
        let sources = [(0, "http://a/1"), (1, "http://b/1")].map(|(index, uri)| DownloadUrl {
            index,
            uri,
            url: uri.parse().unwrap(),
        });
        for (hop, expected) in [
            ("http://a/2", "accept authorization cookie token-a"),
            ("https://a/2", "accept authorization cookie token-a"),
            ("http://a:81/2", "accept"),
            ("https://a:444/2", "accept"),
            ("http://aa/2", "accept"),
            ("http://b/2", "accept token-b"),
            ("http://c/2", "accept token-c"),
        ] {
            let headers = parsed.headers_for(&sources[0], &hop.parse().unwrap(), &sources);
            let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
            names.sort_unstable();
            assert_eq!(names.join(" "), expected, "{hop}");
        }
    }

    #[test]
    fn malformed_qualifiers_are_refused_without_their_values() {
        for (name, value) in [
            ("http_header:", "secret"),
            ("http_header:a b", "secret"),
            ("http_header:a", "secret\n"),
            ("http_header_url:a", "secret"),
            ("http_header_url:x:a", "secret"),
            ("bazel.auth_headers", "secret"),
            ("bazel.auth_headers", r#"{"http://a/": "secret"}"#),
            ("bazel.auth_headers", r#"{"http://a/": {"a": "secret\n"}}"#),
        ] {
            let status = parse(AssetKind::Blob, &[(name, value)]).unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument, "{name}");
            assert!(!format!("{status:?}").contains("secret"), "{status:?}");
        }
        let twice = [("bazel.canonical_id", "a"), ("bazel.canonical_id", "b")];
        let twice = parse(AssetKind::Blob, &twice);
        assert_eq!(twice.unwrap_err().code(), Code::InvalidArgument);
        let parsed = parse(AssetKind::Blob, &[("http_header:a", "secret")]).unwrap();
        assert!(!format!("{parsed:?}").contains("secret"));
    }

    #[test]
    fn one_qualifier_has_no_more_headers_than_a_request() {
        for (count, is_allowed) in [(HEADERS_MAX, true), (HEADERS_MAX + 1, false)] {
            let headers: Vec<_> = (0..count).map(|n| format!(r#""x{n}":"1""#)).collect();
            let json = format!(r#"{{"http://a/":{{{}}}}}"#, headers.join(","));
            let parsed = parse(AssetKind::Blob, &[(HEADERS_BY_URL, &*json)]);
            assert_eq!(parsed.is_ok(), is_allowed, "{count}");
        }
    }

    #[test]
    fn what_a_download_cannot_fulfil_is_named() {
        use AssetKind::{Blob, Directory};
        let sha256 = "sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=";
        let long = "a".repeat(REVISION_NAME_MAX + 1);
        for (kind, qualifier, is_supported) in [
            (Blob, ("checksum.sri", sha256), true),
            (Blob, ("bazel.canonical_id", "any"), true),
            (Blob, ("http_header:Accept", "text/plain"), true),
            (Blob, ("checksum.sri", "md5-AAAA"), false),
            (Blob, ("http_header:Range", "bytes=0-1"), true),
            (Blob, ("http_header:If-None-Match", "a"), false),
            (Blob, ("http_header_url:0:HOST", "other"), false),
            (Blob, ("vcs.branch", "main"), false),
            (Blob, ("resource_type", "application/x-git"), false),
            (Directory, ("resource_type", "application/x-git"), true),
            (Directory, ("resource_type", "application/zip"), false),
            (Directory, ("checksum.sri", sha256), false),
            (Directory, ("vcs.branch", "feature/ü"), true),
            (Directory, ("vcs.branch", ""), false),
            (Directory, ("vcs.branch", "a b"), false),
            (Directory, ("vcs.commit", "v1\n"), false),
            (Directory, ("vcs.commit", &*long), false),
            (Directory, ("directory", "a/..b"), true),
            (Directory, ("directory", "a/../b"), false),
            (Directory, ("directory", "/a"), false),
            (Directory, ("directory", "a/"), false),
        ] {
            let checked = parse(kind, &[qualifier]).unwrap().check_supported();
            assert_eq!(checked.is_ok(), is_supported, "{qualifier:?}");
            if let Err(status) = checked {
                assert!(status.message().contains(qualifier.0), "{status:?}");
            }
        }
    }

    #[test]
    fn the_id_of_a_commit_says_more_than_names() {
        let id = "0a".repeat(20);
        for (qualifiers, expected) in [
            (vec![], Revision::parse("HEAD")),
            (vec![("vcs.branch", "main")], Revision::of_branch("main")),
            (vec![("vcs.commit", "v1")], Revision::parse("v1")),
            (vec![("vcs.commit", &*id), ("vcs.branch", "main")], Revision::parse(&id)),
        ] {
            let parsed = parse(AssetKind::Directory, &qualifiers).unwrap();
            assert_eq!(parsed.revision(), expected);
        }
    }
}
