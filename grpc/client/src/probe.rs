//! Runs `/bin/true` as an action, to learn whether a node can run those of a platform.

use crate::{
    node_client::NodeClient,
    run::{
        action::add_message,
        upload::{BlobSources, upload},
    },
};
use base::digest::DigestFunction;
use prost::Message;
use proto::{
    execution::{ExecutionError, ExecutionUpdate, next_update},
    reapi::{
        Action, Command, Directory, ExecuteRequest, Platform, RequestMetadata, ToolDetails,
        execution_client::ExecutionClient, platform::Property,
    },
};
use protocol::reapi::{REQUEST_METADATA_HEADER, digest_to_proto};
use tonic::{Request, Status, metadata::MetadataValue};

/// The tool that the node shows for a probe. It has no invocation ID, and so counts as no build.
const PROBE_TOOL: &str = "ringforge-probe";

/// Returns the exit code. `properties` are sorted by name.
pub(crate) async fn run_probe(
    node: &NodeClient,
    properties: &[(&str, &str)],
) -> Result<i32, Status> {
    let (function, mut blobs) = (DigestFunction::Sha256, BlobSources::new());
    let property =
        |(name, value): &(&str, &str)| Property { name: (*name).into(), value: (*value).into() };
    let command = Command { arguments: vec!["/bin/true".to_owned()], ..Command::default() };
    let action = Action {
        command_digest: Some(digest_to_proto(&add_message(function, &command, &mut blobs))),
        input_root_digest: Some(digest_to_proto(&add_message(
            function,
            &Directory::default(),
            &mut blobs,
        ))),
        platform: Some(Platform { properties: properties.iter().map(property).collect() }),
        do_not_cache: true,
        ..Action::default()
    };
    let action_digest = Some(digest_to_proto(&add_message(function, &action, &mut blobs)));
    upload(node, blobs).await.map_err(|error| Status::unavailable(format!("{error:#}")))?;
    let instance_name = node.instance.clone();
    let mut request = Request::new(ExecuteRequest {
        instance_name,
        action_digest,
        skip_cache_lookup: true,
        ..Default::default()
    });
    let tool = ToolDetails { tool_name: PROBE_TOOL.to_owned(), ..ToolDetails::default() };
    let metadata = RequestMetadata { tool_details: Some(tool), ..RequestMetadata::default() };
    let metadata = MetadataValue::from_bytes(&metadata.encode_to_vec());
    request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, metadata);
    let mut client = ExecutionClient::new(node.connection.clone());
    let mut operations = client.execute(request).await?.into_inner();
    let response = loop {
        match next_update(&mut operations).await {
            Ok(ExecutionUpdate { response: Some(response), .. }) => break response,
            Ok(_) => {}
            Err(ExecutionError::Call(status)) => return Err(status),
            Err(error) => return Err(Status::unknown(error.to_string())),
        }
    };
    match (response.status.filter(|status| status.code != 0), response.result) {
        (Some(status), _) => Err(Status::new(status.code.into(), status.message)),
        (None, Some(result)) => Ok(result.exit_code),
        (None, None) => Err(Status::unknown("the response has no result")),
    }
}
