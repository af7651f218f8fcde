//! The files in /etc that must not be the host's. All are generated, but if the action may use the
//! network, resolv.conf is the host's, and so are the names in hosts. passwd and group also have
//! the accounts of the action's image.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::symlink,
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags, ResolveFlags},
    io::Errno,
};

use crate::{
    identity::{DEFAULT_HOME, HOST_NAME, MACHINE_ID},
    spec::{InsideIds, InsideUser, SandboxTemplate},
};

/// The entries of root and nobody. Files of users that do not exist in the sandbox seem to belong
/// to nobody.
const PASSWD: [&str; 2] =
    ["root:x:0:0:root:/root:/bin/sh", "nobody:x:65534:65534:nobody:/nonexistent:/bin/false"];
const GROUP: [&str; 2] = ["root:x:0:", "nogroup:x:65534:"];
const NSSWITCH: &str = "passwd: files\ngroup: files\nhosts: files dns\n\
    services: files\nprotocols: files\n";

/// Largest file that is copied from the host, in bytes.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Bytes that are read of an image's passwd or group. Both must fit into the root of the sandbox.
const ACCOUNT_BYTES_MAX: u64 = 256 << 10;
/// openat2(2) fails on a path with `..` while any process renames or mounts anything.
const OPEN_ATTEMPTS_MAX: usize = 1000;

/// Names of the generated files, and last that of a symlink.
pub(crate) const FILE_NAMES: [&str; 8] =
    ["passwd", "group", "hosts", "hostname", "machine-id", "nsswitch.conf", "resolv.conf", "mtab"];

/// The contents that depend on the host or the image.
pub(crate) struct EtcFiles {
    passwd: String,
    group: String,
    hosts: String,
    resolver: String,
}

impl EtcFiles {
    /// Reads the host's name resolution and the image's accounts, while the host's root is still
    /// visible.
    pub(crate) fn read(template: &SandboxTemplate) -> EtcFiles {
        let network = template.host_network;
        let read = |path| {
            let text = if network { fs::read_to_string(path).ok() } else { None };
            text.filter(|text| text.len() <= COPIED_BYTES_MAX).unwrap_or_default()
        };
        let of_image = |name| {
            template.image.as_ref().map(|root| read_account_file(root, name)).unwrap_or_default()
        };
        let InsideUser { name, ids: InsideIds { uid, gid }, home } = &template.user;
        let (name, uid) = if template.mode.root_user { ("root", &0) } else { (&**name, uid) };
        let home = home.as_deref().unwrap_or(Path::new(DEFAULT_HOME)).display();
        let user = format!("{name}:x:{uid}:{gid}:{name}:{home}:/bin/sh");
        EtcFiles {
            passwd: merge_passwd(&of_image("passwd"), &user),
            group: add_missing(
                &of_image("group"),
                [GROUP[0], &format!("{name}:x:{gid}:"), GROUP[1]],
            ),
            hosts: format!(
                "127.0.0.1 localhost {HOST_NAME}\n::1 localhost\n{}",
                read("/etc/hosts")
            ),
            resolver: read("/etc/resolv.conf"),
        }
    }

    /// Writes the files into the new root. Must come before the mounts, which may cover /etc.
    pub(crate) fn write(&self) -> io::Result<()> {
        let EtcFiles { passwd, group, hosts, resolver } = self;
        let [host_name, machine_id] = [HOST_NAME, MACHINE_ID].map(|text| format!("{text}\n"));
        let texts = [&**passwd, group, hosts, &host_name, &machine_id, NSSWITCH, resolver];
        fs::create_dir("/etc")?;
        FILE_NAMES
            .iter()
            .zip(texts)
            .try_for_each(|(name, text)| fs::write(format!("/etc/{name}"), text))?;
        symlink("/proc/self/mounts", "/etc/mtab")
    }
}

/// Reads `passwd` or `group` in /etc of the image at `root`. Symlinks are resolved inside the
/// image. The text is empty if there is no such regular file.
#[must_use]
pub fn read_account_file(root: &Path, name: &str) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let root = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
        let open =
            |_| rustix::fs::openat2(&root, format!("etc/{name}"), flags, Mode::empty(), resolve);
        let opened =
            (0..OPEN_ATTEMPTS_MAX).map(open).find(|file| !matches!(file, Err(Errno::AGAIN)));
        let (file, mut bytes) = (File::from(opened.ok_or(Errno::AGAIN)??), Vec::new());
        if file.metadata()?.is_file() {
            file.take(ACCOUNT_BYTES_MAX).read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    };
    // Replacement characters are longer than the bytes that they replace.
    read().unwrap_or_default().utf8_chunks().map(|chunk| chunk.valid()).collect()
}

/// The name and the ID of an entry of passwd or group.
fn name_and_id(entry: &str) -> (Option<&str>, Option<&str>) {
    let mut fields = entry.split(':');
    (fields.next(), fields.nth(1))
}

/// The image's passwd, in which a lookup of the action's user ID finds `user`.
fn merge_passwd(image: &str, user: &str) -> String {
    let (name, uid) = name_and_id(user);
    match image.lines().map(name_and_id).find(|(_, id)| *id == uid) {
        Some((other, _)) if other != name => add_missing(&format!("{user}\n{image}"), PASSWD),
        _ if uid == Some("0") => add_missing(image, [user, PASSWD[1]]),
        _ => add_missing(image, [PASSWD[0], user, PASSWD[1]]),
    }
}

/// Appends the entries whose ID the text does not have.
fn add_missing<const N: usize>(text: &str, entries: [&str; N]) -> String {
    let mut lines: Vec<_> = text.lines().collect();
    for entry in entries {
        if lines.iter().all(|line| name_and_id(line).1 != name_and_id(entry).1) {
            lines.push(entry);
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_of_the_action_is_the_first_with_its_id() {
        for (image, expected) in [
            ("", "root ci nobody"),
            ("admin:x:0:0::/:\nci:x:1000:5::/home/ci:", "admin ci nobody"),
            ("root:x:0:0::/:\nubuntu:x:1000:1000::/:\n", "ci root ubuntu nobody"),
        ] {
            let passwd = merge_passwd(image, "ci:x:1000:1000:ci:/tmp:/bin/sh");
            let names: Vec<_> = passwd.lines().filter_map(|line| name_and_id(line).0).collect();
            assert_eq!(names.join(" "), expected);
        }
    }
}
