//! What it costs to write entries into a layer: time, and space.

use crate::inputs::tree::{BLOCK_BYTES, TreeSize};
use sandbox::{LayerMedium, OverlayKind};

/// Copying this much takes about as long as creating a file.
const BYTES_PER_ENTRY: u64 = 16 << 10;
/// The kernel's inode and directory entry of a file in a tmpfs.
const MEMORY_BYTES_PER_ENTRY: u64 = 1024;
/// An inode and a directory entry on disk.
const DISK_BYTES_PER_ENTRY: u64 = 320;
/// A larger diff layer is written to disk. Each running action may have one in memory.
const DIFF_MEMORY_BYTES_MAX: u64 = 32 << 20;

impl TreeSize {
    /// The large files that are copied, because this kind of overlay has no stubs.
    const fn copied_large_bytes(&self, kind: OverlayKind) -> u64 {
        match kind {
            OverlayKind::Privileged => 0,
            OverlayKind::UserNamespace => self.large_bytes,
        }
    }

    /// The time to write it, in units of one entry.
    pub(super) const fn weight(&self, kind: OverlayKind) -> u64 {
        self.entries + self.copied_large_bytes(kind) / BYTES_PER_ENTRY
    }

    /// The bytes that it takes in a layer.
    pub(super) const fn space(&self, kind: OverlayKind, medium: LayerMedium) -> u64 {
        let metadata = match medium {
            LayerMedium::Memory => self.entries * MEMORY_BYTES_PER_ENTRY,
            LayerMedium::Disk => {
                self.entries * DISK_BYTES_PER_ENTRY + self.directories * BLOCK_BYTES
            }
        };
        (metadata + self.small_bytes).saturating_add(self.copied_large_bytes(kind))
    }

    /// Where a diff layer of this size is written.
    pub(super) const fn diff_medium(&self, kind: OverlayKind) -> LayerMedium {
        match self.space(kind, LayerMedium::Memory) {
            ..=DIFF_MEMORY_BYTES_MAX => LayerMedium::Memory,
            _ => LayerMedium::Disk,
        }
    }
}
