//! Reads which records a segment has: from its footer, or record by record if it has none.

use crate::shard::{
    disk_layout::BLOCK_BYTES,
    segments::format::{self, HEADER_BYTES, RecordEntry, SegmentNonce, TRAILER_BYTES},
};
use runtime::{
    device::{is_damage, is_unreadable},
    file_system::{File, FileSystem},
};
use std::{io, path::Path};

/// Unreadable blocks after which the rest of a segment is skipped. Each may take seconds.
const BAD_BLOCKS_MAX: usize = 64;

/// How far the list of a segment's records can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Complete,
    /// The header is unreadable, so that the footer could not be verified.
    Unverified,
    /// Unreadable blocks may hold further records.
    Incomplete,
}

/// Where the footer of a segment begins, according to its last bytes.
pub(crate) fn footer_start(file: &File, length: u64) -> io::Result<Option<u64>> {
    let Some(trailer_at) = length.checked_sub(TRAILER_BYTES as u64) else { return Ok(None) };
    let mut last = [0; TRAILER_BYTES];
    match file.read_exact_at(&mut last, trailer_at) {
        Err(error) if is_unreadable(&error) => Ok(None),
        read => read.map(|()| format::footer_start(&last).filter(|&start| start <= trailer_at)),
    }
}

/// The records of a segment at a start; none if its header is damaged. With `unsynced`, every
/// record is read and checked.
pub(crate) fn read_segment(
    files: &FileSystem,
    path: &Path,
    (file, length): (&File, u64),
    unsynced: bool,
) -> io::Result<(Vec<RecordEntry>, Listing)> {
    if length < HEADER_BYTES as u64 {
        // The process was killed while it created the segment.
        return Ok((Vec::new(), Listing::Complete));
    }
    let nonce = match nonce_of(file) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::error!(segment = %path.display(), "the segment's header is damaged");
            return Ok((Vec::new(), Listing::Complete));
        }
        Err(error) if is_unreadable(&error) => {
            let listed = read_footer_bytes(file, length)?;
            return Ok(match listed.as_deref().and_then(format::read_unverified_footer) {
                Some(entries) => (entries, Listing::Unverified),
                None => (Vec::new(), Listing::Incomplete),
            });
        }
        read => read?,
    };
    let sealed = match read_sealed(nonce, file, length)? {
        Some(entries) if !unsynced => return Ok((entries, Listing::Complete)),
        sealed => sealed,
    };
    let Scan { entries, end, has_bad_blocks } = scan_unsealed(nonce, path, file, length)?;
    match sealed {
        // The first read of a record finds out whether it is in a bad block.
        Some(listed) if has_bad_blocks || listed == entries => Ok((listed, Listing::Complete)),
        _ if has_bad_blocks && format::sealed_length(entries.len(), end) != length => {
            Ok((entries, Listing::Incomplete))
        }
        _ => {
            // Without a footer the next start scans the segment again.
            if let Err(error) = seal_scanned(files, (nonce, path), &entries, end) {
                tracing::warn!(segment = %path.display(), %error, "can't seal a scanned segment");
            }
            Ok((entries, Listing::Complete))
        }
    }
}

/// The records that the footer of a segment lists; `None` if it has no intact one. May block.
pub(crate) fn read_listed_records(file: &File) -> io::Result<Option<Vec<RecordEntry>>> {
    match nonce_of(file).and_then(|nonce| read_sealed(nonce, file, file.length()?)) {
        Err(error) if is_damage(&error) || error.kind() == io::ErrorKind::InvalidData => Ok(None),
        read => read,
    }
}

/// The records of a segment that nobody writes to. Changes nothing. May block.
///
/// # Errors
/// If the segment can't be read; `InvalidData` if its header is damaged.
pub(crate) fn read_records(path: &Path, file: &File) -> io::Result<Vec<RecordEntry>> {
    match read_sealed(nonce_of(file)?, file, file.length()?)? {
        Some(entries) => Ok(entries),
        None => scan_record_payloads(path, file),
    }
}

/// The undamaged records of a segment, whatever its footer says. Reads all of them. Changes
/// nothing. May block.
///
/// # Errors
/// As [`read_records`].
pub(crate) fn scan_record_payloads(path: &Path, file: &File) -> io::Result<Vec<RecordEntry>> {
    let scan = scan_unsealed(nonce_of(file)?, path, file, file.length()?)?;
    if scan.has_bad_blocks { Err(rustix::io::Errno::IO.into()) } else { Ok(scan.entries) }
}

fn nonce_of(file: &File) -> io::Result<SegmentNonce> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0)?;
    SegmentNonce::read(&header).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The records of a sealed segment, according to its footer.
fn read_sealed(
    nonce: SegmentNonce,
    file: &File,
    length: u64,
) -> io::Result<Option<Vec<RecordEntry>>> {
    Ok(read_footer_bytes(file, length)?.and_then(|footer| format::read_footer(nonce, &footer)))
}

fn read_footer_bytes(file: &File, length: u64) -> io::Result<Option<Vec<u8>>> {
    let Some(start) = footer_start(file, length)? else { return Ok(None) };
    let mut footer = vec![0; usize::try_from(length - start).map_err(io::Error::other)?];
    match file.read_exact_at(&mut footer, start) {
        Err(error) if is_unreadable(&error) => Ok(None),
        read => read.map(|()| Some(footer)),
    }
}

/// The undamaged records of a segment, and where the last one ends.
struct Scan {
    entries: Vec<RecordEntry>,
    end: u64,
    has_bad_blocks: bool,
}

fn scan_unsealed(nonce: SegmentNonce, path: &Path, file: &File, length: u64) -> io::Result<Scan> {
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    let has_bad_blocks = match file.read_exact_at(&mut bytes, 0) {
        Err(error) if is_unreadable(&error) => read_good_blocks(file, &mut bytes)?,
        read => read.map(|()| false)?,
    };
    let (entries, end) = format::scan_segment(nonce, &bytes);
    tracing::info!(
        segment = %path.display(),
        records = entries.len(),
        cut_bytes = (bytes.len() as u64).saturating_sub(end),
        "scanned a segment without a valid footer"
    );
    Ok(Scan { entries, end, has_bad_blocks })
}

/// Reads a file block by block. Returns whether any was unreadable.
fn read_good_blocks(file: &File, bytes: &mut [u8]) -> io::Result<bool> {
    let mut bad_blocks = 0;
    for (number, block) in (0..).zip(bytes.chunks_mut(BLOCK_BYTES as usize)) {
        match file.read_exact_at(block, number * BLOCK_BYTES) {
            Err(error) if is_unreadable(&error) => bad_blocks += 1,
            read => read?,
        }
        if bad_blocks == BAD_BLOCKS_MAX {
            break;
        }
    }
    Ok(bad_blocks > 0)
}

fn seal_scanned(
    files: &FileSystem,
    (nonce, path): (SegmentNonce, &Path),
    entries: &[RecordEntry],
    end: u64,
) -> io::Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    let file = files.open_to_write(path)?;
    file.set_length(end)?;
    file.write_all_at(&format::encode_footer(nonce, entries, end), end)?;
    file.fdatasync()
}
