//! Values for the tests of this crate, and of those that schedule and run actions.

use crate::{
    ExecLimits, PreparedAction,
    container_images::ContainerImages,
    devices::{OfferedDevices, RequestedDevices},
    output_spec::OutputSpec,
    platform_properties::{NetworkAccess, PlatformProperties},
    prefetched_root::PrefetchedRoot,
    resource_limits::{ComputeResources, ResourceLimitSettings},
    sandbox_request::SandboxRequest,
};
use base::digest::Digest;
use proto::reapi::{Platform, command::OutputDirectoryFormat, platform::Property};
use std::{sync::Arc, time::Duration};

impl PreparedAction {
    /// An action that runs `true`.
    pub fn for_tests(digest: Digest) -> Self {
        Self {
            blobs: cache::Cache::stopped().cas("", cache::Access::Local),
            instance: String::new(),
            digest,
            command_digest: digest,
            requester: Arc::default(),
            cacheable: true,
            trace: None,
            input_root: digest,
            prefetched_root: PrefetchedRoot::default(),
            timeout: Duration::from_secs(1),
            arguments: vec!["true".to_owned()],
            environment: Vec::new(),
            working_directory: String::new(),
            outputs: OutputSpec { paths: Vec::new(), format: OutputDirectoryFormat::TreeOnly },
            writable_inputs: false,
            resource_limits: sandbox::CgroupLimits::default(),
            reservation: ComputeResources::default(),
            platform_hash: 0,
            salt_hash: 0,
            devices: RequestedDevices::default(),
            platform: Arc::default(),
            runs_here: true,
            image: None,
            network: false,
            sandbox: SandboxRequest::default(),
            secrets: Vec::new(),
            persistent_worker: None,
            asks_for_worker: false,
            recycles_runner: false,
            worker_owner: None,
            immediate_updates: false,
            caller_hash: 0,
            written_by: Box::default(),
            skips_cache: false,
            is_forced: false,
            reuse_key: None,
            image_error: None,
        }
    }
}

impl ExecLimits {
    pub fn for_tests() -> Self {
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

pub fn platform_of(asked: &[(&str, &str)]) -> Platform {
    let property = |(name, value): &(&str, &str)| Property {
        name: (*name).to_owned(),
        value: (*value).to_owned(),
    };
    Platform { properties: asked.iter().map(property).collect() }
}

pub fn platform(text: &str) -> Platform {
    let pairs: Vec<_> = text.split(' ').filter_map(|pair| pair.split_once('=')).collect();
    platform_of(&pairs)
}
