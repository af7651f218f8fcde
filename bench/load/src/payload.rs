//! Payloads of a run. The same seed gives the same bytes, another seed gives others. They cost
//! little CPU time, because the client runs on the server's machine.

use bytes::Bytes;
use proto::reapi::Digest;
use ring::digest::{Context, SHA256};

/// The unique end of a large blob, in bytes. All large blobs share the bytes before it, so a new
/// blob costs only the hash of its end.
const UNIQUE_TAIL_LEN: usize = 64 * 1024;
/// What larger blobs share repeats itself after so many bytes, or a blob of 1 GiB would take as
/// much memory.
const SHARED_PIECE_LEN: usize = 32 << 20;

/// The sequence that a payload belongs to: two rows never send the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PayloadSequence {
    /// Blobs that are stored before the measurement.
    Present,
    /// Digests of blobs that are never sent.
    Absent,
    /// Blobs that are written during the measurement, by length.
    Fresh(usize),
    /// Keys and salts of actions.
    Action,
    /// Input files, by the number of inputs of the action.
    Input(usize),
    /// Changed input files, by the number of inputs of the action.
    Changed(usize),
    /// Blobs that are sent compressed.
    Compressed,
    /// Outputs of the actions of a build, by whether they are stored beforehand.
    Output { is_cached: bool },
    /// Blobs of a cold row, by its streams. A server may treat a blob's second read differently.
    Cold(u32),
}

/// The random seed of a run.
#[derive(Debug, Clone, Copy)]
pub struct Seed(pub u64);

impl Seed {
    /// One that no earlier run had.
    pub fn random() -> Self {
        Self(uuid::Uuid::new_v4().as_u64_pair().0)
    }

    /// Payload number `index` of a sequence, not compressible.
    pub fn bytes(self, lane: PayloadSequence, index: u64, len: usize) -> Bytes {
        let mut state = self.initial_state(lane, index);
        let mut out = Vec::with_capacity(len + 8);
        while out.len() < len {
            out.extend_from_slice(&next_random(&mut state).to_le_bytes());
        }
        out.truncate(len);
        Bytes::from(out)
    }

    fn initial_state(self, lane: PayloadSequence, index: u64) -> u64 {
        let lane = match lane {
            PayloadSequence::Present => 1,
            PayloadSequence::Absent => 2,
            PayloadSequence::Action => 3,
            PayloadSequence::Fresh(len) => 4 + ((len as u64) << 8),
            PayloadSequence::Input(count) => 5 + ((count as u64) << 8),
            PayloadSequence::Changed(count) => 6 + ((count as u64) << 8),
            PayloadSequence::Compressed => 7,
            PayloadSequence::Output { is_cached } => 8 + (u64::from(is_cached) << 8),
            PayloadSequence::Cold(streams) => 9 + (u64::from(streams) << 8),
        };
        // Each part is mixed separately, so that neighbours in one can't collide with neighbours in
        // another.
        let (mut seed, mut lane, mut index) = (self.0, lane, index);
        next_random(&mut seed)
            ^ next_random(&mut lane).rotate_left(21)
            ^ next_random(&mut index).rotate_left(42)
    }
}

/// splitmix64: random enough, and one nanosecond for eight bytes.
pub fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *state;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// A blob, in consecutive pieces.
#[derive(Debug, Clone)]
pub struct Blob {
    pub digest: Digest,
    pub pieces: Vec<Bytes>,
}

impl Blob {
    /// A blob of one piece.
    pub fn whole(bytes: Bytes) -> Self {
        Self { digest: digest_of(&bytes), pieces: vec![bytes] }
    }
}

/// A SHA-256 context that is fast even on CPUs without instructions for it.
pub fn sha256() -> Context {
    Context::new(&SHA256)
}

fn hash_of(bytes: &[u8]) -> Context {
    let mut hash = sha256();
    hash.update(bytes);
    hash
}

/// SHA-256 and length of `bytes`.
pub fn digest_of(bytes: &[u8]) -> Digest {
    digest_from_hash(hash_of(bytes), bytes.len())
}

/// The digest of consecutive pieces.
pub(crate) fn digest_of_pieces(pieces: &[Bytes]) -> Digest {
    let mut hash = sha256();
    for piece in pieces {
        hash.update(piece);
    }
    digest_from_hash(hash, pieces.iter().map(Bytes::len).sum())
}

