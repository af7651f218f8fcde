//! The table of remote workers, with a simulated clock.

use super::*;
use crate::dispatcher::remote_workers::RETURN_TIME_MAX;
use action::for_tests::platform;
use base::digest::digest_message;
use proto::{
    node::{ActionProfile, WorkerOffer, worker_progress::End},
    reapi::ExecuteResponse,
    remote_worker::{
        CurrentState,
        current_state::{self, executing::ExecutionState},
        desired_state::{Executing, WorkerState},
    },
};

type Call = oneshot::Receiver<Result<SynchronizeResponse, ExecError>>;
type Progress = watch::Receiver<WorkerProgress>;

/// One worker, and what the dispatcher knows of it.
struct Rig {
    table: WorkerTable,
    now: Duration,
    worker: u64,
    slots: u32,
    jobs: u32,
    orphans: Vec<u64>,
    listeners: u64,
}

fn digest(action: &str) -> Digest {
    Digest::of(action.as_bytes())
}

/// `idle`, `leaving`, or a state and an action.
fn state_of(text: &str) -> CurrentState {
    let Some((state, action)) = text.split_once(' ') else {
        return CurrentState { worker_state: Some(current_state::WorkerState::Idle(())) };
    };
    let state = match state {
        "fetching" => ExecutionState::FetchingInputs(()),
        "running" => ExecutionState::Running(()),
        _ => ExecutionState::Completed(ExecuteResponse::default()),
    };
    let action_digest = Some(digest_message(&digest(action)));
    let executing = current_state::Executing { action_digest, execution_state: Some(state) };
    CurrentState { worker_state: Some(current_state::WorkerState::Executing(executing)) }
}

fn response(call: &mut Call) -> &'static str {
    match call.try_recv().map(|sent| sent.map(|one| one.desired_state?.worker_state)) {
        Err(_) => "waits",
        Ok(Err(_)) => "error",
        Ok(Ok(None)) => "go on",
        Ok(Ok(Some(WorkerState::Idle(())))) => "idle",
        Ok(Ok(Some(WorkerState::Executing(_)))) => "execute",
    }
}

fn end(progress: &Progress) -> &'static str {
    match progress.borrow().end {
        None => "none",
        Some(End::Response(_)) => "response",
        Some(End::Failure(_)) => "failure",
        Some(End::Declined(())) => "declined",
    }
}

impl Rig {
    fn new() -> Self {
        let table = WorkerTable::new(SILENCE_MAX);
        let (now, orphans) = (Duration::from_secs(100), Vec::new());
        Self { table, now, worker: 0, slots: 0, jobs: 0, orphans, listeners: 0 }
    }

    /// A rig whose only thread has got the action `a`.
    fn busy() -> (Self, Progress) {
        let mut rig = Self::new();
        let mut call = rig.call("idle");
        let progress = rig.assign("a").unwrap();
        assert_eq!(response(&mut call), "execute");
        (rig, progress)
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut WorkerTable, Time) -> T) -> T {
        let changed = change(&mut self.table, Time { now: self.now, wall: SystemTime::UNIX_EPOCH });
        for (worker, event) in self.table.take_events() {
            self.worker = worker.0;
            match event {
                WorkerEvent::Report(kind) => match *kind {
                    Kind::Status(status) => self.slots = status.slots,
                    Kind::Started(_) => self.jobs += 1,
                    Kind::Ended(_) => self.jobs -= 1,
                    other => panic!("{other:?}"),
                },
                WorkerEvent::Orphans(orphans) => self.orphans = orphans,
                _ => {}
            }
        }
        assert!(self.jobs <= self.slots);
        changed
    }

    fn call(&mut self, state: &str) -> Call {
        let offer = WorkerOffer { platform: Some(platform("pool=mac")), ..Default::default() };
        let call = WorkerCall {
            name: "worker:a".to_owned(),
            offer: Some(offer),
            state: Some(state_of(state)),
            prefers_idle: state == "leaving",
            ..WorkerCall::default()
        };
        let (reply, response) = oneshot::channel();
        self.change(|table, time| table.synchronize(call, reply, time));
        response
    }

    fn report(&mut self, state: &str) -> &'static str {
        response(&mut self.call(state))
    }

    fn assign(&mut self, action: &str) -> Option<Progress> {
        self.listeners += 1;
        let action_digest = Some(digest_message(&digest(action)));
        let assignment = WorkerAssignment {
            listener: Some(WorkerListener { worker: self.worker, id: self.listeners }),
            profile: Some(ActionProfile {
                key: action.into(),
                joinable: true,
                ..Default::default()
            }),
            work: Some(Executing { action_digest, ..Executing::default() }),
        };
        self.change(|table, time| table.assign(assignment, time))
    }

    fn cancel(&mut self, id: u64) {
        let listener = WorkerListener { worker: self.worker, id };
        self.change(|table, time| table.cancel(listener, time));
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.change(WorkerTable::tick);
        }
    }
}

