//! The conditions of a recall.

use proto::node::{ListedResult, RecallRequest, ResultWriter};
use std::collections::BTreeSet;
use tonic::Status;

/// Similar names that are shown for an unknown one.
const SIMILAR_NAMES_MAX: usize = 5;
/// The edit distance of a name that counts as mistyped.
const TYPOS_MAX: usize = 2;

/// Finds the names in a request that no result has. They may be mistyped or abbreviated.
#[derive(Default)]
pub(super) struct NameSearch([NameMatches; 4]);

#[derive(Default)]
struct NameMatches {
    is_known: bool,
    similar: BTreeSet<String>,
}

fn wanted_names(request: &RecallRequest) -> [(&'static str, &str); 4] {
    let RecallRequest { caller, node, build, image, .. } = request;
    [("caller", caller), ("node", node), ("build", build), ("image", image_name(image))]
}

fn image_name(image: &str) -> &str {
    image.strip_prefix("docker://").unwrap_or(image)
}

/// A result of a remote worker has two callers: the client, and the worker.
fn caller_of<'a>(request: &RecallRequest, writer: &'a ResultWriter) -> &'a String {
    let is_worker = !request.caller.is_empty() && writer.worker_caller == request.caller;
    if is_worker { &writer.worker_caller } else { &writer.caller }
}

impl NameSearch {
    pub(super) fn add(&mut self, request: &RecallRequest, writer: Option<&ResultWriter>) {
        let Some(writer) = writer else { return };
        let is_digest = request.image.starts_with("sha256:");
        let image = if is_digest { &writer.image_digest } else { image_name(&writer.image) };
        let names = [&**caller_of(request, writer), &writer.node, &writer.build, image];
        for ((matches, (_, wanted)), name) in
            self.0.iter_mut().zip(wanted_names(request)).zip(names)
        {
            matches.is_known |= wanted.is_empty() || name == wanted;
            let is_similar = || {
                name.contains(wanted)
                    || name.len().abs_diff(wanted.len()) <= TYPOS_MAX
                        && strsim::osa_distance(name, wanted) <= TYPOS_MAX
            };
            let is_needed = !matches.is_known && matches.similar.len() < SIMILAR_NAMES_MAX;
            if is_needed && !name.is_empty() && is_similar() {
                matches.similar.insert(name.to_owned());
            }
        }
    }

    /// One message for each.
    pub(super) fn unknown_names(&self, request: &RecallRequest) -> Vec<String> {
        let names = self.0.iter().zip(wanted_names(request));
        let unknown =
            names.filter(|(matches, (_, wanted))| !matches.is_known && !wanted.is_empty());
        let message = |(matches, (what, wanted)): (&NameMatches, (&str, &str))| {
            let similar: Vec<&str> = matches.similar.iter().map(String::as_str).collect();
            let advice = match similar.is_empty() {
                true => "check its spelling".to_owned(),
                false => format!("did you mean {}?", similar.join(" or ")),
            };
            format!("no result has the {what} {wanted}; {advice}")
        };
        unknown.map(message).collect()
    }
}

/// Refuses conditions that select everything or nothing.
pub(super) fn check_conditions(request: &RecallRequest) -> Result<(), Status> {
    match (request.since_ms, request.until_ms) {
        (None, None) if !names_writer(request) => Err(Status::invalid_argument(
            "specify a caller, a node, an image, a build or a time range",
        )),
        (Some(since), Some(until)) if since >= until => {
            Err(Status::invalid_argument("the time range is empty"))
        }
        _ => Ok(()),
    }
}

fn names_writer(request: &RecallRequest) -> bool {
    [&request.caller, &request.node, &request.image, &request.build]
        .iter()
        .any(|one| !one.is_empty())
}

/// Whether a result meets all conditions; `None` if that depends on something unknown. A reused
/// result has two times: its own, and that of its run.
pub(super) fn is_selected(request: &RecallRequest, result: &ListedResult) -> Option<bool> {
    let selected = is_selected_at(request, result, result.time_ms);
    match &result.reused {
        Some(run) if selected == Some(false) => is_selected_at(request, result, run.ended_ms),
        _ => selected,
    }
}

fn is_selected_at(request: &RecallRequest, result: &ListedResult, time_ms: i64) -> Option<bool> {
    let writer = result.writer.as_ref();
    let time = Some(time_ms).filter(|time| *time > 0);
    // A node of an earlier version forwards an action without its caller.
    let caller = writer.map(|writer| caller_of(request, writer)).filter(|name| !name.is_empty());
    let equals = |wanted: &String, value: Option<&String>| {
        (!wanted.is_empty()).then(|| value.map(|value| value == wanted))
    };
    let conditions = [
        equals(&request.caller, caller),
        equals(&request.node, writer.map(|writer| &writer.node)),
        equals(&request.build, writer.map(|writer| &writer.build)),
        (!request.image.is_empty()).then(|| {
            writer.map(|one| {
                one.image_digest == request.image
                    || image_name(&one.image) == image_name(&request.image)
            })
        }),
        request.since_ms.map(|since| time.map(|time| time >= since)),
        request.until_ms.map(|until| time.map(|time| time < until)),
    ];
    if conditions.contains(&Some(Some(false))) {
        return Some(false);
    }
    (!conditions.contains(&Some(None))).then_some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_selected_if_it_meets_every_condition() {
        let writer = ResultWriter {
            caller: "token:ci".to_owned(),
            image: "docker://gcc".to_owned(),
            image_digest: "sha256:ab".to_owned(),
            ..ResultWriter::default()
        };
        let known = ListedResult { writer: Some(writer), time_ms: 5, ..ListedResult::default() };
        let old = ListedResult { time_ms: 5, ..ListedResult::default() };
        let from_upstream = ListedResult::default();
        let (yes, no) = (Some(true), Some(false));
        for (caller, image, since_ms, until_ms, expected) in [
            ("token:ci", "", None, None, [yes, None, None]),
            ("token:c", "", None, None, [no, None, None]),
            ("", "gcc", None, None, [yes, None, None]),
            ("", "sha256:ab", None, None, [yes, None, None]),
            ("token:ci", "clang", None, None, [no, None, None]),
            ("", "", Some(5), Some(6), [yes, yes, None]),
            ("token:ci", "", None, Some(5), [no, no, None]),
        ] {
            let (caller, image) = (caller.to_owned(), image.to_owned());
            let request = RecallRequest { caller, image, since_ms, until_ms, ..Default::default() };
            let selected = [&known, &old, &from_upstream].map(|one| is_selected(&request, one));
            assert_eq!(selected, expected, "{request:?}");
        }
    }
}
