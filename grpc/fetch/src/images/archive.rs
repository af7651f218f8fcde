//! Reads the entries of a layer: a tar archive, uncompressed or compressed with gzip or zstd.
//!
//! The `tar` crate frames the entries and parses their headers. It runs in raw mode, because it
//! would read long names without a limit, and splits pax records at line feeds, which binary
//! extended attributes contain. Like Go's reader, and so containerd, this one accepts a last block
//! without padding, and a size on an entry that has no content.

use flate2::bufread::MultiGzDecoder;
use protocol::zstd_stream::UPSTREAM_WINDOW_LOG_MAX;
use serde::{Deserialize, Serialize};
use std::{
    cell::RefCell,
    io::{self, BufRead, BufReader, Read},
    str::FromStr,
};
use tar::EntryType;

const BLOCK_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 128 << 10;
/// One long name, or the pax records of one entry.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Bytes of an archive that belong to no file. They compress so well that a small layer could take
/// days to read.
const OVERHEAD_BYTES_MAX: u64 = 4 << 30;

/// The type of an entry. Stored layers contain the index of the variant, so add new ones last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    File,
    HardLink,
    Symlink,
    Directory,
    Pipe,
    Device,
}

/// An entry without its content.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub path: Vec<u8>,
    pub kind: EntryKind,
    /// The target of a link.
    pub(crate) link: Vec<u8>,
    pub is_executable: bool,
    /// In seconds since 1970.
    pub(crate) modified: i64,
    /// Bytes of a file's content.
    pub size: u64,
}

/// Calls `visit` with each entry and its content.
///
/// # Errors
/// Those of `visit` and of the input. An error without an errno means a damaged archive.
pub(crate) fn read_entries<E: From<io::Error>>(
    layer: impl Read,
    mut visit: impl FnMut(Entry, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    let input = RefCell::new(Input { inner: decompress(layer)?, zeros: 0 });
    let mut archive = tar::Archive::new(SharedInput(&input));
    let (mut extension, mut overhead) = (Extension::default(), 0_u64);
    for raw in archive.entries()?.raw(true) {
        let mut raw = raw.map_err(describe_error)?;
        let header_size = raw.size();
        let entry = match extension.read(&mut raw).map_err(describe_error)? {
            true => None,
            false => Some(std::mem::take(&mut extension).apply(raw.header())?),
        };
        let size = entry.as_ref().map_or(0, |entry| entry.size);
        overhead =
            overhead.saturating_add(header_size.saturating_sub(size)).saturating_add(BLOCK_BYTES);
        if overhead > OVERHEAD_BYTES_MAX {
            return Err(damaged("it has too many headers").into());
        }
        let Some(entry) = entry else { continue };
        // A pax record may give a larger size than the header, whose field ends at 8 GiB.
        let mut content = raw.chain(SharedInput(&input)).take(size);
        visit(entry, &mut content)?;
        io::copy(&mut content, &mut io::sink())?;
        if content.limit() > 0 {
            return Err(damaged("it is truncated").into());
        }
        input.borrow_mut().finish_entry(size, header_size)?;
    }
    Ok(())
}

/// Selects the decompressor by the first bytes, because media types are not always right.
fn decompress<'a>(layer: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut layer = BufReader::with_capacity(BUFFER_BYTES, layer);
    let decoder: Box<dyn Read> = match layer.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(layer)),
        // A frame with data, or a skippable one.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(layer)?;
            decoder.window_log_max(UPSTREAM_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        _ => return Ok(Box::new(layer)),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, decoder)))
}

/// What the headers before an entry say about it.
#[derive(Default)]
struct Extension {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    modified: Option<i64>,
}

