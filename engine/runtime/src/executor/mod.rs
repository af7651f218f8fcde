//! The executor of a data core: one thread that runs the core's tasks, on io_uring or epoll.
//!
//! 1. Take the next task from the scheduling class that is furthest behind its share, and poll it.
//! 2. Wake the other cores to which the task has sent something, once each.
//! 3. Collect I/O events if that is due, or sleep for one if no task is ready. Both take at most
//!    one system call, which also submits what the tasks have started. With [`set_busy_poll`], an
//!    executor under load polls for a while before it sleeps.
//!
//! That is our own loop. The third backend leaves these steps to glommio (`on_glommio/`).
//!
//! Tasks are never preempted: a long job yields when [`should_yield`] says so. The functions here
//! act on the executor of the calling thread.

mod blocking;
mod busy_poll;
mod event_loop;
mod on_glommio;
mod poll_times;
mod reactor;
mod recent_polls;
mod run_queue;
mod stream;
mod tasks;
#[cfg(test)]
mod tests;
mod ticker;
mod wake_set;

pub use crate::executor::{run_queue::SchedulingClass, stream::CoreStream};

pub use uring::{round_trip::round_trip_time, time_slices::request_short_time_slices};

use crate::{
    cpu_placement::{CoreCpus, bind_thread},
    executor::{
        blocking::BlockingPool,
        busy_poll::BusyPoll,
        event_loop::EventLoop,
        on_glommio::{GlommioExecutor, with_glommio},
        poll_times::PollTimes,
    },
};
use futures_util::future::LocalBoxFuture;
use std::{
    cell::RefCell,
    io,
    os::fd::AsFd,
    rc::Rc,
    sync::{Arc, mpsc},
    thread::{self, Builder, JoinHandle},
    time::Duration,
};
use tokio::sync::oneshot;
use uring::{Completion, FileOperation};

/// How a data core waits for sockets and files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackend {
    /// io_uring.
    IoUring,
    /// epoll for sockets, and blocking threads for files.
    Epoll,
    /// glommio's executor, on its three rings.
    Glommio,
}

impl IoBackend {
    /// All backends, for tests that run on each.
    pub const ALL: [Self; 3] = [Self::IoUring, Self::Epoll, Self::Glommio];
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<EventLoop>>> = const { RefCell::new(None) };
}

/// `None` on a thread without our own loop.
fn with_current<T>(use_executor: impl FnOnce(&EventLoop) -> T) -> Option<T> {
    // Wakers also run while a thread's locals are destroyed.
    CURRENT.try_with(|current| current.borrow().as_deref().map(use_executor)).ok().flatten()
}

/// `None` without an executor.
fn with_polls<T>(read: impl Fn(&PollTimes) -> T) -> Option<T> {
    with_current(|own| read(&own.polls)).or_else(|| with_glommio(|glommio| read(&glommio.polls)))
}

fn current() -> Rc<EventLoop> {
    CURRENT.with_borrow(Clone::clone).expect("only tasks of an executor do I/O or spawn tasks")
}

/// A thread that runs an executor.
pub struct ExecutorThread<T>(JoinHandle<io::Result<T>>);

impl<T> ExecutorThread<T> {
    /// Waits for the thread to end.
    ///
    /// # Errors
    /// The panic of the thread.
    pub fn join(self) -> thread::Result<T> {
        self.0.join().map(|ended| ended.expect("only a started executor has a handle"))
    }
}

/// Starts a thread called `name` that runs `main` on an executor of its own, pinned to `cpus` if
/// given. Its blocking threads get the helper CPUs.
///
/// # Errors
/// The thread or the executor cannot be created, or the CPU is not available.
pub fn spawn_executor<T: Send + 'static, F: Future<Output = T> + 'static>(
    name: &str,
    backend: IoBackend,
    cpus: Option<CoreCpus>,
    main: impl FnOnce() -> F + Send + 'static,
) -> io::Result<ExecutorThread<T>> {
    let (started, has_started) = mpsc::sync_channel(1);
    let thread = Builder::new().name(name.to_owned()).spawn(move || {
        // The blocking threads inherit these CPUs, and the ring is allocated in their NUMA node.
        cpus.iter().try_for_each(|cpus| bind_thread(&cpus.helpers))?;
        let finish_start = || -> io::Result<()> {
            // Not before the blocking threads exist, which would inherit both settings.
            cpus.iter().try_for_each(CoreCpus::enter)?;
            request_short_time_slices();
            // The caller waits for this message.
            let _ = started.send(());
            Ok(())
        };
        let main = async move { main().await };
        if backend == IoBackend::Glommio {
            let executor = GlommioExecutor::new()?;
            finish_start()?;
            return Ok(executor.run(main));
        }
        let executor = Rc::new(EventLoop::new(backend)?);
        finish_start()?;
        CURRENT.set(Some(executor.clone()));
        let output = executor.run(main);
        CURRENT.set(None);
        Ok(output)
    })?;
    match has_started.recv() {
        Ok(()) => Ok(ExecutorThread(thread)),
        Err(_) => match thread.join() {
            Ok(ended) => Err(ended.err().unwrap_or_else(|| io::ErrorKind::Other.into())),
            Err(panic) => std::panic::resume_unwind(panic),
        },
    }
}

/// Runs a task that serves requests, until it ends or the executor does.
pub fn spawn_task(task: impl Future + 'static) {
    let task = Box::pin(async { drop(task.await) });
    match with_glommio(Rc::clone) {
        Some(executor) => executor.spawn(task),
        None => {
            current().tasks.spawn(SchedulingClass::Requests, task);
        }
    }
}

