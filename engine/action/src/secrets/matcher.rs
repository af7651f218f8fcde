//! Finds the values of secrets in text, also where a tool has quoted or indented them.
//!
//! 1. Each value is divided into the [pieces](super::pieces) that give it away, and long tokens
//!    also into fragments.
//! 2. Each piece has a pattern for its text, and for its base64 at each alignment.
//! 3. Each character of a pattern matches itself or any of its escapes ([`spellings_of`]).
//! 4. One automaton finds the spellings of each pattern's first characters, and the rest is
//!    compared at those places.

use crate::secrets::pieces::{PIECE_BYTES_MIN, fragments_of, looks_random, parts_of};
use aho_corasick::{AhoCorasick, BuildError};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use foldhash::{HashMap, HashSet};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// A longer random piece is divided, so that a truncated copy is found too.
const RANDOM_CHARS_MAX: usize = 128;
/// With so many spellings, the start of a pattern gets no further character.
const START_SPELLINGS_MAX: usize = 32;
/// What tools put between the lines of base64.
const LINE_BREAKS: [&str; 2] = ["\n", "\r\n"];

/// A piece in one encoding.
struct Pattern {
    /// The positions of its value and of its piece.
    value: usize,
    piece: usize,
    chars: Vec<char>,
    is_base64: bool,
    is_fragment: bool,
}

/// A place at which a text has a piece.
pub(super) struct Match {
    pub(super) range: Range<usize>,
    /// The positions of the value and of the piece.
    pub(super) value: usize,
    pub(super) piece: usize,
    /// Whether it has only a fragment of that piece.
    pub(super) is_fragment: bool,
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
    patterns: Vec<Pattern>,
    spellings: HashMap<char, Vec<String>>,
    starts: AhoCorasick,
    /// The position of the pattern of each start.
    start_patterns: Vec<usize>,
    /// The length of the longest possible match.
    pub(super) match_bytes_max: usize,
}

