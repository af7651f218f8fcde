//! The executor on glommio. Each scheduling class is a task queue with the class's shares.

mod files;
mod watchdog;

use crate::{
    executor::{
        IoBackend,
        blocking::BlockingPools,
        on_glommio::watchdog::Watchdog,
        poll_times::{PollTimes, TIME_SLICE},
        run_queue::{CLASSES, SchedulingClass},
    },
    timers::TIMER_TICK,
};
use futures_lite::future::yield_now;
use futures_util::{FutureExt, future::LocalBoxFuture};
use glommio::{
    Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle, timer::Timer,
};
use slab::Slab;
use std::{
    cell::{Cell, OnceCell, RefCell},
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::sync::oneshot;

/// While tasks are ready, glommio collects I/O events only after this time.
const PREEMPTION_INTERVAL: Duration = Duration::from_micros(500);
/// Entries of each of glommio's three rings.
const RING_ENTRIES: usize = 256;
/// The smallest amount of registered buffers. Only direct I/O would use them.
const REGISTERED_BYTES: usize = 64 << 10;
/// glommio's shares range from 1 to 1000.
const SHARES_FACTOR: usize = 30;

thread_local! {
    static CURRENT: RefCell<Option<Rc<GlommioLoop>>> = const { RefCell::new(None) };
}

/// `None` unless the calling thread runs on glommio.
pub(super) fn with_glommio<T>(use_executor: impl FnOnce(&Rc<GlommioLoop>) -> T) -> Option<T> {
    CURRENT.try_with(|current| current.borrow().as_ref().map(use_executor)).ok().flatten()
}

/// An executor whose threads exist, and that does not run yet.
pub(super) struct GlommioExecutor {
    executor: LocalExecutor,
    blocking: BlockingPools,
    watchdog: Watchdog,
}

impl GlommioExecutor {
    /// The threads get the CPUs of the calling one.
    pub(super) fn new() -> io::Result<Self> {
        Self::with_preemption(PREEMPTION_INTERVAL)
    }

    fn with_preemption(interval: Duration) -> io::Result<Self> {
        let builder = LocalExecutorBuilder::new(Placement::Unbound)
            .preempt_timer(interval)
            .ring_depth(RING_ENTRIES)
            .io_memory(REGISTERED_BYTES);
        Ok(Self {
            executor: builder.make()?,
            blocking: BlockingPools::start(IoBackend::Glommio)?,
            watchdog: Watchdog::start()?,
        })
    }

    /// Runs tasks until `main` ends, and then drops the others.
    pub(super) fn run<T: 'static>(self, main: impl Future<Output = T> + 'static) -> T {
        let Self { executor, blocking, watchdog } = self;
        let _cache = allocator::ThreadCache::start();
        // This polls the task at once. The thread outlives it, because glommio may also sleep
        // after the task is cancelled.
        let woken_task = executor.spawn(watchdog.clone().into_task());
        executor.run(async move {
            let state = Rc::new(GlommioLoop::new(blocking));
            CURRENT.set(Some(state.clone()));
            let output = state.spawn_child(SchedulingClass::Requests, main).await;
            state.drop_all().await;
            woken_task.cancel().await;
            CURRENT.set(None);
            output
        })
    }
}

/// A future that glommio polls. glommio drops a cancelled future only later, and none when it ends
/// itself, so the future is kept where both can happen at once.
struct Task {
    /// `None` while it is polled, and after its end.
    future: Cell<Option<LocalBoxFuture<'static, ()>>>,
    is_cancelled: Cell<bool>,
    waker: OnceCell<Waker>,
}

