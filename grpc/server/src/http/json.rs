//! Results of actions as JSON, for moon and for people with curl. The mapping is protobuf's own:
//! names in camel case, 64-bit numbers as text, bytes in base64.

use bytes::Bytes;
use http::{HeaderMap, HeaderName};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage};
use proto::reapi::ActionResult;
use reports::message_json::descriptor;

/// Whether a header, `Accept` or `Content-Type`, names JSON.
pub fn is_named(headers: &HeaderMap, header: HeaderName) -> bool {
    let value = headers.get(header).and_then(|value| value.to_str().ok());
    value.is_some_and(|value| value.contains("application/json"))
}

pub(crate) fn encode(mut result: ActionResult) -> Result<Bytes, String> {
    if let Some(metadata) = &mut result.execution_metadata {
        // Messages of any type, and JSON needs the descriptor of each.
        metadata.auxiliary_metadata.clear();
    }
    let message = DynamicMessage::decode(descriptor::<ActionResult>()?, &*result.encode_to_vec());
    let message = message.map_err(|error| error.to_string())?;
    serde_json::to_vec(&message).map(Bytes::from).map_err(|error| error.to_string())
}

/// The error says what is wrong with the text.
pub(crate) fn decode(text: &[u8]) -> Result<ActionResult, String> {
    let mut json = serde_json::Deserializer::from_slice(text);
    // As for protobuf: a client of a later version may know more fields.
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(
        descriptor::<ActionResult>()?,
        &mut json,
        &options,
    )
    .and_then(|message| json.end().map(|()| message))
    .map_err(|error| error.to_string())?;
    ActionResult::decode(&*message.encode_to_vec()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::{Digest, ExecutedActionMetadata, OutputFile};

    #[test]
    fn results_in_json_are_those_in_protobuf() {
        let hash = "a".repeat(64);
        let file = OutputFile {
            path: "app/out.txt".to_owned(),
            digest: Some(Digest { hash: hash.clone(), size_bytes: 3 }),
            contents: Bytes::from_static(b"hi\n"),
            ..OutputFile::default()
        };
        let metadata = ExecutedActionMetadata {
            worker: "moon".to_owned(),
            auxiliary_metadata: vec![prost_types::Any {
                type_url: "type.googleapis.com/unknown.Type".to_owned(),
                value: vec![1],
            }],
            ..ExecutedActionMetadata::default()
        };
        let result = ActionResult {
            output_files: vec![file],
            exit_code: 7,
            execution_metadata: Some(metadata),
            ..ActionResult::default()
        };
        let text = encode(result.clone()).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
        let expected = serde_json::json!({
            "outputFiles": [{
                "path": "app/out.txt",
                "digest": {"hash": hash, "sizeBytes": "3"},
                "contents": "aGkK",
            }],
            "exitCode": 7,
            "executionMetadata": {"worker": "moon"},
        });
        assert_eq!(json, expected);
        let mut known = result;
        known.execution_metadata.as_mut().unwrap().auxiliary_metadata.clear();
        assert_eq!(decode(&text).unwrap(), known);
        assert_eq!(decode(br#"{"exitCode": 7, "later": {}}"#).unwrap().exit_code, 7);
        for text in ["", "{", "[]", "{} {}", r#"{"exitCode": "x"}"#, r#"{"outputFiles": [3]}"#] {
            assert!(!decode(text.as_bytes()).unwrap_err().is_empty(), "{text}");
        }
    }
}
