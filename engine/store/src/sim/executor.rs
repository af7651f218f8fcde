//! Polls tasks in an order that a seed decides, on one thread. Time passes only when no task can
//! continue. Fails if the tasks wait for something that can't happen.

use base::{clock::SimulatedTime, random::SeededRandom};
use futures_util::future::LocalBoxFuture;
use runtime::{Env, simulated::SimulatedMachine};
use std::{
    rc::Rc,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};

/// More polls mean an endless loop.
const POLLS_MAX: u64 = 3_000_000;

/// The tasks that were woken.
type WokenTasks = Arc<Mutex<Vec<usize>>>;

struct TaskWaker {
    task: usize,
    is_woken: AtomicBool,
    woken: WokenTasks,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::Relaxed) {
            self.woken.lock().expect("nobody panics with it").push(self.task);
        }
    }
}

struct Task {
    future: Option<LocalBoxFuture<'static, ()>>,
    waking: Arc<TaskWaker>,
    waker: Waker,
}

/// The tasks and their simulated machine.
pub(crate) struct SimulatedExecutor {
    pub env: Rc<Env>,
    /// One for each disk.
    pub(crate) machines: Vec<SimulatedMachine>,
    time: &'static SimulatedTime,
    random: SeededRandom,
    tasks: Vec<Task>,
    woken: WokenTasks,
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunOutcome {
    /// The condition was met.
    Done,
    /// The process or the machine has stopped.
    Halted,
}

impl SimulatedExecutor {
    pub(crate) fn new(
        env: Rc<Env>,
        world: SimulatedMachine,
        time: &'static SimulatedTime,
        random: SeededRandom,
    ) -> Self {
        Self {
            env,
            machines: vec![world],
            time,
            random,
            tasks: Vec::new(),
            woken: WokenTasks::default(),
        }
    }

    pub(crate) fn spawn(&mut self, future: LocalBoxFuture<'static, ()>) -> usize {
        let task = self.tasks.len();
        let waking = Arc::new(TaskWaker {
            task,
            is_woken: AtomicBool::new(true),
            woken: self.woken.clone(),
        });
        let waker = Waker::from(waking.clone());
        self.woken.lock().expect("nobody panics with it").push(task);
        self.tasks.push(Task { future: Some(future), waking, waker });
        task
    }

    pub(crate) fn is_done(&self, task: usize) -> bool {
        self.tasks[task].future.is_none()
    }

    /// Polls tasks until `done` returns true, which is called after every poll, or until the
    /// machine stops.
    pub(crate) fn run_until(
        &mut self,
        until: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> RunOutcome {
        for _ in 0..POLLS_MAX {
            if self.machines.iter().any(SimulatedMachine::is_halted) {
                return RunOutcome::Halted;
            }
            if done(self) {
                return RunOutcome::Done;
            }
            let next = {
                let mut woken = self.woken.lock().expect("nobody panics with it");
                let count = woken.len();
                (count > 0).then(|| woken.swap_remove(self.random.index(count)))
            };
            match next {
                Some(task) => self.poll(task),
                None => self.advance_time(until),
            }
        }
        panic!("nothing ends: {POLLS_MAX} polls");
    }

    fn poll(&mut self, task: usize) {
        let task = &mut self.tasks[task];
        task.waking.is_woken.store(false, Ordering::Relaxed);
        let mut context = Context::from_waker(&task.waker);
        if let Some(future) = &mut task.future
            && future.as_mut().poll(&mut context).is_ready()
        {
            task.future = None;
        }
    }

    /// Lets time pass until the next event.
    fn advance_time(&self, until: Duration) {
        let started = self.time.elapsed() - self.env.clock.now();
        let alarm = self.env.timers.next_deadline().map(|at| at + started);
        let jobs = self.machines.iter().filter_map(SimulatedMachine::next_job_time);
        let Some(next) = alarm.into_iter().chain(jobs).min() else {
            panic!("stuck: nothing is ready, and nothing will be");
        };
        assert!(next <= until, "stuck: it takes longer than anything may");
        self.time.set(next.max(self.time.elapsed()));
        self.env.timers.wake_due();
        self.machines.iter().for_each(SimulatedMachine::run_due_jobs);
    }
}
