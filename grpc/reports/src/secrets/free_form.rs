//! Bazel's options that carry any text. Their values are hidden like those of variables.

use crate::secrets::patterns::{has_random_word, is_revision_name, is_secret_name, split_name};

/// The keys of `--build_metadata` that pages show as fields, and the allow list itself.
const SHOWN_METADATA: [&str; 15] = [
    "ALLOW_ENV",
    "BRANCH_NAME",
    "BUILD_HOST",
    "BUILD_SCM_BRANCH",
    "BUILD_SCM_REMOTE",
    "BUILD_SCM_REVISION",
    "BUILD_USER",
    "COMMIT_SHA",
    "GIT_BRANCH",
    "GIT_COMMIT",
    "GIT_URL",
    "HOST",
    "JOB_URL",
    "REPO_URL",
    "USER",
];
/// A copied command needs its switches. These are shown, and all values that are too short to mask.
const SWITCHES: [&str; 4] = ["default", "disabled", "enabled", "release"];

/// A value that is hidden unless its name is allowed.
pub(super) struct FreeFormValue<'a> {
    /// The key, or the option's own name without its dashes.
    pub(super) name: &'a str,
    pub(super) start: usize,
}

/// `text` begins with an option, whose value has `value_bytes(rest)` bytes.
pub(super) fn find_value(text: &str, value_bytes: fn(&str) -> usize) -> Option<FreeFormValue<'_>> {
    let (option, rest) = split_name(text);
    let rest = rest.strip_prefix(['=', ' '])?;
    let (key, after_key) = split_name(rest.trim_start_matches(['\'', '"']));
    let (name, value) = match (option, after_key.strip_prefix('=')) {
        ("--build_metadata", _) if SHOWN_METADATA.contains(&key) => return None,
        ("--define" | "--build_metadata", Some(value)) => (key, value),
        ("--test_arg", Some(value)) if key.starts_with("--") => (&option[2..], value),
        ("--define" | "--build_metadata" | "--test_arg" | "--run_under", _) => (&option[2..], rest),
        ("--workspace_status_command", _)
            if !secret_parts("", &rest[..value_bytes(rest)]).is_empty() =>
        {
            (&option[2..], rest)
        }
        _ => return None,
    };
    let whole = &value[..value_bytes(value)];
    let is_flag_or_label = ["--", "//"].iter().any(|start| whole.starts_with(start))
        && split_name(whole).1.is_empty()
        && !has_random_word(whole);
    let is_shown =
        whole.len() < super::PIECE_BYTES_MIN || SWITCHES.contains(&whole) || is_flag_or_label;
    (!is_shown).then_some(FreeFormValue { name, start: text.len() - value.len() })
}

/// What to mask elsewhere of such a value, which may be a command, a header, a DSN or JSON.
pub(super) fn secret_parts<'a>(name: &str, value: &'a str) -> Vec<&'a str> {
    let is_separator = |letter: char| letter.is_whitespace() || "'\"=:;,{}".contains(letter);
    let words = value.split(is_separator).filter(|word| !["", "Bearer", "Basic"].contains(word));
    let is_name = |word: &str| split_name(word).1.is_empty() && !word.contains('/');
    let pairs = words.clone().zip(words.skip(1));
    let named = pairs.filter(|(name, _)| is_name(name) && is_secret_name(name)).map(|it| it.1);
    let random = value.split(|letter: char| !letter.is_ascii_alphanumeric());
    let random = random.filter(|word| has_random_word(word) && !is_revision_name(name));
    named.filter(|word| !super::is_path(word)).chain(random).collect()
}

#[cfg(test)]
mod tests {
    use crate::secrets::{REDACTED, Secrets, patterns::redact_text};

    #[test]
    fn a_value_is_hidden_in_options_and_its_secret_in_logs() {
        for (option, shown, secret) in [
            ("--run_under=env X_TOKEN=swordfish", "--run_under=*", "swordfish"),
            (
                "--test_arg=--header=Authorization: Bearer swordfish",
                "--test_arg=--header=*",
                "swordfish",
            ),
            ("--test_arg=host=db password=swordfish", "--test_arg=*", "swordfish"),
            (r#"--test_arg={"api_key": "swordfish"}"#, "--test_arg=*", "swordfish"),
            ("--define=LICENSE=AB12CD34EF56-x", "--define=LICENSE=*", "AB12CD34EF56"),
            (
                "--build_metadata=HOOK=https://a/b/c0ffee0c0ffee0",
                "--build_metadata=HOOK=*",
                "c0ffee0c0ffee0",
            ),
            ("--client_env=MYSQL_PWD=swordfish", "--client_env=MYSQL_PWD=*", "swordfish"),
        ] {
            let (options, mut secrets) = ([option.to_owned()], Secrets::default());
            secrets.learn(&options);
            let shown = shown.replace('*', REDACTED);
            assert_eq!(secrets.redact_arguments(&options), [&*shown]);
            assert_eq!(redact_text(&format!("{option} --a"), true), format!("{shown} --a"));
            assert_eq!(secrets.mask(secret), REDACTED, "{option}");
        }
    }

    #[test]
    fn the_command_of_a_test_hides_its_arguments() {
        let command = "bazel_tools/tools/test/test-setup.sh app/a_test --verbose correct-horse";
        let arguments: Vec<String> = command.split(' ').map(str::to_owned).collect();
        let shown = Secrets::default().redact_arguments(&arguments).join(" ");
        assert_eq!(shown, command.replace("correct-horse", REDACTED));
    }

    #[test]
    fn switches_and_allowed_names_are_shown() {
        let options = "--build_metadata=ALLOW_ENV=FLAVOR --define=FLAVOR=vanilla --define=a=large \
            --define=ssl=disabled --test_arg=--verbose --run_under=//tools:trace \
            --build_metadata=BRANCH_NAME=feature/cart";
        let options: Vec<String> = options.split_whitespace().map(str::to_owned).collect();
        let mut secrets = Secrets::default();
        secrets.learn(&options);
        assert_eq!(secrets.redact_arguments(&options), options);
    }
}
