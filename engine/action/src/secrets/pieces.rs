//! Divides the value of a secret into the pieces that give it away. An artifact that has a piece
//! fails its action, and a secret file is mostly public text, so each piece needs evidence:
//!
//! * It is the whole value.
//! * It follows a name such as `password`, is the password of a URL, or is in a Kubernetes Secret.
//! * It is a line of a private key, and has more than the public key.
//! * It looks random ([`looks_random`]).
//! * It is one of these within base64, or the base64 of a password decodes to it.

use crate::secrets::{
    documents::{is_identifier, named_texts, unescape_xml},
    key_lines::private_lines,
    names::is_secret_name,
};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use std::collections::BTreeSet;

/// A shorter piece would occur in outputs by chance.
pub(super) const PIECE_BYTES_MIN: usize = 8;
/// A word of this length may be random with only one kind of character.
const LONG_WORD_BYTES_MIN: usize = 16;
/// Words that are joined by these characters are also judged together, from this length.
const JOINING_CHARS: [char; 4] = ['+', '-', '/', '_'];
const JOINED_BYTES_MIN: usize = 24;
/// The first words of JWTs and OpenSSH keys, which all of them have.
const PUBLIC_STARTS: [&str; 3] = ["eyJhbGci", "eyJ0eXAi", "b3BlbnNzaC1rZXktdjE"];
/// What the names of PEM blocks without a secret contain.
const PUBLIC_BLOCKS: [&str; 3] = ["CERTIFICATE", "PUBLIC", "PARAMETERS"];
/// A token of twice this length is also masked in fragments of it.
const FRAGMENT_BYTES: usize = 12;
/// Defaults and fillers that many programs contain.
const PUBLIC_PASSWORDS: [&str; 5] =
    ["changeit", "changeme", "password", "postgres", "x-oauth-basic"];

/// The parts of `value` that tools may print alone.
pub(super) fn parts_of(value: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let texts = named_texts(value);
    // The escapes of JSON would become parts of its own, and it has nothing beside its texts.
    if !serde_json::from_str(value).is_ok_and(|json: serde_json::Value| json.is_object()) {
        add_text(value, &mut parts);
    }
    for (name, text) in &texts {
        add_text(text, &mut parts);
        if is_secret_name(name) && !text.contains("-----BEGIN ") {
            parts.extend(text.lines().map(|line| line.trim().to_owned()));
        }
    }
    parts.extend(login_password(value).map(str::to_owned));
    for part in parts.clone() {
        let token = ["Basic ", "Bearer "].iter().find_map(|scheme| part.strip_prefix(scheme));
        parts.extend(token.map(str::to_owned));
    }
    add_decoded(value, &texts, &mut parts);
    parts.retain(|part| part.len() >= PIECE_BYTES_MIN && !is_public(part));
    parts
}

/// Parts of a random token, by which a copy is masked that a tool has wrapped or shortened. They
/// are too short to count as evidence.
pub(super) fn fragments_of(piece: &str) -> Vec<String> {
    let token = piece.trim_end_matches('=');
    if token.len() < 2 * FRAGMENT_BYTES || !token.chars().all(is_in_token) || !looks_random(token) {
        return Vec::new();
    }
    let starts = (0..token.len()).step_by(FRAGMENT_BYTES);
    let starts = starts.map(|start| start.min(token.len() - FRAGMENT_BYTES));
    starts.map(|start| token[start..][..FRAGMENT_BYTES].to_owned()).collect()
}

/// The password of a value that is USER:PASSWORD.
fn login_password(value: &str) -> Option<&str> {
    let (user, password) = value.split_once(':')?;
    let is_name = user.chars().all(|char| char.is_ascii_alphanumeric() || "-.@_".contains(char));
    let is_password = !password.starts_with("//") && !password.contains(char::is_whitespace);
    (is_name && is_password).then_some(password)
}