impl Extension {
    /// Reads an extension header. Returns false for a real entry.
    fn read(&mut self, raw: &mut tar::Entry<'_, impl Read>) -> io::Result<bool> {
        let kind = raw.header().entry_type();
        let mut content = || {
            if raw.size() > EXTENSION_BYTES_MAX {
                return Err(io::Error::other("it has a header of more than 1 MiB"));
            }
            let mut content = Vec::new();
            raw.read_to_end(&mut content).map(|_| content)
        };
        let name = |content: Vec<u8>| content.split(|byte| *byte == 0).next().map(<[u8]>::to_vec);
        match kind {
            EntryType::XHeader => self.read_records(&content()?)?,
            EntryType::GNULongName => self.path = name(content()?),
            EntryType::GNULongLink => self.link = name(content()?),
            // Comments about the whole archive.
            EntryType::XGlobalHeader => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Reads pax records: `LENGTH NAME=VALUE` and a line feed.
    fn read_records(&mut self, mut records: &[u8]) -> io::Result<()> {
        let malformed = || io::Error::other("it has a malformed pax header");
        while !records.is_empty() {
            let (name, value, rest) = split_record(records).ok_or_else(malformed)?;
            let seconds = value.split(|byte| *byte == b'.').next().unwrap_or_default();
            match name {
                b"path" => self.path = Some(value.to_owned()),
                b"linkpath" => self.link = Some(value.to_owned()),
                b"size" => self.size = Some(parse_number(value).ok_or_else(malformed)?),
                b"mtime" => self.modified = parse_number(seconds),
                name if name.starts_with(b"GNU.sparse.") => {
                    return Err(io::Error::other("it has sparse files"));
                }
                _ => {}
            }
            records = rest;
        }
        Ok(())
    }

    fn apply(self, header: &tar::Header) -> io::Result<Entry> {
        let path = self.path.unwrap_or_else(|| header.path_bytes().into_owned());
        let kind = match header.entry_type() {
            // Old archives mark directories only by their name.
            EntryType::Regular if path.ends_with(b"/") => EntryKind::Directory,
            EntryType::Regular | EntryType::Continuous => EntryKind::File,
            EntryType::Link => EntryKind::HardLink,
            EntryType::Symlink => EntryKind::Symlink,
            EntryType::Directory => EntryKind::Directory,
            EntryType::Fifo => EntryKind::Pipe,
            EntryType::Char | EntryType::Block => EntryKind::Device,
            EntryType::GNUSparse => return Err(damaged("it has sparse files")),
            _ => return Err(damaged("it has an entry of an unknown type")),
        };
        let header_time = header.mtime().ok().and_then(|time| i64::try_from(time).ok());
        let size = self.size.map_or_else(|| header.entry_size(), Ok)?;
        Ok(Entry {
            path,
            kind,
            link: self.link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into()),
            is_executable: header.mode().unwrap_or_default() & 0o111 != 0,
            modified: self.modified.or(header_time).unwrap_or_default(),
            size: if kind == EntryKind::File { size } else { 0 },
        })
    }
}

/// The name and the value of the first pax record, and the records after it.
fn split_record(records: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = records.iter().position(|byte| *byte == b' ')?;
    let (record, rest) = records.split_at_checked(parse_number(&records[..space])?)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    Some((&record[..equals], &record[equals + 1..], rest))
}

fn parse_number<T: FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The decompressed archive.
struct Input<'a> {
    inner: Box<dyn Read + 'a>,
    /// Bytes that the parser will skip next, and that do not come from `inner`.
    zeros: u64,
}

impl Input<'_> {
    /// Moves to the next header after `size` bytes of content. The parser expects that header
    /// `header_size` bytes and their padding after the last one.
    fn finish_entry(&mut self, size: u64, header_size: u64) -> io::Result<()> {
        let padding = |size: u64| size.wrapping_neg() % BLOCK_BYTES;
        io::copy(&mut self.inner.by_ref().take(padding(size)), &mut io::sink())?;
        self.zeros = header_size.saturating_sub(size) + padding(header_size);
        Ok(())
    }
}

/// Lets both the parser and [`read_entries`] read the archive.
struct SharedInput<'a, 'b>(&'a RefCell<Input<'b>>);

impl Read for SharedInput<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let input = &mut *self.0.borrow_mut();
        if input.zeros == 0 {
            return input.inner.read(buffer);
        }
        let bytes = io::repeat(0).take(input.zeros).read(buffer)?;
        input.zeros -= bytes as u64;
        Ok(bytes)
    }
}

/// Marks an error as one of the archive, unless it comes from the disk.
fn describe_error(error: io::Error) -> io::Error {
    if error.raw_os_error().is_some() { error } else { damaged(&error.to_string()) }
}

