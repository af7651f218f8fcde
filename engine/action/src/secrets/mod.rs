//! [`SecretValues`]: the secrets of one run, which it reads from their files at its start.
//!
//! The values go into the action's environment. They are masked in text that leaves the run.
//! Masking keeps the length, so that offsets into live and stored output agree.

mod documents;
mod key_lines;
mod matcher;
mod names;
mod pieces;

use crate::{
    ExecError,
    secrets::{matcher::SecretMatcher, pieces::PIECE_BYTES_MIN as VALUE_BYTES_MIN},
};
use foldhash::HashSet;
use rustix::fs::{Mode, OFlags};
use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::Path,
};

const VALUE_BYTES_MAX: usize = 32 << 10;
/// Bytes of an output that are searched together.
pub const SEARCH_BYTES: usize = 1 << 20;
const MASK: u8 = b'*';

#[derive(derive_more::Debug)]
#[debug("{:?}", Vec::from_iter(secrets.iter().map(|(name, _)| name)))]
pub struct SecretValues {
    /// Names and values.
    secrets: Vec<(String, String)>,
    matcher: SecretMatcher,
}

impl SecretValues {
    fn new(secrets: Vec<(String, String)>, public: &HashSet<usize>) -> Result<Self, String> {
        let matcher = SecretMatcher::new(secrets.iter().map(|(_, value)| value.as_str()), public);
        let matcher = matcher.map_err(|error| format!("the secrets can't be masked: {error}"))?;
        Ok(Self { secrets, matcher })
    }

    /// Reads the file of each name.
    ///
    /// # Errors
    /// `NoWorker` for a file that is missing or unusable. `node` names this node in it.
    pub fn read(directory: &Path, names: &[String], node: &str) -> Result<Self, ExecError> {
        let read = |name: &String| match read_value(&directory.join(name)) {
            Ok(value) => Ok((name.clone(), value)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(format!("{node} has no secret {name} (execution.secrets)"))
            }
            Err(error) => Err(format!("the secret {name} on {node} is unusable: {error}")),
        };
        names
            .iter()
            .map(read)
            .collect::<Result<_, _>>()
            .and_then(|secrets| Self::new(secrets, &HashSet::default()))
            .map_err(ExecError::NoWorker)
    }

    /// The same secrets, of which these [pieces](Self::pieces_in) are not searched for.
    pub fn without(&self, public: &HashSet<usize>) -> Result<Self, ExecError> {
        Self::new(self.secrets.clone(), public).map_err(ExecError::WorkerFailed)
    }

    /// The numbers of the pieces that `text` has, in any spelling or encoding.
    pub fn pieces_in(&self, text: &[u8]) -> impl Iterator<Item = usize> {
        self.matcher.find(text).filter(|found| !found.is_fragment).map(|found| found.piece)
    }

    /// Sets the variables, in the place of others with the same names.
    pub fn add_to(&self, environment: &mut Vec<(String, String)>) {
        environment.retain(|(name, _)| self.secrets.iter().all(|(secret, _)| secret != name));
        environment.extend(self.secrets.iter().cloned());
    }

    /// Values may overlap, so all are searched in the unmasked text.
    pub fn mask(&self, text: &[u8]) -> Vec<u8> {
        let mut masked = text.to_vec();
        self.matcher.find(text).for_each(|found| masked[found.range].fill(MASK));
        masked
    }

    pub fn mask_text(&self, text: &mut String) {
        *text = String::from_utf8_lossy(&self.mask(text.as_bytes())).into_owned();
    }

    /// Reads and masks up to `length` bytes of a file. While the file may grow, an end that could
    /// become a value is held back.
    pub fn read_masked(
        &self,
        file: &File,
        offset: u64,
        length: usize,
        may_grow: bool,
    ) -> io::Result<Vec<u8>> {
        let margin = self.matcher.match_bytes_max;
        let before = offset.min(margin as u64) as usize;
        let window = read_up_to(file, offset - before as u64, before + length + margin)?;
        let undecided = if may_grow { self.matcher.undecided_bytes(&window) } else { 0 };
        let end = (window.len() - undecided).min(before + length);
        Ok(self.mask(&window).get(before..end).unwrap_or_default().to_vec())
    }

    /// The name of a secret that `content` has. In a log, all that would be masked counts.
    pub fn find(&self, content: &[u8], is_log: bool) -> Option<&str> {
        let found = self.matcher.find(content).find(|found| is_log || !found.is_fragment)?;
        Some(&self.secrets[found.value].0)
    }