fn is_public(text: &str) -> bool {
    let is_in_name = |char: char| char.is_ascii_alphanumeric() || "._".contains(char);
    let variable = text.strip_prefix("${").and_then(|rest| rest.split_once('}'));
    let is_placeholder = variable.is_some_and(|(name, path)| {
        name.chars().all(is_in_name) && (path.is_empty() || path.starts_with('/'))
    });
    is_placeholder
        || text.starts_with("{{") && text.ends_with("}}")
        || text.starts_with("/path/to/")
        || PUBLIC_PASSWORDS.contains(&text)
        || !text.contains('.') && PUBLIC_STARTS.iter().any(|it| text.starts_with(it))
}

fn add_text(text: &str, parts: &mut Vec<String>) {
    let is_netrc = text.split_whitespace().any(|word| word == "login");
    let (mut pem_block, mut key_lines) = ("", None);
    let lines: Vec<_> = text.lines().collect();
    for (index, line) in lines.iter().map(|line| line.trim()).enumerate() {
        if let Some(boundary) = line.strip_prefix("-----") {
            pem_block = boundary.strip_prefix("BEGIN ").unwrap_or_default();
            let below = pem_block.contains("PRIVATE KEY").then(|| &lines[index + 1..]);
            key_lines =
                below.and_then(private_lines).map(|it| index + 1 + it.start..=index + it.end);
            if line.matches("-----").count() == 2 {
                continue;
            }
        }
        let is_pem_body = !pem_block.is_empty() && !line.contains([' ', ':']);
        let is_public = PUBLIC_BLOCKS.iter().any(|name| pem_block.contains(name))
            || key_lines.as_ref().is_some_and(|private| !private.contains(&index));
        if is_pem_body && is_public {
            continue;
        }
        parts.extend((is_pem_body && line.len() >= LONG_WORD_BYTES_MIN).then(|| line.to_owned()));
        // A word of such a line may be in its public part.
        if is_pem_body && key_lines.is_some() {
            continue;
        }
        add_named_values(&lines, index, is_netrc, parts);
        for password in line.split("://").skip(1).filter_map(url_password) {
            parts.extend([password.to_owned(), decode_percents(password)]);
        }
        parts.extend(mysql_password(line).map(str::to_owned));
        // A line of a .pgpass is HOST:PORT:DATABASE:USER:PASSWORD.
        if let [_, port, _, _, password] = line.splitn(5, ':').collect::<Vec<_>>()[..]
            && (port == "*" || port.parse::<u16>().is_ok())
        {
            parts.push(unescape_backslashes(password));
        }
        add_random_words(line, parts);
    }
}

/// Adds what the value has in base64, as in the files of Docker and Kubernetes. The recursion ends
/// because each decoded text is shorter.
fn add_decoded(value: &str, texts: &[(String, String)], parts: &mut Vec<String>) {
    let is_base64 = |char: char| char.is_ascii_alphanumeric() || "+/".contains(char);
    let sources = texts.iter().map(|(_, text)| text.as_str()).chain([value]);
    let words: BTreeSet<_> = sources.flat_map(|it| it.split(|char| !is_base64(char))).collect();
    for word in words.into_iter().filter(|word| word.len() > PIECE_BYTES_MIN) {
        let bytes = BASE64_STANDARD_NO_PAD.decode(word).unwrap_or_default();
        let Ok(text) = String::from_utf8(bytes) else { continue };
        // The claims of a JWT are public.
        let is_claim = value.contains(&format!(".{word}")) && word.starts_with("eyJ");
        if is_claim || text.contains(|char: char| char.is_control() && !char.is_whitespace()) {
            continue;
        }
        let text = text.trim();
        parts.extend(parts_of(text));
        let is_public_field = |(name, field): &(String, String)| {
            field.trim_end_matches('=') == word && !is_secret_name(name)
        };
        let is_part = parts.iter().any(|part| part.trim_end_matches('=') == word);
        let is_password = !text.contains(['\n', '{']) && login_password(text).is_none();
        if is_part && is_password && !texts.iter().any(is_public_field) {
            parts.push(text.to_owned());
        }
    }
}

