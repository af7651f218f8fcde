//! Reads and writes the store's files without blocking the core's thread.
//!
//! - Reads try the page cache first (`preadv2(RWF_NOWAIT)`, 0.6 µs) and go through io_uring if they
//!   would wait.
//! - Records are appended through io_uring, which also starts their writeback.
//! - Large uploads go through io_uring with direct I/O (`direct_writer.rs`).
//! - Other files are written, and names created and removed, by plain system calls on the
//!   executor's blocking threads. The kernel would hand their io_uring versions to worker threads
//!   anyway, and a plain write can start at a page.
//! - What io_uring cancels is repeated on a blocking thread. The epoll backend uses those threads
//!   in place of io_uring.
//! - Each disk has its own blocking threads, and no caller waits for a retired one (`device.rs`).

use crate::{
    buffer_pool::{BufferPool, PooledBuffer},
    device::{Device, is_damage, is_unreadable, retired_error},
    executor,
    file_system::{File, FileSystem, FileSystemKind, FreeSpace},
    ring_file::RingFile,
    writeback::Writeback,
};
use base::{
    checksums::{BlockChecksummer, BlockChecksums, CHECKSUM_BLOCK_BYTES, blocks_around},
    digest::{Digest, Hasher},
    limits::{BLOB_READ_BYTES, BLOB_WRITE_BYTES},
};
use bytes::Bytes;
use rustix::{
    fs::{CWD, Mode, OFlags, ResolveFlags},
    io::Errno,
};
use std::{
    cell::Cell,
    io,
    ops::Range,
    os::fd::AsFd,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
};
use tokio::sync::Notify;
use uring::page_cache::PageCache;

/// For shorter reads a new vector is cheaper than a pooled buffer.
const SHORT_READ_BYTES_MAX: usize = BLOB_READ_BYTES / 2;
const _: () = assert!(BLOB_READ_BYTES.is_multiple_of(CHECKSUM_BLOCK_BYTES));
/// Records that are read together fill half of such a buffer or more. Clearing a new vector costs
/// half as much as the read.
const JOINT_READ_BUFFER_BYTES: usize = 64 << 10;

/// The disk as one core uses it.
pub struct Disk {
    core: Rc<CoreState>,
    files: FileSystem,
    queue: Cell<DiskQueue>,
    /// Only on our own ring, which direct reads need.
    page_cache: Option<PageCache>,
}

/// What the disks of one core share.
struct CoreState {
    read_buffers: BufferPool,
    joint_read_buffers: BufferPool,
    write_buffers: BufferPool,
    retirements: Notify,
}

/// The operations of one core that have waited for a disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskQueue {
    /// Those that still wait.
    pub pending: usize,
    /// Those that have ended.
    pub ended: u64,
}

/// Counts an operation in a queue.
struct Queued<'a>(&'a Cell<DiskQueue>);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.update(|queue| DiskQueue { pending: queue.pending - 1, ended: queue.ended + 1 });
    }
}

/// A file to which records are appended.
pub struct AppendFile {
    file: Arc<File>,
    writeback: Writeback,
}

/// A file without a name, to which a large blob is written.
pub struct UnnamedFile {
    /// The same file, for reading.
    pub file: Arc<File>,
}

impl Disk {
    /// The disk, for the executor of the calling thread.
    pub(crate) fn real() -> Self {
        let page_cache = executor::has_direct_io().then(PageCache::detect).flatten();
        Self { page_cache, ..Self::with_files(FileSystem::real()) }
    }

    /// The disk with this file system.
    pub(crate) fn with_files(files: FileSystem) -> Self {
        let core = Rc::new(CoreState {
            read_buffers: BufferPool::new(BLOB_READ_BYTES),
            joint_read_buffers: BufferPool::new(JOINT_READ_BUFFER_BYTES),
            write_buffers: BufferPool::new(BLOB_WRITE_BYTES),
            retirements: Notify::new(),
        });
        Self { core, files, queue: Cell::default(), page_cache: None }
    }

