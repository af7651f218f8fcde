//! The records of calls on disk: each file has a `StoredBuild`. This node's own record of a build
//! is named by a hash of its ID and instance, and a replica by `KEY-RECORD_ID`.

use crate::{
    calls::{BuildKey, filter, recorded_instance, report::summarize},
    io_status,
    store::{
        BuildStore, Key, Part, RECORDS_DIRECTORY,
        index::{self, Search},
        part::{CallPart, own_file_name},
        remove_file, remove_unfinished,
    },
};
use base::{digest::Digest, state_file::replace_file};
use prost::Message;
use proto::node::{BuildSummary, CallFilter, StoredBuild};
use std::{cmp::Reverse, fs, io, path::PathBuf};
use tonic::Status;

/// Instances with the same build ID that a call without an instance is compared with.
const INSTANCES_MAX: usize = 100;

impl BuildStore {
    /// The ID of a record that this node begins at this time. Never 0.
    pub(crate) fn record_id(&self, started_ms: i64) -> u64 {
        Digest::of(format!("{} {started_ms}", self.node_id).as_bytes()).hash_prefix().max(1)
    }

    pub(crate) fn save_own_record(&self, record: &StoredBuild) -> io::Result<()> {
        let content = record.encode_to_vec();
        let part = describe(record, content.len(), false);
        let key = Key::of_calls(BuildKey::of(&part.summary));
        let _writing = self.lock_for_writing(key);
        self.root.create_directory(RECORDS_DIRECTORY)?;
        replace_file(&self.record_path(&part), &content)?;
        // The recorder has begun a new record if it could not read the file.
        if let Some(old) = self.find_record(key, 0)?
            && old.summary.record_id != part.summary.record_id
        {
            self.index.remove(key, old.summary.record_id)?;
        }
        self.index.put(&Part::Calls(Box::new(part)))?;
        self.commit()
    }

    /// Stores an encoded record of another node, unless it is outdated or expired.
    pub(crate) fn save_replica(&self, record_id: u64, content: &[u8]) -> Result<(), Status> {
        let record = StoredBuild::decode(content).ok().filter(|_| record_id != 0);
        let record = record.ok_or_else(|| Status::invalid_argument("the record is malformed"))?;
        let mut part = describe(&record, content.len(), true);
        part.summary.record_id = record_id;
        let key = Key::of_calls(BuildKey::of(&part.summary));
        let _writing = self.lock_for_writing(key);
        let save = || {
            let known = self.find_record(key, record_id)?;
            let is_outdated = known.is_some_and(|one| {
                !one.is_replica || one.summary.revision >= part.summary.revision
            });
            if is_outdated || part.summary.ended_ms < self.retention.oldest_ms() {
                return Ok(());
            }
            replace_file(&self.record_path(&part), content)?;
            self.index.put(&Part::Calls(Box::new(part)))?;
            self.commit()
        };
        save().map_err(io_status)
    }

    /// At least the newest `count` records of each instance that match. Words are not searched in
    /// the records of builds whose events are here.
    pub(crate) fn list_records(
        &self,
        wanted: &CallFilter,
        count: usize,
        with_replicas: bool,
    ) -> Result<Vec<BuildSummary>, Status> {
        self.wait_for_index()?;
        let mut records = self.search_records(wanted, count, with_replicas).map_err(io_status)?;
        records.sort_by_key(|record| Reverse(record.started_ms));
        Ok(records)
    }

    /// The instances in which this node has recorded a build with this ID, the latest first.
    pub(crate) fn instances_of_records(&self, id: &str) -> Vec<String> {
        let wanted = CallFilter { ids: vec![id.to_owned()], ..CallFilter::default() };
        let records = self.search_records(&wanted, 1, false).unwrap_or_default().into_iter();
        let records = records.filter(|record| !record.without_instance).take(INSTANCES_MAX);
        records.map(|record| record.instance_name).collect()
    }

    /// The size of a record's file; 0 if it is not known.
    pub(crate) fn record_bytes(&self, key: BuildKey<'_>, record_id: u64) -> u64 {
        let part = self.find_record(Key::of_calls(key), record_id).ok().flatten();
        part.map_or(0, |part| part.file_bytes)
    }

