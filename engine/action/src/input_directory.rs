//! Decodes a Directory message, and checks its names: none may lead out of the directory.
//!
//! An action may bring thousands of new entries, so the fields are read in place. The generated
//! decoder allocates for each hash, and needs a further pass to limit its memory.

use crate::ExecError;
use base::{
    digest::{Digest, DigestFunction, decode_plain_digest},
    reapi::{message::check_message_size, paths::check_name},
};
use compact_str::CompactString;
use proto::message_fields::MessageFields;
use std::error::Error;

/// The node property with which Bazel marks the files that a persistent worker is made of.
const TOOL_PROPERTY: &[u8] = b"bazel_tool_input";
/// PATH_MAX, less the final NUL.
const TARGET_BYTES_MAX: usize = 4095;
/// The least size of an entry with a digest, in bytes.
const ENTRY_BYTES_MIN: usize = 75;

/// What a Directory message says of one name.
#[derive(Debug, PartialEq, Eq)]
pub enum DirectoryEntry {
    File(InputFile),
    /// The target.
    Symlink(String),
    Directory(Digest),
}

/// The entries of a Directory, sorted by name. Each name has to be a single path segment, and
/// different from all others. `entries_left` is reduced by their number.
pub fn decode_directory(
    digest: Digest,
    encoded: &[u8],
    entries_left: &mut u64,
) -> Result<Vec<(CompactString, DirectoryEntry)>, ExecError> {
    check_message_size(&digest)?;
    let invalid = |why: Box<dyn Error>| {
        ExecError::Invalid(format!("blob {digest} is not a valid Directory: {why}"))
    };
    let function = digest.function();
    let mut entries = Vec::with_capacity(encoded.len() / ENTRY_BYTES_MIN);
    for field in MessageFields::new(encoded) {
        let (number, value) = field.map_err(|why| invalid(why.into()))?;
        let decode = match number {
            1 => decode_file,
            2 => decode_subdirectory,
            3 => decode_symlink,
            _ => continue,
        };
        *entries_left = entries_left.checked_sub(1).ok_or_else(|| {
            ExecError::TooLarge(format!("blob {digest}: the input root has too many entries"))
        })?;
        let (name, entry) = value
            .bytes()
            .map_err(Box::from)
            .and_then(|node| decode(function, node))
            .map_err(invalid)?;
        check_name(name)?;
        entries.push((CompactString::new(name), entry));
    }
    if entries.is_sorted_by(|one, other| one.0 < other.0) {
        return Ok(entries);
    }
    // The three lists are usually sorted, and a stable sort only merges them.
    entries.sort_by(|one, other| one.0.cmp(&other.0));
    if let Some([(name, _), _]) = entries.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        let message = format!("input directory {digest} has two entries named {name:?}");
        return Err(ExecError::Invalid(message));
    }
    Ok(entries)
}

/// The error says what is wrong with the message.
type Decoded<T> = Result<T, Box<dyn Error>>;

fn decode_file(function: DigestFunction, node: &[u8]) -> Decoded<(&str, DirectoryEntry)> {
    let (mut name, mut digest, mut is_executable, mut is_tool) = ("", None, false, false);
    for field in MessageFields::new(node) {
        let (number, value) = field?;
        match number {
            1 => name = value.text()?,
            2 => digest = Some(value.bytes()?),
            4 => is_executable = value.flag()?,
            6 => is_tool |= has_tool_property(value.bytes()?)?,
            _ => {}
        }
    }
    let digest = decode_digest(function, digest).map_err(|why| format!("file: {why}"))?;
    Ok((name, DirectoryEntry::File(InputFile { digest, is_executable, is_tool })))
}

fn decode_subdirectory(function: DigestFunction, node: &[u8]) -> Decoded<(&str, DirectoryEntry)> {
    let (mut name, mut digest) = ("", None);
    for field in MessageFields::new(node) {
        let (number, value) = field?;
        match number {
            1 => name = value.text()?,
            2 => digest = Some(value.bytes()?),
            _ => {}
        }
    }
    let digest = decode_digest(function, digest).map_err(|why| format!("directory: {why}"))?;
    Ok((name, DirectoryEntry::Directory(digest)))
}

fn decode_symlink(_: DigestFunction, node: &[u8]) -> Decoded<(&str, DirectoryEntry)> {
    let (mut name, mut target) = ("", "");
    for field in MessageFields::new(node) {
        let (number, value) = field?;
        match number {
            1 => name = value.text()?,
            2 => target = value.text()?,
            _ => {}
        }
    }
    if target.len() > TARGET_BYTES_MAX || target.contains('\0') {
        let name: String = name.chars().take(80).collect();
        return Err(format!("input symlink {name:?} has an invalid target").into());
    }
    // Bazel writes `.` as an empty target.
    Ok((name, DirectoryEntry::Symlink(if target.is_empty() { "." } else { target }.to_owned())))
}

fn decode_digest(function: DigestFunction, message: Option<&[u8]>) -> Decoded<Digest> {
    let (fields, mut hash, mut size) = (message.ok_or("the digest is missing")?, &[][..], 0);
    if let Some(digest) = decode_plain_digest(fields, function) {
        return Ok(digest);
    }
    for field in MessageFields::new(fields) {
        let (number, value) = field?;
        match number {
            1 => hash = value.bytes()?,
            2 => size = value.signed()?,
            _ => {}
        }
    }
    Ok(Digest::parse(function, &String::from_utf8_lossy(hash), size)?)
}

