//! Reads settings, tokens and passwords as people save them: in UTF-8 with or without a byte-order
//! mark, or in UTF-16 with one, as Windows does. Any other encoding is refused at its first line
//! with invalid UTF-8, because a wrong guess would change names and passwords.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Bytes of the largest file: enough for a hundred thousand tokens.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Why a file can't be read as text.
#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("it is larger than {FILE_BYTES_MAX} bytes")]
    TooLarge,
    /// The line, from 1.
    #[error("line {0} is not UTF-8; save it as UTF-8")]
    Encoding(u64),
}

/// The text of a file, without a byte-order mark.
///
/// # Errors
/// [`TextFileError`], which has neither the path nor any content.
pub fn read_text_file(path: &Path) -> Result<String, TextFileError> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(TextFileError::TooLarge);
    }
    decode_text(bytes).map_err(TextFileError::Encoding)
}

/// Decodes the encoding that a byte-order mark names, or UTF-8. The error is the line that has
/// neither. Text has no zero bytes: those are UTF-16 without a mark, or UTF-32.
fn decode_text(bytes: Vec<u8>) -> Result<String, u64> {
    let text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        _ => match String::from_utf8(bytes) {
            Ok(text) => text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text),
            Err(error) => {
                let valid = error.utf8_error().valid_up_to();
                return Err(line_after(&error.as_bytes()[..valid]));
            }
        },
    };
    match text.find('\0') {
        Some(at) => Err(line_after(&text.as_bytes()[..at])),
        // Lines of an old Mac, and of some exports.
        None if !text.contains('\n') => Ok(text.replace('\r', "\n")),
        None => Ok(text),
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, u64> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    // Half a character at the end counts as a malformed one.
    let units = pairs.iter().map(|pair| unit(*pair)).chain((!rest.is_empty()).then_some(0xd800));
    let mut text = String::with_capacity(bytes.len());
    for char in char::decode_utf16(units) {
        text.push(char.map_err(|_| line_after(text.as_bytes()))?);
    }
    Ok(text)
}

/// The line, from 1, on which the next byte stands.
fn line_after(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_in_the_encodings_that_editors_write() {
        let text = "name: é\nother: 😀\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(bytes).collect()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            format!("\u{feff}{text}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode_text(Vec::new()).as_deref(), Ok(""));
        assert_eq!(decode_text(b"a: 1\rb: 2\r".to_vec()).as_deref(), Ok("a: 1\nb: 2\n"));
    }

    #[test]
    fn other_encodings_are_refused_at_their_line() {
        for (bytes, line) in [
            (&b"a: 1\nb: caf\xe9\n"[..], 2),
            (b"\xff\xfea\0\n\0b", 2),
            (b"\xff\xfe\0\xd8a\0", 1),
            // UTF-16 without a mark, and UTF-32 with one.
            (b"a\0\n\0", 1),
            (b"\xff\xfe\0\0a\0\0\0", 1),
        ] {
            assert_eq!(decode_text(bytes.to_vec()), Err(line), "{bytes:?}");
        }
    }
}
