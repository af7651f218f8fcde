//! Tests of the loop around the scheduler, without workers.
use crate::{
    forwarded_action::{ForwardedAction, ForwardedActionEnd, NodeLoad},
    job_queue::{JobReceiver, job_queue},
    node_scheduler::{tests as scheduler_tests, tests::offer},
    peer::{LegacyExecutor, PeerInfo},
    scheduler_loop::*,
};
use base::{blob_error::BlobError, digest::Digest};
use futures_lite::future::block_on;
use std::time::Duration;

fn config(queue_max: usize) -> SchedulerConfig {
    SchedulerConfig {
        queue_max,
        operations_max: queue_max + 1,
        ended_max: queue_max + 1,
        ..scheduler_tests::config()
    }
}

type Reply = oneshot::Receiver<Result<OperationWatch, ExecError>>;

/// The load of an executor without slots, actions and peers.
fn executor_load() -> NodeLoad {
    NodeLoad { is_cache_only: Some(false), forwards: true, ..NodeLoad::default() }
}

struct Rig {
    schedule: SchedulerLoop,
    jobs: JobReceiver<WorkerJob>,
    forwarded: async_channel::Receiver<ForwardedAction>,
    requests: async_channel::Receiver<SchedulerRequest>,
    load: watch::Receiver<NodeLoad>,
}

impl Rig {
    fn new(queue_max: usize) -> Self {
        let (jobs_sender, jobs) = job_queue(1);
        let (forwarded_sender, forwarded) = async_channel::bounded(10);
        let (requests_sender, requests) = async_channel::bounded(10);
        let (load_sender, load) = watch::channel(NodeLoad::default());
        let channels = SchedulerChannels {
            jobs: jobs_sender,
            peers: PeerDispatch::new(forwarded_sender, requests_sender, load_sender),
            followers: OutputFollowers::new().0,
            pull_images: None,
        };
        let schedule = SchedulerLoop::new(config(queue_max), channels, Clock::start());
        Self { schedule, jobs, forwarded, requests, load }
    }

    /// Reports peers with two free slots each.
    fn report_peers(&mut self, names: &[&str]) {
        let executor = LegacyExecutor { offer: offer(&[]), slots: 2, busy: 0 };
        let peer = |name: &&str| PeerInfo::legacy((*name).into(), executor.clone());
        self.schedule.update_peers(names.iter().map(peer).collect());
        self.schedule.publish_load();
    }

    /// Ends a forwarded action, and handles its report.
    fn end(&mut self, forwarded: ForwardedAction, end: ForwardedActionEnd) {
        block_on(forwarded.report_end(end));
        self.requests.try_recv().unwrap()(&mut self.schedule);
        self.schedule.publish_load();
    }

    fn ask(&mut self, number: usize, prompt: bool) -> (Reply, Arc<PreparedAction>) {
        let digest = Digest::of(&number.to_be_bytes());
        let prepared = Arc::new(PreparedAction {
            immediate_updates: prompt,
            ..PreparedAction::for_tests(digest)
        });
        let (reply, answer) = oneshot::channel();
        let name = uuid::Uuid::new_v4().to_string().into();
        self.schedule.submit(name, prepared.clone(), ExecuteCall::default(), reply);
        (answer, prepared)
    }

    fn execute(&mut self, number: usize) -> (OperationWatch, Arc<PreparedAction>) {
        let (mut answer, prepared) = self.ask(number, false);
        let answered = answer.try_recv().or_else(|_| {
            self.schedule.tick();
            answer.try_recv()
        });
        (answered.unwrap().unwrap(), prepared)
    }

    fn finish(&mut self, attempt: AttemptId) {
        let outcome = ExecuteOutcome::default();
        self.schedule.end_attempt(attempt, outcome);
    }
}

#[test]
fn a_long_queue_without_workers_does_not_overflow_the_stack() {
    // With a nested call for each failed start, this would overflow the stack.
    const ACTIONS: usize = 20_000;
    let mut rig = Rig::new(ACTIONS);
    let operation: Vec<OperationWatch> = (0..ACTIONS).map(|number| rig.execute(number).0).collect();
    let first = rig.jobs.receive(None).unwrap();
    let Rig { mut schedule, jobs, .. } = rig;
    drop(jobs);
    let outcome = ExecuteOutcome::default();
    schedule.end_attempt(first.attempt.id, outcome);
    assert!(schedule.scheduler.is_idle());
    for (number, operation) in operation.iter().enumerate() {
        let state = operation.borrow();
        assert_eq!(state.stage, OperationStage::Completed);
        let error = &state.outcome.as_ref().unwrap().error;
        assert_eq!(
            matches!(error, Some(ExecError::WorkerFailed(_))),
            number > 0,
            "{number} {error:?}"
        );
    }
}

