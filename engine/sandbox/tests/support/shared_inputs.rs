//! Inputs that actions share through overlays: a cached tree with the stored files, and the
//! directories `tree` and `tree/inner`, each with the files `input` and `other`.

use super::{SandboxFixture, runs_as_root, shared_spawner};
use sandbox::{
    ActionOverlay, FileUser, HostUser, ImageNode, LayerImage, LayerMedium, LowerLayers,
    OVERLAY_ROOT, OverlayDirectories, OverlayDisk, OverlayKind, OverlayLayers, OverlayMounter,
    OverlayService, OverlaySupport, make_stub, probe_overlay, set_redirect,
};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

const TREE: &str = "cached";
const DIRECTORIES: [&str; 3] = ["", "tree", "tree/inner"];
const FILES: [&str; 6] =
    ["input", "probe", "tree/input", "tree/other", "tree/inner/input", "tree/inner/other"];

/// The kinds of overlay that this user can mount, the best without EROFS first.
pub(crate) fn overlay_kinds() -> &'static [OverlaySupport] {
    static KINDS: LazyLock<Vec<OverlaySupport>> = LazyLock::new(|| {
        let plain = |kind| OverlaySupport { kind, erofs: false, unnamed_files: false };
        if !runs_as_root() {
            return vec![plain(OverlayKind::UserNamespace)];
        }
        let fixture = SandboxFixture::new();
        let user = HostUser { uid: fixture.spec.uid, gid: fixture.spec.gid };
        let best = probe_overlay(shared_spawner(), fixture.directory(), user, true).unwrap();
        let kinds = [OverlayKind::Privileged, OverlayKind::UserNamespace].map(plain);
        kinds.into_iter().chain(best.erofs.then_some(best)).collect()
    });
    &KINDS
}

pub(crate) struct SharedInputs {
    support: OverlaySupport,
    user: HostUser,
    /// The root of the cached tree.
    root: PathBuf,
    /// With the number of overlays so far.
    mounter: Mutex<(OverlayMounter, u32)>,
    /// Their actions may still run.
    mounted: Mutex<Vec<ActionOverlay>>,
    _service: OverlayService,
}

impl SharedInputs {
    pub(super) fn create(fixture: &SandboxFixture, support: OverlaySupport) -> Self {
        let kind = support.kind;
        let user = HostUser { uid: fixture.spec.uid, gid: fixture.spec.gid };
        let disk = OverlayDisk {
            data: fixture.directory().join("store"),
            exec_roots: fixture.exec_root().parent().unwrap().to_owned(),
            shared_mounts: fixture.directory().join("shared"),
        };
        fs::create_dir(&disk.shared_mounts).unwrap();
        let trees = fixture.directory().join("trees");
        let directories = OverlayDirectories { trees, disks: vec![disk] };
        let root = directories.trees.join(TREE).join(OVERLAY_ROOT);
        fs::create_dir_all(root.join("tree/inner")).unwrap();
        for path in FILES {
            let name = if path == "probe" { "probe" } else { "input" };
            let stored = directories.disks[0].data.join(name);
            if kind == OverlayKind::Privileged {
                let (stub, found) = (File::create(root.join(path)).unwrap(), stored.metadata());
                make_stub(&stub, found.as_ref().unwrap().len(), &format!("/{name}")).unwrap();
                stub.set_permissions(found.unwrap().permissions()).unwrap();
            } else {
                fs::copy(stored, root.join(path)).unwrap();
            }
        }
        let service = OverlayService::start(shared_spawner(), kind, &directories, user).unwrap();
        let mounter = service.add_mounter(shared_spawner(), user, support.erofs, 0).unwrap();
        let mounter = Mutex::new((mounter, 0));
        let inputs =
            Self { support, user, root, mounter, mounted: Mutex::default(), _service: service };
        for path in inputs.paths().iter().filter(|_| kind == OverlayKind::UserNamespace) {
            chown(path, Some(user.uid), Some(user.gid)).unwrap();
        }
        inputs
    }

    /// All files and directories of the cached tree.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        DIRECTORIES.iter().chain(&FILES).map(|path| self.root.join(path)).collect()
    }

    /// Mounts an overlay whose diff layer is an image.
    pub(crate) fn mount_image(
        &self,
        encode: impl FnOnce(&mut LayerImage) -> ImageNode,
    ) -> ActionOverlay {
        let (mounter, count) = &mut *self.mounter.lock().unwrap();
        *count += 1;
        let (name, time) = (format!("overlay-{count}"), Duration::from_secs(1000));
        mounter.mount_on_image(&name, time, |image| io::Result::Ok(encode(image))).unwrap()
    }

    pub(super) fn mount(&self) -> OwnedFd {
        let overlay = self.mount_cached_tree();
        let mount = overlay.as_fd().try_clone_to_owned().unwrap();
        self.mounted.lock().unwrap().push(overlay);
        mount
    }

    fn mount_cached_tree(&self) -> ActionOverlay {
        if self.support.erofs {
            let cached = LowerLayers::Redirected(format!("/{TREE}/{OVERLAY_ROOT}"));
            return self.mount_image(|image| image.add_directory(&cached, Vec::new()));
        }
        let (mounter, count) = &mut *self.mounter.lock().unwrap();
        *count += 1;
        let write_diff = |layer: BorrowedFd<'_>| -> io::Result<()> {
            let _user = FileUser::switch_to(self.user);
            rustix::fs::mkdirat(layer, OVERLAY_ROOT, 0o755.into())?;
            let flags = rustix::fs::OFlags::CLOEXEC;
            let root = rustix::fs::openat(layer, OVERLAY_ROOT, flags, 0.into())?;
            match self.support.kind {
                OverlayKind::Privileged => set_redirect(root, &format!("/{TREE}/{OVERLAY_ROOT}")),
                OverlayKind::UserNamespace => Ok(()),
            }
        };
        let trees = vec![TREE.to_owned()];
        let layers = OverlayLayers { diff: LayerMedium::Memory, trees };
        mounter.mount(&format!("overlay-{count}"), layers, write_diff).unwrap()
    }
}
