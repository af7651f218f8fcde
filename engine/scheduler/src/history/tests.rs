//! What the history counts, remembers and logs.

use crate::{attempt::AttemptId, history::*};
use base::digest::Digest;
use proto::reapi::ActionResult;
use sandbox::{SandboxStep, StepFailure};

fn outcome(error: Option<ExecError>, exit_code: i32) -> ExecuteOutcome {
    let result = Some(ActionResult { exit_code, ..ActionResult::default() });
    ExecuteOutcome { result, error, ..ExecuteOutcome::default() }
}

fn record(history: &mut ActionHistory, number: usize, outcome: &ExecuteOutcome) {
    let action = Arc::new(PreparedAction::for_tests(Digest::of(&number.to_be_bytes())));
    let time = SystemTime::UNIX_EPOCH;
    let attempt = Attempt {
        id: AttemptId(1),
        action,
        priority: 0,
        queued: time,
        started: time,
        peer: None,
        checks_cache: false,
        accepts_reuse: false,
        trace: None,
    };
    history.record_attempt(&attempt, outcome, time, Duration::ZERO);
}

#[test]
fn each_outcome_is_counted_by_its_end() {
    let step = StepFailure { step: SandboxStep::Proc, errno: 1, subject: String::new() };
    let missing = ExecError::MissingBlobs(vec![Digest::of(b"x")]);
    let table = [
        ("success", outcome(None, 0)),
        ("failure", outcome(None, 3)),
        ("timeout", outcome(Some(ExecError::TimedOut), 0)),
        ("cancelled", outcome(Some(ExecError::Cancelled), 0)),
        ("missing_inputs", outcome(Some(missing), 0)),
        ("invalid", outcome(Some(ExecError::Invalid("x".to_owned())), 0)),
        ("outputs", outcome(Some(ExecError::InvalidOutput("x".to_owned())), 0)),
        ("store", outcome(Some(ExecError::Store(base::blob_error::BlobError::Full)), 0)),
        ("sandbox", outcome(Some(ExecError::Sandbox(step)), 0)),
        ("worker", outcome(Some(ExecError::WorkerFailed("x".to_owned())), 0)),
    ];
    let mut history = ActionHistory::new();
    for (number, (end, outcome)) in table.iter().enumerate() {
        let index = ACTION_ENDS.iter().position(|known| known == end).unwrap();
        let before = history.counts.ends[index];
        record(&mut history, number, outcome);
        let last = history.recent.back().unwrap();
        assert_eq!(last.end, *end);
        assert_eq!(last.is_node_failure(), ["store", "sandbox", "worker"].contains(end));
        assert_eq!(history.counts.ends[index], before + 1, "{end}");
    }
    record(&mut history, table.len(), &outcome(Some(ExecError::Abandoned), 0));
    assert_eq!(history.recent.back().unwrap().end, "cancelled");
    let proc = SandboxStep::ALL.iter().position(|(_, word)| *word == "proc").unwrap();
    assert_eq!(history.counts.sandbox_failures[proc], 1);
    assert_eq!(history.counts.sandbox_failures.iter().sum::<u64>(), 1);
}

#[test]
fn refused_actions_are_remembered_with_their_reason() {
    let mut history = ActionHistory::new();
    let refused = RefusedAction {
        action: Digest::of(b"refused"),
        instance: "main".to_owned(),
        requester: Arc::default(),
        why: "because".to_owned(),
    };
    for _ in 0..=REFUSED_ACTIONS_MAX {
        history.record_refusal(refused.clone(), SystemTime::UNIX_EPOCH, Duration::ZERO);
    }
    let [recent, failed, refused] = history.last_actions();
    assert_eq!((recent.len(), failed.len(), refused.len()), (0, 0, REFUSED_ACTIONS_MAX));
    assert_eq!((refused[0].end, &*refused[0].why), ("refused", "because"));
    assert_eq!(history.counts.ends[REFUSED], REFUSED_ACTIONS_MAX as u64 + 1);
}

#[test]
fn successes_do_not_push_out_failures() {
    let mut history = ActionHistory::new();
    record(&mut history, 0, &outcome(None, 1));
    for number in 1..1000 {
        record(&mut history, number, &outcome(None, 0));
    }
    let [recent, failed, _] = history.last_actions();
    assert_eq!(recent.len(), RECENT_ACTIONS_MAX);
    assert_eq!(recent[0].action, Digest::of(&999_usize.to_be_bytes()));
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0].exit_code, Some(1));
    for number in 0..1000 {
        record(&mut history, number, &outcome(None, 1));
    }
    assert_eq!(history.failed.len(), FAILED_ACTIONS_MAX);
}