impl Task {
    fn cancel(&self) {
        self.is_cancelled.set(true);
        if let Some(future) = self.future.take() {
            drop(future);
            self.waker.get().into_iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// The state of a running executor.
pub(super) struct GlommioLoop {
    pub(super) blocking: BlockingPools,
    queues: [TaskQueueHandle; CLASSES.len()],
    tasks: RefCell<Slab<Rc<Task>>>,
    pub(super) polls: PollTimes,
}

impl GlommioLoop {
    fn new(blocking: BlockingPools) -> Self {
        let queues = CLASSES.map(|class| {
            let shares = Shares::Static(class.shares() as usize * SHARES_FACTOR);
            let name = format!("{class:?}");
            glommio::executor().create_task_queue(shares, Latency::NotImportant, &name)
        });
        Self { blocking, queues, tasks: RefCell::default(), polls: PollTimes::new() }
    }

    /// Runs a future until it ends or the executor does.
    pub(super) fn spawn(self: &Rc<Self>, future: LocalBoxFuture<'static, ()>) {
        self.spawn_in(SchedulingClass::Requests, future);
    }

    fn spawn_in(
        self: &Rc<Self>,
        class: SchedulingClass,
        future: LocalBoxFuture<'static, ()>,
    ) -> Rc<Task> {
        let (future, is_cancelled) = (Cell::new(Some(future)), Cell::new(false));
        let task = Rc::new(Task { future, is_cancelled, waker: OnceCell::new() });
        let key = self.tasks.borrow_mut().insert(task.clone());
        let (executor, polled) = (self.clone(), task.clone());
        let run = async move {
            poll_fn(|cx| executor.poll(&polled, cx)).await;
            executor.tasks.borrow_mut().remove(key);
        };
        let queue = self.queues[class as usize];
        drop(glommio::spawn_local_into(run, queue).expect("no queue is removed").detach());
        task
    }

    /// Runs a task that is dropped together with the returned future.
    pub(super) async fn spawn_child<T: 'static>(
        self: &Rc<Self>,
        class: SchedulingClass,
        future: impl Future<Output = T> + 'static,
    ) -> T {
        struct CancelOnDrop(Rc<Task>);
        impl Drop for CancelOnDrop {
            fn drop(&mut self) {
                self.0.cancel();
            }
        }
        let (sender, output) = oneshot::channel();
        let child = Box::pin(async { drop(sender.send(future.await)) });
        let _child = CancelOnDrop(self.spawn_in(class, child));
        output.await.expect("a task outlives its parent's interest")
    }

    fn poll(&self, task: &Task, cx: &mut Context<'_>) -> Poll<()> {
        let Some(mut future) = task.future.take() else { return Poll::Ready(()) };
        task.waker.get_or_init(|| cx.waker().clone());
        self.polls.begin(self.polls.clock.now());
        let has_ended = future.as_mut().poll(cx).is_ready();
        if self.polls.end() >= TIME_SLICE {
            // Its first poll makes glommio choose a task queue by shares again.
            glommio::executor().yield_task_queue_now().now_or_never();
        }
        if has_ended || task.is_cancelled.get() {
            return Poll::Ready(());
        }
        task.future.set(Some(future));
        Poll::Pending
    }

    /// Destructors may spawn further tasks.
    async fn drop_all(&self) {
        while !self.tasks.borrow().is_empty() {
            let tasks: Vec<_> = self.tasks.borrow().iter().map(|(_, task)| task.clone()).collect();
            tasks.iter().for_each(|task| task.cancel());
            yield_now().await;
        }
    }

    /// Returns how late the tick is.
    pub(super) async fn next_tick(&self) -> Duration {
        let due = self.polls.clock.now() + TIMER_TICK;
        Timer::new(TIMER_TICK).await;
        self.polls.clock.now().saturating_sub(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::Clock;
    use std::{fs, sync::mpsc, thread};

    fn wakeups_of(thread: rustix::thread::Pid) -> u64 {
        let path = format!("/proc/self/task/{}/status", thread.as_raw_nonzero());
        let status = fs::read_to_string(path).unwrap_or_default();
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.map_or(0, |count| count.trim().parse().unwrap())
    }

    /// The shorter the interval, the more often it ends before a poll. At some point it always
    /// does, so that no task can run, but the executor still has to wake.
    #[test]
    fn an_executor_does_not_sleep_for_ever_before_its_first_task() {
        let mut interval = PREEMPTION_INTERVAL;
        while interval > Duration::from_micros(1) {
            let (sender, id) = mpsc::channel();
            let running = thread::spawn(move || {
                let executor = GlommioExecutor::with_preemption(interval).unwrap();
                sender.send(rustix::thread::gettid()).unwrap();
                executor.run(async { 7 })
            });
            let id = id.recv().unwrap();
            let clock = Clock::start();
            while !running.is_finished() {
                if wakeups_of(id) > 50 {
                    return;
                }
                assert!(clock.now() < Duration::from_secs(60), "it sleeps with {interval:?}");
                thread::yield_now();
            }
            assert_eq!(running.join().unwrap(), 7);
            interval = interval.mul_f64(0.9);
        }
    }
}