    /// Another disk of the same core.
    pub(crate) fn with_other_files(&self, files: FileSystem) -> Self {
        Self { core: self.core.clone(), files, queue: Cell::default(), page_cache: self.page_cache }
    }

    /// The operations that were started through this value.
    pub const fn queue(&self) -> DiskQueue {
        self.queue.get()
    }

    /// Ends the waits of this core for retired disks.
    pub fn interrupt(&self) {
        self.core.retirements.notify_waiters();
    }

    /// Returns once `device` is retired and this core is [interrupted](Self::interrupt).
    pub async fn retirement(&self, device: &Device) {
        while !device.is_retired() {
            self.core.retirements.notified().await;
        }
    }

    /// Waits for an operation on this disk, or for the disk's retirement.
    ///
    /// # Errors
    /// Those of `operation`; the disk is retired.
    pub async fn wait_for<T>(
        &self,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        self.wait_for_device(self.files.device(), operation).await
    }

    async fn wait_for_device<T>(
        &self,
        device: Option<&Device>,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        self.queue.update(|queue| DiskQueue { pending: queue.pending + 1, ..queue });
        let _queued = Queued(&self.queue);
        let retired = async {
            match device {
                Some(device) => self.retirement(device).await,
                None => std::future::pending().await,
            }
            Err(retired_error())
        };
        futures_lite::future::or(retired, operation).await
    }

    /// Creates a file with mode 0600 that does not exist yet.
    ///
    /// # Errors
    /// As open(2).
    pub async fn create_append_file(&self, path: &Path) -> io::Result<AppendFile> {
        let path = path.to_owned();
        let file = self.run_blocking_with_files(move |files| files.create(&path)).await?;
        Ok(AppendFile { file: Arc::new(file), writeback: Writeback::default() })
    }

    /// Creates a file without a name in `directory` (O_TMPFILE). If the process ends, the file
    /// vanishes.
    ///
    /// # Errors
    /// As open(2).
    pub async fn create_unnamed_file(&self, directory: PathBuf) -> io::Result<UnnamedFile> {
        let file =
            self.run_blocking_with_files(move |files| files.create_unnamed(&directory)).await?;
        Ok(UnnamedFile { file: Arc::new(file) })
    }

    /// Opens a file without a name for reading while it is written. Readers need a descriptor of
    /// their own: as long as one for writing is open, the kernel executes no file with this inode
    /// (execve(2), ETXTBSY). If the writes are direct, the reads must be too.
    ///
    /// # Errors
    /// As open(2).
    pub async fn open_reader(&self, file: &UnnamedFile, is_direct: bool) -> io::Result<Arc<File>> {
        let file = file.file.clone();
        let reopen = if is_direct { FileSystem::reopen_direct } else { FileSystem::reopen };
        self.run_blocking_with_files(move |files| reopen(files, &file).map(Arc::new)).await
    }

    /// The same file for reads that bypass the page cache, where the file system has such reads.
    pub async fn bypassing_page_cache(&self, file: &Arc<File>) -> Arc<File> {
        let buffered = file.clone();
        let reopened = self.run_blocking_with_files(move |files| files.reopen_direct(&buffered));
        reopened.await.map_or_else(|_| file.clone(), Arc::new)
    }

    /// An empty buffer for bytes that are to be written together.
    pub fn write_buffer(&self) -> PooledBuffer {
        self.core.write_buffers.take()
    }

    /// Writes `pieces` from where they lie to `position`, and returns `checksums` with them.
    ///
    /// # Errors
    /// As write(2).
    pub async fn write_unnamed_file(
        &self,
        file: &UnnamedFile,
        pieces: Vec<Bytes>,
        position: u64,
        mut checksums: BlockChecksummer,
    ) -> io::Result<BlockChecksummer> {
        let file = file.file.clone();
        let write = self.run_on(file.file_system(), move |_| {
            pieces.iter().for_each(|piece| checksums.update(piece));
            file.write_pieces_at(&pieces, position)?;
            Ok((checksums, pieces))
        });
        // The core returns the buffers itself. It would have to wait for a thread that is preempted
        // while it adds one to the pool.
        write.await.map(|(checksums, _pieces)| checksums)
    }

