//! Recognizes secrets by their names and places: in options, arguments, variables and URLs.

use crate::secrets::free_form;
use std::ops::Range;

pub const REDACTED: &str = "<redacted>";
/// What all kinds of private keys have in their PEM header.
pub(super) const PRIVATE_KEY: &str = "PRIVATE KEY--";
/// A name has a secret value if one of its words ends with one of these,
const SECRET_ENDINGS: [&str; 6] =
    ["token", "apikey", "accesskey", "privatekey", "secretkey", "dbpass"];
/// or is one of these,
const SECRET_WORDS: [&str; 9] =
    ["jwt", "key", "auth", "pass", "pat", "cookie", "signature", "sig", "creds"];
/// or contains one of these.
const SECRET_PARTS: [&str; 5] = ["secret", "passw", "passphrase", "credential", "authorization"];
/// GitHub Actions and GitLab set these to public values. A runner's short token is part of paths.
const PUBLIC_VARIABLES: [&str; 4] = [
    "ACTIONS_ID_TOKEN_REQUEST_URL",
    "APP_STORE_CONNECT_API_KEY_ISSUER_ID",
    "APP_STORE_CONNECT_API_KEY_KEY_ID",
    "CI_RUNNER_SHORT_TOKEN",
];
/// A name that ends with one of these describes a secret or its use.
const DESCRIPTIVE_WORDS: [&str; 4] = ["method", "mode", "name", "type"];
/// A name with one of these words has a value that only looks random.
const REVISION_WORDS: [&str; 6] = ["commit", "sha", "revision", "branch", "ref", "version"];
/// Files with one of these extensions hold secrets under any name.
const SECRET_EXTENSIONS: [&str; 6] = ["env", "netrc", "npmrc", "pypirc", "pgpass", "pem"];
/// Source code such as `auth.h` is about secrets. Only one like `secrets.h` holds them.
const SOURCE_EXTENSIONS: [&str; 7] = ["c", "cc", "cpp", "h", "go", "java", "rs"];
/// Longer names belong to no option or variable.
const NAME_BYTES_MAX: usize = 200;
const WORD_BYTES_MAX: usize = 15;
const RANDOM_WORD_BYTES_MIN: usize = 12;

pub(crate) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // `PWD` alone is a directory.
    name.contains("_pwd")
        || name.split(|letter: char| !letter.is_ascii_alphabetic()).any(|word| {
            SECRET_ENDINGS.iter().any(|ending| word.ends_with(ending))
                || SECRET_WORDS.contains(&word)
                || SECRET_PARTS.iter().any(|part| word.contains(part))
        })
}

/// Whether a variable is like `BUILDKITE_STEP_KEY=backend` or `AUTH_MODE=internal`: its name may
/// mean something else than a secret, and its value consists mostly of words.
pub(super) fn is_identifier(name: &str, value: &str) -> bool {
    if PUBLIC_VARIABLES.contains(&name) {
        return true;
    }
    let name = name.to_ascii_lowercase();
    let (start, last) = name.rsplit_once('_').unwrap_or_default();
    // Without its underscores, `API_KEY` has a secret ending.
    let is_key = last == "key" && !is_secret_name(start) && !is_secret_name(&name.replace('_', ""));
    let parts = || value.split(['-', '_', ':', '.', '/', ' ']);
    let has_digit = |part: &str| part.contains(|letter: char| letter.is_ascii_digit());
    let is_plain = |part: &str| {
        part.len() <= WORD_BYTES_MAX
            && part.bytes().skip(1).all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
            && (part.len() < 8 || !has_digit(part))
    };
    // `python3` is a word, and `ab12` is not.
    let words = parts().map(|part| part.trim_end_matches(|letter: char| letter.is_ascii_digit()));
    let letters = words.filter(|word| word.len() > 2 && !has_digit(word)).map(str::len);
    (is_key || DESCRIPTIVE_WORDS.contains(&last))
        && parts().all(is_plain)
        && 2 * letters.sum::<usize>() >= parts().map(str::len).sum()
}

/// Whether a value has a long word of letters and digits, as generated credentials do.
pub(super) fn has_random_word(value: &str) -> bool {
    value.split(|letter: char| !letter.is_ascii_alphanumeric()).any(|word| {
        let digits = word.bytes().filter(u8::is_ascii_digit).count();
        word.len() >= RANDOM_WORD_BYTES_MIN && (1..word.len()).contains(&digits)
    })
}

pub(super) fn is_revision_name(name: &str) -> bool {
    let mut words = name.split(|letter: char| !letter.is_ascii_alphabetic());
    words.any(|word| REVISION_WORDS.iter().any(|known| word.eq_ignore_ascii_case(known)))
}