#[test]
fn a_call_for_an_action_that_starts_at_once_is_answered_with_its_first_progress() {
    let executing = |queue: &mut SchedulerLoop, attempt| {
        let progress = AttemptProgress::Executing(Timestamps::default(), LiveOutput::Unavailable);
        queue.update_attempt(attempt, progress);
    };
    type News = fn(&mut SchedulerLoop, AttemptId);
    let cases: [(News, OperationStage); 3] = [
        (|queue, id| queue.end_attempt(id, ExecuteOutcome::default()), OperationStage::Completed),
        (executing, OperationStage::Executing),
        (|queue, _| queue.tick(), OperationStage::Queued),
    ];
    for (news, stage) in cases {
        let mut rig = Rig::new(1);
        let (mut starts, _) = rig.ask(0, false);
        assert!(starts.try_recv().is_err());
        let (mut waits, _) = rig.ask(1, false);
        assert_eq!(waits.try_recv().unwrap().unwrap().borrow().stage, OperationStage::Queued);
        let attempt = rig.jobs.receive(None).unwrap().attempt.id;
        news(&mut rig.schedule, attempt);
        assert_eq!(starts.try_recv().unwrap().unwrap().borrow().stage, stage);
    }
}

#[test]
fn a_call_with_immediate_updates_is_answered_at_once() {
    let (mut answer, _) = Rig::new(1).ask(0, true);
    assert!(answer.try_recv().unwrap().is_ok());
}

#[test]
fn an_ended_operation_drops_its_command() {
    let mut rig = Rig::new(1);
    let (operation, prepared) = rig.execute(0);
    let job = rig.jobs.receive(None).unwrap();
    let attempt = job.attempt.id;
    drop(job);
    rig.finish(attempt);
    assert_eq!(operation.borrow().stage, OperationStage::Completed);
    assert!(!rig.schedule.operations.is_empty(), "it is remembered");
    assert_eq!(Arc::strong_count(&prepared), 1);
}

#[test]
fn a_queued_action_runs_at_a_peer_and_ends_with_its_result() {
    let mut rig = Rig::new(10);
    let (_running, _) = rig.execute(0);
    let (operation, prepared) = rig.execute(1);
    rig.report_peers(&["b"]);
    let forwarded = rig.forwarded.try_recv().unwrap();
    assert_eq!((&*forwarded.peer, forwarded.attempt.action.digest), ("b", prepared.digest));
    assert_eq!(
        *rig.load.borrow(),
        NodeLoad {
            slots: 1,
            running: 1,
            forwarded: 1,
            has_executing_peers: true,
            ..executor_load()
        }
    );
    block_on(forwarded.report_executing(None, None));
    let report = rig.requests.try_recv().unwrap();
    report(&mut rig.schedule);
    assert_eq!(operation.borrow().stage, OperationStage::Executing);
    assert_eq!(operation.borrow().peer.as_deref(), Some("b"));
    rig.end(forwarded, ForwardedActionEnd::Finished(Box::default()));
    assert_eq!(operation.borrow().stage, OperationStage::Completed);
    assert!(operation.borrow().outcome.as_ref().unwrap().error.is_none());
}

#[test]
fn actions_of_a_peer_that_is_gone_come_back() {
    let mut rig = Rig::new(10);
    let (_running, _) = rig.execute(0);
    let (operation, _) = rig.execute(1);
    rig.report_peers(&["b"]);
    let mut forwarded = rig.forwarded.try_recv().unwrap();
    assert!(!forwarded.attempt.checks_cache);
    rig.report_peers(&[]);
    assert_eq!(block_on(forwarded.wait_for_cancel()), Cancellation::PeerLost);
    assert_eq!(*rig.load.borrow(), NodeLoad { slots: 1, running: 1, queued: 1, ..executor_load() });
    // A late report changes nothing.
    rig.end(forwarded, ForwardedActionEnd::Finished(Box::default()));
    assert_eq!(operation.borrow().stage, OperationStage::Queued);
    let job = rig.jobs.receive(None).unwrap();
    rig.finish(job.attempt.id);
    let job = rig.jobs.receive(None).unwrap();
    assert!(job.attempt.checks_cache, "the peer may have finished it");
    rig.finish(job.attempt.id);
    assert_eq!(operation.borrow().stage, OperationStage::Completed);
}

#[test]
fn a_cancelled_operation_cancels_its_forwarded_action() {
    let mut rig = Rig::new(10);
    let (_running, _) = rig.execute(0);
    let (operation, _) = rig.execute(1);
    rig.report_peers(&["b"]);
    let mut forwarded = rig.forwarded.try_recv().unwrap();
    let name = operation.borrow().name.to_string();
    rig.schedule.cancel_operation(name).unwrap();
    assert_eq!(block_on(forwarded.wait_for_cancel()), Cancellation::Unwanted);
    rig.end(forwarded, ForwardedActionEnd::Finished(Box::default()));
    assert_eq!(rig.load.borrow().forwarded, 0);
    let outcome = operation.borrow().outcome.clone().unwrap();
    assert!(matches!(outcome.error, Some(ExecError::Cancelled)));
}

