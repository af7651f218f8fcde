//! A node's replica of the [`SharedState`], in `tokens.shared`, and what it knows about that file,
//! in `tokens.stamp`. All functions block.

use crate::auth::{
    credentials::files::{CredentialFileError, read_text},
    shared_state::SharedState,
};
use anyhow::Context;
use base::state_file::rewrite_private_file;
use config::{AuthSettings, grants::Grant};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

#[derive(Clone)]
pub struct SharedFile(pub PathBuf);

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    /// The birth and modification time of the file while it had all revocations. No copy has both.
    file_id: Option<[SystemTime; 2]>,
    /// The digest of the state that is about to replace that file.
    next_digest: Option<String>,
    /// Whether the file was replaced, and the node has not caught up since.
    is_restored: bool,
    /// `auth.grants` as this node last saw it.
    grants: Option<BTreeSet<String>>,
}

impl SharedFile {
    pub fn beside(tokens: &Path) -> Self {
        Self(tokens.with_added_extension("shared"))
    }

    /// `None` if the operator manages the tokens of each node.
    pub fn find(settings: &AuthSettings) -> Option<Self> {
        settings.tokens.as_deref().map(Self::beside).filter(Self::exists)
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.try_exists().unwrap_or(true)
    }

    pub fn read(&self) -> Result<SharedState, CredentialFileError> {
        SharedState::decode(&read_text(&self.0)?).map_err(|error| {
            let why = "it is damaged: copy the file from another node".to_owned();
            CredentialFileError::BadLine(self.0.clone(), error.line(), why)
        })
    }

    /// Whether the node has caught up as a storage node, and only ringforge has written the file
    /// since. A restored backup may lack revocations that the node has acknowledged.
    pub fn is_original(&self) -> bool {
        let stamp = self.read_stamp();
        stamp.file_id.is_some() && self.matches(&stamp)
    }

    fn matches(&self, stamp: &Stamp) -> bool {
        let is_next = |digest: &String| self.read().is_ok_and(|state| state.digest() == *digest);
        stamp.file_id == self.file_id() || stamp.next_digest.as_ref().is_some_and(is_next)
    }

    /// Whether the last change has found a copy in place of the file that the node wrote.
    pub fn is_restored(&self) -> bool {
        self.read_stamp().is_restored
    }

    /// The change time stands in for a birth time, though `chown` changes it too.
    fn file_id(&self) -> Option<[SystemTime; 2]> {
        let file = fs::metadata(&self.0).ok()?;
        let changed = UNIX_EPOCH + Duration::new(file.ctime() as u64, file.ctime_nsec() as u32);
        Some([file.created().unwrap_or(changed), file.modified().ok()?])
    }

    fn read_stamp(&self) -> Stamp {
        let bytes = fs::read(self.0.with_extension("stamp")).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// `is_original` is the new value of [`Self::is_original`], if that changes.
    pub fn merge(
        &self,
        other: &SharedState,
        is_original: Option<bool>,
    ) -> anyhow::Result<SharedState> {
        self.update_with_stamp(|stored, stamp| {
            stored.merge(other);
            stamp.file_id = is_original.map_or(stamp.file_id, |it| it.then_some([UNIX_EPOCH; 2]));
            stamp.is_restored &= is_original.is_none();
            Ok(())
        })
    }

    /// Adds to the state how `configured` differs from the previous call's.
    pub fn note_grants(&self, configured: &[Grant]) -> anyhow::Result<SharedState> {
        let after: BTreeSet<String> = configured.iter().map(|it| it.text().to_owned()).collect();
        self.update_with_stamp(|stored, stamp| {
            // A backup that was unpacked over the files is no edit.
            if let Some(before) = stamp.grants.as_ref().filter(|_| !stamp.is_restored) {
                stored.change_grants(before, &after);
            }
            stamp.grants = Some(after);
            Ok(())
        })
    }

    /// Returns the new state.
    pub fn update(
        &self,
        change: impl FnOnce(&mut SharedState) -> anyhow::Result<()>,
    ) -> anyhow::Result<SharedState> {
        self.update_with_stamp(|state, _| change(state))
    }

    /// Commands and the node wait for each other here. A stamp with a file ID gets the new one.
    fn update_with_stamp(
        &self,
        change: impl FnOnce(&mut SharedState, &mut Stamp) -> anyhow::Result<()>,
    ) -> anyhow::Result<SharedState> {
        let failed = || format!("can't write {}", self.0.display());
        let path = std::path::absolute(&self.0)?;
        let directory = File::open(path.parent().unwrap_or(&path)).with_context(failed)?;
        directory.lock().with_context(failed)?;
        let (old, old_stamp) = (self.exists().then(|| self.read()).transpose()?, self.read_stamp());
        let (mut state, mut stamp) = (old.clone().unwrap_or_default(), old_stamp.clone());
        stamp.is_restored |= stamp.file_id.take_if(|_| !self.matches(&old_stamp)).is_some();
        stamp.next_digest = None;
        let was_original = stamp.file_id.is_some();
        change(&mut state, &mut stamp)?;
        if old.as_ref() != Some(&state) {
            if was_original {
                // A crash between the next two writes must not look like a restore.
                let (file_id, next_digest) = (self.file_id(), Some(state.digest()));
                self.write_stamp(&Stamp { file_id, next_digest, ..old_stamp.clone() })?;
            }
            rewrite_private_file(&path, &state.encode()).with_context(failed)?;
        }
        stamp.file_id = stamp.file_id.and(self.file_id());
        if stamp != self.read_stamp() {
            self.write_stamp(&stamp)?;
        }
        Ok(state)
    }

    fn write_stamp(&self, stamp: &Stamp) -> anyhow::Result<()> {
        let (path, owner) = (self.0.with_extension("stamp"), fs::metadata(&self.0)?);
        rewrite_private_file(&path, &serde_json::to_string(stamp)?)
            .with_context(|| format!("can't write {}", path.display()))?;
        // A command may run as root, and the node as another user. Only root can do this.
        drop(chown(path, Some(owner.uid()), Some(owner.gid())));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_no_original_but_the_file_of_an_interrupted_change_is() {
        let directory = tempfile::tempdir().unwrap();
        let file = SharedFile::beside(&directory.path().join("tokens"));
        let mut state = file.merge(&SharedState::default(), Some(true)).unwrap();
        let old = state.encode();
        assert!(file.is_original());

        state.add_invitation("token", 1).unwrap();
        file.write_stamp(&Stamp { next_digest: Some(state.digest()), ..file.read_stamp() })
            .unwrap();
        rewrite_private_file(&file.0, &state.encode()).unwrap();
        file.update(|_| Ok(())).unwrap();
        assert!(file.is_original() && !file.is_restored());

        fs::write(&file.0, old).unwrap();
        File::open(&file.0).unwrap().set_modified(UNIX_EPOCH).unwrap();
        file.merge(&state, None).unwrap();
        assert!(!file.is_original() && file.is_restored());
    }
}
