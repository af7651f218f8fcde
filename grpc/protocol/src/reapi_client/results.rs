//! Action results on the server. Results of different instances must not mix, but a server may
//! ignore the names of instances: bazel-remote does, unless it is started with another setting.
//! There the name becomes a part of the action's hash.
//!
//! The results of the default instance are always stored under their own hash, where other clients
//! of the server look for them. For the other instances this client probes the server:
//!
//! 1. Before the first write it stores a marker in the instance, and requests it from an unused
//!    instance. A server that returns it ignores instance names.
//! 2. Before the first read it requests that marker too, which another node may have stored.
//! 3. Without a marker, the first hit decides: it is also requested from the unused instance.

use crate::{
    connection::GrpcConnection,
    reapi::{digest_function_to_proto, digest_to_proto},
    reapi_client::{RECEIVED_MESSAGE_BYTES_MAX, ReapiClient, SENT_MESSAGE_BYTES_MAX, errors},
};
use base::{
    digest::Digest,
    tier::{
        TierError, TierResult,
        results::{EDGE_HEADER, InlineOutputs, RESULT_AGE_HEADER, result_age_micros, result_key},
    },
};
use prost::Message;
use proto::reapi::{
    ActionResult, GetActionResultRequest, UpdateActionResultRequest,
    action_cache_client::ActionCacheClient,
};
use std::time::SystemTime;
use tokio::time::timeout;

/// An instance in which nobody stores results.
const UNUSED_INSTANCE: &str = "ringforge-unused";
/// The marker is the result of an action with this content.
const MARKER: &[u8] = b"Does this cache keep the results of instances apart?";

/// What the server does with the names of instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum InstanceNames {
    /// Nobody has asked yet.
    #[default]
    Unknown,
    /// There is no marker. The first hit will tell.
    NoMarker,
    /// Each instance has its own results.
    Respected,
    /// All instances have the same results. Other nodes find that out by the marker.
    Ignored { has_marker: bool },
}

impl InstanceNames {
    /// Whether a write needs to ask nothing more.
    const fn is_settled(self) -> bool {
        matches!(self, Self::Respected | Self::Ignored { has_marker: true })
    }
}

impl ReapiClient {
    pub(crate) async fn fetch_action_result(
        &self,
        instance: &str,
        action: Digest,
        inline: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        if !self.supports(action.function()).await {
            return Err(TierError::Unsupported(action.function()));
        }
        if instance == self.settings.default_instance {
            return self.get_result(&self.settings.instance, action, inline).await;
        }
        let names = self.instance_names_for_read().await?;
        let (name, key) = self.result_location(instance, action, names);
        let result = self.get_result(&name, key, inline).await?;
        if result.is_none() || names != InstanceNames::NoMarker || key != action {
            return Ok(result);
        }
        let names = self.find_out_by(action).await?;
        if names == InstanceNames::Respected {
            return Ok(result);
        }
        let (name, key) = self.result_location(instance, action, names);
        self.get_result(&name, key, inline).await
    }

