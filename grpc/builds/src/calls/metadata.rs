//! What a build tool says about a request: the fields of a RequestMetadata, read where they lie.

use proto::message_fields::{InvalidMessage, MessageFields};
use std::borrow::Cow;

/// Longer texts are cut, in characters. Labels of targets are the longest.
const TEXT_CHARS_MAX: usize = 300;
const REPOSITORY_MNEMONIC: &str = "Repository";

/// Each text is short and has no control characters.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BuildMetadata<'a> {
    /// Names the build.
    pub(crate) invocation: Cow<'a, str>,
    /// Encoded, because only the first call of a build needs it.
    pub(super) tool_details: &'a [u8],
    pub target: Cow<'a, str>,
    pub mnemonic: Cow<'a, str>,
    /// Whether the requests belong to one action.
    pub(crate) has_action: bool,
    /// Whether Bazel asks for the capabilities, as each of its commands does.
    pub(super) is_for_capabilities: bool,
}

impl<'a> BuildMetadata<'a> {
    /// `None` if it names no build, or is malformed.
    pub(crate) fn decode(message: &'a [u8]) -> Option<Self> {
        let mut metadata = Self::default();
        metadata.read_fields(message).ok()?;
        (!metadata.invocation.is_empty()).then_some(metadata)
    }

    fn read_fields(&mut self, message: &'a [u8]) -> Result<(), InvalidMessage> {
        let (mut action, mut correlated): (&[u8], &[u8]) = Default::default();
        for field in MessageFields::new(message) {
            match field? {
                (1, value) => self.tool_details = value.bytes()?,
                (2, value) => action = value.bytes()?,
                (4, value) => correlated = value.bytes()?,
                (3, value) => self.invocation = clean_text(value.text()?),
                (5, value) => self.mnemonic = clean_text(value.text()?),
                (6, value) => self.target = clean_text(value.text()?),
                _ => {}
            }
        }
        self.has_action = !action.is_empty();
        self.is_for_capabilities = action == b"capabilities";
        if self.target.is_empty() && self.mnemonic.is_empty() && is_repository(action) {
            self.target = format!("@@{}", clean_text(&String::from_utf8_lossy(action))).into();
            self.mnemonic = REPOSITORY_MNEMONIC.into();
        }
        if self.invocation.is_empty() {
            // Please names its build and its target only in these fields.
            let text = |bytes| clean_text(str::from_utf8(bytes).unwrap_or_default());
            self.invocation = text(correlated);
            if self.target.is_empty() && action.starts_with(b"//") {
                self.target = text(action);
            }
        }
        Ok(())
    }

    /// Name and version of the build tool.
    pub(super) fn tool(&self) -> Result<String, InvalidMessage> {
        let (mut name, mut version) = Default::default();
        for field in MessageFields::new(self.tool_details) {
            match field? {
                (1, value) => name = clean_text(value.text()?),
                (2, value) => version = clean_text(value.text()?),
                _ => {}
            }
        }
        Ok(format!("{name} {version}").trim().to_owned())
    }
}

/// For its cache of repository contents, Bazel sends a repository's canonical name as the action.
fn is_repository(action: &[u8]) -> bool {
    let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-._".contains(byte);
    action == b"platforms" || action.contains(&b'+') && action.iter().all(is_name)
}

/// Cuts a text and drops its control characters. Nearly all texts stay as they are.
pub(crate) fn clean_text(text: &str) -> Cow<'_, str> {
    // Without an early exit, the compiler checks many bytes at once.
    let is_printable = || text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if text.len() <= TEXT_CHARS_MAX && is_printable() {
        return Cow::Borrowed(text);
    }
    let letters = text.chars().filter(|letter| !letter.is_control());
    Cow::Owned(letters.take(TEXT_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use proto::reapi::{RequestMetadata, ToolDetails};

    #[test]
    fn fields_are_those_of_prost_and_clean() {
        let mut message = RequestMetadata {
            tool_details: Some(ToolDetails {
                tool_name: "bazel".to_owned(),
                tool_version: "4.2.3".to_owned(),
            }),
            action_id: "ab".to_owned(),
            tool_invocation_id: "one".to_owned(),
            correlated_invocations_id: "several".to_owned(),
            action_mnemonic: "Cpp\u{1b}[31mCompile\u{85}\n".to_owned(),
            target_id: format!("//ü:{}", "x".repeat(1000)),
            configuration_id: "c".to_owned(),
        };
        let encoded = message.encode_to_vec();
        let metadata = BuildMetadata::decode(&encoded).unwrap();
        assert_eq!([&*metadata.invocation, &metadata.tool().unwrap()], ["one", "bazel 4.2.3"]);
        assert_eq!((&*metadata.mnemonic, metadata.has_action), ("Cpp[31mCompile", true));
        assert_eq!(metadata.target, format!("//ü:{}", "x".repeat(TEXT_CHARS_MAX - 4)));
        let damaged_tool = BuildMetadata::decode(b"\x0a\x01\xff\x1a\x01a").unwrap();
        assert_eq!((&*damaged_tool.invocation, damaged_tool.tool()), ("a", Err(InvalidMessage)));
        message.tool_invocation_id.clear();
        (message.target_id, message.action_id) = (String::new(), "//a:b".to_owned());
        let encoded = message.encode_to_vec();
        let please = BuildMetadata::decode(&encoded).unwrap();
        assert_eq!([please.invocation, please.target], ["several", "//a:b"]);
        (message.action_mnemonic, message.action_id) = (String::new(), "rules_cc+".to_owned());
        assert_eq!(BuildMetadata::decode(&message.encode_to_vec()).unwrap().target, "@@rules_cc+");
        message.correlated_invocations_id.clear();
        assert_eq!(BuildMetadata::decode(&message.encode_to_vec()), None);
        for malformed in [&b""[..], b"\xff", b"\x1a\x02a", b"\x1a\x01\xff"] {
            assert_eq!(BuildMetadata::decode(malformed), None, "{malformed:?}");
        }
    }
}
