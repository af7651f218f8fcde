//! Stores the files of an output directory, and describes it as REAPI's messages.

use crate::outputs::{
    collector::{OutputCollector, OutputLocation, read_link, wrong_kind_error},
    hash_large_files::LARGE_FILE_BYTES_MIN,
    store_file::OutputContent,
};
use action::{ExecError, output_spec::OutputKind};
use base::digest::{Digest, HashedBlob, digest_message};
use bytes::Bytes;
use prost::Message;
use proto::reapi::{
    Directory, DirectoryNode, FileNode, OutputDirectory, SymlinkNode, Tree,
    command::OutputDirectoryFormat,
};
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Dir, FileType, Mode, OFlags},
    io::Errno,
};
use std::collections::BTreeMap;

/// Small files of a directory that are read and then hashed side by side.
const FILES_HASHED_TOGETHER: usize = 32;
/// Levels of one output directory.
const OUTPUT_DEPTH_MAX: usize = 256;

/// An entry of an output directory.
struct OutputEntry {
    kind: FileType,
    is_executable: bool,
    size: u64,
}

/// An output directory as a message.
struct CollectedDirectory {
    directory: Directory,
    encoded: Bytes,
    digest: Digest,
}

impl OutputCollector<'_> {
    pub(crate) fn collect_directory(
        &mut self,
        location: &OutputLocation<'_>,
        format: OutputDirectoryFormat,
    ) -> Result<OutputDirectory, ExecError> {
        let OutputLocation { parent, name, output, .. } = location;
        if output.kind == OutputKind::File {
            return Err(wrong_kind_error(&output.path, "a directory"));
        }
        let mut subdirectories = BTreeMap::new();
        let root =
            self.collect_tree(open_output_directory(parent, name)?, &mut subdirectories, 0)?;
        let mut collected = OutputDirectory { path: output.path.clone(), ..Default::default() };
        if format != OutputDirectoryFormat::TreeOnly {
            for directory in subdirectories.values().chain([&root]) {
                self.store_bytes(directory.encoded.clone())?;
            }
            collected.root_directory_digest = Some(digest_message(&root.digest));
        }
        let children = subdirectories.into_values().map(|collected| collected.directory).collect();
        let tree = Tree { root: Some(root.directory), children };
        let encoded = Bytes::from(tree.encode_to_vec());
        if encoded.len() as u64 > self.limits.tree_bytes_max {
            let message =
                format!("output directory {:?} is too large (limits.tree_bytes_max)", output.path);
            return Err(ExecError::TooLarge(message));
        }
        // Stored for every format: the action cache finds the outputs of a result by its trees, and
        // a client may be given more than it asked for.
        collected.tree_digest = Some(digest_message(&self.store_bytes(encoded)?));
        Ok(collected)
    }

    /// Stores the files of a directory, and returns it as a message. Its subdirectories are added
    /// to `subdirectories`; sorted by digest, so that equal trees have equal bytes.
    fn collect_tree(
        &mut self,
        fd: OwnedFd,
        subdirectories: &mut BTreeMap<Digest, CollectedDirectory>,
        depth: usize,
    ) -> Result<CollectedDirectory, ExecError> {
        if depth > OUTPUT_DEPTH_MAX {
            let message =
                format!("an output directory is nested more than {OUTPUT_DEPTH_MAX} levels deep");
            return Err(ExecError::TooLarge(message));
        }
        let mut directory = Directory::default();
        let entries = self.list_directory(&fd)?;
        let large = entries.iter().filter(|(_, entry)| {
            entry.kind == FileType::RegularFile && entry.size >= LARGE_FILE_BYTES_MIN
        });
        self.hash_large_files(&fd, large.map(|(name, entry)| (name.clone(), entry.size)).collect());
        // Subdirectories last, so that no file waits in memory while they are collected.
        let (directories, files): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|(_, entry)| entry.kind == FileType::Directory);
        let mut small_files = Vec::new();
        for (name, OutputEntry { kind, is_executable, size }) in
            files.into_iter().chain(directories)
        {
            match kind {
                FileType::RegularFile => {
                    let digest = match self.read_or_store_file(&fd, &name, size)? {
                        OutputContent::Stored(digest) => Some(digest_message(&digest)),
                        OutputContent::Omitted => continue,
                        OutputContent::Read(bytes) => {
                            small_files.push((directory.files.len(), bytes));
                            None
                        }
                    };
                    let node = FileNode { name, digest, is_executable, ..Default::default() };
                    directory.files.push(node);
                    if small_files.len() == FILES_HASHED_TOGETHER {
                        self.store_small_files(&mut small_files, &mut directory.files)?;
                    }
                }
                FileType::Directory => {
                    self.store_small_files(&mut small_files, &mut directory.files)?;
                    let child = open_output_directory(&fd, &name)?;
                    let child = self.collect_tree(child, subdirectories, depth + 1)?;
                    let digest = Some(digest_message(&child.digest));
                    directory.directories.push(DirectoryNode { name, digest });
                    subdirectories.insert(child.digest, child);
                }
                FileType::Symlink => {
                    let target = read_link(&fd, &name)?;
                    if self.has_secret(&name, &target)? {
                        continue;
                    }
                    directory.symlinks.push(SymlinkNode { name, target, ..Default::default() });
                }
                _ => self.left_out.add(&name, kind),
            }
        }
        self.store_small_files(&mut small_files, &mut directory.files)?;
        let encoded = Bytes::from(directory.encode_to_vec());
        let digest = self.function.digest(&encoded);
        Ok(CollectedDirectory { directory, encoded, digest })
    }

    /// Stores the contents of small files, and enters their digests into `nodes`, each at the index
    /// that it has in `files`.
    fn store_small_files(
        &mut self,
        files: &mut Vec<(usize, Bytes)>,
        nodes: &mut [FileNode],
    ) -> Result<(), ExecError> {
        let (indexes, contents): (Vec<usize>, _) = files.drain(..).unzip();
        for (index, blob) in indexes.into_iter().zip(HashedBlob::each(self.function, contents)) {
            nodes[index].digest = Some(digest_message(&self.store_hashed(blob)?));
        }
        Ok(())
    }

    /// The entries of a directory, sorted by name as in a canonical Directory message.
    fn list_directory(&mut self, fd: &OwnedFd) -> Result<BTreeMap<String, OutputEntry>, ExecError> {
        let mut entries = BTreeMap::new();
        for entry in Dir::read_from(fd)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let name = name.to_str().map_err(|_| {
                ExecError::InvalidOutput(format!("output file name {name:?} is not UTF-8"))
            })?;
            self.entries += 1;
            let files_max = self.limits.output_files_max;
            if self.entries > files_max {
                return Err(ExecError::TooLarge(format!(
                    "more than {files_max} output files (execution.output_files_max)"
                )));
            }
            if self.has_secret(name, name)? {
                continue;
            }
            let stat = rustix::fs::statat(fd, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let kind = FileType::from_raw_mode(stat.st_mode);
            let size = u64::try_from(stat.st_size).unwrap_or(0);
            let is_executable = self.is_executable(&stat);
            entries.insert(name.to_owned(), OutputEntry { kind, is_executable, size });
        }
        Ok(entries)
    }
}

