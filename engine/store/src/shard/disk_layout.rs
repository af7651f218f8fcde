//! The files on one disk of a store. They do not depend on the number of shards, which can change
//! at each start.
//!
//! ```text
//! DATA/FORMAT          the version of this layout: 2; 4 with compression; 5 with several disks
//! DATA/DISK            with several disks: the ID of this one, and the manifest of all
//! DATA/PROBE           rewritten to test the disk
//! DATA/HINTS.SHARD     when each entry was last used, and how far the scrub is
//! DATA/RESULTS.SEGMENT action results in earlier segments are invalid
//! DATA/LOCK            held while a node runs
//! DATA/RETENTION       how long the store keeps unused blobs, for `ringforge doctor`
//! DATA/segments/       00000001.seg …   small blobs and action results
//! DATA/cas/ab/         abcd…            a blob in a file of its own, 0644
//!                      abcd….x          the same blob for execution, 0755
//!                      abcd….blake3     one whose hash is by BLAKE3; with .x for execution
//!                      abcd….SIZE.zst   a compressed one, and the size of the blob
//! DATA/exec/           execution roots; new at each start
//! DATA/trees/          the input cache; new at each start
//! DATA/images/         container images from registries, unpacked
//! DATA/trash/          what an earlier process has left of both, until it is removed
//! DATA/backlog/        uploads that an upstream cache still has to get
//! DATA/UPSTREAM        since when the store has an upstream, in microseconds since 1970
//! DATA/builds/         the calls of builds, and the index of all builds
//! DATA/invocations/    the build events of Bazel
//! DATA/findings/       non-reproducible actions, and runs of tests
//! DATA/team/           in the Helm chart: the node's certificate and the team's tokens
//! ```

use crate::{blob::BlobLocation, shard::directory_access::create_private_directory};
use base::digest::{Digest, DigestFunction};
use runtime::{device::is_unreadable, file_system::FileSystem};
use rustix::fs::{FlockOperation, Mode, OFlags};
use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// The content of FORMAT.
pub(crate) const STORE_FORMAT: &str = "ringforge store 2\n";
/// The same for a store that may have compressed blobs. Earlier versions refuse it: they would
/// remove these blobs.
const COMPRESSED_STORE_FORMAT: &str = "ringforge store 4\n";
/// The same for one whose compressed blobs are all in frames of the node's own.
const FRAMES_STORE_FORMAT: &str = "ringforge store 3\n";
/// The same for a disk that has been one of several. It may have compressed blobs, and only the
/// manifest says which of its action results are valid.
const SHARED_STORE_FORMAT: &str = "ringforge store 5\n";
/// All formats that can be opened.
const STORE_FORMATS: [&str; 4] =
    [STORE_FORMAT, FRAMES_STORE_FORMAT, COMPRESSED_STORE_FORMAT, SHARED_STORE_FORMAT];
/// An operator creates this file to declare a directory a disk. OpenStack Swift uses the same name.
pub(crate) const MOUNT_MARKER: &str = ".ismount";
/// What a directory without a store may hold: the remains of a start that was killed before it
/// wrote FORMAT, and what file systems and the Helm chart put into a new volume.
const HARMLESS_ENTRIES: [&str; 7] =
    ["LOCK", "FORMAT.new", "lost+found", ".snapshot", ".zfs", MOUNT_MARKER, "team"];
/// File sizes are rounded up to this on the disk.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// Mode of a blob's file. Nobody else may write to it.
pub const MODE_PLAIN: u32 = 0o644;

/// In the names of files whose hash is by BLAKE3.
const BLAKE3_SUFFIX: &str = ".blake3";
/// Ends the names of compressed files.
const COMPRESSED_SUFFIX: &str = ".zst";

/// The paths in a store.
#[derive(Clone, Debug)]
pub struct StoreLayout {
    root: PathBuf,
}

/// The lock on a store, released when this is dropped.
#[derive(Debug)]
pub struct StoreLock {
    _file: File,
}

