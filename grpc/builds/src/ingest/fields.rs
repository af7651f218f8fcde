//! Turns a client's texts and times into fields that are safe to store and to print.

use proto::node::InvocationDetails;
use reports::{secrets::Secrets, terminal::repair_utf8};

/// Limits in bytes: of a field of the summary, and of a label, path or option.
pub(super) const DETAIL_BYTES_MAX: usize = 200;
pub(super) const NAME_BYTES_MAX: usize = 1000;

/// The details in the workspace status or `--build_metadata`. Other keys may hold anything.
pub(super) fn known_keys<'a>(
    items: impl IntoIterator<Item = (&'a String, &'a String)>,
    secrets: &Secrets,
) -> InvocationDetails {
    let mut details = InvocationDetails::default();
    for (key, value) in items {
        let field = match key.strip_prefix("STABLE_").unwrap_or(key) {
            "USER" | "BUILD_USER" => &mut details.user,
            "HOST" | "BUILD_HOST" => &mut details.host,
            "BRANCH_NAME" | "GIT_BRANCH" | "BUILD_SCM_BRANCH" => &mut details.branch,
            "COMMIT_SHA" | "GIT_COMMIT" | "BUILD_SCM_REVISION" => &mut details.commit,
            "REPO_URL" | "GIT_URL" | "BUILD_SCM_REMOTE" => &mut details.repository,
            // A shortened link would lead elsewhere, and one with another scheme might run code.
            "JOB_URL" if is_web_address(value) && value.len() <= DETAIL_BYTES_MAX => {
                &mut details.job_url
            }
            _ => continue,
        };
        *field = detail(&secrets.redact_field(value));
    }
    details
}

fn is_web_address(text: &str) -> bool {
    text.starts_with("https://") || text.starts_with("http://")
}

/// Newer versions of Bazel send a timestamp, and older ones milliseconds.
pub(super) fn time_ms(time: Option<prost_types::Timestamp>, millis: i64) -> i64 {
    time.map_or(millis, |time| to_millis(time.seconds, time.nanos)).clamp(0, 1 << 47)
}

pub(super) fn duration_ms(duration: Option<prost_types::Duration>, millis: i64) -> u64 {
    let millis = duration.map_or(millis, |duration| to_millis(duration.seconds, duration.nanos));
    millis.clamp(0, u32::MAX.into()).unsigned_abs()
}

fn to_millis(seconds: i64, nanos: i32) -> i64 {
    seconds.saturating_mul(1000).saturating_add(i64::from(nanos) / 1_000_000)
}

pub(super) fn shorten(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

pub(super) fn detail(text: &str) -> String {
    shorten(&name(text), DETAIL_BYTES_MAX)
}

/// One line that is safe to print on a terminal.
pub(super) fn name(text: &str) -> String {
    let mut name = shorten(&repair_utf8(text), NAME_BYTES_MAX);
    name.retain(|character| !character.is_control());
    name
}
