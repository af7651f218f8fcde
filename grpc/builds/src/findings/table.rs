//! A table of findings by instance and action, with a size limit and a file.

use super::{DIRECTORY, save_file};
use base::digest::Digest;
use cache::DiskRoot;
use prost::Message;
use proto::node::{ActionRuns, NonReproducibleAction};
use std::{collections::HashMap, fs, io};

/// An instance, and an action digest as text.
pub(super) type Key = (String, String);

pub(super) trait Row: Message + Default + Clone {
    fn key(&self) -> Key;
    /// When it last changed, in Unix milliseconds.
    fn time_ms(&self) -> i64;
}

impl Row for NonReproducibleAction {
    fn key(&self) -> Key {
        (self.instance_name.clone(), self.action.clone())
    }

    fn time_ms(&self) -> i64 {
        self.later.as_ref().map_or(0, |later| later.time_ms)
    }
}

impl Row for ActionRuns {
    fn key(&self) -> Key {
        (self.instance_name.clone(), self.action.clone())
    }

    fn time_ms(&self) -> i64 {
        let runs = [&self.last_pass, &self.last_failure].into_iter().flatten();
        runs.map(|run| run.time_ms).max().unwrap_or(0)
    }
}

pub(super) struct Table<R> {
    rows: HashMap<Key, R>,
    rows_max: usize,
    name: &'static str,
    is_changed: bool,
}

/// The contents of a table, to be written without holding its lock.
pub(super) struct TableFile {
    name: &'static str,
    rows: Vec<u8>,
}

impl<R: Row> Table<R> {
    /// Reads the file. A damaged one is ignored as a whole, so that no finding is made up.
    pub(super) fn open(root: &DiskRoot, name: &'static str, rows_max: usize) -> Self {
        let path = root.path().join(DIRECTORY).join(name);
        let rows = match fs::read(&path).and_then(|file| decode_file(&file)) {
            Ok(rows) => rows,
            Err(error) if error.kind() == io::ErrorKind::NotFound => HashMap::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "can't read saved findings");
                HashMap::new()
            }
        };
        Self { rows, rows_max, name, is_changed: false }
    }

    pub(super) fn get(&self, key: &Key) -> Option<&R> {
        self.rows.get(key)
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = &R> {
        self.rows.values()
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<R> {
        self.rows.remove(key).inspect(|_| self.is_changed = true)
    }

    /// Adds or replaces a row. A full table first drops its oldest tenth.
    pub(super) fn insert(&mut self, row: R) {
        let key = row.key();
        if self.rows.len() >= self.rows_max && !self.rows.contains_key(&key) {
            let mut ages: Vec<_> = self.rows().map(|row| (row.time_ms(), row.key())).collect();
            ages.sort_unstable();
            for (_, key) in &ages[..ages.len().div_ceil(10)] {
                self.rows.remove(key);
            }
        }
        self.rows.insert(key, row);
        self.is_changed = true;
    }

    /// The file to write, if the table has changed since the last call.
    pub(super) fn take_changes(&mut self) -> Option<TableFile> {
        std::mem::take(&mut self.is_changed).then(|| TableFile {
            name: self.name,
            rows: self.rows().flat_map(Message::encode_length_delimited_to_vec).collect(),
        })
    }
}

impl TableFile {
    /// Replaces the file by the rows and their hash.
    pub(super) fn write(mut self, root: &DiskRoot) {
        let hash = *Digest::of(&self.rows).hash();
        self.rows.extend(hash);
        if let Err(error) = save_file(root, self.name, &self.rows) {
            tracing::warn!(file = self.name, %error, "can't save findings");
        }
    }
}

fn decode_file<R: Row>(file: &[u8]) -> io::Result<HashMap<Key, R>> {
    let parts = file.split_last_chunk().filter(|(rows, hash)| Digest::of(rows).hash() == *hash);
    let (mut rest, _) = parts.ok_or_else(|| io::Error::other("the file is damaged"))?;
    let mut rows = HashMap::new();
    while !rest.is_empty() {
        let row = R::decode_length_delimited(&mut rest)?;
        rows.insert(row.key(), row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::ActionRun;

    #[test]
    fn a_table_keeps_its_newest_rows_and_ignores_a_damaged_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("findings/runs");
        let root = cache::StateDisk::new(directory.path()).current();
        let mut table = Table::open(&root, "runs", 10);
        for time_ms in 0..25 {
            let last_pass = Some(ActionRun { time_ms, ..ActionRun::default() });
            let action = time_ms.to_string();
            table.insert(ActionRuns { action, last_pass, ..ActionRuns::default() });
        }
        table.take_changes().unwrap().write(&root);
        assert!(table.take_changes().is_none());
        let times = || {
            let table = Table::<ActionRuns>::open(&root, "runs", 10);
            table.rows().map(Row::time_ms).collect::<std::collections::BTreeSet<_>>()
        };
        assert!(times().into_iter().eq(15..25));
        let mut file = fs::read(&path).unwrap();
        file[3] ^= 1;
        fs::write(&path, file).unwrap();
        assert!(times().is_empty());
    }
}
