//! Messages inside `google.protobuf.Any`.

use prost::{Message, Name};
use prost_types::Any;

/// The message with its type's name.
pub fn any<M: Message + Name>(message: &M) -> Any {
    Any {
        type_url: format!("type.googleapis.com/{}", M::full_name()),
        value: message.encode_to_vec(),
    }
}

/// The message inside, where it is one of that type.
#[must_use]
pub fn of_any<M: Message + Name + Default>(any: &Any) -> Option<M> {
    let is_one = any.type_url.rsplit('/').next() == Some(&*M::full_name());
    is_one.then(|| crate::bounded::decode(&*any.value).ok()).flatten()
}
