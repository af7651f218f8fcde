//! Copies the builds of a former state disk into the store. It can be repeated after a crash.

use crate::{
    events::log::EventLog,
    store::{BuildStore, EVENTS_DIRECTORY, Key, RECORDS_DIRECTORY, events::EXTENSIONS, index},
};
use cache::DiskRoot;
use proto::node::event_batch::StreamState;
use runtime::device::{is_unreadable, retired_error};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use tonic::Code;

impl BuildStore {
    /// The files on `from` stay. A damaged one is left out.
    pub(crate) fn adopt(&self, from: &DiskRoot) -> io::Result<()> {
        let adopted = self
            .adopt_directory(from, EVENTS_DIRECTORY, Self::adopt_event_file)
            .and_then(|()| self.adopt_directory(from, RECORDS_DIRECTORY, Self::adopt_record_file));
        // After a failure, builds that are here are better than none.
        self.incoming.lock().take_if(|incoming| incoming == from);
        adopted.and_then(|()| self.commit())
    }

    fn adopt_directory(
        &self,
        from: &DiskRoot,
        name: &str,
        adopt: fn(&Self, &Path, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        from.with_path(name, |directory| {
            if !directory.try_exists()? {
                return Ok(());
            }
            self.root.create_directory(name)?;
            for file in fs::read_dir(directory)? {
                if from.is_retired() || self.root.is_retired() {
                    return Err(retired_error());
                }
                let file = file?;
                match adopt(self, &file.path(), &file.file_name().to_string_lossy()) {
                    Err(error) if is_source_damaged(&file.path(), &error) => {
                        let path = from.path().join(name).join(file.file_name());
                        self.skip_unreadable(&path, Err(error));
                    }
                    adopted => adopted?,
                }
                self.index.pause_for_others();
            }
            Ok(())
        })
    }

    fn adopt_record_file(&self, path: &Path, name: &str) -> io::Result<()> {
        if name.starts_with(index::FILE_NAME) || name.ends_with(".new") {
            return Ok(());
        }
        self.adopt_record(name, &fs::read(path)?)
    }

    fn adopt_event_file(&self, path: &Path, name: &str) -> io::Result<()> {
        let Some(key) = name.strip_suffix(".log").and_then(Key::parse) else { return Ok(()) };
        // The other disk may hang, so it is not read under a lock.
        let mut copies = Vec::new();
        for extension in EXTENSIONS.into_iter().rev() {
            let copy = self.event_path(key, &format!("{extension}.new"));
            match fs::copy(path.with_extension(extension), &copy) {
                Ok(_) => copies.push((copy, self.event_path(key, extension))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        let writing = self.lock_for_writing(key);
        if self.current_events(key)?.is_none() {
            copies.iter().try_for_each(|(copy, target)| fs::rename(copy, target))?;
            return self.current_events(key).map(drop);
        }
        drop(writing);
        copies.iter().try_for_each(|(copy, _)| fs::remove_file(copy))?;
        self.merge_log(path)
    }

    /// For a stream that has continued here, or that a replica has sent.
    fn merge_log(&self, path: &Path) -> io::Result<()> {
        let log = EventLog::open(path, fs::metadata(path)?.len())?;
        let mut position = 0;
        while let Some(frame) = log.frame_at(position)? {
            position = frame.end;
            let mut batch = log.read_batch(frame)?;
            if batch.state() != StreamState::Complete {
                batch.set_state(StreamState::Unchanged);
            }
            match self.append(batch) {
                Ok(_) => {}
                Err(status) if status.code() == Code::Internal => {
                    return Err(io::Error::other(status));
                }
                // Another build has taken the ID.
                Err(_) => break,
            }
        }
        Ok(())
    }
}

/// An I/O error may also be the target's. Then the source is the only copy, and must stay.
fn is_source_damaged(source: &Path, error: &io::Error) -> bool {
    let read = |path: PathBuf| io::copy(&mut fs::File::open(path)?, &mut io::sink());
    let derived = EXTENSIONS.map(|extension| source.with_extension(extension));
    let mut reads = derived.into_iter().chain([source.to_owned()]).map(read);
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
        || reads.any(|read| read.is_err_and(|error| is_unreadable(&error)))
}
