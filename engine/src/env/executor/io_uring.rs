//! Runs a glommio executor on a thread of its own, and wakes it if it sleeps although it has work.
//!
//! That happens when glommio's preemption timer fires before any task ran, for which a short wait
//! for the CPU is enough: glommio takes the round for an empty one and parks. The wakers of the
//! waiting tasks are spent, so nothing wakes it. The fix (glommio/glommio, pull request 53) is in
//! no release.
//!
//! A signal ends such a sleep, because io_uring_enter(2) returns for it. So a kernel timer sends
//! one to each executor thread that has not reset the timer for `WAKE_AFTER`.

use glommio::LocalExecutorBuilder;
use nix::{
    sys::{
        signal::{SigEvent, SigevNotify, Signal},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::ClockId,
    unistd::gettid,
};
use std::{
    cell::RefCell,
    io,
    sync::{Arc, LazyLock, atomic::AtomicBool, mpsc},
    thread::{self, Builder, JoinHandle},
    time::Duration,
};

/// Time without a sign of life after which a thread gets a signal, and the time between signals. It
/// is longer than two timer ticks, so that a healthy thread gets none.
const WAKE_AFTER: Duration = Duration::from_millis(50);
/// Processes ignore this signal unless they ask for it.
const WAKE_SIGNAL: Signal = Signal::SIGURG;

/// Installs a handler for [`WAKE_SIGNAL`], because only a handled signal interrupts io_uring_enter.
/// The kernel restarts other system calls (SA_RESTART).
static WAKE_SIGNAL_CAUGHT: LazyLock<bool> = LazyLock::new(|| {
    let nobody_looks = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(WAKE_SIGNAL as i32, nobody_looks).is_ok()
});

thread_local! {
    /// The timer that wakes this thread, if it runs an executor.
    static WAKE_TIMER: RefCell<Option<Timer>> = const { RefCell::new(None) };
}

/// A thread that runs an executor.
pub struct ExecutorThread<T>(JoinHandle<io::Result<T>>);

impl<T> ExecutorThread<T> {
    /// Waits for its end.
    ///
    /// # Errors
    /// The panic of the thread.
    pub fn join(self) -> thread::Result<T> {
        self.0.join().map(|ended| ended.expect("an executor that was not made was not given out"))
    }
}

/// Starts a thread called `name` that runs `main` on an executor of its own.
///
/// # Errors
/// If the thread or the executor can't be created: io_uring, locked memory, the CPU.
pub fn spawn_executor<T: Send + 'static, F: Future<Output = T>>(
    name: &str,
    executor: LocalExecutorBuilder,
    main: impl FnOnce() -> F + Send + 'static,
) -> io::Result<ExecutorThread<T>> {
    let (ready, made) = mpsc::sync_channel(1);
    let thread = Builder::new().name(name.to_owned()).spawn(move || {
        let executor = executor.make()?;
        // After the executor has created its own threads, which need longer time slices.
        sandbox::request_short_time_slices();
        WAKE_TIMER.set(Some(start_wake_timer()?));
        // The caller waits for this message.
        let _ = ready.send(());
        Ok(executor.run(async { main().await }))
    })?;
    match made.recv() {
        Ok(()) => Ok(ExecutorThread(thread)),
        Err(_) => match thread.join() {
            Ok(ended) => Err(ended.err().unwrap_or_else(|| io::ErrorKind::Other.into())),
            Err(panic) => std::panic::resume_unwind(panic),
        },
    }
}

/// Resets the wake timer: the calling thread is awake.
pub(crate) fn postpone_wake_signal() {
    WAKE_TIMER.with_borrow_mut(|rouser| {
        if let Some(timer) = rouser {
            // If the timer can't be reset, its signal costs one round of the executor.
            let _ = reset_wake_timer(timer);
        }
    });
}

/// Starts a timer that interrupts the calling thread unless it is reset.
fn start_wake_timer() -> io::Result<Timer> {
    if !*WAKE_SIGNAL_CAUGHT {
        return Err(io::Error::other(format!("{WAKE_SIGNAL} can't be caught")));
    }
    let to_this = SigevNotify::SigevThreadId {
        signal: WAKE_SIGNAL,
        thread_id: gettid().as_raw(),
        si_value: 0,
    };
    let mut timer = Timer::new(ClockId::CLOCK_MONOTONIC, SigEvent::new(to_this))?;
    reset_wake_timer(&mut timer)?;
    Ok(timer)
}

fn reset_wake_timer(timer: &mut Timer) -> nix::Result<()> {
    timer.set(Expiration::Interval(WAKE_AFTER.into()), TimerSetTimeFlags::empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock::Clock;
    use glommio::Placement;

    #[test]
    fn an_executor_does_not_sleep_while_it_has_work() {
        // The shorter the preemption timer, the more often it fires before a task ran. When that
        // happens depends on the machine; a thread that had to be woken took at least `WAKE_AFTER`.
        let (mut preempt, mut took) = (Duration::from_micros(500), Duration::ZERO);
        while took < WAKE_AFTER {
            preempt = preempt.mul_f64(0.97);
            let clock = Clock::start();
            let hasty = LocalExecutorBuilder::new(Placement::Unbound)
                .io_memory(512 << 10)
                .preempt_timer(preempt);
            let ended = spawn_executor("hasty", hasty, || async {
                glommio::spawn_local(async { 42 }).await
            });
            assert_eq!(ended.unwrap().join().unwrap(), 42);
            took = clock.now();
        }
    }

    #[test]
    fn an_executor_that_cannot_be_made_is_an_error() {
        let nowhere = LocalExecutorBuilder::new(Placement::Fixed(100_000));
        assert!(spawn_executor("nowhere", nowhere, || async {}).is_err());
    }
}
