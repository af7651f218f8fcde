//! Reads a log that Bazel writes with `--execution_log_compact_file`: a zstd stream of
//! length-delimited `ExecLogEntry` messages (Bazel, `spawn.proto`). An entry refers to earlier ones
//! by their IDs. Only the fields that an explanation needs are declared here.

use crate::{
    explain::logs::execution_log::{
        EntryId, ExecutionLog, LogTexts, LoggedAction, NameAndValue, Platform, RemoteRun, file_text,
    },
    terminal::repair_utf8,
};
use bytes::Bytes;
use foldhash::HashMap;
use prost::Message;
use proto::{message_fields::MessageFields, reapi::Digest};
use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read},
};

/// The first bytes of a zstd frame.
pub(super) const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const ENTRY_BYTES_MAX: usize = 256 << 20;
/// A decoded entry takes at most about this multiple of its size.
const DECODED_FACTOR: usize = 40;
/// The field of an entry with a directory, and that of a directory with a file.
const DIRECTORY_FIELD: u32 = 4;
const FILE_FIELD: u32 = 2;

#[derive(Message)]
struct Entry {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(message, optional, tag = "3")]
    file: Option<File>,
    /// Encoded, because its files may be too many to decode at once.
    #[prost(bytes = "bytes", optional, tag = "4")]
    directory: Option<Bytes>,
    /// Its path and its target.
    #[prost(message, optional, tag = "5")]
    unresolved_symlink: Option<NameAndValue>,
    #[prost(message, optional, tag = "6")]
    input_set: Option<InputSet>,
    #[prost(message, optional, tag = "7")]
    spawn: Option<Spawn>,
    /// Its input and its output.
    #[prost(message, optional, tag = "8")]
    symlink_action: Option<NameAndValue>,
    #[prost(message, optional, tag = "9")]
    symlink_set: Option<SymlinkSet>,
    #[prost(message, optional, tag = "10")]
    runfiles: Option<Runfiles>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "1")]
    path: String,
    #[prost(message, optional, tag = "2")]
    digest: Option<Digest>,
}

#[derive(Message)]
struct Directory {
    #[prost(string, tag = "1")]
    path: String,
}

/// Before Bazel 7.4, fields 1 to 3 took the place of `inputs`.
#[derive(Message)]
struct InputSet {
    #[prost(uint32, repeated, tag = "1")]
    files: Vec<u32>,
    #[prost(uint32, repeated, tag = "2")]
    directories: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    symlinks: Vec<u32>,
    #[prost(uint32, repeated, tag = "4")]
    sets: Vec<u32>,
    #[prost(uint32, repeated, tag = "5")]
    inputs: Vec<u32>,
}

#[derive(Message)]
struct SymlinkSet {
    #[prost(btree_map = "string, uint32", tag = "1")]
    targets: BTreeMap<String, u32>,
    #[prost(uint32, repeated, tag = "2")]
    sets: Vec<u32>,
}

#[derive(Message)]
struct Runfiles {
    #[prost(string, tag = "1")]
    path: String,
    #[prost(uint32, tag = "2")]
    inputs: u32,
    #[prost(uint32, tag = "3")]
    symlinks: u32,
    #[prost(uint32, tag = "4")]
    root_symlinks: u32,
    #[prost(message, optional, tag = "6")]
    repo_mapping: Option<File>,
}

/// Only one field is set. Before Bazel 7.4, fields 1 to 3 took the place of `id`.
#[derive(Message)]
struct Output {
    #[prost(uint32, tag = "1")]
    file: u32,
    #[prost(uint32, tag = "2")]
    directory: u32,
    #[prost(uint32, tag = "3")]
    symlink: u32,
    #[prost(string, tag = "4")]
    missing_path: String,
    #[prost(uint32, tag = "5")]
    id: u32,
}

#[derive(Message)]
struct Spawn {
    #[prost(string, repeated, tag = "1")]
    arguments: Vec<String>,
    #[prost(message, repeated, tag = "2")]
    environment: Vec<NameAndValue>,
    #[prost(message, optional, tag = "3")]
    platform: Option<Platform>,
    #[prost(uint32, tag = "4")]
    inputs: u32,
    #[prost(message, repeated, tag = "6")]
    outputs: Vec<Output>,
    #[prost(string, tag = "7")]
    label: String,
    #[prost(string, tag = "8")]
    mnemonic: String,
    #[prost(int32, tag = "9")]
    exit_code: i32,
    #[prost(string, tag = "11")]
    runner: String,
    #[prost(bool, tag = "12")]
    cache_hit: bool,
    #[prost(bool, tag = "14")]
    cacheable: bool,
    #[prost(bool, tag = "15")]
    remote_cacheable: bool,
    #[prost(message, optional, tag = "16")]
    digest: Option<Digest>,
    #[prost(int64, tag = "17")]
    timeout_millis: i64,
}

