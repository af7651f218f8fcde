//! The files of the history: one for each build, in the directory of the store.

use crate::atomic_file::replace_file;
use crate::builds::BuildKey;
use base::digest::Digest;
use prost::Message;
use proto::node::StoredBuild;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub(crate) struct BuildFiles {
    directory: PathBuf,
}

impl BuildFiles {
    pub(super) const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Reads all builds, and passes each on with its size. Removes files that are none.
    pub(crate) fn read_all(&self, mut add: impl FnMut(StoredBuild, u64)) {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        for path in paths {
            match read(&path) {
                Ok(Some((build, bytes))) if self.path_of(&build) == path => add(build, bytes),
                // Earlier versions named all files by the ID alone.
                Ok(Some((build, bytes))) if self.path_by_id(&build) == path => {
                    if fs::rename(&path, self.path_of(&build)).is_ok() {
                        add(build, bytes);
                    }
                }
                // A node that was killed leaves a part. Nothing else depends on it.
                Ok(_) => drop(fs::remove_file(&path)),
                // The next start may be able to read it.
                Err(error) => {
                    let path = path.display();
                    tracing::warn!(%path, %error, "the history of a build can't be read");
                }
            }
        }
    }

    pub(super) fn read(&self, key: BuildKey<'_>) -> Option<StoredBuild> {
        read(&self.path(key)).ok().flatten().map(|(build, _)| build)
    }

    /// Writes a build in place of what was known of it before. Returns the size of the file.
    pub(super) fn write(&self, build: &StoredBuild) -> io::Result<u64> {
        let (path, bytes) = (self.path_of(build), build.encode_to_vec());
        replace_file(&path, &bytes)?;
        Ok(bytes.len() as u64)
    }

    pub(crate) fn remove(&self, key: BuildKey<'_>) {
        // An error means that it was never written.
        drop(fs::remove_file(self.path(key)));
    }

    fn path_of(&self, build: &StoredBuild) -> PathBuf {
        self.path(BuildKey::of(&build.summary.clone().unwrap_or_default()))
    }

    fn path_by_id(&self, build: &StoredBuild) -> PathBuf {
        let id = build.summary.as_ref().map_or("", |summary| &summary.id);
        self.path(BuildKey { id, instance: Some("") })
    }

    /// Clients choose the IDs, so a file is named by a hash. An ID has no control characters.
    pub(super) fn path(&self, BuildKey { id, instance }: BuildKey<'_>) -> PathBuf {
        let name = match instance {
            Some("") => id.to_owned(),
            Some(instance) => format!("{id}\0{instance}"),
            None => format!("{id}\0"),
        };
        self.directory.join(Digest::of(name.as_bytes()).hex())
    }
}

/// Reads a build, and the size of its file; `None` where the file holds no build.
fn read(path: &Path) -> io::Result<Option<(StoredBuild, u64)>> {
    let bytes = fs::read(path)?;
    let build = StoredBuild::decode(&*bytes).ok();
    Ok(build.map(|build| (build, bytes.len() as u64)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_an_earlier_version_is_found_by_id_and_instance() {
        let directory = tempfile::tempdir().unwrap();
        let files = BuildFiles::new(directory.path().to_owned());
        let key = BuildKey { id: "one", instance: Some("red") };
        let build = StoredBuild { summary: Some(key.to_summary()), ..StoredBuild::default() };
        fs::write(directory.path().join(Digest::of(b"one").hex()), build.encode_to_vec()).unwrap();
        let mut builds = Vec::new();
        files.read_all(|build, _| builds.push(build));
        assert_eq!(builds, [files.read(key).unwrap()]);
        assert_eq!(files.read(BuildKey { instance: Some(""), ..key }), None);
    }

    #[test]
    fn damaged_files_are_removed_and_unreadable_ones_stay() {
        let directory = tempfile::tempdir().unwrap();
        let files = BuildFiles::new(directory.path().to_owned());
        files.write(&StoredBuild::default()).unwrap();
        let [damaged, unreadable] =
            ["damaged", "unreadable"].map(|name| directory.path().join(name));
        fs::write(&damaged, b"\xff").unwrap();
        std::os::unix::fs::symlink("nowhere", &unreadable).unwrap();
        let mut builds = 0;
        files.read_all(|_, _| builds += 1);
        assert_eq!(builds, 1);
        assert!(fs::symlink_metadata(&damaged).is_err());
        assert!(fs::symlink_metadata(&unreadable).is_ok());
    }
}
