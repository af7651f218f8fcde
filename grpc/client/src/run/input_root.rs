//! Makes an input root of a local directory. Symlinks are kept as symlinks, never followed.

use crate::{
    run::{
        action::add_message,
        upload::{BlobSource, BlobSources},
    },
    system::System,
    system_calls::mode_of,
};
use anyhow::{Context, anyhow, bail, ensure};
use base::{
    digest::{Digest, DigestFunction, Hasher},
    limits::BLOB_READ_BYTES,
};
use proto::reapi::{Directory, DirectoryNode, FileNode, SymlinkNode};
use protocol::reapi::digest_to_proto;
use std::{
    collections::BTreeMap,
    fs::{self, FileType},
    io::{self, BufRead, BufReader},
    path::Path,
};

/// Files, directories and symlinks of one input root.
const ENTRIES_MAX: usize = 1_000_000;
/// Levels of directories.
const DEPTH_MAX: usize = 256;

/// Reads the directory and all below it, and adds its blobs to `blobs`.
///
/// # Errors
/// Something can't be read, or is no file, directory or symlink.
pub(crate) fn read_input_root(
    function: DigestFunction,
    directory: &Path,
    blobs: &mut BlobSources,
) -> anyhow::Result<Digest> {
    InputRootReader { function, blobs, entries: 0 }.add_directory(directory, 0)
}

struct InputRootReader<'a> {
    function: DigestFunction,
    blobs: &'a mut BlobSources,
    entries: usize,
}

impl InputRootReader<'_> {
    fn add_directory(&mut self, path: &Path, depth: usize) -> anyhow::Result<Digest> {
        ensure!(depth <= DEPTH_MAX, "{} is nested too deeply", path.display());
        let mut message = Directory::default();
        for (name, kind) in self.list_directory(path)? {
            let path = path.join(&name);
            if kind.is_dir() {
                let digest = Some(digest_to_proto(&self.add_directory(&path, depth + 1)?));
                message.directories.push(DirectoryNode { name, digest });
            } else if kind.is_symlink() {
                let target = fs::read_link(&path).with_context(|| path_text(&path))?;
                let target = target.into_os_string().into_string();
                let target = target.map_err(|_| anyhow!("{}: not UTF-8", path.display()))?;
                let target = System::CURRENT.portable_path(&target).into_owned();
                message.symlinks.push(SymlinkNode { name, target, ..Default::default() });
            } else if kind.is_file() {
                message.files.push(self.add_file(&path, name).with_context(|| path_text(&path))?);
            } else {
                bail!("{} is not a file, directory or symlink", path.display());
            }
        }
        Ok(add_message(self.function, &message, self.blobs))
    }

    /// The entries sorted by name, as the protocol requires.
    fn list_directory(&mut self, path: &Path) -> anyhow::Result<BTreeMap<String, FileType>> {
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(path).with_context(|| path_text(path))? {
            let entry = entry.with_context(|| path_text(path))?;
            self.entries += 1;
            ensure!(self.entries <= ENTRIES_MAX, "more than {ENTRIES_MAX} inputs");
            let name = entry.file_name().into_string();
            let name = name.map_err(|name| anyhow!("{name:?} is not UTF-8"))?;
            entries.insert(name, entry.file_type().with_context(|| path_text(path))?);
        }
        Ok(entries)
    }

    fn add_file(&mut self, path: &Path, name: String) -> io::Result<FileNode> {
        let mut file = BufReader::with_capacity(BLOB_READ_BYTES, fs::File::open(path)?);
        let is_executable = System::CURRENT.is_executable(mode_of(&file.get_ref().metadata()?));
        let mut hasher = Hasher::new(self.function);
        while let piece @ [_, ..] = file.fill_buf()? {
            hasher.update(piece);
            let length = piece.len();
            file.consume(length);
        }
        let digest = hasher.finish();
        self.blobs.insert(digest, BlobSource::File(path.to_owned()));
        let digest = Some(digest_to_proto(&digest));
        Ok(FileNode { name, digest, is_executable, ..Default::default() })
    }
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::digest_from_proto;
    use prost::Message;
    use std::os::unix::fs::PermissionsExt;

    fn message(blobs: &BlobSources, digest: Digest) -> Directory {
        let Some(BlobSource::Bytes(bytes)) = blobs.get(&digest) else { panic!("{digest}") };
        Directory::decode(bytes.clone()).unwrap()
    }

    #[test]
    fn a_directory_becomes_messages_that_are_canonical() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir(at("d")).unwrap();
        fs::write(at("z"), "same").unwrap();
        fs::write(at("d/a"), "same").unwrap();
        fs::set_permissions(at("d/a"), fs::Permissions::from_mode(0o755)).unwrap();
        std::os::unix::fs::symlink("../nowhere", at("link")).unwrap();
        let (function, mut blobs) = (DigestFunction::Blake3, BlobSources::new());
        let root = read_input_root(function, directory.path(), &mut blobs).unwrap();
        let root = message(&blobs, root);
        assert_eq!(root.files[0].name, "z");
        assert_eq!((&*root.symlinks[0].name, &*root.symlinks[0].target), ("link", "../nowhere"));
        assert!(!root.files[0].is_executable);
        let child = digest_from_proto(function, root.directories[0].digest.as_ref()).unwrap();
        let child = message(&blobs, child);
        assert!(child.files[0].is_executable);
        assert_eq!(child.files[0].digest, root.files[0].digest);
        // Two directories, and one file content.
        assert_eq!(blobs.len(), 3);
    }

    #[test]
    fn what_can_be_no_input_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let _held = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let error_of = |path: &Path| {
            let read = read_input_root(DigestFunction::Sha256, path, &mut BlobSources::new());
            read.unwrap_err().to_string()
        };
        let error = error_of(directory.path());
        assert!(error.contains("socket is not a file"), "{error}");
        let error = error_of(&directory.path().join("absent"));
        assert!(error.contains("absent"), "{error}");
    }
}
