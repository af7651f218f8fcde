//! Pages for input directories and for trees of outputs. An input directory links to its
//! subdirectories, so that each page reads one message.

use crate::{
    StatusPages,
    action::read_message,
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use base::digest::{Digest, DigestFunction, digest_from_proto};
use proto::{reapi::Directory, tree::EncodedTree};
use serde::Serialize;
use serde_json::json;
use std::collections::HashMap;

/// Entries of a directory or of a whole tree.
const LISTED_MAX: usize = 2000;
const DEPTH_MAX: usize = 64;

#[derive(Default, Serialize)]
pub(crate) struct Listing {
    pub entries: Vec<Entry>,
    pub is_truncated: bool,
}

#[derive(Serialize)]
pub(crate) struct Entry {
    path: String,
    /// `file`, `executable`, `symlink`, `directory` or `tree`.
    kind: &'static str,
    digest: Option<String>,
    size_bytes: Option<u64>,
    /// Of a symlink.
    target: Option<String>,
}

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (digest, instance) = (request.digest()?, request.instance()?);
    let listing = list_directory(pages, digest).await;
    let digest = digest.to_string();
    let view =
        json!({"kind": "Directory", "digest": digest, "instance": instance, "listing": listing});
    Page::view(template!("directory.html"), view)
}

/// All files of an output directory.
pub(crate) async fn tree_page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let (digest, instance) = (request.digest()?, request.instance()?);
    let tree: EncodedTree = read_message(pages, digest).await.ok_or_else(|| {
        PageError::not_found("This node does not have the tree, or it is too large to show.")
    })?;
    let view = json!({
        "kind": "Output directory",
        "digest": digest.to_string(),
        "instance": instance,
        "listing": list_tree(&tree, digest.function()),
    });
    Page::view(template!("directory.html"), view)
}

/// `None` if the blob is absent or not a directory.
pub(crate) async fn list_directory(pages: &StatusPages, digest: Digest) -> Option<Listing> {
    let mut listing = Listing::default();
    if digest.size() > 0 {
        let directory: Directory = read_message(pages, digest).await?;
        listing.add(directory.directories.iter().map(|child| {
            let digest = digest_from_proto(digest.function(), child.digest.as_ref());
            Entry::new("directory", child.name.clone(), digest)
        }));
        listing.add_files("", &directory, digest.function());
    }
    Some(listing)
}

fn list_tree(tree: &EncodedTree, function: DigestFunction) -> Listing {
    let children: HashMap<_, _> = tree.directories(|child| function.digest(child)).collect();
    let mut listing = Listing::default();
    let mut stack: Vec<_> = tree.root.iter().map(|root| (String::new(), root, 0)).collect();
    // A tree may name one directory many times, so the visits need a limit of their own.
    let mut visits_left = LISTED_MAX;
    while let Some((path, directory, depth)) = stack.pop() {
        listing.add_files(&path, directory, function);
        let count =
            if depth < DEPTH_MAX { directory.directories.len().min(visits_left) } else { 0 };
        listing.is_truncated |= count < directory.directories.len();
        visits_left -= count;
        for child in directory.directories[..count].iter().rev() {
            let digest = digest_from_proto(function, child.digest.as_ref());
            if let Some(subdirectory) = digest.and_then(|digest| children.get(&digest)) {
                stack.push((format!("{path}{}/", child.name), subdirectory, depth + 1));
            }
        }
    }
    listing
}

impl Listing {
    pub(crate) fn add(&mut self, entries: impl ExactSizeIterator<Item = Entry>) {
        let capacity = LISTED_MAX - self.entries.len();
        self.is_truncated |= entries.len() > capacity;
        self.entries.extend(entries.take(capacity));
    }

    fn add_files(&mut self, path: &str, directory: &Directory, function: DigestFunction) {
        self.add(directory.files.iter().map(|file| {
            let digest = digest_from_proto(function, file.digest.as_ref());
            Entry::file(format!("{path}{}", file.name), file.is_executable, digest)
        }));
        let links = directory.symlinks.iter();
        self.add(links.map(|link| Entry::symlink(format!("{path}{}", link.name), &link.target)));
    }
}

impl Entry {
    pub(crate) fn new(kind: &'static str, path: String, digest: Option<Digest>) -> Self {
        let digest = digest.map(|digest| digest.to_string());
        Self { path, kind, digest, size_bytes: None, target: None }
    }

    pub(crate) fn file(path: String, is_executable: bool, digest: Option<Digest>) -> Self {
        let kind = if is_executable { "executable" } else { "file" };
        Self { size_bytes: digest.map(|digest| digest.size()), ..Self::new(kind, path, digest) }
    }

    pub(crate) fn symlink(path: String, target: &str) -> Self {
        Self { target: Some(target.to_owned()), ..Self::new("symlink", path, None) }
    }
}
