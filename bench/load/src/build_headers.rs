//! The headers that Bazel 9 puts on its calls: a RequestMetadata that differs for each action, and
//! the time that is left of the call's deadline, in microseconds.

use std::{cell::Cell, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use prost::Message;
use proto::reapi::{RequestMetadata, ToolDetails};
use uuid::Uuid;

use crate::payload::next_random;

pub const METADATA_HEADER: &str = "build.bazel.remote.execution.v2.requestmetadata-bin";
pub(crate) const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Bazel's default `--remote_timeout`, and how much of it may have passed when a call is sent.
const TIMEOUT_MICROS: u64 = 60_000_000;
const ELAPSED_MICROS_MAX: u64 = 50_000;
/// Different labels of a build.
const TARGETS: u64 = 5_000;

/// Headers whose values change from call to call.
pub(crate) type CallHeaders = Vec<(&'static str, Arc<str>)>;

/// One invocation of a build tool.
pub(crate) struct Invocation {
    /// Without the fields of an action.
    metadata: RequestMetadata,
    random: Cell<u64>,
}

impl Invocation {
    pub(crate) fn new() -> Self {
        let id = Uuid::new_v4();
        let mut invocation =
            Self { metadata: RequestMetadata::default(), random: Cell::new(id.as_u64_pair().0) };
        let tool_version = env!("CARGO_PKG_VERSION").to_owned();
        invocation.metadata = RequestMetadata {
            tool_details: Some(ToolDetails { tool_name: "reapi-load".to_owned(), tool_version }),
            tool_invocation_id: id.to_string(),
            correlated_invocations_id: Uuid::new_v4().to_string(),
            configuration_id: invocation.random_hash(),
            ..RequestMetadata::default()
        };
        invocation
    }

    fn random(&self) -> u64 {
        let mut state = self.random.get();
        let number = next_random(&mut state);
        self.random.set(state);
        number
    }

    fn random_hash(&self) -> String {
        let [a, b, c, d] = [(); 4].map(|()| self.random());
        format!("{a:016x}{b:016x}{c:016x}{d:016x}")
    }

    /// The value of [`METADATA_HEADER`] for a new action.
    pub(crate) fn next_action(&self) -> Arc<str> {
        let action = RequestMetadata {
            action_id: self.random_hash(),
            action_mnemonic: "Benchmark".to_owned(),
            target_id: format!("//load/pkg{:04}:lib", self.random() % TARGETS),
            ..self.metadata.clone()
        };
        STANDARD_NO_PAD.encode(action.encode_to_vec()).into()
    }

    /// The value of [`TIMEOUT_HEADER`] for a new call.
    pub(crate) fn next_timeout(&self) -> Arc<str> {
        format!("{}u", TIMEOUT_MICROS - self.random() % ELAPSED_MICROS_MAX).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_of_an_invocation_differ_and_are_as_long_as_those_of_bazel() {
        let invocation = Invocation::new();
        let [first, second] = [(); 2].map(|()| {
            let header = invocation.next_action();
            assert!((330..=360).contains(&header.len()), "{}", header.len());
            RequestMetadata::decode(&*STANDARD_NO_PAD.decode(&*header).unwrap()).unwrap()
        });
        assert_eq!(first.tool_invocation_id, second.tool_invocation_id);
        assert_ne!(first.action_id, second.action_id);
        assert_eq!(invocation.next_timeout().len(), "59999999u".len());
    }
}
