//! Calls that the node makes for an action, because the file system of a small input refuses them.
//! `cp` and `cat` make the first one for each file, and archivers the second.
//!
//! The node acts only on descriptors that the action has, with the access that they were opened
//! for.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::unix::fs::FileExt,
};

use rustix::{
    fs::{FileType, Stat},
    io::Errno,
};

use crate::node::call_watch::{Verdict, WatchedOverlay, caller::Caller};

/// copy_file_range(2), which the kernel refuses between the file systems of two layers.
pub(super) fn copy_file_range(
    overlay: &WatchedOverlay,
    caller: &Caller<'_>,
    [source, source_offset, target, target_offset, length, flags]: [u64; 6],
) -> io::Result<Verdict> {
    let is_file = |file: &Stat| {
        overlay.contains(file) && FileType::from_raw_mode(file.st_mode) == FileType::RegularFile
    };
    let is_small = |file: &Stat| file.st_size.cast_unsigned() <= overlay.small_file_bytes_max;
    let Some(target_stat) = caller.stat(target as i32)?.filter(|file| is_file(file) && flags == 0)
    else {
        return Ok(Verdict::Continue);
    };
    let Some(source_stat) = caller.stat(source as i32)?.filter(is_file).filter(is_small) else {
        return Ok(Verdict::Continue);
    };
    let source =
        Cursor::new(caller, caller.duplicate(source as i32, &source_stat)?, source_offset)?;
    let target =
        Cursor::new(caller, caller.duplicate(target as i32, &target_stat)?, target_offset)?;
    let length = length.min(source_stat.st_size.cast_unsigned().saturating_sub(source.offset));
    if target.offset.saturating_add(length) > overlay.file_bytes_max {
        // The limit of the action does not apply to the node.
        return Err(Errno::FBIG.into());
    }
    let copied = copy(&source, &target, length as usize).map(|bytes| bytes as u64);
    if let Ok(bytes @ 1..) = copied {
        source.advance(bytes)?;
        target.advance(bytes)?;
    }
    Ok(Verdict::Return(copied))
}

/// The kernel checks the descriptors and offsets before it refuses to copy.
fn copy(source: &Cursor, target: &Cursor, length: usize) -> rustix::io::Result<usize> {
    let offsets = (Some(&mut { source.offset }), Some(&mut { target.offset }));
    match rustix::fs::copy_file_range(&source.file, offsets.0, &target.file, offsets.1, length) {
        Err(Errno::XDEV) => {
            let mut bytes = vec![0; length];
            let length = rustix::io::pread(&source.file, &mut bytes[..], source.offset)?;
            rustix::io::pwrite(&target.file, &bytes[..length], target.offset)
        }
        copied => copied,
    }
}

/// One side of a copy.
struct Cursor {
    file: File,
    offset: u64,
    /// The caller's memory, and the address of the offset in it. `None` for the file's position.
    variable: Option<(File, u64)>,
}

impl Cursor {
    fn new(caller: &Caller<'_>, mut file: File, address: u64) -> io::Result<Self> {
        if address == 0 {
            return Ok(Self { offset: file.stream_position()?, file, variable: None });
        }
        let memory = caller.memory()?;
        let mut offset = [0; 8];
        memory.read_exact_at(&mut offset, address)?;
        Ok(Self { file, offset: u64::from_ne_bytes(offset), variable: Some((memory, address)) })
    }

    fn advance(mut self, bytes: u64) -> io::Result<()> {
        let offset = self.offset + bytes;
        match self.variable {
            Some((memory, address)) => memory.write_all_at(&offset.to_ne_bytes(), address),
            None => self.file.seek(SeekFrom::Start(offset)).map(drop),
        }
    }
}

/// `FS_IOC_GETFLAGS`, which EROFS lacks. An input has no flags.
pub(super) fn get_flags(
    overlay: &WatchedOverlay,
    caller: &Caller<'_>,
    descriptor: i32,
    address: u64,
) -> io::Result<Verdict> {
    let Some(stat) = caller.stat(descriptor)?.filter(|file| overlay.contains(file)) else {
        return Ok(Verdict::Continue);
    };
    let kind = FileType::from_raw_mode(stat.st_mode);
    if !matches!(kind, FileType::RegularFile | FileType::Directory)
        || rustix::fs::ioctl_getflags(caller.duplicate(descriptor, &stat)?) != Err(Errno::NOTTY)
    {
        return Ok(Verdict::Continue);
    }
    caller.memory()?.write_all_at(&0_u32.to_ne_bytes(), address)?;
    Ok(Verdict::Return(Ok(0)))
}
