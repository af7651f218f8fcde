//! MinHash sketches of a directory's own entries. Two directories have the same value at one
//! position with a probability equal to the share of entries that they have in common.
//!
//! Sketches only suggest candidates. A collision costs time and never changes an action's inputs.

use crate::inputs::tree::{Entry, Node};

/// Odd multipliers, one for each hash function.
const MULTIPLIERS: [u64; 4] =
    [0x9e37_79b9_7f4a_7c15, 0xc2b2_ae3d_27d4_eb4f, 0x1656_67b1_9e37_79f9, 0xd6e8_feb8_6659_fd93];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sketch {
    /// Over the names alone: they stay when every subdirectory has a small change.
    names: [u64; 2],
    /// Over the names with their contents.
    contents: [u64; 4],
}

impl Sketch {
    pub(crate) fn of(entries: &[Entry]) -> Self {
        let mut sketch = Self { names: [u64::MAX; 2], contents: [u64::MAX; 4] };
        for entry in entries {
            let name = hash_text(&entry.name);
            let content = match &entry.node {
                Node::File(file) => file.digest.hash_prefix(),
                Node::Symlink(target) => hash_text(target),
                Node::Directory(tree) => tree.digest.hash_prefix(),
            };
            keep_minima(&mut sketch.names, name);
            keep_minima(&mut sketch.contents, mix(name, content));
        }
        sketch
    }

    /// Similar directories probably have one of these in common.
    pub(crate) const fn keys(&self) -> [u64; 4] {
        [self.contents[0], self.contents[1], self.names[0], self.names[1]]
    }

    /// Whether the two have a key in common.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        self.keys().into_iter().zip(other.keys()).any(|(one, other)| one == other)
    }

    /// Only directories with nearly the same entries are likely to have the same signature.
    pub(crate) fn signature(&self) -> u64 {
        self.contents.into_iter().fold(0, mix)
    }
}

fn keep_minima(minima: &mut [u64], value: u64) {
    for (minimum, multiplier) in minima.iter_mut().zip(MULTIPLIERS) {
        *minimum = (*minimum).min(value.wrapping_mul(multiplier));
    }
}

fn hash_text(text: &str) -> u64 {
    let word = |bytes: &[u8]| bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    text.as_bytes().chunks(8).map(word).fold(1, mix)
}

const fn mix(state: u64, value: u64) -> u64 {
    let product = (state.rotate_left(23) ^ value).wrapping_mul(MULTIPLIERS[0]);
    product ^ product >> 29
}
