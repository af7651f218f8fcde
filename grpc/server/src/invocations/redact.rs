//! Removes credentials and environment values from Bazel's options and console output. The console
//! has options with `--announce_rc`, and environments with `--verbose_failures` or `--subcommands`.

const REDACTED: &str = "<redacted>";
/// An option or key with one of these in its name has a secret value.
const SECRET_WORDS: [&str; 8] =
    ["token", "secret", "passw", "credential", "authorization", "api_key", "api-key", "apikey"];
/// Longer names belong to no option or variable.
const NAME_BYTES_MAX: usize = 200;

/// Redacts one option, whose value may contain spaces.
pub(super) fn redact_option(option: &str) -> String {
    match secret_start(option) {
        Some(start) => format!("{}{REDACTED}", &option[..start]),
        None => redact_text(option),
    }
}

pub(super) fn redact_text(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let content = line.trim_end_matches(['\r', '\n']);
        match variable_value_start(content) {
            Some(start) => redacted.extend([&content[..start], REDACTED, " \\"]),
            None => push_options(&mut redacted, content),
        }
        redacted.push_str(&line[content.len()..]);
    }
    redacted
}

/// Bazel prints values without quotes, so a secret ends only at the next option.
fn push_options(redacted: &mut String, mut line: &str) {
    while !line.is_empty() {
        let (part, rest) = line.split_at(line.find(" --").map_or(line.len(), |at| at + 1));
        let secret =
            part.match_indices("--").find_map(|(at, _)| Some(at + secret_start(&part[at..])?));
        push_without_url_logins(redacted, &part[..secret.unwrap_or(part.len())]);
        if secret.is_some() {
            redacted.push_str(REDACTED);
            redacted.push_str(if rest.is_empty() { "" } else { " " });
        }
        line = rest;
    }
}

/// Where the secret begins in `--NAME=VALUE` or `--NAME=KEY=VALUE`, if there is one.
fn secret_start(option: &str) -> Option<usize> {
    let (name, after_name) = split_name(option.strip_prefix("--")?);
    let sets_variable = ["_env", "_header", "_headers"].iter().any(|end| name.ends_with(end));
    let value =
        after_name.strip_prefix('=').or(after_name.strip_prefix(' ').filter(|_| sets_variable))?;
    let (key, after_key) = split_name(value.trim_start_matches(['\'', '"']));
    let secret = match after_key.strip_prefix('=') {
        _ if is_secret_name(name) => value,
        Some(secret) if sets_variable || is_secret_name(key) => secret,
        // `--action_env=NAME` has no value, but a malformed header may be all secret.
        None if sets_variable && !name.ends_with("_env") => value,
        _ => return None,
    };
    Some(option.len() - secret.len())
}

fn split_name(text: &str) -> (&str, &str) {
    let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-./:@".contains(byte);
    text.split_at(text.bytes().take(NAME_BYTES_MAX).take_while(is_name).count())
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Where the value begins in a line `  NAME=VALUE \` of a command's environment.
fn variable_value_start(line: &str) -> Option<usize> {
    let assignment = line.strip_prefix(' ').filter(|_| line.ends_with(" \\"))?.trim_start();
    let (name, rest) = split_name(assignment);
    let is_variable = !name.is_empty() && !name.starts_with('-');
    Some(line.len() - rest.strip_prefix('=').filter(|_| is_variable)?.len())
}

fn push_without_url_logins(redacted: &mut String, mut text: &str) {
    while let Some(at) = text.find("://") {
        let (before, rest) = text.split_at(at + 3);
        redacted.push_str(before);
        let authority = &rest[..rest.find(['/', ' ']).unwrap_or(rest.len())];
        let login_bytes = authority.rfind('@').inspect(|_| redacted.push_str(REDACTED));
        text = &rest[login_bytes.unwrap_or(0)..];
    }
    redacted.push_str(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_lose_their_secrets_and_nothing_else() {
        for (option, expected) in [
            ("--remote_header=Authorization=Bearer a --b", "--remote_header=Authorization=*"),
            ("--bes_header=Bearer abc", "--bes_header=*"),
            ("--action_env=KEY=a b", "--action_env=KEY=*"),
            ("--repo_env=PATH", "--repo_env=PATH"),
            ("--define=NPM_TOKEN=abc", "--define=NPM_TOKEN=*"),
            ("--define=mode=fast", "--define=mode=fast"),
            ("--//flags:api_key=abc=", "--//flags:api_key=*"),
            ("--test_arg=--password=abc", "--test_arg=--password=*"),
            ("--remote_cache=https://me:p@ss@host:1/a@b", "--remote_cache=https://*@host:1/a@b"),
            ("--remote_cache=grpc://host", "--remote_cache=grpc://host"),
            ("--é", "--é"),
        ] {
            assert_eq!(redact_option(option), expected.replace('*', REDACTED));
        }
    }

    #[test]
    fn console_output_loses_its_secrets_and_nothing_else() {
        for (text, expected) in [
            (
                "options: --bes_header=a=Bearer b --jobs=2\r\n",
                "options: --bes_header=a=* --jobs=2\r\n",
            ),
            ("--test_env A=b\n--test_env=C=d", "--test_env A=*\n--test_env=C=*"),
            ("('--remote_header=a=b')\n", "('--remote_header=a=*\n"),
            ("  exec env - \\\n    A='b c' \\\n  cc a\n", "  exec env - \\\n    A=* \\\n  cc a\n"),
            ("see http://a:b@c/ and ftp://d@e", "see http://*@c/ and ftp://*@e"),
            (
                "\u{1b}[31merror\u{1b}[0m: a -- b --token x ü\n\n",
                "\u{1b}[31merror\u{1b}[0m: a -- b --token x ü\n\n",
            ),
        ] {
            assert_eq!(redact_text(text), expected.replace('*', REDACTED));
        }
    }
}
