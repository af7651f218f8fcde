//! Decodes messages of others within a limit for their memory. An empty element of a repeated field
//! takes two bytes on the wire and up to some hundred in memory, so that 8 MB could become 1 GB.
//!
//! 1. [`measure`] walks the encoded message by its descriptor, without allocating, and adds up the
//!    memory of the elements of all repeated fields, at any depth.
//! 2. A message that would take more than [`memory_limit`] is refused.
//! 3. prost decodes the others.
//!
//! All generated clients and servers decode with [`BoundedCodec`].

use bytes::Buf;
use prost::{
    DecodeError, Message, Name,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use std::{collections::BTreeMap, marker::PhantomData, sync::LazyLock};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

/// Memory that the elements of any message may take, in bytes.
const MEMORY_BYTES_MIN: usize = 16 << 20;
/// The same in addition for each encoded byte. A Tree of directories with one file each takes 6.
const MEMORY_PER_ENCODED_BYTE: usize = 8;
/// A message of up to this size, in bytes, can't reach the limit, and is not measured.
const UNMEASURED_BYTES_MAX: usize = 16 << 10;
/// A `Vec` allocates room for so many elements with its first one.
const FIRST_CAPACITY: usize = 4;
/// prost refuses messages that are nested more deeply.
const DEPTH_MAX: usize = 100;

/// Why bytes were not decoded.
#[derive(Debug, thiserror::Error)]
pub enum BoundedDecodeError {
    /// They are not such a message.
    #[error("{0}")]
    Malformed(DecodeError),
    /// The message has far more elements than a valid one of its size.
    #[error(
        "the message has {elements} list elements in {bytes} bytes, so most of them are empty or \
         nearly so; check the client that wrote it"
    )]
    TooManyElements {
        /// Of all repeated fields.
        elements: u64,
        /// Size of the encoded message.
        bytes: usize,
    },
}

/// What an encoded message contains, up to its first malformed field: decoding ends there too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageSize {
    /// Fields of the outermost message, repetitions included.
    pub fields: u64,
    /// Elements of repeated fields, at any depth.
    pub elements: u64,
    /// Estimated memory of these elements, without the content of strings.
    memory_bytes: usize,
    encoded_bytes: usize,
}

impl MessageSize {
    /// # Errors
    /// `TooManyElements`.
    pub const fn check(&self) -> Result<(), BoundedDecodeError> {
        let (elements, bytes) = (self.elements, self.encoded_bytes);
        match self.memory_bytes <= memory_limit(bytes) {
            true => Ok(()),
            false => Err(BoundedDecodeError::TooManyElements { elements, bytes }),
        }
    }
}

/// The memory that the elements of a message of this size may take, in bytes.
#[must_use]
pub const fn memory_limit(encoded_bytes: usize) -> usize {
    MEMORY_BYTES_MIN.saturating_add(encoded_bytes.saturating_mul(MEMORY_PER_ENCODED_BYTE))
}

/// Decodes a message, which has to be in one piece.
///
/// # Errors
/// [`BoundedDecodeError`].
pub fn decode<M: Message + Name + Default>(encoded: impl Buf) -> Result<M, BoundedDecodeError> {
    assert_eq!(encoded.chunk().len(), encoded.remaining(), "the message is in one piece");
    check::<M>(encoded.chunk())?;
    M::decode(encoded).map_err(BoundedDecodeError::Malformed)
}

/// The check of [`decode`], for callers that read the fields themselves.
///
/// # Errors
/// `TooManyElements`.
pub fn check<M: Name>(encoded: &[u8]) -> Result<(), BoundedDecodeError> {
    if encoded.len() <= UNMEASURED_BYTES_MAX { Ok(()) } else { measure::<M>(encoded).check() }
}

/// Counts what decoding would allocate.
#[must_use]
pub fn measure<M: Name>(encoded: &[u8]) -> MessageSize {
    let mut size = MessageSize { encoded_bytes: encoded.len(), ..MessageSize::default() };
    let shape = SCHEMA.by_name.get(&M::full_name()).map_or(&[][..], |&at| &SCHEMA.shapes[at]);
    // After a malformed field there is nothing more to count.
    let _ = add_fields(shape, encoded, 0, &mut size);
    size
}

fn add_fields(
    shape: &[FieldShape],
    mut rest: &[u8],
    depth: usize,
    size: &mut MessageSize,
) -> Option<()> {
    let mut previous = 0;
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        size.fields += u64::from(depth == 0);
        let mut content: &[u8] = &[];
        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            (content, rest) = rest.split_at_checked(length)?;
        } else {
            skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        }
        let Some(field) = shape.iter().find(|field| field.number == number) else { continue };
        if let Some(element_bytes) = field.element_bytes {
            // A packed number takes at least one byte.
            let count = if field.is_packable { content.len().max(1) } else { 1 };
            let allocated = if number == previous { count } else { count.max(FIRST_CAPACITY) };
            size.elements += count as u64;
            size.memory_bytes = size.memory_bytes.saturating_add(allocated * element_bytes);
        }
        previous = number;
        if let Some(message) = field.message.filter(|_| depth < DEPTH_MAX) {
            add_fields(&SCHEMA.shapes[message], content, depth + 1, size)?;
        }
    }
    Some(())
}

