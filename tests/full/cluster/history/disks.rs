//! The disks of one node of the history test, and their faults.

use super::{Random, checker::Fault};
use ringforge_tests::{
    binary,
    cluster::{Cluster, TIMEOUT_SCALE},
    eventually,
    ext4_mount::Ext4Mount,
};
use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
};

pub(super) struct NodeDisks {
    node: usize,
    mounts: [Ext4Mount; 3],
    /// As the node knows them.
    paths: [String; 3],
    configuration: PathBuf,
    /// The disk of the current fault.
    victim: usize,
}

impl NodeDisks {
    /// For a node that has not started yet.
    pub(super) fn attach(cluster: &mut Cluster, node: usize) -> Self {
        let mounts = [(); 3].map(|()| Ext4Mount::new("512M", "16384"));
        let data = cluster.data_directory(node);
        symlink(&mounts[0].directory, &data).unwrap();
        let paths = [data.display().to_string(), mounts[1].path(), mounts[2].path()];
        let [configuration, program] = ["yaml", "sh"].map(|suffix| data.with_extension(suffix));
        let script = format!("#!/bin/sh\nexec {:?} \"$@\" --config {configuration:?}", binary());
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        cluster.set_program(node, Some(program));
        let disks = Self { node, mounts, paths, configuration, victim: 0 };
        disks.configure("");
        disks
    }

    /// `suffix` belongs to the victim.
    fn configure(&self, suffix: &str) {
        let mut disks = self.paths.clone();
        disks[self.victim].push_str(suffix);
        let text = format!(
            "store: {{disks: {disks:?}, segment_bytes: 1MiB}}\nserver: {{stall_timeout: 5s}}\n\
             cluster: {{timeout_scale: {TIMEOUT_SCALE}}}\n"
        );
        fs::write(&self.configuration, text).unwrap();
    }

    pub(super) async fn wait_for_state(&self, state: &str, cluster: &Cluster) {
        let path = &self.paths[self.victim];
        let series = format!("ringforge_disk_state{{disk=\"{path}\",state=\"{state}\"}} ");
        eventually(&series, async || cluster.metric(self.node, &series) == Some(1)).await;
    }

    pub(super) fn inject(&mut self, fault: Fault, cluster: &Cluster, random: &mut Random) {
        let state_disk =
            self.mounts.iter().position(|disk| disk.directory.join("backlog").exists());
        let any = random.below(self.mounts.len());
        self.victim = if fault == Fault::LoseStateDisk { state_disk.unwrap() } else { any };
        println!("disk {}; the state disk is {state_disk:?}", self.victim);
        let disk = &self.mounts[self.victim];
        match fault {
            Fault::HangDisk => disk.set_frozen(true),
            Fault::FillDisk => disk.fill(),
            Fault::DrainDisk => {
                self.configure("=drain");
                cluster.node(self.node).signal("HUP");
            }
            _ => disk.destroy(),
        }
    }

    pub(super) async fn repair(&self, fault: Fault, cluster: &Cluster) {
        let disk = &self.mounts[self.victim];
        match fault {
            Fault::HangDisk => disk.set_frozen(false),
            Fault::FillDisk => disk.free(),
            Fault::DrainDisk => {
                self.wait_for_state("drained", cluster).await;
                disk.unmount();
                disk.mount_new_disk();
                self.configure("");
                cluster.node(self.node).signal("HUP");
            }
            _ => {
                self.wait_for_state("failed", cluster).await;
                let refusals = || cluster.node(self.node).log().matches("mount its disk").count();
                let before = refusals();
                disk.unmount();
                eventually("the mount point is refused", async || refusals() > before).await;
                assert_eq!(fs::read_dir(&disk.directory).unwrap().count(), 0);
                disk.mount_new_disk();
            }
        }
        self.wait_for_state("serving", cluster).await;
    }
}
