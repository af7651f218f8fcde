//! Finds the values of secrets in text, also where a tool has quoted or indented them.
//!
//! 1. Each value is divided into the pieces that give it away ([`pieces_of`]).
//! 2. Each character of a piece matches itself or any of its escapes ([`spellings_of`]).
//! 3. One automaton finds the spellings of each piece's first characters, and the rest is compared
//!    at those places.

use aho_corasick::{AhoCorasick, BuildError};
use foldhash::HashMap;
use serde_json::Value;
use std::{collections::BTreeMap, ops::Range};

/// A shorter piece would occur in outputs by chance.
pub(super) const PIECE_BYTES_MIN: usize = 8;
/// A line of this length is a piece, and so is a word with a digit.
const LONG_BYTES_MIN: usize = 16;
/// A longer piece is divided, which limits the time of a comparison.
const PIECE_CHARS_MAX: usize = 128;
/// With so many spellings, the start of a piece gets no further character.
const START_SPELLINGS_MAX: usize = 32;
/// The first words of JWTs and OpenSSH keys, which all of them have.
const PUBLIC_STARTS: [&str; 3] = ["eyJhbGci", "eyJ0eXAi", "b3BlbnNzaC1rZXktdjE"];
/// Lines of a cloud's key file that the examples in its libraries have too.
const PUBLIC_LINES: [&str; 2] =
    [r#""type": "service_account""#, r#""universe_domain": "googleapis.com""#];
/// The fields of such lines with URLs, and the URLs without their scheme.
const PUBLIC_URLS: [(&str, &str); 3] = [
    ("auth_uri", "accounts.google.com/o/oauth2/auth"),
    ("token_uri", "oauth2.googleapis.com/token"),
    ("auth_provider_x509_cert_url", "www.googleapis.com/oauth2/v1/certs"),
];
/// Ends of the names of JSON fields that hold a secret, even if it looks like a word.
const SECRET_FIELDS: [&str; 7] = ["auth", "key", "pass", "phrase", "password", "secret", "token"];

struct Piece {
    /// The position of its value.
    value: usize,
    chars: Vec<char>,
}

/// How a piece compares with the start of a text.
#[derive(Default)]
struct Comparison {
    /// The length of the longest match.
    length: Option<usize>,
    /// Whether more text could make a match, or a longer one.
    is_open: bool,
}

pub(super) struct SecretMatcher {
    pieces: Vec<Piece>,
    spellings: HashMap<char, Vec<String>>,
    starts: AhoCorasick,
    /// The position of the piece of each start.
    start_pieces: Vec<usize>,
    /// The length of the longest possible match.
    pub(super) match_bytes_max: usize,
}

impl SecretMatcher {
    pub(super) fn new<'a>(values: impl Iterator<Item = &'a str>) -> Result<Self, BuildError> {
        let mut distinct = BTreeMap::new();
        for (value, text) in values.enumerate() {
            for piece in pieces_of(text.trim_end_matches('\n')) {
                let chars: Vec<char> = piece.chars().collect();
                let length = chars.len().div_ceil(chars.len().div_ceil(PIECE_CHARS_MAX));
                let parts = chars.chunks_exact(length).chain(chars.rchunks_exact(length).take(1));
                distinct.extend(parts.map(|part| (part.to_vec(), value)));
            }
        }
        let pieces: Vec<_> =
            distinct.into_iter().map(|(chars, value)| Piece { value, chars }).collect();
        let mut spellings = HashMap::default();
        let mut starts = Vec::new();
        let mut match_bytes_max = 0;
        for (position, piece) in pieces.iter().enumerate() {
            let mut own_starts = vec![String::new()];
            let mut bytes_max = 0;
            for (at, &char) in piece.chars.iter().enumerate() {
                let ways: &Vec<String> =
                    spellings.entry(char).or_insert_with(|| spellings_of(char));
                bytes_max += ways.iter().map(String::len).max().unwrap_or(0);
                if at < PIECE_BYTES_MIN && own_starts.len() < START_SPELLINGS_MAX {
                    let extend = |start: String| ways.iter().map(move |way| start.clone() + way);
                    own_starts = own_starts.into_iter().flat_map(extend).collect();
                }
            }
            starts.extend(own_starts.into_iter().map(|start| (start, position)));
            match_bytes_max = match_bytes_max.max(bytes_max);
        }
        let (starts, start_pieces): (Vec<String>, _) = starts.into_iter().unzip();
        Ok(Self {
            pieces,
            spellings,
            starts: AhoCorasick::new(starts)?,
            start_pieces,
            match_bytes_max,
        })
    }

    /// All matches, each with the position of its value. They may overlap.
    pub(super) fn find(&self, text: &[u8]) -> impl Iterator<Item = (Range<usize>, usize)> {
        self.candidates(text).filter_map(move |(at, piece)| {
            Some((at..at + self.compare(piece, &text[at..]).length?, piece.value))
        })
    }

    /// The length of the longest end of `text` that may become a match.
    pub(super) fn undecided_bytes(&self, text: &[u8]) -> usize {
        let text = &text[text.len().saturating_sub(self.match_bytes_max)..];
        // The automaton does not find a start that is cut off.
        let last = text.len().saturating_sub(self.starts.max_pattern_len())..text.len();
        let cut = last.flat_map(|at| self.pieces.iter().map(move |piece| (at, piece)));
        let open = self
            .candidates(text)
            .chain(cut)
            .filter(|(at, piece)| self.compare(piece, &text[*at..]).is_open);
        open.map(|(at, _)| text.len() - at).max().unwrap_or(0)
    }

    fn candidates(&self, text: &[u8]) -> impl Iterator<Item = (usize, &Piece)> {
        let found = self.starts.find_overlapping_iter(text);
        found.map(|start| (start.start(), &self.pieces[self.start_pieces[start.pattern()]]))
    }

    fn compare(&self, piece: &Piece, text: &[u8]) -> Comparison {
        let mut comparison = Comparison::default();
        // One spelling may begin another, as `&` and `&amp;` do.
        let mut ends = vec![0];
        let mut next = Vec::new();
        for char in &piece.chars {
            for end in ends.drain(..) {
                for way in self.spellings[char].iter().map(String::as_bytes) {
                    match text[end..].starts_with(way) {
                        true => next.push(end + way.len()),
                        false => comparison.is_open |= way.starts_with(&text[end..]),
                    }
                }
            }
            if next.is_empty() {
                return comparison;
            }
            next.sort_unstable();
            next.dedup();
            std::mem::swap(&mut ends, &mut next);
        }
        Comparison { length: ends.last().copied(), ..comparison }
    }
}

