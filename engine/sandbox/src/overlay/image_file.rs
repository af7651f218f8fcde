//! The sparse file that holds a slot's diff layers as EROFS images.
//!
//! The kernel logs a line for each EROFS mount, so one mount serves many actions. Its root
//! directory lists layers at fixed offsets that are still holes. The kernel reads an inode only
//! when it is looked up, and each offset is written once, so it never caches stale data. Only the
//! newest layer takes space.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use crate::overlay::erofs::LayerImage;

/// The product of these keeps inode numbers within the 32 bits that old programs can stat(2).
const LAYERS: u64 = 500;
const LAYER_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug)]
pub(super) struct ImageFile {
    file: File,
    header_bytes: u64,
    /// Layers that were written.
    used: u64,
    has_layer: bool,
}

const fn layer_offset(index: u64) -> u64 {
    (index + 1) * LAYER_BYTES_MAX
}

impl ImageFile {
    /// # Errors
    /// As open(2), write(2).
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let header = LayerImage::header((0..LAYERS).map(layer_offset), layer_offset(LAYERS));
        file.write_all_at(&header, 0)?;
        Ok(Self { file, header_bytes: header.len() as u64, used: 0, has_layer: false })
    }

    pub(super) const fn is_used_up(&self) -> bool {
        self.used == LAYERS
    }

    /// The offset for which the next layer has to be encoded.
    pub(super) const fn next_offset(&self) -> u64 {
        layer_offset(self.used)
    }

    /// Replaces the previous layer, and returns the name of the new one in the file system.
    ///
    /// # Errors
    /// As ftruncate(2), write(2).
    pub(super) fn write_layer(&mut self, image: &[u8]) -> io::Result<u64> {
        if image.len() as u64 > LAYER_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.discard_layer()?;
        let index = self.used;
        (self.used, self.has_layer) = (index + 1, true);
        self.file.write_all_at(image, layer_offset(index))?;
        Ok(index)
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