struct LogReader<'a> {
    log: ExecutionLog,
    texts: &'a mut LogTexts,
    /// By the IDs in the file.
    entries: HashMap<u32, EntryId>,
    bytes_max: usize,
}

/// Fails if the log and all texts would take more memory than `bytes_max`.
pub fn read(
    compressed: impl BufRead,
    texts: &mut LogTexts,
    bytes_max: usize,
) -> io::Result<ExecutionLog> {
    let mut stream = BufReader::new(zstd::Decoder::with_buffer(compressed)?);
    let (log, entries) = Default::default();
    let mut reader = LogReader { log, texts, entries, bytes_max };
    while !stream.fill_buf()?.is_empty() {
        let length = read_length(&mut stream)?;
        reader.check_memory(length)?;
        // Repeated texts and unknown entries take no memory, but time.
        reader.log.bytes += size_of::<[usize; 4]>() + length / 8;
        let mut message = vec![0; length];
        stream.read_exact(&mut message)?;
        let directory = fields(&message, DIRECTORY_FIELD).next().unwrap_or_default();
        reader.check_memory(length + (length - directory.len()) * DECODED_FACTOR)?;
        reader.add(Entry::decode(Bytes::from(message)).map_err(io::Error::other)?)?;
    }
    Ok(reader.log)
}

fn fields(message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    let all = MessageFields::new(message).map_while(Result::ok);
    all.filter(move |field| field.0 == number).filter_map(|(_, value)| value.bytes().ok())
}

/// Reads the varint before an entry.
fn read_length(stream: &mut impl Read) -> io::Result<usize> {
    let mut length = 0;
    for shift in [0, 7, 14, 21, 28] {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        length |= usize::from(byte[0] & 0x7f) << shift;
        if byte[0] < 0x80 && length <= ENTRY_BYTES_MAX {
            return Ok(length);
        }
    }
    Err(io::Error::other(format!("an entry exceeds the limit of {ENTRY_BYTES_MAX} bytes")))
}

