//! The requester of an action: REAPI's RequestMetadata, which build tools send with their requests.
//! It is shown in logs and status pages, and groups actions for fair scheduling.

use crate::digest::Digest;
use prost::Message;
use proto::reapi::{RequestMetadata, ToolDetails};

/// Each text is cut to this length.
const TEXT_CHARS_MAX: usize = 200;
/// A larger message is ignored.
const REQUEST_METADATA_BYTES_MAX: usize = 8 << 10;

/// Who asks for an action. Each text is short, has no control characters, and is empty where the
/// client did not send it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The target of the build to which the action belongs, or the action's first output.
    pub target: String,
    /// The kind of the action, such as `CppCompile`.
    pub mnemonic: String,
    /// The build tool.
    pub tool: String,
    /// The ID of the build.
    pub invocation: String,
    /// The ID of builds that belong together, such as those of one CI run.
    pub correlated_invocations: String,
}

impl Requester {
    /// Decodes a RequestMetadata; empty where it is malformed.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Self {
        if encoded.len() > REQUEST_METADATA_BYTES_MAX {
            return Self::default();
        }
        let metadata = RequestMetadata::decode(encoded).unwrap_or_default();
        Self {
            target: clean_text(&metadata.target_id),
            mnemonic: clean_text(&metadata.action_mnemonic),
            tool: clean_text(&metadata.tool_details.unwrap_or_default().tool_name),
            invocation: clean_text(&metadata.tool_invocation_id),
            correlated_invocations: clean_text(&metadata.correlated_invocations_id),
        }
    }

    /// A number for those that share slots as one: builds that belong together, else the build.
    /// Requests without metadata share as one too.
    pub fn fair_share_key(&self) -> u64 {
        let name = if self.correlated_invocations.is_empty() {
            &self.invocation
        } else {
            &self.correlated_invocations
        };
        Digest::of(name.as_bytes()).hash_prefix()
    }

    /// Encodes it as a RequestMetadata for another node; `None` where all is empty.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        if *self == Self::default() {
            return None;
        }
        let tool = (!self.tool.is_empty())
            .then(|| ToolDetails { tool_name: self.tool.clone(), ..ToolDetails::default() });
        let metadata = RequestMetadata {
            target_id: self.target.clone(),
            action_mnemonic: self.mnemonic.clone(),
            tool_details: tool,
            tool_invocation_id: self.invocation.clone(),
            correlated_invocations_id: self.correlated_invocations.clone(),
            ..RequestMetadata::default()
        };
        Some(metadata.encode_to_vec())
    }
}

pub fn clean_text(metadata: &str) -> String {
    metadata.chars().filter(|letter| !letter.is_control()).take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_cut_and_have_no_control_characters() {
        let metadata = RequestMetadata {
            target_id: "//a:b\n\u{1b}[31m".to_owned(),
            action_mnemonic: "x".repeat(1000),
            ..RequestMetadata::default()
        };
        let requester = Requester::decode(&metadata.encode_to_vec());
        assert_eq!(requester.target, "//a:b[31m");
        assert_eq!(requester.mnemonic.len(), TEXT_CHARS_MAX);
        assert_eq!(Requester::decode(&requester.encode().unwrap()), requester);
    }

    #[test]
    fn malformed_and_huge_messages_are_ignored() {
        let huge = RequestMetadata { target_id: "x".repeat(9000), ..RequestMetadata::default() };
        for bytes in [&b""[..], b"\xff\xff", &huge.encode_to_vec()] {
            let requester = Requester::decode(bytes);
            assert_eq!((requester.encode(), requester), (None, Requester::default()));
        }
    }
}
