//! What the store writes beside the root file system of an image.

use crate::images::{
    process::ProcessConfig,
    reference::{DIGEST_ALGORITHM, is_digest},
    store::Layer,
    unpack::ensure_directory,
};
use action::container_images::LocalImage;
use base::state_file::replace_file_synced;
use cache::DiskRoot;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    io::{self, Write},
    path::Path,
};

pub(super) const ROOT_NAME: &str = "rootfs";
pub(super) const LAYER_PREFIX: &str = "layer-";
const RECORD_NAME: &str = "image.json";
/// The only record of versions that unpacked each image by itself. They discard an image without
/// it, so a downgrade does not miscount shared layers.
const SIZE_NAME: &str = "size";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ImageRecord {
    /// Disk space of the image without its layers.
    pub(super) bytes: u64,
    layers: Vec<LayerRecord>,
    /// `None` until the configuration of an image of an earlier version has been fetched.
    pub(super) config: Option<ProcessConfig>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LayerRecord {
    /// The name of its directory.
    name: String,
    bytes: u64,
}

impl ImageRecord {
    pub(super) fn new<'a>(
        bytes: u64,
        layers: impl Iterator<Item = &'a Layer>,
        config: ProcessConfig,
    ) -> Self {
        let layers = layers.map(|layer| {
            let name = layer.directory.file_name().unwrap_or_default().to_string_lossy().into();
            LayerRecord { name, bytes: layer.bytes }
        });
        Self { bytes, layers: layers.collect(), config: Some(config) }
    }

    /// The digest and the record of the complete image in a directory.
    pub(super) fn read(directory: &Path) -> Option<(String, Self)> {
        let digest = digest_in_name(directory.file_name()?.to_str()?)?;
        if let Ok(text) = fs::read(directory.join(RECORD_NAME)) {
            return Some((digest, serde_json::from_slice(&text).ok()?));
        }
        let bytes = fs::read_to_string(directory.join(SIZE_NAME)).ok()?.parse().ok()?;
        Some((digest, Self { bytes, layers: Vec::new(), config: None }))
    }

    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        replace_json(&directory.join(RECORD_NAME), self)
    }

    /// The image's layers in the directory of the store; `None` if one is missing.
    pub(super) fn find_layers(&self, store: &Path) -> Option<Vec<Layer>> {
        let find = |LayerRecord { name, bytes }: &LayerRecord| {
            let digest = digest_in_name(name.strip_prefix(LAYER_PREFIX)?)?;
            let directory = store.join(name);
            directory.is_dir().then_some(Layer { digest, directory, bytes: *bytes })
        };
        self.layers.iter().map(find).collect()
    }

    /// The image in `directory` as actions get it. Creates its home directory if it is missing.
    pub(super) fn describe(&self, disk: &DiskRoot, directory: &Path, digest: &str) -> LocalImage {
        let root = directory.join(ROOT_NAME);
        let prepare_home = |home: &Path| ensure_directory(&root, home).is_ok();
        let process = self.config.as_ref().map(|config| config.resolve(&root, prepare_home));
        LocalImage {
            root,
            digest: digest.to_owned(),
            process: process.unwrap_or_default(),
            disk: Some(disk.clone()),
            ..LocalImage::default()
        }
    }
}

/// The digest in `HASH-ID`.
fn digest_in_name(name: &str) -> Option<String> {
    Some(format!("{DIGEST_ALGORITHM}{}", name.split_once('-')?.0)).filter(|text| is_digest(text))
}

/// Replaces a file atomically.
pub(super) fn replace_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace_file_synced(path, |file| file.write_all(&serde_json::to_vec(value)?))
}
