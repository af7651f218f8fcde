//! Digests, and which shard owns them. Only the canonical spelling of a digest is accepted, because
//! another one would name a second blob with the same content.

mod aligned_blake3;
mod hashed_blob;
mod hasher;

pub use crate::digest::{
    hashed_blob::{BlobBatch, HashedBlob},
    hasher::Hasher,
};
pub use sha256::has_instructions;

use proto::reapi;
use sha256::Sha256;
use std::fmt;

/// Size of the hash of every supported digest function.
pub const HASH_BYTES: usize = 32;

/// A digest function. Records on disk have its number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display,
)]
#[repr(u8)]
#[display("{}", self.name())]
pub enum DigestFunction {
    /// SHA-256 (FIPS 180-4), REAPI's default.
    #[default]
    Sha256 = 1,
    /// BLAKE3. Its hashes are as long as those of SHA-256.
    Blake3 = 2,
}

/// A digest function as messages of the protocol name it.
#[must_use]
pub const fn digest_function_to_proto(function: DigestFunction) -> i32 {
    use reapi::digest_function::Value;
    match function {
        DigestFunction::Sha256 => Value::Sha256 as i32,
        DigestFunction::Blake3 => Value::Blake3 as i32,
    }
}

/// A digest as a REAPI message.
#[must_use]
pub fn digest_message(digest: &Digest) -> reapi::Digest {
    reapi::Digest { hash: digest.hex(), size_bytes: digest.size_i64() }
}

/// The digest in a message, if there is a valid one.
#[must_use]
pub fn digest_from_proto(function: DigestFunction, wire: Option<&reapi::Digest>) -> Option<Digest> {
    Digest::parse(function, &wire?.hash, wire?.size_bytes).ok()
}

/// Parses a digest as [`Digest`] displays it.
#[must_use]
pub fn parse_digest_text(text: &str) -> Option<Digest> {
    let (function, name) = DigestFunction::split_name(text);
    let (hash, size) = name.split_once('/')?;
    Digest::parse(function, hash, size.parse().ok()?).ok()
}

/// The digest in a Digest message as nearly all clients encode it: a hash of the right length, then
/// the size. `None` for any other message, which needs a full decoder.
#[must_use]
#[inline]
pub fn decode_plain_digest(message: &[u8], function: DigestFunction) -> Option<Digest> {
    // Each field begins with its key, and the hash with its length.
    let (hash, size) = message.strip_prefix(&[0x0a, 64])?.split_first_chunk()?;
    let (&last, before) = size.strip_prefix(&[0x10])?.split_last()?;
    // A varint of more bytes may be too large for a size.
    if last >= 0x80 || before.len() >= 8 || before.iter().any(|byte| *byte < 0x80) {
        return None;
    }
    let add_bits = |size: u64, byte: &u8| size << 7 | u64::from(byte & 0x7f);
    Digest::from_characters(function, hash, before.iter().rfold(u64::from(last), add_bits))
}

/// A REAPI digest: the hash of a blob and its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest {
    function: DigestFunction,
    hash: [u8; HASH_BYTES],
    size: u64,
}

/// Why a text is no digest. The client sees the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDigest {
    /// The hash has the wrong length.
    #[error("digest hash has {0} characters, SHA-256 and BLAKE3 have 64")]
    Length(usize),
    /// The hash has a character other than 0-9 and a-f.
    #[error("digest hash {0:?} is not lowercase hex")]
    NotHex(String),
    /// The size is negative.
    #[error("digest size {0} is negative")]
    NegativeSize(i64),
    /// Only one of hash and size is that of the empty blob.
    #[error("digest {0}/{1}: the size must be 0 if and only if the hash is that of the empty blob")]
    EmptyMismatch(String, i64),
}

/// The number of a shard. Each shard owns one of the equal ranges into which the hashes are
/// divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardId(pub u16);

/// The SHA-256 of no bytes.
const EMPTY_SHA256: [u8; HASH_BYTES] = [
    0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24,
    0x27, 0xae, 0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
];

/// The BLAKE3 of no bytes.
const EMPTY_BLAKE3: [u8; HASH_BYTES] = [
    0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc, 0xc9, 0x49,
    0x9b, 0xcb, 0x25, 0xc9, 0xad, 0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca, 0xe4, 0x1f, 0x32, 0x62,
];

