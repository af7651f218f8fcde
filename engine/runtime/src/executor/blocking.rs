//! The threads on which an executor makes system calls that may block. They start with the
//! executor, so that the store still works when the process can't create further threads.
//!
//! Each further disk has other threads, so that a hung disk stalls no other. Executors on the same
//! CPUs share those. A thread that takes a job starts another if none is idle, and spare ones end.
//!
//! These threads share their CPUs with actions, and may be preempted for milliseconds. So the
//! executor takes no lock that they hold, unless the queue is full.

use crate::executor::IoBackend;
use crossbeam_queue::ArrayQueue;
use parking_lot::{Mutex, RwLock};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::{
    cell::RefCell,
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence},
    },
    thread::{self, JoinHandle, Thread},
    time::Duration,
};
use tokio::sync::{Semaphore, oneshot};

/// With one thread, a long sync would delay the opening of files.
const THREADS: usize = 4;
/// Without io_uring they also read what misses the page cache, so this is the queue depth that one
/// core gives the device.
const THREADS_WITHOUT_RING: usize = 16;
/// Jobs that wait for a thread. Further callers wait for a place.
const QUEUED_JOBS_MAX: usize = 4096;
/// Each executor raises the limit of a shared pool by this part of its own threads.
const FURTHER_DISK_DIVISOR: usize = 2;
/// The threads of a shared pool that never end.
const SHARED_THREADS_MIN: usize = 2;
const POOL_THREADS_MAX: usize = u64::BITS as usize;
/// How long a spare thread waits for a job.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// The pools of further disks.
static SHARED_POOLS: Mutex<Vec<Weak<BlockingPool>>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() + Send>;

/// The blocking threads of one executor.
pub(super) struct BlockingPools {
    /// By the number of the disk.
    pools: RefCell<Vec<Arc<BlockingPool>>>,
    threads: usize,
}

pub(super) struct BlockingPool {
    queue: Arc<JobQueue>,
    permanent_threads: Vec<JoinHandle<()>>,
}

struct JobQueue {
    /// Of its threads.
    name: String,
    cpus: CpuSet,
    jobs: ArrayQueue<Job>,
    /// The free places in `jobs`.
    places: Semaphore,
    /// Each thread takes its lock once, at its start.
    threads: [Mutex<Option<Thread>>; POOL_THREADS_MAX],
    threads_max: AtomicUsize,
    /// One bit for each thread.
    live_threads: AtomicU64,
    /// One bit for each thread that is starting, parked, or about to be parked.
    idle_threads: AtomicU64,
    /// Each thread holds it for reading.
    serving: RwLock<()>,
    is_closed: AtomicBool,
}

impl JobQueue {
    /// The caller has set the thread's bit in `live_threads`.
    fn spawn(self: &Arc<Self>, number: usize, is_spare: bool) -> io::Result<JoinHandle<()>> {
        let queue = self.clone();
        let bit: u64 = 1 << number;
        self.idle_threads.fetch_or(bit, Ordering::Relaxed);
        let spawned = thread::Builder::new().name(self.name.clone()).spawn(move || {
            // This fails only if the process has lost all of these CPUs.
            let _ = sched_setaffinity(None, &queue.cpus);
            *queue.threads[number].lock() = Some(thread::current());
            queue.idle_threads.fetch_and(!bit, Ordering::AcqRel);
            queue.serve(bit, is_spare);
            queue.live_threads.fetch_and(!bit, Ordering::AcqRel);
            // The others may have become busy while this one still counted toward the limit.
            queue.keep_one_idle();
        });
        spawned.inspect_err(|_| {
            self.idle_threads.fetch_and(!bit, Ordering::Relaxed);
            self.live_threads.fetch_and(!bit, Ordering::AcqRel);
        })
    }

