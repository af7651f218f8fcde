//! Notices when an action lacks space. A failed write leaves no trace, and scripts hide its error.
//!
//! * The tmpfs behind /tmp is measured while the action runs. Compilers and `sort` delete their
//!   temporary files when a write fails, so a look at the end would miss that.
//! * Each long fallocate(2) is checked before the kernel makes it. On ext4, one that does not fit
//!   takes all free space, which fails the writes of other actions. On XFS it takes none, so no
//!   measurement of the disk would show it. The unfinished calls of all actions count together.
//! * The same listener has the calls of the [`TimeWatch`].
//! * A signal can interrupt a call that waits for its check. That is reported too.
//! * A persistent worker does not end with its action, so the node asks for the report after each.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::PathBuf,
    time::Duration,
};

use nix::libc;
use rustix::{
    event::{PollFd, PollFlags, poll},
    fs::{Stat, StatFs, StatVfs},
    io::Errno,
};

use crate::{
    init::{space_claims::SpaceClaims, time_watch::TimeWatch},
    messages::{self, InitCommand, SandboxNotice},
    seccomp::{allocations::Allocation, file_times::TimeCall},
    spec::{BLOCK_BYTES, SandboxSpec, ScratchLimit, SpaceReport},
    sys,
};

/// With less than this part of its bytes or inodes free, the tmpfs is nearly full.
const MARGIN_DIVISOR: u64 = 8;
/// Many times the rates at which a process fills a tmpfs.
const BYTES_PER_MICROSECOND_MAX: u64 = 32 << 10;
const INODES_PER_MICROSECOND_MAX: u64 = 4;
/// The limits of the time between two measurements.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The listener has no call that does not block, so a timer ends the last one. It repeats, in case
/// it expires before that call begins.
const LISTEN_TIME: Duration = Duration::from_micros(10);
const LISTEN_TIME_AGAIN: Duration = Duration::from_millis(1);

/// The watch of one run.
pub(crate) struct ShortageWatch<'a> {
    scratch: Option<BorrowedFd<'a>>,
    /// Readable while a call waits. `None` where calls can't be stopped.
    listener: Option<BorrowedFd<'a>>,
    /// Readable when the node asks for the report. `None` once the node has closed it.
    queries: Option<BorrowedFd<'a>>,
    exec_root: PathBuf,
    disk_margin_bytes: u64,
    file_bytes_max: u64,
    /// The last allowed call of each thread, while it may not have taken its space yet.
    allowed: Vec<AllowedCall>,
    claims: SpaceClaims<'a>,
    pub(crate) report: SpaceReport,
    pub(crate) times: TimeWatch,
}

/// A call of fallocate(2) that the kernel may still be making.
struct AllowedCall {
    thread: u32,
    /// The path of its file in /proc.
    file: String,
    inode: Option<u64>,
    /// The bytes that the file will occupy.
    target_bytes: u64,
}

impl AllowedCall {
    /// 0 once the file is closed.
    fn pending_bytes(&self) -> u64 {
        let file = rustix::fs::stat(&self.file).ok().filter(|file| Some(file.st_ino) == self.inode);
        file.map_or(0, |file| self.target_bytes.saturating_sub(allocated_bytes(&file)))
    }
}

const fn allocated_bytes(file: &Stat) -> u64 {
    file.st_blocks as u64 * BLOCK_BYTES
}

impl<'a> ShortageWatch<'a> {
    pub(crate) fn new(
        spec: &SandboxSpec,
        scratch: &'a [OwnedFd],
        listener: Option<&'a OwnedFd>,
        claims: SpaceClaims<'a>,
        queries: &'a OwnedFd,
    ) -> Self {
        Self {
            scratch: scratch.first().map(AsFd::as_fd),
            listener: listener.map(AsFd::as_fd),
            queries: Some(queries.as_fd()),
            exec_root: spec.visible_exec_root().to_owned(),
            disk_margin_bytes: spec.disk_margin_bytes,
            file_bytes_max: spec.limits.file_bytes_max,
            allowed: Vec::new(),
            claims,
            report: SpaceReport::default(),
            times: TimeWatch::new(listener.is_some()),
        }
    }

