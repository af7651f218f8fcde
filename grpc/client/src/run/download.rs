//! Downloads the outputs of an action into a directory:
//!
//! 1. List all files, directories and symlinks, and refuse paths that leave the directory.
//! 2. Create the directories.
//! 3. Download the files and verify their digests.
//! 4. Create the symlinks last, so that no file is written through one.

use crate::{
    node_client::{FieldBudget, NodeClient},
    progress::Progress,
    system::System,
    system_calls::{create_file, symlink},
};
use anyhow::{Context, anyhow, bail, ensure};
use base::{
    digest::{Digest, DigestFunction, Hasher},
    reapi::paths::resolve_output_path,
    tier::Tier,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::{
    reapi::{self, ActionResult, Directory, OutputDirectory, OutputSymlink},
    tree::EncodedTree,
};
use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    fs,
    io::{self, Write},
    path::{Component, Path, PathBuf},
};

/// Files, directories and symlinks of one action's outputs.
const ENTRIES_MAX: usize = 1_000_000;
/// Levels of one output directory.
const DEPTH_MAX: usize = 256;
/// Files to download at the same time.
const PARALLEL_READS: usize = 8;

/// What to create, with paths relative to the directory.
#[derive(Debug, Default)]
struct DownloadPlan {
    /// That of all digests.
    function: DigestFunction,
    directories: Vec<PathBuf>,
    files: Vec<(PathBuf, Digest, bool)>,
    symlinks: Vec<(PathBuf, String)>,
}