    /// Runs jobs until the queue is closed and empty, or a spare thread is no longer needed.
    fn serve(self: &Arc<Self>, bit: u64, is_spare: bool) {
        let _serving = self.serving.read();
        loop {
            let is_closed = self.is_closed.load(Ordering::Acquire);
            if let Some(job) = self.jobs.pop() {
                self.places.add_permits(1);
                self.keep_one_idle();
                job();
                continue;
            }
            if is_closed {
                return;
            }
            self.idle_threads.fetch_or(bit, Ordering::AcqRel);
            // With the fence in `wake_thread`: either we see the job, or it sees us idle.
            fence(Ordering::SeqCst);
            if self.jobs.is_empty() {
                thread::park_timeout(if is_spare { IDLE_TIME_MAX } else { Duration::MAX });
            }
            let idle = self.idle_threads.fetch_and(!bit, Ordering::AcqRel);
            let is_one_of_several_idle = idle & bit != 0 && idle != bit;
            if is_spare && is_one_of_several_idle && self.jobs.is_empty() {
                return;
            }
        }
    }

    fn keep_one_idle(self: &Arc<Self>) {
        let limit = self.threads_max.load(Ordering::Relaxed);
        let with_next =
            |live: u64| ((live.count_ones() as usize) < limit).then(|| live | (live + 1));
        if self.idle_threads.load(Ordering::Relaxed) == 0
            && !self.is_closed.load(Ordering::Relaxed)
            && let Ok(live) =
                self.live_threads.try_update(Ordering::AcqRel, Ordering::Relaxed, with_next)
        {
            // Without it, the other threads do the work.
            drop(self.spawn(live.trailing_ones() as usize, true));
        }
    }

    fn unpark(&self, number: usize) {
        self.threads[number].lock().iter().for_each(Thread::unpark);
    }
}

impl BlockingPools {
    /// The threads get the name and the CPUs of the calling one.
    pub(super) fn start(backend: IoBackend) -> io::Result<Self> {
        let threads = if backend == IoBackend::Epoll { THREADS_WITHOUT_RING } else { THREADS };
        let name = thread::current().name().unwrap_or("core").to_owned();
        let first = BlockingPool::start(name, sched_getaffinity(None)?, threads, threads)?;
        Ok(Self { pools: RefCell::new(vec![first]), threads })
    }

    /// The first disk lends its threads while no others can be created.
    pub(super) fn of_disk(&self, disk: usize) -> Arc<BlockingPool> {
        let mut pools = self.pools.borrow_mut();
        while pools.len() <= disk
            && let Ok(pool) = self.join_shared(&pools[0].queue, pools.len())
        {
            pools.push(pool);
        }
        pools.get(disk).unwrap_or(&pools[0]).clone()
    }

    /// Only executors of one kind share a pool, so that probes do not queue behind requests.
    fn join_shared(&self, own: &JobQueue, disk: usize) -> io::Result<Arc<BlockingPool>> {
        let kind = own.name.split('-').next().unwrap_or_default();
        let name = format!("{kind}-disk{disk}");
        let threads = self.threads / FURTHER_DISK_DIVISOR;
        let mut shared = SHARED_POOLS.lock();
        shared.retain(|pool| pool.strong_count() > 0);
        for pool in shared.iter().filter_map(Weak::upgrade) {
            let limit = pool.queue.threads_max.load(Ordering::Relaxed) + threads;
            if pool.queue.name == name && pool.queue.cpus == own.cpus && limit <= POOL_THREADS_MAX {
                pool.queue.threads_max.store(limit, Ordering::Relaxed);
                return Ok(pool);
            }
        }
        let pool = BlockingPool::start(name, own.cpus, SHARED_THREADS_MIN, threads)?;
        shared.push(Arc::downgrade(&pool));
        Ok(pool)
    }
}

impl BlockingPool {
    fn start(name: String, cpus: CpuSet, threads: usize, limit: usize) -> io::Result<Arc<Self>> {
        let queue = Arc::new(JobQueue {
            name,
            cpus,
            jobs: ArrayQueue::new(QUEUED_JOBS_MAX),
            places: Semaphore::new(QUEUED_JOBS_MAX),
            threads: std::array::from_fn(|_| Mutex::default()),
            threads_max: AtomicUsize::new(limit),
            live_threads: AtomicU64::new((1 << threads) - 1),
            idle_threads: AtomicU64::new(0),
            serving: RwLock::default(),
            is_closed: AtomicBool::new(false),
        });
        let mut pool = Self { queue, permanent_threads: Vec::with_capacity(threads) };
        for number in 0..threads {
            pool.permanent_threads.push(pool.queue.spawn(number, false)?);
        }
        Ok(Arc::new(pool))
    }