/// Reads a NodeProperties message.
fn has_tool_property(properties: &[u8]) -> Decoded<bool> {
    let mut is_tool = false;
    for field in MessageFields::new(properties) {
        let (number, value) = field?;
        let property = if number == 1 { value.bytes()? } else { &[] };
        for field in MessageFields::new(property) {
            let (number, value) = field?;
            is_tool |= number == 1 && value.bytes()? == TOOL_PROPERTY;
        }
    }
    Ok(is_tool)
}

/// Files up to this size are always copied. That costs about as much as a stub, and reading a copy
/// is faster.
pub const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputFile {
    pub digest: Digest,
    pub is_executable: bool,
    /// Whether the file is a part of a persistent worker.
    pub is_tool: bool,
}

impl InputFile {
    pub fn is_large(&self) -> bool {
        self.digest.size() > SMALL_FILE_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::random::SeededRandom;
    use bytes::Bytes;
    use prost::Message;
    use proto::reapi::{
        Directory, DirectoryNode, FileNode, NodeProperties, NodeProperty, SymlinkNode,
    };

    fn wire(digest: Digest) -> Option<proto::reapi::Digest> {
        Some(proto::reapi::Digest { hash: digest.hex(), size_bytes: digest.size_i64() })
    }

    fn encode(directory: &Directory) -> (Digest, Bytes) {
        let bytes = Bytes::from(directory.encode_to_vec());
        (Digest::of(&bytes), bytes)
    }

    #[test]
    fn names_that_lead_out_of_the_directory_are_refused() {
        let digest = wire(Digest::of(b"x"));
        for name in ["", ".", "..", "a/b", "/a", "a\0", "/", &"x".repeat(256)] {
            let name = name.to_owned();
            let file =
                FileNode { name: name.clone(), digest: digest.clone(), ..Default::default() };
            let node = DirectoryNode { name: name.clone(), digest: digest.clone() };
            let symlink = SymlinkNode { name, target: "t".to_owned(), ..Default::default() };
            for directory in [
                Directory { files: vec![file], ..Default::default() },
                Directory { directories: vec![node], ..Default::default() },
                Directory { symlinks: vec![symlink], ..Default::default() },
            ] {
                let (digest, encoded) = encode(&directory);
                assert!(decode_directory(digest, &encoded, &mut 10).is_err(), "{directory:?}");
            }
        }
    }

    /// Also for damaged messages: what the generated decoder reads is read alike, or refused.
    #[test]
    fn the_entries_are_those_that_prost_decodes() {
        let properties = vec![NodeProperty { name: "bazel_tool_input".into(), value: "v".into() }];
        let node_properties = Some(NodeProperties { properties, ..Default::default() });
        let (digest, name) = (wire(Digest::of(b"x")), "b".to_owned());
        let file = FileNode { name, digest: digest.clone(), is_executable: true, node_properties };
        let (_, original) = encode(&Directory {
            files: vec![file],
            directories: vec![DirectoryNode { name: "c".to_owned(), digest }],
            symlinks: vec![SymlinkNode {
                name: "a".into(),
                target: "t".into(),
                ..Default::default()
            }],
            node_properties: Some(NodeProperties { unix_mode: Some(7), ..Default::default() }),
        });
        let (mut random, mut compared) = (SeededRandom::new(1), 0);
        for round in 0..5000 {
            let mut encoded = original.to_vec();
            let at = random.index(encoded.len());
            encoded[at] ^= if round == 0 { 0 } else { 1 << random.below(8) };
            let decoded = decode_directory(Digest::of(&encoded), &encoded, &mut 10);
            assert!(round > 0 || decoded.is_ok());
            if let (Ok(entries), Ok(directory)) = (decoded, Directory::decode(&encoded[..])) {
                assert_eq!(entries, entries_of(directory), "round {round}");
                compared += 1;
            }
        }
        assert!(compared > 500, "{compared}");
    }

    fn entries_of(directory: Directory) -> Vec<(CompactString, DirectoryEntry)> {
        let parse = |digest: Option<proto::reapi::Digest>| {
            let digest = digest.unwrap();
            Digest::parse(DigestFunction::Sha256, &digest.hash, digest.size_bytes).unwrap()
        };
        let mut entries = std::collections::BTreeMap::new();
        for FileNode { name, digest, is_executable, node_properties } in directory.files {
            let mut properties = node_properties.into_iter().flat_map(|all| all.properties);
            let is_tool = properties.any(|property| property.name.as_bytes() == TOOL_PROPERTY);
            let file = InputFile { digest: parse(digest), is_executable, is_tool };
            entries.insert(name, DirectoryEntry::File(file));
        }
        for DirectoryNode { name, digest } in directory.directories {
            entries.insert(name, DirectoryEntry::Directory(parse(digest)));
        }
        for SymlinkNode { name, target, .. } in directory.symlinks {
            let target = if target.is_empty() { ".".to_owned() } else { target };
            entries.insert(name, DirectoryEntry::Symlink(target));
        }
        entries.into_iter().map(|(name, entry)| (name.into(), entry)).collect()
    }

    #[test]
    fn two_entries_with_the_same_name_are_refused() {
        let digest = wire(Digest::of(b"x"));
        let name = "same".to_owned();
        let directory = Directory {
            files: vec![FileNode { name: name.clone(), digest, ..Default::default() }],
            symlinks: vec![SymlinkNode { name, target: "t".to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let (digest, encoded) = encode(&directory);
        assert!(decode_directory(digest, &encoded, &mut 10).is_err());
    }
}