/// Writes all outputs of a result into `to` and replaces existing files.
///
/// # Errors
/// One line: an output has an invalid path, the node can't provide it, or `to` can't be written.
pub(crate) async fn download_outputs(
    node: &NodeClient,
    (function, result): (DigestFunction, &ActionResult),
    to: &Path,
) -> anyhow::Result<()> {
    let plan = plan_download(node, function, result).await?;
    plan.check_names(System::CURRENT)?;
    fs::create_dir_all(to).context("creating the directory")?;
    for directory in &plan.directories {
        let path = to.join(directory);
        fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
    }
    let progress = Progress::new(plan.files.iter().map(|(_, digest, _)| digest.size()).sum());
    let read = Cell::new(0);
    let report_bytes = |bytes: usize| {
        read.set(read.get() + bytes as u64);
        progress.set_position(read.get());
    };
    stream::iter(&plan.files)
        .map(|(path, digest, is_executable)| {
            let (path, mode) = (to.join(path), if *is_executable { 0o755 } else { 0o644 });
            let report_bytes = &report_bytes;
            async move {
                let downloaded = download_file(node, *digest, &path, (mode, report_bytes)).await;
                downloaded.with_context(|| path.display().to_string())
            }
        })
        .buffer_unordered(PARALLEL_READS)
        .try_collect::<()>()
        .await?;
    // Created last: no file is written through one of them.
    for (path, target) in &plan.symlinks {
        let path = to.join(path);
        let created = remove_existing(&path).and_then(|()| symlink(target, &path));
        created.with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// The paths of all outputs, as the action names them.
pub(crate) fn output_names(result: &ActionResult) -> BTreeSet<&str> {
    let files = result.output_files.iter().map(|file| file.path.as_str());
    let directories = result.output_directories.iter().map(|directory| directory.path.as_str());
    let symlinks = output_symlinks(result).map(|symlink| symlink.path.as_str());
    files.chain(directories).chain(symlinks).collect()
}

/// Each symlink once, although a server may list it in two fields.
#[expect(deprecated, reason = "what servers give to clients of API 2.0")]
fn output_symlinks(result: &ActionResult) -> impl Iterator<Item = &OutputSymlink> {
    let older = result.output_file_symlinks.iter().chain(&result.output_directory_symlinks);
    let mut seen = BTreeSet::new();
    result.output_symlinks.iter().chain(older).filter(move |symlink| seen.insert(&symlink.path))
}

async fn plan_download(
    node: &NodeClient,
    function: DigestFunction,
    result: &ActionResult,
) -> anyhow::Result<DownloadPlan> {
    let mut plan = DownloadPlan { function, ..DownloadPlan::default() };
    for file in &result.output_files {
        let digest = parse_output_digest(function, file.digest.as_ref())?;
        plan.add_file(output_path(&file.path)?, digest, file.is_executable)?;
    }
    for OutputSymlink { path, target, .. } in output_symlinks(result) {
        plan.add_symlink(output_path(path)?, target)?;
    }
    let mut budget = FieldBudget::new();
    for directory in &result.output_directories {
        let path = match resolve_output_path("", &directory.path)?.as_str() {
            "." => PathBuf::new(),
            path => path.into(),
        };
        plan.add_tree(path, read_tree(node, (function, directory), &mut budget).await?)?;
    }
    Ok(plan)
}

/// An output directory.
struct Tree {
    root: Option<Directory>,
    children: HashMap<Digest, Directory>,
}

/// Reads an output directory. A result that a client has uploaded may have its root alone.
async fn read_tree(
    node: &NodeClient,
    (function, directory): (DigestFunction, &OutputDirectory),
    budget: &mut FieldBudget,
) -> anyhow::Result<Tree> {
    let Some(root) =
        directory.root_directory_digest.as_ref().filter(|_| directory.tree_digest.is_none())
    else {
        let digest = parse_output_digest(function, directory.tree_digest.as_ref())?;
        let tree: Option<EncodedTree> = node.read_message(digest, budget).await?;
        let tree = tree.ok_or_else(|| anyhow!("the node does not have the tree {digest}"))?;
        let children = tree.directories(|child| function.digest(child)).collect();
        return Ok(Tree { root: tree.root, children });
    };
    let root = parse_output_digest(function, Some(root))?;
    let mut pending = vec![root];
    let mut children = HashMap::new();
    while let Some(digest) = pending.pop() {
        if children.contains_key(&digest) {
            continue;
        }
        ensure!(children.len() < ENTRIES_MAX, "more than {ENTRIES_MAX} outputs");
        let found: Option<Directory> = node.read_message(digest, budget).await?;
        let found =
            found.ok_or_else(|| anyhow!("the node does not have the directory {digest}"))?;
        for child in &found.directories {
            pending.push(parse_output_digest(function, child.digest.as_ref())?);
        }
        children.insert(digest, found);
    }
    Ok(Tree { root: children.get(&root).cloned(), children })
}

impl DownloadPlan {
    fn add_file(&mut self, path: PathBuf, digest: Digest, executable: bool) -> anyhow::Result<()> {
        self.add_parent(&path);
        self.files.push((path, digest, executable));
        self.check_count()
    }

    fn add_symlink(&mut self, path: PathBuf, target: &str) -> anyhow::Result<()> {
        self.add_parent(&path);
        // An empty target stands for the directory itself.
        let target = if target.is_empty() { "." } else { target };
        self.symlinks.push((path, target.to_owned()));
        self.check_count()
    }

    fn add_parent(&mut self, path: &Path) {
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        self.directories.extend(parent.map(Path::to_owned));
    }

    /// Refuses outputs that `system` can't store under their own names.
    fn check_names(&self, system: System) -> anyhow::Result<()> {
        let files = self.files.iter().map(|(path, ..)| path);
        let links = self.symlinks.iter().map(|(path, _)| path);
        let mut seen = HashMap::new();
        for path in self.directories.iter().chain(files).chain(links) {
            let is_valid = |part: Component<'_>| match part {
                Component::Normal(name) => system.is_file_name(&name.to_string_lossy()),
                _ => false,
            };
            ensure!(path.components().all(is_valid), "this system has no file name like {path:?}");
            let key = system.file_key(&system.portable_path(&path.to_string_lossy()));
            let other = *seen.entry(key).or_insert(path);
            ensure!(other == path, "{other:?} and {path:?} would be one file on this system");
        }
        Ok(())
    }

    /// Trees refer to directories by digest, so a small tree can stand for a huge number of files.
    fn check_count(&self) -> anyhow::Result<()> {
        let entries = self.directories.len() + self.files.len() + self.symlinks.len();
        ensure!(entries <= 2 * ENTRIES_MAX, "more than {ENTRIES_MAX} outputs");
        Ok(())
    }

    fn add_tree(&mut self, path: PathBuf, tree: Tree) -> anyhow::Result<()> {
        let function = self.function;
        let root = tree.root.as_ref().ok_or_else(|| anyhow!("the tree has no root"))?;
        let mut directories = vec![(path, root, 0)];
        while let Some((path, directory, depth)) = directories.pop() {
            ensure!(depth <= DEPTH_MAX, "{} is nested too deeply", path.display());
            for file in &directory.files {
                let digest = parse_output_digest(function, file.digest.as_ref())?;
                self.add_file(path.join(check_file_name(&file.name)?), digest, file.is_executable)?;
            }
            for symlink in &directory.symlinks {
                self.add_symlink(path.join(check_file_name(&symlink.name)?), &symlink.target)?;
            }
            for child_node in &directory.directories {
                let digest = parse_output_digest(function, child_node.digest.as_ref())?;
                let child = tree.children.get(&digest);
                let child =
                    child.ok_or_else(|| anyhow!("the tree lacks its directory {digest}"))?;
                directories.push((path.join(check_file_name(&child_node.name)?), child, depth + 1));
            }
            self.directories.push(path);
            self.check_count()?;
        }
        Ok(())
    }
}

fn parse_output_digest(
    function: DigestFunction,
    wire: Option<&reapi::Digest>,
) -> anyhow::Result<Digest> {
    let wire = wire.ok_or_else(|| anyhow!("an output has no digest"))?;
    Ok(Digest::parse(function, &wire.hash, wire.size_bytes)?)
}

/// Checks that a path stays below the directory.
fn output_path(path: &str) -> anyhow::Result<PathBuf> {
    let path = resolve_output_path("", path)?;
    ensure!(path != ".", "an output has no path");
    Ok(path.into())
}

/// Checks the name of a directory entry.
fn check_file_name(name: &str) -> anyhow::Result<&str> {
    output_path(name)?;
    if name.contains('/') {
        bail!("{name:?} is not a valid file name");
    }
    Ok(name)
}

/// Removes an existing file. A directory stays, and creating the file fails then.
fn remove_existing(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

async fn download_file(
    node: &NodeClient,
    digest: Digest,
    path: &Path,
    (mode, report_bytes): (u32, &impl Fn(usize)),
) -> anyhow::Result<()> {
    remove_existing(path)?;
    let mut file = create_file(path, mode)?;
    if digest.is_empty() {
        return Ok(());
    }
    let mut hasher = Hasher::new(digest.function());
    let mut pieces = node.blobs.read(digest, 0).await?;
    while let Some(piece) = pieces.try_next().await? {
        hasher.update(&piece);
        file.write_all(&piece)?;
        report_bytes(piece.len());
    }
    if hasher.finish() != digest {
        // The file has the wrong content.
        drop(fs::remove_file(path));
        bail!("the content of {digest} does not match its digest");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_that_a_system_cannot_tell_apart_are_refused() {
        for (paths, expected) in [
            (["a/b", "a/c"], [true, true, true]),
            (["a/Make", "a/make"], [true, false, false]),
            (["a/b", "a/nul"], [true, true, false]),
        ] {
            let mut plan = DownloadPlan::default();
            for path in paths {
                plan.add_file(path.into(), Digest::of(b""), false).unwrap();
            }
            let systems = [System::Linux, System::Macos, System::Windows];
            assert_eq!(systems.map(|it| plan.check_names(it).is_ok()), expected, "{paths:?}");
        }
    }
    use prost::Message;
    use proto::reapi::{DirectoryNode, FileNode};

    fn file(name: &str) -> FileNode {
        let digest = Some(protocol::reapi::digest_to_proto(&Digest::of(b"x")));
        FileNode { name: name.to_owned(), digest, ..FileNode::default() }
    }

    #[test]
    fn nothing_is_planned_outside_of_the_directory() {
        for bad in ["..", ".", "", "a/b", "/a", "a\0"] {
            let root = Directory { files: vec![file(bad)], ..Directory::default() };
            let tree = Tree { root: Some(root), children: HashMap::new() };
            assert!(DownloadPlan::default().add_tree("d".into(), tree).is_err(), "{bad:?}");
        }
        for bad in ["../a", "/a", "a/../../b", "", "."] {
            assert!(output_path(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_tree_that_names_itself_often_has_a_bound() {
        let mut children = vec![Directory { files: vec![file("f")], ..Directory::default() }];
        for _ in 0..40 {
            let child_node = Digest::of(&children[children.len() - 1].encode_to_vec());
            let node = |name: &str| DirectoryNode {
                name: name.to_owned(),
                digest: Some(protocol::reapi::digest_to_proto(&child_node)),
            };
            let directories = vec![node("a"), node("b")];
            children.push(Directory { directories, ..Directory::default() });
        }
        let root = children.pop();
        let children = children.into_iter().map(|one| (Digest::of(&one.encode_to_vec()), one));
        let tree = Tree { root, children: children.collect() };
        let error = DownloadPlan::default().add_tree(PathBuf::new(), tree).unwrap_err().to_string();
        assert!(error.contains("more than"), "{error}");
    }
}
