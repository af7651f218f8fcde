//! The file `DISK`: the ID of its disk, and a copy of the manifest.
//!
//! ```text
//! file = half · half
//! half = length of the JSON (4) · its crc (4) · JSON · padding to 32 KiB
//! ```
//!
//! The halves are overwritten one after the other. So an update needs no free space, and one half
//! is intact after a crash or with a bad block.

use crate::{disks::manifest::Manifest, shard::StoreLayout};
use bytes::{Buf, BufMut};
use runtime::{
    device::is_damage,
    file_system::{File, FileSystem},
};
use serde::{Deserialize, Serialize};
use std::io;

const HALF_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 8;

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DiskLabel {
    pub(super) id: u64,
    /// `None` on a disk that is being added.
    pub(super) manifest: Option<Manifest>,
}

impl DiskLabel {
    /// `None` if the file is missing or damaged.
    pub(super) fn read(files: &FileSystem, layout: &StoreLayout) -> io::Result<Option<Self>> {
        let file = match files.open(&layout.manifest_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_damage(&error) => {
                return Ok(None);
            }
            opened => opened?,
        };
        // The first half is never the older one.
        for position in [0, HALF_BYTES as u64] {
            match read_half(&file, position) {
                Ok(None) => {}
                Err(error) if is_damage(&error) => {}
                read => return read,
            }
        }
        tracing::error!(file = %layout.manifest_path().display(), "the disk's label is damaged");
        Ok(None)
    }

    /// Makes the label durable.
    pub(super) fn write(&self, files: &FileSystem, layout: &StoreLayout) -> io::Result<()> {
        let (json, mut half) = (serde_json::to_vec(self)?, Vec::new());
        if HEADER_BYTES + json.len() > HALF_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        half.put_u32_le(json.len() as u32);
        half.put_u32_le(crc32fast::hash(&json));
        half.put_slice(&json);
        // Whole pages are written without reading them first.
        half.resize(half.len().next_multiple_of(4096), 0);
        let overwritten = files.open_to_write(&layout.manifest_path()).and_then(|file| {
            [0, HALF_BYTES as u64].into_iter().try_for_each(|position| {
                file.write_all_at(&half, position)?;
                file.fdatasync()
            })
        });
        overwritten.or_else(|_| {
            half.resize(HALF_BYTES, 0);
            // A bare mount point lacks this directory.
            let file = files.create_unnamed(&layout.segments_directory())?;
            file.write_all_at(&half.repeat(2), 0)?;
            file.fdatasync()?;
            files.name_file_over(&file, &layout.manifest_path())?;
            files.open(layout.root())?.fsync_directory()
        })
    }
}

fn read_half(file: &File, position: u64) -> io::Result<Option<DiskLabel>> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, position)?;
    let (length, crc) = ((&header[..]).get_u32_le() as usize, (&header[4..]).get_u32_le());
    let mut json = vec![0; length.min(HALF_BYTES - HEADER_BYTES)];
    file.read_exact_at(&mut json, position + HEADER_BYTES as u64)?;
    let label =
        serde_json::from_slice::<DiskLabel>(&json).ok().filter(|_| crc32fast::hash(&json) == crc);
    Ok(label.filter(|label| label.manifest.as_ref().is_none_or(Manifest::is_valid)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::settings::store::{DISK_PATH_BYTES_MAX, DISKS_MAX};
    use std::{fs, path::PathBuf};

    #[test]
    fn the_largest_label_survives_damage_to_either_half() {
        let directory = tempfile::tempdir().unwrap();
        let (files, layout) = (FileSystem::real(), StoreLayout::new(directory.path()));
        fs::create_dir(layout.segments_directory()).unwrap();
        let path = |number: usize| PathBuf::from(format!("{number:0DISK_PATH_BYTES_MAX$}"));
        let mut manifest = Manifest::new();
        let ids: Vec<_> =
            (0..2 * DISKS_MAX).map(|at| manifest.admit(None, &path(at), u64::MAX)).collect();
        manifest.homes.fill(Some((ids[0], u32::MAX - 1)));
        manifest.disks.iter_mut().for_each(|entry| entry.generation_min = u64::MAX);
        let label = DiskLabel { id: ids[0], manifest: Some(manifest) };
        assert_eq!(DiskLabel::read(&files, &layout).unwrap(), None);
        for (damaged, is_read) in
            [(&[9][..], true), (&[HALF_BYTES + 9], true), (&[1, HALF_BYTES + 5], false)]
        {
            label.write(&files, &layout).unwrap();
            let mut bytes = fs::read(layout.manifest_path()).unwrap();
            damaged.iter().for_each(|at| bytes[*at] ^= 0x55);
            fs::write(layout.manifest_path(), bytes).unwrap();
            assert_eq!(DiskLabel::read(&files, &layout).unwrap(), is_read.then(|| label.clone()));
        }
    }
}