fn damaged(why: &str) -> io::Error {
    io::Error::other(format!("a layer is not a usable tar archive: {why}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

    /// An entry in the ustar format, whose header claims `size` bytes. `kind` is its type flag.
    fn entry_of_size(path: &str, kind: u8, link: &str, size: usize) -> Vec<u8> {
        let mut header = tar::Header::new_ustar();
        // The setters refuse the paths of hostile archives.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.as_old_mut().linkflag = [kind];
        header.set_mode(0o755);
        header.set_size(size as u64);
        header.set_mtime(10);
        header.set_cksum();
        header.as_bytes().to_vec()
    }

    pub(crate) fn entry(path: &str, kind: u8, link: &str, content: &[u8]) -> Vec<u8> {
        let mut entry = [&entry_of_size(path, kind, link, content.len()), content].concat();
        entry.resize(entry.len().next_multiple_of(512), 0);
        entry
    }

    pub(crate) fn gzip(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Each entry as `PATH KIND LINK TIME BYTES`.
    fn read_all(archive: &[u8]) -> io::Result<Vec<String>> {
        let mut entries = Vec::new();
        read_entries(archive, |Entry { path, kind, link, modified, .. }, content| {
            let bytes = io::copy(content, &mut io::sink())?;
            let (path, link) = (path.escape_ascii(), link.escape_ascii());
            entries.push(format!("{path} {kind:?} {link} {modified} {bytes}"));
            io::Result::Ok(())
        })?;
        Ok(entries)
    }

    #[test]
    fn entries_of_all_formats_are_read() {
        let long = "d/".repeat(200);
        let attribute = "24 SCHILY.xattr.a=\n\0\n\0\n\n";
        let records = format!("{attribute}{} path={long}\n17 mtime=1700.25\n", 10 + long.len());
        let archive = [
            entry("pax_global_header", b'g', "", b"12 comment=\n"),
            entry("a/", b'5', "", b""),
            entry("a/file", b'0', "", &[7; 1000]),
            entry_of_size("a/link", b'1', "a/file", 1000),
            entry("old/", 0, "", b""),
            entry("x", b'x', "", records.as_bytes()),
            entry("cut", b'0', "", b""),
            entry("././@LongLink", b'K', "", b"target\0"),
            entry("././@LongLink", b'L', "", b"gnu\0"),
            entry("cut", b'2', "cut", b""),
            entry("x", b'x', "", b"12 size=600\n"),
            [entry_of_size("large", b'0', "", 0), vec![7; 1024]].concat(),
            entry("null", b'3', "", b""),
            entry("pipe", b'6', "", b""),
            vec![0; 1024],
            b"what follows does not count".to_vec(),
        ];
        let expected = [
            "a/ Directory  10 0",
            "a/file File  10 1000",
            "a/link HardLink a/file 10 0",
            "old/ Directory  10 0",
            &format!("{long} Directory  1700 0"),
            "gnu Symlink target 10 0",
            "large File  10 600",
            "null Device  10 0",
            "pipe Pipe  10 0",
        ];
        assert_eq!(read_all(&archive.concat()).unwrap(), expected);
    }

    #[test]
    fn layers_may_have_several_members_or_frames_and_no_final_padding() {
        let archive = &entry("a", b'0', "", &[7; 1000])[..1512];
        let (start, end) = archive.split_at(700);
        let zstd = |content: &[u8]| zstd::encode_all(content, 1).unwrap();
        let skippable = b"\x50\x2a\x4d\x18\x01\0\0\0x".to_vec();
        for layer in [
            archive.to_vec(),
            [gzip(start), gzip(b""), gzip(end)].concat(),
            [skippable, zstd(start), zstd(end)].concat(),
        ] {
            assert_eq!(read_all(&layer).unwrap(), ["a File  10 1000"]);
        }
        for empty in [Vec::new(), gzip(&[0; 1024])] {
            assert!(read_all(&empty).unwrap().is_empty());
        }
    }

    #[test]
    fn damaged_archives_are_refused() {
        let good = entry("a", b'0', "", &[7; 1000]);
        let mut changed = good.clone();
        changed[0] = b'b';
        let before_good =
            |kind, content: &[u8]| [entry("x", kind, "", content), good.clone()].concat();
        for (archive, why) in [
            (&good[..700], "it is truncated"),
            (&good[..100], "failed to read entire block"),
            (&changed, "checksum mismatch"),
            (&entry("a", b'Q', "", b""), "an entry of an unknown type"),
            (&before_good(b'x', b"22 GNU.sparse.major=1\n"), "it has sparse files"),
            (&before_good(b'L', &vec![b'a'; 3 << 20]), "more than 1 MiB"),
            (&before_good(b'x', b"5 path=a\n"), "a malformed pax header"),
            (&before_good(b'x', b"99999999999999999999 a=b\n"), "a malformed pax header"),
            (&entry("a", b'S', "", b""), "it has sparse files"),
            (&entry_of_size("a", b'5', "", 5 << 30), "too many headers"),
        ] {
            let error = read_all(archive).unwrap_err();
            assert!(error.to_string().ends_with(why), "{why}: {error}");
            assert_eq!(error.raw_os_error(), None);
        }
    }
}
