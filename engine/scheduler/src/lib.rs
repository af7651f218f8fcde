//! Decides when and where actions run.
//!
//! The `dispatcher` is the queue of the whole cluster, and matches actions with slots. The
//! `node_scheduler` holds the operations and slots of one node, and reports to a dispatcher. The
//! `scheduler_loop` carries out the decisions of both, and `history` records what has ended.
//! `remote_workers` gives the dispatcher further executors, which are no nodes.
//!
//! Both schedulers are pure state machines. Every operation that they accept ends exactly once.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

mod attempt;
mod dispatcher;
mod forwarded_action;
mod handle;
mod history;
mod input_samples;
mod job_queue;
pub mod live_output;
mod local_executor;
mod node_scheduler;
mod operation;
mod peer;
mod remote_workers;
mod request;
mod scheduler_loop;
mod session;
#[cfg(test)]
mod simulation;
mod sizes;
mod start;
mod used_disks;

pub use crate::{
    attempt::{Attempt, AttemptProgress, WorkerJob},
    dispatcher::QueueConfig,
    forwarded_action::{Cancellation, ForwardedAction, ForwardedActionEnd, NodeLoad},
    handle::Executions,
    history::{
        ACTION_ENDS, ActiveAction, Activity, EndedActionCounts, FinishedAction, RefusedAction,
    },
    input_samples::{
        InputVersion, OPENED_MAX, RUN_AGE_MAX_MILLIS, UNOPENED_MAX, hash_path,
        report::find_unused_inputs,
        table::{InputSampleTable, TABLE_BYTES_MAX},
    },
    job_queue::{JobReceiver, NoJob},
    live_output::{
        LiveOutput, LiveReader, OUTPUT_POLL_INTERVAL, OperationOutput, OutputFiles, OutputRange,
        node_line, truncation_note,
    },
    local_executor::{
        AttemptReporter, ExecutorStatus, InputTotals, LocalExecutor, PersistentWorkerCounts,
        RERUN_CAUSES, ReuseCounters, WorkerChannels,
    },
    node_scheduler::{ForwardingCounts, SchedulerConfig, SchedulerCounts},
    operation::{OperationName, OperationStage, OperationState, OperationWatch},
    peer::{LegacyExecutor, PeerInfo},
    request::{ExecuteCall, ExecutionCounts},
    session::QueueSession,
    sizes::file::SizeFile,
    start::{StartedScheduler, start_scheduler},
    used_disks::UsedDisks,
};
