//! [`UsedInputs`]: the inputs that an observed run has used.

use crate::inputs::tree::{Node, Tree};
use base::digest::{Digest, DigestFunction, HASH_BYTES, Hasher};

pub(crate) type Hash = [u8; HASH_BYTES];

/// The used files, and the directories of which every file counts, in ascending order of their
/// [numbers](Tree::numbered_entries). Trees of one shape have the same numbers.
#[derive(Debug)]
pub(crate) struct UsedInputs(pub(crate) Vec<u64>);

impl UsedInputs {
    pub(crate) fn from_differences(differences: &[u64]) -> Self {
        let add = |sum: &mut u64, difference: &u64| {
            *sum = sum.saturating_add(*difference);
            Some(*sum)
        };
        Self(differences.iter().scan(0, add).collect())
    }

    pub(crate) fn to_differences(&self) -> Vec<u64> {
        let previous = [&0].into_iter().chain(&self.0);
        self.0.iter().zip(previous).map(|(number, previous)| number - previous).collect()
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.0.binary_search(&number).is_ok()
    }

    /// The hash of their digests in `tree`.
    pub(crate) fn contents(&self, tree: &Tree) -> Hash {
        let mut hasher = Hasher::new(DigestFunction::Sha256);
        add_contents(tree, 0, &mut &self.0[..], &mut hasher);
        *hasher.finish().hash()
    }
}

/// Hashes those of `used` that are in this directory, and removes them from its front.
fn add_contents(tree: &Tree, own_number: u64, used: &mut &[u64], hasher: &mut Hasher) {
    let add = |digest: Digest, used: &mut &[u64], hasher: &mut Hasher| {
        hasher.update(digest.hash());
        hasher.update(&digest.size().to_le_bytes());
        *used = &used[1..];
    };
    if used.first() == Some(&own_number) {
        return add(tree.digest, used, hasher);
    }
    for (number, entry) in tree.numbered_entries(own_number) {
        let Some(&next) = used.first().filter(|next| **next < own_number + tree.size.entries)
        else {
            return;
        };
        match &entry.node {
            Node::File(file) if next == number => add(file.digest, used, hasher),
            Node::Directory(child) if next < number + child.size.entries => {
                add_contents(child, number, used, hasher);
            }
            _ => {}
        }
    }
}
