//! The threads on which an executor makes system calls that may block. They start with the
//! executor, so that the store still works when the process can't create further threads. Each
//! further disk gets threads of its own at its first use, so that a hung disk stalls no other.
//!
//! These threads share their CPUs with actions, and may be preempted for milliseconds. So the
//! executor takes no lock that they hold, unless the queue is full.

use crate::env::executor::IoBackend;
use crossbeam_queue::ArrayQueue;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::{
    cell::RefCell,
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering, fence},
    },
    thread::{self, JoinHandle},
};
use tokio::sync::{Semaphore, oneshot};

/// With one thread, a long sync would delay the opening of files.
const THREADS: usize = 4;
/// Without io_uring they also read what misses the page cache, so this is the queue depth that one
/// core gives the device.
const THREADS_WITHOUT_RING: usize = 16;
/// Jobs that wait for a thread. Further callers wait for a place.
const QUEUED_JOBS_MAX: usize = 4096;
/// A further disk has this part of the threads, and an eighth of the places.
const FURTHER_DISK_DIVISOR: usize = 2;

type Job = Box<dyn FnOnce() + Send>;

/// The blocking threads of one executor.
pub(super) struct BlockingPools {
    /// By the number of the disk.
    pools: RefCell<Vec<Rc<BlockingPool>>>,
    threads: usize,
    cpus: CpuSet,
}

pub(super) struct BlockingPool {
    queue: Arc<JobQueue>,
    threads: Vec<JoinHandle<()>>,
}

struct JobQueue {
    jobs: ArrayQueue<Job>,
    /// The free places in `jobs`.
    places: Semaphore,
    /// One bit for each thread that is parked, or about to be.
    idle_threads: AtomicU32,
    is_closed: AtomicBool,
}

impl JobQueue {
    /// Runs jobs until the queue is closed and empty.
    fn serve(&self, thread_bit: u32) {
        loop {
            let is_closed = self.is_closed.load(Ordering::Acquire);
            if let Some(job) = self.jobs.pop() {
                self.places.add_permits(1);
                job();
            } else if is_closed {
                return;
            } else {
                self.idle_threads.fetch_or(thread_bit, Ordering::Relaxed);
                // With the fence in `wake_thread`: either we see the job, or it sees us idle.
                fence(Ordering::SeqCst);
                if self.jobs.is_empty() {
                    thread::park();
                }
                self.idle_threads.fetch_and(!thread_bit, Ordering::Relaxed);
            }
        }
    }
}

impl BlockingPools {
    /// The threads get the name and the CPUs of the calling one.
    pub(super) fn start(backend: IoBackend) -> io::Result<Self> {
        let threads = if backend == IoBackend::Epoll { THREADS_WITHOUT_RING } else { THREADS };
        let cpus = sched_getaffinity(None)?;
        let first = Rc::new(BlockingPool::start(threads, QUEUED_JOBS_MAX, cpus)?);
        Ok(Self { pools: RefCell::new(vec![first]), threads, cpus })
    }

    /// The first disk lends its threads while no others can be created.
    pub(super) fn of_disk(&self, disk: usize) -> Rc<BlockingPool> {
        let mut pools = self.pools.borrow_mut();
        let threads = self.threads / FURTHER_DISK_DIVISOR;
        while pools.len() <= disk
            && let Ok(pool) = BlockingPool::start(threads, QUEUED_JOBS_MAX / 8, self.cpus)
        {
            pools.push(Rc::new(pool));
        }
        pools.get(disk).unwrap_or(&pools[0]).clone()
    }
}

impl BlockingPool {
    fn start(threads: usize, jobs_max: usize, cpus: CpuSet) -> io::Result<Self> {
        let queue = Arc::new(JobQueue {
            jobs: ArrayQueue::new(jobs_max),
            places: Semaphore::new(jobs_max),
            idle_threads: AtomicU32::new(0),
            is_closed: AtomicBool::new(false),
        });
        let name = thread::current().name().unwrap_or("core").to_owned();
        let mut pool = Self { queue, threads: Vec::with_capacity(threads) };
        for number in 0..threads {
            let (queue, builder) = (pool.queue.clone(), thread::Builder::new().name(name.clone()));
            pool.threads.push(builder.spawn(move || {
                // This fails only if the process has lost all of these CPUs.
                let _ = sched_setaffinity(None, &cpus);
                queue.serve(1 << number);
            })?);
        }
        Ok(pool)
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
        let without_first = |idle: u32| idle.checked_sub(1).map(|lower| idle & lower);
        let idle_threads = &self.queue.idle_threads;
        if let Ok(idle) =
            idle_threads.fetch_update(Ordering::Relaxed, Ordering::Relaxed, without_first)
        {
            self.threads[idle.trailing_zeros() as usize].thread().unpark();
        }
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.queue.is_closed.store(true, Ordering::Release);
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use futures_util::{FutureExt, future::join_all};
    use std::sync::{Barrier, atomic::AtomicUsize};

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
