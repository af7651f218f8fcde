//! Ends a sleep that glommio begins although tasks are ready.
//!
//! That happens if its preemption timer fires before it has polled a task, as after a short wait
//! for the CPU. The ready tasks have been woken already, and the timers may be among them, so only
//! another thread is sure to end the sleep.

use crate::timers::TIMER_TICK;
use std::{
    future::{pending, poll_fn},
    io,
    sync::mpsc::{self, RecvTimeoutError, SyncSender},
    task::{Poll, Waker},
    thread,
};

/// A thread that wakes an executor once per tick, until all clones of this are dropped.
#[derive(Clone)]
pub(super) struct Watchdog(SyncSender<Waker>);

impl Watchdog {
    /// The thread gets the name and the CPUs of the calling one.
    pub(super) fn start() -> io::Result<Self> {
        let (sender, wakers) = mpsc::sync_channel::<Waker>(1);
        let name = thread::current().name().unwrap_or("core").to_owned();
        thread::Builder::new().name(name).spawn(move || {
            let Ok(task) = wakers.recv() else { return };
            while let Err(RecvTimeoutError::Timeout) = wakers.recv_timeout(TIMER_TICK) {
                task.wake_by_ref();
            }
        })?;
        Ok(Self(sender))
    }

    /// A task for the thread to wake. Its first poll has to precede the executor's loop, which may
    /// sleep before it polls anything.
    pub(super) async fn into_task(self) {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        self.0.send(task).expect("the thread waits for it");
        pending().await
    }
}
