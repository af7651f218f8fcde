//! Keeps Go from reporting a test's result from a warm state. Go does not notice a change of the
//! files outside a module that its tests read, such as a monorepo's test data.

use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Mode, OFlags, ResolveFlags},
};
use std::{
    fs::File,
    io::{self, Read, Write},
};

/// The file by which a directory is known as Go's cache, and how it begins.
pub(super) const MARKER_FILE: &str = "README";
const MARKER: &[u8] = b"This directory holds cached build artifacts from the Go build system";
/// `go clean -testcache` writes the time up to which results are void there, in nanoseconds.
const EXPIRY_FILE: &str = "testexpire.txt";

/// Does nothing unless `path` in `scratch` is Go's cache. No process of the run may be alive.
pub(super) fn expire_test_results(scratch: &OwnedFd, path: &str) -> io::Result<()> {
    let open = |parent: &OwnedFd, path: &str, flags: OFlags, mode: Mode| {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(parent, path, flags | OFlags::CLOEXEC, mode, resolve)
    };
    let directory = open(scratch, path, OFlags::DIRECTORY, Mode::empty())?;
    let mut start = Vec::new();
    let marker = File::from(open(&directory, MARKER_FILE, OFlags::RDONLY, Mode::empty())?);
    marker.take(MARKER.len() as u64).read_to_end(&mut start)?;
    if start != MARKER {
        return Ok(());
    }
    // If it remains, it can't be created.
    let _ = rustix::fs::unlinkat(&directory, EXPIRY_FILE, AtFlags::empty());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let file = open(&directory, EXPIRY_FILE, flags, Mode::from_raw_mode(0o644))?;
    writeln!(File::from(file), "{}", i64::MAX)
}