    /// Measures the tmpfs, and returns the time until the next measurement.
    pub(crate) fn measure_scratch(&mut self) -> Duration {
        let Some(Ok(stat)) = self.scratch.map(rustix::fs::fstatvfs) else { return PAUSE_MAX };
        let report = &mut self.report;
        report.scratch_limit = report.scratch_limit.or(match (stat.f_bavail, stat.f_ffree) {
            (0, _) => Some(ScratchLimit::Bytes),
            (_, 0) => Some(ScratchLimit::Inodes),
            _ => None,
        });
        report.was_scratch_nearly_full |= stat.f_bavail < stat.f_blocks / MARGIN_DIVISOR
            || stat.f_ffree < stat.f_files / MARGIN_DIVISOR;
        let for_bytes = stat.f_bavail.saturating_mul(stat.f_frsize) / BYTES_PER_MICROSECOND_MAX;
        let microseconds = for_bytes.min(stat.f_ffree / INODES_PER_MICROSECOND_MAX);
        Duration::from_micros(microseconds).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    /// Does the watch's next work, or returns when `other` is readable.
    pub(crate) fn wait(&mut self, other: BorrowedFd<'_>) -> io::Result<()> {
        let pause = self.measure_scratch();
        let pause = messages::timespec(Some(if self.keep_claim() { PAUSE_MIN } else { pause }));
        let sources = [self.listener, self.queries, None].map(|fd| fd.unwrap_or(other));
        let mut watched = sources.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        match poll(&mut watched, pause.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let [has_call, has_query, _] = watched.map(|fd| !fd.revents().is_empty());
        if let Some(listener) = self.listener.filter(|_| has_call) {
            match sys::receive_call(listener) {
                Ok(call) => self.answer_call(listener, &call),
                Err(_) => self.report.was_call_interrupted = true,
            }
        }
        if let Some(socket) = self.queries.filter(|_| has_query) {
            let Ok(Some((InitCommand::ReportSpace, reply))) = messages::receive(socket) else {
                self.queries = None;
                return Ok(());
            };
            self.find_interruptions()?;
            let notice = SandboxNotice::Space(self.report);
            reply.iter().for_each(|socket| messages::try_send(socket.as_fd(), &notice));
        }
        Ok(())
    }

    /// Releases the claim once the allowed calls have their space. Returns whether it remains.
    fn keep_claim(&mut self) -> bool {
        if !self.allowed.is_empty() && self.allowed.iter().all(|call| call.pending_bytes() == 0) {
            self.allowed.clear();
            self.claims.release();
        }
        !self.allowed.is_empty()
    }

    /// Lets a waiting call continue, or fails it with `ENOSPC`.
    fn answer_call(&mut self, listener: BorrowedFd<'_>, call: &libc::seccomp_notif) {
        if let Some(time_call) = TimeCall::of(&call.data) {
            self.times.observe(call.pid, &time_call);
        }
        let allocation = Allocation::of(call.pid, &call.data);
        let lacked = allocation.and_then(|it| self.lacked_bytes(call.pid, &it)).unwrap_or(0);
        self.report.lacked_disk_bytes = self.report.lacked_disk_bytes.max(lacked);
        drop(sys::answer_call(listener, call.id, (lacked > 0).then_some(libc::ENOSPC)));
    }

    /// Finds the calls that were interrupted before the listener was seen readable.
    pub(crate) fn find_interruptions(&mut self) -> io::Result<()> {
        let Some(listener) = self.listener else { return Ok(()) };
        let receive = || sys::receive_call(listener);
        loop {
            match sys::with_interruptions(LISTEN_TIME, LISTEN_TIME_AGAIN, receive)? {
                Ok(call) => self.answer_call(listener, &call),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.report.was_call_interrupted = true;
                }
                Err(_) => return Ok(()),
            }
        }
    }

    /// How much more free space the disk needs to keep its margin after the call.
    fn lacked_bytes(&mut self, pid: u32, call: &Allocation) -> Option<u64> {
        let end = call.offset.saturating_add(call.length);
        if end > self.file_bytes_max && !call.keeps_size || i64::try_from(end).is_err() {
            // The kernel refuses it on any disk.
            return None;
        }
        // A process that is not dumpable hides its files, which are most likely on the disk.
        let path = format!("/proc/{pid}/fd/{}", call.fd);
        let file = rustix::fs::stat(&path).ok();
        let allocated = file.as_ref().map_or(0, allocated_bytes);
        let needed = call.length.min(end.saturating_sub(allocated));
        let is_on = |directory: Stat| file.is_none_or(|file| file.st_dev == directory.st_dev);
        // Overlays and bind mounts of the disk have devices of their own.
        let is_memory = |stat: StatFs| stat.f_type == libc::TMPFS_MAGIC;
        if !rustix::fs::statfs(&path).is_ok_and(is_memory)
            || rustix::fs::stat(&self.exec_root).map_or(true, is_on)
        {
            let (inode, target_bytes) =
                (file.map(|it| it.st_ino), allocated.saturating_add(needed));
            let allowed = AllowedCall { thread: pid, file: path, inode, target_bytes };
            // XFS also needs free space for the part of the range that is allocated already.
            return Some(self.admit(allowed, call.length));
        }
        let scratch = self.scratch?;
        if is_on(rustix::fs::fstat(scratch).ok()?)
            && needed > free_bytes(&rustix::fs::fstatvfs(scratch).ok()?)
        {
            self.report.scratch_limit = Some(ScratchLimit::Bytes);
        }
        None
    }

    /// Claims `bytes` of the disk for a call. Returns how many bytes the disk lacks.
    fn admit(&mut self, call: AllowedCall, mut bytes: u64) -> u64 {
        // Before the disk is measured, so that space which is taken in between counts twice.
        self.allowed.retain(|earlier| {
            let pending = if earlier.thread == call.thread { 0 } else { earlier.pending_bytes() };
            bytes = bytes.saturating_add(pending);
            pending > 0
        });
        let lacked = |bytes: u64| {
            // A disk that can't be measured has no space.
            let free = rustix::fs::statvfs(&self.exec_root).as_ref().map_or(0, free_bytes);
            bytes.saturating_add(self.disk_margin_bytes).saturating_sub(free)
        };
        // The claim of a call that fits no disk would make those of other actions fail.
        let lacked = match lacked(bytes) {
            0 => self.claims.claim(bytes.max(1)).map_or(bytes, lacked),
            alone => alone,
        };
        if lacked == 0 {
            self.allowed.push(call);
        } else if self.allowed.is_empty() {
            self.claims.release();
        }
        lacked
    }
}

impl Drop for ShortageWatch<'_> {
    fn drop(&mut self) {
        if !self.allowed.is_empty() {
            self.claims.release();
        }
    }
}

const fn free_bytes(stat: &StatVfs) -> u64 {
    stat.f_bavail.saturating_mul(stat.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allocation_is_refused_if_the_disk_cannot_be_measured() {
        let claims = crate::init::space_claims::create_file().unwrap();
        let mut watch = ShortageWatch {
            claims: SpaceClaims(claims.as_fd()),
            scratch: None,
            listener: None,
            exec_root: "/proc/self/absent".into(),
            disk_margin_bytes: 0,
            file_bytes_max: u64::MAX,
            queries: None,
            allowed: Vec::new(),
            report: SpaceReport::default(),
            times: TimeWatch::new(false),
        };
        let call = Allocation { fd: 0, offset: 0, length: 1 << 20, keeps_size: false };
        assert_eq!(watch.lacked_bytes(0, &call), Some(1 << 20));
    }
}
