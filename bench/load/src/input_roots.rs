//! Input roots of actions. Equal arguments give equal input roots, so that a server can reuse what
//! it has.

use std::collections::HashSet;

use proto::reapi;

use crate::{
    payload::{Blob, PayloadSequence, Seed},
    rows::{InputRootChange, OperationKind},
    setup::{ServerSetup, encode_message},
};

/// Files of one input directory; more inputs make more directories.
const DIRECTORY_FILES: usize = 100;
/// Subdirectories of one directory; more of them make more levels.
const DIRECTORY_CHILDREN: usize = 10;
/// Length of an input file, in bytes.
const INPUT_LEN: usize = 64;

/// Adds the files and directories of an input root to `blobs` and returns the root's digest. If
/// `changed(n)` is some number, the first file of directory `n` is the changed file with that
/// number.
pub(crate) fn input_root(
    seed: Seed,
    inputs: usize,
    changed: &dyn Fn(usize) -> Option<u64>,
    blobs: &mut Vec<Blob>,
) -> reapi::Digest {
    let bytes = |lane, number| Blob::whole(seed.bytes(lane, number, INPUT_LEN));
    let mut level = Vec::new();
    for (directory, first) in (0..inputs).step_by(DIRECTORY_FILES).enumerate() {
        let mut files = Vec::new();
        for number in first..inputs.min(first + DIRECTORY_FILES) {
            let blob = match changed(directory).filter(|_| number == first) {
                Some(number) => bytes(PayloadSequence::Changed(inputs), number),
                None => bytes(PayloadSequence::Input(inputs), number as u64),
            };
            files.push(reapi::FileNode {
                name: format!("file{number:05}.h"),
                digest: Some(blob.digest.clone()),
                ..Default::default()
            });
            blobs.push(blob);
        }
        level.push(reapi::Directory { files, ..Default::default() });
    }
    while level.len() > 1 {
        level =
            level.chunks(DIRECTORY_CHILDREN).map(|group| parent_directory(group, blobs)).collect();
    }
    let root = Blob::whole(encode_message(&level.pop().unwrap_or_default()));
    let digest = root.digest.clone();
    blobs.push(root);
    digest
}

fn parent_directory(children: &[reapi::Directory], blobs: &mut Vec<Blob>) -> reapi::Directory {
    let mut directories = Vec::new();
    for (number, child) in children.iter().enumerate() {
        let blob = Blob::whole(encode_message(child));
        let digest = Some(blob.digest.clone());
        directories.push(reapi::DirectoryNode { name: format!("dir{number:03}"), digest });
        blobs.push(blob);
    }
    reapi::Directory { directories, ..Default::default() }
}

/// The input roots of a row's actions.
pub(crate) struct InputRoots {
    inputs: usize,
    change: InputRootChange,
    /// The root of all actions, if they share one.
    shared_root: reapi::Digest,
    /// Hashes of the blobs that the server already has.
    stored_hashes: HashSet<String>,
}

impl InputRoots {
    /// The input roots of a row; `same` is already stored.
    pub(crate) fn new(setup: &ServerSetup, kind: OperationKind, same: reapi::Digest) -> Self {
        let (inputs, tree) = match kind {
            OperationKind::Execute { inputs, tree } => (inputs, tree),
            _ => (1, InputRootChange::Unchanged),
        };
        let mut blobs = Vec::new();
        if tree != InputRootChange::Unchanged {
            input_root(setup.seed, inputs, &|_| None, &mut blobs);
        }
        let stored = blobs.into_iter().map(|blob| blob.digest.hash).collect();
        Self { inputs, change: tree, shared_root: same, stored_hashes: stored }
    }

    /// The input root of action `number`; blobs that must be stored for it are added to `blobs`.
    pub(crate) fn next_root(
        &self,
        seed: Seed,
        number: u64,
        blobs: &mut Vec<Blob>,
    ) -> reapi::Digest {
        if self.change == InputRootChange::Unchanged {
            return self.shared_root.clone();
        }
        let leaves = self.inputs.div_ceil(DIRECTORY_FILES) as u64;
        let (first, directory) = (number * leaves, number % leaves);
        let one = |number: usize| (number as u64 == directory).then_some(first);
        let all = |number: usize| Some(first + number as u64);
        let changed: &dyn Fn(usize) -> Option<u64> =
            if self.change == InputRootChange::OneFile { &one } else { &all };
        let mut new_blobs = Vec::new();
        let root = input_root(seed, self.inputs, changed, &mut new_blobs);
        new_blobs.retain(|blob| !self.stored_hashes.contains(&blob.digest.hash));
        blobs.append(&mut new_blobs);
        root
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    #[test]
    fn an_input_root_names_each_input_once_and_in_order() {
        for (inputs, directories, below_root) in
            [(1, 0, 0), (100, 0, 0), (101, 2, 2), (1000, 10, 10), (1001, 13, 2), (10_000, 110, 10)]
        {
            let mut blobs = Vec::new();
            let root = input_root(Seed(1), inputs, &|_| None, &mut blobs);
            assert_eq!(blobs.len(), inputs + directories + 1, "{inputs}");
            let last = blobs.last().unwrap();
            assert_eq!(last.digest, root);
            let message = reapi::Directory::decode(last.pieces[0].clone()).unwrap();
            assert_eq!(message.directories.len(), below_root);
            assert!(message.directories.is_sorted_by(|one, two| one.name < two.name));
            assert!(message.files.is_sorted_by(|one, two| one.name < two.name));
        }
    }

    #[test]
    fn a_changed_file_changes_what_is_above_it_and_nothing_else() {
        let blobs = |changed: &dyn Fn(usize) -> Option<u64>| {
            let mut blobs = Vec::new();
            input_root(Seed(1), 10_000, changed, &mut blobs);
            blobs.into_iter().map(|blob| blob.digest.hash).collect::<Vec<_>>()
        };
        let (same, one) = (blobs(&|_| None), blobs(&|number| (number == 7).then_some(3)));
        let differ = same.iter().zip(&one).filter(|(same, one)| same != one).count();
        // The file, its directory, the group, the root.
        assert_eq!(differ, 4);
        assert_eq!(one, blobs(&|number| (number == 7).then_some(3)));
        let all = blobs(&|number| Some(number as u64));
        assert_eq!(same.iter().zip(&all).filter(|(same, all)| same != all).count(), 211);
    }
}
