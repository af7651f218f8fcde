//! Asset records of the Remote Asset API: the content that belongs to a URI and its qualifiers.

use crate::ActionCache;
use base::digest::{Digest, DigestFunction, digest_message};
use proto::{
    any::{any, of_any},
    node::StoredAsset,
    reapi::{ActionResult, ExecutedActionMetadata, OutputDirectory, OutputFile},
};
use std::time::SystemTime;
use store::blob::Result;

/// The instance of downloads that the node has verified. No client can name it.
const VERIFIED_INSTANCE: &str = "\0downloads";
/// The path of the content in the encoded record. References have this path with a number.
const CONTENT_PATH: &str = "asset";

/// What an asset consists of. The values are part of the keys of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssetKind {
    /// One blob.
    Blob = 1,
    /// A directory tree.
    Directory = 2,
}

/// The content of an asset, and how long it is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssetRecord {
    /// A blob, or the root of a directory.
    pub content: Digest,
    /// Blobs that must stay available as long as the content.
    pub referenced_blobs: Vec<Digest>,
    /// Directory trees that must stay available as long as the content.
    pub referenced_directories: Vec<Digest>,
    /// When a client pushed it, or when its download began.
    pub retrieved_at: SystemTime,
    /// When it stops being valid.
    pub expires_at: Option<SystemTime>,
}

impl ActionCache<'_> {
    /// The asset under this key, if its blobs are available. With `is_verified`, downloads of other
    /// instances count too.
    pub async fn get_asset(
        self,
        key: Digest,
        kind: AssetKind,
        is_verified: bool,
    ) -> Result<Option<AssetRecord>> {
        let decode = |result| decode(&result, kind, key.function());
        match self.get_record(key, decode).await? {
            None if is_verified => {
                let shared = self.cas.in_instance(VERIFIED_INSTANCE).without_upstream();
                shared.action_cache().get_record(key, decode).await
            }
            found => Ok(found),
        }
    }

    /// Stores an asset, and replaces an earlier one. `is_verified` means that the node has checked
    /// the content against a checksum in the key. Then all instances may use it, as they may use
    /// any blob whose hash they know.
    pub async fn put_asset(
        self,
        key: Digest,
        kind: AssetKind,
        is_verified: bool,
        record: &AssetRecord,
    ) -> Result<()> {
        let result = encode(record, kind);
        if is_verified {
            let shared = self.cas.in_instance(VERIFIED_INSTANCE).without_upstream();
            shared.action_cache().put_entry(key, &result).await?;
        }
        self.put_entry(key, &result).await
    }
}

impl AssetRecord {
    /// Whether the record is valid at `now`, for a client that accepts nothing before `oldest`.
    #[must_use]
    pub fn is_valid(&self, oldest: Option<SystemTime>, now: SystemTime) -> bool {
        oldest.is_none_or(|oldest| self.retrieved_at >= oldest)
            && self.expires_at.is_none_or(|end| now < end)
    }
}

fn encode(record: &AssetRecord, kind: AssetKind) -> ActionResult {
    let wire = |digest: &Digest| Some(digest_message(digest));
    let file = |path: String, digest: &Digest| OutputFile {
        path,
        digest: wire(digest),
        ..OutputFile::default()
    };
    let directory = |path: String, digest: &Digest| OutputDirectory {
        path,
        root_directory_digest: wire(digest),
        ..OutputDirectory::default()
    };
    let numbered = |at: usize| format!("{CONTENT_PATH}.{at}");
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    match kind {
        AssetKind::Blob => files.push(file(CONTENT_PATH.to_owned(), &record.content)),
        AssetKind::Directory => {
            directories.push(directory(CONTENT_PATH.to_owned(), &record.content));
        }
    }
    let blobs = record.referenced_blobs.iter().enumerate();
    files.extend(blobs.map(|(at, blob)| file(numbered(at), blob)));
    let roots = (record.referenced_blobs.len()..).zip(&record.referenced_directories);
    directories.extend(roots.map(|(at, root)| directory(numbered(at), root)));
    let times = StoredAsset {
        retrieved_at: Some(record.retrieved_at.into()),
        expires_at: record.expires_at.map(Into::into),
    };
    let metadata = ExecutedActionMetadata {
        auxiliary_metadata: vec![any(&times)],
        ..ExecutedActionMetadata::default()
    };
    ActionResult {
        output_files: files,
        output_directories: directories,
        execution_metadata: Some(metadata),
        ..ActionResult::default()
    }
}

/// `None` for another kind of record. The references are left out: the lookup has checked them.
fn decode(result: &ActionResult, kind: AssetKind, function: DigestFunction) -> Option<AssetRecord> {
    let metadata = &result.execution_metadata.as_ref()?.auxiliary_metadata;
    let times: StoredAsset = metadata.iter().find_map(of_any)?;
    let content = match kind {
        AssetKind::Blob => result.output_files.first()?.digest.as_ref()?,
        AssetKind::Directory => {
            result.output_directories.first()?.root_directory_digest.as_ref()?
        }
    };
    Some(AssetRecord {
        content: Digest::parse(function, &content.hash, content.size_bytes).ok()?,
        referenced_blobs: Vec::new(),
        referenced_directories: Vec::new(),
        retrieved_at: times.retrieved_at?.try_into().ok()?,
        expires_at: times.expires_at.map(TryInto::try_into).transpose().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const HOUR: Duration = Duration::from_secs(3600);

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + 1000 * HOUR
    }

    fn record() -> AssetRecord {
        AssetRecord {
            content: Digest::of(b"content"),
            referenced_blobs: Vec::new(),
            referenced_directories: Vec::new(),
            retrieved_at: now() - HOUR,
            expires_at: None,
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        for kind in [AssetKind::Blob, AssetKind::Directory] {
            let plain = AssetRecord { expires_at: Some(now()), ..record() };
            let with_references = AssetRecord {
                referenced_blobs: vec![Digest::of(b"1"), Digest::of(b"2")],
                referenced_directories: vec![Digest::of(b"3")],
                ..plain.clone()
            };
            let result = encode(&with_references, kind);
            assert_eq!(decode(&result, kind, DigestFunction::Sha256), Some(plain));
            let files = result.output_files.iter().map(|file| &file.path);
            let directories = result.output_directories.iter().map(|directory| &directory.path);
            let mut paths: Vec<_> = files.chain(directories).collect();
            paths.sort();
            assert_eq!(paths, ["asset", "asset.0", "asset.1", "asset.2"]);
        }
        let other = ActionResult::default();
        assert_eq!(decode(&other, AssetKind::Blob, DigestFunction::Sha256), None);
    }

    #[test]
    fn content_is_an_answer_as_long_as_client_and_pusher_want() {
        let now = now();
        for (oldest_accepted, expires_at, is_answer) in [
            (None, None, true),
            (Some(now - 2 * HOUR), None, true),
            (Some(now - HOUR / 2), None, false),
            (None, Some(now + HOUR), true),
            (None, Some(now), false),
        ] {
            let record = AssetRecord { expires_at, ..record() };
            assert_eq!(
                record.is_valid(oldest_accepted, now),
                is_answer,
                "{record:?} {oldest_accepted:?}"
            );
        }
    }
}
