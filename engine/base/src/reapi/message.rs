//! Decodes messages that clients store as blobs, within limits that several messages can share.

use crate::digest::Digest;
use bytes::Bytes;
use prost::{Message, Name};
use proto::bounded;

/// Size of one Action, Command or Directory: enough for a directory of some hundred thousand files.
pub const MESSAGE_BYTES_MAX: u64 = 8 << 20;

/// Why a message, or a field of it, is refused.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MessageError {
    /// It is malformed.
    #[error("{0}")]
    Invalid(String),
    /// It has too many entries.
    #[error("{0}")]
    TooLarge(String),
}

/// Refuses a message by the size in its digest, before it is read.
///
/// # Errors
/// `Invalid` for a digest above the limit.
pub fn check_message_size(digest: &Digest) -> Result<(), MessageError> {
    if digest.size() > MESSAGE_BYTES_MAX {
        let message =
            format!("blob {digest}: the message exceeds the limit of {MESSAGE_BYTES_MAX} bytes");
        return Err(MessageError::Invalid(message));
    }
    Ok(())
}

/// Decodes a blob. `fields_left` is the number of fields that it may have, repetitions included, or
/// of nested list elements if those are more; it is reduced by what the message has.
///
/// # Errors
/// `Invalid` for another message or a malformed one, `TooLarge` for too many fields.
pub fn decode_message<M: Message + Name + Default>(
    digest: Digest,
    encoded: Bytes,
    fields_left: &mut u64,
) -> Result<M, MessageError> {
    check_message_size(&digest)?;
    let size = bounded::measure::<M>(&encoded);
    match fields_left.checked_sub(size.fields.max(size.elements)) {
        Some(left) => *fields_left = left,
        None => {
            let message = format!(
                "blob {digest}: the message, or the tree that contains it, has too many entries"
            );
            return Err(MessageError::TooLarge(message));
        }
    }
    size.check().map_err(|error| MessageError::Invalid(format!("blob {digest}: {error}")))?;
    M::decode(encoded).map_err(|error| {
        let kind = std::any::type_name::<M>().rsplit(':').next().unwrap_or_default();
        MessageError::Invalid(format!("blob {digest} is not a valid {kind}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::Directory;

    #[test]
    fn an_error_names_the_expected_message() {
        let blob = Bytes::from_static(b"hello, world");
        let error = decode_message::<proto::reapi::Action>(Digest::of(&blob), blob, &mut 9);
        let said = error.unwrap_err().to_string();
        assert!(said.contains("/12 is not a valid Action: "), "{said}");
    }

    #[test]
    fn a_message_with_too_many_entries_is_refused() {
        let encoded = Bytes::from(b"\x0a\x00".repeat(1000));
        let digest = Digest::of(&encoded);
        let mut fields_left = 1500;
        let decoded: Directory = decode_message(digest, encoded.clone(), &mut fields_left).unwrap();
        assert_eq!((decoded.files.len(), fields_left), (1000, 500));
        // The remaining fields are for further messages of the same tree.
        let again = decode_message::<Directory>(digest, encoded, &mut fields_left);
        assert!(matches!(again, Err(MessageError::TooLarge(_))), "{again:?}");
        let long = Bytes::from(vec![0x0a; usize::try_from(MESSAGE_BYTES_MAX).unwrap() + 1]);
        let error = decode_message::<Directory>(Digest::of(&long), long, &mut fields_left);
        assert!(matches!(error, Err(MessageError::Invalid(_))), "{error:?}");
    }
}