impl StoreLayout {
    /// The layout of the store in `root`.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Whether there is a store, of any format.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.root.join("FORMAT").metadata().map_or_else(|error| is_unreadable(&error), |_| true)
    }

    /// Locks the store for this process, and creates it if the directory is empty.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock, `InvalidData` if the store has another format;
    /// or as [`Self::check_access`].
    pub fn lock(&self) -> io::Result<StoreLock> {
        self.check_access()?;
        fs::create_dir_all(&self.root)?;
        self.check_is_store()?;
        // Actions see only what is mounted for them, and no other user needs access.
        self.close_own_root()?;
        // Any user who can open the file can hold the lock.
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        let file = File::from(rustix::fs::open(self.lock_path(), flags, mode)?);
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        self.create_directories()?;
        Ok(StoreLock { _file: file })
    }

    /// Refuses a directory with other content, because a start removes files that do not belong to
    /// a store.
    ///
    /// # Errors
    /// `InvalidData` for such a directory; as readdir(3).
    pub fn check_is_store(&self) -> io::Result<()> {
        if self.exists() {
            return Ok(());
        }
        for entry in fs::read_dir(&self.root)? {
            let name = entry?.file_name();
            if !HARMLESS_ENTRIES.iter().any(|harmless| name == *harmless) {
                let message = format!("it is neither a store nor empty (it contains {name:?})");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(())
    }

    fn create_directories(&self) -> io::Result<()> {
        let format = self.root.join("FORMAT");
        match fs::read_to_string(&format) {
            Ok(found) if STORE_FORMATS.contains(&found.as_str()) => {}
            Ok(found) => {
                let message = format!(
                    "unsupported store format: {} contains {found:?}, expected {STORE_FORMAT:?}",
                    format.display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.write_format(STORE_FORMAT)?
            }
            Err(error) if is_unreadable(&error) => {
                tracing::error!(file = %format.display(), %error, "I/O error");
            }
            Err(error) => return Err(error),
        }
        create_private_directory(&self.segments_directory())?;
        create_private_directory(&self.blobs_directory())?;
        for prefix in 0..=u8::MAX {
            match fs::create_dir(self.blob_directory(prefix)) {
                // Recovery reports a damaged one.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) if is_unreadable(&error) => {}
                created => created?,
            }
        }
        create_private_directory(&self.exec_directory())
    }

    /// Whether the store was ever opened to compress blobs.
    ///
    /// # Errors
    /// As read(2).
    pub fn may_have_compressed_blobs(&self) -> io::Result<bool> {
        Ok(self.read_format(&FileSystem::real())? != Some(STORE_FORMAT))
    }

    /// Whether the disk has been one of several.
    pub(crate) fn was_shared(&self, files: &FileSystem) -> io::Result<bool> {
        Ok(self.read_format(files)? == Some(SHARED_STORE_FORMAT))
    }

    /// `None` if FORMAT is unreadable.
    fn read_format(&self, files: &FileSystem) -> io::Result<Option<&'static str>> {
        let mut found = [0; STORE_FORMAT.len()];
        let file = files.open(&self.root.join("FORMAT"));
        match file.and_then(|file| file.read_exact_at(&mut found, 0)) {
            Ok(()) => Ok(STORE_FORMATS.into_iter().find(|format| format.as_bytes() == found)),
            Err(error) if is_unreadable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Has earlier versions refuse this store, which may get compressed blobs now.
    pub(crate) fn allow_compressed_blobs(&self, files: &FileSystem) -> io::Result<()> {
        self.raise_format(files, COMPRESSED_STORE_FORMAT)
    }

    /// Has earlier versions refuse this disk, which is one of several now.
    pub(crate) fn mark_shared(&self, files: &FileSystem) -> io::Result<()> {
        self.raise_format(files, SHARED_STORE_FORMAT)
    }

    /// This takes no room on a full disk, and can't be done by half: one byte changes.
    fn raise_format(&self, files: &FileSystem, format: &str) -> io::Result<()> {
        if self.read_format(files)?.is_none_or(|found| found >= format) {
            return Ok(());
        }
        let file = files.open_to_write(&self.root.join("FORMAT"))?;
        file.write_all_at(format.as_bytes(), 0)?;
        file.fdatasync()
    }

    /// Writes FORMAT so that it is as before or complete, even after a crash.
    fn write_format(&self, format: &str) -> io::Result<()> {
        let beside = self.root.join("FORMAT.new");
        let mut file = File::create(&beside)?;
        file.write_all(format.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, self.root.join("FORMAT"))?;
        File::open(&self.root)?.sync_all()
    }

    /// The directory of the store.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn lock_path(&self) -> PathBuf {
        self.root.join("LOCK")
    }

    pub(crate) fn manifest_path(&self) -> PathBuf {
        self.root.join("DISK")
    }

    /// Holds how long the store keeps unused blobs.
    pub(crate) fn retention_path(&self) -> PathBuf {
        self.root.join("RETENTION")
    }

    /// Where execution roots lie.
    #[must_use]
    pub fn exec_directory(&self) -> PathBuf {
        self.root.join("exec")
    }

    /// Where the input cache lies. Its owner creates the directory.
    #[must_use]
    pub fn input_cache_directory(&self) -> PathBuf {
        self.root.join("trees")
    }

    /// Where fetched container images lie. Their owner creates the directory.
    #[must_use]
    pub fn images_directory(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Where the leftovers of an earlier process are moved to. Their remover creates the directory.
    #[must_use]
    pub fn trash_directory(&self) -> PathBuf {
        self.root.join("trash")
    }

    pub(crate) fn segments_directory(&self) -> PathBuf {
        self.root.join("segments")
    }

    pub(crate) fn segment_path(&self, id: u32) -> PathBuf {
        self.segments_directory().join(format!("{id:08x}.seg"))
    }

    /// The number in a segment's file name.
    pub(crate) fn parse_segment_name(name: &str) -> Option<u32> {
        let id = u32::from_str_radix(name.strip_suffix(".seg")?, 16).ok()?;
        // Refuses other spellings of the same number. No segment has the last number.
        (id != u32::MAX && name == format!("{id:08x}.seg")).then_some(id)
    }

    /// Holds a directory of files for each first byte of a hash.
    #[must_use]
    pub fn blobs_directory(&self) -> PathBuf {
        self.root.join("cas")
    }

    pub(crate) fn blob_directory(&self, prefix: u8) -> PathBuf {
        self.blobs_directory().join(format!("{prefix:02x}"))
    }

    /// The path of a blob's file, if `location` is one.
    pub(crate) fn blob_path(&self, digest: &Digest, location: BlobLocation) -> PathBuf {
        let mut name = digest.hex();
        if digest.function() == DigestFunction::Blake3 {
            name.push_str(BLAKE3_SUFFIX);
        }
        match location {
            BlobLocation::Segment | BlobLocation::PlainFile => {}
            BlobLocation::ExecutableFile => name.push_str(".x"),
            BlobLocation::CompressedFile => {
                name.push_str(&format!(".{}{COMPRESSED_SUFFIX}", digest.size()));
            }
        }
        self.blob_directory(digest.hash()[0]).join(name)
    }

    /// The blob whose file has this name and length, and which of its files this is.
    pub(crate) fn parse_blob_file(name: &str, length: u64) -> Option<(Digest, BlobLocation)> {
        let digest = |name: &str, size: u64| {
            let (function, hash, executable) = Self::parse_blob_name(name)?;
            let digest = Digest::parse(function, hash, i64::try_from(size).ok()?).ok()?;
            Some((digest, BlobLocation::of_file(executable)))
        };
        let Some(compressed_name) = name.strip_suffix(COMPRESSED_SUFFIX) else {
            return digest(name, length);
        };
        let (plain_name, size) = compressed_name.rsplit_once('.')?;
        // Refuses other spellings of the same size.
        let size = size.parse().ok().filter(|number: &u64| number.to_string() == size)?;
        let (digest, location) = digest(plain_name, size)?;
        (location == BlobLocation::PlainFile).then_some((digest, BlobLocation::CompressedFile))
    }

    /// The digest function and the hash in the name of a blob's file that is not compressed, and
    /// whether it is the executable one.
    pub fn parse_blob_name(name: &str) -> Option<(DigestFunction, &str, bool)> {
        let (plain_name, executable) = match name.strip_suffix(".x") {
            Some(plain_name) => (plain_name, true),
            None => (name, false),
        };
        let (function, hash) = match plain_name.strip_suffix(BLAKE3_SUFFIX) {
            Some(hash) => (DigestFunction::Blake3, hash),
            None => (DigestFunction::Sha256, plain_name),
        };
        (hash.len() == 64).then_some((function, hash, executable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_name_of_a_file_says_which_blob_it_is() {
        let layout = StoreLayout::new(Path::new("/store"));
        for digest in DigestFunction::ALL.map(|function| function.digest(b"abc")) {
            for location in BlobLocation::FILES {
                let path = layout.blob_path(&digest, location);
                let name = path.file_name().unwrap().to_str().unwrap();
                let length = if location == BlobLocation::CompressedFile { 99 } else { 3 };
                assert_eq!(StoreLayout::parse_blob_file(name, length), Some((digest, location)));
            }
        }
        let hash = Digest::of(b"abc").hex();
        for other in [".zst", ".03.zst", ".+3.zst", ".x.3.zst", ".3.zst.x", ".3", ".-3.zst"] {
            assert_eq!(StoreLayout::parse_blob_file(&format!("{hash}{other}"), 3), None, "{other}");
        }
    }

    #[test]
    fn a_store_with_compressed_blobs_has_another_format() {
        let directory = tempfile::tempdir().unwrap();
        let layout = StoreLayout::new(directory.path());
        let format = || fs::read_to_string(directory.path().join("FORMAT")).unwrap();
        drop(layout.lock().unwrap());
        assert_eq!(format(), STORE_FORMAT);
        for earlier in STORE_FORMATS {
            fs::write(directory.path().join("FORMAT"), earlier).unwrap();
            drop(layout.lock().unwrap());
            assert_eq!(format(), earlier);
            assert_eq!(layout.may_have_compressed_blobs().unwrap(), earlier != STORE_FORMAT);
            let inode = || fs::metadata(directory.path().join("FORMAT")).unwrap().ino();
            let before = inode();
            layout.allow_compressed_blobs(&FileSystem::real()).unwrap();
            assert_eq!(inode(), before, "a full disk has no room for another file");
            drop(layout.lock().unwrap());
            assert_eq!(format(), COMPRESSED_STORE_FORMAT.max(earlier));
            assert!(layout.may_have_compressed_blobs().unwrap());
        }
    }
}
