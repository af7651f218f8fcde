//! Resource names of ByteStream: which blob or which output of an action a client reads or writes.
//!
//! An instance name may be empty or have several segments, but none of the reserved ones. The
//! parser therefore takes everything before the first reserved segment as the instance.

use base::{
    digest::{Digest, DigestFunction, InvalidDigest},
    reapi::{output_stream::OutputStream, paths::RESERVED_SEGMENTS},
};

const RESOURCE_NAME_BYTES_MAX: usize = 4096;

/// The blob that a client reads or writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceName<'a> {
    pub instance: &'a str,
    pub digest: Digest,
    /// Whether the blob is sent as zstd. The digest is always that of the uncompressed blob.
    pub compressed: bool,
}

/// Standard output or error of a running action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionOutputName {
    pub instance: String,
    pub operation: String,
    pub stream: OutputStream,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceNameError {
    #[error("resource name {0:?} is not of the form {1}")]
    Form(String, &'static str),
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
    /// The node does not serve this compressor or digest function.
    #[error("resource name {0:?}: {1} is not supported")]
    Unsupported(String, String),
}

const READ_FORM: &str = "[instance/](blobs | compressed-blobs/zstd)/[blake3/]hash/size";
const WRITE_FORM: &str =
    "[instance/]uploads/uuid/(blobs | compressed-blobs/zstd)/[blake3/]hash/size[/metadata]";

/// Parses the name of a download.
pub fn parse_read_name(name: &str) -> Result<ResourceName<'_>, ResourceNameError> {
    let (instance, rest) = split_instance(name, READ_FORM)?;
    let form = READ_FORM;
    let BlobSegments { digest_segments: rest, compressed: packed } =
        parse_blob_segments(name, &rest, form)?;
    Ok(ResourceName {
        instance,
        digest: parse_digest_segments(name, rest, true, form)?,
        compressed: packed,
    })
}

/// Parses the name of an action's output. `None` for any other name.
pub fn parse_output_name(name: &str) -> Option<ActionOutputName> {
    // Nearly all names are those of blobs.
    if !name.ends_with("/stdout") && !name.ends_with("/stderr") {
        return None;
    }
    let (instance, rest) = split_instance(name, READ_FORM).ok()?;
    let (operation, stream) = match rest.as_slice() {
        ["operations", operation, "stdout"] => (*operation, OutputStream::Stdout),
        ["operations", operation, "stderr"] => (*operation, OutputStream::Stderr),
        _ => return None,
    };
    let (instance, operation) = (instance.to_owned(), operation.to_owned());
    Some(ActionOutputName { instance, operation, stream })
}

impl std::fmt::Display for ActionOutputName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { instance, operation, stream } = self;
        let gap = if instance.is_empty() { "" } else { "/" };
        let stream = match stream {
            OutputStream::Stdout => "stdout",
            OutputStream::Stderr => "stderr",
        };
        write!(f, "{instance}{gap}operations/{operation}/{stream}")
    }
}

/// Parses the name of an upload. The client may add anything after the size.
pub fn parse_write_name(name: &str) -> Result<ResourceName<'_>, ResourceNameError> {
    let (instance, rest) = split_instance(name, WRITE_FORM)?;
    let form = WRITE_FORM;
    let rest = match rest.as_slice() {
        ["uploads", uuid, rest @ ..] if !uuid.is_empty() => rest,
        _ => return Err(ResourceNameError::Form(shorten(name), form)),
    };
    let BlobSegments { digest_segments: rest, compressed: packed } =
        parse_blob_segments(name, rest, form)?;
    Ok(ResourceName {
        instance,
        digest: parse_digest_segments(name, rest, false, form)?,
        compressed: packed,
    })
}

/// The segments of a name that hold hash and size.
struct BlobSegments<'a> {
    digest_segments: &'a [&'a str],
    compressed: bool,
}