/// The value, and those of its parts that tools print alone. An ordinary word is no piece, because
/// an artifact that has a piece fails its action.
fn pieces_of(value: &str) -> Vec<String> {
    let is_public = |text: &str| {
        let is_pem_boundary = text.starts_with("-----") && text.matches("-----").count() == 2;
        is_pem_boundary
            || !text.contains('.') && PUBLIC_STARTS.iter().any(|it| text.starts_with(it))
    };
    let json = serde_json::from_str(value).ok().filter(Value::is_object);
    let lines = value.lines().map(str::trim).filter(|line| line.len() >= LONG_BYTES_MIN);
    let lines = lines.filter(|line| !is_public_line(line.trim_end_matches(',')));
    let words = value.split(|char: char| !char.is_ascii_alphanumeric());
    let parts = lines.chain(words.filter(|word| looks_random(word))).chain(url_password(value));
    let pieces = parts.filter(|part| !is_public(part)).chain([value]);
    let mut pieces: Vec<String> =
        pieces.filter(|it| it.len() >= PIECE_BYTES_MIN).map(str::to_owned).collect();
    json.iter().for_each(|json| add_fields("", json, &mut pieces));
    pieces
}

fn is_public_line(line: &str) -> bool {
    PUBLIC_LINES.contains(&line)
        || PUBLIC_URLS.iter().any(|(name, url)| line == format!(r#""{name}": "https://{url}""#))
}

/// The parser has limited the depth.
fn add_fields(name: &str, json: &Value, pieces: &mut Vec<String>) {
    match json {
        Value::Object(fields) => fields.iter().for_each(|(name, it)| add_fields(name, it, pieces)),
        Value::Array(items) => items.iter().for_each(|item| add_fields(name, item, pieces)),
        Value::String(text)
            if SECRET_FIELDS.iter().any(|end| name.to_lowercase().ends_with(end)) =>
        {
            pieces.extend(pieces_of(text.trim()));
        }
        _ => {}
    }
}

/// A name such as `AccountName` or `postgres15` changes its kind of character at most twice, not
/// counting the step from a capital to a small letter.
fn looks_random(word: &str) -> bool {
    let is_change = |pair: &&[u8]| {
        pair[0].is_ascii_digit() != pair[1].is_ascii_digit()
            || pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase()
    };
    let changes = word.as_bytes().windows(2).filter(is_change).count();
    changes > 2 || word.len() >= LONG_BYTES_MIN && word.contains(|it: char| it.is_ascii_digit())
}

fn url_password(value: &str) -> Option<&str> {
    let (login, _) = value.split_once("://")?.1.split('/').next()?.rsplit_once('@')?;
    login.split_once(':').filter(|(user, password)| user != password).map(|(_, password)| password)
}

/// The ways in which JSON, XML, URLs, shells and the literals of languages write a character.
fn spellings_of(char: char) -> Vec<String> {
    if char.is_ascii_alphanumeric() {
        return vec![char.into()];
    }
    let special: &[&str] = match char {
        '\n' => &["\\n", "\\\\n", "\r\n"],
        '\r' => &["\\r"],
        '\t' => &["\\t"],
        ' ' => &["+"],
        '&' => &["&amp;"],
        '<' => &["&lt;"],
        '>' => &["&gt;"],
        '"' => &["&quot;", "\\&quot;", "\"\"", "\\\\\\\""],
        '\'' => &["&apos;", "&#039;", "''", "'\\''", "'\"'\"'"],
        '\\' => &["\\\\\\\\"],
        _ => &[],
    };
    let code = u32::from(char);
    let text = char.to_string();
    let each_byte = |write: fn(u8) -> String| text.bytes().map(write).collect::<String>();
    let each_unit = |write: fn(u16) -> String| text.encode_utf16().map(write).collect::<String>();
    let mut all = vec![
        format!("\\{char}"),
        char.escape_debug().to_string(),
        format!("&#{code};"),
        format!("&#x{code:x};"),
        format!("&#x{code:X};"),
        each_byte(|byte| format!("%{byte:02x}")),
        each_byte(|byte| format!("%{byte:02X}")),
        each_byte(|byte| format!("\\x{byte:02x}")),
        each_byte(|byte| format!("\\{byte:03o}")),
        each_unit(|unit| format!("\\u{unit:04x}")),
        each_unit(|unit| format!("\\u{unit:04X}")),
        text,
    ];
    all.extend(special.iter().map(|way| (*way).to_owned()));
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is left of the text without its matches.
    fn unmatched(value: &str, text: &str) -> String {
        let matcher = SecretMatcher::new([value].into_iter()).unwrap();
        let found: Vec<_> = matcher.find(text.as_bytes()).collect();
        let is_left = |at: &usize| found.iter().all(|(range, _)| !range.contains(at));
        text.char_indices().filter(|(at, _)| is_left(at)).map(|(_, char)| char).collect()
    }

    #[test]
    fn a_value_is_found_as_tools_quote_it_and_each_start_of_that_is_held_back() {
        let value = "a&b \"c'/é\\<";
        let matcher = SecretMatcher::new([value].into_iter()).unwrap();
        for quoted in [
            value,
            r#"a\u0026b \"c'\/\u00e9\\\u003c"#,
            r"a&amp;b &quot;c&apos;/&#233;\&lt;",
            "a%26b+%22c%27/%C3%A9%5C%3C",
            "a%26b%20%22c'%2f%c3%a9%5c%3c",
            r#"a&b "c'\''/é\<"#,
            r#"a\&b\ \"c\'/\303\251\\\<"#,
        ] {
            assert_eq!(unmatched(value, &format!("[{quoted}]")), "[]", "{quoted}");
            for end in 1..quoted.len() {
                assert_eq!(matcher.undecided_bytes(&quoted.as_bytes()[..end]), end, "{quoted}");
            }
        }
    }

    #[test]
    fn secret_parts_are_found_alone_and_ordinary_ones_are_not() {
        let json = r#"{"type": "service_account", "db": {"password": "correct-horse"}}"#;
        let key = "-----BEGIN PRIVATE KEY-----\nabcd+efgh/ijkl+mnop\n-----END PRIVATE KEY-----\n";
        let jwt = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.k3Jd8sLq0";
        let long: String = (0..700).map(|number| format!("{number}-")).collect();
        for (value, text, left) in [
            (json, "service_account password correct-horse", "service_account password "),
            (
                key,
                " -----BEGIN PRIVATE KEY-----\n abcd+efgh\\/ijkl+mnop",
                " -----BEGIN PRIVATE KEY-----\n ",
            ),
            (
                "postgres://ci:opensesame@database15/x",
                "postgres opensesame database15",
                "postgres  database15",
            ),
            (jwt, "eyJhbGciOiJIUzI1NiJ9 k3Jd8sLq0", "eyJhbGciOiJIUzI1NiJ9 "),
            (
                "{\n\"type\": \"service_account\"\n}",
                "\"type\": \"service_account\"",
                "\"type\": \"service_account\"",
            ),
            ("{\n\"hook_uri\": \"/open/sesame\"\n}", "\"hook_uri\": \"/open/sesame\"", ""),
            (&long, &long, ""),
        ] {
            assert_eq!(unmatched(value, text), left);
        }
    }
}