    /// Syncs the content of a file.
    ///
    /// # Errors
    /// As fdatasync(2); see [`Self::sync_append_file`].
    pub async fn sync_unnamed_file(&self, file: &UnnamedFile) -> io::Result<()> {
        let file = file.file.clone();
        self.run_blocking_with_files(move |_| file.fdatasync()).await
    }

    /// Writes all of `bytes` at `position`.
    ///
    /// # Errors
    /// As write(2).
    pub async fn append(&self, file: &AppendFile, bytes: Vec<u8>, position: u64) -> io::Result<()> {
        let (length, ring) = (bytes.len(), RingFile::of(&file.file));
        let (written, bytes) = match ring.clone() {
            Some(ring) => file.file.checked(self.wait_for(ring.write_at(bytes, position)).await)?,
            None => (0, bytes),
        };
        if written < length {
            // A short write names no cause. If there is one, the next write fails with it.
            let rest = [Bytes::from(bytes).slice(written..)];
            let file = file.file.clone();
            let write =
                move |_: &FileSystem| file.write_pieces_at(&rest, position + written as u64);
            self.run_blocking_with_files(write).await?;
        }
        if let Some(ring) = ring {
            file.writeback.advance(ring, position + length as u64);
        }
        Ok(())
    }

    /// Syncs the content of a file.
    ///
    /// # Errors
    /// As fdatasync(2). After an error nothing written to the file can be trusted. Do not repeat
    /// the call: the kernel has marked the pages clean and would report success.
    pub async fn sync_append_file(&self, file: &AppendFile) -> io::Result<()> {
        if let Some(ring) = RingFile::of(&file.file)
            && let Some(synced) = self.wait_for(async { Ok(ring.fdatasync().await) }).await?
        {
            return file.file.checked(synced);
        }
        let file = file.file.clone();
        self.run_blocking_with_files(move |_| file.fdatasync()).await
    }

    /// Gives a file its final mode and reopens it for reading only.
    ///
    /// # Errors
    /// As fchmod(2), open(2).
    pub async fn finish_unnamed_file(&self, file: UnnamedFile, mode: u32) -> io::Result<File> {
        self.run_on(file.file.file_system(), move |files| {
            file.file.set_mode(mode)?;
            files.reopen(&file.file)
        })
        .await
    }

    /// Opens a file for reading. This is done at once if the kernel has all of the path in its
    /// cache.
    ///
    /// # Errors
    /// As open(2).
    pub async fn open(&self, path: PathBuf) -> io::Result<Arc<File>> {
        match self.open_cached(&path)? {
            Some(file) => Ok(file),
            None => {
                self.run_blocking_with_files(move |files| files.open(&path).map(Arc::new)).await
            }
        }
    }

