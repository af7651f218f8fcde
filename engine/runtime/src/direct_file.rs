//! Reads that bypass the page cache (`O_DIRECT`). For a small read from the disk, allocating pages
//! and readahead cost the kernel twice as much as the read itself.

use crate::{direct_writer::reopen_direct, file_system::File, ring_file::RingFile};
use bytes::Bytes;
use rustix::{
    fs::{AtFlags, OFlags, StatxFlags},
    process::{Resource, getrlimit},
};
use std::{os::fd::AsRawFd, sync::Arc};

/// Direct reads are optional, so they only use descriptors below this fraction of the limit.
const DESCRIPTOR_LIMIT_DIVISOR: u64 = 8;

/// A second descriptor of a file, for direct reads.
#[derive(Debug)]
pub struct DirectFile {
    file: Arc<File>,
    /// Of the position and length of a read.
    block_bytes: u64,
    memory_alignment: usize,
}

impl DirectFile {
    /// `None` if the file system does not report support, or if descriptors are scarce. Does not
    /// wait for the disk, because the inode is open already.
    #[must_use]
    pub fn open(file: &File) -> Option<Self> {
        let file = file.real()?;
        let status = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
        let (block_bytes, memory_alignment) =
            (status.stx_dio_offset_align, status.stx_dio_mem_align);
        if block_bytes == 0 || !memory_alignment.is_power_of_two() {
            return None;
        }
        let direct = reopen_direct(file, OFlags::RDONLY).ok()?;
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        (direct.as_raw_fd() as u64 <= limit / DESCRIPTOR_LIMIT_DIVISOR).then(|| Self {
            file: Arc::new(direct.into()),
            block_bytes: block_bytes.into(),
            memory_alignment: memory_alignment as usize,
        })
    }

    /// Reads `length` bytes at `position`. `None` after any failure, and without io_uring: the
    /// caller then reads through the page cache, which reports the cause.
    pub async fn read(&self, position: u64, length: usize) -> Option<Bytes> {
        let skipped = (position % self.block_bytes) as usize;
        let blocks_length = (skipped + length).next_multiple_of(self.block_bytes as usize);
        let mut buffer = vec![0; blocks_length + self.memory_alignment];
        let start = buffer.as_ptr().align_offset(self.memory_alignment);
        buffer.truncate(start + blocks_length);
        let read = RingFile::of(&self.file)?.read_at(position - skipped as u64, buffer, start);
        let buffer = read.await?.ok()?;
        let wanted = start + skipped..start + skipped + length;
        (wanted.end <= buffer.len()).then(|| Bytes::from(buffer).slice(wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        disk::Disk,
        executor::{IoBackend, spawn_executor},
    };
    use rustix::fs::Advice;

    #[test]
    fn any_range_is_read_without_filling_the_page_cache() {
        let test = async || {
            let content: Vec<u8> = (0..20_001_u32).map(|at| (at % 251) as u8).collect();
            // The temporary directory may be a tmpfs.
            let file = tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap());
            let (disk, file) = (Disk::real(), File::from(file.unwrap()));
            file.write_all_at(&content, 0).unwrap();
            // The full tier's tests in `restart` fail on such a machine.
            let Some((direct, is_cached)) =
                DirectFile::open(&file).zip(disk.is_cached(&file, 0, content.len()))
            else {
                return println!("SKIPPED: needs Linux 6.5 and a file system with direct I/O");
            };
            assert!(is_cached);
            file.fdatasync().unwrap();
            file.advise(0, Advice::DontNeed);
            for (position, length) in [(0, 1), (511, 2), (4096, 4096), (4000, 9000), (19_990, 11)] {
                let read = direct.read(position as u64, length).await.unwrap();
                assert_eq!(read, content[position..][..length]);
                assert_eq!(disk.is_cached(&file, position as u64, length), Some(false));
            }
            assert_eq!(direct.read(19_990, 12).await, None);
            assert_eq!(direct.read(1 << 20, 1).await, None);
        };
        spawn_executor("core", IoBackend::IoUring, None, test).unwrap().join().unwrap();
    }
}
