//! Prints differences and explanations as text and as JSON.

use base::text::printable;
use proto::node::{BuildExplanation, CauseAction, MissCause, MissDifference};
use reports::explain;
use reports::explain::{
    differences::{ActionDifference, ActionDifferences},
    effect_text,
};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// One paragraph for each cause, which starts with the cause.
pub(crate) fn text_by_cause(explanation: &BuildExplanation) -> String {
    let mut previous = Vec::new();
    explanation_text(explanation, |cause| {
        let mut lines = vec![cause.summary.clone(), format!("  {}", effect_text(cause))];
        let mut places = Vec::new();
        for (role, actions) in [("at", &cause.origins), ("followed by", &cause.followers)] {
            let line = |one: &CauseAction| format!("  {role} {}", action_name(one));
            places.extend(actions.iter().map(line));
        }
        match places.len() > 1 && places == previous {
            true => lines.push("  also at the actions above".to_owned()),
            false => lines.extend(places.clone()),
        }
        previous = places;
        lines.extend(difference_lines(cause).into_iter().map(|line| format!("  {line}")));
        lines
    })
}

/// One paragraph for each cause, which starts with an action at which it took effect.
pub(crate) fn text_by_action(explanation: &BuildExplanation) -> String {
    explanation_text(explanation, |cause| {
        let origin = cause.origins.first().cloned().unwrap_or_default();
        let mut lines = vec![action_name(&origin), cause.summary.clone()];
        lines.extend(difference_lines(cause));
        if !origin.earlier_build.is_empty() {
            lines.push(format!("(compared with build {})", origin.earlier_build));
        }
        if (cause.direct, cause.followed) != (1, 0) {
            lines.push(format!("({})", effect_text(cause)));
        }
        lines
    })
}

fn explanation_text(
    explanation: &BuildExplanation,
    paragraph: impl FnMut(&MissCause) -> Vec<String>,
) -> String {
    let mut paragraphs = vec![vec![explanation.subject.clone()]];
    paragraphs.extend(explanation.causes.iter().map(paragraph));
    if explanation.more_causes > 0 {
        paragraphs.push(vec![format!("and {} more causes", explanation.more_causes)]);
    }
    paragraphs.extend(explanation.notes.iter().map(|note| vec![note.clone()]));
    let text = |lines: &Vec<String>| lines.iter().map(|line| printable(line) + "\n").collect();
    paragraphs.iter().map(text).collect::<Vec<String>>().join("\n")
}

fn action_name(action: &CauseAction) -> String {
    let output = if action.output.is_empty() { &action.digest } else { &action.output };
    let parts = [&action.target, &action.mnemonic, output].map(String::as_str);
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

fn difference_lines(cause: &MissCause) -> Vec<String> {
    let mut lines = Vec::new();
    for MissDifference { kind, name, before, after } in &cause.differences {
        lines.push(format!("{kind} {name}").trim_end().to_owned());
        // Bazel marks all inputs as executable, so only a change of that is worth a word.
        let has_one_mode =
            kind == "input" && before.iter().chain(after).all(|it| it.starts_with("executable "));
        for (side, value) in [("then", before), ("now ", after)] {
            let value = value.as_deref().unwrap_or("(absent)");
            let value = value.replacen("executable", "file", has_one_mode.into());
            lines.push(format!("  {side}  {value}"));
        }
    }
    if cause.more_differences > 0 {
        lines.push(format!("and {} more", cause.more_differences));
    }
    lines.extend(cause.diff.iter().map(|line| format!("  {line}")));
    lines
}

/// `missed` has the causes in the form of earlier versions.
pub(crate) fn explanation_json(explanation: &BuildExplanation) -> String {
    let mut report = explain::explanation_json(explanation);
    let missed = explanation.causes.iter().enumerate().map(|(place, cause)| {
        let origin = cause.origins.first().cloned().unwrap_or_default();
        json!({
            "name": action_name(&CauseAction { target: String::new(), ..origin }),
            "reason": cause.summary,
            "alike": cause.direct.saturating_sub(1),
            "differences": report["causes"][place]["differences"],
            "left_out": cause.more_differences,
        })
    });
    report["missed"] = missed.collect();
    format!("{report:#}\n")
}

/// One entry for each difference, with the value on each side.
pub(crate) fn differences_text(differences: &ActionDifferences, is_same: bool) -> String {
    let mut text = String::new();
    if is_same {
        text.push_str("They are the same action.\n");
    } else if differences.shown.is_empty() {
        text.push_str("Their fields are equal, but their encodings differ.\n");
    }
    for ActionDifference { kind, name, a, b } in &differences.shown {
        let subject = if name.is_empty() { String::new() } else { format!(" {name}") };
        let _ = writeln!(text, "{}{subject}", kind.word());
        for (side, value) in [("A", a), ("B", b)] {
            let _ = writeln!(text, "  {side}  {}", value.as_deref().unwrap_or("(absent)"));
        }
    }
    if differences.omitted_count > 0 {
        let _ = writeln!(text, "and {} more", differences.omitted_count);
    }
    text
}

fn list_differences(differences: &ActionDifferences) -> Vec<Value> {
    let differences = differences.shown.iter();
    let values = differences.map(|ActionDifference { kind, name, a, b }| {
        json!({ "kind": kind.word(), "name": name, "a": a, "b": b })
    });
    values.collect()
}

/// The differences as JSON.
pub(crate) fn differences_json((a, b): (&str, &str), differences: &ActionDifferences) -> String {
    let report = json!({
        "a": a,
        "b": b,
        "same": a == b,
        "differences": list_differences(differences),
        "left_out": differences.omitted_count,
    });
    format!("{report:#}\n")
}
