//! Seeded random input trees that drift from one action to the next.

use bytes::Bytes;
use ringforge_tests::{action::InputTree, random_bytes};
use std::collections::BTreeMap;

#[derive(Clone)]
pub(crate) enum Input {
    File { content: Bytes, is_executable: bool },
    Symlink(String),
    Directory(Folder),
}

#[derive(Clone, Default)]
pub(crate) struct Folder(pub(crate) BTreeMap<String, Input>);

/// Generates and mutates trees. Names and contents repeat often.
pub(crate) struct Generator(std::vec::IntoIter<u8>);

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self(random_bytes(&format!("staging {seed}"), 1 << 18).to_vec().into_iter())
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        usize::from(u16::from_be_bytes([self.0.next().unwrap(), self.0.next().unwrap()])) % end
    }

    fn name(&mut self) -> String {
        format!("n{}", self.below(60))
    }

    fn leaf(&mut self) -> Input {
        let length = match self.below(100) {
            0..5 => return Input::Symlink(format!("../{}", self.name())),
            5..10 => 0,
            10 => 70_000,
            _ => 10,
        };
        let content =
            random_bytes(&self.below(if length > 10 { 3 } else { 99 }).to_string(), length);
        Input::File { content, is_executable: self.below(2) == 0 }
    }

    /// A tree with at most this many entries.
    pub(crate) fn folder(&mut self, mut entries: usize) -> Folder {
        let mut folder = Folder::default();
        while entries > 0 {
            let below =
                if entries > 30 || self.below(8) == 0 { self.below(entries) / 2 } else { 0 };
            let is_leaf = below == 0 && self.below(20) > 0;
            let input = if is_leaf { self.leaf() } else { Input::Directory(self.folder(below)) };
            folder.0.insert(self.name(), input);
            entries -= below + 1;
        }
        folder
    }

    /// A random directory, more often near the root.
    fn pick<'a>(&mut self, folder: &'a mut Folder) -> &'a mut Folder {
        let is_directory = |input: &&mut Input| matches!(input, Input::Directory(_));
        let count = folder.0.values_mut().filter(is_directory).count();
        if count == 0 || self.below(3) == 0 {
            return folder;
        }
        match folder.0.values_mut().filter(is_directory).nth(self.below(count)) {
            Some(Input::Directory(child)) => self.pick(child),
            _ => unreachable!(),
        }
    }

    pub(crate) fn mutate(&mut self, root: &mut Folder) {
        let (name, choice) = (self.name(), self.below(12));
        let input = match choice {
            0 => {
                let old = Input::Directory(std::mem::take(root));
                root.0.insert(name, old);
                return;
            }
            // A directory in two places.
            1 | 2 => Input::Directory(self.pick(root).clone()),
            3 => Input::Directory(std::mem::take(self.pick(root))),
            4 => Input::Directory(self.folder(200)),
            5 => Input::Directory(self.folder(5)),
            _ => self.leaf(),
        };
        if root.entries() > 2000 && choice <= 2 {
            return;
        }
        let folder = self.pick(root);
        // Often in the place of another entry, which may have another type.
        let existing = folder.0.keys().nth(self.below(2 * folder.0.len() + 1)).cloned();
        match (choice, existing) {
            (9.., Some(existing)) => folder.0.remove(&existing),
            (_, existing) => folder.0.insert(existing.unwrap_or(name), input),
        };
    }
}

impl Folder {
    pub(crate) fn entries(&self) -> usize {
        let size = |input: &Input| if let Input::Directory(d) = input { d.entries() } else { 1 };
        1 + self.0.values().map(size).sum::<usize>()
    }

    pub(crate) fn input_tree(&self) -> InputTree {
        self.0.iter().fold(InputTree::new(), |tree, (name, input)| match input.clone() {
            Input::File { content, is_executable: true } => tree.executable(name, content),
            Input::File { content, .. } => tree.file(name, content),
            Input::Symlink(target) => tree.symlink(name, &target),
            Input::Directory(folder) => tree.directory(name, folder.input_tree()),
        })
    }
}
