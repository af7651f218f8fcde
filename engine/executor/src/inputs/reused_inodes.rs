//! An action's execution root and output files are reused for the next action. Creating and
//! deleting an inode takes several times as long as inspecting it, and ext4 without a journal first
//! scans all recently deleted inodes.
//!
//! The next action must not see what the previous one did. So entries are unlinked, files are
//! truncated and timestamps are reset. All other attributes that an owner can change are compared
//! with a new inode's, and an inode that differs is not reused. Actions may not set attributes that
//! can't be read back: an inode's generation and write lifetime hint
//! (`engine/sandbox/src/seccomp`).
//!
//! This holds for ext4. Other file systems may keep more.

use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, FileType, IFlags, RawDir, SeekFrom, Timespec, Timestamps, UTIME_NOW},
    io::Errno,
};
use sandbox::ExtendedAttributes;
use std::{fs::File, mem::MaybeUninit, path::Path};

/// An execution root with more entries is not used again, nor a file of more bytes: to remove them
/// takes long, and the next action may wait.
const ENTRIES_MAX: usize = 16;
const BYTES_MAX: i64 = 1 << 20;

/// Room for the entries of a directory, also if all have the longest names.
const ENTRIES_BUFFER_BYTES: usize = 8 << 10;
/// The unit of `st_blocks`.
const BLOCK_BYTES: i64 = 512;

/// What the owner of an inode can change, besides its content and its times.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InodeState {
    mode: u32,
    owner: (u32, u32),
    links: u32,
    size: i64,
    /// Also counts space behind the end of a file.
    blocks: i64,
    flags: IFlags,
    attributes: ExtendedAttributes,
}

impl InodeState {
    /// The state of an open file or directory.
    ///
    /// # Errors
    /// As fstat(2) and [`ExtendedAttributes::of`].
    pub(crate) fn of(inode: impl AsFd) -> rustix::io::Result<Self> {
        let stat = rustix::fs::fstat(&inode)?;
        let flags = match rustix::fs::ioctl_getflags(&inode) {
            // The file system has none.
            Err(Errno::NOTTY) => IFlags::empty(),
            flags => flags?,
        };
        Ok(Self {
            mode: stat.st_mode,
            owner: (stat.st_uid, stat.st_gid),
            links: stat.st_nlink as u32,
            size: stat.st_size,
            blocks: stat.st_blocks,
            flags,
            attributes: ExtendedAttributes::of(&inode)?,
        })
    }

    /// Whether two directories have the same mode, flags and extended attributes.
    pub(crate) fn has_attributes_of(&self, other: &Self) -> bool {
        /// ext4 sets these by the size of a directory: for an index, extents, and inline data.
        const LAYOUT_FLAGS: u32 = 0x1000 | 0x8_0000 | 0x1000_0000;
        let has_flags = (self.flags.bits() ^ other.flags.bits()) & !LAYOUT_FLAGS == 0;
        has_flags && self.mode == other.mode && self.attributes == other.attributes
    }
}

/// Whether the file system at this path is known well enough.
pub(crate) fn can_reuse_inodes(path: &Path) -> bool {
    const EXT4_MAGIC: i64 = 0xEF53;
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == EXT4_MAGIC)
}

/// Empties a file of the last action. Returns whether it is like `new` now.
pub(crate) fn renew_file(file: &File, new: &InodeState) -> rustix::io::Result<bool> {
    let mut state = InodeState::of(file)?;
    if state.size.max(state.blocks * BLOCK_BYTES) > BYTES_MAX {
        return Ok(false);
    }
    if (state.size, state.blocks) != (new.size, new.blocks) {
        rustix::fs::ftruncate(file, 0)?;
        state = InodeState::of(file)?;
    }
    set_times(file)?;
    Ok(state == *new)
}

/// Empties a directory of the last action. Returns whether it is like `new` now.
pub(crate) fn renew_directory(directory: &OwnedFd, new: &InodeState) -> rustix::io::Result<bool> {
    // Somebody may have read it with this descriptor.
    rustix::fs::seek(directory, SeekFrom::Start(0))?;
    let mut buffer = [MaybeUninit::uninit(); ENTRIES_BUFFER_BYTES];
    let (mut entries, mut count) = (RawDir::new(directory, &mut buffer), 0);
    while let Some(entry) = entries.next() {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        count += 1;
        let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if count > ENTRIES_MAX || stat.st_size > BYTES_MAX {
            return Ok(false);
        }
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        // An error for a directory that has entries itself.
        rustix::fs::unlinkat(directory, name, flags)?;
    }
    set_times(directory)?;
    Ok(InodeState::of(directory)? == *new)
}

