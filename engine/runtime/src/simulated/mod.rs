//! A simulated machine for tests. Time passes only when nothing else can happen, and a seed
//! determines the disk faults.

#![expect(missing_docs, reason = "test code")]

pub(crate) mod action_links;
pub(crate) mod disk_model;
pub(crate) mod fault_plan;
pub(crate) mod open_file;

pub(crate) use crate::simulated::open_file::SimulatedFile;
pub use crate::simulated::{
    action_links::ActionLink,
    fault_plan::{DiskCondition, Fault, FaultPlan, SystemCall},
};
use base::{clock::SimulatedTime, random::SeededRandom};

use crate::{
    file_system::{DirectoryEntry, FreeSpace},
    simulated::{
        disk_model::{DiskModel, PAGE_BYTES},
        open_file::OpenFileState,
    },
};
use rustix::io::Errno;
use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};
use tokio::sync::oneshot;

/// An I/O error that the plan draws is transient: so many calls after it get no other one.
const CALLS_BETWEEN_IO_ERRORS: u64 = 16;

/// A disk and its kernel. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SimulatedMachine {
    kernel: Arc<Mutex<SimulatedKernel>>,
    time: &'static SimulatedTime,
}

type BackgroundJob = Box<dyn FnOnce() + Send>;

struct SimulatedKernel {
    disk: DiskModel,
    random: SeededRandom,
    faults: FaultPlan,
    /// System calls so far.
    call_count: u64,
    call_kinds: Vec<SystemCall>,
    /// Background tasks by the time at which they run.
    jobs: BTreeMap<(Duration, u64), BackgroundJob>,
    next_job: u64,
    /// The process or the machine has stopped: no call reaches the disk.
    halted: bool,
    /// The number of the process.
    process: u64,
    /// Whether the planned fault has happened.
    fault_happened: bool,
    condition: DiskCondition,
    /// Tells the disks of one simulation apart.
    device: u64,
    last_io_error: Option<u64>,
}

impl std::fmt::Debug for SimulatedKernel {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.debug_struct("Kernel").field("calls", &self.call_count).finish_non_exhaustive()
    }
}

