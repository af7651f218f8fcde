//! SHA-256 (FIPS 180-4) of one message, or of several in parallel.
//!
//! The rounds of one message depend on one another, so most of a CPU is idle while it hashes one.
//! Where there are no instructions for SHA-256, several messages fill the lanes of vector
//! registers: eight of them take little longer than two.
//!
//! - [`Sha256`] takes messages in pieces.
//! - `cpu` chooses the code for this CPU.
//! - `lanes` gives each lane a message, and the next one when it ends.
//! - `sha_instructions`, `avx512`, `four_lanes`, `avx2` and `scalar` compress blocks; `rounds` and
//!   `eight_lanes` have what they share.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod cpu;
#[cfg(target_arch = "x86_64")]
mod eight_lanes;
#[cfg(target_arch = "x86_64")]
mod four_lanes;
#[cfg(target_arch = "x86_64")]
mod lanes;
mod rounds;
mod scalar;
#[cfg(target_arch = "x86_64")]
mod sha_instructions;
#[cfg(test)]
mod tests;

use cpu::Cpu;

/// Bytes of a block, the unit in which SHA-256 takes a message.
const BLOCK_BYTES: usize = 64;

/// A block of a message.
type Block = [u8; BLOCK_BYTES];

/// A SHA-256.
pub type Hash = [u8; 32];

/// The state before the first block.
const INITIAL_STATE: [u32; 8] = [
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
];

/// Blocks that are gathered from small pieces. With the end of the message they are at most eight,
/// whose schedules are computed at once.
const GATHERED_BLOCKS: usize = 7;

/// Hashes a message that arrives in pieces.
#[derive(Clone, Debug)]
pub struct Sha256 {
    state: [u32; 8],
    /// Bytes so far.
    length: u64,
    /// Begins with the bytes that were not compressed yet. They never fill the last block, so that
    /// the end of the message fits behind them.
    buffer: [Block; GATHERED_BLOCKS + 1],
    buffered_bytes: usize,
}

/// Blocks to compress, and the state that they change.
struct Job<'a> {
    state: &'a mut [u32; 8],
    blocks: &'a [Block],
}

/// Without instructions for it, ring needs two thirds of the time for a short message.
fn is_quicker_with_ring(message: &[u8]) -> bool {
    message.len() < GATHERED_BLOCKS * BLOCK_BYTES && !has_instructions()
}

fn ring_digest(message: &[u8]) -> Hash {
    let hash = ring::digest::digest(&ring::digest::SHA256, message);
    hash.as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Whether this CPU has instructions for SHA-256.
#[must_use]
pub fn has_instructions() -> bool {
    cpu::has_sha_instructions()
}

impl Default for Sha256 {
    fn default() -> Self {
        Self::new()
    }
}

impl Sha256 {
    /// The hash of a whole message.
    #[must_use]
    pub fn digest(message: &[u8]) -> Hash {
        if is_quicker_with_ring(message) {
            return ring_digest(message);
        }
        let mut hasher = Self::new();
        hasher.update(message);
        hasher.finish()
    }

    /// The hasher of an empty message.
    #[must_use]
    pub const fn new() -> Self {
        let buffer = [[0; BLOCK_BYTES]; GATHERED_BLOCKS + 1];
        Self { state: INITIAL_STATE, length: 0, buffer, buffered_bytes: 0 }
    }

    /// Bytes so far.
    #[must_use]
    pub const fn length(&self) -> u64 {
        self.length
    }

    /// Adds the next piece.
    pub fn update(&mut self, mut piece: &[u8]) {
        let cpu = Cpu::detect();
        cpu.compress(self.fill_buffer(&mut piece));
        cpu.compress(self.whole_blocks(&mut piece));
        self.keep(piece);
    }

    /// Adds to each message its next piece, side by side.
    pub fn update_each(pieces: &mut [(&mut Self, &[u8])]) {
        if let [(message, piece)] = pieces {
            return message.update(piece);
        }
        let cpu = Cpu::detect();
        let jobs = pieces.iter_mut().map(|(message, piece)| message.fill_buffer(piece));
        cpu.compress_each(jobs);
        let jobs = pieces.iter_mut().map(|(message, piece)| message.whole_blocks(piece));
        cpu.compress_each(jobs);
        for (message, piece) in pieces {
            message.keep(piece);
        }
    }

    /// The hash of the message.
    #[must_use]
    pub fn finish(mut self) -> Hash {
        let buffered = &self.buffer.as_flattened()[..self.buffered_bytes];
        if self.length == buffered.len() as u64 && is_quicker_with_ring(buffered) {
            return ring_digest(buffered);
        }
        Cpu::detect().compress(self.last_blocks());
        self.hash()
    }

    /// The hash of each message, computed side by side.
    #[must_use]
    pub fn finish_each(mut messages: Vec<Self>) -> Vec<Hash> {
        Cpu::detect().compress_each(messages.iter_mut().map(Self::last_blocks));
        messages.iter().map(Self::hash).collect()
    }

    /// Moves bytes from `piece` to the buffer, unless it is empty and they are enough to be
    /// compressed where they are. Returns the buffer if that fills it.
    fn fill_buffer(&mut self, piece: &mut &[u8]) -> Job<'_> {
        let buffer = self.buffer[..GATHERED_BLOCKS].as_flattened_mut();
        if self.buffered_bytes == 0 && piece.len() >= buffer.len() {
            return Job { state: &mut self.state, blocks: &[] };
        }
        let room = &mut buffer[self.buffered_bytes..];
        let (now, later) = piece.split_at(piece.len().min(room.len()));
        room[..now.len()].copy_from_slice(now);
        let is_full = now.len() == room.len();
        self.buffered_bytes = if is_full { 0 } else { self.buffered_bytes + now.len() };
        self.length += now.len() as u64;
        *piece = later;
        let blocks = if is_full { GATHERED_BLOCKS } else { 0 };
        Job { state: &mut self.state, blocks: &self.buffer[..blocks] }
    }

    /// Takes all whole blocks from what `fill_buffer` has left.
    fn whole_blocks<'a, 'b: 'a>(&'a mut self, piece: &mut &'b [u8]) -> Job<'a> {
        let (blocks, rest) = piece.as_chunks();
        self.length += (piece.len() - rest.len()) as u64;
        *piece = rest;
        Job { state: &mut self.state, blocks }
    }

    /// Keeps what `whole_blocks` has left.
    fn keep(&mut self, rest: &[u8]) {
        if !rest.is_empty() {
            self.buffer[0][..rest.len()].copy_from_slice(rest);
            self.buffered_bytes = rest.len();
            self.length += rest.len() as u64;
        }
    }

    /// The blocks that end the message: its last bytes, a one bit, zeros, and its length in bits.
    fn last_blocks(&mut self) -> Job<'_> {
        let end = self.buffered_bytes + 1 + size_of::<u64>();
        let blocks = &mut self.buffer[..end.div_ceil(BLOCK_BYTES)];
        let rest = &mut blocks.as_flattened_mut()[self.buffered_bytes..];
        let (padding, length) = rest.split_at_mut(rest.len() - size_of::<u64>());
        padding.fill(0);
        padding[0] = 0x80;
        length.copy_from_slice(&self.length.wrapping_mul(8).to_be_bytes());
        Job { state: &mut self.state, blocks }
    }

    /// The state as bytes. After the last blocks it is the hash.
    fn hash(&self) -> Hash {
        let mut hash = [0; 32];
        for (bytes, word) in hash.as_chunks_mut().0.iter_mut().zip(self.state) {
            *bytes = word.to_be_bytes();
        }
        hash
    }
}