fn set_times(inode: impl AsFd) -> rustix::io::Result<()> {
    const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    rustix::fs::futimens(inode, &Timestamps { last_access: NOW, last_modification: NOW })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::directories::open_directory;
    use rustix::fs::{CWD, Mode, OFlags, XattrFlags};
    use std::{
        fs::{self, Permissions},
        io::Write,
        os::{fd::AsRawFd, unix::fs::PermissionsExt},
        time::{Duration, SystemTime},
    };

    /// What an action did, and whether the inode can be used again.
    type Cases<'a, T> = [(&'a str, &'a dyn Fn(&T), bool); 6];

    fn unnamed_file(directory: &Path) -> File {
        let flags = OFlags::TMPFILE | OFlags::RDWR;
        File::from(rustix::fs::open(directory, flags, Mode::from_raw_mode(0o600)).unwrap())
    }

    #[test]
    fn only_a_file_like_a_new_one_is_used_again() {
        let directory = tempfile::tempdir().unwrap();
        let named = directory.path().join("named");
        let link = |file: &File| {
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            rustix::fs::linkat(CWD, path, CWD, &named, AtFlags::SYMLINK_FOLLOW).unwrap();
        };
        let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        let cases: Cases<'_, File> = [
            ("nothing", &|_| {}, true),
            ("content", &|mut file| file.write_all(b"text").unwrap(), true),
            ("times", &|file| file.set_modified(long_ago).unwrap(), true),
            ("much content", &|file| file.set_len(2 << 20).unwrap(), false),
            ("a mode", &|file| file.set_permissions(Permissions::from_mode(0o640)).unwrap(), false),
            ("a name", &link, false),
        ];
        for (what, change, is_like_new) in cases {
            let file = unnamed_file(directory.path());
            let new = InodeState::of(&file).unwrap();
            change(&file);
            assert_eq!(renew_file(&file, &new).unwrap(), is_like_new, "{what}");
            if is_like_new {
                let metadata = file.metadata().unwrap();
                assert_eq!(metadata.len(), 0, "{what}");
                assert!(metadata.modified().unwrap() > long_ago, "{what}");
            }
        }
        let file = unnamed_file(directory.path());
        let new = InodeState::of(&file).unwrap();
        // Not every file system has attributes for users.
        if rustix::fs::fsetxattr(&file, "user.left", b"x", XattrFlags::empty()).is_ok() {
            assert!(!matches!(renew_file(&file, &new), Ok(true)));
        }
    }

    /// SELinux gives every new inode an attribute.
    #[test]
    fn an_attribute_of_a_new_inode_prevents_reuse_only_if_it_changes() {
        let directory = tempfile::tempdir().unwrap();
        let file = unnamed_file(directory.path());
        let set_label =
            |label: &[u8]| rustix::fs::fsetxattr(&file, "user.label", label, XattrFlags::empty());
        if set_label(b"new").is_err() {
            return println!("SKIPPED: this kernel has no user attributes on this file system");
        }
        let new = InodeState::of(&file).unwrap();
        assert!(renew_file(&file, &new).unwrap());
        set_label(b"old").unwrap();
        assert!(!renew_file(&file, &new).unwrap());
    }

    #[test]
    fn only_a_directory_like_a_new_one_is_used_again() {
        let parent = tempfile::tempdir().unwrap();
        let cases: Cases<'_, Path> = [
            ("nothing", &|_| {}, true),
            (
                "some entries",
                &|root| {
                    fs::write(root.join("file"), "text").unwrap();
                    fs::create_dir(root.join("directory")).unwrap();
                    std::os::unix::fs::symlink("/", root.join("link")).unwrap();
                },
                true,
            ),
            ("a tree", &|root| fs::create_dir_all(root.join("a/b")).unwrap(), false),
            (
                "many entries",
                &|root| (0..20).for_each(|n| fs::write(root.join(n.to_string()), "").unwrap()),
                false,
            ),
            (
                "a large file",
                &|root| File::create(root.join("large")).unwrap().set_len(2 << 20).unwrap(),
                false,
            ),
            (
                "a mode",
                &|root| fs::set_permissions(root, Permissions::from_mode(0o700)).unwrap(),
                false,
            ),
        ];
        for (number, (what, change, is_like_new)) in cases.into_iter().enumerate() {
            let path = parent.path().join(number.to_string());
            fs::create_dir(&path).unwrap();
            let directory = open_directory(CWD, &path).unwrap();
            let new = InodeState::of(&directory).unwrap();
            change(&path);
            // As if somebody had read it.
            let mut buffer = [MaybeUninit::uninit(); ENTRIES_BUFFER_BYTES];
            while RawDir::new(&directory, &mut buffer).next().is_some() {}
            let is_renewed = matches!(renew_directory(&directory, &new), Ok(true));
            assert_eq!(is_renewed, is_like_new, "{what}");
            assert!(!is_renewed || fs::read_dir(&path).unwrap().next().is_none(), "{what}");
        }
    }
}