impl SimulatedMachine {
    /// A machine with these empty directories.
    pub fn new<'a>(
        time: &'static SimulatedTime,
        random: SeededRandom,
        directories: impl IntoIterator<Item = &'a Path>,
    ) -> Self {
        static NEXT_DEVICE: AtomicU64 = AtomicU64::new(1);
        let mut disk = DiskModel::default();
        directories.into_iter().for_each(|path| disk.make_directory(path));
        let kernel = SimulatedKernel {
            disk,
            random,
            faults: FaultPlan::default(),
            call_count: 0,
            call_kinds: Vec::new(),
            jobs: BTreeMap::new(),
            next_job: 0,
            halted: false,
            process: 0,
            fault_happened: false,
            condition: DiskCondition::Working,
            device: NEXT_DEVICE.fetch_add(1, Ordering::Relaxed),
            last_io_error: None,
        };
        Self { kernel: Arc::new(Mutex::new(kernel)), time }
    }

    fn kernel(&self) -> MutexGuard<'_, SimulatedKernel> {
        self.kernel.lock().expect("no simulation goes on after a panic")
    }

    /// Sets the faults from now on.
    pub fn set_faults(&self, plan: FaultPlan) {
        let mut kernel = self.kernel();
        (kernel.faults, kernel.fault_happened) = (plan, false);
    }

    /// System calls so far.
    pub fn call_count(&self) -> u64 {
        self.kernel().call_count
    }

    /// Whether the planned fault has happened.
    pub fn fault_happened(&self) -> bool {
        self.kernel().fault_happened
    }

    /// The kinds of all system calls so far.
    pub fn call_kinds(&self) -> Vec<SystemCall> {
        self.kernel().call_kinds.clone()
    }

    /// Failed syncs so far.
    pub fn failed_syncs(&self) -> u64 {
        self.kernel().disk.write_back_failures
    }

    pub fn is_halted(&self) -> bool {
        self.kernel().halted
    }

    /// Starts another process, after a power failure or not.
    pub fn restart(&self, power_failed: bool) {
        // Dropping a task may call the kernel, so the lock must be free.
        let jobs = std::mem::take(&mut self.kernel().jobs);
        drop(jobs);
        let mut kernel = self.kernel();
        kernel.process += 1;
        kernel.halted = false;
        kernel.disk.end_process();
        if power_failed {
            let SimulatedKernel { disk, random, .. } = &mut *kernel;
            disk.lose_power(random);
        }
    }

    /// Flips a random bit of a file.
    pub fn flip_random_bit(&self) {
        let SimulatedKernel { disk, random, .. } = &mut *self.kernel();
        disk.flip_random_bit(random);
    }

    /// Makes a random page of a file unreadable until it is written.
    pub fn spoil_random_page(&self) {
        let SimulatedKernel { disk, random, .. } = &mut *self.kernel();
        disk.spoil_random_page(random);
    }

    /// Makes the page of this byte unreadable until it is written.
    pub fn spoil(&self, path: &Path, position: u64) {
        let disk = &mut self.kernel().disk;
        let inode = disk.find(path).and_then(|number| disk.inode(number).ok());
        inode.expect("there is such a file").bad_pages.insert(position as usize / PAGE_BYTES);
    }

    pub fn condition(&self) -> DiskCondition {
        self.kernel().condition
    }

    /// A disk that has failed returns as after a power failure.
    pub fn set_condition(&self, condition: DiskCondition) {
        let SimulatedKernel { disk, random, condition: current, .. } = &mut *self.kernel();
        if std::mem::replace(current, condition) == DiskCondition::Failed {
            disk.lose_power(random);
        }
    }

    /// Replaces the disk by an empty one.
    pub fn replace_disk(&self) {
        let mut kernel = self.kernel();
        kernel.disk.erase();
        kernel.condition = DiskCondition::Working;
    }

    /// When the next background task runs.
    pub fn next_job_time(&self) -> Option<Duration> {
        let kernel = self.kernel();
        kernel
            .jobs
            .keys()
            .next()
            .filter(|_| kernel.condition != DiskCondition::Hung)
            .map(|key| key.0)
    }

    /// Runs the background tasks that are due.
    pub fn run_due_jobs(&self) {
        while self.condition() != DiskCondition::Hung {
            let job = {
                let mut kernel = self.kernel();
                match kernel.jobs.first_entry() {
                    Some(first) if first.key().0 <= self.time.elapsed() => first.remove(),
                    _ => return,
                }
            };
            job();
        }
    }

    /// Runs `work` in the background and returns its result later. The work is done even if nobody
    /// waits for it.
    pub(crate) async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, answer) = oneshot::channel();
        let world = self.clone();
        self.enqueue(Box::new(move || {
            let done = work();
            world.enqueue(Box::new(move || drop(sender.send(done))));
        }));
        answer.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()))
    }

    /// Whether a path is in the kernel's cache.
    pub(crate) fn is_path_cached(&self) -> bool {
        let SimulatedKernel { random, faults: plan, .. } = &mut *self.kernel();
        !random.chance_per_mille(plan.uncached_reads)
    }

    fn enqueue(&self, job: BackgroundJob) {
        let mut kernel = self.kernel();
        let SimulatedKernel { random, faults: plan, .. } = &mut *kernel;
        let delay = if random.chance_per_mille(plan.slow_jobs) {
            plan.background_delay_max * 50
        } else {
            plan.background_delay_max
        };
        let at = self.time.elapsed() + random.duration_up_to(delay);
        kernel.next_job += 1;
        let number = kernel.next_job;
        kernel.jobs.insert((at, number), job);
    }

    pub fn wall_time(&self) -> SystemTime {
        self.time.wall_time()
    }

    pub fn open(&self, path: &Path) -> io::Result<SimulatedFile> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Open)?;
        if kernel.disk.is_directory(path) {
            return Ok(self.open_file(&kernel, None));
        }
        let number = kernel.disk.find(path).ok_or(Errno::NOENT)?;
        kernel.disk.inode(number)?.open_count += 1;
        Ok(self.open_file(&kernel, Some(number)))
    }

    pub fn create(&self, path: &Path) -> io::Result<SimulatedFile> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Create)?;
        if kernel.disk.find(path).is_some() {
            return Err(Errno::EXIST.into());
        }
        let now = self.time.seconds();
        let number = kernel.disk.create_inode(now);
        kernel.disk.rename(&[(path, Some(number))], now);
        Ok(self.open_file(&kernel, Some(number)))
    }

    pub fn create_unnamed(&self) -> io::Result<SimulatedFile> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Create)?;
        let number = kernel.disk.create_inode(self.time.seconds());
        Ok(self.open_file(&kernel, Some(number)))
    }

    fn open_file(&self, kernel: &SimulatedKernel, number: Option<u64>) -> SimulatedFile {
        let world = self.clone();
        let failures = AtomicU64::new(kernel.disk.write_back_failures);
        let of_file = number.and_then(|number| kernel.disk.write_back_failures_of(number));
        let seen = AtomicU64::new(of_file.unwrap_or(0));
        SimulatedFile::new(OpenFileState {
            world,
            inode: number,
            boot: kernel.process,
            seen_disk_failures: failures,
            seen_file_failures: seen,
        })
    }

    /// Lists a directory in random order.
    pub fn list(&self, directory: &Path) -> io::Result<Vec<DirectoryEntry>> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        let SimulatedKernel { disk, random, .. } = &mut *kernel;
        let mut names = disk.list(directory).ok_or(Errno::NOENT)?;
        for end in (1..names.len()).rev() {
            names.swap(end, random.index(end + 1));
        }
        let mut listed = Vec::with_capacity(names.len());
        for (name, number) in names {
            let inode = disk.inode(number)?;
            let (length, ctime, mtime) = (inode.length() as u64, inode.ctime, inode.mtime);
            listed.push(DirectoryEntry { name, length, ctime, mtime });
        }
        Ok(listed)
    }

    fn link(&self, kernel: &mut SimulatedKernel, number: u64, to: &Path) -> io::Result<()> {
        if kernel.disk.find(to).is_some() {
            return Err(Errno::EXIST.into());
        }
        kernel.check_link_limit(number)?;
        kernel.disk.rename(&[(to, Some(number))], self.time.seconds());
        Ok(())
    }

    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Rename)?;
        let number = kernel.disk.find(from).ok_or(Errno::NOENT)?;
        kernel.disk.rename(&[(from, None), (to, Some(number))], self.time.seconds());
        Ok(())
    }

    pub fn unlink(&self, path: &Path) -> io::Result<()> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Rename)?;
        kernel.disk.find(path).ok_or(Errno::NOENT)?;
        kernel.disk.rename(&[(path, None)], self.time.seconds());
        Ok(())
    }

    pub(crate) fn inode_identity(&self, path: &Path) -> io::Result<(u64, u64)> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        Ok((kernel.device, kernel.disk.find(path).ok_or(Errno::NOENT)?))
    }

    pub fn free_space(&self) -> io::Result<FreeSpace> {
        let mut kernel = self.kernel();
        kernel.check_call(SystemCall::Stat)?;
        let bytes = |pages: u64| pages * PAGE_BYTES as u64;
        let total_bytes = bytes(kernel.faults.disk_pages);
        Ok(FreeSpace {
            bytes: bytes(kernel.free_pages()),
            files: None,
            total_bytes,
            total_files: 0,
        })
    }

    /// The names and lengths of all files in a directory, without a system call.
    pub fn file_lengths(&self, directory: &Path) -> Vec<(String, u64)> {
        let mut kernel = self.kernel();
        let names = kernel.disk.list(directory).unwrap_or_default();
        let length = |(name, number): (std::ffi::OsString, u64)| {
            let length = kernel.disk.inode(number).map_or(0, |inode| inode.length() as u64);
            (name.to_string_lossy().into_owned(), length)
        };
        names.into_iter().map(length).collect()
    }
}