fn parse_blob_segments<'a>(
    name: &str,
    segments: &'a [&'a str],
    form: &'static str,
) -> Result<BlobSegments<'a>, ResourceNameError> {
    match segments {
        ["blobs", rest @ ..] => Ok(BlobSegments { digest_segments: rest, compressed: false }),
        ["compressed-blobs", "zstd", rest @ ..] => {
            Ok(BlobSegments { digest_segments: rest, compressed: true })
        }
        ["compressed-blobs", compressor @ ("deflate" | "brotli"), ..] => {
            Err(unsupported(name, compressor))
        }
        _ => Err(ResourceNameError::Form(shorten(name), form)),
    }
}

/// Splits a name into the instance and the segments from the first reserved one on.
fn split_instance<'a>(
    name: &'a str,
    form: &'static str,
) -> Result<(&'a str, Vec<&'a str>), ResourceNameError> {
    if name.len() > RESOURCE_NAME_BYTES_MAX || name.contains('\0') {
        return Err(ResourceNameError::Form(shorten(name), form));
    }
    let mut start = 0;
    let keyword = name.split('/').find(|segment| {
        let is_reserved = RESERVED_SEGMENTS.contains(segment);
        start += if is_reserved { 0 } else { segment.len() + 1 };
        is_reserved
    });
    let (instance, rest) = name.split_at_checked(start).unwrap_or_default();
    let instance = instance.strip_suffix('/').unwrap_or_default();
    if keyword.is_none() || start > 0 && instance.split('/').any(str::is_empty) {
        return Err(ResourceNameError::Form(shorten(name), form));
    }
    Ok((instance, rest.split('/').collect()))
}

fn parse_digest_segments(
    name: &str,
    rest: &[&str],
    exact: bool,
    form: &'static str,
) -> Result<Digest, ResourceNameError> {
    let (function, rest) = match rest {
        ["blake3", rest @ ..] => (DigestFunction::Blake3, rest),
        [function @ ("sha256tree" | "gitsha1"), _, _, ..] => {
            return Err(unsupported(name, function));
        }
        // REAPI: the name of an older function is left out.
        _ => (DigestFunction::Sha256, rest),
    };
    let (hash, size) = match rest {
        [hash, size] => (hash, size),
        [hash, size, ..] if !exact => (hash, size),
        _ => return Err(ResourceNameError::Form(shorten(name), form)),
    };
    let plain = size.bytes().all(|byte| byte.is_ascii_digit());
    let canonical = plain && (size.len() == 1 || !size.starts_with('0'));
    let size = size.parse::<i64>().ok().filter(|_| canonical);
    let size = size.ok_or_else(|| ResourceNameError::Form(shorten(name), form))?;
    Ok(Digest::parse(function, hash, size)?)
}

fn unsupported(name: &str, what: &str) -> ResourceNameError {
    ResourceNameError::Unsupported(shorten(name), what.to_owned())
}

