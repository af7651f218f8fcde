//! A safe interface to one io_uring instance, for the thread that created it.
//!
//! The kernel uses an operation's buffer until it completes, even if the caller has lost interest.
//! So the [`Ring`] owns the buffer and the file, and returns the buffer with the completion.

#![expect(unsafe_code, reason = "the kernel gets pointers to buffers")]

pub mod page_cache;
pub mod round_trip;
pub mod time_slices;

use bytes::Bytes;
use io_uring::{
    EnterFlags, IoUring, opcode,
    squeue::{Entry, Flags},
    types,
};
use slab::Slab;
use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    marker::PhantomData,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd},
    time::Duration,
};

/// Entries of the submission queue. Both queues together lock 104 KiB of memory.
const ENTRIES: u32 = 1024;
/// The user data of cancellations, whose completions are ignored.
const CANCELLATION: u64 = u64::MAX;
/// The same for the timeouts of [`Ring::limit_wait`].
const LINKED_TIMEOUT: u64 = u64::MAX - 1;
/// How long such an operation may wait for a kernel worker.
const WORKER_WAIT_MAX: Duration = Duration::from_millis(100);
/// The error of a wait that has timed out.
const ETIME: i32 = 62;
/// While reads keep completing and this many are in flight, a sleep waits for half of them. Their
/// responses then share system calls, as with a network card's interrupt coalescing.
const COALESCED_READS_MIN: usize = 8;
/// The most that this delays any completion.
const COALESCING_TIME_MAX: Duration = Duration::from_micros(200);
/// The length of [`Ring::pause`].
const PAUSE: Duration = Duration::from_micros(100);

/// What to do with a file.
#[derive(Debug)]
pub enum FileOperation {
    /// pread(2).
    Read {
        /// It is filled from `start` to its end.
        buffer: Vec<u8>,
        /// In the buffer. Direct I/O needs an aligned address.
        start: usize,
        /// In the file.
        position: u64,
    },
    /// pwrite(2).
    Write {
        /// The bytes to write.
        buffer: Vec<u8>,
        /// In the file.
        position: u64,
    },
    /// pwritev(2) to a descriptor with `O_DIRECT`. A kernel worker submits it, because the file
    /// system may first wait for its journal.
    WriteDirect {
        /// At most 1024.
        pieces: Vec<Bytes>,
        /// In the file.
        position: u64,
    },
    /// fdatasync(2).
    SyncData,
    /// sync_file_range(2) with `SYNC_FILE_RANGE_WRITE`. It does not wait for the disk, and leaves
    /// failed writes for the next sync to report.
    StartWriteback {
        /// In the file.
        position: u64,
        /// In bytes.
        length: u32,
    },
}

/// From `include/uapi/linux/fs.h`.
const SYNC_FILE_RANGE_WRITE: u32 = 2;

/// The end of an operation.
#[derive(Debug)]
pub struct Completion {
    /// What the equivalent system call returns; for a poll, the events.
    pub result: io::Result<usize>,
    /// The buffer of a read or a write.
    pub buffer: Vec<u8>,
}

/// Names a poll until it completes.
#[derive(Clone, Copy, Debug)]
pub struct PollId(u64);

/// The ring counts the reads and the writes in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Other,
}

struct InFlight<T> {
    token: T,
    buffer: Vec<u8>,
    /// Those of a direct write, and the list that points to them.
    pieces: Option<Box<(Vec<Bytes>, Vec<libc::iovec>)>>,
    kind: Kind,
    /// Keeps the descriptor from being reused before the kernel has looked it up.
    _file: Option<Box<dyn AsFd>>,
}

impl<T> InFlight<T> {
    fn without_file(token: T) -> Self {
        Self { token, buffer: Vec::new(), pieces: None, kind: Kind::Other, _file: None }
    }
}

/// An io_uring instance. Each operation carries a token of type `T` to its completion.
pub struct Ring<T> {
    ring: IoUring,
    in_flight: Slab<InFlight<T>>,
    /// Entries that are not in the submission queue yet: at most two for each operation.
    queued: VecDeque<Entry>,
    /// The upper half of the user data. It keeps a late cancellation from hitting the next
    /// operation with the same key.
    sequence: u32,
    /// Whether the kernel signals pending completions in the ring's flags.
    has_work_flag: bool,
    reads_in_flight: usize,
    writes_in_flight: usize,
    /// Whether a read has completed since the last sleep began.
    has_completed_read: bool,
    _single_thread: PhantomData<*const ()>,
}

