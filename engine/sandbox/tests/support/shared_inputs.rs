//! Inputs that actions share through overlays: a cached tree with the stored files, and the
//! directories `tree` and `tree/inner`, each with the files `input` and `other`.

use super::{SandboxFixture, shared_spawner};
use sandbox::{
    HostUser, OVERLAY_ROOT, OverlayDirectories, OverlayMounter, make_stub, probe_overlay,
    set_redirect,
};
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Mutex;

const TREE: &str = "cached";
const DIRECTORIES: [&str; 3] = ["", "tree", "tree/inner"];
const FILES: [&str; 6] =
    ["input", "probe", "tree/input", "tree/other", "tree/inner/input", "tree/inner/other"];

pub(crate) struct SharedInputs {
    /// The root of the cached tree.
    root: PathBuf,
    /// With the number of overlays so far.
    mounter: Mutex<(OverlayMounter, u32)>,
}

impl SharedInputs {
    pub(super) fn create(fixture: &SandboxFixture) -> Self {
        let user = HostUser { uid: fixture.spec.uid, gid: fixture.spec.gid };
        let support = probe_overlay(shared_spawner(), fixture.directory(), user).unwrap();
        let directories = OverlayDirectories {
            exec_roots: fixture.exec_root().parent().unwrap().to_owned(),
            trees: fixture.directory().join("trees"),
            data: vec![fixture.directory().join("store")],
        };
        let root = directories.trees.join(TREE).join(OVERLAY_ROOT);
        fs::create_dir_all(root.join("tree/inner")).unwrap();
        for path in FILES {
            let name = if path == "probe" { "probe" } else { "input" };
            let stored = directories.data[0].join(name).metadata().unwrap();
            let stub = File::create(root.join(path)).unwrap();
            make_stub(&stub, stored.len(), &format!("/{name}")).unwrap();
            stub.set_permissions(stored.permissions()).unwrap();
        }
        let mounter = OverlayMounter::start(shared_spawner(), directories, support, user).unwrap();
        Self { root, mounter: Mutex::new((mounter, 0)) }
    }

    /// All files and directories of the cached tree.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        DIRECTORIES.iter().chain(&FILES).map(|path| self.root.join(path)).collect()
    }

    pub(super) fn mount(&self) -> OwnedFd {
        let (mounter, count) = &mut *self.mounter.lock().unwrap();
        *count += 1;
        let overlay = mounter.mount(&format!("overlay-{count}"), |layers| {
            set_redirect(layers.diff, &format!("/{TREE}/{OVERLAY_ROOT}"))
        });
        overlay.unwrap().mount
    }
}
