//! Builds an action from a command line and a directory. Equal arguments must give equal digests,
//! because the digest is the key of the cached result.

use crate::run::{
    arguments::{KeyValue, NewActionArguments},
    input_root,
    upload::{BlobSource, BlobSources},
};
use anyhow::Context;
use base::digest::{Digest, DigestFunction};
use bytes::Bytes;
use prost::Message;
use proto::reapi::{
    Action, Command, Directory, Platform, command::EnvironmentVariable, platform::Property,
};
use protocol::reapi::digest_to_proto;

/// An action, and all blobs that it needs.
pub(crate) struct NewAction {
    pub(crate) action: Digest,
    pub(crate) blobs: BlobSources,
}

/// Reads the inputs and builds the action.
///
/// # Errors
/// An input can't be read or is no file, directory or symlink; the timeout is too long.
pub(crate) fn build_action(arguments: &NewActionArguments) -> anyhow::Result<NewAction> {
    let (function, mut blobs) = (arguments.digest_function, BlobSources::new());
    let root = match &arguments.input {
        Some(directory) => {
            input_root::read_input_root(function, directory, &mut blobs).context("--input")?
        }
        None => add_message(function, &Directory::default(), &mut blobs),
    };
    let (command, platform) = build_command(arguments);
    let timeout = arguments.timeout.map(prost_types::Duration::try_from).transpose();
    let action = Action {
        command_digest: Some(digest_to_proto(&add_message(function, &command, &mut blobs))),
        input_root_digest: Some(digest_to_proto(&root)),
        timeout: timeout.context("--timeout")?,
        do_not_cache: arguments.do_not_cache,
        platform,
        ..Action::default()
    };
    Ok(NewAction { action: add_message(function, &action, &mut blobs), blobs })
}

/// Adds a message as a blob.
pub(crate) fn add_message(
    function: DigestFunction,
    message: &impl Message,
    blobs: &mut BlobSources,
) -> Digest {
    let bytes = Bytes::from(message.encode_to_vec());
    let digest = function.digest(&bytes);
    blobs.insert(digest, BlobSource::Bytes(bytes));
    digest
}

/// The command and its platform, with sorted lists as the protocol requires.
#[expect(deprecated, reason = "servers of API 2.1 and before look for the platform there")]
fn build_command(arguments: &NewActionArguments) -> (Command, Option<Platform>) {
    let mut output_paths = arguments.outputs.clone();
    output_paths.sort_unstable();
    output_paths.dedup();
    let variables = sorted_by_name(&arguments.env).into_iter();
    let properties = sorted_by_name(&arguments.platform).into_iter();
    let properties: Vec<Property> =
        properties.map(|KeyValue { name, value }| Property { name, value }).collect();
    let platform = (!properties.is_empty()).then_some(Platform { properties });
    let command = Command {
        arguments: arguments.command.clone(),
        environment_variables: variables
            .map(|KeyValue { name, value }| EnvironmentVariable { name, value })
            .collect(),
        output_paths,
        platform: platform.clone(),
        working_directory: arguments.directory.clone().unwrap_or_default(),
        ..Command::default()
    };
    (command, platform)
}

fn sorted_by_name(pairs: &[KeyValue]) -> Vec<KeyValue> {
    let mut sorted = pairs.to_vec();
    sorted.sort_unstable();
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments() -> NewActionArguments {
        let pair = |name: &str| KeyValue { name: name.to_owned(), value: "v".to_owned() };
        NewActionArguments {
            input: None,
            outputs: vec!["b".to_owned(), "a".to_owned(), "b".to_owned()],
            platform: vec![pair("q"), pair("p")],
            env: vec![pair("B"), pair("A")],
            directory: None,
            timeout: None,
            do_not_cache: false,
            digest_function: DigestFunction::Sha256,
            command: vec!["true".to_owned()],
        }
    }

    #[test]
    fn the_order_in_which_it_is_said_makes_no_other_action() {
        let first = build_action(&arguments()).unwrap().action;
        let mut second = arguments();
        for list in [&mut second.platform, &mut second.env] {
            list.reverse();
        }
        second.outputs.reverse();
        assert_eq!(build_action(&second).unwrap().action, first);
        second.command.push("x".to_owned());
        assert_ne!(build_action(&second).unwrap().action, first);
    }
}
