//! What two actions must have in common for one to get the result of the other: the command, the
//! shape of the inputs, and the contents of the used ones.

use crate::{
    PreparedAction,
    inputs::tree::{Node, Tree},
};
use base::digest::{Digest, DigestFunction, HASH_BYTES, Hasher};
use sandbox::{EXEC_ROOT, SandboxLimits};

pub(crate) type Hash = [u8; HASH_BYTES];

/// Combines a hash of the toolchain with what else the node decides about an action's sandbox.
pub(super) fn environment_hash(
    action: &PreparedAction,
    limits: SandboxLimits,
    toolchain: &[u8],
) -> Vec<u8> {
    let directory = action.image.as_ref().filter(|it| it.digest.is_empty()).map(|it| &it.root);
    let outputs = action.outputs.paths.iter();
    let created: Vec<_> = outputs.map(|it| it.directory_to_create(&action.requester)).collect();
    let PreparedAction { timeout, resource_limits, sandbox, .. } = action;
    let text = format!(
        "{} {} {EXEC_ROOT} {directory:?} {created:?} {timeout:?} {resource_limits:?} {limits:?} \
         {sandbox:?}\0",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
    );
    Digest::of(&[text.as_bytes(), toolchain].concat()).hash().to_vec()
}

/// The hash of all names, modes and link targets. Each directory computes it once.
pub(super) fn shape(tree: &Tree) -> &Hash {
    tree.shape.get_or_init(|| {
        let mut bytes = Vec::new();
        for entry in &tree.entries {
            let (kind, detail): (u8, &[u8]) = match &entry.node {
                Node::File(file) if file.is_executable => (b'x', &[]),
                Node::File(_) => (b'f', &[]),
                Node::Symlink(target) => (b'l', target.as_bytes()),
                Node::Directory(child) => (b'd', shape(child)),
            };
            // Names and targets contain no NUL, and a hash has a fixed length.
            for part in [entry.name.as_bytes(), &[0, kind], detail, &[0]] {
                bytes.extend_from_slice(part);
            }
        }
        *Digest::of(&bytes).hash()
    })
}

/// The used files, and the directories of which every file counts, in ascending order of their
/// [numbers](Tree::numbered_entries). Trees of one shape have the same numbers.
#[derive(Debug)]
pub(crate) struct UsedInputs(pub(crate) Vec<u64>);

impl UsedInputs {
    pub(super) fn from_differences(differences: &[u64]) -> Self {
        let add = |sum: &mut u64, difference: &u64| {
            *sum = sum.saturating_add(*difference);
            Some(*sum)
        };
        Self(differences.iter().scan(0, add).collect())
    }

    pub(super) fn to_differences(&self) -> Vec<u64> {
        let previous = [&0].into_iter().chain(&self.0);
        self.0.iter().zip(previous).map(|(number, previous)| number - previous).collect()
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.0.binary_search(&number).is_ok()
    }

    /// The hash of their digests in `tree`.
    pub(super) fn contents(&self, tree: &Tree) -> Hash {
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
