//! Raw entries: opaque content under a key, as ccache, Gradle and Turborepo store it over HTTP.
//! Their clients treat an eviction as a miss, so the HTTP cache uses them without leases.

use crate::ActionCache;
use base::digest::{Digest, DigestFunction, digest_message};
use proto::reapi::{ActionResult, NodeProperties, NodeProperty, OutputFile};
use store::blob::Result;

/// The path of the content in the encoded record.
const CONTENT_PATH: &str = "raw";

/// A raw entry.
pub struct RawEntry {
    /// The blob with its content.
    pub content: Digest,
    /// The HTTP headers that are returned with it.
    pub properties: Vec<NodeProperty>,
}

impl RawEntry {
    /// The digest under which an entry is stored and deleted. No Action message has this digest, so
    /// an unchecked entry cannot pass for the result of an action.
    #[must_use]
    pub fn key(name: &str) -> Digest {
        Digest::of(&[b"ringforge: raw entry\0", name.as_bytes()].concat())
    }

    /// Whether a record looks like one of an entry.
    pub(super) fn is_record(result: &ActionResult) -> bool {
        matches!(&result.output_files[..], [file] if file.path == CONTENT_PATH)
            && result.execution_metadata.is_none()
    }

    fn decode(result: ActionResult) -> Option<Self> {
        let file = result.output_files.into_iter().next()?;
        let digest = file.digest?;
        Some(Self {
            content: Digest::parse(DigestFunction::Sha256, &digest.hash, digest.size_bytes).ok()?,
            properties: file.node_properties.unwrap_or_default().properties,
        })
    }
}

impl ActionCache<'_> {
    /// The raw entry with this name, if its content is available.
    pub async fn get_raw(self, name: &str) -> Result<Option<RawEntry>> {
        self.get_record(RawEntry::key(name), RawEntry::decode).await
    }

    /// Stores a raw entry whose content was written before.
    pub async fn put_raw(
        self,
        name: &str,
        RawEntry { content, properties }: RawEntry,
    ) -> Result<()> {
        let properties = NodeProperties { properties, ..NodeProperties::default() };
        let file = OutputFile {
            path: CONTENT_PATH.to_owned(),
            digest: Some(digest_message(&content)),
            node_properties: (!properties.properties.is_empty()).then_some(properties),
            ..OutputFile::default()
        };
        let result = ActionResult { output_files: vec![file], ..ActionResult::default() };
        self.put_entry(RawEntry::key(name), &result).await
    }
}
