//! The blobs that an action result refers to, the files of its trees included.

use crate::{ActionCache, Cas};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    limits::Limits,
};
use bytes::Bytes;
use proto::{
    bounded,
    reapi::{ActionResult, Digest as WireDigest, Directory, Tree},
};
use std::collections::BTreeSet;
use store::blob::Result;

/// The limits for the trees that a result refers to.
#[derive(Clone, Copy, Debug)]
pub struct TreeLimits {
    /// Bytes of all trees of a result.
    pub bytes_max: u64,
    /// Directories in one tree.
    pub directories_max: usize,
}

impl TreeLimits {
    /// Checks the size of a tree. The error names the setting.
    pub fn check(self, bytes: u64, directories: usize) -> std::result::Result<(), String> {
        let Self { bytes_max, directories_max } = self;
        let exceeded = if bytes > bytes_max {
            format!("{bytes_max} bytes of Directory messages (limits.tree_bytes_max)")
        } else if directories > directories_max {
            format!("{directories_max} directories (limits.tree_directories_max)")
        } else {
            return Ok(());
        };
        Err(format!("the directory tree has more than {exceeded}"))
    }
}

impl From<&Limits> for TreeLimits {
    fn from(limits: &Limits) -> Self {
        Self { bytes_max: limits.tree_bytes_max, directories_max: limits.tree_directories_max }
    }
}

/// Why a result can never be a hit, whatever is uploaded later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnusableResult {
    /// One of its own digests is invalid.
    #[error("it has a malformed digest")]
    MalformedDigest,
    /// This blob is not a valid Tree or Directory.
    #[error("blob {0} is not a valid description of an output directory")]
    MalformedTree(Digest),
    /// Its trees exceed this limit, in bytes.
    #[error("its output directories are described in more than {0} bytes (limits.tree_bytes_max)")]
    TreesTooLarge(u64),
    /// One of its trees exceeds this limit on directories.
    #[error("an output has more than {0} directories (limits.tree_directories_max)")]
    TooManyDirectories(usize),
}

/// Why the blobs of a result can't be listed.
#[derive(derive_more::From)]
enum ListingError {
    MissingTree,
    #[from]
    Unusable(UnusableResult),
    Store(BlobError),
}

impl ActionCache<'_> {
    /// Every blob that a result refers to, including the files of its trees. `function` is that of
    /// its action. Returns `None` if a tree is missing or malformed.
    pub async fn outputs(
        self,
        function: DigestFunction,
        result: &ActionResult,
    ) -> Result<Option<Vec<Digest>>> {
        match list_blobs(self.cas, function, result).await {
            Ok(referenced) => Ok(Some(referenced.into_iter().collect())),
            Err(ListingError::MissingTree | ListingError::Unusable(_)) => Ok(None),
            Err(ListingError::Store(error)) => Err(error),
        }
    }

    /// As [`Self::outputs`], but without the files of trees if one of those cannot be read.
    pub(crate) async fn known_outputs(
        self,
        function: DigestFunction,
        result: &ActionResult,
    ) -> Vec<Digest> {
        let direct = || directly_referenced_blobs(function, result).map(Vec::from_iter);
        self.outputs(function, result).await.ok().flatten().or_else(direct).unwrap_or_default()
    }

    /// Finds out whether the output directories of a result prevent every hit, as far as this node
    /// can tell. A tree that is missing may still be uploaded.
    pub async fn find_unusable_trees(
        self,
        function: DigestFunction,
        result: &ActionResult,
    ) -> Result<Option<UnusableResult>> {
        if result.output_directories.is_empty() {
            return Ok(None);
        }
        match list_blobs(&self.cas.local(), function, result).await {
            Ok(_) | Err(ListingError::MissingTree) => Ok(None),
            Err(ListingError::Unusable(unusable)) => Ok(Some(unusable)),
            Err(ListingError::Store(error)) => Err(error),
        }
    }
}

async fn list_blobs(
    cas: &Cas,
    function: DigestFunction,
    result: &ActionResult,
) -> std::result::Result<BTreeSet<Digest>, ListingError> {
    let tree_limits = cas.tiers.tree_limits;
    let referenced = directly_referenced_blobs(function, result);
    let mut referenced = referenced.ok_or(UnusableResult::MalformedDigest)?;
    let parse = |digest| parse_digest(function, digest);
    // Several outputs may be the same tree, which is read once.
    let mut trees = BTreeSet::new();
    let mut roots = BTreeSet::new();
    for directory in &result.output_directories {
        trees.extend(directory.tree_digest.as_ref().and_then(parse));
        roots.extend(directory.root_directory_digest.as_ref().and_then(parse));
    }
    let bytes = trees.iter().chain(&roots).map(Digest::size).fold(0, u64::saturating_add);
    if bytes > tree_limits.bytes_max {
        return Err(UnusableResult::TreesTooLarge(tree_limits.bytes_max).into());
    }
    for tree in trees {
        let encoded = read_whole(cas, tree).await?;
        add_tree((tree, encoded), tree_limits.directories_max, &mut referenced)?;
    }
    add_directories(cas, roots, bytes, &mut referenced).await?;
    Ok(referenced)
}

