//! Formats sizes, durations, counts and untrusted text for status pages and command output.

use std::{borrow::Cow, fmt::Write as _, time::Duration};

/// A size with the unit that fits: `1.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            return if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") };
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

/// A duration of any length in two units at most: `1 h 5 min`.
pub fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match time.as_millis() {
        0 => format!("{} µs", time.as_micros()),
        millis @ 1..=999 => format!("{millis} ms"),
        1000..=59_999 => format!("{:.1} s", time.as_secs_f64()),
        60_000..=3_599_999 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600_000..=86_399_999 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// A measured time, with digits to compare it by: `2.31 s`, `4.7 ms`.
pub fn format_latency(time: Duration) -> String {
    let seconds = time.as_secs_f64();
    match seconds {
        short if short < 0.001 => format!("{:.0} µs", short * 1e6),
        short if short < 1.0 => format!("{:.1} ms", short * 1e3),
        _ => format!("{seconds:.2} s"),
    }
}

/// `part` of `whole` in percent.
pub fn format_percent(part: u64, whole: u64) -> String {
    match whole {
        0 => "–".to_owned(),
        _ => format!("{:.1} %", part as f64 * 100.0 / whole as f64),
    }
}

/// A count with its thousands apart.
pub fn format_count(number: impl TryInto<u64>) -> String {
    let digits = number.try_into().unwrap_or(u64::MAX).to_string();
    let first = digits.len() % 3;
    let mut text = digits[..first].to_owned();
    for three in digits.as_bytes()[first..].chunks(3) {
        if !text.is_empty() {
            text.push('\u{202f}');
        }
        text.extend(three.iter().map(|&digit| char::from(digit)));
    }
    text
}

/// A table in which the cells of a column begin below one another.
pub fn align_columns<R: AsRef<[String]>>(rows: &[R]) -> String {
    let mut widths = Vec::new();
    for row in rows {
        let row = row.as_ref();
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut text = String::new();
    for row in rows {
        let cells = row.as_ref().iter().zip(&widths);
        let line: String = cells.map(|(cell, &width)| format!("{cell:width$}  ")).collect();
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// A text as one word of a shell.
pub fn shell_word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a character can send a command to a terminal, end a line, or change the order in which
/// text is shown.
pub fn is_control(letter: char) -> bool {
    letter.is_control()
        || matches!(
            letter,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// `one == other` for texts that are often empty, such as instance names. An empty `String` points
/// to unmapped memory, where the masked loads of glibc's `memcmp` are slow.
#[inline]
pub fn is_same_text(one: &str, other: &str) -> bool {
    one.len() == other.len() && (one.is_empty() || one == other)
}

/// Replaces control characters by spaces, for text from another machine that must stay on one line.
pub fn printable(text: &str) -> String {
    text.chars().map(|letter| if is_control(letter) { ' ' } else { letter }).collect()
}

/// Writes control characters other than newline and tab as `\u001b`. That is also the escape of
/// JSON, so serialized JSON keeps its value; its serializer leaves those above U+001F unescaped.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let needs_escape = |letter: char| is_control(letter) && !matches!(letter, '\n' | '\t');
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match needs_escape(letter) {
            true => escaped.push_str(&format!("\\u{:04x}", u32::from(letter))),
            false => escaped.push(letter),
        }
    }
    Cow::Owned(escaped)
}

/// The decoded value of the parameter `name` in the query string of a URL.
pub fn query_value(query: &str, name: &str) -> Option<String> {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    let bytes = decode_percent(&value.replace('+', " "));
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
pub fn url_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a string can't fail.
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// Replaces `%XX` by the byte with this code, as in URLs.
pub fn decode_percent(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let code = after.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        let code = code.and_then(|two| u8::from_str_radix(two, 16).ok());
        let escaped = code.filter(|_| first == b'%');
        bytes.push(escaped.unwrap_or(first));
        rest = if escaped.is_some() { &after[2..] } else { after };
    }
    bytes
}

/// A URL or an address without its user name and password.
pub fn hide_user(url: &str) -> String {
    let start = url.find("://").map_or(0, |at| at + 3);
    match url.rfind('@') {
        Some(at) if at >= start => format!("{}…{}", &url[..start], &url[at..]),
        _ => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_has_no_commands_to_the_terminal() {
        assert_eq!(printable("a\u{1b}b\nc\u{202e}d\u{2066}e ü"), "a b c d e ü");
    }

    #[test]
    fn escaped_json_has_the_same_value_and_no_control_characters() {
        let value = serde_json::json!({"name": "a\u{1b}\u{7f}\u{9b}\u{202e}\u{2028}\\\u{85}\n ü"});
        let escaped = escape_controls(&value.to_string()).into_owned();
        assert!(!escaped.contains(is_control), "{escaped}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
        assert_eq!(escape_controls("a\r\n\tb\u{1b}"), "a\\u000d\n\tb\\u001b");
    }

    #[test]
    fn a_password_is_not_shown() {
        for (url, shown) in [
            ("grpc://ci:secret@host:1/", "grpc://…@host:1/"),
            ("ci:se@cret@host:1", "…@host:1"),
            ("grpc://host:1", "grpc://host:1"),
            ("", ""),
        ] {
            assert_eq!(hide_user(url), shown);
        }
    }

    #[test]
    fn sizes_durations_and_counts_have_the_unit_that_fits() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1_572_864, "1.5 MiB"),
            (u64::MAX, "16777216.0 TiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
        for (millis, text) in [
            (0, "0 µs"),
            (999, "999 ms"),
            (1500, "1.5 s"),
            (61_000, "1 min 1 s"),
            (3_700_000, "1 h 1 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }
        for (number, text) in [(0, "0"), (999, "999"), (1000, "1 000"), (1_234_567, "1 234 567")] {
            assert_eq!(format_count(number as u64).replace('\u{202f}', " "), text);
        }
        assert_eq!((&*format_percent(1, 3), &*format_percent(0, 0)), ("33.3 %", "–"));
    }
}
