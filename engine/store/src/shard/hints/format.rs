//! The format of `HINTS.SHARD`. Its first batches list all entries, and later ones those that were
//! used since.
//!
//! ```text
//! file    = batch …
//! batch   = "RFHINT01" · length of the body (4) · crc of the body (4) · body
//! body    = time (8) · scrub position (16) · length of the names (4) · names · hint …
//! names   = the instances that have quotas, each followed by a zero byte
//! hint    = bytes 0, 1 and 8 to 17 of the hash (12) · age in seconds (4) · flags (1)
//! flags   = number of the quota's instance (6 bits) · reused (1) · action result (1)
//! ```
//! All numbers are little-endian.

use crate::shard::{QuotaOwner, Quotas, verification::scrub::ScrubPosition};
use base::digest::HASH_BYTES;
use bytes::{Buf, BufMut};

/// The names of the files, before the number of the shard.
pub(super) const FILE_PREFIX: &str = "HINTS.";
const MAGIC: &[u8; 8] = b"RFHINT01";
pub(super) const HEADER_BYTES: usize = 16;
/// No batch is larger.
const BODY_BYTES_MAX: usize = 64 << 20;
const HINT_BYTES: usize = 17;
const REUSED_BIT: u8 = 1 << 6;
const RESULT_BIT: u8 = 1 << 7;

/// What is saved of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hint {
    /// Only the bytes that select its shard and its slot in the index are saved.
    pub(super) hash: [u8; HASH_BYTES],
    /// Seconds from its last use to the time of the batch.
    pub(super) age: u32,
    pub(super) owner: QuotaOwner,
    pub(super) is_reused: bool,
    pub(super) is_result: bool,
}

/// A batch that is being encoded.
pub(super) struct BatchEncoder(Vec<u8>);

impl BatchEncoder {
    /// `time` is in seconds since 1970.
    pub(super) fn new(time: i64, scrub: ScrubPosition, quotas: &Quotas) -> Self {
        let mut bytes = MAGIC.to_vec();
        bytes.resize(HEADER_BYTES, 0);
        bytes.put_i64_le(time);
        let names: Vec<u8> = quotas.iter().flat_map(|it| it.instance.bytes().chain([0])).collect();
        for number in [scrub.segment, scrub.offset, scrub.end_segment, scrub.part] {
            bytes.put_u32_le(number);
        }
        bytes.put_u32_le(names.len() as u32);
        bytes.put_slice(&names);
        Self(bytes)
    }

    pub(super) fn add(&mut self, hint: Hint) {
        self.0.put_slice(&hint.hash[..2]);
        self.0.put_slice(&hint.hash[8..18]);
        self.0.put_u32_le(hint.age);
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        self.0.put_u8(
            hint.owner.0 | flag(hint.is_reused, REUSED_BIT) | flag(hint.is_result, RESULT_BIT),
        );
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        let (header, body) = self.0.split_at_mut(HEADER_BYTES);
        let mut numbers = &mut header[MAGIC.len()..];
        numbers.put_u32_le(body.len() as u32);
        numbers.put_u32_le(crc32fast::hash(body));
        self.0
    }
}

/// The length of the body behind this header; `None` if it is none.
pub(super) fn body_length(header: &[u8; HEADER_BYTES]) -> Option<usize> {
    let length = header.strip_prefix(MAGIC)?.get_u32_le() as usize;
    (length <= BODY_BYTES_MAX).then_some(length)
}

/// A decoded batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) time: i64,
    pub(super) scrub: ScrubPosition,
    pub(super) hints: Vec<Hint>,
}

impl Batch {
    /// `None` if it is damaged. The owners are those of today's `quotas`.
    pub(super) fn decode(
        header: &[u8; HEADER_BYTES],
        mut body: &[u8],
        quotas: &Quotas,
    ) -> Option<Self> {
        if (&header[12..]).get_u32_le() != crc32fast::hash(body) {
            return None;
        }
        let time = body.try_get_i64_le().ok()?;
        let [segment, offset, end_segment, part, names] =
            [(); 5].map(|()| body.try_get_u32_le().ok());
        let scrub = ScrubPosition {
            segment: segment?,
            offset: offset?,
            end_segment: end_segment?,
            part: part?,
        };
        let (names, hints) = body.split_at_checked(names? as usize)?;
        let names = str::from_utf8(names).ok()?.split_terminator('\0');
        let owners: Vec<QuotaOwner> = [QuotaOwner::SHARED]
            .into_iter()
            .chain(names.map(|name| quotas.owner_of(name)))
            .collect();
        let decode = |mut bytes: &[u8]| {
            let mut hash = [0; HASH_BYTES];
            bytes.copy_to_slice(&mut hash[..2]);
            bytes.copy_to_slice(&mut hash[8..18]);
            let (age, flags) = (bytes.get_u32_le(), bytes.get_u8());
            let owner =
                owners.get(usize::from(flags & (REUSED_BIT - 1))).copied().unwrap_or_default();
            let [is_reused, is_result] = [REUSED_BIT, RESULT_BIT].map(|bit| flags & bit != 0);
            Hint { hash, age, owner, is_reused, is_result }
        };
        let hints = hints.as_chunks::<HINT_BYTES>().0.iter().map(|hint| decode(hint)).collect();
        Some(Self { time, scrub, hints })
    }
}
