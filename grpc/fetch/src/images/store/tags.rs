//! The digest that each tag had when it was last resolved. It is kept on disk, so that a node that
//! restarts while a registry is down still finds its images.

use crate::images::store::record::replace_json;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

const FILE_NAME: &str = "tags.json";
const TAGS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Tags {
    /// Locked while the file is written.
    file: Mutex<PathBuf>,
    /// By the canonical name of the image.
    digests: Mutex<BTreeMap<String, String>>,
}

impl Tags {
    /// A missing or damaged file counts as empty.
    pub(super) fn load(directory: &Path) -> Self {
        let file = directory.join(FILE_NAME);
        let digests = serde_json::from_slice(&fs::read(&file).unwrap_or_default());
        Self { file: Mutex::new(file), digests: Mutex::new(digests.unwrap_or_default()) }
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.digests.lock().get(name).cloned()
    }

    /// Sets a tag, and forgets the tags of images that are no longer stored.
    pub(super) fn set(
        &self,
        name: &str,
        digest: &str,
        is_stored: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        if self.get(name).as_deref() == Some(digest) {
            return Ok(());
        }
        let file = self.file.lock();
        let mut digests = self.digests.lock().clone();
        digests.retain(|other, digest| other != name && is_stored(digest));
        if digests.len() >= TAGS_MAX {
            digests.pop_first();
        }
        digests.insert(name.to_owned(), digest.to_owned());
        self.digests.lock().clone_from(&digests);
        replace_json(&file, &digests)
    }
}