    /// Opens a file for reading if the kernel has all of the path in its cache.
    ///
    /// # Errors
    /// As open(2).
    pub fn open_cached(&self, path: &Path) -> io::Result<Option<Arc<File>>> {
        #[cfg(any(test, feature = "simulation"))]
        if let FileSystemKind::Simulated(world) = &self.files.kind {
            let is_cached = world.is_path_cached();
            return is_cached.then(|| self.files.open(path).map(Arc::new)).transpose();
        }
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let cached = ResolveFlags::CACHED;
        match rustix::fs::openat2(CWD, path, flags, Mode::empty(), cached) {
            Ok(file) => {
                let file = File::from(std::fs::File::from(file));
                Ok(Some(Arc::new(file.on_device(self.files.device.clone()))))
            }
            // Besides EAGAIN: a kernel before 5.12, or a seccomp filter that refuses the call.
            Err(Errno::AGAIN | Errno::INVAL | Errno::NOSYS | Errno::PERM) => Ok(None),
            // The blocking call repeats and reports it.
            Err(error) if is_unreadable(&error.into()) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs `work` on a blocking thread.
    ///
    /// # Errors
    /// The errors of `work`.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run_blocking_with_files(move |_| work()).await
    }

    /// Syncs the content of a file.
    ///
    /// # Errors
    /// As fdatasync(2); see [`Self::sync_append_file`].
    pub async fn sync_file(&self, file: File) -> io::Result<()> {
        self.run_blocking_with_files(move |_| file.fdatasync()).await
    }

    /// Syncs the names in a directory.
    ///
    /// # Errors
    /// As fsync(2).
    pub async fn sync_directory(&self, directory: PathBuf) -> io::Result<()> {
        self.run_blocking_with_files(move |files| files.open(&directory)?.fsync_directory()).await
    }

    /// Syncs the whole file system of `file`. Reports failed writes since `file` was opened or last
    /// synced in this way.
    ///
    /// # Errors
    /// As syncfs(2).
    pub async fn sync_file_system(&self, file: File) -> io::Result<()> {
        self.run_blocking_with_files(move |_| file.sync_file_system()).await
    }

    /// Drops the clean pages of these files from the page cache, so that the next read returns what
    /// the disk has.
    pub async fn drop_page_cache(&self, of: Vec<Arc<File>>) {
        let forget = move |_: &FileSystem| {
            of.iter().for_each(|file| file.advise(0, rustix::fs::Advice::DontNeed));
            Ok(())
        };
        if let Err(error) = self.run_blocking_with_files(forget).await {
            tracing::error!(%error, "the page cache of the store's files could not be dropped");
        }
    }

    /// Reads `length` bytes at `position`.
    ///
    /// # Errors
    /// As read(2); `UnexpectedEof` if the file is shorter.
    pub async fn read(&self, file: &Arc<File>, position: u64, length: usize) -> io::Result<Bytes> {
        if length <= SHORT_READ_BYTES_MAX || length > BLOB_READ_BYTES {
            let mut bytes = vec![0; length];
            self.read_into(file, position, &mut bytes).await?;
            return Ok(bytes.into());
        }
        let mut buffer = self.core.read_buffers.take();
        self.read_into(file, position, &mut buffer.spare_capacity()[..length]).await?;
        buffer.add_filled(length);
        Ok(buffer.into_bytes())
    }

    /// Reads the first bytes of `range` of a blob's file, at most [`BLOB_READ_BYTES`], and compares
    /// them with the checksums, if there are any. `None` if they are damaged or missing.
    ///
    /// # Errors
    /// As read(2).
    pub async fn read_piece(
        &self,
        file: &Arc<File>,
        range: &Range<u64>,
        (size, checksums): (u64, Option<&BlockChecksums>),
    ) -> io::Result<Option<Bytes>> {
        let blocks = match checksums {
            None => range.start..range.end.min(range.start + BLOB_READ_BYTES as u64),
            Some(_) => {
                let blocks = blocks_around(range, size);
                blocks.start..blocks.end.min(blocks.start + BLOB_READ_BYTES as u64)
            }
        };
        let bytes = match self.read(file, blocks.start, (blocks.end - blocks.start) as usize).await
        {
            Err(error) if is_damage(&error) => return Ok(None),
            read => read?,
        };
        if checksums.is_some_and(|checksums| !checksums.matches(blocks.start, &bytes)) {
            return Ok(None);
        }
        let end = range.end.min(blocks.end) - blocks.start;
        Ok(Some(bytes.slice((range.start - blocks.start) as usize..end as usize)))
    }

    /// Whether a blob's file has the content with these checksums. Calls `after_piece` with the
    /// length of each piece that was read, so that the caller can pause.
    ///
    /// # Errors
    /// As read(2).
    pub async fn has_checksums(
        &self,
        file: &Arc<File>,
        (size, checksums): (u64, &BlockChecksums),
        mut after_piece: impl AsyncFnMut(usize),
    ) -> io::Result<bool> {
        let mut position = 0;
        while position < size {
            let piece = self.read_piece(file, &(position..size), (size, Some(checksums))).await?;
            let Some(piece) = piece else { return Ok(false) };
            position += piece.len() as u64;
            after_piece(piece.len()).await;
        }
        Ok(true)
    }

    /// Hashes a file that should be the blob `expected`: as many bytes as that has, or all if the
    /// file is shorter or unreadable. Returns their digest and checksums. Calls `after_piece` with
    /// the length of each piece that was read, so that the caller can pause.
    ///
    /// # Errors
    /// As read(2).
    pub async fn hash_file(
        &self,
        file: &Arc<File>,
        expected: &Digest,
        mut after_piece: impl AsyncFnMut(usize),
    ) -> io::Result<(Digest, BlockChecksums)> {
        let (mut hasher, length) = (Hasher::new(expected.function()), expected.size());
        let mut checksums = BlockChecksummer::default();
        while hasher.size() < length {
            let piece = (length - hasher.size()).min(BLOB_READ_BYTES as u64) as usize;
            match self.read(file, hasher.size(), piece).await {
                Ok(bytes) => {
                    hasher.update(&bytes);
                    checksums.update(&bytes);
                }
                Err(error) if is_damage(&error) => break,
                Err(error) => return Err(error),
            }
            after_piece(piece).await;
        }
        Ok((hasher.finish(), checksums.finish()))
    }

    /// Whether `length` bytes at `position` are entirely in the page cache, or partly newer than
    /// the disk's. Starts no I/O. `None` if the kernel does not tell.
    pub fn is_cached(&self, file: &File, position: u64, length: usize) -> Option<bool> {
        let end = position + length as u64;
        let pages = self.page_cache?.count(file.real()?.as_fd(), position..end).ok()?;
        let page = rustix::param::page_size() as u64;
        let wanted = end.div_ceil(page) - position / page;
        Some(pages.cached >= wanted || pages.dirty + pages.writeback > 0)
    }

    /// Reads `length` bytes at `position` if they are few and entirely in the page cache.
    pub fn read_cached(&self, file: &File, position: u64, length: usize) -> Option<Bytes> {
        if length > SHORT_READ_BYTES_MAX {
            return None;
        }
        self.read_cached_together(length, |into| {
            (file.read_cached_at(into, position) == Ok(length)).then_some(())
        })
    }

    /// Reads several ranges of files into one buffer, one after the other. Returns `None` unless
    /// they are entirely in the page cache.
    pub fn read_cached_ranges(&self, ranges: &[(Arc<File>, Range<u64>)]) -> Option<Bytes> {
        let length = |range: &Range<u64>| (range.end - range.start) as usize;
        let total = ranges.iter().map(|(_, range)| length(range)).sum();
        if total > SHORT_READ_BYTES_MAX {
            return None;
        }
        self.read_cached_together(total, |mut rest| {
            ranges.iter().try_for_each(|(file, range)| {
                let into = rest.split_off_mut(..length(range))?;
                (file.read_cached_at(into, range.start) == Ok(into.len())).then_some(())
            })
        })
    }

    fn read_cached_together(
        &self,
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> Option<()>,
    ) -> Option<Bytes> {
        if (JOINT_READ_BUFFER_BYTES / 2..=JOINT_READ_BUFFER_BYTES).contains(&length) {
            let mut buffer = self.core.joint_read_buffers.take();
            fill(&mut buffer.spare_capacity()[..length])?;
            buffer.add_filled(length);
            return Some(buffer.into_bytes());
        }
        let mut bytes = vec![0; length];
        fill(&mut bytes).map(|()| bytes.into())
    }

    /// The free space of the file system of `directory`.
    ///
    /// # Errors
    /// As statvfs(3).
    pub fn free_space(&self, directory: &Path) -> io::Result<FreeSpace> {
        self.files.free_space(directory)
    }

    /// Fills `into` with the bytes from `position` on.
    async fn read_into(&self, file: &Arc<File>, position: u64, into: &mut [u8]) -> io::Result<()> {
        let mut filled = 0;
        while filled < into.len() {
            let at = position + filled as u64;
            match file.read_cached_at(&mut into[filled..], at) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => filled += count,
                Err(Errno::INTR) => {}
                // A lasting error is reported by the read that may wait.
                Err(_) => {
                    let waited = self.read_uncached(file, at, into.len() - filled).await?;
                    into[filled..filled + waited.len()].copy_from_slice(&waited);
                    filled += waited.len();
                }
            }
        }
        Ok(())
    }