impl SimulatedKernel {
    /// Fails if a file has as many links as it can have.
    fn check_link_limit(&mut self, number: u64) -> io::Result<()> {
        let inode = self.disk.inode(number)?;
        if inode.links + inode.action_links < self.faults.links_max {
            return Ok(());
        }
        Err(Errno::MLINK.into())
    }

    /// Counts a system call and fails if the plan says so.
    fn check_call(&mut self, call: SystemCall) -> io::Result<()> {
        match self.next_fault(call) {
            None | Some(Fault::Partial) => Ok(()),
            // The standard library repeats these calls when they are interrupted.
            Some(Fault::Error(Errno::INTR))
                if !matches!(call, SystemCall::Rename | SystemCall::Create) =>
            {
                Ok(())
            }
            Some(Fault::Error(error)) => Err(error.into()),
        }
    }

    /// Counts a system call and returns its fault.
    fn next_fault(&mut self, call: SystemCall) -> Option<Fault> {
        if self.halted {
            return Some(Fault::Error(Errno::IO));
        }
        self.call_count += 1;
        self.call_kinds.push(call);
        let writes = matches!(call, SystemCall::Create | SystemCall::Write | SystemCall::Rename);
        match self.condition {
            DiskCondition::Failed => return Some(Fault::Error(Errno::IO)),
            DiskCondition::ReadOnly if writes => return Some(Fault::Error(Errno::ROFS)),
            _ => {}
        }
        if self.faults.halt_at == Some(self.call_count) {
            self.halted = true;
            return Some(Fault::Error(Errno::IO));
        }
        if let Some((at, fault)) = self.faults.fail_at
            && at == self.call_count
        {
            self.fault_happened = true;
            return Some(fault);
        }
        let fault = self.faults.draw_fault(call, &mut self.random);
        if fault == Some(Fault::Error(Errno::IO)) && call != SystemCall::Sync {
            if self.last_io_error.is_some_and(|at| self.call_count - at <= CALLS_BETWEEN_IO_ERRORS)
            {
                return None;
            }
            self.last_io_error = Some(self.call_count);
        }
        fault
    }

    fn free_pages(&self) -> u64 {
        self.faults.disk_pages.saturating_sub(self.disk.pages())
    }
}