#[test]
fn operations_that_join_a_forwarded_run_get_its_peer() {
    let mut rig = Rig::new(10);
    let (here, _) = rig.execute(0);
    let (first, _) = rig.execute(1);
    rig.report_peers(&["b"]);
    let forwarded = rig.forwarded.try_recv().unwrap();
    block_on(forwarded.report_executing(None, None));
    let report = rig.requests.try_recv().unwrap();
    report(&mut rig.schedule);
    let (joined, _) = rig.execute(1);
    for operation in [&first, &joined] {
        assert_eq!(operation.borrow().stage, OperationStage::Executing);
        assert_eq!(operation.borrow().peer.as_deref(), Some("b"));
    }
    assert_eq!(here.borrow().peer, None);
    rig.end(forwarded, ForwardedActionEnd::Failed("it died".to_owned()));
    for operation in [&first, &joined] {
        assert_eq!(operation.borrow().stage, OperationStage::Queued);
        assert_eq!(operation.borrow().peer, None);
    }
}

#[test]
fn the_log_warns_of_a_peer_once_per_interval() {
    let mut rig = Rig::new(10);
    rig.report_peers(&["b", "c"]);
    let minute = Duration::from_secs(60);
    let mut said = |peer, at| rig.schedule.channels.peers.should_warn(peer, at);
    assert!(said("b", minute) && said("c", minute));
    assert!(!said("b", minute + Duration::from_secs(59)));
    assert!(said("b", 2 * minute) && !said("b", 2 * minute));
}

#[test]
fn a_node_with_a_full_store_refuses_peers_and_reports_no_slots() {
    let mut rig = Rig::new(10);
    let (_, prepared) = rig.execute(0);
    let job = rig.jobs.receive(None).unwrap();
    let error = Some(ExecError::Store(BlobError::Full));
    let outcome = ExecuteOutcome { error, ..ExecuteOutcome::default() };
    rig.schedule.end_attempt(job.attempt.id, outcome);
    rig.schedule.publish_load();
    assert_eq!(*rig.load.borrow(), executor_load());
    let mut submit = |forwarded| {
        let (reply, mut answer) = oneshot::channel();
        let prepared = Arc::new(PreparedAction { immediate_updates: true, ..(*prepared).clone() });
        let call = ExecuteCall { forwarded, ..ExecuteCall::default() };
        rig.schedule.submit(uuid::Uuid::new_v4().to_string().into(), prepared, call, reply);
        answer.try_recv().unwrap().map(drop)
    };
    assert!(matches!(submit(true), Err(ExecError::Overloaded)));
    assert!(submit(false).is_ok(), "the node's own clients are accepted");
}

#[test]
fn the_error_after_the_last_attempt_names_the_node_and_the_reason() {
    let mut rig = Rig::new(1);
    let (operation, _) = rig.execute(0);
    while operation.borrow().outcome.is_none() {
        let attempt = rig.jobs.receive(None).unwrap().attempt.id;
        let error = Some(ExecError::WorkerFailed("no spawner".to_owned()));
        let outcome = ExecuteOutcome { error, ..ExecuteOutcome::default() };
        rig.schedule.end_attempt(attempt, outcome);
    }
    let error = operation.borrow().outcome.clone().unwrap().error.clone().unwrap().to_string();
    assert!(error.ends_with("the last attempt failed on own: worker: no spawner"), "{error}");
}

#[test]
fn an_action_does_not_start_after_its_last_listener_has_left() {
    let mut rig = Rig::new(1);
    let (_running, _) = rig.execute(0);
    let name = rig.execute(1).0.borrow().name.clone();
    rig.schedule.note_listener_left(&name, false);
    let attempt = rig.jobs.receive(None).unwrap().attempt.id;
    rig.finish(attempt);
    assert_eq!(rig.schedule.scheduler.counts().executing, 0);
}

#[test]
fn the_report_of_a_test_takes_the_next_slot() {
    let mut rig = Rig::new(2);
    let [_running, (_waiting, test)] = [0, 1].map(|number| rig.execute(number));
    let digest = Digest::of(b"report");
    let arguments = vec!["external/bazel_tools/tools/test/generate-xml.sh".to_owned()];
    let report = Arc::new(PreparedAction { digest, arguments, ..(*test).clone() });
    let (reply, _operation) = oneshot::channel();
    rig.schedule.submit("report".into(), report, ExecuteCall::default(), reply);
    let first = rig.jobs.receive(None).unwrap().attempt.id;
    rig.finish(first);
    assert_eq!(rig.jobs.receive(None).unwrap().attempt.action.digest, digest);
}