    /// Reads some bytes, and may wait for the device.
    async fn read_uncached(
        &self,
        file: &Arc<File>,
        position: u64,
        length: usize,
    ) -> io::Result<Vec<u8>> {
        if let Some(ring) = RingFile::of(file) {
            let read = async { Ok(ring.read_at(position, vec![0; length], 0).await) };
            match self.wait_for_device(file.device(), read).await? {
                Some(Ok(read)) if read.is_empty() => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Some(Ok(read)) => return Ok(read),
                Some(Err(_)) | None => {}
            }
        }
        let files = file.file_system();
        let file = file.clone();
        let read = move |_: &FileSystem| {
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, position)?;
            Ok(bytes)
        };
        self.run_on(files, read).await
    }

    /// Runs `work` on a blocking thread of this disk.
    ///
    /// # Errors
    /// Those of `work`; the disk is retired.
    pub async fn run_blocking_with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&FileSystem) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run_on(self.files.clone(), work).await
    }

    /// Runs `work` on a blocking thread of the disk that has `files`.
    ///
    /// # Errors
    /// Those of `work`; the disk is retired.
    pub async fn run_on<T: Send + 'static>(
        &self,
        files: FileSystem,
        work: impl FnOnce(&FileSystem) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let FileSystem { kind, device } = files.clone();
        let job = move || match files.device() {
            Some(device) => device.run_job(|| work(&files)),
            None => work(&files),
        };
        let run = async {
            match &kind {
                FileSystemKind::Real => {
                    executor::run_blocking_for(device.as_ref().map_or(0, Device::number), job).await
                }
                #[cfg(any(test, feature = "simulation"))]
                FileSystemKind::Simulated(world) => world.run_in_background(job).await,
            }
        };
        // Boxed, so that the futures of all callers stay small.
        Box::pin(self.wait_for_device(device.as_ref(), run)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulated::{FaultPlan, SimulatedMachine};
    use base::{clock::SimulatedTime, random::SeededRandom};
    use futures_util::FutureExt;
    use std::pin::pin;

    /// Appends `bytes` to a new file on a simulated disk, and reads them back.
    fn append_with(faults: FaultPlan, bytes: &[u8]) -> io::Result<Bytes> {
        let time: &SimulatedTime = Box::leak(Box::default());
        let machine = SimulatedMachine::new(time, SeededRandom::new(1), [Path::new("/store")]);
        machine.set_faults(faults);
        let disk = Disk::with_files(FileSystem::simulated(machine.clone()));
        let mut work = pin!(async {
            let path = Path::new("/store/segment");
            let file = disk.create_append_file(path).await?;
            disk.append(&file, bytes.to_vec(), 0).await?;
            disk.read(&disk.open(path.to_owned()).await?, 0, bytes.len()).await
        });
        loop {
            if let Some(outcome) = work.as_mut().now_or_never() {
                return outcome;
            }
            time.set(machine.next_job_time().unwrap());
            machine.run_due_jobs();
        }
    }

    #[test]
    fn a_short_write_is_continued_and_fails_only_on_a_full_disk() {
        let bytes: Vec<u8> = (0..=250).cycle().take(20_000).collect();
        let short_writes = FaultPlan { partial_calls: 1000, ..FaultPlan::default() };
        assert_eq!(append_with(short_writes, &bytes).unwrap(), bytes);
        let small_disk = FaultPlan { disk_pages: 2, ..FaultPlan::default() };
        assert_eq!(append_with(small_disk, &bytes).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
