//! A small ext4 file system on a loop device, for tests of full and failing disks. Needs root.

use std::{fs, path::PathBuf, process::Command};
use tempfile::TempDir;

/// An ext4 file system in an image file, unmounted when it is dropped.
pub struct Ext4Mount {
    /// Where it is mounted.
    pub directory: PathBuf,
    size: String,
    inodes: String,
    parent: TempDir,
}

fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("it runs");
    assert!(output.status.success(), "{program}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

impl Ext4Mount {
    /// Creates and mounts a file system. `size` is for truncate(1), `inodes` for mkfs.ext4(8).
    #[must_use]
    pub fn new(size: &str, inodes: &str) -> Self {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("mounted");
        fs::create_dir(&directory).expect("a directory");
        let mount = Self { directory, size: size.to_owned(), inodes: inodes.to_owned(), parent };
        mount.mount_new_disk();
        mount
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> String {
        self.directory.display().to_string()
    }

    fn image(&self) -> String {
        self.parent.path().join("image").display().to_string()
    }

    /// Mounts an empty file system where none is mounted.
    pub fn mount_new_disk(&self) {
        // The old loop device may still have the old image open.
        let _ = fs::remove_file(self.image());
        run("truncate", &["-s", &self.size, &self.image()]);
        run("mkfs.ext4", &["-q", "-m", "0", "-N", &self.inodes, &self.image()]);
        self.mount();
    }

    /// Mounts the same file system again.
    pub fn mount(&self) {
        run("mount", &["-o", "loop", &self.image(), &self.path()]);
    }

    /// Detaches the file system, even if it is in use.
    pub fn unmount(&self) {
        run("umount", &["-l", &self.path()]);
    }

    /// Erases the device, and fails all further I/O.
    pub fn destroy(&self) {
        let device = run("findmnt", &["-n", "-o", "SOURCE", &self.path()]);
        // A write between the first two commands extends the image again.
        crate::until("the device is empty", || {
            run("truncate", &["-s", "0", &self.image()]);
            run("losetup", &["--set-capacity", &device]);
            run("blockdev", &["--getsize64", &device]) == "0"
        });
    }

    /// Takes all free space.
    pub fn fill(&self) {
        let mut fallocate = Command::new("fallocate");
        let output = fallocate.args(["-l", "1G"]).arg(self.directory.join("filler")).output();
        assert!(!output.expect("it runs").status.success(), "space is left");
    }

    /// Undoes [`Self::fill`].
    pub fn free(&self) {
        fs::remove_file(self.directory.join("filler")).expect("the disk was filled");
    }

    /// Blocks all writes, or lets them continue.
    pub fn set_frozen(&self, is_frozen: bool) {
        run("fsfreeze", &[if is_frozen { "--freeze" } else { "--unfreeze" }, &self.path()]);
    }
}

impl Drop for Ext4Mount {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.directory).output();
        // Lazily, because a failed test kills its node only after this.
        let _ = Command::new("umount").arg("-l").arg(&self.directory).output();
    }
}