fn shorten(name: &str) -> String {
    name.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";

    /// Checks a name of an uncompressed blob, and the same name with `compressed-blobs/zstd`.
    fn check(
        parse: fn(&str) -> Result<ResourceName<'_>, ResourceNameError>,
        plain: &str,
        expect: Option<&str>,
    ) {
        let packed = plain.replacen("blobs/", "compressed-blobs/zstd/", 1);
        for (name, packed) in [(plain, false), (&packed, true)] {
            if packed && name == plain {
                continue;
            }
            let parsed = parse(name);
            let expect = expect.map(|instance| ResourceName {
                instance,
                digest: Digest::of(b"a"),
                compressed: packed,
            });
            assert_eq!(parsed.as_ref().ok(), expect.as_ref(), "{name:?}: {parsed:?}");
        }
    }

    #[test]
    fn names_of_downloads_are_parsed() {
        for (name, expect) in [
            (format!("blobs/{HASH}/1"), Some("")),
            (format!("main/blobs/{HASH}/1"), Some("main")),
            (format!("a/b/c/blobs/{HASH}/1"), Some("a/b/c")),
            (format!("/blobs/{HASH}/1"), None),
            (format!("a//blobs/{HASH}/1"), None),
            (format!("blobs/{HASH}/1/more"), None),
            (format!("blobs/{HASH}/01"), None),
            (format!("blobs/{HASH}/+1"), None),
            (format!("blobs/{HASH}/-1"), None),
            (format!("blobs/{HASH}/99999999999999999999"), None),
            (format!("blobs/{}/1", HASH.to_uppercase()), None),
            (format!("blobs/{HASH}"), None),
            (format!("blobs/sha256/{HASH}/1"), None),
            (format!("blobs/blake3/{HASH}"), None),
            (format!("compressed-blobs/{HASH}/1"), None),
            (format!("compressed-blobs/zstd/zstd/{HASH}/1"), None),
            (format!("actions/{HASH}/1"), None),
            (format!("a\0/blobs/{HASH}/1"), None),
            (format!("{}/blobs/{HASH}/1", "x".repeat(5000)), None),
            (String::new(), None),
            ("../../etc/passwd".to_owned(), None),
        ] {
            check(parse_read_name, &name, expect);
        }
    }

    #[test]
    fn the_name_of_a_newer_digest_function_is_a_segment() {
        let digest = DigestFunction::Blake3.digest(b"a");
        for (instance, compressed) in [("", false), ("main", true)] {
            let prefix = if instance.is_empty() { "" } else { "main/" };
            let kind = if compressed { "compressed-blobs/zstd" } else { "blobs" };
            let expected = ResourceName { instance, digest, compressed };
            assert_eq!(parse_read_name(&format!("{prefix}{kind}/{digest}")), Ok(expected.clone()));
            let upload = format!("{prefix}uploads/u/{kind}/{digest}/blake3/more");
            assert_eq!(parse_write_name(&upload), Ok(expected));
        }
        let other = parse_read_name(&format!("blobs/sha256tree/{HASH}/1")).map(|_| ());
        assert!(matches!(other, Err(ResourceNameError::Unsupported(..))), "{other:?}");
    }

    #[test]
    fn names_of_action_outputs_are_parsed_as_written() {
        for instance in ["", "main", "a/b"] {
            for stream in [OutputStream::Stdout, OutputStream::Stderr] {
                let (instance, operation) = (instance.to_owned(), "n1:uuid".to_owned());
                let name = ActionOutputName { instance, operation, stream };
                assert_eq!(parse_output_name(&name.to_string()), Some(name));
            }
        }
        for name in [
            "operations/n1:uuid",
            "operations/n1:uuid/stdin",
            "operations/n1:uuid/stdout/more",
            "/operations/n1:uuid/stdout",
            "stdout",
            &format!("blobs/{HASH}/1"),
        ] {
            assert_eq!(parse_output_name(name), None, "{name}");
        }
    }

    #[test]
    fn compressors_are_supported_unsupported_or_unknown() {
        for (compressor, expect) in [
            ("zstd", "served"),
            ("deflate", "unsupported"),
            ("brotli", "unsupported"),
            ("identity", "no name"),
            ("ZSTD", "no name"),
            ("", "no name"),
        ] {
            let read = format!("compressed-blobs/{compressor}/{HASH}/1");
            let write = format!("uploads/u/{read}");
            for parsed in [parse_read_name(&read), parse_write_name(&write)] {
                let said = match parsed {
                    Ok(_) => "served",
                    Err(ResourceNameError::Unsupported(..)) => "unsupported",
                    Err(_) => "no name",
                };
                assert_eq!(said, expect, "{compressor:?}");
            }
        }
    }

    #[test]
    fn names_of_uploads_may_end_in_metadata() {
        for (name, expect) in [
            (format!("uploads/u/blobs/{HASH}/1"), Some("")),
            (format!("main/uploads/u/blobs/{HASH}/1"), Some("main")),
            (format!("main/uploads/u/blobs/{HASH}/1/foo/bar.cc"), Some("main")),
            (format!("main/uploads/u/blobs/{HASH}/1/blobs/x"), Some("main")),
            (format!("uploads//blobs/{HASH}/1"), None),
            (format!("uploads/u/compressed-blobs/{HASH}/1"), None),
            (format!("blobs/{HASH}/1"), None),
            (format!("uploads/u/blobs/{HASH}"), None),
        ] {
            check(parse_write_name, &name, expect);
        }
    }
}
