//! Moves the parts of an exec root into the pool. The rest is removed with the exec root.
//!
//! A large file that is too light to be a part stays in a directory that came from the pool, so
//! that a toolchain needs few renames. In a new directory it is pooled by itself, because each link
//! or test has another selection of libraries.

use crate::inputs::{
    directories::{DirectoryOwner, open_directory},
    footprint::Footprint,
    input_cache::pool::{
        InputPool,
        part::{Age, Part, Record, Stamp},
    },
    tree::{Node, Tree},
    tree_writer::InputTime,
};
use rustix::fd::{AsFd, BorrowedFd};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

/// Names parts. The parts of a pool may outlast the creation of the next one.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// An exec root whose inputs can go back to the pool.
#[derive(Debug)]
pub(crate) struct PooledRoot {
    pub(super) name: String,
    pub(super) tree: Arc<Tree>,
    pub(super) record: Record,
    pub(super) owner: DirectoryOwner,
    pub(super) time: InputTime,
    pub(super) age: Age,
    /// How often the store had lost a blob when the inputs were staged.
    pub(super) generation: u64,
}

/// The work that is left for [`InputPool::clean_up`].
#[derive(Debug, Default)]
pub(crate) struct ReleasedParts {
    unchecked: Vec<Arc<Part>>,
    evicted: Vec<Arc<Part>>,
}

impl InputPool {
    /// Offers the inputs of an ended action to others. No process may have any of them open.
    pub(crate) fn release(&self, root: PooledRoot) -> ReleasedParts {
        let PooledRoot { name, tree, record, owner, time, age, generation } = root;
        let mut release = Release { pool: self, owner, time, age, parts: Vec::new() };
        let node = Node::Directory(tree);
        release.entry(self.exec_roots.as_fd(), &name, &node, &mut Some(record), false);
        ReleasedParts {
            evicted: self.insert(&release.parts, generation, age),
            unchecked: release.parts,
        }
    }

    /// The worker does this itself, so that cleanup can't fall behind.
    pub(crate) fn clean_up(&self, released: &ReleasedParts) {
        self.remove(&released.evicted);
        // The next action may already be checking them from the other end.
        released.unchecked.iter().rev().for_each(|part| part.check_unless_busy(self));
    }
}

struct Release<'a> {
    pool: &'a InputPool,
    owner: DirectoryOwner,
    time: InputTime,
    age: Age,
    parts: Vec<Arc<Part>>,
}

impl Release<'_> {
    /// Moves the parts at and below an entry, and returns their footprint. What can't be moved
    /// stays where it is: the action may have done anything to it.
    fn entry(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &str,
        node: &Node,
        entry: &mut Option<Record>,
        keeps_files: bool,
    ) -> Footprint {
        let mut moved = Footprint::default();
        let Some(record) = entry else { return moved };
        let is_part = match node {
            Node::Directory(tree) => {
                let keeps_files = if tree.is_part() { record.is_reused } else { keeps_files };
                if (tree.has_parts || !keeps_files && tree.size.large_bytes > 0)
                    && let Ok(directory) = open_directory(parent, name)
                {
                    moved = Footprint::sum(record.entries_of(tree).map(|(name, node, entry)| {
                        self.entry(directory.as_fd(), name, node, entry, keeps_files)
                    }));
                }
                tree.is_part()
            }
            // Renaming changes the stamp, so a file is checked before.
            Node::File(file) => {
                (node.is_part() || file.is_large() && !keeps_files)
                    && Stamp::at(parent, name) == Ok(record.stamp)
            }
            Node::Symlink(_) => false,
        };
        if is_part {
            let whole = Footprint::of_copy(&node.size());
            if self.move_part(parent, name, node, entry, whole.minus(moved)).is_some() {
                return whole;
            }
        }
        moved
    }

    fn move_part(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &str,
        node: &Node,
        entry: &mut Option<Record>,
        footprint: Footprint,
    ) -> Option<()> {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let directory = self.pool.directory.as_fd();
        rustix::fs::renameat(parent, name, directory, id.to_string()).ok()?;
        let mut record = entry.take()?;
        if node.directory().is_none() {
            // After an error the check fails.
            record.stamp = Stamp::at(directory, &id.to_string()).unwrap_or_default();
        }
        self.parts.push(Arc::new(Part {
            id,
            node: node.clone(),
            owner: self.owner,
            time: self.time,
            footprint,
            age: self.age,
            released: self.pool.clock.now(),
            is_reused: record.is_reused,
            is_checked: AtomicBool::new(false),
            record: Some(record).into(),
        }));
        Some(())
    }
}
