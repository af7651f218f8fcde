//! Salted hashes of secret values. They are stored with a build, so that a node that never saw its
//! options can find the values in a text. Only nodes may read them.
//!
//! 1. A short hash of the first bytes of a value selects the positions at which it may begin.
//! 2. The salted SHA-256 of as many bytes as the value has decides.

use crate::secrets::PIECE_BYTES_MIN;
use base::{digest::Digest, random::SeededRandom};
use prost::Message;
use std::ops::Range;

/// The name under which they are kept among the files of a build. No digest has it.
pub const FINGERPRINTS_FILE: &str = "fingerprints";
const PREFIX_BITS: u32 = 16;
const FILTER_SLOTS: usize = 4096;
/// A search hashes this many bytes for each byte of the text, and some in addition.
const HASHED_BYTES_FACTOR: usize = 16;
const HASHED_BYTES_MIN: usize = 1 << 20;
/// The cost of one hash beyond its input, in bytes.
const HASH_OVERHEAD_BYTES: usize = 64;

#[derive(Clone, Message)]
pub(super) struct Fingerprint {
    #[prost(uint32, tag = "1")]
    length: u32,
    #[prost(uint32, tag = "2")]
    prefix: u32,
    #[prost(fixed64, tag = "3")]
    salt: u64,
    #[prost(fixed64, tag = "4")]
    hash: u64,
}

/// The stored form.
#[derive(Message)]
struct FingerprintList {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Fingerprint>,
    #[prost(string, repeated, tag = "2")]
    allowed_variables: Vec<String>,
    #[prost(bool, tag = "3")]
    is_incomplete: bool,
    /// Of the encoded fields above. Earlier versions wrote none.
    #[prost(fixed32, optional, tag = "4")]
    checksum: Option<u32>,
}

/// The fingerprints of one build.
pub struct Fingerprints {
    pub allowed_variables: Vec<String>,
    /// Whether the build has secrets that are not known.
    pub(super) is_incomplete: bool,
    /// Sorted by prefix.
    all: Vec<Fingerprint>,
    /// Whether a prefix has this remainder.
    has_prefix: Box<[bool; FILTER_SLOTS]>,
}

impl Fingerprint {
    pub(super) fn of(piece: &str) -> Self {
        let piece = piece.as_bytes();
        let salt = SeededRandom::unseeded().next_u64();
        let hash = salted_hash(salt, piece);
        Self { length: piece.len() as u32, prefix: prefix_hash(piece), salt, hash }
    }
}

pub(super) fn encode(
    all: Vec<Fingerprint>,
    allowed_variables: Vec<String>,
    is_incomplete: bool,
) -> Vec<u8> {
    let mut list = FingerprintList { all, allowed_variables, is_incomplete, checksum: None };
    list.checksum = Some(crc32fast::hash(&list.encode_to_vec()));
    list.encode_to_vec()
}

impl Fingerprints {
    /// `None` if they are damaged.
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let mut list = FingerprintList::decode(encoded).ok()?;
        if list.checksum.take().is_some_and(|sum| sum != crc32fast::hash(&list.encode_to_vec())) {
            return None;
        }
        let FingerprintList { mut all, allowed_variables, is_incomplete, .. } = list;
        all.sort_by_key(|one| one.prefix);
        let mut has_prefix = Box::new([false; FILTER_SLOTS]);
        for one in &all {
            has_prefix[one.prefix as usize % FILTER_SLOTS] = true;
        }
        Some(Self { allowed_variables, is_incomplete, all, has_prefix })
    }

    /// Stands for those that could not be read.
    pub fn unknown() -> Self {
        let (allowed_variables, all) = Default::default();
        Self {
            allowed_variables,
            is_incomplete: true,
            all,
            has_prefix: Box::new([false; FILTER_SLOTS]),
        }
    }

    pub(super) fn all(&self) -> &[Fingerprint] {
        &self.all
    }

    /// Reports where the values are. If the search reaches its limit, the rest counts as secret.
    pub(super) fn find(&self, text: &[u8], mut found: impl FnMut(Range<usize>)) {
        let mut budget = HASHED_BYTES_MIN + HASHED_BYTES_FACTOR * text.len();
        for (start, window) in text.windows(PIECE_BYTES_MIN).enumerate() {
            let prefix = prefix_hash(window);
            if !self.has_prefix[prefix as usize % FILTER_SLOTS] {
                continue;
            }
            let first = self.all.partition_point(|one| one.prefix < prefix);
            for one in self.all[first..].iter().take_while(|one| one.prefix == prefix) {
                let range = start..start + one.length as usize;
                let Some(candidate) = text.get(range.clone()) else { continue };
                let Some(left) = budget.checked_sub(range.len() + HASH_OVERHEAD_BYTES) else {
                    return found(start..text.len());
                };
                budget = left;
                if salted_hash(one.salt, candidate) == one.hash {
                    found(range);
                }
            }
        }
    }
}

/// Fibonacci hashing. It is part of the stored format.
fn prefix_hash(piece: &[u8]) -> u32 {
    let mut word = [0; 8];
    word[..PIECE_BYTES_MIN].copy_from_slice(&piece[..PIECE_BYTES_MIN]);
    (u64::from_le_bytes(word).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (64 - PREFIX_BITS)) as u32
}

fn salted_hash(salt: u64, piece: &[u8]) -> u64 {
    Digest::of(&[&salt.to_le_bytes(), piece].concat()).hash_prefix()
}