    /// As [`Self::find`], for the first `size` bytes of a file.
    pub fn find_in_file(
        &self,
        file: &File,
        size: u64,
        is_log: bool,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Option<&str>, ExecError> {
        for window in self.windows(file, size) {
            if is_cancelled() {
                return Err(ExecError::Cancelled);
            }
            if let Some(name) = self.find(&window?, is_log) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Reads the first `size` bytes of a file in overlapping windows, so that one has each match.
    pub fn windows(&self, file: &File, size: u64) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        let length = SEARCH_BYTES + self.matcher.match_bytes_max;
        (0..size).step_by(SEARCH_BYTES).map(move |offset| read_up_to(file, offset, length))
    }
}

/// Returns fewer bytes only at the end of the file.
fn read_up_to(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match file.read_at(&mut bytes[filled..], offset + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// The text of a file, without the byte order mark and the final line ends that editors add.
fn read_value(path: &Path) -> io::Result<String> {
    // Opening a pipe must not block.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > VALUE_BYTES_MAX {
        return Err(io::Error::other(format!("it is longer than {VALUE_BYTES_MAX} bytes")));
    }
    let text = str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| io::Error::other("it is not UTF-8 text"))?;
    let value = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if value.len() < VALUE_BYTES_MIN {
        let why = format!("it is shorter than {VALUE_BYTES_MIN} bytes, so it cannot be masked");
        return Err(io::Error::other(why));
    }
    // OpenSSH loads a key only with plain line ends, including the last.
    let is_pem = value.contains("\n-----END ") && value.ends_with("-----");
    Ok(if is_pem { value.replace("\r\n", "\n") + "\n" } else { value.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, io::Write};

    fn secrets(values: &[&str]) -> SecretValues {
        SecretValues::new(
            values.iter().map(|value| ("NAME".to_owned(), (*value).to_owned())).collect(),
            &HashSet::default(),
        )
        .unwrap()
    }

    #[test]
    fn a_value_is_masked_where_a_message_quotes_it() {
        for value in ["with\"a quote", "with\\a backslash", "with\ta tab", "two\nlines"] {
            let mut message = format!("output {:?} is bad", format!("a/{value}"));
            secrets(&[value]).mask_text(&mut message);
            assert_eq!(message.replace('*', ""), "output \"a/\" is bad", "{value:?}");
        }
    }

    #[test]
    fn files_are_read_as_editors_save_them_or_refused_with_the_cause() {
        let directory = tempfile::tempdir().unwrap();
        let long = [b'x'; VALUE_BYTES_MAX + 1];
        for (content, expected) in [
            (&b"hunter22"[..], Ok("hunter22")),
            (b"hunter22\n", Ok("hunter22")),
            (b"\xef\xbb\xbfhunter22\r\n\r\n", Ok("hunter22")),
            (b" two\nlines \n", Ok(" two\nlines ")),
            (b"a\r\n-----END KEY-----", Ok("a\n-----END KEY-----\n")),
            (b"hunter2\n", Err("shorter than 8")),
            (b"\xff\xfeh\0u\0n\0t\0e\0r\0", Err("not UTF-8")),
            (b"h\0u\0n\0t\0e\0r\0", Err("not UTF-8")),
            (&long, Err("longer than")),
        ] {
            fs::write(directory.path().join("A"), content).unwrap();
            match (SecretValues::read(directory.path(), &["A".to_owned()], "n1"), expected) {
                (Ok(read), Ok(value)) => assert_eq!(read.secrets[0].1, value),
                (Err(error), Err(why)) => assert!(error.to_string().contains(why), "{error}"),
                (read, expected) => panic!("{read:?} instead of {expected:?}"),
            }
        }
        let missing = SecretValues::read(directory.path(), &["B".to_owned()], "n1").unwrap_err();
        assert_eq!(missing.to_string(), "n1 has no secret B (execution.secrets)");
    }

    #[test]
    fn overlapping_values_and_random_lines_are_masked() {
        let key = "9f86d081884c7d65\nend";
        for (values, text, expected) in [
            (&["abcdefgh"][..], "<abcdefgh> abcdefg", "<********> abcdefg"),
            (&["abcdefgh", "efghijkl"], "abcdefghijkl.", "************."),
            (&["abababab"], "ababababab.", "**********."),
            (&[key], "1: 9f86d081884c7d65\n2: end", "1: ****************\n2: end"),
        ] {
            let mut text = text.to_owned();
            secrets(values).mask_text(&mut text);
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn a_wrapped_or_shortened_token_is_masked_in_logs_and_fails_no_artifact() {
        use base64::{Engine, prelude::BASE64_STANDARD};
        let token = "k3Jd8sLq0Zx7Wm2PRt9Yb4Nc6Hg1Fa5UvE7o";
        let secrets = secrets(&[token]);
        let header = BASE64_STANDARD.encode(format!("user:{token}"));
        for (text, hidden_min) in [(token, 24), (&header, 28)] {
            for cut in 0..text.len() {
                let wrapped = format!("{}\n0040: {}", &text[..cut], &text[cut..]);
                let masked = secrets.mask(wrapped.as_bytes());
                let hidden = masked.iter().filter(|byte| **byte == MASK).count();
                assert!(hidden >= hidden_min, "{wrapped}: {hidden}");
            }
        }
        let found = [true, false].map(|is_log| secrets.find(&token.as_bytes()[..30], is_log));
        assert_eq!(found, [Some("NAME"), None]);
    }

    #[test]
    fn a_stream_is_masked_alike_however_it_is_written_and_read() {
        let secrets = secrets(&["abcdefgh", "ghijklmnop"]);
        let text = b"abc abcdefghijklmnop abcdefgh abcde";
        for written in 1..=12 {
            for length in 1..=12 {
                let mut file = tempfile::tempfile().unwrap();
                let mut seen = Vec::new();
                let mut read_all = |file: &File, may_grow| loop {
                    let offset = seen.len() as u64;
                    match secrets.read_masked(file, offset, length, may_grow).unwrap() {
                        piece if piece.is_empty() => break,
                        piece => seen.extend(piece),
                    }
                };
                for piece in text.chunks(written) {
                    file.write_all(piece).unwrap();
                    read_all(&file, true);
                }
                read_all(&file, false);
                assert_eq!(seen, b"abc **************** ******** abcde", "{written} {length}");
            }
        }
    }

    #[test]
    fn a_value_is_found_across_the_pieces_of_a_large_file() {
        let secrets = secrets(&["abcdefgh"]);
        for at in SEARCH_BYTES - 9..=SEARCH_BYTES {
            let file = tempfile::tempfile().unwrap();
            file.set_len(2 * SEARCH_BYTES as u64).unwrap();
            let check = || secrets.find_in_file(&file, 2 * SEARCH_BYTES as u64, false, || false);
            assert_eq!(check().unwrap(), None);
            file.write_all_at(b"abcdefgh", at as u64).unwrap();
            assert_eq!(check().unwrap(), Some("NAME"), "{at}");
        }
    }
}