/// Finds `NAME=VALUE`, `NAME: VALUE`, `<NAME>VALUE<`, `key="NAME" value="VALUE"` and `NAME VALUE`
/// in the line at `index`. This covers the formats that have no parser here, and damaged documents.
fn add_named_values(lines: &[&str], index: usize, is_netrc: bool, parts: &mut Vec<String>) {
    let line = lines[index];
    let next = lines.get(index + 1).map_or("", |next| next.trim());
    let is_pair = line.split_whitespace().count() == 2 && !line.contains(['=', ':', '#', '<']);
    let is_in_name = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
    let mut rest = line;
    while let Some(start) = rest.find(is_in_name) {
        let length = rest[start..].find(|char| !is_in_name(char)).unwrap_or(rest.len() - start);
        let (name, after) = rest[start..].split_at(length);
        let is_closing_tag = rest[..start].ends_with("</");
        rest = after;
        // These name a login as USER:PASSWORD, in the files of curl, Yarn and Bundler.
        let is_login = name.rsplit(['-', '.']).next() == Some("user")
            || name.ends_with("AuthIdent")
            || name.starts_with("BUNDLE_") && name.contains("__") && !is_secret_name(name);
        let entry_value = next.strip_prefix("value:").filter(|_| rest.trim_end().len() <= 1);
        if let Some(value) = entry_value.filter(|_| is_secret_name(name) && name != "key") {
            parts.extend(assigned_values(value.trim_start()));
        }
        let is_directory = name == "PWD" && after.starts_with("=/");
        if !(is_secret_name(name) || is_login)
            || name == "key" && is_entry_name(lines, index)
            || is_closing_tag
            || is_directory
        {
            continue;
        }
        let after = after.trim_start_matches(['"', '\'']).trim_start();
        let values = match after.strip_prefix(['=', ':']).map(str::trim_start) {
            // INI and YAML continue a value on an indented line, where YAML may also have fields.
            Some("") => {
                let mut values = indented_lines(lines, index);
                values.retain(|it| {
                    after.starts_with('=') || !it.contains(": ") && !it.ends_with(':')
                });
                values.iter().flat_map(|it| whole_values(it.trim_start_matches("- "))).collect()
            }
            Some(value) if is_yaml_block(value) => indented_lines(lines, index),
            Some(value) if after.starts_with(':') && is_prose(line, value) => Vec::new(),
            Some(value) => match value.strip_suffix('\\') {
                Some(start) => whole_values(&format!("{start}{next}")).into(),
                None => assigned_values(value),
            },
            None if after.starts_with('>') => {
                let content = after[1..].split('<').next().unwrap_or_default();
                vec![unescape_xml(content.trim())]
            }
            None if is_pair || is_netrc && name == "password" && !is_prose(line, after) => {
                let first = || after.split_whitespace().next().map(str::to_owned);
                Vec::from_iter(quoted(rest.trim_start()).or_else(first))
            }
            None => Vec::from_iter(
                after.strip_prefix("value=").and_then(quoted).map(|it| unescape_xml(&it)),
            ),
        };
        parts.extend(values.iter().filter_map(|value| match is_login {
            true if name.starts_with("BUNDLE_") => login_password(value).map(str::to_owned),
            true => value.split_once(':').map(|(_, password)| password.to_owned()),
            false => Some(value.clone()),
        }));
    }
}

/// Whether `key` in the line at `index` introduces the name of an entry, as in XML, in a list of
/// YAML, or in a reference to a Kubernetes Secret.
fn is_entry_name(lines: &[&str], index: usize) -> bool {
    let line = lines[index].trim();
    let next = lines.get(index + 1).map_or("", |next| next.trim());
    let name = line.strip_prefix("- key: ");
    line.starts_with('<')
        || next.starts_with("value:")
        || name.is_some_and(is_identifier)
        || lines[index.saturating_sub(2)..index].iter().any(|it| it.trim().ends_with("KeyRef:"))
}

