//! Finds out at the start of a node whether overlays work on this machine, and what they can do.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
};

use rustix::fs::{AtFlags, Mode, OFlags};

use crate::{
    FileUser, HostUser, InputMark, OVERLAY_ROOT, OverlayDirectories, OverlayMounter,
    OverlaySupport, Spawner, WriteQueue, cache_absence, is_absence_cached, is_copied_up, make_stub,
    mark_input, node::probe::probe_name, overlay::marks::REDIRECT_BYTES_MAX,
};

const INPUT: &str = "input";

/// The kernel's limit for the old path that it records when an input is renamed or linked.
const REDIRECT_MAX_FILE: &str = "/sys/module/overlay/parameters/redirect_max";
const REDIRECT_MAX_DEFAULT: usize = 256;

/// Tries an overlay for `user`, in a new directory below `scratch`.
///
/// # Errors
/// Why actions can't have overlays on this machine.
pub fn probe_overlay(
    spawner: &Spawner,
    scratch: &Path,
    user: HostUser,
) -> io::Result<OverlaySupport> {
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::other("it needs root"));
    }
    let probe = |data_only_layers| {
        let directory = scratch.join(probe_name("overlay"));
        fs::create_dir(&directory)?;
        let support =
            OverlaySupport { data_only_layers, path_bytes_max: 0, reveals_lookups: false };
        let outcome = change_input(spawner, support, &directory, user);
        let removed = fs::remove_dir_all(&directory);
        let reveals_lookups = outcome?;
        removed?;
        // The first mount may have loaded the module.
        io::Result::Ok(OverlaySupport {
            path_bytes_max: path_bytes_max(),
            reveals_lookups,
            ..support
        })
    };
    probe(true).or_else(|_| probe(false))
}

fn path_bytes_max() -> usize {
    let text = fs::read_to_string(REDIRECT_MAX_FILE).unwrap_or_default();
    let redirect_max = text.trim().parse().unwrap_or(REDIRECT_MAX_DEFAULT);
    redirect_max.min(REDIRECT_BYTES_MAX).saturating_sub("/".len() + OVERLAY_ROOT.len())
}

/// Reads an input through an overlay and writes to it, which must not change the stored file.
/// Returns whether the first lookup of that input could be detected.
fn change_input(
    spawner: &Spawner,
    support: OverlaySupport,
    directory: &Path,
    user: HostUser,
) -> io::Result<bool> {
    let paths = ["trees", "data", "exec"].map(|name| directory.join(name));
    paths.iter().try_for_each(fs::create_dir)?;
    let [trees, data, exec_roots] = paths;
    let stored = data.join("stored");
    fs::write(&stored, INPUT)?;
    let directories = OverlayDirectories { exec_roots, trees, data: vec![data] };
    let mounter = OverlayMounter::start(spawner, directories, support, user)?;
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    let overlay = mounter.mount("probe", |layers| {
        let _user = FileUser::switch_to(user);
        let mode = Mode::from_raw_mode(0o644);
        let file = rustix::fs::openat(layers.diff, "file", flags | OFlags::CREATE, mode)?;
        mark_input(&file, InputMark::default())?;
        make_stub(file, INPUT.len() as u64, "/stored")
    })?;
    let writes = WriteQueue::new(|_, _| Ok(false))?.watch(&overlay.mount)?;
    let path = format!("{OVERLAY_ROOT}/file");
    let upper = File::open(&overlay.changes)?;
    let was_cached = cache_absence(&upper, "file") && is_absence_cached(&upper, "file");
    rustix::fs::statat(&overlay.mount, &path, AtFlags::empty())?;
    let reveals_lookups = was_cached && !is_absence_cached(&upper, "file");
    let mut file = File::from(rustix::fs::openat(&overlay.mount, &path, flags, Mode::empty())?);
    let mut content = String::new();
    file.read_to_string(&mut content)?;
    file.write_all(b", changed")?;
    if content != INPUT || rustix::fs::fstat(&file)?.st_uid != user.uid {
        return Err(io::Error::other("an input has the wrong content or owner"));
    }
    if fs::read_to_string(stored)? != INPUT {
        return Err(io::Error::other("a write through the overlay modified the stored file"));
    }
    if !is_copied_up(File::open(overlay.changes.join("file"))?)? {
        return Err(io::Error::other("the overlay does not mark an input that was written"));
    }
    drop(file);
    if writes.written_input()?.is_none() {
        return Err(io::Error::other("fanotify does not report an input that was written"));
    }
    Ok(reveals_lookups)
}
