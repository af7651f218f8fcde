//! Shows how a text file changed, for the causes that name one.

use crate::explain::reader::Reader;
use base::{digest::parse_digest_text, text::printable};
use proto::node::{BuildSummary, MissCause, miss_cause::Kind};
use reports::secrets::{
    Secrets, WITHHELD,
    patterns::{is_secret_file, redact_file_line},
};
use similar::TextDiff;
use std::time::Duration;

/// Stands for a diff that the viewer may not see.
pub const DIFF_HIDDEN: &str =
    "(only the build's caller and administrators see the diff: log in, or use `ringforge explain`)";
/// Causes that get a diff.
const CAUSES_MAX: usize = 10;
const FILE_BYTES_MAX: u64 = 256 << 10;
const CONTEXT_LINES: usize = 2;
const LINES_MAX: usize = 30;
const LINE_CHARS_MAX: usize = 200;
/// After this time the diff is still correct, but may not be the shortest.
const TIME_MAX: Duration = Duration::from_millis(200);

pub(super) fn add_diffs(reader: &Reader, build: &BuildSummary, causes: &mut [MissCause]) {
    let instance = &*build.instance_name;
    let read = |side: &Option<String>| {
        let (kind, rest) = side.as_ref()?.split_once(' ')?;
        let digest = parse_digest_text(rest.split(' ').next()?)?;
        let is_readable = ["file", "executable"].contains(&kind) && digest.size() <= FILE_BYTES_MAX;
        let content = is_readable.then(|| reader.read_blob(instance, digest))??;
        String::from_utf8(content.into()).ok().filter(|text| !text.contains('\0'))
    };
    for cause in causes.iter_mut().filter(|cause| cause.kind() == Kind::Input).take(CAUSES_MAX) {
        if let [file] = &cause.differences[..]
            && let Some(before) = read(&file.before)
            && let Some(after) = read(&file.after)
        {
            let earlier = cause.origins.iter().map(|origin| &*origin.earlier_build);
            let secrets = reader.secrets(instance, earlier.chain([&*build.id]));
            cause.diff = match reader.may_see_diffs(build) {
                true => diff(&file.name, &before, &after, &secrets),
                false => vec![DIFF_HIDDEN.to_owned()],
            };
        }
    }
}

fn diff(path: &str, before: &str, after: &str, secrets: &Secrets) -> Vec<String> {
    if is_secret_file(path, before) || is_secret_file(path, after) {
        return vec!["(not shown, because the file may hold secrets)".to_owned()];
    }
    if secrets.is_incomplete() {
        return vec![WITHHELD.to_owned()];
    }
    if before != after && before.lines().eq(after.lines()) {
        return vec!["(only line ends differ)".to_owned()];
    }
    let diff = TextDiff::configure().timeout(TIME_MAX).diff_lines(before, after);
    let text = diff.unified_diff().context_radius(CONTEXT_LINES).to_string();
    let mut lines = text.lines().map(|line| {
        let (mark, content) = line.split_at(line.floor_char_boundary(1));
        let shown = printable(&redact_file_line(&secrets.mask(content)));
        let end = shown.char_indices().nth(LINE_CHARS_MAX).map(|(end, _)| end);
        format!("{mark}{}{}", &shown[..end.unwrap_or(shown.len())], end.map_or("", |_| "…"))
    });
    let mut shown: Vec<String> = lines.by_ref().take(LINES_MAX).collect();
    let omitted = text.lines().count() - shown.len();
    shown.extend((omitted > 0).then(|| format!("({omitted} more lines)")));
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_is_short_and_has_no_secrets() {
        let hidden = "(not shown, because the file may hold secrets)";
        for (path, before, after, expected) in [
            ("a.h", "a\nb\n", "a\n\u{1b}c\n", "@@ -1,2 +1,2 @@| a|-b|+ c"),
            (
                "a.yaml",
                "db_password: a\n",
                "db_password: b\n",
                "@@ -1 +1 @@|-db_password:*|+db_password:*",
            ),
            (
                "a.json",
                "{}\n",
                "{\"a\": 1, \"apiKey\": 2}\n",
                "@@ -1 +1 @@|-{}|+{\"a\": 1, \"apiKey\":*",
            ),
            ("a.h", "\n", "#define NPM_TOKEN \"x\"\n", "@@ -1 +1 @@|-|+#define NPM_TOKEN *"),
            ("a", "http://a:b@c\n", "\n", "@@ -1 +1 @@|-http://*@c|+"),
            ("auth.h", "a\n", "a\r\n", "(only line ends differ)"),
            ("app/.env", "A=1\n", "A=2\n", hidden),
            ("deploy_key", "1\n", "2\n", hidden),
            ("a", "", "-----BEGIN PRIVATE KEY-----\n", hidden),
        ] {
            let expected = expected.replace('*', "<redacted>");
            assert_eq!(
                diff(path, before, after, &Secrets::default()).join("|"),
                expected,
                "{path}"
            );
        }
        let long = diff("a", "", &"line\n".repeat(100), &Secrets::default());
        assert_eq!((long.len(), &*long[LINES_MAX]), (LINES_MAX + 1, "(71 more lines)"));
    }
}
