//! The form of tokens, and their hashes.

use ring::digest::{SHA256, digest};

/// What the tokens of a node begin with, and their length.
pub const TOKEN_PREFIX: &str = "rf_";
/// A token with this prefix lets a machine join, and is no credential of a caller.
pub const MACHINE_TOKEN_PREFIX: &str = "rm_";
pub const TOKEN_LEN: usize = TOKEN_PREFIX.len() + (TOKEN_RANDOM_BYTES * 4).div_ceil(3);
pub const TOKEN_RANDOM_BYTES: usize = 32;

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

pub fn parse_sha256_hex(text: &str) -> Option<[u8; 32]> {
    let digits = text.as_bytes();
    if digits.len() != 64 || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(bytes)
}
