//! Finds out at the start of a node which kind of overlay works on this machine.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::{fd::BorrowedFd, unix::fs::PermissionsExt},
    path::Path,
    thread,
    time::Duration,
};

use rustix::fs::{Mode, OFlags};

use crate::{
    ActionOverlay, FileUser, HostUser, LayerImage, LayerMedium, LowerLayers, OVERLAY_ROOT,
    OverlayDirectories, OverlayDisk, OverlayKind, OverlayLayers, OverlayMounter, OverlayService,
    OverlaySupport, Spawner, make_stub, seccomp::watched_calls,
};

const INPUT: &str = "input";

/// Tries overlays for `user`, in a new directory below `scratch`. Returns the best that work;
/// those with EROFS only if `try_erofs`.
///
/// # Errors
/// Why actions can't have overlays on this machine.
pub fn probe_overlay(
    spawner: &Spawner,
    scratch: &Path,
    user: HostUser,
    try_erofs: bool,
) -> io::Result<OverlaySupport> {
    let try_kind = |kind, erofs| {
        let directory = scratch.join(format!("overlay-probe-{}", std::process::id()));
        fs::create_dir(&directory)?;
        let support = OverlaySupport { kind, erofs, unnamed_files: false };
        let outcome = change_input(spawner, support, &directory, user);
        // Overlayfs creates this directory with mode 000.
        let work = directory.join("exec/probe/work/work");
        for closed in [work.clone(), work.join("incompat"), work.join("incompat/volatile")] {
            let _ = fs::set_permissions(closed, fs::Permissions::from_mode(0o700));
        }
        let removed = fs::remove_dir_all(&directory);
        let support = OverlaySupport { unnamed_files: outcome?, ..support };
        removed.and_then(|()| watch_calls(support)).map(|()| support)
    };
    if rustix::process::geteuid().is_root()
        && let Ok(support) = try_kind(OverlayKind::Privileged, false)
    {
        let with_erofs = try_erofs.then(|| try_kind(OverlayKind::Privileged, true));
        return Ok(with_erofs.and_then(Result::ok).unwrap_or(support));
    }
    try_kind(OverlayKind::UserNamespace, false)
}

/// Tries the filter of a sandbox with overlays. A container manager may have taken the only
/// listener that a process can have.
fn watch_calls(support: OverlaySupport) -> io::Result<()> {
    let install = move || {
        rustix::thread::set_no_new_privs(true)?;
        watched_calls::install(support).map(drop)
    };
    let installed = thread::Builder::new().spawn(install)?.join();
    installed
        .unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
        .map_err(|error| io::Error::other(format!("no seccomp filter with a listener: {error}")))
}

/// Mounts an overlay whose root has the file `file` with the content [`INPUT`].
fn mount_input(
    mounter: &mut OverlayMounter,
    support: OverlaySupport,
    user: HostUser,
) -> io::Result<ActionOverlay> {
    if support.erofs {
        let encode_diff = |image: &mut LayerImage| {
            let stub = image.add_stub(0o644, INPUT.len() as u64, "/stored");
            Ok(image.add_directory(&LowerLayers::Merged, vec![("file", stub)]))
        };
        return mounter.mount_on_image("probe", Duration::ZERO, encode_diff);
    }
    let write_diff = |layer: BorrowedFd<'_>| {
        let _user = FileUser::switch_to(user);
        rustix::fs::mkdirat(layer, OVERLAY_ROOT, Mode::from_raw_mode(0o755))?;
        let (path, mode) = (format!("{OVERLAY_ROOT}/file"), Mode::from_raw_mode(0o644));
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(layer, path, flags, mode)?;
        match support.kind {
            OverlayKind::Privileged => make_stub(file, INPUT.len() as u64, "/stored"),
            OverlayKind::UserNamespace => File::from(file).write_all(INPUT.as_bytes()),
        }
    };
    let layers = OverlayLayers { diff: LayerMedium::Memory, trees: Vec::new() };
    mounter.mount("probe", layers, write_diff)
}

/// Reads an input through an overlay and writes to it, which must not change the stored file.
/// Returns whether the overlay supports unnamed files.
fn change_input(
    spawner: &Spawner,
    support: OverlaySupport,
    directory: &Path,
    user: HostUser,
) -> io::Result<bool> {
    let paths = ["trees", "data", "exec", "shared"].map(|name| directory.join(name));
    paths.iter().try_for_each(fs::create_dir)?;
    let [trees, data, exec_roots, shared_mounts] = paths;
    let stored = data.join("stored");
    fs::write(&stored, INPUT)?;
    let disks = vec![OverlayDisk { data, exec_roots, shared_mounts }];
    let directories = OverlayDirectories { trees, disks };
    let service = OverlayService::start(spawner, support.kind, &directories, user)?;
    let mut mounter = service.add_mounter(spawner, user, support.erofs, 0)?;
    let overlay = mount_input(&mut mounter, support, user)?;
    let path = format!("{OVERLAY_ROOT}/file");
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
    if support.kind == OverlayKind::UserNamespace {
        rustix::fs::fsetxattr(&file, "user.ringforge.probe", b"", rustix::fs::XattrFlags::empty())?;
    }
    let _user = FileUser::switch_to(user);
    Ok(rustix::fs::openat(&overlay, OVERLAY_ROOT, flags | OFlags::TMPFILE, Mode::RUSR).is_ok())
}