/// Adds the directories and files below `roots`. `bytes` of the limit are already used by the roots
/// and by trees.
async fn add_directories(
    cas: &Cas,
    roots: BTreeSet<Digest>,
    mut bytes: u64,
    referenced: &mut BTreeSet<Digest>,
) -> std::result::Result<(), ListingError> {
    let tree_limits = cas.tiers.tree_limits;
    let mut to_read: Vec<Digest> = roots.iter().copied().collect();
    let directories_max = roots.len().saturating_add(tree_limits.directories_max);
    let mut seen = roots;
    while let Some(next) = to_read.pop() {
        if seen.len() > directories_max {
            return Err(UnusableResult::TooManyDirectories(tree_limits.directories_max).into());
        }
        if bytes > tree_limits.bytes_max {
            return Err(UnusableResult::TreesTooLarge(tree_limits.bytes_max).into());
        }
        let malformed = UnusableResult::MalformedTree(next);
        let encoded = read_whole(cas, next).await?;
        let directory: Directory = bounded::decode(encoded).map_err(|_| malformed)?;
        if !add_files(next.function(), &directory, referenced) {
            return Err(malformed.into());
        }
        for child in &directory.directories {
            let child = child.digest.as_ref();
            let child = child.and_then(|child| parse_digest(next.function(), child));
            let child = child.ok_or(malformed)?;
            referenced.insert(child);
            if seen.insert(child) {
                bytes = bytes.saturating_add(child.size());
                to_read.push(child);
            }
        }
    }
    Ok(())
}

/// Reads a blob whose size was checked.
async fn read_whole(cas: &Cas, digest: Digest) -> std::result::Result<Bytes, ListingError> {
    match cas.read(digest, digest.size()).await {
        Ok(encoded) => Ok(encoded),
        Err(BlobError::NotFound(_) | BlobError::TooLarge { .. } | BlobError::Upstream(_)) => {
            Err(ListingError::MissingTree)
        }
        Err(other) => Err(ListingError::Store(other)),
    }
}

/// The blobs that the result itself lists. `None` where a digest is malformed.
#[must_use]
pub fn directly_referenced_blobs(
    function: DigestFunction,
    result: &ActionResult,
) -> Option<BTreeSet<Digest>> {
    let files = result.output_files.iter().map(|file| file.digest.as_ref());
    let directories = result.output_directories.iter();
    let mut referenced = BTreeSet::new();
    for digest in files {
        referenced.insert(parse_digest(function, digest?)?);
    }
    for directory in directories {
        // Either will do (`Command.output_directory_format`).
        let digests = [&directory.tree_digest, &directory.root_directory_digest];
        let mut digests = digests.into_iter().flatten().peekable();
        digests.peek()?;
        for digest in digests {
            referenced.insert(parse_digest(function, digest)?);
        }
    }
    for digest in [&result.stdout_digest, &result.stderr_digest].into_iter().flatten() {
        referenced.insert(parse_digest(function, digest)?);
    }
    Some(referenced)
}

/// Adds the files of a tree.
pub(crate) fn add_tree(
    (digest, encoded): (Digest, Bytes),
    directories_max: usize,
    referenced: &mut BTreeSet<Digest>,
) -> std::result::Result<(), UnusableResult> {
    let malformed = UnusableResult::MalformedTree(digest);
    let tree: Tree = bounded::decode(encoded).map_err(|_| malformed)?;
    if tree.children.len() > directories_max {
        return Err(UnusableResult::TooManyDirectories(directories_max));
    }
    let mut directories = tree.root.iter().chain(&tree.children);
    let is_valid = directories.all(|directory| add_files(digest.function(), directory, referenced));
    if is_valid { Ok(()) } else { Err(malformed) }
}

/// Adds the files of a directory. Returns false where a digest is malformed.
fn add_files(
    function: DigestFunction,
    directory: &Directory,
    referenced: &mut BTreeSet<Digest>,
) -> bool {
    directory.files.iter().all(|file| {
        let digest = file.digest.as_ref().and_then(|digest| parse_digest(function, digest));
        digest.map(|digest| referenced.insert(digest)).is_some()
    })
}

fn parse_digest(function: DigestFunction, digest: &WireDigest) -> Option<Digest> {
    Digest::parse(function, &digest.hash, digest.size_bytes).ok()
}
