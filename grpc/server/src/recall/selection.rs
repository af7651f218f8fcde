//! The conditions of a recall.

use proto::node::{ListedResult, RecallRequest};
use tonic::Status;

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

/// Whether a result meets all conditions; `None` if that depends on something unknown.
pub(super) fn is_selected(request: &RecallRequest, result: &ListedResult) -> Option<bool> {
    let (writer, time) = (result.writer.as_ref(), Some(result.time_ms).filter(|time| *time > 0));
    // A node of an earlier version forwards an action without its caller.
    let caller = writer.map(|writer| &writer.caller).filter(|caller| !caller.is_empty());
    let equals = |wanted: &String, value: Option<&String>| {
        (!wanted.is_empty()).then(|| value.map(|value| value == wanted))
    };
    let name = |image: &'_ str| image.strip_prefix("docker://").unwrap_or(image).to_owned();
    let conditions = [
        equals(&request.caller, caller),
        equals(&request.node, writer.map(|writer| &writer.node)),
        equals(&request.build, writer.map(|writer| &writer.build)),
        (!request.image.is_empty()).then(|| {
            writer.map(|one| {
                one.image_digest == request.image || name(&one.image) == name(&request.image)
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
    use proto::node::ResultWriter;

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
