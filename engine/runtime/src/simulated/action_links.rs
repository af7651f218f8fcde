//! Hard links from actions to the store's files. They are not store system calls.

use crate::simulated::SimulatedMachine;
use rustix::io::Errno;
use std::{io, path::Path};

/// A link that an action has until this is dropped.
#[derive(Debug)]
pub struct ActionLink {
    world: SimulatedMachine,
    inode: u64,
    boot: u64,
}

impl SimulatedMachine {
    /// Links a file for an action.
    pub fn link_for_action(&self, path: &Path) -> io::Result<ActionLink> {
        let mut kernel = self.kernel();
        let inode_number = kernel.disk.find(path).ok_or(Errno::NOENT)?;
        kernel.check_link_limit(inode_number)?;
        kernel.disk.inode(inode_number)?.action_links += 1;
        Ok(ActionLink { world: self.clone(), inode: inode_number, boot: kernel.process })
    }
}

impl ActionLink {
    /// What the action reads.
    pub fn content(&self) -> Vec<u8> {
        let mut kernel = self.world.kernel();
        kernel.disk.inode(self.inode).map_or(Vec::new(), |inode| inode.bytes().to_vec())
    }
}

impl Drop for ActionLink {
    fn drop(&mut self) {
        let mut kernel = self.world.kernel();
        if kernel.process == self.boot
            && let Ok(inode) = kernel.disk.inode(self.inode)
        {
            inode.action_links -= 1;
        }
    }
}