#[test]
fn a_thread_is_one_slot_from_its_first_call_until_it_leaves() {
    let (mut rig, progress) = Rig::busy();
    assert!(rig.assign("b").is_none());
    assert_eq!((rig.report("fetching a"), progress.borrow().is_running), ("go on", false));
    assert_eq!((rig.report("running a"), progress.borrow().is_running), ("go on", true));
    assert_eq!((rig.report("completed a"), end(&progress)), ("idle", "response"));
    assert_eq!((rig.slots, rig.jobs), (1, 0));
    let mut waiting = rig.call("idle");
    rig.wait(10);
    assert_eq!((response(&mut waiting), rig.slots), ("idle", 1));
    assert_eq!((rig.report("leaving"), rig.slots), ("idle", 0));
    rig.wait(20);
    assert!(rig.table.workers.is_empty());
}

#[test]
fn a_repeated_report_is_not_the_end_of_the_next_run() {
    let (mut rig, _first) = Rig::busy();
    rig.report("completed a");
    let second = rig.assign("a").unwrap();
    assert_eq!((rig.report("completed a"), end(&second)), ("idle", "none"));
    assert_eq!(rig.report("idle"), "execute");
    assert_eq!((rig.report("completed a"), end(&second)), ("idle", "response"));
}

#[test]
fn a_thread_that_restarts_or_is_silent_has_lost_its_action() {
    for report in ["idle", "leaving", "running b", "completed b", ""] {
        let (mut rig, progress) = Rig::busy();
        rig.wait(19);
        assert_eq!(end(&progress), "none");
        match report {
            "" => rig.wait(1),
            _ => _ = rig.report(report),
        }
        assert_eq!((end(&progress), rig.jobs), ("failure", 0), "{report}");
    }
}

#[test]
fn an_action_that_no_thread_fetches_is_declined() {
    for report in ["leaving", ""] {
        let (mut rig, _first) = Rig::busy();
        rig.report("completed a");
        let progress = rig.assign("b").unwrap();
        match report {
            "" => rig.wait(2),
            _ => _ = rig.report(report),
        }
        assert_eq!((end(&progress), rig.slots), ("declined", 0), "{report}");
    }
    let mut rig = Rig::new();
    drop(rig.call("idle"));
    assert!(rig.assign("a").is_none());
}

#[test]
fn a_run_is_cancelled_with_its_last_listener_and_is_never_adopted_then() {
    let (mut rig, _first) = Rig::busy();
    let _second = rig.assign("a").unwrap();
    rig.cancel(1);
    assert_eq!((rig.report("running a"), rig.jobs), ("go on", 1));
    rig.cancel(2);
    assert_eq!([rig.report("running a"), rig.report("running a")], ["idle"; 2]);
    assert!(rig.assign("a").is_none() && rig.orphans.is_empty());
    let _waiting = rig.call("idle");
    assert_eq!(rig.slots, 1);
}

#[test]
fn an_orphan_is_adopted_whether_it_runs_or_has_ended() {
    for (has_lost_listener, state) in
        [(true, "running a"), (true, "completed a"), (false, "running a"), (false, "completed a")]
    {
        let mut rig = if has_lost_listener { Rig::busy().0 } else { Rig::new() };
        rig.report(state);
        assert_eq!((&rig.orphans, rig.slots), (&vec![digest("a").hash_prefix()], 0));
        assert!(rig.assign("b").is_none());
        let progress = rig.assign("a").unwrap();
        rig.report("completed a");
        assert_eq!((end(&progress), rig.orphans.len(), rig.slots), ("response", 0, 1));
    }
}

#[test]
fn an_orphan_that_nobody_adopts_is_cancelled() {
    let mut rig = Rig::new();
    for _ in 0..10 {
        assert_eq!(rig.report("running a"), "go on");
        rig.wait(2);
    }
    assert_eq!((rig.report("running a"), rig.orphans.len()), ("idle", 0));
}

#[test]
fn a_worker_whose_clock_is_ahead_is_slowed_down() {
    let (mut rig, _progress) = Rig::busy();
    rig.report("running a");
    let mut early = rig.call("running a");
    assert_eq!(response(&mut early), "waits");
    rig.wait(1);
    assert_eq!(response(&mut early), "go on");
}

#[test]
fn two_workers_with_one_id_are_told_so() {
    let mut rig = Rig::new();
    let (mut first, mut second) = (rig.call("idle"), rig.call("idle"));
    assert_eq!([response(&mut first), response(&mut second)], ["error", "waits"]);
}

#[test]
fn a_drained_worker_finishes_its_action_and_stays_drained_while_it_restarts() {
    let (mut rig, progress) = Rig::busy();
    assert_eq!(rig.change(|table, time| table.drain("worker:a", true, time)), Some(1));
    rig.report("completed a");
    assert_eq!((end(&progress), rig.slots), ("response", 0));
    rig.wait(30);
    let _waiting = rig.call("idle");
    assert!(rig.assign("b").is_none());
    assert_eq!(rig.change(|table, time| table.drain("worker:a", false, time)), Some(0));
    assert_eq!((rig.slots, rig.assign("b").is_some()), (1, true));
}

#[test]
fn a_returning_worker_gets_no_new_action_until_all_its_threads_can_have_called() {
    let mut rig = Rig::new();
    rig.table.awaited_until = rig.now + RETURN_TIME_MAX;
    rig.report("running a");
    assert!(rig.assign("a").is_some_and(|_progress| rig.report("completed a") == "idle"));
    let _waiting = rig.call("idle");
    rig.wait(5);
    assert_eq!((rig.slots, rig.assign("b").is_some()), (0, false));
    rig.wait(1);
    assert_eq!((rig.slots, rig.assign("b").is_some()), (1, true));
}
