//! Reads and validates a client's Action and Command, and refuses what this node can't run.

pub(crate) mod container_images;
pub(crate) mod devices;
pub(crate) mod filesystem_root;
pub(crate) mod foreign_properties;
pub mod image_reference;
pub(crate) mod input_directory;
pub(crate) mod message;
pub(crate) mod offer;
pub(crate) mod persistent_worker_request;
pub(crate) mod platform_properties;
pub(crate) mod prefetched_root;
pub(crate) mod prepare;
pub(crate) mod requester;
pub(crate) mod resource_limits;
pub(crate) mod sandbox_request;
pub(crate) mod secret_names;
pub(crate) mod worker_action;
pub(crate) mod worker_offer;

use crate::action::{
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

impl ExecLimits {
    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        Self {
            timeout_default: Duration::from_secs(60),
            timeout_max: Duration::from_secs(600),
            timeout_grace: Duration::from_secs(1),
            input_files_max: 100_000,
            input_bytes_max: 1 << 40,
            output_files_max: 1000,
            output_bytes_max: 1 << 30,
            stream_bytes_max: 1 << 20,
            tree_bytes_max: 1 << 24,
            tree_directories_max: 10_000,
            resource_limits: ResourceLimitSettings::default(),
            images: ContainerImages::default(),
            devices: OfferedDevices::default(),
            platform_properties: PlatformProperties::default(),
            network: NetworkAccess::default(),
            is_pool_only: false,
            secrets_directory: None,
            reuses_results: false,
        }
    }
}
