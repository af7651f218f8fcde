//! GetCapabilities: what this node supports, and what the client may do.
//!
//! A node that does not know yet whether its cluster has an executor offers execution, so that no
//! build fails or waits for that. It marks such a response as provisional.

use crate::services::ServiceContext;
use base::{
    chunking::{FAST_CDC_AVERAGE_BYTES, REP_MAX_CDC_HORIZON_BYTES, REP_MAX_CDC_MIN_BYTES},
    digest::DigestFunction,
};
use net::{
    auth::{Caller, Permission, RequestHead},
    protocol::{
        encoded_message::EncodedMessage,
        grpc_reply::{Reply, message_frames},
    },
};
use proto::{
    message_fields::{InvalidMessage, MessageFields},
    reapi::{
        ActionCacheUpdateCapabilities, CacheCapabilities, ExecutionCapabilities, FastCdc2020Params,
        PriorityCapabilities, RepMaxCdcParams, ServerCapabilities, compressor,
        priority_capabilities::PriorityRange, symlink_absolute_path_strategy,
    },
    semver::SemVer,
};
use protocol::{headers::PROVISIONAL_HEADER, reapi::digest_function_to_proto};
use tonic::{Status, metadata::MetadataValue};

pub(super) fn serve(
    context: &ServiceContext,
    head: RequestHead<'_>,
    message: &[u8],
) -> Result<Reply, Status> {
    let instance = decode_instance(message)?;
    head.report_instance(instance);
    let caller = head.caller()?;
    let permitted = caller.check_any_permission(Some(instance));
    permitted.map_err(|denied| context.denial_status(&denied))?;
    context.check_instance(instance)?;
    let is_cache_only = context.is_cache_only();
    let capabilities = server_capabilities(context, caller, instance, is_cache_only != Some(true));
    let response = EncodedMessage::encode(&capabilities);
    if is_cache_only.is_some() {
        return Ok(Reply::Message(response));
    }
    let mut status = Status::ok("");
    status.metadata_mut().insert(PROVISIONAL_HEADER, MetadataValue::from_static("1"));
    Ok(Reply::Stream(message_frames(response, status)))
}

/// Decodes a GetCapabilitiesRequest.
pub(super) fn decode_instance(message: &[u8]) -> Result<&str, InvalidMessage> {
    let mut instance = "";
    for field in MessageFields::new(message) {
        if let (1, value) = field? {
            instance = value.text()?;
        }
    }
    Ok(instance)
}

fn server_capabilities(
    context: &ServiceContext,
    caller: &Caller,
    instance: &str,
    offers_execution: bool,
) -> ServerCapabilities {
    let functions = || DigestFunction::ALL.map(digest_function_to_proto).to_vec();
    let bytes = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    let priorities = |min_priority, max_priority| {
        let range = PriorityRange { min_priority, max_priority };
        Some(PriorityCapabilities { priorities: vec![range] })
    };
    let cache = CacheCapabilities {
        digest_functions: functions(),
        action_cache_update_capabilities: Some(ActionCacheUpdateCapabilities {
            update_enabled: caller.has_permission(Permission::WriteAc, instance),
        }),
        // There are no cache priorities.
        cache_priority_capabilities: priorities(0, 0),
        max_batch_total_size_bytes: bytes(context.request_limits.batch_bytes_max() as u64),
        symlink_absolute_path_strategy: symlink_absolute_path_strategy::Value::Allowed as i32,
        // The lists do not name `identity`, which is always supported.
        supported_compressors: vec![compressor::Value::Zstd as i32],
        supported_batch_update_compressors: vec![compressor::Value::Zstd as i32],
        max_cas_blob_size_bytes: bytes(context.blob_bytes_max()),
        split_blob_support: true,
        splice_blob_support: true,
        fast_cdc_2020_params: Some(FastCdc2020Params {
            avg_chunk_size_bytes: FAST_CDC_AVERAGE_BYTES as u64,
            seed: 0,
        }),
        rep_max_cdc_params: Some(RepMaxCdcParams {
            min_chunk_size_bytes: REP_MAX_CDC_MIN_BYTES as u64,
            horizon_size_bytes: REP_MAX_CDC_HORIZON_BYTES as u64,
        }),
    };
    let execution = offers_execution.then(|| ExecutionCapabilities {
        digest_function: digest_function_to_proto(DigestFunction::Sha256),
        // False makes clients say that their account may not execute.
        exec_enabled: caller.has_permission(Permission::Execute, instance),
        execution_priority_capabilities: priorities(i32::MIN, i32::MAX),
        supported_node_properties: Vec::new(),
        digest_functions: functions(),
    });
    let version = |major, minor| Some(SemVer { major, minor, patch: 0, prerelease: String::new() });
    ServerCapabilities {
        cache_capabilities: Some(cache),
        execution_capabilities: execution,
        deprecated_api_version: version(2, 0),
        // Clients that only know 2.0 do not use a cache without it.
        low_api_version: version(2, 0),
        high_api_version: version(2, 13),
    }
}