/// A field that is repeated, or a message with such a field inside.
struct FieldShape {
    number: u32,
    /// The memory of one element; `None` if the field is not repeated.
    element_bytes: Option<usize>,
    is_packable: bool,
    /// Its type in [`Schema::shapes`], if that has repeated fields inside.
    message: Option<usize>,
}

/// The fields that matter for the memory of each message type.
struct Schema {
    by_name: BTreeMap<String, usize>,
    shapes: Vec<Vec<FieldShape>>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let set = FileDescriptorSet::decode(crate::FILE_DESCRIPTOR_SET);
    let set = set.expect("the build has written the descriptors");
    let mut types = MessageTypes::default();
    for file in &set.file {
        types.add(file.package(), &file.message_type);
    }
    types.schema()
});

/// Descriptors by their full names.
#[derive(Default)]
struct MessageTypes<'a>(BTreeMap<String, &'a DescriptorProto>);

impl<'a> MessageTypes<'a> {
    fn add(&mut self, scope: &str, messages: &'a [DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.0.insert(name, message);
        }
    }

    fn schema(&self) -> Schema {
        let by_name: BTreeMap<_, _> = self.0.keys().cloned().zip(0..).collect();
        let shape = |field: &FieldDescriptorProto| {
            let element_bytes = is_repeated(field).then(|| self.value_bytes(field, &mut vec![]));
            let message = by_name.get(type_name(field)).copied();
            let message = message.filter(|_| self.contains_repeated(field, &mut vec![]));
            let is_packable = !matches!(field.r#type(), Type::Message | Type::String | Type::Bytes);
            let number = field.number().cast_unsigned();
            (element_bytes.is_some() || message.is_some()).then_some(FieldShape {
                number,
                element_bytes,
                is_packable,
                message,
            })
        };
        let shapes = self.0.values().map(|message| message.field.iter().filter_map(shape));
        let shapes = shapes.map(Iterator::collect).collect();
        Schema { by_name, shapes }
    }

    /// Whether the type of a field has a repeated field at any depth. `seen` ends recursive types.
    fn contains_repeated(&self, field: &FieldDescriptorProto, seen: &mut Vec<String>) -> bool {
        self.enter(field, seen).is_some_and(|message| {
            let mut fields = message.field.iter();
            fields.any(|field| is_repeated(field) || self.contains_repeated(field, seen))
        })
    }

    /// About the `size_of` of the type that prost generates for one value of a field. `parents`
    /// ends recursive types, which are boxed.
    fn value_bytes(&self, field: &FieldDescriptorProto, parents: &mut Vec<String>) -> usize {
        let Some(message) = self.enter(field, parents) else {
            return match field.r#type() {
                Type::String => size_of::<String>(),
                Type::Bytes => size_of::<bytes::Bytes>(),
                _ => size_of::<u64>(),
            };
        };
        let sizes = message.field.iter().map(|field| match is_repeated(field) {
            true => size_of::<Vec<()>>(),
            false => self.value_bytes(field, parents),
        });
        let bytes = sizes.sum();
        parents.pop();
        bytes
    }

    /// The message type of a field, unless it is among `entered`, to which it is added.
    fn enter(
        &self,
        field: &FieldDescriptorProto,
        entered: &mut Vec<String>,
    ) -> Option<&'a DescriptorProto> {
        let name = type_name(field);
        let message = self.0.get(name).filter(|_| !entered.iter().any(|other| other == name))?;
        entered.push(name.to_owned());
        Some(message)
    }
}

fn is_repeated(field: &FieldDescriptorProto) -> bool {
    field.label() == Label::Repeated
}

fn type_name(field: &FieldDescriptorProto) -> &str {
    field.type_name().trim_start_matches('.')
}

/// tonic's codec for prost, with [`decode`].
pub struct BoundedCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for BoundedCodec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E, D> Codec for BoundedCodec<E, D>
where
    E: Message + Send + 'static,
    D: Message + Name + Default + Send + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = SizedEncoder<E>;
    type Decoder = BoundedDecoder<D>;

    fn encoder(&mut self) -> Self::Encoder {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

/// Reserves a message's length first. tonic's encoder grows its buffer by doubling, which copies a
/// batch of blobs up to three times.
pub struct SizedEncoder<E>(PhantomData<E>);

impl<E: Message> Encoder for SizedEncoder<E> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }
}

/// The decoder of [`BoundedCodec`].
pub struct BoundedDecoder<D>(PhantomData<D>);

impl<D: Message + Name + Default> Decoder for BoundedDecoder<D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, encoded: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        Ok(Some(decode(encoded)?))
    }
}

impl From<BoundedDecodeError> for Status {
    fn from(error: BoundedDecodeError) -> Self {
        match error {
            // As gRPC specifies it for messages that can't be parsed.
            BoundedDecodeError::Malformed(_) => Self::internal(error.to_string()),
            BoundedDecodeError::TooManyElements { .. } => Self::invalid_argument(error.to_string()),
        }
    }
}
