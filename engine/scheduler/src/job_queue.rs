//! The jobs that wait for a worker thread. A thread that finds none sleeps at once: a channel of
//! crossbeam-channel first spins and yields, after each short action, on the CPU that the next one
//! needs.

use parking_lot::{Condvar, Mutex};
use std::{collections::VecDeque, sync::Arc, time::Duration};

/// Creates a queue with room for `jobs_max` jobs.
pub(crate) fn job_queue<T>(jobs_max: usize) -> (JobSender<T>, JobReceiver<T>) {
    let state = QueueState { jobs: VecDeque::new(), has_sender: true, receivers: 1 };
    let queue = Arc::new(JobQueue { state: Mutex::new(state), changed: Condvar::new(), jobs_max });
    (JobSender(queue.clone()), JobReceiver(queue))
}

/// Adds jobs. Dropping this closes the queue; what is in it is still received.
pub(crate) struct JobSender<T>(Arc<JobQueue<T>>);

/// Takes jobs. Each one is received by one clone.
pub struct JobReceiver<T>(Arc<JobQueue<T>>);

struct JobQueue<T> {
    state: Mutex<QueueState<T>>,
    changed: Condvar,
    jobs_max: usize,
}

struct QueueState<T> {
    jobs: VecDeque<T>,
    has_sender: bool,
    receivers: usize,
}

/// Why no job was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoJob {
    TimedOut,
    /// There will be no more.
    Closed,
}

impl<T> JobSender<T> {
    /// Adds a job.
    ///
    /// # Errors
    /// Gives the job back if the queue is full, or has no receiver.
    pub(crate) fn try_send(&self, job: T) -> Result<(), T> {
        let mut state = self.0.state.lock();
        if state.receivers == 0 || state.jobs.len() >= self.0.jobs_max {
            return Err(job);
        }
        state.jobs.push_back(job);
        drop(state);
        self.0.changed.notify_one();
        Ok(())
    }
}

impl<T> Drop for JobSender<T> {
    fn drop(&mut self) {
        self.0.state.lock().has_sender = false;
        self.0.changed.notify_all();
    }
}

impl<T> JobReceiver<T> {
    /// Waits for a job, but no longer than `time_max` if that is set.
    pub fn receive(&self, time_max: Option<Duration>) -> Result<T, NoJob> {
        let queue = &*self.0;
        let is_waiting = |state: &mut QueueState<T>| state.jobs.is_empty() && state.has_sender;
        let mut state = queue.state.lock();
        queue.changed.wait_while_for(&mut state, is_waiting, time_max.unwrap_or(Duration::MAX));
        match state.jobs.pop_front() {
            Some(job) => Ok(job),
            None if state.has_sender => Err(NoJob::TimedOut),
            None => Err(NoJob::Closed),
        }
    }
}

impl<T> Clone for JobReceiver<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().receivers += 1;
        Self(self.0.clone())
    }
}

impl<T> Drop for JobReceiver<T> {
    fn drop(&mut self) {
        self.0.state.lock().receivers -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    #[test]
    fn each_job_is_received_once_and_the_last_ones_after_the_end() {
        const JOBS: usize = 1000;
        let (sender, receiver) = job_queue(JOBS);
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let receiver = receiver.clone();
                thread::spawn(move || {
                    let next = || receiver.receive(None).ok();
                    std::iter::from_fn(next).collect::<Vec<usize>>()
                })
            })
            .collect();
        (0..JOBS).for_each(|job| sender.try_send(job).unwrap());
        drop(sender);
        let mut received: Vec<_> =
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        received.sort_unstable();
        assert!(received.into_iter().eq(0..JOBS));
        assert_eq!(receiver.receive(None), Err(NoJob::Closed));
    }

    #[test]
    fn a_full_queue_and_one_without_receivers_refuse_jobs() {
        let (sender, receiver) = job_queue(1);
        assert_eq!(receiver.receive(Some(Duration::ZERO)), Err(NoJob::TimedOut));
        assert_eq!((sender.try_send('a'), sender.try_send('b')), (Ok(()), Err('b')));
        assert_eq!(receiver.receive(Some(Duration::ZERO)), Ok('a'));
        let last = receiver.clone();
        drop(receiver);
        assert_eq!(sender.try_send('c'), Ok(()));
        drop(last);
        assert_eq!(sender.try_send('d'), Err('d'));
    }
}
