//! The sparse file that holds a slot's diff layers as EROFS images.
//!
//! Its root directory lists a layer for each action of a [shared mount](super::shared_mount), at
//! fixed offsets that are still holes. The kernel reads an inode only when it is looked up, and
//! each offset is written once, so it never caches stale data. Only the newest layer takes space.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use crate::overlay::{
    erofs::LayerImage,
    shared_mount::{ACTIONS_MAX, action_directory},
};

/// With [`ACTIONS_MAX`], this keeps inode numbers within the 32 bits that an inode has for them.
const LAYER_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug)]
pub(super) struct ImageFile {
    file: File,
    header_bytes: u64,
    has_layer: bool,
}

impl ImageFile {
    /// # Errors
    /// As open(2), write(2).
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let layers =
            (0..ACTIONS_MAX).map(|index| (action_directory(index), Self::layer_offset(index)));
        let header = LayerImage::header(layers, Self::layer_offset(ACTIONS_MAX));
        file.write_all_at(&header, 0)?;
        Ok(Self { file, header_bytes: header.len() as u64, has_layer: false })
    }

    /// The offset for which the layer of an action has to be encoded.
    pub(super) const fn layer_offset(index: u64) -> u64 {
        (index + 1) * LAYER_BYTES_MAX
    }

    /// Replaces the previous layer.
    ///
    /// # Errors
    /// As ftruncate(2), write(2).
    pub(super) fn write_layer(&mut self, offset: u64, image: &[u8]) -> io::Result<()> {
        if image.len() as u64 > LAYER_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.discard_layer()?;
        self.has_layer = true;
        self.file.write_all_at(image, offset)
    }

    /// # Errors
    /// As ftruncate(2).
    pub(super) fn discard_layer(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.has_layer) {
            true => self.file.set_len(self.header_bytes),
            false => Ok(()),
        }
    }
}
