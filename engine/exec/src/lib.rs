//! Remote execution: from an Action to an ActionResult.
//!
//! ```text
//! handle ──> action: read and check what is asked
//!        ──> queue: the scheduler decides when and where it runs
//!              ├─> worker ──> reuse: look for a run that used the same inputs
//!              │          ──> inputs: stage the input root
//!              │          ──> run: run the command in a sandbox, or in a persistent_worker
//!              │          ──> outputs: store the outputs and the result
//!              ├─> a peer, by its own Execute
//!              └─> a remote worker, through the queue's owner
//! ```
//!
//! The scheduler is a pure state machine. Every operation that it accepts ends exactly once.

pub(crate) mod action;
pub(crate) mod handle;
pub(crate) mod inputs;
pub(crate) mod outcome;
pub(crate) mod outputs;
pub(crate) mod persistent_worker;
pub(crate) mod queue;
pub(crate) mod reuse;
pub(crate) mod run;
pub(crate) mod sizes;
pub(crate) mod stages;
pub(crate) mod start;
pub(crate) mod worker;

pub use crate::{
    action::{
        ExecLimits,
        container_images::{ContainerImages, ImageProcess, ImageRequest, ImageSource, LocalImage},
        devices::{DeviceCounts, DeviceSettings, OfferedDevices},
        image_reference,
        message::{check_message_size, decode_message},
        offer::DEFAULT_POOL,
        platform_properties::{NetworkAccess, PlatformProperties, machine_properties},
        prepare::{PreparedAction, find_working_directory, resolve_output_path},
        requester::Requester,
        resource_limits::{ComputeResources, ResourceLimitSettings},
        sandbox_request::AllowedPrivileges,
        worker_action::{fill_older_symlink_fields, is_unchecked_worker_result},
        worker_offer::worker_pool,
    },
    handle::Executions,
    inputs::{
        counts::InputTotals,
        directories::{create_execution_roots, create_input_cache},
        input_cache::InputCacheConfig,
        input_changes::RERUN_CAUSES,
        leftover_remover::LeftoverRemover,
        pool::can_pool_inputs,
        staging_choice::InputSharing,
        unused::{InputSampleTable, InputSamplingConfig, find_unused_inputs},
    },
    outcome::{CacheWrite, ExecError, ExecuteOutcome},
    persistent_worker::pool::{PersistentWorkerCounts, PersistentWorkersConfig},
    queue::{
        dispatcher::QueueConfig,
        forwarded_action::{Cancellation, ForwardedAction, ForwardedActionEnd, NodeLoad},
        history::{
            ACTION_ENDS, ActiveAction, Activity, EndedActionCounts, FinishedAction, RefusedAction,
        },
        operation::{OperationName, OperationStage, OperationState, OperationWatch},
        peer::{LegacyExecutor, PeerInfo},
        request::{ExecuteCall, ExecutionCounts},
        scheduler::{ForwardingCounts, SchedulerConfig, SchedulerCounts},
        session::{QueueSession, SessionInbox},
    },
    reuse::{
        ReuseConfig, counts::ReuseCounters, evidence::supersede_by_upload,
        toolchain_scan::ToolchainScan,
    },
    run::{
        attempt::Attempt,
        context::{SandboxConfig, Sandboxes},
        disk_watch::DiskUse,
        live_output::{LiveReader, OperationOutput, OutputRange, OutputStream},
        usage::usage_from_metadata,
    },
    sizes::{ActionSize, SizeFile, SizeKeys, SizeTable},
    stages::{DurationHistogram, STAGE_BUCKETS, STAGES, Timestamps},
    start::{ExecutionsConfig, StartedExecutions, Workers, start_executions},
};
