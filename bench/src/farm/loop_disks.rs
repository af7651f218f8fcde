//! The disks of one node: ext4 file systems on loop devices. Needs root.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};

use crate::farm::FarmOptions;

const IMAGE_SIZE: &str = "4G";

/// Dropping them unmounts and deletes them.
pub(super) struct LoopDisks {
    mount_points: Vec<String>,
}

fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn image_of(mount_point: &str) -> String {
    format!("{mount_point}.image")
}

impl LoopDisks {
    pub(super) fn new(options: &FarmOptions, name: &str, count: usize) -> Result<Self> {
        let mut disks = Self { mount_points: Vec::new() };
        for number in 0..count {
            let path: PathBuf = options.data.join(format!("{name}-disk-{number}"));
            fs::create_dir(&path)?;
            let path = path.display().to_string();
            disks.mount_points.push(path.clone());
            run("truncate", &["-s", IMAGE_SIZE, &image_of(&path)])?;
            run("mkfs.ext4", &["-q", "-O", "has_journal", &image_of(&path)])?;
            run("mount", &["-o", "loop,noatime,barrier=0", &image_of(&path), &path])?;
        }
        Ok(disks)
    }

    /// The settings of a node that uses the first `count` disks.
    pub(super) fn settings(&self, count: usize) -> Vec<(&'static str, String)> {
        let further = format!("[{}]", self.mount_points[1..count].join(","));
        vec![("STORE__DIRECTORY", self.mount_points[0].clone()), ("STORE__DISKS", further)]
    }

    pub(super) fn path(&self, disk: usize) -> &str {
        &self.mount_points[disk]
    }

    /// Erases a disk, and fails all its further I/O.
    pub(super) fn destroy(&self, disk: usize) -> Result<()> {
        let device = run("findmnt", &["-n", "-o", "SOURCE", self.path(disk)])?;
        run("truncate", &["-s", "0", &image_of(self.path(disk))])?;
        run("losetup", &["--set-capacity", &device]).map(drop)
    }

    /// Blocks all writes to a disk, or lets them continue.
    pub(super) fn set_frozen(&self, disk: usize, is_frozen: bool) -> Result<()> {
        let option = if is_frozen { "--freeze" } else { "--unfreeze" };
        run("fsfreeze", &[option, self.path(disk)]).map(drop)
    }
}

impl Drop for LoopDisks {
    fn drop(&mut self) {
        // An error means that the disk is not frozen, or was never mounted.
        for (disk, path) in self.mount_points.iter().enumerate() {
            let _ = self.set_frozen(disk, false);
            let _ = run("umount", &["-l", path]);
            let _ = fs::remove_file(image_of(path));
            let _ = fs::remove_dir(path);
        }
    }
}
