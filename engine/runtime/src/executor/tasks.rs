//! The tasks of an executor, and their wakers.
//!
//! A waker on the executor's own thread adds its task to the run queue. On another thread it uses a
//! [`WakeSet`], and writes to an eventfd if the executor sleeps. If that thread is an executor
//! too, the write waits for the end of the current poll: the receiver then wakes once, for all
//! messages of that poll. A task is queued at most once, which limits the run queue.

use crate::executor::{
    poll_times::TIME_SLICE,
    recent_polls::RecentPolls,
    run_queue::{RunQueue, SchedulingClass},
    wake_set::WakeSet,
    with_current,
};
use futures_util::future::LocalBoxFuture;
use rustix::event::{EventfdFlags, eventfd};
use slab::Slab;
use std::{
    cell::{Cell, RefCell},
    io,
    os::fd::OwnedFd,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering, fence},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};
use tokio::sync::oneshot;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskId {
    key: usize,
    /// Keys are reused, and wakers outlive their tasks.
    serial: u64,
}

struct Task {
    state: Arc<TaskWaker>,
    class: SchedulingClass,
    polls: RecentPolls,
    /// `None` while it is polled.
    future: Option<(LocalBoxFuture<'static, ()>, Waker)>,
}

impl Task {
    /// The class in which it waits now.
    fn current_class(&self) -> SchedulingClass {
        match self.class {
            SchedulingClass::Requests if self.polls.are_long() => SchedulingClass::Transfers,
            class => class,
        }
    }
}

/// A task that is taken from the run queue.
pub(super) struct ReadyTask {
    id: TaskId,
    pub(super) class: SchedulingClass,
}

/// What other threads can reach of an executor.
struct Mailbox {
    woken: WakeSet,
    is_sleeping: AtomicBool,
    wakeups: OwnedFd,
}

impl Mailbox {
    fn notify(&self) {
        // With the fence in `begin_sleep`: either the executor sees the task, or we see it asleep.
        fence(Ordering::SeqCst);
        if self.is_sleeping.load(Ordering::Relaxed)
            && self.is_sleeping.swap(false, Ordering::AcqRel)
        {
            // Fails only if the counter is full, which also wakes the executor.
            let _ = rustix::io::write(&self.wakeups, &1_u64.to_ne_bytes());
        }
    }
}

struct TaskWaker {
    id: TaskId,
    is_queued: AtomicBool,
    /// Tells this task from the others with its bit in the [`WakeSet`].
    is_in_mailbox: AtomicBool,
    mailbox: Arc<Mailbox>,
}

impl TaskWaker {
    fn add_to_mailbox(&self) {
        self.is_in_mailbox.store(true, Ordering::Release);
        self.mailbox.woken.insert(self.id.key);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if with_current(|executor| executor.tasks.wake(self)).is_none() {
            self.add_to_mailbox();
            self.mailbox.notify();
        }
    }
}

/// The tasks of one executor.
pub(super) struct Tasks {
    all: RefCell<Slab<Task>>,
    ready: RefCell<RunQueue<TaskId>>,
    /// The task that is polled, and whether it has woken itself.
    running: Cell<Option<(TaskId, bool)>>,
    last_serial: Cell<u64>,
    mailbox: Arc<Mailbox>,
    /// Other executors with tasks that the current poll has woken.
    to_notify: RefCell<Vec<Arc<Mailbox>>>,
}

impl Tasks {
    pub(super) fn new() -> io::Result<Rc<Self>> {
        let wakeups = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let mailbox = Mailbox { woken: WakeSet::new(), is_sleeping: false.into(), wakeups };
        Ok(Rc::new(Self {
            all: RefCell::default(),
            ready: RefCell::new(RunQueue::new()),
            running: Cell::new(None),
            last_serial: Cell::new(0),
            mailbox: Arc::new(mailbox),
            to_notify: RefCell::default(),
        }))
    }

    /// An eventfd that becomes readable when another thread ends the executor's sleep.
    pub(super) fn wakeup_descriptor(&self) -> io::Result<OwnedFd> {
        self.mailbox.wakeups.try_clone()
    }

    pub(super) fn spawn(
        &self,
        class: SchedulingClass,
        future: LocalBoxFuture<'static, ()>,
    ) -> TaskId {
        let mut all = self.all.borrow_mut();
        self.last_serial.set(self.last_serial.get() + 1);
        let id = TaskId { key: all.vacant_key(), serial: self.last_serial.get() };
        let mailbox = self.mailbox.clone();
        let (is_queued, is_in_mailbox) = (true.into(), false.into());
        let state = Arc::new(TaskWaker { id, is_queued, is_in_mailbox, mailbox });
        let future = Some((future, Waker::from(state.clone())));
        all.insert(Task { state, class, polls: RecentPolls::default(), future });
        self.ready.borrow_mut().push(class, id);
        id
    }