/// Whether a comment goes on with plain words, as in `# API key: optional`.
fn is_prose(line: &str, value: &str) -> bool {
    let is_comment = ["#", "//", ";"].iter().any(|it| line.trim_start().starts_with(it));
    let first = value.split([' ', ',', ';']).next().unwrap_or_default().trim_end_matches('.');
    (is_comment || line.contains("<!--")) && first.chars().all(|char| char.is_ascii_lowercase())
}

/// The literal in a template or an expression, such as `${NAME:-VALUE}`, `{{ "VALUE" | b64enc }}`
/// and `getenv("NAME") ?: "VALUE"`.
fn literal_within(text: &str) -> Option<String> {
    let variable = text.trim_matches(['"', '\'']).strip_prefix("${");
    if let Some((_, default)) = variable.and_then(|it| it.strip_suffix('}')?.split_once(':')) {
        let is_message = default.starts_with('?');
        return (!is_message).then(|| default.trim_start_matches(['-', '=']).to_owned());
    }
    let introductions = [" default ", "?:", "{{"].into_iter();
    introductions.filter_map(|it| text.split_once(it)).find_map(|(_, it)| quoted(it.trim_start()))
}

/// Whether this is the header of a block scalar, such as `|` or `>-`.
fn is_yaml_block(text: &str) -> bool {
    text.starts_with(['|', '>']) && text.trim_end().len() <= 3
}

/// The lines below the one at `index` that are indented further, up to a PEM block.
fn indented_lines(lines: &[&str], index: usize) -> Vec<String> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let below = lines[index + 1..].iter().filter(|line| !line.trim().is_empty());
    let block = below.take_while(|line| indent(line) > indent(lines[index]));
    let block = block.map(|line| line.trim().to_owned());
    block.take_while(|line| !line.starts_with("-----BEGIN ")).collect()
}

/// The readings of what follows `=` or `:`. A bare value ends with the line, or with its field of a
/// connection string.
fn assigned_values(text: &str) -> Vec<String> {
    let first = text.split([';', '&', ',', ' ']).next().unwrap_or_default();
    let field = quoted(text).is_none().then(|| whole_values(first));
    let readings = whole_values(text).into_iter().chain(field.into_iter().flatten());
    readings.chain(literal_within(text)).collect()
}

/// The readings of a value that ends with its line or its closing quote.
fn whole_values(text: &str) -> [String; 2] {
    let value = quoted(text).unwrap_or_else(|| text.to_owned());
    [unescape_backslashes(&value), value]
}

/// What is between the quotes with which `text` begins. A doubled quote stands for one.
fn quoted(text: &str) -> Option<String> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''))?;
    let mut chars = text[1..].chars().peekable();
    let mut value = String::new();
    while let Some(char) = chars.next() {
        if char == quote && !value.ends_with('\\') && chars.next_if_eq(&quote).is_none() {
            break;
        }
        value.push(char);
    }
    Some(value)
}