/// Whether no part of a file may be shown.
pub fn is_secret_file(path: &str, content: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_source = name.rsplit_once('.').is_some_and(|(_, end)| SOURCE_EXTENSIONS.contains(&end));
    is_secret_name(name) && !is_source
        || SECRET_PARTS.iter().any(|part| name.to_ascii_lowercase().contains(part))
        || name.split('.').skip(1).any(|extension| SECRET_EXTENSIONS.contains(&extension))
        || content.contains(PRIVATE_KEY)
}

/// A line of a source or configuration file, without what follows a secret name and its separator.
pub fn redact_file_line(line: &str) -> String {
    let is_definition = line.trim_start().starts_with("#define ");
    let is_separator = |letter| letter == '=' || letter == ':' || is_definition && letter == ' ';
    let mut end = 0;
    for part in line.split_inclusive(is_separator) {
        end += part.len();
        let name = part.trim_end_matches(is_separator).split_whitespace().next_back();
        if end < line.len() && name.is_some_and(is_secret_name) {
            return redact_text(&line[..end], false).trim_end_matches(REDACTED).to_owned()
                + REDACTED;
        }
    }
    redact_text(line, false)
}

/// Whether a text ends with the scheme of an `authorization` header, which precedes the token.
pub(super) fn ends_with_scheme(text: &str) -> bool {
    let last = text.rsplit('=').next().unwrap_or_default();
    ["bearer", "basic"].iter().any(|scheme| last.eq_ignore_ascii_case(scheme))
        && text.to_ascii_lowercase().contains("authorization=")
}

/// For each argument, where a secret begins that reaches to its end.
pub(crate) fn secret_starts(arguments: &[String]) -> impl Iterator<Item = Option<usize>> {
    let previous = [""].into_iter().chain(arguments.iter().map(String::as_str));
    arguments.iter().zip(previous).map(|(argument, previous)| {
        // `--password VALUE`, or `--test_arg=--password --test_arg=VALUE`.
        let (wrapper, flag) = previous.split_at(previous.find('=').map_or(0, |at| at + 1));
        let takes_secret =
            flag.starts_with("--") && split_name(flag).1.is_empty() && is_secret_name(flag);
        let value = argument.strip_prefix(wrapper).filter(|value| !value.starts_with('-'));
        let start = value.filter(|_| takes_secret).map(|_| wrapper.len());
        start.or_else(|| secret_start(argument)).or_else(|| mistyped_value_start(argument))
    })
}

/// Where the value begins in `--test_env=NAME:VALUE` or `--test_env=NAME VALUE`.
fn mistyped_value_start(option: &str) -> Option<usize> {
    let (name, variable) = option.split_once('=')?;
    (name.starts_with("--") && name.ends_with("_env") && !variable.contains('=')).then_some(())?;
    Some(name.len() + variable.find([':', ' '])? + 2)
}

/// Where the secret begins in `--NAME=VALUE`, `--NAME=KEY=VALUE` or `KEY=VALUE`, if there is one.
fn secret_start(option: &str) -> Option<usize> {
    let (name, after_name) = split_name(option);
    let has_ending =
        |endings: &[&str]| name.starts_with("--") && endings.iter().any(|end| name.ends_with(end));
    let sets_variable = has_ending(&["_env", "_header", "_headers"]);
    let takes_word = sets_variable || name == "--define";
    let value =
        after_name.strip_prefix('=').or(after_name.strip_prefix(' ').filter(|_| takes_word))?;
    let (key, after_key) = split_name(value.trim_start_matches(['\'', '"']));
    let secret = match after_key.strip_prefix('=') {
        _ if is_secret_name(name) => value,
        Some(secret) if sets_variable || is_secret_name(key) => secret,
        // `--action_env=NAME` has no value, but a malformed header may be all secret.
        None if has_ending(&["_header", "_headers"]) => value,
        // A variable's name may have any character.
        None if sets_variable && !after_key.starts_with([' ', '\'', '"']) => {
            let name_bytes =
                after_key.bytes().take(NAME_BYTES_MAX).position(|byte| byte == b'=')?;
            &after_key[name_bytes + 1..]
        }
        _ => return None,
    };
    Some(option.len() - secret.len())
}

/// Splits a text after the name of an option or a variable.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-./:@".contains(byte);
    text.split_at(text.bytes().take(NAME_BYTES_MAX).take_while(is_name).count())
}

/// Redacts the options and URLs in a text. Bazel lists its options without quotes, so with
/// `lists_options` a secret ends only at the next option, and otherwise with its word.
pub(crate) fn redact_text(text: &str, lists_options: bool) -> String {
    let mut redacted = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let content = line.trim_end_matches(['\r', '\n']);
        let mut rest = content;
        while let Some((option, start)) = first_secret_option(rest, lists_options) {
            let (before, secret) = rest.split_at(start);
            let word_end = start + secret.find(' ').unwrap_or(secret.len());
            let has_spaces = lists_options
                || option.contains("_header")
                || option.contains("_env")
                || ends_with_scheme(&rest[..word_end]);
            let end = if has_spaces { secret.find(" --") } else { secret.find(' ') };
            push_without_url_secrets(&mut redacted, before);
            redacted.push_str(REDACTED);
            rest = &secret[end.unwrap_or(secret.len())..];
        }
        push_without_url_secrets(&mut redacted, rest);
        redacted.push_str(&line[content.len()..]);
    }
    redacted
}