    /// Queues a job, or drops it if the queue is full.
    pub(super) fn try_start(&self, job: impl FnOnce() + Send + 'static) {
        if let Ok(place) = self.queue.places.try_acquire() {
            place.forget();
            self.push(Box::new(job));
        }
    }

    fn push(&self, job: Job) {
        assert!(self.queue.jobs.push(job).is_ok(), "a permit is a free place");
        self.wake_thread();
    }

    /// Once queued, `work` runs even if the future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (sender, output) = oneshot::channel();
        let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        self.queue.places.acquire().await.expect("the semaphore is never closed").forget();
        self.push(Box::new(job));
        output.await.expect("each job runs").unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Wakes an idle thread, if there is one. A busy one looks at the queue after its job.
    fn wake_thread(&self) {
        fence(Ordering::SeqCst);
        let without_first = |idle: u64| idle.checked_sub(1).map(|lower| idle & lower);
        let idle_threads = &self.queue.idle_threads;
        if let Ok(idle) =
            idle_threads.try_update(Ordering::AcqRel, Ordering::Relaxed, without_first)
        {
            self.queue.unpark(idle.trailing_zeros() as usize);
        }
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.queue.is_closed.store(true, Ordering::Release);
        (0..POOL_THREADS_MAX).for_each(|number| self.queue.unpark(number));
        self.permanent_threads.drain(..).for_each(|thread| drop(thread.join()));
        // Waits for the jobs of the spare threads.
        drop(self.queue.serving.write());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use futures_util::{FutureExt, future::join_all};
    use std::sync::Barrier;

    #[test]
    fn each_job_gets_a_thread_while_one_is_free() {
        let pool = BlockingPools::start(IoBackend::IoUring).unwrap().of_disk(0);
        let barrier = Arc::new(Barrier::new(THREADS));
        for _ in 0..2_000 {
            let jobs = (0..THREADS).map(|_| {
                let barrier = barrier.clone();
                pool.run(move || barrier.wait().is_leader())
            });
            assert_eq!(block_on(join_all(jobs)).into_iter().filter(|leads| *leads).count(), 1);
        }
    }

    #[test]
    fn a_shared_pool_grows_with_its_blocked_jobs_and_shrinks_afterwards() {
        let executors = [(); 8].map(|()| BlockingPools::start(IoBackend::IoUring).unwrap());
        let pools = executors.each_ref().map(|executor| executor.of_disk(1));
        assert!(pools.iter().all(|pool| Arc::ptr_eq(pool, &pools[0])));
        assert!(!Arc::ptr_eq(&executors[0].of_disk(2), &pools[0]));
        let queue = &pools[0].queue;
        let live = || queue.live_threads.load(Ordering::Relaxed).count_ones() as usize;
        let barrier = Arc::new(Barrier::new(16));
        for _ in 0..50 {
            block_on(join_all((0..16).map(|_| {
                let barrier = barrier.clone();
                pools[0].run(move || barrier.wait())
            })));
            assert!(live() <= 16);
            while live() > SHARED_THREADS_MIN {
                // As if their idle time were over.
                (SHARED_THREADS_MIN..16).for_each(|number| queue.unpark(number));
                thread::yield_now();
            }
        }
    }

    #[test]
    fn a_full_queue_makes_callers_wait_and_its_jobs_run_before_the_pool_ends() {
        let pool = BlockingPools::start(IoBackend::IoUring).unwrap().of_disk(0);
        let (barrier, count) = (Arc::new(Barrier::new(THREADS + 1)), Arc::new(AtomicUsize::new(0)));
        for _ in 0..THREADS {
            let barrier = barrier.clone();
            pool.run(move || [barrier.wait(), barrier.wait()]).now_or_never();
        }
        barrier.wait();
        let count_one = || {
            let count = count.clone();
            pool.run(move || count.fetch_add(1, Ordering::Relaxed))
        };
        (0..QUEUED_JOBS_MAX + 10).for_each(|_| assert!(count_one().now_or_never().is_none()));
        let mut waiting = Box::pin(count_one());
        assert!((&mut waiting).now_or_never().is_none());
        barrier.wait();
        block_on(waiting);
        drop(pool);
        assert_eq!(count.load(Ordering::Relaxed), QUEUED_JOBS_MAX + 1);
    }
}