impl<T> Ring<T> {
    /// From Linux 6.1, the kernel posts completions only within [`Self::enter`], and does not
    /// interrupt the thread for them.
    ///
    /// # Errors
    /// As io_uring_setup(2).
    pub fn new() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
        match builder.build(ENTRIES) {
            Err(error) if error.kind() == ErrorKind::InvalidInput => Self::for_old_kernels(),
            ring => Ok(Self::with_ring(ring?, true)),
        }
    }

    fn for_old_kernels() -> io::Result<Self> {
        Ok(Self::with_ring(IoUring::new(ENTRIES)?, false))
    }

    fn with_ring(ring: IoUring, has_work_flag: bool) -> Self {
        let (in_flight, queued) = Default::default();
        Self {
            ring,
            in_flight,
            queued,
            sequence: 0,
            has_work_flag,
            reads_in_flight: 0,
            writes_in_flight: 0,
            has_completed_read: false,
            _single_thread: PhantomData,
        }
    }

    /// Waits once for the `events` of poll(2). The file stays open until then, so cancel the poll
    /// when you close the descriptor.
    pub fn poll(&mut self, descriptor: BorrowedFd<'_>, events: u32, token: T) -> PollId {
        let entry = opcode::PollAdd::new(types::Fd(descriptor.as_raw_fd()), events).build();
        PollId(self.queue(entry, InFlight::without_file(token)))
    }

    /// Completes after 100 µs, with an error.
    pub fn pause(&mut self, token: T) {
        static LENGTH: types::Timespec = types::Timespec::new().nsec(PAUSE.subsec_nanos());
        let entry = opcode::Timeout::new(&raw const LENGTH).build();
        self.queue(entry, InFlight::without_file(token));
    }

    /// Makes a poll complete soon.
    pub fn cancel(&mut self, poll: PollId) {
        self.queued.push_back(opcode::PollRemove::new(poll.0).build().user_data(CANCELLATION));
    }

    /// Starts an operation on a file at the next [`Self::enter`].
    pub fn start(&mut self, file: Box<dyn AsFd>, operation: FileOperation, token: T) {
        let descriptor = types::Fd(file.as_fd().as_raw_fd());
        let length = |buffer: &[u8]| u32::try_from(buffer.len()).unwrap_or(u32::MAX);
        let kind = match operation {
            FileOperation::Read { .. } => Kind::Read,
            FileOperation::Write { .. } => Kind::Write,
            _ => Kind::Other,
        };
        self.reads_in_flight += usize::from(kind == Kind::Read);
        self.writes_in_flight += usize::from(kind == Kind::Write);
        let mut direct_pieces = None;
        let (entry, buffer) = match operation {
            FileOperation::Read { mut buffer, start, position } => {
                let into = &mut buffer[start..];
                let length = length(into);
                let read = opcode::Read::new(descriptor, into.as_mut_ptr(), length);
                (read.offset(position).build(), buffer)
            }
            FileOperation::Write { buffer, position } => {
                let length = length(&buffer);
                let write = opcode::Write::new(descriptor, buffer.as_ptr(), length);
                (write.offset(position).build(), buffer)
            }
            FileOperation::WriteDirect { pieces, position } => {
                let vector = |piece: &Bytes| libc::iovec {
                    iov_base: piece.as_ptr().cast_mut().cast(),
                    iov_len: piece.len(),
                };
                let list: Vec<libc::iovec> = pieces.iter().map(vector).collect();
                let write = opcode::Writev::new(descriptor, list.as_ptr(), list.len() as u32);
                direct_pieces = Some(Box::new((pieces, list)));
                (write.offset(position).build().flags(Flags::ASYNC), Vec::new())
            }
            FileOperation::SyncData => {
                let sync = opcode::Fsync::new(descriptor).flags(types::FsyncFlags::DATASYNC);
                (sync.build(), Vec::new())
            }
            FileOperation::StartWriteback { position, length } => {
                let range = opcode::SyncFileRange::new(descriptor, length).offset(position);
                (range.flags(SYNC_FILE_RANGE_WRITE).build(), Vec::new())
            }
        };
        self.queue(
            entry,
            InFlight { token, buffer, pieces: direct_pieces, kind, _file: Some(file) },
        );
    }

    /// Cancels the operation that was just started unless the kernel has begun it within 100 ms.
    pub fn limit_wait(&mut self) {
        static LENGTH: types::Timespec =
            types::Timespec::new().nsec(WORKER_WAIT_MAX.subsec_nanos());
        if let Some(entry) = self.queued.pop_back() {
            let timeout = opcode::LinkTimeout::new(&raw const LENGTH).build();
            self.queued.extend([entry.flags(Flags::IO_LINK), timeout.user_data(LINKED_TIMEOUT)]);
        }
    }

    /// Whether a write has been started and has not completed.
    #[must_use]
    pub const fn has_writes(&self) -> bool {
        self.writes_in_flight > 0
    }

    /// Returns the user data of the operation.
    fn queue(&mut self, entry: Entry, operation: InFlight<T>) -> u64 {
        let key = u32::try_from(self.in_flight.insert(operation)).expect("memory limits them");
        self.sequence = self.sequence.wrapping_add(1);
        let user_data = u64::from(self.sequence) << 32 | u64::from(key);
        self.queued.push_back(entry.user_data(user_data));
        user_data
    }

    /// Submits the queued operations and passes all completions to `complete`, with at most one
    /// system call. With `may_sleep` it waits for a completion or a signal, and may return without
    /// one.
    ///
    /// # Errors
    /// As io_uring_enter(2), except for the errors after which the next call can succeed.
    pub fn enter(
        &mut self,
        may_sleep: bool,
        mut complete: impl FnMut(T, Completion),
    ) -> io::Result<()> {
        self.submit(may_sleep)?;
        for entry in self.ring.completion().filter(|entry| entry.user_data() < LINKED_TIMEOUT) {
            let InFlight { token, buffer, kind, .. } =
                self.in_flight.remove(entry.user_data() as u32 as usize);
            self.reads_in_flight -= usize::from(kind == Kind::Read);
            self.writes_in_flight -= usize::from(kind == Kind::Write);
            self.has_completed_read |= kind == Kind::Read;
            let result = usize::try_from(entry.result());
            let result = result.map_err(|_| io::Error::from_raw_os_error(-entry.result()));
            complete(token, Completion { result, buffer });
        }
        Ok(())
    }

    fn submit(&mut self, may_sleep: bool) -> io::Result<()> {
        let mut submissions = self.ring.submission();
        while let Some(entry) = self.queued.front() {
            // A link does not reach into the next system call.
            let is_linked =
                self.queued.get(1).is_some_and(|it| it.get_user_data() == LINKED_TIMEOUT);
            if is_linked && submissions.len() + 2 > submissions.capacity() {
                break;
            }
            // SAFETY: an entry points only to a static or into its operation's buffers. Nothing
            // touches or frees those allocations before the completion, and `drop` leaks them.
            if unsafe { submissions.push(entry) }.is_err() {
                break;
            }
            self.queued.pop_front();
        }
        let has_work = !self.has_work_flag || submissions.taskrun() || submissions.cq_overflow();
        let (count, wanted) = (submissions.len() as u32, may_sleep && self.queued.is_empty());
        drop(submissions);
        if count == 0 && !wanted && !has_work {
            return Ok(());
        }
        let entered = if wanted && self.should_coalesce() {
            let timeout = COALESCING_TIME_MAX.into();
            let arguments = types::SubmitArgs::new().timespec(&timeout);
            self.ring.submitter().submit_with_args(self.reads_in_flight / 2, &arguments)
        } else {
            let flags = self.enter_flags().bits();
            // SAFETY: these flags take no argument, and the submission queue has `count` entries.
            unsafe { self.ring.submitter().enter::<()>(count, wanted.into(), flags, None) }
        };
        self.has_completed_read &= !wanted;
        match entered {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// The kernel accounts any sleep in a ring as waiting for the disk. An idle core would show as
    /// 100 % iowait and I/O pressure. Linux 6.15 added a flag against that.
    fn enter_flags(&self) -> EnterFlags {
        match self.reads_in_flight == 0 && self.ring.params().is_feature_no_iowait() {
            true => EnterFlags::GETEVENTS | EnterFlags::NO_IOWAIT,
            false => EnterFlags::GETEVENTS,
        }
    }

    fn should_coalesce(&self) -> bool {
        self.has_completed_read
            && self.reads_in_flight >= COALESCED_READS_MIN
            && self.ring.params().is_feature_ext_arg()
    }
}

/// Hands an open file to the glommio executor of the calling thread.
#[must_use]
pub fn glommio_file(file: OwnedFd) -> glommio::io::BufferedFile {
    // SAFETY: the descriptor is open, and has no other owner.
    unsafe { glommio::io::BufferedFile::from_raw_fd(file.into_raw_fd()) }
}

fn is_transient(error: &io::Error) -> bool {
    use ErrorKind::{Interrupted, OutOfMemory, ResourceBusy, WouldBlock};
    matches!(error.kind(), Interrupted | OutOfMemory | ResourceBusy | WouldBlock)
        || error.raw_os_error() == Some(ETIME)
}

impl<T> Drop for Ring<T> {
    /// Does not wait for the disk, which may hang.
    fn drop(&mut self) {
        // Cancelled polls close their sockets now; the kernel tears the ring down only later.
        drop(self.enter(false, |_, _| {}));
        self.in_flight
            .drain()
            .for_each(|operation| std::mem::forget((operation.buffer, operation.pieces)));
    }
}

#[cfg(test)]
mod tests;