    pub(crate) async fn store_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
        written_at: Option<SystemTime>,
    ) -> TierResult<()> {
        if !self.supports(action.function()).await {
            return Err(TierError::Unsupported(action.function()));
        }
        if instance == self.settings.default_instance {
            return self.put_result(&self.settings.instance, action, result, written_at).await;
        }
        let names = self.instance_names_for_write(instance).await?;
        let (name, key) = self.result_location(instance, action, names);
        self.put_result(&name, key, result, written_at).await
    }

    /// The instance and the digest under which a result is stored, if its instance is not the
    /// default one.
    fn result_location(
        &self,
        instance: &str,
        action: Digest,
        names: InstanceNames,
    ) -> (String, Digest) {
        let name = join_instances(&self.settings.instance, instance);
        // Without a name of its own an instance would share the results of the default one.
        if matches!(names, InstanceNames::Ignored { .. }) || instance.is_empty() {
            let hash = result_key(instance, action);
            return (name, Digest::from_parts(action.function(), hash, action.size()));
        }
        (name, action)
    }

    async fn instance_names_for_read(&self) -> TierResult<InstanceNames> {
        let known = self.capabilities.instance_names();
        if known != InstanceNames::Unknown {
            return Ok(known);
        }
        let _request = self.capabilities.lock_requests().await;
        let known = self.capabilities.instance_names();
        if known != InstanceNames::Unknown {
            return Ok(known);
        }
        let names = match self.is_in_unused_instance(Digest::of(MARKER)).await? {
            true => InstanceNames::Ignored { has_marker: true },
            false => InstanceNames::NoMarker,
        };
        self.capabilities.set_instance_names(names);
        Ok(names)
    }

    async fn instance_names_for_write(&self, instance: &str) -> TierResult<InstanceNames> {
        let known = self.capabilities.instance_names();
        if known.is_settled() {
            return Ok(known);
        }
        let _request = self.capabilities.lock_requests().await;
        let known = self.capabilities.instance_names();
        if known.is_settled() {
            return Ok(known);
        }
        let name = join_instances(&self.settings.instance, instance);
        let marker = ActionResult { stdout_raw: MARKER.into(), ..Default::default() };
        match self.put_result(&name, Digest::of(MARKER), marker, None).await {
            Ok(()) => self.find_out_by(Digest::of(MARKER)).await,
            // It refuses the result itself too, and says why.
            Err(TierError::Refused(_)) => Ok(known),
            Err(error) => Err(error),
        }
    }

    /// Finds out what the server does with the names, by a result that some instance has.
    async fn find_out_by(&self, action: Digest) -> TierResult<InstanceNames> {
        let names = match self.is_in_unused_instance(action).await? {
            true => InstanceNames::Ignored { has_marker: action == Digest::of(MARKER) },
            false => InstanceNames::Respected,
        };
        let ignored = names != InstanceNames::Respected;
        tracing::debug!(
            tier = self.name,
            ignored,
            "detected how the upstream treats instance names"
        );
        self.capabilities.set_instance_names(names);
        Ok(names)
    }

    /// Whether the result of an action is a hit in an instance where nobody stored it.
    async fn is_in_unused_instance(&self, action: Digest) -> TierResult<bool> {
        let name = join_instances(&self.settings.instance, UNUSED_INSTANCE);
        let mut client = self.action_cache_client();
        let call = client.get_action_result(self.with_deadline(result_request(&name, action)));
        match timeout(self.settings.call_deadline, call).await {
            Ok(Ok(_)) => Ok(true),
            // Also servers that refuse unknown instances know them.
            Ok(Err(status)) if errors::is_answer(&status) => Ok(false),
            Ok(Err(status)) => Err(errors::upstream_error(&status)),
            Err(_) => Err(TierError::TimedOut),
        }
    }

    async fn get_result(
        &self,
        name: &str,
        action: Digest,
        inline: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        let mut client = self.action_cache_client();
        let mut request = self.with_deadline(result_request(name, action));
        if let Some(inline) = inline {
            request.metadata_mut().insert(EDGE_HEADER, 1.into());
            let message = request.get_mut();
            message.inline_stdout = inline.stdout;
            message.inline_stderr = inline.stderr;
            message.inline_output_files.clone_from(&inline.files);
        }
        let call = client.get_action_result(request);
        match self.await_response(call).await {
            Ok(result) => Ok(Some(result)),
            Err(TierError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn put_result(
        &self,
        name: &str,
        action: Digest,
        result: ActionResult,
        written_at: Option<SystemTime>,
    ) -> TierResult<()> {
        let request = UpdateActionResultRequest {
            instance_name: name.to_owned(),
            action_digest: Some(digest_to_proto(&action)),
            action_result: Some(result),
            digest_function: digest_function_to_proto(action.function()),
            ..Default::default()
        };
        let size = request.encoded_len();
        if size > SENT_MESSAGE_BYTES_MAX {
            // Many servers would answer RESOURCE_EXHAUSTED, as if a retry could help.
            return Err(TierError::Refused(format!(
                "an action result of {size} bytes is too large for one message"
            )));
        }
        let mut client = self.action_cache_client();
        let mut request = self.with_deadline(request);
        if let Some(written_at) = written_at {
            request.metadata_mut().insert(RESULT_AGE_HEADER, result_age_micros(written_at).into());
        }
        let call = client.update_action_result(request);
        self.await_response(call).await.map(drop)
    }

    fn action_cache_client(&self) -> ActionCacheClient<GrpcConnection> {
        ActionCacheClient::new(self.call_connection())
            .max_decoding_message_size(RECEIVED_MESSAGE_BYTES_MAX)
    }
}

fn result_request(name: &str, action: Digest) -> GetActionResultRequest {
    GetActionResultRequest {
        instance_name: name.to_owned(),
        action_digest: Some(digest_to_proto(&action)),
        digest_function: digest_function_to_proto(action.function()),
        ..Default::default()
    }
}

/// Joins the names of two instances.
pub(crate) fn join_instances(own: &str, client: &str) -> String {
    match (own, client) {
        ("", one) | (one, "") => one.to_owned(),
        _ => format!("{own}/{client}"),
    }
}