fn open_output_directory(parent: &OwnedFd, name: &str) -> Result<OwnedFd, ExecError> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(parent, name, flags, Mode::empty()) {
        // The action has removed its own access.
        Err(Errno::ACCESS) => {
            rustix::fs::chmodat(parent, name, Mode::RWXU, AtFlags::empty())?;
            Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
        }
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use action::ExecLimits;
    use base::digest::DigestFunction;
    use rustix::event::{EventfdFlags, eventfd};
    use std::fs;

    #[test]
    fn every_file_has_the_digest_of_its_own_content() {
        let directory = tempfile::tempdir().unwrap();
        let counts = [("", 2 * FILES_HASHED_TOGETHER + 5), ("a", 1), ("a/b", 0), ("z", 33)];
        for (path, files) in counts {
            fs::create_dir_all(directory.path().join(path)).unwrap();
            for file in 0..files {
                let path = directory.path().join(path).join(format!("file {file}"));
                fs::write(path, file.to_string().repeat(file)).unwrap();
            }
        }
        DigestFunction::ALL.into_iter().for_each(|function| check_digests(&directory, function));
    }

    fn check_digests(directory: &tempfile::TempDir, function: DigestFunction) {
        let (cores, limits) =
            (cache::Cache::stopped().cas("", cache::Access::Local), ExecLimits::for_tests());
        let root = OwnedFd::from(fs::File::open(directory.path()).unwrap());
        let cancel = eventfd(0, EventfdFlags::CLOEXEC).unwrap();
        let mut collector =
            OutputCollector::new(&cores, &limits, (&root, directory.path()), &cancel);
        collector.function = function;
        let mut subdirectories = BTreeMap::new();
        let collected =
            collector.collect_tree(root.try_clone().unwrap(), &mut subdirectories, 0).unwrap();
        let mut found: Vec<_> = subdirectories.into_values().chain([collected]).collect();
        found.sort_by_key(|collected| collected.directory.files.len());
        let found = found.iter().map(|collected| &collected.directory.files);
        for (files, count) in found.zip([0, 1, 33, 2 * FILES_HASHED_TOGETHER + 5]) {
            assert_eq!(files.len(), count);
            assert!(files.is_sorted_by_key(|file| &file.name));
            for file in files {
                let number: usize = file.name[5..].parse().unwrap();
                let expected = function.digest(number.to_string().repeat(number).as_bytes());
                assert_eq!(file.digest, Some(digest_message(&expected)), "{}", file.name);
            }
        }
    }
}