    /// Runs a task that is dropped together with the returned future.
    pub(super) async fn spawn_child<T: 'static>(
        &self,
        class: SchedulingClass,
        future: impl Future<Output = T> + 'static,
    ) -> T {
        struct RemoveOnDrop<'a>(&'a Tasks, TaskId);
        impl Drop for RemoveOnDrop<'_> {
            fn drop(&mut self) {
                self.0.remove(self.1);
            }
        }
        let (sender, output) = oneshot::channel();
        let id = self.spawn(class, Box::pin(async { drop(sender.send(future.await)) }));
        let _child = RemoveOnDrop(self, id);
        output.await.expect("a task outlives its parent's interest")
    }

    fn with_task<T>(&self, id: TaskId, change: impl FnOnce(&mut Task) -> T) -> Option<T> {
        self.all.borrow_mut().get_mut(id.key).filter(|task| task.state.id == id).map(change)
    }

    fn remove(&self, id: TaskId) {
        if self.with_task(id, |_| ()).is_some() {
            // Dropped after the borrow, because its destructors may wake or spawn tasks.
            let task = self.all.borrow_mut().remove(id.key);
            drop(task);
        }
    }

    pub(super) fn drop_all(&self) {
        while !self.all.borrow().is_empty() {
            let ids: Vec<_> = self.all.borrow().iter().map(|(_, task)| task.state.id).collect();
            ids.into_iter().for_each(|id| self.remove(id));
        }
        self.notify_other_executors();
    }

    /// Wakes a task of any executor, from the thread of this one.
    fn wake(&self, task: &TaskWaker) {
        if !Arc::ptr_eq(&task.mailbox, &self.mailbox) {
            task.add_to_mailbox();
            let mut to_notify = self.to_notify.borrow_mut();
            if !to_notify.iter().any(|mailbox| Arc::ptr_eq(mailbox, &task.mailbox)) {
                to_notify.push(task.mailbox.clone());
            }
        } else if self.running.get() == Some((task.id, false)) {
            // Its class depends on the length of this poll.
            self.running.set(Some((task.id, true)));
        } else {
            self.enqueue(task.id);
        }
    }

    fn enqueue(&self, id: TaskId) {
        let class = self.with_task(id, |task| task.current_class());
        class.into_iter().for_each(|class| self.ready.borrow_mut().push(class, id));
    }

    pub(super) fn notify_other_executors(&self) {
        self.to_notify.borrow_mut().drain(..).for_each(|mailbox| mailbox.notify());
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.borrow().is_empty() || !self.mailbox.woken.is_empty()
    }

    pub(super) fn next_ready(&self) -> Option<ReadyTask> {
        if !self.mailbox.woken.is_empty() {
            self.enqueue_from_mailbox();
        }
        self.ready.borrow_mut().pop().map(|(class, id)| ReadyTask { id, class })
    }

    fn enqueue_from_mailbox(&self) {
        let (all, mut ready) = (self.all.borrow(), self.ready.borrow_mut());
        self.mailbox.woken.drain(all.capacity(), |key| {
            if let Some(task) = all.get(key)
                && task.state.is_in_mailbox.swap(false, Ordering::Acquire)
            {
                ready.push(task.current_class(), task.state.id);
            }
        });
    }

    /// Polls a task. [`Self::charge`] has to follow.
    pub(super) fn poll(&self, ready: ReadyTask) -> ReadyTask {
        let taken = self.with_task(ready.id, |task| {
            task.state.is_queued.swap(false, Ordering::AcqRel);
            task.future.take()
        });
        let Some((mut future, waker)) = taken.flatten() else { return ready };
        self.running.set(Some((ready.id, false)));
        if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            self.remove(ready.id);
        } else {
            let mut future = Some((future, waker));
            self.with_task(ready.id, |task| task.future = future.take());
        }
        ready
    }

    /// Records the length of a poll, and queues the task again if it has yielded.
    pub(super) fn charge(
        &self,
        ReadyTask { id, class }: ReadyTask,
        time: Duration,
        socket_bytes: usize,
    ) {
        let has_yielded = self.running.take() == Some((id, true));
        self.with_task(id, |task| task.polls.add(time, socket_bytes, has_yielded));
        // A slow poll does not delay the other tasks that serve requests.
        let time = if class == SchedulingClass::Requests { time.min(TIME_SLICE) } else { time };
        self.ready.borrow_mut().charge(class, time);
        if has_yielded {
            self.enqueue(id);
        }
    }

    /// Whether the executor may sleep. From now on other threads wake it.
    pub(super) fn begin_sleep(&self) -> bool {
        self.mailbox.is_sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let may_sleep = !self.has_ready();
        if !may_sleep {
            self.end_sleep();
        }
        may_sleep
    }

    pub(super) fn end_sleep(&self) {
        self.mailbox.is_sleeping.store(false, Ordering::Relaxed);
    }
}
