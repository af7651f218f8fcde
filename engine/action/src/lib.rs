//! Reads and validates a client's Action and Command, and refuses what this node can't run.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod container_images;
pub mod devices;
pub mod filesystem_root;
#[cfg(any(test, feature = "simulation"))]
pub mod for_tests;
pub mod foreign_properties;
pub mod image_reference;
pub mod input_directory;
pub mod offer;
pub mod outcome;
pub mod output_spec;
pub mod persistent_worker_request;
pub mod platform_properties;
pub mod prefetched_root;
pub mod prepare;
pub mod recent_images;
pub mod resource_limits;
pub mod sandbox_request;
pub mod secret_names;
pub mod secrets;
pub mod size;
pub mod uploaded_result;
pub mod worker_action;
pub mod worker_offer;

pub use crate::{
    outcome::{ExecError, ExecuteOutcome},
    prepare::PreparedAction,
};

use crate::{
    container_images::ContainerImages,
    devices::OfferedDevices,
    platform_properties::{NetworkAccess, PlatformProperties},
    resource_limits::ResourceLimitSettings,
};
use std::{path::PathBuf, time::Duration};

/// Limits of one action, and what it may ask for. Sizes are in bytes.
#[derive(Clone, Debug)]
pub struct ExecLimits {
    /// The timeout of an action that sets none.
    pub timeout_default: Duration,
    /// The longest timeout that an action may ask for.
    pub timeout_max: Duration,
    /// How long an action may take to end after its timeout, before it is killed.
    pub timeout_grace: Duration,
    /// Files, directories and symlinks of one input root.
    pub input_files_max: u64,
    /// Size of all files of one input root.
    pub input_bytes_max: u64,
    /// Files, directories and symlinks of one action's outputs.
    pub output_files_max: usize,
    /// Size of one output file. All output files together may have `input_bytes_max`.
    pub output_bytes_max: u64,
    /// Stored bytes of stdout, and of stderr.
    pub stream_bytes_max: u64,
    /// Size of an Action, of a Command, and of all Directory messages of one tree.
    pub tree_bytes_max: u64,
    /// Directories of one tree.
    pub tree_directories_max: usize,
    /// Memory, CPUs and processes.
    pub resource_limits: ResourceLimitSettings,
    /// Container images that actions may ask for.
    pub images: ContainerImages,
    /// Devices that actions may ask for.
    pub devices: OfferedDevices,
    /// Platform properties that actions may ask for, beside those of the machine.
    pub platform_properties: PlatformProperties,
    /// Which actions use the host's network.
    pub network: NetworkAccess,
    /// Whether only actions that name one of the node's pools run here.
    pub is_pool_only: bool,
    /// Holds one file for each secret that actions may ask for.
    pub secrets_directory: Option<PathBuf>,
    /// Whether an action may get the result of one that used the same inputs.
    pub reuses_results: bool,
}