/// Its name, and where its secret begins.
fn first_secret_option(line: &str, lists_options: bool) -> Option<(&str, usize)> {
    let start = |option: &str| {
        let value_bytes = |rest: &str| rest.find(" --").unwrap_or(rest.len());
        let free_form = lists_options.then(|| free_form::find_value(option, value_bytes)).flatten();
        secret_start(option).into_iter().chain(free_form.map(|value| value.start)).min()
    };
    line.match_indices("--")
        .filter(|(at, _)| !line[at + 2..].starts_with("--"))
        .find_map(|(at, _)| Some((split_name(&line[at..]).0, at + start(&line[at..])?)))
}

/// Where the logins of URLs are, and the values of secret query parameters.
pub(crate) fn url_secrets(text: &str) -> Vec<Range<usize>> {
    let (mut secrets, mut start) = (Vec::new(), 0);
    while let Some(at) = text[start..].find("://") {
        start += at + 3;
        let rest = &text[start..];
        let url = &rest[..rest.find([' ', '\'', '"']).unwrap_or(rest.len())];
        let login_bytes = url[..url.find('/').unwrap_or(url.len())].rfind('@');
        secrets.extend(login_bytes.map(|bytes| start..start + bytes));
        start += login_bytes.unwrap_or(0);
        for (number, part) in
            url[login_bytes.unwrap_or(0)..].split_inclusive(['?', '&']).enumerate()
        {
            if let Some((name, _)) = part.split_once('=')
                && number > 0
                && is_secret_name(name)
            {
                secrets.push(start + name.len() + 1..start + part.trim_end_matches('&').len());
            }
            start += part.len();
        }
    }
    secrets
}

fn push_without_url_secrets(redacted: &mut String, text: &str) {
    let mut start = 0;
    for secret in url_secrets(text) {
        redacted.extend([&text[start..secret.start], REDACTED]);
        start = secret.end;
    }
    redacted.push_str(&text[start..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_lose_their_secrets_and_nothing_else() {
        for (options, expected) in [
            ("--remote_header=Authorization=Bearer a --b", "--remote_header=Authorization=*"),
            ("--bes_header=Bearer abc", "--bes_header=*"),
            ("--action_env=KEY=a b", "--action_env=KEY=*"),
            ("--test_env=C++_ID=a|--test_env=Ü=b", "--test_env=C++_ID=*|--test_env=Ü=*"),
            ("--repo_env=PATH", "--repo_env=PATH"),
            ("--test_env=A:b|--action_env=C d", "--test_env=A:*|--action_env=C *"),
            ("--workspace_status_command=echo API_TOKEN swordfish", "--workspace_status_command=*"),
            (
                "--workspace_status_command=bash status.sh",
                "--workspace_status_command=bash status.sh",
            ),
            ("--define=NPM_TOKEN=abc", "--define=NPM_TOKEN=*"),
            ("--define=AWS_ACCESS_KEY=abc", "--define=AWS_ACCESS_KEY=*"),
            (
                "--define=mode=fast|--max_tokens=3|--keyboard=us",
                "--define=mode=fast|--max_tokens=3|--keyboard=us",
            ),
            ("--copt=-DAPI_TOKEN=abc|-DAPI_TOKEN=abc", "--copt=-DAPI_TOKEN=*|-DAPI_TOKEN=*"),
            ("--//flags:api_key=abc=", "--//flags:api_key=*"),
            ("--test_arg=--password=abc", "--test_arg=--password=*"),
            ("--test_arg=--password|--test_arg=abc", "--test_arg=--password|--test_arg=*"),
            ("--password|abc|d|--token|--e", "--password|*|d|--token|--e"),
            ("--remote_cache=https://me:p@ss@host:1/a@b", "--remote_cache=https://*@host:1/a@b"),
            (
                "--a=JOB=https://b/?c=d&access_token=e&f=g",
                "--a=JOB=https://b/?c=d&access_token=*&f=g",
            ),
            ("--remote_cache=grpc://host", "--remote_cache=grpc://host"),
            ("--é", "--é"),
        ] {
            let options: Vec<_> = options.split('|').map(str::to_owned).collect();
            let shown = crate::secrets::Secrets::default().redact_arguments(&options);
            assert_eq!(shown.join("|"), expected.replace('*', REDACTED));
        }
    }
}