impl DigestFunction {
    /// All functions.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Blake3];

    /// The function with this number on disk.
    #[must_use]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Sha256),
            2 => Some(Self::Blake3),
            _ => None,
        }
    }

    /// The name, as resource names of REAPI have it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Blake3 => "blake3",
        }
    }

    /// The function with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|function| function.name() == name)
    }

    /// Splits `blake3/HASH/SIZE` behind the name. A text without a name means SHA-256.
    #[must_use]
    pub fn split_name(text: &str) -> (Self, &str) {
        match text.strip_prefix("blake3/") {
            Some(rest) => (Self::Blake3, rest),
            None => (Self::Sha256, text),
        }
    }

    /// The digest of `bytes`.
    #[must_use]
    pub fn digest(self, bytes: &[u8]) -> Digest {
        let hash = match self {
            Self::Sha256 => Sha256::digest(bytes),
            Self::Blake3 => *blake3::hash(bytes).as_bytes(),
        };
        Digest { function: self, hash, size: bytes.len() as u64 }
    }

    /// The digest of each of `blobs`, hashed side by side where that is quicker.
    #[must_use]
    pub fn digest_each<'a>(self, blobs: impl Iterator<Item = &'a [u8]> + Clone) -> Vec<Digest> {
        match self {
            Self::Sha256 => {
                let mut hashers: Vec<_> = blobs.clone().map(|_| Hasher::new(self)).collect();
                Hasher::update_each(hashers.iter_mut().zip(blobs));
                Hasher::finish_each(hashers)
            }
            Self::Blake3 => blobs.map(|bytes| self.digest(bytes)).collect(),
        }
    }

    const fn empty_hash(self) -> &'static [u8; HASH_BYTES] {
        match self {
            Self::Sha256 => &EMPTY_SHA256,
            Self::Blake3 => &EMPTY_BLAKE3,
        }
    }
}

impl Digest {
    /// The SHA-256 digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        DigestFunction::Sha256.digest(bytes)
    }

    /// Whether this is the digest of `bytes`.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        self.size == bytes.len() as u64 && self.function.digest(bytes) == *self
    }

    /// Parses a digest as REAPI writes it: the hash in lowercase hex, and the size.
    ///
    /// # Errors
    /// [`InvalidDigest`] says what is wrong.
    pub fn parse(function: DigestFunction, hash: &str, size: i64) -> Result<Self, InvalidDigest> {
        let Ok(text) = hash.as_bytes().try_into() else {
            return Err(InvalidDigest::Length(hash.chars().count()));
        };
        let Some(bytes) = parse_hash(text) else {
            return Err(InvalidDigest::NotHex(hash.to_owned()));
        };
        let size_u64 = u64::try_from(size).map_err(|_| InvalidDigest::NegativeSize(size))?;
        if (size_u64 == 0) != (bytes == *function.empty_hash()) {
            return Err(InvalidDigest::EmptyMismatch(hash.to_owned(), size));
        }
        Ok(Self { function, hash: bytes, size: size_u64 })
    }

    /// The same for a hash of the right length. `None` if [`Self::parse`] would refuse it.
    #[must_use]
    #[inline]
    pub fn from_characters(
        function: DigestFunction,
        hash: &[u8; HASH_BYTES * 2],
        size: u64,
    ) -> Option<Self> {
        let hash = parse_hash(hash)?;
        let is_empty = hash == *function.empty_hash();
        (is_empty == (size == 0)).then_some(Self { function, hash, size })
    }

    /// The digest with this hash and size, as a record on disk has them.
    #[must_use]
    pub const fn from_parts(function: DigestFunction, hash: [u8; HASH_BYTES], size: u64) -> Self {
        Self { function, hash, size }
    }

    /// The digest function.
    #[must_use]
    pub const fn function(&self) -> DigestFunction {
        self.function
    }

    /// The hash.
    #[must_use]
    pub const fn hash(&self) -> &[u8; HASH_BYTES] {
        &self.hash
    }

    /// The first eight bytes of the hash as a number: a short stand-in for the digest.
    #[must_use]
    pub const fn hash_prefix(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.hash;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// The size of the blob in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// The size as protobuf's `int64`.
    #[must_use]
    pub fn size_i64(&self) -> i64 {
        i64::try_from(self.size).unwrap_or(i64::MAX)
    }

    /// Whether this is the digest of the empty blob.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.size == 0
    }

    /// The hash in lowercase hex.
    #[must_use]
    pub fn hex(&self) -> String {
        String::from_utf8(self.hex_characters().into()).expect("hex digits are ASCII")
    }

    /// The same as ASCII characters, without memory of their own.
    #[must_use]
    pub fn hex_characters(&self) -> [u8; HASH_BYTES * 2] {
        let mut text = [0; HASH_BYTES * 2];
        for (pair, &byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(&self.hash) {
            // Both digits at once; those above nine become letters.
            let digits = u16::from_le_bytes([byte >> 4, byte & 15]);
            let letters = (digits + 0x0606) >> 4 & 0x0101;
            let characters = digits + 0x3030 + letters * u16::from(b'a' - b'9' - 1);
            pair.copy_from_slice(&characters.to_le_bytes());
        }
        text
    }

    /// The shard, out of `shards`, that owns this digest.
    #[must_use]
    pub fn owner_shard(&self, shards: u16) -> ShardId {
        owner_of_hash(&self.hash, shards)
    }
}

