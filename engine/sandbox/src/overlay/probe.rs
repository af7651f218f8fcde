//! Finds out at the start of a node which kind of overlay works on this machine.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::{fd::BorrowedFd, unix::fs::PermissionsExt},
    path::Path,
};

use rustix::fs::{Mode, OFlags};

use crate::{
    FileUser, HostUser, LayerMedium, OVERLAY_ROOT, OverlayDirectories, OverlayKind, OverlayLayers,
    OverlayService, Spawner, make_stub,
};

const INPUT: &str = "input";

/// Tries overlays for `user`, in a new directory below `scratch`. Returns the best kind.
///
/// # Errors
/// Why actions can't have overlays on this machine.
pub fn probe_overlay(spawner: &Spawner, scratch: &Path, user: HostUser) -> io::Result<OverlayKind> {
    let try_kind = |kind| {
        let directory = scratch.join(format!("overlay-probe-{}", std::process::id()));
        fs::create_dir(&directory)?;
        let outcome = change_input(spawner, kind, &directory, user);
        // Overlayfs creates this directory with mode 000.
        let work = directory.join("exec/probe/work/work");
        for closed in [work.clone(), work.join("incompat"), work.join("incompat/volatile")] {
            let _ = fs::set_permissions(closed, fs::Permissions::from_mode(0o700));
        }
        let removed = fs::remove_dir_all(&directory);
        outcome.and(removed).map(|()| kind)
    };
    if rustix::process::geteuid().is_root()
        && let Ok(kind) = try_kind(OverlayKind::Privileged)
    {
        return Ok(kind);
    }
    try_kind(OverlayKind::UserNamespace)
}

/// Reads an input through an overlay and writes to it, which must not change the stored file.
fn change_input(
    spawner: &Spawner,
    kind: OverlayKind,
    directory: &Path,
    user: HostUser,
) -> io::Result<()> {
    let [trees, data, exec_roots] = ["trees", "data", "exec"].map(|name| directory.join(name));
    [&trees, &data, &exec_roots].into_iter().try_for_each(fs::create_dir)?;
    let stored = data.join("stored");
    fs::write(&stored, INPUT)?;
    let directories = OverlayDirectories { trees, data, exec_roots };
    let service = OverlayService::start(spawner, kind, &directories, user)?;
    let path = format!("{OVERLAY_ROOT}/file");
    let write_diff = |layer: BorrowedFd<'_>| {
        let _user = FileUser::switch_to(user);
        rustix::fs::mkdirat(layer, OVERLAY_ROOT, Mode::from_raw_mode(0o755))?;
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(layer, &path, flags, Mode::from_raw_mode(0o644))?;
        match kind {
            OverlayKind::Privileged => make_stub(file, INPUT.len() as u64, "/stored"),
            OverlayKind::UserNamespace => File::from(file).write_all(INPUT.as_bytes()),
        }
    };
    let layers = OverlayLayers { diff: LayerMedium::Memory, trees: Vec::new() };
    let overlay = service.add_mounter(spawner, user)?.mount("probe", layers, write_diff)?;
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::openat(&overlay, &path, flags, Mode::empty())?);
    let mut content = String::new();
    file.read_to_string(&mut content)?;
    file.write_all(b", changed")?;
    if content != INPUT || rustix::fs::fstat(&file)?.st_uid != user.uid {
        return Err(io::Error::other("an input has the wrong content or owner"));
    }
    if fs::read_to_string(stored)? != INPUT {
        return Err(io::Error::other("a write through the overlay modified the stored file"));
    }
    // Without extended attributes in the upper layer, overlayfs mounts but can't replace a
    // directory.
    let attribute = "user.ringforge.probe";
    match kind {
        OverlayKind::Privileged => Ok(()),
        OverlayKind::UserNamespace => {
            Ok(rustix::fs::fsetxattr(file, attribute, b"", rustix::fs::XattrFlags::empty())?)
        }
    }
}