/// Decodes `\\` and escapes such as `\u00e4`, and removes all other backslashes.
fn unescape_backslashes(text: &str) -> String {
    let (mut units, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once('\\') {
        units.extend(before.encode_utf16());
        let digits = after.strip_prefix('u').and_then(|it| it.get(..4));
        let unit = digits.and_then(|it| u16::from_str_radix(it, 16).ok());
        let unit = unit.map(|it| (it, 5)).or(after.starts_with('\\').then_some((b'\\'.into(), 1)));
        units.extend(unit.map(|(unit, _)| unit));
        rest = &after[unit.map_or(0, |(_, length)| length)..];
    }
    units.extend(rest.encode_utf16());
    String::from_utf16_lossy(&units)
}

fn decode_percents(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// `address` is what follows the scheme of a URL.
fn url_password(address: &str) -> Option<&str> {
    let (login, _) = address.split(['/', ' ']).next()?.rsplit_once('@')?;
    login.split_once(':').filter(|(user, password)| user != password).map(|(_, password)| password)
}

/// The password in the address of a MySQL server for Go, which is USER:PASSWORD@tcp(HOST)/NAME.
fn mysql_password(line: &str) -> Option<&str> {
    let (start, _) = line.split_once("@tcp(").or_else(|| line.split_once("@unix("))?;
    let login = start.rsplit([' ', '"', '\'']).next()?;
    login.split_once(':').map(|(_, password)| password)
}

fn is_in_token(char: char) -> bool {
    char.is_ascii_alphanumeric() || JOINING_CHARS.contains(&char)
}

fn add_random_words(line: &str, parts: &mut Vec<String>) {
    for token in line.split(|char| !is_in_token(char)) {
        let is_random = |word: &&str| word.len() >= PIECE_BYTES_MIN && looks_random(word);
        let words: Vec<_> = token.split(JOINING_CHARS).filter(is_random).collect();
        if !words.is_empty() || token.len() >= JOINED_BYTES_MIN && looks_random(token) {
            parts.push(token.to_owned());
        }
        parts.extend(words.into_iter().map(str::to_owned));
    }
}

/// Whether a third of the letters and digits change the kind of character, or a quarter are neither
/// in a pronounceable word nor predictable from their neighbour. Short names such as `x86` pass
/// these tests too, so the text must also be one long word, or have three such changes.
pub(super) fn looks_random(text: &str) -> bool {
    let is_change = |one: &u8, next: &u8| {
        one.is_ascii_digit() != next.is_ascii_digit()
            || one.is_ascii_lowercase() && next.is_ascii_uppercase()
    };
    let words: Vec<_> = text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()).collect();
    let runs = words.iter().flat_map(|word| word.chunk_by(|one, next| !is_change(one, next)));
    let changes = runs.clone().count() - words.iter().filter(|word| !word.is_empty()).count();
    let length: usize = runs.clone().map(<[u8]>::len).sum();
    let is_long_word = words.len() == 1 && length >= LONG_WORD_BYTES_MIN;
    let is_surprise = |pair: &&[u8]| !matches!(pair[1].wrapping_sub(pair[0]), 0 | 1);
    let surprises = |run: &[u8]| 1 + run.windows(2).filter(is_surprise).count();
    let random: usize = runs.filter(|run| !is_pronounceable(run)).map(surprises).sum();
    (changes >= 3 || is_long_word) && (random * 4 > length || changes * 3 > length)
}

/// Whether at least every fifth letter is a vowel, and no five consonants are in a row.
fn is_pronounceable(run: &[u8]) -> bool {
    // An acronym may precede a word, as in `XMLSchema`.
    let capitals = run.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    let word = if capitals + 4 <= run.len() { &run[capitals.saturating_sub(1)..] } else { run };
    let consonants = word.split(|byte| b"aeiouy".contains(&byte.to_ascii_lowercase()));
    let vowels = consonants.clone().count() - 1;
    let has_one_case = word[1..].iter().all(u8::is_ascii_lowercase) || capitals == run.len();
    word.len() >= 3
        && has_one_case
        && vowels * 5 >= word.len()
        && consonants.clone().all(|row| row.len() < 5)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::Digest;

    #[test]
    fn a_secret_file_has_only_its_credentials_as_parts() {
        let maven = r#"<?xml version="1.0" encoding="UTF-8"?>
            <settings xmlns="http://www.apache.org/SETTINGS/1.0.0"
              xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance">
            <id>Log4j2ConfigurationFactory</id><passphrase>${env.PASSPHRASE}</passphrase>
            <password>salt &amp; pepper</password></settings>"#;
        let pem = "-----BEGIN CERTIFICATE-----\nk3Jd8sLq0Zx7Wm2P\n-----END CERTIFICATE-----\n\
            -----BEGIN PRIVATE KEY-----\nabcd+efgh/ijkl+mnop\n-----END PRIVATE KEY-----";
        for (value, expected) in [
            (maven, &["salt & pepper"][..]),
            (pem, &["abcd+efgh/ijkl+mnop"]),
            (r#"<add key="ClearTextPassword" value="opensesame" />"#, &["opensesame"]),
            ("<password>\n  opensesame\n</password>", &["opensesame"]),
            ("<auth>\n<mechanism>plain</mechanism>\n<privateKey>${user.home}/id</privateKey>", &[]),
            ("password: >-\n  open sesame\nuser: administrator", &["open sesame"]),
            ("token: 'it''s secret'\nstorePassword=changeit", &["it's secret"]),
            (r"pass=open\:sesame", &["open:sesame", r"open\:sesame"]),
            (
                "user = \"ci:opensesame\"\nnpmAuthIdent: ci:sesameopen",
                &["opensesame", "sesameopen"],
            ),
            ("db:5432:*:ci:opensesame\ntime: 12:00:00:00:seconds", &["opensesame"]),
            ("url=https://ci:open%40sesame@db", &["open%40sesame", "open@sesame"]),
            (
                r#"{"auth": "Y2k6b3BlbnNlc2FtZQ=="}"#,
                &["Y2k6b3BlbnNlc2FtZQ", "Y2k6b3BlbnNlc2FtZQ==", "opensesame"],
            ),
            ("ci:opensesame", &["opensesame"]),
            ("A=b\nDSN=ci:opensesame@tcp(db:3306)/app", &["opensesame"]),
            ("---\nBUNDLE_GEMS__EXAMPLE: \"ci:opensesame\"", &["opensesame"]),
            ("---\nBUNDLE_MIRROR__ALL: \"https://localhost/gems\"", &[]),
            ("# password rotation is due\nmachine a login ci password opensesame", &["opensesame"]),
            ("-----BEGIN EC PARAMETERS-----\nk3Jd8sLq0Zx7\n-----END EC PARAMETERS-----", &[]),
            ("token = \"Bearer opensesame\"", &["Bearer opensesame", "opensesame"]),
            ("<key>CFBundleIdentifier</key>", &[]),
            ("always-auth=true\n//npm.example/:_authToken=opensesame", &["opensesame"]),
            ("machine repository.example login ci password opensesame", &["opensesame"]),
            ("# the password authentication\nuser = administrator", &[]),
            ("org.gradle.jvmargs=-Xmx2048m\nsigning.password = 'open sesame'", &["open sesame"]),
            ("apiVersion: v1\ncurrent-context: production\n  token: opensesame", &["opensesame"]),
            ("Server=db;Pwd=opensesame;Tls=1", &["opensesame", "opensesame;Tls=1"]),
            ("[a]\nindex = https://ci:opensesame@pypi.example/simple", &["opensesame"]),
            ("target: x86_64-unknown-linux-gnu\ndigits: 0123456789abcdef", &[]),
            ("id: 123e4567-e89b-12d3-a456", &[]),
            ("value: hvs-k3Jd8sLq0Zx7", &["hvs-k3Jd8sLq0Zx7", "k3Jd8sLq0Zx7"]),
            (r#"{"token_uri": "https://oauth2/token", "key": "a\tsecret"}"#, &["a\tsecret"]),
        ] {
            assert_eq!(distinct_parts(value), expected, "{value}");
        }
    }

    #[test]
    fn a_value_may_follow_a_bare_key_or_span_lines() {
        for (value, expected) in [
            (r#"<add key="repository" value="packages" />"#, &[][..]),
            ("[client]\nkey = opensesame", &["opensesame"]),
            ("signing:\n  key: opensesame", &["opensesame"]),
            ("- key: dedicated\n  value: executors", &[]),
            ("- name: DB_PASSWORD\n  value: opensesame", &["opensesame"]),
            ("<key>Password</key>\n<string>opensesame</string>", &["opensesame"]),
            (
                "token: |+\n  first line\n\n  second line\nuser: nobody-else",
                &["first line", "second line"],
            ),
            (
                "<token>\nfirst line\nsecond line</token>\nthird line",
                &["first line", "second line"],
            ),
            ("privateKey: |\n  -----BEGIN PRIVATE KEY-----\n  -----END PRIVATE KEY-----", &[]),
            ("password=${open}sesame", &["${open}sesame"]),
        ] {
            assert_eq!(distinct_parts(value), expected, "{value}");
        }
    }

    #[test]
    fn a_password_is_found_in_any_syntax_and_in_an_encoded_file() {
        let encoded = |text: &str| BASE64_STANDARD_NO_PAD.encode(text);
        let login = format!(r#"{{"auths": {{"a": {{"auth": "{}"}}}}}}"#, encoded("ci:open-sesame"));
        for value in [
            "a: 1\n---\npassword: &anchor open-sesame",
            "password: !!str open-sesame",
            "password:\n  value: open-sesame",
            "tokens:\n  - open-sesame",
            r#"<password encrypted="false">open-sesame</password>"#,
            "<p><name>db.password</name><value>open-sesame</value></p>",
            r#"<string name="api_token" translatable="false">open-sesame</string>"#,
            "<password>open&#45;sesame</password>",
            "[db]\npassword =\n    open-sesame",
            "db.password open-sesame",
            r#"password = """open-sesame""""#,
            "[\n  {\n    \"name\": \"DB_PASSWORD\",\n    \"value\": \"open-sesame\"\n  }\n]",
            "SECRET_KEY_BASE=open-sesame",
            &format!("data:\n  password: {}", encoded("open-sesame\n")),
            &format!("data:\n  .dockerconfigjson: {}", encoded(&login)),
            &format!("URL: {}", encoded("postgres://app:open-sesame@db/app")),
            &format!("config.ini: {}", encoded("[db]\npassword = open-sesame\n")),
        ] {
            assert!(parts_of(value).contains(&"open-sesame".to_owned()), "{value}");
        }
        for value in ["proxy_bypass: administrator", "username: YWRtaW5pc3RyYXRvcg=="] {
            assert!(!parts_of(value).contains(&"administrator".to_owned()), "{value}");
        }
    }

    #[test]
    fn a_password_is_found_in_a_document_that_does_not_parse() {
        for value in [
            "{{- if .Values.db }}\npassword: |\n  first\n  open-sesame\n{{- end }}",
            "{{- if .Values.db }}\npassword:\n  'open-sesame'\n{{- end }}",
            "{{- if .Values.db }}\ntokens:\n  - first\n  - second\n  - open-sesame\n{{- end }}",
            "{{- if .Values.db }}\n- name: DB_PASSWORD\n  value: open-sesame\n{{- end }}",
            "cat <<EOF\ndb:\n  token: >-\n    open-sesame\nEOF",
            "<a></b>\n<password>\n  open-sesame\n</password>",
            "cat >settings.xml <<EOF\n<password>\n  open-sesame\n</password>\nEOF",
        ] {
            assert!(parts_of(value).contains(&"open-sesame".to_owned()), "{value}");
        }
        assert_eq!(distinct_parts(r#"{"password": 4711081542}"#), ["4711081542"]);
        assert_eq!(distinct_parts(r#"{"key": "open sesame 7", "value": "a"}"#), ["open sesame 7"]);
    }

    #[test]
    fn a_password_is_found_under_a_qualified_name_and_within_an_expression() {
        for value in [
            "A=b\nDB_PASSWORD_PROD=open-sesame",
            "A=b\nDB_PASSWORD2=open-sesame",
            "A=b\nDB_PW=open-sesame",
            "a=b\ndb.password.prod=open-sesame",
            r#"{"passwordProd": "open-sesame"}"#,
            r#"{"passwords": {"admin": "open-sesame"}}"#,
            "a=b\npassword=\\\n  open-sesame",
            "a=b\n# password: open-sesame",
            "password: ${DB_PASSWORD:open-sesame}",
            "DB_PASSWORD=\"${DB_PASSWORD:-open-sesame}\"",
            r#"password: {{ "open-sesame" | b64enc }}"#,
            r#"password: {{ .Values.password | default "open-sesame" | quote }}"#,
            r#"password = System.getenv("REPO_PASSWORD") ?: "open-sesame""#,
        ] {
            assert!(parts_of(value).contains(&"open-sesame".to_owned()), "{value}");
        }
    }

    #[test]
    fn a_password_is_found_under_a_host_in_a_kubernetes_secret_and_behind_escapes() {
        let encoded = BASE64_STANDARD_NO_PAD.encode("open-sesame");
        for value in [
            r#"{"github-oauth": {"github.com": "open-sesame"}}"#,
            r#"{"bearer": {"repository.example": "open-sesame"}}"#,
            "kind: Secret\nstringData:\n  mariadb-root: open-sesame",
            &format!("kind: Secret\ndata:\n  license: {encoded}"),
            &format!("kind: List\nitems:\n- kind: Secret\n  data:\n    DSN: {encoded}"),
            "a=b\npassword=open\\u002dsesame",
            "a=b\npassword=\\u006fpen\\-sesame",
        ] {
            assert!(parts_of(value).contains(&"open-sesame".to_owned()), "{value}");
        }
        assert_eq!(unescape_backslashes(r"\ud83d\ude00\\u0041\u00e\ä\"), "😀\\u0041u00eä");
    }

    #[test]
    fn prose_and_references_are_public() {
        for value in [
            "A=b\n# API key: optional\n# token: required for publishing",
            "<a><!-- password: encrypted with the master password --></a>",
            "<a><privateKey>/path/to/private/key</privateKey></a>",
            "A=b\nPWD=/home/someone\nOLDPWD=/home/another",
            "A=b\nPASSWORD_FILE=/run/secrets/db\nTOKEN_TYPE=personal",
            "existingSecret: postgresql\ntopologyKey: topology.kubernetes.io/zone",
            "tolerations:\n- key: dedicated\n  operator: Exists",
            "valueFrom:\n  secretKeyRef:\n    name: db\n    key: postgres-password",
            "token: {{ .Values.auth.token | quote }}",
            "kind: Secret\nstringData:\n  username: administrator\n  DB_HOST: db.example",
            "kind: Secret\nstringData:\n  app.ini: |\n    [database]\n    driver = postgresql",
            "kind: ConfigMap\ndata:\n  license: proprietary",
        ] {
            assert_eq!(distinct_parts(value), [""; 0], "{value}");
        }
    }

    fn distinct_parts(value: &str) -> Vec<String> {
        Vec::from_iter(std::collections::BTreeSet::from_iter(parts_of(value)))
    }

    #[test]
    fn nearly_all_generated_tokens_look_random() {
        const BASE62: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        for (symbols, length, missed_max) in
            [(62, 16, 100), (62, 32, 10), (36, 32, 100), (16, 32, 10)]
        {
            let token = |seed: u32| -> String {
                let hash = *Digest::of(&seed.to_le_bytes()).hash();
                hash[..length]
                    .iter()
                    .map(|it| char::from(BASE62[usize::from(*it) % symbols]))
                    .collect()
            };
            let missed = (0..10_000).filter(|seed| !looks_random(&token(*seed))).count();
            assert!(missed <= missed_max, "{missed} of 10000 with {length} of {symbols} symbols");
        }
    }
}