/// The digest of `len` bytes that were hashed.
pub fn digest_from_hash(hash: Context, len: usize) -> Digest {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let mut text = String::with_capacity(64);
    for byte in hash.finish().as_ref() {
        text.push(char::from(HEX[usize::from(byte >> 4)]));
        text.push(char::from(HEX[usize::from(byte & 15)]));
    }
    Digest { hash: text, size_bytes: i64::try_from(len).unwrap_or(i64::MAX) }
}

/// Generates different blobs of one length.
pub struct BlobGenerator {
    seed: Seed,
    lane: PayloadSequence,
    len: usize,
    shared_front: Option<(Vec<Bytes>, Context)>,
}

impl BlobGenerator {
    /// Blobs of `len` bytes.
    pub fn new(seed: Seed, lane: PayloadSequence, len: usize) -> Self {
        let shared = (len > 2 * UNIQUE_TAIL_LEN).then(|| {
            let front_len = len - UNIQUE_TAIL_LEN;
            let piece = seed.bytes(lane, u64::MAX, front_len.min(SHARED_PIECE_LEN));
            let pieces = (0..front_len).step_by(SHARED_PIECE_LEN);
            let pieces = pieces.map(|start| piece.slice(..piece.len().min(front_len - start)));
            let (pieces, mut hash) = (pieces.collect::<Vec<_>>(), sha256());
            pieces.iter().for_each(|piece| hash.update(piece));
            (pieces, hash)
        });
        Self { seed, lane, len, shared_front: shared }
    }

    /// Blob number `index`.
    pub fn blob(&self, index: u64) -> Blob {
        let Some((front, hash)) = &self.shared_front else {
            return Blob::whole(self.seed.bytes(self.lane, index, self.len));
        };
        let tail = self.seed.bytes(self.lane, index, UNIQUE_TAIL_LEN);
        let mut hash = hash.clone();
        hash.update(&tail);
        let digest = digest_from_hash(hash, self.len);
        Blob { digest, pieces: [&front[..], &[tail]].concat() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn payloads_differ_by_seed_lane_and_index() {
        let lanes = [
            PayloadSequence::Present,
            PayloadSequence::Absent,
            PayloadSequence::Action,
            PayloadSequence::Fresh(1024),
            PayloadSequence::Fresh(4096),
            PayloadSequence::Input(1),
            PayloadSequence::Input(1000),
            PayloadSequence::Changed(1000),
            PayloadSequence::Compressed,
            PayloadSequence::Cold(1),
            PayloadSequence::Cold(16),
        ];
        let mut seen = HashSet::new();
        for seed in 0..4 {
            for lane in lanes {
                for index in [0, 1, 2, 3, u64::MAX] {
                    assert!(seen.insert(Seed(seed).bytes(lane, index, 32)));
                }
            }
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_bytes_of_the_asked_length() {
        for len in [0, 1, 7, 8, 9, 1000] {
            let once = Seed(5).bytes(PayloadSequence::Present, 3, len);
            assert_eq!(once.len(), len);
            assert_eq!(once, Seed(5).bytes(PayloadSequence::Present, 3, len));
        }
    }

    #[test]
    fn a_digest_is_lowercase_hex_of_sha256() {
        let empty = digest_of(b"");
        let known = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!((empty.hash.as_str(), empty.size_bytes), (known, 0));
    }

    #[test]
    fn a_large_blob_has_the_digest_of_all_its_pieces() {
        let longest = SHARED_PIECE_LEN + 2 * UNIQUE_TAIL_LEN;
        for len in [1024, 2 * UNIQUE_TAIL_LEN, 2 * UNIQUE_TAIL_LEN + 1, 1 << 20, longest] {
            let source = BlobGenerator::new(Seed(1), PayloadSequence::Fresh(len), len);
            let (one, two) = (source.blob(0), source.blob(1));
            assert_ne!(one.digest, two.digest);
            assert_eq!(one.digest, digest_of_pieces(&one.pieces));
            assert_eq!(one.digest.size_bytes, i64::try_from(len).unwrap());
            assert_eq!(one.pieces.iter().map(Bytes::len).sum::<usize>(), len);
        }
    }
}