    /// An encoded record. `record_id`: 0 for this node's own.
    pub(crate) fn read_encoded(
        &self,
        key: BuildKey<'_>,
        record_id: u64,
    ) -> Result<Vec<u8>, Status> {
        let expired = || Status::not_found("the record of this build has expired");
        let read = match record_id {
            // The index may not have it yet.
            0 => fs::read(self.records_directory.join(own_file_name(key))),
            _ => {
                let part = self.find_record(Key::of_calls(key), record_id).map_err(io_status)?;
                fs::read(self.record_path(&part.ok_or_else(expired)?))
            }
        };
        read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => expired(),
            _ => io_status(error),
        })
    }

    /// As [`Self::read_encoded`].
    pub(crate) fn read_record(
        &self,
        key: BuildKey<'_>,
        record_id: u64,
    ) -> Result<StoredBuild, Status> {
        let record = self.decode_record(&self.read_encoded(key, record_id)?);
        record.ok_or_else(|| Status::data_loss("the record of this build is damaged"))
    }

    pub(super) fn remove_record(&self, part: &CallPart) -> io::Result<()> {
        let _ = remove_file(&self.record_path(part));
        self.index.remove(Key::of_calls(BuildKey::of(&part.summary)), part.summary.record_id)
    }

    /// Takes over a file of another disk. If this node has begun another record of the same build
    /// meanwhile, the earlier one is kept like that of another node.
    pub(super) fn adopt_record(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let Some(record) = self.decode_record(content) else { return Ok(()) };
        let part = describe(&record, content.len(), false);
        if replica_id(name).is_none() {
            let key = Key::of_calls(BuildKey::of(&part.summary));
            let _writing = self.lock_for_writing(key);
            if self.find_record(key, 0)?.is_none() {
                replace_file(&self.record_path(&part), content)?;
                return self.index.put(&Part::Calls(Box::new(part)));
            }
        }
        let record_id = replica_id(name).unwrap_or(part.summary.record_id);
        self.save_replica(record_id, content).map_err(io::Error::other)
    }

    /// Indexes a file unless its row is current. Removes a file that holds no record.
    pub(super) fn import_record_file(&self, name: &str) -> io::Result<()> {
        let path = self.records_directory.join(name);
        if name.starts_with(index::FILE_NAME) {
            return Ok(());
        }
        if name.ends_with(".new") {
            return remove_unfinished(&path, self.started.elapsed());
        }
        if self.index.has_file(name, fs::metadata(&path)?.len())? {
            return Ok(());
        }
        let content = fs::read(&path)?;
        // A power failure may leave an empty file.
        let Some(record) = self.decode_record(&content) else { return remove_file(&path) };
        let replica_id = replica_id(name);
        let mut part = describe(&record, content.len(), replica_id.is_some());
        part.summary.record_id = replica_id.unwrap_or(part.summary.record_id);
        let key = Key::of_calls(BuildKey::of(&part.summary));
        let _writing = self.lock_for_writing(key);
        if self.record_path(&part) != path {
            // Earlier versions named all files by the ID alone.
            fs::rename(&path, self.record_path(&part))?;
        }
        let known = self.find_record(key, replica_id.unwrap_or(0))?;
        // It may have been written or removed since it was read.
        if fs::metadata(self.record_path(&part))?.len() != part.file_bytes {
            return Ok(());
        }
        known.map_or(Ok(()), |known| self.index.remove(key, known.summary.record_id))?;
        self.index.put(&Part::Calls(Box::new(part)))
    }

    /// No client waits for the executions in a file.
    fn decode_record(&self, content: &[u8]) -> Option<StoredBuild> {
        let mut record = StoredBuild::decode(content).ok()?;
        let summary = record.summary.as_mut()?;
        if summary.record_id == 0 {
            summary.record_id = self.record_id(summary.started_ms);
        }
        let actions = record.targets.iter_mut().flat_map(|target| &mut target.actions);
        actions.for_each(|action| action.waiting_since_ms = 0);
        Some(record)
    }

    fn search_records(
        &self,
        wanted: &CallFilter,
        count: usize,
        with_replicas: bool,
    ) -> io::Result<Vec<BuildSummary>> {
        let instance = wanted.instance_name.as_deref().map(recorded_instance);
        let search = Search {
            is_calls: true,
            instance: instance.as_deref(),
            id_prefix: &wanted.id,
            ids: &wanted.ids,
            since_ms: wanted.since_ms,
            before_ms: wanted.before_ms,
            needles: filter::search_words(&wanted.search),
        };
        self.index.search(&search, count, |part| {
            let part = part.into_calls().filter(|part| with_replicas || !part.is_replica)?;
            filter::matches(wanted, &part.summary).then_some(part.summary)
        })
    }

    /// `record_id`: 0 for this node's own.
    fn find_record(&self, key: Key, record_id: u64) -> io::Result<Option<CallPart>> {
        if record_id != 0 {
            return Ok(self.index.get(key, record_id)?.and_then(Part::into_calls));
        }
        let mut records = self.index.parts_of(key)?.into_iter().filter_map(Part::into_calls);
        Ok(records.find(|record| !record.is_replica))
    }

    fn record_path(&self, part: &CallPart) -> PathBuf {
        self.records_directory.join(part.file_name())
    }
}

/// `None` for the file of this node's own record.
fn replica_id(name: &str) -> Option<u64> {
    name.split_once('-').and_then(|(_, id)| u64::from_str_radix(id, 16).ok())
}

fn describe(record: &StoredBuild, file_bytes: usize, is_replica: bool) -> CallPart {
    CallPart {
        summary: BuildSummary { in_progress: 0, ..summarize(record) },
        file_bytes: file_bytes as u64,
        is_replica,
        is_refused: record.accepted_calls == 0,
    }
}