impl SecretMatcher {
    /// `public` has the positions of pieces to leave out, from a matcher for the same values.
    pub(super) fn new<'a>(
        values: impl Iterator<Item = &'a str>,
        public: &HashSet<usize>,
    ) -> Result<Self, BuildError> {
        let mut pieces = BTreeMap::new();
        for (value, text) in values.enumerate() {
            let whole = text.trim_end_matches('\n');
            let all = parts_of(whole).into_iter().chain([whole.to_owned()]);
            pieces.extend(all.flat_map(divide).map(|piece| (piece, value)));
        }
        let mut patterns = Vec::new();
        for (piece, (text, value)) in pieces.into_iter().enumerate() {
            let fragments = fragments_of(&text).into_iter().map(|fragment| (fragment, true));
            for (text, is_fragment) in fragments.chain([(text, false)]) {
                let encoded = base64_forms(&text).into_iter().map(|form| (form, true));
                for (form, is_base64) in encoded.chain([(text, false)]) {
                    let chars = form.chars().collect();
                    patterns.push(Pattern { value, piece, chars, is_base64, is_fragment });
                }
            }
        }
        patterns.retain(|pattern| !public.contains(&pattern.piece));
        let mut spellings = HashMap::default();
        let mut starts = Vec::new();
        let mut match_bytes_max = 0;
        for (position, pattern) in patterns.iter().enumerate() {
            let mut bytes_max = 0;
            for &char in &pattern.chars {
                let ways: &Vec<String> =
                    spellings.entry(char).or_insert_with(|| spellings_of(char));
                bytes_max += ways.iter().map(String::len).max().unwrap_or(0);
                bytes_max += pattern.line_breaks().last().map_or(0, |longest| longest.len());
            }
            starts.extend(pattern.starts(&spellings).into_iter().map(|start| (start, position)));
            match_bytes_max = match_bytes_max.max(bytes_max);
        }
        let (starts, start_patterns): (Vec<String>, _) = starts.into_iter().unzip();
        let starts = AhoCorasick::new(starts)?;
        Ok(Self { patterns, spellings, starts, start_patterns, match_bytes_max })
    }

    /// All matches. They may overlap.
    pub(super) fn find(&self, text: &[u8]) -> impl Iterator<Item = Match> {
        self.candidates(text).filter_map(move |(at, pattern)| {
            let range = at..at + self.compare(pattern, &text[at..]).length?;
            let Pattern { value, piece, is_fragment, .. } = *pattern;
            Some(Match { range, value, piece, is_fragment })
        })
    }

    /// The length of the longest end of `text` that may become a match.
    pub(super) fn undecided_bytes(&self, text: &[u8]) -> usize {
        let text = &text[text.len().saturating_sub(self.match_bytes_max)..];
        // The automaton does not find a start that is cut off.
        let last = text.len().saturating_sub(self.starts.max_pattern_len())..text.len();
        let cut = last.flat_map(|at| self.patterns.iter().map(move |pattern| (at, pattern)));
        let open = self
            .candidates(text)
            .chain(cut)
            .filter(|(at, pattern)| self.compare(pattern, &text[*at..]).is_open);
        open.map(|(at, _)| text.len() - at).max().unwrap_or(0)
    }

    fn candidates(&self, text: &[u8]) -> impl Iterator<Item = (usize, &Pattern)> {
        let found = self.starts.find_overlapping_iter(text);
        found.map(|start| (start.start(), &self.patterns[self.start_patterns[start.pattern()]]))
    }

    fn compare(&self, pattern: &Pattern, text: &[u8]) -> Comparison {
        let mut comparison = Comparison::default();
        let mut step = |end: usize, way: &str| {
            let is_match = text[end..].starts_with(way.as_bytes());
            comparison.is_open |= !is_match && way.as_bytes().starts_with(&text[end..]);
            is_match.then_some(end + way.len())
        };
        // One spelling may begin another, as `&` and `&amp;` do.
        let mut ends = vec![0];
        let mut next = Vec::new();
        for char in &pattern.chars {
            for end in ends.drain(..) {
                let mut breaks = pattern.line_breaks().iter().filter(|_| end > 0);
                let end = breaks.find_map(|way| step(end, way)).unwrap_or(end);
                next.extend(self.spellings[char].iter().filter_map(|way| step(end, way)));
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

impl Pattern {
    /// What may stand between two of its characters.
    const fn line_breaks(&self) -> &'static [&'static str] {
        if self.is_base64 { &LINE_BREAKS } else { &[] }
    }

    /// The spellings of its first characters.
    fn starts(&self, spellings: &HashMap<char, Vec<String>>) -> Vec<String> {
        let first = &self.chars[..self.chars.len().min(PIECE_BYTES_MIN)];
        let mut starts = vec![String::new()];
        for ways in first.iter().map(|char| &spellings[char]) {
            if starts.len() < START_SPELLINGS_MAX {
                let extend = |start: String| ways.iter().map(move |way| start.clone() + way);
                starts = starts.into_iter().flat_map(extend).collect();
            }
        }
        for (line_break, at) in
            self.line_breaks().iter().flat_map(|it| (1..first.len()).map(move |at| (it, at)))
        {
            starts.push(
                String::from_iter(&first[..at]) + line_break + &String::from_iter(&first[at..]),
            );
        }
        starts
    }
}

/// Divides a long random piece. Any other stays whole, because a part of it may be public.
fn divide(piece: String) -> Vec<String> {
    let chars: Vec<char> = piece.chars().collect();
    if chars.len() <= RANDOM_CHARS_MAX {
        return vec![piece];
    }
    let length = chars.len().div_ceil(chars.len().div_ceil(RANDOM_CHARS_MAX));
    let parts = chars.chunks_exact(length).chain(chars.rchunks_exact(length).take(1));
    let parts: Vec<_> = parts.map(String::from_iter).collect();
    let is_random = |part: &String| !part.contains(char::is_whitespace) && looks_random(part);
    if parts.iter().all(is_random) { parts } else { vec![piece] }
}

/// The base64 of `text` at each position within a longer text, in both alphabets. The characters at
/// the edges are left out, because they also depend on the neighbours.
fn base64_forms(text: &str) -> BTreeSet<String> {
    let mut forms = BTreeSet::new();
    for offset in 0..3_usize {
        let encoded = BASE64_STANDARD_NO_PAD.encode([&[0; 2][..offset], text.as_bytes()].concat());
        let own = &encoded[(offset * 8).div_ceil(6)..(offset + text.len()) * 8 / 6];
        forms.extend([own.to_owned(), own.replace('+', "-").replace('/', "_")]);
    }
    forms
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

    fn matcher(value: &str) -> SecretMatcher {
        SecretMatcher::new([value].into_iter(), &HashSet::default()).unwrap()
    }

    /// What is left of the text without its matches.
    fn unmatched(value: &str, text: &str) -> String {
        let found: Vec<_> = matcher(value).find(text.as_bytes()).collect();
        let is_left = |at: &usize| found.iter().all(|found| !found.range.contains(at));
        text.char_indices().filter(|(at, _)| is_left(at)).map(|(_, char)| char).collect()
    }

    #[test]
    fn a_value_is_found_as_tools_quote_it_and_each_start_of_that_is_held_back() {
        let value = "a&b \"c'/é\\<";
        let matcher = matcher(value);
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
    fn base64_is_found_at_any_offset_and_across_lines() {
        let value = "k3Jd8sLq0Zx7Wm2P??>>Rt9Yb4Nc6Hg1Fa";
        let matcher = matcher(value);
        for before in 0..60 {
            let plain = BASE64_STANDARD_NO_PAD.encode(" ".repeat(before) + value + " ");
            let lines: Vec<_> = plain.as_bytes().chunks(76).map(String::from_utf8_lossy).collect();
            let for_urls = plain.replace('+', "-").replace('/', "_");
            let escaped = plain.replace('+', "%2B").replace('/', "%2F");
            for text in [lines.join("\n"), lines.join("\r\n"), for_urls, escaped] {
                let left = unmatched(value, &text).replace(['\r', '\n'], "");
                assert!(left.len() <= before * 4 / 3 + 4, "{before}: {text} leaves {left}");
                let found = matcher.find(text.as_bytes()).map(|it| it.range).max_by_key(Range::len);
                let Range { start, end } = found.unwrap();
                for cut in start + 1..end {
                    assert!(matcher.undecided_bytes(&text.as_bytes()[..cut]) >= cut - start);
                }
            }
        }
    }

    #[test]
    fn secret_parts_are_found_alone_and_ordinary_ones_are_not() {
        let json = r#"{"type": "service_account", "db": {"password": "correct-horse"}}"#;
        let key = "-----BEGIN PRIVATE KEY-----\nabcd+efgh/ijkl+mnop\n-----END PRIVATE KEY-----\n";
        let jwt = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.k3Jd8sLq0";
        let long: String = (0..700).map(|number| format!("{number}-")).collect();
        let file = "<setting>public</setting>\n".repeat(20) + "<password>opensesame</password>";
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
            ("{\n\"hook_uri\": \"/open/sesame\"\n}", "/open/sesame", ""),
            (&long, &long, ""),
            (&file, &file, ""),
            (&file, &file[..300], &file[..300]),
        ] {
            assert_eq!(unmatched(value, text), left);
        }
    }
}
