//! Bazel's options that carry any text. Their values are hidden like those of variables.

use crate::secrets::{
    generated_parts, is_path,
    patterns::{has_random_word, is_identifier, is_revision_name, is_secret_name, split_name},
};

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
        _ => {
            let value = &rest[..value_bytes(rest)];
            let (name, secret) = find_in_build_option(option, value)?;
            let start = text.len() - rest.len() + value.substr_range(secret)?.start;
            return Some(FreeFormValue { name, start });
        }
    };
    let whole = &value[..value_bytes(value)];
    let is_flag_or_label = ["--", "//"].iter().any(|start| whole.starts_with(start))
        && split_name(whole).1.is_empty()
        && !has_random_word(whole);
    let is_shown =
        whole.len() < super::PIECE_BYTES_MIN || SWITCHES.contains(&whole) || is_flag_or_label;
    (!is_shown).then_some(FreeFormValue { name, start: text.len() - value.len() })
}

/// The first secret in a Starlark flag or an option such as `--copt`, with its name. The rest of
/// these is shown, because it explains misses.
fn find_in_build_option<'a>(option: &'a str, value: &'a str) -> Option<(&'a str, &'a str)> {
    let is_starlark = ["--//", "--@"].iter().any(|start| option.starts_with(start));
    (is_starlark || option.ends_with("opt")).then_some(())?;
    let mut all = is_starlark.then_some((option, value)).into_iter().chain(assignments(value));
    all.find(|(name, value)| {
        is_password(name, value) || generated_parts(name, value).next().is_some()
    })
}

/// The pairs of a list such as `-Wl,--defsym,a=b` or `Server=db;Password=c`.
fn assignments(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let parts = text.split(|letter: char| letter.is_whitespace() || ",;".contains(letter));
    let pairs = parts.filter_map(|part| part.split_once('='));
    pairs.filter(|(_, value)| !value.is_empty())
}

fn is_password(name: &str, value: &str) -> bool {
    (is_secret_name(name) || name.eq_ignore_ascii_case("pwd"))
        && !is_path(value)
        && !is_identifier(name, value)
}

/// The values with a secret name inside of a value, as in a database's connection string.
pub(super) fn inner_passwords(value: &str) -> impl Iterator<Item = &str> {
    assignments(value).filter(|(name, value)| is_password(name, value)).map(|(_, value)| value)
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
    named.filter(|word| !is_path(word)).chain(random).collect()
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
            ("--per_file_copt=a@-DSECRET=swordfish", "--per_file_copt=a@-DSECRET=*", "swordfish"),
            ("--linkopt=-Wl,secret=swordfish,-z", "--linkopt=-Wl,secret=*", "swordfish"),
            ("--copt=-DLICENSE=AB12CD34EF56", "--copt=-DLICENSE=*", "AB12CD34EF56"),
            ("--//app:license=AB12CD34EF56", "--//app:license=*", "AB12CD34EF56"),
            ("--action_env=DB=Server=db;Password=swordfish;", "--action_env=DB=*", "swordfish"),
            ("--test_env=DB=Pwd=swordfish;Server=db", "--test_env=DB=*", "swordfish"),
            ("--action_env=DBPASS=swordfish", "--action_env=DBPASS=*", "swordfish"),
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
            --build_metadata=BRANCH_NAME=feature/cart --copt=-mavx512vpopcntdq \
            --//app:mode=optimized --copt=-DGIT_COMMIT=c0ffee0c0ffee0 \
            --copt=--sysroot=/nix/store/c0ffee0c0ffee0-glibc";
        let options: Vec<String> = options.split_whitespace().map(str::to_owned).collect();
        let mut secrets = Secrets::default();
        secrets.learn(&options);
        assert_eq!(secrets.redact_arguments(&options), options);
    }
}