/// Runs a future as a task of this class. Dropping the result drops the future. Without an
/// executor, as in a simulation, the caller polls the future itself.
pub async fn in_class<T: 'static>(
    class: SchedulingClass,
    future: impl Future<Output = T> + 'static,
) -> T {
    let future: LocalBoxFuture<'static, T> = Box::pin(future);
    if let Some(tasks) = with_current(|executor| executor.tasks.clone()) {
        return tasks.spawn_child(class, future).await;
    }
    match with_glommio(Rc::clone) {
        Some(executor) => executor.spawn_child(class, future).await,
        None => future.await,
    }
}

/// Whether the calling task has used up its time slice. Never true without an executor.
#[must_use]
pub fn should_yield() -> bool {
    with_polls(PollTimes::is_slice_over).unwrap_or(false)
}

/// Lets other tasks run if the calling one has used up its time slice.
pub async fn yield_if_needed() {
    if should_yield() {
        futures_lite::future::yield_now().await;
    }
}

/// A number that differs for each poll of a task; `None` without an executor.
#[must_use]
pub fn current_poll() -> Option<u64> {
    with_polls(PollTimes::count)
}

/// The total time for which this executor has run tasks.
#[must_use]
pub fn busy_time() -> Duration {
    with_polls(PollTimes::busy_time).unwrap_or_default()
}

/// The most CPU time for which one task has kept this executor.
#[must_use]
pub fn longest_turn() -> Duration {
    with_polls(PollTimes::longest).unwrap_or_default()
}

/// Lets this executor poll for events for up to `time_max` before it sleeps, while that usually
/// finds work. It must be well below [`TIMER_TICK`](crate::timers::TIMER_TICK), or the ticks
/// alone would keep the executor polling. glommio never polls.
pub fn set_busy_poll(time_max: Duration) {
    with_current(|executor| executor.busy_poll.set(BusyPoll::new(time_max)));
}

/// The total time for which this executor has polled instead of sleeping.
#[must_use]
pub fn busy_poll_time() -> Duration {
    with_current(EventLoop::busy_poll_time).unwrap_or_default()
}

/// Ends at the executor's next [`TIMER_TICK`](crate::timers::TIMER_TICK), and returns how late
/// it is.
pub(crate) async fn next_tick() -> Duration {
    match with_glommio(Rc::clone) {
        Some(executor) => executor.next_tick().await,
        None => current().next_tick().await,
    }
}

/// Skips the ticks of the next `length`, unless a task runs meanwhile: it may start a timer, or
/// stall the executor. glommio skips none.
pub(crate) fn pause_ticks(length: Duration) {
    with_current(|executor| executor.pause_ticks(length));
}

/// The blocking threads of the disk with this number; `None` without an executor.
fn blocking_pool(disk: usize) -> Option<Arc<BlockingPool>> {
    with_current(|own| own.blocking.of_disk(disk))
        .or_else(|| with_glommio(|glommio| glommio.blocking.of_disk(disk)))
}

/// Runs `work` on one of this executor's blocking threads for a disk.
pub(crate) async fn run_blocking_for<T: Send + 'static>(
    disk: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    blocking_pool(disk).expect("only tasks of an executor do I/O").run(work).await
}

/// Closes a file on a blocking thread, if the calling thread is an executor's.
pub(crate) fn close_in_background(disk: usize, file: std::fs::File) {
    if let Some(pool) = blocking_pool(disk) {
        pool.try_start(move || drop(file));
    }
}

/// Whether [`run_on_ring`] can be used.
pub(crate) fn has_ring() -> bool {
    has_direct_io() || with_glommio(|_| ()).is_some()
}

/// Whether the ring uses the caller's buffers, whose alignment direct I/O depends on.
pub(crate) fn has_direct_io() -> bool {
    with_current(|executor| executor.reactor.has_ring()).unwrap_or(false)
}

/// Runs a file operation through io_uring. It goes on if the future is dropped.
pub(crate) async fn run_on_ring(file: impl AsFd + 'static, operation: FileOperation) -> Completion {
    start_on_ring(file, operation).await.expect("the ring outlives all tasks")
}

/// As [`run_on_ring`], but the operation is cancelled if it waits long for a kernel worker. glommio
/// can't do that, so there all but reads are cancelled.
pub(crate) async fn run_on_ring_or_cancel(
    file: impl AsFd + 'static,
    operation: FileOperation,
) -> Completion {
    let is_glommio = with_glommio(|_| ()).is_some();
    if is_glommio && !matches!(operation, FileOperation::Read { .. }) {
        return cancelled(operation);
    }
    let completion = start_on_ring(file, operation);
    if !is_glommio {
        current().reactor.limit_wait();
    }
    completion.await.expect("the ring outlives all tasks")
}

/// The completion of an operation that was not started.
pub(crate) fn cancelled(operation: FileOperation) -> Completion {
    let buffer = match operation {
        FileOperation::Read { buffer, .. } | FileOperation::Write { buffer, .. } => buffer,
        _ => Vec::new(),
    };
    Completion { result: Err(rustix::io::Errno::CANCELED.into()), buffer }
}

/// Starts a file operation for which the caller need not wait.
pub(crate) fn start_on_ring(
    file: impl AsFd + 'static,
    operation: FileOperation,
) -> oneshot::Receiver<Completion> {
    match with_glommio(Rc::clone) {
        Some(executor) => executor.start(file.as_fd(), operation),
        None => current().reactor.start(Box::new(file), operation),
    }
}
