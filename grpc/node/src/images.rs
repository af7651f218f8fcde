//! The container images in the settings: which directory holds the root file system of each, and
//! from which registries others come.

use crate::startup_report::StartupReport;
use action::container_images::{ContainerImages, ImageProcess, LocalImage};
use anyhow::{Context, bail};
use base::text_file::read_text_file;
use cache::StateDisk;
use config::{ImageRoot, SandboxSettings};
use fetch::images::{self, process::ProcessConfig};
use serde::Deserialize;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// A bundle of the Open Container Initiative has its root file system in the first, beside the
/// second.
const OCI_BUNDLE: (&str, &str) = ("rootfs", "config.json");
/// Only an OCI image layout has this file; its layers are archives.
const OCI_LAYOUT_FILE: &str = "oci-layout";

/// The part of a bundle's `config.json` that applies to actions.
#[derive(Deserialize)]
struct BundleConfig {
    process: Option<BundleProcess>,
}

#[derive(Deserialize)]
struct BundleProcess {
    env: Option<Vec<String>>,
    user: Option<BundleUser>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BundleUser {
    uid: u32,
    gid: u32,
}

/// The images that actions may ask for. Reports their names, if there are any. `disk` is for
/// those that are fetched, and `cpus` for the thread that does it.
///
/// # Errors
/// As [`check_images`]; or the thread can't be started.
pub(crate) fn open_images(
    report: &mut StartupReport,
    settings: &SandboxSettings,
    disk: StateDisk,
    cpus: &[usize],
) -> anyhow::Result<ContainerImages> {
    let names = check_images(settings)?;
    if !names.is_empty() {
        report.add("images", names);
    }
    let source = images::start_fetcher(settings, disk, cpus)?;
    let mut named = Vec::new();
    for (name, root) in &settings.images {
        let image = match root {
            ImageRoot::Directory(directory) => Some(open_image(directory)?),
            ImageRoot::Toolchain => None,
        };
        named.push((name.clone(), image));
    }
    Ok(ContainerImages::new(named, source))
}

/// The names of all images and registries, after a check of their directories.
///
/// # Errors
/// The first image that can't be used, and why; or a file with passwords that can't be read.
pub(crate) fn check_images(settings: &SandboxSettings) -> anyhow::Result<String> {
    for (name, root) in &settings.images {
        if let ImageRoot::Directory(directory) = root {
            open_image(directory).with_context(|| format!("sandbox.images: {name}"))?;
        }
    }
    if let Some(file) = &settings.image_credentials {
        images::credentials::find_login(file, "", "").context("sandbox.image_credentials")?;
    }
    let names = settings.images.iter().map(|(name, _)| name.clone());
    let registries = settings.image_registries.iter();
    let registries = registries.map(|registry| format!("{}/…", registry.name));
    Ok(names.chain(registries).collect::<Vec<_>>().join(", "))
}

/// Images that have neither `bin` nor `usr`: most likely the setting names the wrong directory.
pub fn images_without_programs(settings: &SandboxSettings) -> Vec<&str> {
    let images = settings.images.iter();
    let bare = images.filter(|(_, of)| {
        let ImageRoot::Directory(directory) = of else { return false };
        let root = image_root(directory);
        root.is_dir() && ["bin", "usr"].iter().all(|name| !root.join(name).exists())
    });
    bare.map(|(name, _)| name.as_str()).collect()
}

/// The root file system in a directory: the directory itself, or `rootfs` if it is an OCI bundle.
fn image_root(directory: &Path) -> PathBuf {
    let inner = directory.join(OCI_BUNDLE.0);
    let is_bundle = directory.join(OCI_BUNDLE.1).is_file() && inner.is_dir();
    if is_bundle { inner } else { directory.to_owned() }
}

fn open_image(directory: &Path) -> anyhow::Result<LocalImage> {
    let path = directory.display();
    let root = image_root(directory);
    let mut entries = fs::read_dir(&root).with_context(|| root.display().to_string())?;
    if directory.join(OCI_LAYOUT_FILE).is_file() {
        bail!(
            "{path} is an image with packed layers; unpack it, for example with `umoci unpack \
             --image {path}:TAG BUNDLE`, and use BUNDLE"
        );
    }
    if entries.next().is_none() {
        bail!("{path} is empty");
    }
    let process = match root == directory {
        true => ImageProcess::default(),
        false => {
            let file = directory.join(OCI_BUNDLE.1);
            read_bundle_process(&file, &root).with_context(|| file.display().to_string())?
        }
    };
    Ok(LocalImage { root, process, ..LocalImage::default() })
}

/// The environment and the user in the `config.json` of a bundle.
fn read_bundle_process(file: &Path, root: &Path) -> anyhow::Result<ImageProcess> {
    let BundleConfig { process } = serde_json::from_str(&read_text_file(file)?)?;
    let Some(BundleProcess { env, user }) = process else { return Ok(ImageProcess::default()) };
    let user = user.map(|BundleUser { uid, gid }| format!("{uid}:{gid}"));
    let has_directory = |home: &Path| root.join(home.strip_prefix("/").unwrap_or(home)).is_dir();
    Ok(ProcessConfig { env, user }.resolve(root, has_directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_a_root_or_a_bundle_and_nothing_packed() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        for directory in ["plain/usr", "plain/rootfs", "bundle/rootfs/usr", "packed/blobs", "none"]
        {
            fs::create_dir_all(at(directory)).unwrap();
        }
        for file in ["bundle/config.json", "packed/oci-layout", "file"] {
            fs::write(at(file), "{}").unwrap();
        }
        assert_eq!(image_root(&at("plain")), at("plain"));
        assert_eq!(image_root(&at("bundle")), at("bundle/rootfs"));
        for (image, wrong) in [
            ("plain", None),
            ("bundle", None),
            ("packed", Some("umoci unpack")),
            ("none", Some("is empty")),
            ("file", Some("Not a directory")),
            ("absent", Some("No such file")),
        ] {
            let error = open_image(&at(image)).err().map(|error| format!("{error:#}"));
            assert_eq!(error.is_some(), wrong.is_some(), "{image}: {error:?}");
            assert!(error.unwrap_or_default().contains(wrong.unwrap_or_default()), "{image}");
        }
    }
}
