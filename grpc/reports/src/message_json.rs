//! Protobuf messages as JSON.

use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use std::sync::LazyLock;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET).unwrap_or_default());

pub fn descriptor<M: Name>() -> Result<MessageDescriptor, String> {
    let name = M::full_name();
    DESCRIPTORS.get_message_by_name(&name).ok_or_else(|| format!("the descriptors lack {name}"))
}

/// A protobuf message as a view: fields by their protobuf names, also those with default values;
/// integers as numbers, enums by name, and bytes in base64. Unset message fields are absent.
pub fn message_json<M: Name>(message: &M) -> Value {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(false)
        .stringify_64_bit_integers(false);
    let convert = || {
        let bytes = message.encode_to_vec();
        let message = DynamicMessage::decode(descriptor::<M>().ok()?, &*bytes).ok()?;
        message.serialize_with_options(serde_json::value::Serializer, &options).ok()
    };
    convert().unwrap_or_default()
}