impl LogReader<'_> {
    fn check_memory(&self, added_bytes: usize) -> io::Result<()> {
        match self.log.bytes + self.texts.bytes + added_bytes <= self.bytes_max {
            true => Ok(()),
            false => Err(io::ErrorKind::OutOfMemory.into()),
        }
    }

    fn add(&mut self, entry: Entry) -> io::Result<()> {
        let added = if let Some(file) = entry.file {
            self.add_file(&file.path, &file)
        } else if let Some(encoded) = entry.directory {
            let Directory { path } = Directory::decode(&*encoded)?;
            self.log.bytes += path.len();
            let mut files = Vec::new();
            for file in fields(&encoded, FILE_FIELD) {
                self.check_memory(encoded.len() + path.len() + file.len())?;
                let file = File::decode(file)?;
                files.push(self.add_file(&format!("{path}/{}", file.path), &file));
            }
            let set = self.log.add_set(files);
            self.log.directories.insert(set, repair_utf8(&path).into_owned());
            set
        } else if let Some(NameAndValue { name, value }) = entry.unresolved_symlink {
            self.log.add_file(self.texts, &name, &format!("symlink to {value:?}"))
        } else if let Some(set) = entry.input_set {
            self.add_set(&[set.files, set.directories, set.symlinks, set.sets, set.inputs].concat())
        } else if let Some(SymlinkSet { targets, sets }) = entry.symlink_set {
            self.add_set(&targets.into_values().chain(sets).collect::<Vec<_>>())
        } else if let Some(runfiles) = entry.runfiles {
            let path = format!("{}/_repo_mapping", runfiles.path);
            let mapping = runfiles.repo_mapping.map(|file| self.add_file(&path, &file));
            let files = self.add_set(&[runfiles.inputs, runfiles.symlinks, runfiles.root_symlinks]);
            self.log.add_set(mapping.into_iter().chain([files]).collect())
        } else {
            if let Some(NameAndValue { name: input, value: output }) = entry.symlink_action {
                self.log.symlinks.insert(
                    self.texts.share(&repair_utf8(&output)),
                    self.texts.share(&repair_utf8(&input)),
                );
            }
            return entry.spawn.map_or(Ok(()), |spawn| self.add_spawn(&spawn));
        };
        if entry.id != 0 {
            self.entries.insert(entry.id, added);
        }
        Ok(())
    }

    fn add_file(&mut self, path: &str, file: &File) -> EntryId {
        let digest = file.digest.clone().unwrap_or_default();
        self.log.add_file(
            self.texts,
            &repair_utf8(path),
            &file_text(&digest.hash, digest.size_bytes),
        )
    }

    fn add_set(&mut self, ids: &[u32]) -> EntryId {
        self.log.add_set(ids.iter().filter_map(|id| self.entries.get(id).copied()).collect())
    }

    fn add_spawn(&mut self, spawn: &Spawn) -> io::Result<()> {
        let id = |output: &Output| output.id | output.file | output.directory | output.symlink;
        let mut outputs = Vec::new();
        for output in &spawn.outputs {
            let path = self.entries.get(&id(output)).and_then(|entry| {
                let file = self.log.file(*entry).map(|(path, _)| &**path);
                file.or_else(|| self.log.directories.get(entry).map(String::as_str))
            });
            let path = self.texts.share(path.unwrap_or(&output.missing_path));
            self.log.bytes += size_of::<[usize; 8]>() + path.len();
            self.check_memory(0)?;
            outputs.push(path);
        }
        outputs.sort();
        let platform = spawn.platform.as_ref().map_or(&[][..], |platform| &platform.properties);
        let Digest { hash, size_bytes } = spawn.digest.clone().unwrap_or_default();
        let action = LoggedAction {
            mnemonic: self.texts.share(&spawn.mnemonic),
            label: self.texts.share(&spawn.label),
            progress: String::new(),
            remote: RemoteRun::new(&spawn.runner, &hash, size_bytes, spawn.exit_code, ""),
            hash,
            was_cached: spawn.cache_hit,
            is_cacheable: spawn.cacheable && spawn.remote_cacheable,
            has_failed: spawn.exit_code != 0,
            timeout_ms: spawn.timeout_millis,
            arguments: self.texts.share_all(&spawn.arguments),
            environment: self.texts.share_pairs(&spawn.environment),
            platform: self.texts.share_pairs(platform),
            outputs,
            inputs: self.add_set(&[spawn.inputs]),
            produced: self.add_set(&spawn.outputs.iter().map(id).collect::<Vec<_>>()),
        };
        self.log.add_action(action);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_directory(path: String, files: Vec<File>) -> Bytes {
        let mut encoded = Directory { path }.encode_to_vec();
        prost::encoding::message::encode_repeated(FILE_FIELD, &files, &mut encoded);
        encoded.into()
    }

    #[test]
    fn a_small_file_that_expands_ends_at_the_memory_limit() {
        let file = |number: u32| File { path: number.to_string(), digest: None };
        let directory = |path: String| Entry {
            id: 1,
            directory: Some(encode_directory(path, (0..1000).map(file).collect())),
            ..Entry::default()
        };
        let spawn = || {
            let outputs = vec![Output { id: 1, ..Output::default() }];
            Entry { spawn: Some(Spawn { outputs, ..Spawn::default() }), ..Entry::default() }
        };
        for (name, first, repeated, count, fits) in [
            ("an ordinary log", directory("a".into()), spawn(), 1, true),
            ("empty entries", Entry::default(), Entry::default(), 100_000, false),
            ("a long prefix", directory("a".repeat(10_000)), spawn(), 0, false),
            ("a shared output", directory("a".into()), spawn(), 1000, false),
        ] {
            let [first, repeated] =
                [first, repeated].map(|one| one.encode_length_delimited_to_vec());
            let log = zstd::encode_all(&*[first, repeated.repeat(count)].concat(), 1).unwrap();
            let error = read(&*log, &mut LogTexts::default(), 1 << 20).err();
            let expected = (!fits).then_some(io::ErrorKind::OutOfMemory);
            assert_eq!(error.map(|error| error.kind()), expected, "{name}");
        }
    }
}
