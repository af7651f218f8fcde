//! Writes that bypass the page cache (`O_DIRECT`), through the core's ring. Filling the page cache
//! would be most of the cost of a large upload.
//!
//! The kernel completes such a write asynchronously only within the length of the file, so the file
//! is allocated ahead. Nothing may read it through the page cache meanwhile: readahead would cache
//! zeros in place of the bytes that follow.

use crate::{
    device::Device,
    disk::{Disk, UnnamedFile},
    executor,
    file_system::{File, proc_path},
    ring_file::RingFile,
};
use bytes::Bytes;
use rustix::{
    fs::{AtFlags, FallocateFlags, Mode, OFlags, StatxFlags},
    io::Errno,
};
use std::{cell::Cell, fs, io, os::unix::fs::FileExt, path::PathBuf, sync::Arc};

/// Of the address, position and length of each piece.
pub const DIRECT_WRITE_ALIGNMENT: usize = 4096;
/// A client that announces a huge blob and sends little takes only this much of the disk.
const ALLOCATION_STEP_BYTES: u64 = 32 << 20;

/// A second descriptor of a new file, for direct writes.
pub struct DirectWriter {
    file: Arc<File>,
    /// The final length of the file.
    size: u64,
    allocated: Cell<u64>,
}

impl Disk {
    /// As [`Self::create_unnamed_file`], for `size` bytes. There is no writer unless the core has
    /// our own ring, and the file system supports direct I/O and allocation.
    ///
    /// # Errors
    /// As open(2), fallocate(2).
    pub async fn create_direct_file(
        &self,
        directory: PathBuf,
        size: u64,
    ) -> io::Result<(UnnamedFile, Option<DirectWriter>)> {
        let has_direct_io = executor::has_direct_io();
        self.run_blocking_with_files(move |files| {
            let file = files.create_unnamed(&directory)?;
            let writer = match file.real().filter(|_| has_direct_io) {
                Some(real) => file.checked(DirectWriter::open(real, file.device(), size))?,
                None => None,
            };
            Ok((UnnamedFile { file: Arc::new(file) }, writer))
        })
        .await
    }

    /// Takes space for a file without a direct writer, as much as that would take at first.
    ///
    /// # Errors
    /// As fallocate(2), where the file system has it.
    pub async fn allocate_ahead(&self, file: &UnnamedFile, size: u64) -> io::Result<()> {
        let (file, bytes) = (file.file.clone(), size.min(ALLOCATION_STEP_BYTES));
        self.run_blocking(move || {
            let Some(real) = file.real() else { return Ok(()) };
            match rustix::fs::fallocate(real, FallocateFlags::KEEP_SIZE, 0, bytes) {
                Err(Errno::OPNOTSUPP) => Ok(()),
                outcome => file.checked(outcome.map_err(io::Error::from)),
            }
        })
        .await
    }
}

impl DirectWriter {
    fn open(file: &fs::File, device: Option<&Device>, size: u64) -> io::Result<Option<Self>> {
        let status = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
        // Without support the alignments are 0.
        let is_supported = status.is_ok_and(|status| {
            [status.stx_dio_offset_align, status.stx_dio_mem_align]
                .iter()
                .all(|bytes| DIRECT_WRITE_ALIGNMENT.is_multiple_of(*bytes as usize))
        });
        let Some(Ok(direct)) = is_supported.then(|| reopen_direct(file, OFlags::WRONLY)) else {
            return Ok(None);
        };
        let allocated = size.min(ALLOCATION_STEP_BYTES);
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, allocated) {
            Err(Errno::OPNOTSUPP) => return Ok(None),
            outcome => outcome?,
        }
        let file = Arc::new(File::from(direct).on_device(device.cloned()));
        Ok(Some(Self { file, size, allocated: Cell::new(allocated) }))
    }

    /// Writes `pieces` one behind the other, from `position` on.
    ///
    /// # Errors
    /// As fallocate(2), write(2).
    pub async fn write(&self, disk: &Disk, pieces: Vec<Bytes>, position: u64) -> io::Result<()> {
        let length: usize = pieces.iter().map(Bytes::len).sum();
        self.allocate(disk, position + length as u64).await?;
        let ring = RingFile::of(&self.file).expect("only a core with a ring has a writer");
        let written = disk.wait_for(ring.write_direct_at(pieces.clone(), position)).await;
        if self.file.checked(written)? < length {
            // The write was cancelled or short. If that has a cause, this one fails with it.
            let file = self.file.clone();
            disk.run_blocking(move || file.write_pieces_at(&pieces, position)).await?;
        }
        Ok(())
    }

    async fn allocate(&self, disk: &Disk, end: u64) -> io::Result<()> {
        let start = self.allocated.get();
        if end > start {
            let end = self.size.min(start + ALLOCATION_STEP_BYTES).max(end);
            let file = self.file.clone();
            disk.run_blocking(move || {
                let file = file.real().expect("it was opened as one");
                Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), start, end - start)?)
            })
            .await?;
            self.allocated.set(end);
        }
        Ok(())
    }
}

pub(crate) fn reopen_direct(file: &fs::File, access: OFlags) -> io::Result<fs::File> {
    let flags = access | OFlags::DIRECT | OFlags::CLOEXEC;
    Ok(rustix::fs::open(proc_path(file), flags, Mode::empty())?.into())
}

/// Fills `into` from a descriptor of [`reopen_direct`], whatever the alignment. May block.
pub(crate) fn read_direct_at(file: &fs::File, into: &mut [u8], position: u64) -> io::Result<()> {
    let skipped = position as usize % DIRECT_WRITE_ALIGNMENT;
    let length = (skipped + into.len()).next_multiple_of(DIRECT_WRITE_ALIGNMENT);
    let mut buffer = vec![0; length + DIRECT_WRITE_ALIGNMENT];
    let start = buffer.as_ptr().align_offset(DIRECT_WRITE_ALIGNMENT);
    let blocks = &mut buffer[start..start + length];
    let count = file.read_at(blocks, position - skipped as u64)?;
    let read = blocks[..count].get(skipped..skipped + into.len());
    into.copy_from_slice(read.ok_or(io::ErrorKind::UnexpectedEof)?);
    Ok(())
}