impl fmt::Display for Digest {
    /// As in resource names of REAPI, which leave out SHA-256.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.function != DigestFunction::Sha256 {
            write!(f, "{}/", self.function)?;
        }
        write!(f, "{}/{}", self.hex(), self.size)
    }
}

/// The shard, out of `shards`, that owns a hash. Shards own contiguous ranges of the first two
/// bytes, so that files on disk stay where they are when the number of shards changes.
#[must_use]
pub fn owner_of_hash(hash: &[u8; HASH_BYTES], shards: u16) -> ShardId {
    let prefix = u32::from(u16::from_be_bytes([hash[0], hash[1]]));
    let shard = (prefix * u32::from(shards)) >> 16;
    ShardId(u16::try_from(shard).expect("a product of two u16 shifted by 16 fits"))
}

/// Bytes in lowercase hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        text.push(char::from(DIGITS[usize::from(byte >> 4)]));
        text.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    text
}

/// The hash that is written in lowercase hex. No step depends on the one before, so that the
/// compiler can work on many characters at once.
#[inline]
fn parse_hash(text: &[u8; HASH_BYTES * 2]) -> Option<[u8; HASH_BYTES]> {
    let mut values = [0; HASH_BYTES * 2];
    let mut is_hex = true;
    for (value, character) in values.iter_mut().zip(text) {
        let (digit, letter) = (character.wrapping_sub(b'0'), character.wrapping_sub(b'a'));
        is_hex &= (digit < 10) | (letter < 6);
        *value = if digit < 10 { digit } else { letter.wrapping_add(10) };
    }
    let mut hash = [0; HASH_BYTES];
    for (byte, pair) in hash.iter_mut().zip(values.as_chunks::<2>().0) {
        *byte = pair[0] << 4 | pair[1];
    }
    is_hex.then_some(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn blake3_gives_the_hashes_of_its_authors() {
        // The input of their test vectors.
        let input: Vec<u8> = (0..102_400).map(|at| u8::try_from(at % 251).unwrap()).collect();
        for (length, expected) in [
            (0, "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262"),
            (1, "2d3adedff11b61f14c886e35afa036736dcd87a74d27b5c1510225d0f592e213"),
            (63, "e9bc37a594daad83be9470df7f7b3798297c3d834ce80ba85d6e207627b7db7b"),
            (1024, "42214739f095a406f3fc83deb889744ac00df831c10daa55189b5d121c855af7"),
            (1025, "d00278ae47eb27b34faecf67b4fe263f82d5412916c1ffd97c8cb7fb814b8444"),
            (31_744, "62b6960e1a44bcc1eb1a611a8d6235b6b4b78f32e7abc4fb4c6cdcce94895c47"),
            (102_400, "bc3e3d41a1146b069abffad3c0d44860cf664390afce4d9661f7902e7943e085"),
        ] {
            let digest = DigestFunction::Blake3.digest(&input[..length]);
            assert_eq!(digest.hex(), expected, "{length} bytes");
            let parsed = Digest::parse(DigestFunction::Blake3, expected, digest.size_i64());
            assert_eq!(parsed, Ok(digest));
        }
    }

    #[test]
    fn functions_have_digests_of_their_own() {
        let [sha256, blake3] = DigestFunction::ALL.map(|function| function.digest(b"hello"));
        assert_eq!(sha256, Digest::of(b"hello"));
        assert!(sha256.matches(b"hello") && blake3.matches(b"hello") && !blake3.matches(b"jello"));
        let same_hash = Digest::from_parts(DigestFunction::Blake3, *sha256.hash(), 5);
        assert!(same_hash != sha256 && !same_hash.matches(b"hello"));
        assert_eq!(sha256.to_string(), format!("{}/5", sha256.hex()));
        assert_eq!(blake3.to_string(), format!("blake3/{}/5", blake3.hex()));
        for function in DigestFunction::ALL {
            assert_eq!(DigestFunction::from_number(function as u8), Some(function));
            assert_eq!(DigestFunction::from_name(function.name()), Some(function));
            let text = function.digest(b"hello").to_string();
            let (named, rest) = DigestFunction::split_name(&text);
            assert_eq!((named, rest), (function, &text[text.len() - 66..]));
            for other in DigestFunction::ALL {
                let parsed = Digest::parse(other, &function.digest(b"").hex(), 0);
                assert_eq!(parsed.is_ok(), other == function, "{function} as {other}");
            }
        }
        assert_eq!([0, 3, 9].map(DigestFunction::from_number), [None; 3]);
    }

    #[test]
    fn only_canonical_text_is_a_digest() {
        let of_a = Digest::of(b"a").hex();
        let upper = of_a.to_uppercase();
        for (hash, size, good) in [
            (of_a.as_str(), 1, true),
            (of_a.as_str(), i64::MAX, true),
            (upper.as_str(), 1, false),
            (&of_a[1..], 1, false),
            ("", 0, false),
            (of_a.as_str(), -1, false),
            (of_a.as_str(), 0, false),
            (EMPTY, 0, true),
            (EMPTY, 103, false),
            ("ä3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b85", 1, false),
        ] {
            let parsed = Digest::parse(DigestFunction::Sha256, hash, size);
            assert_eq!(parsed.is_ok(), good, "{hash} {size}: {parsed:?}");
            if let (Ok(hash), Ok(size)) = (hash.as_bytes().try_into(), u64::try_from(size)) {
                let same = Digest::from_characters(DigestFunction::Sha256, hash, size);
                assert_eq!(same, parsed.ok());
            }
        }
    }

    #[test]
    fn text_and_bytes_round_trip() {
        let digest = Digest::of(b"hello");
        let again = Digest::parse(DigestFunction::Sha256, &digest.hex(), 5);
        assert_eq!(again, Ok(digest));
        assert!(Digest::of(b"").is_empty());
        assert_eq!(Digest::of(b"").hex(), EMPTY);
    }

    #[test]
    fn every_byte_has_one_spelling() {
        let hash: [u8; HASH_BYTES] = std::array::from_fn(|at| u8::try_from(at * 37 % 256).unwrap());
        let digest = Digest::from_parts(DigestFunction::Sha256, hash, 1);
        assert_eq!(digest.hex_characters(), digest.hex().as_bytes());
        for byte in 0..=u8::MAX {
            let digest = Digest::from_parts(DigestFunction::Sha256, [byte; HASH_BYTES], 1);
            let text = format!("{byte:02x}").repeat(HASH_BYTES);
            assert_eq!(digest.hex_characters(), text.as_bytes());
            assert_eq!(Digest::parse(DigestFunction::Sha256, &text, 1), Ok(digest));
            let character = char::from(byte & 0x7f);
            let text = format!("{}{character}", "0".repeat(HASH_BYTES * 2 - 1));
            let is_hex = matches!(character, '0'..='9' | 'a'..='f');
            assert_eq!(Digest::parse(DigestFunction::Sha256, &text, 1).is_ok(), is_hex, "{text}");
        }
    }

    #[test]
    fn owners_are_contiguous_ranges_that_cover_everything() {
        for shards in [1_u16, 2, 3, 8, 64] {
            let mut last = ShardId(0);
            for prefix in 0..=u16::MAX {
                let mut hash = [0; HASH_BYTES];
                hash[..2].copy_from_slice(&prefix.to_be_bytes());
                let shard = owner_of_hash(&hash, shards);
                assert!(shard == last || shard.0 == last.0 + 1);
                last = shard;
            }
            assert_eq!(last.0, shards - 1);
        }
    }
}
