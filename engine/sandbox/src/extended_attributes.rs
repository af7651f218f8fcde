//! Reads the extended attributes of an inode, to find out whether an action has changed them. A new
//! inode may have some already: SELinux labels every inode.

use std::os::fd::AsFd;

/// Limits of all names together, and of each value. They leave space for a security label.
const NAMES_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 1024;

/// The names and values of all extended attributes of an inode, including access control lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExtendedAttributes(Vec<(Vec<u8>, Vec<u8>)>);

impl ExtendedAttributes {
    /// The attributes of an open file or directory.
    ///
    /// # Errors
    /// As flistxattr(2) and fgetxattr(2); `RANGE` if they are larger than those of a new inode.
    pub fn of(inode: impl AsFd) -> rustix::io::Result<Self> {
        let mut names = [0_u8; NAMES_BYTES_MAX];
        let length = rustix::fs::flistxattr(&inode, &mut names)?;
        let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
        let attributes = names.map(|name| {
            let mut value = [0_u8; VALUE_BYTES_MAX];
            let length = rustix::fs::fgetxattr(&inode, name, &mut value)?;
            Ok((name.to_vec(), value[..length].to_vec()))
        });
        attributes.collect::<rustix::io::Result<_>>().map(Self)
    }
}
