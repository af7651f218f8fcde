//! Compares actions, and groups the misses of a build by their root cause.
//!
//! `differences` compares commands, and `directories` input trees. `causes` holds the results as a
//! graph, and counts the misses that each root cause reaches. `logs` reads Bazel's execution logs.

pub mod causes;
pub mod differences;
pub mod directories;
pub mod logs;
pub mod paths;

use base::text::{format_count, printable};
use proto::node::{BuildExplanation, CauseAction, MissCause};
use serde_json::{Value, json};

/// `2 actions of //a:b missed the cache in PLACE`.
pub fn subject(misses: u64, target: &str, place: &str) -> String {
    let count = if misses == 0 { "No action".to_owned() } else { count_actions(misses) };
    let of_target = if target.is_empty() { String::new() } else { format!(" of {target}") };
    printable(&format!("{count}{of_target} missed the cache in {place}"))
}

fn count_actions(count: u64) -> String {
    format!("{} action{}", format_count(count), if count == 1 { "" } else { "s" })
}

/// How many misses a cause has: `3 actions missed, and 212 actions followed`.
pub fn effect_text(cause: &MissCause) -> String {
    match [cause.direct, cause.followed].map(|count| (count > 0).then(|| count_actions(count))) {
        [Some(direct), Some(followed)] => format!("{direct} missed, and {followed} followed"),
        [None, Some(followed)] => format!("{followed} followed"),
        [direct, None] => format!("{} missed", direct.unwrap_or_default()),
    }
}

/// An explanation as the command and the page return it.
pub fn explanation_json(explanation: &BuildExplanation) -> Value {
    let action = |action: &CauseAction| {
        json!({
            "target": action.target,
            "mnemonic": action.mnemonic,
            "output": action.output,
            "action": action.digest,
            "earlier_build": action.earlier_build,
        })
    };
    let cause = |cause: &MissCause| {
        let differences = cause.differences.iter().map(
            |one| json!({ "kind": one.kind, "name": one.name, "a": one.before, "b": one.after }),
        );
        json!({
            "kind": cause.kind().as_str_name().to_lowercase(),
            "summary": cause.summary,
            "misses": cause.direct + cause.followed,
            "direct": cause.direct,
            "followed": cause.followed,
            "differences": differences.collect::<Vec<_>>(),
            "left_out": cause.more_differences,
            "diff": cause.diff,
            "origins": cause.origins.iter().map(action).collect::<Vec<_>>(),
            "followers": cause.followers.iter().map(action).collect::<Vec<_>>(),
        })
    };
    json!({
        "build": explanation.build.as_ref().map(|build| &build.id),
        "instance": explanation.build.as_ref().map(|build| &build.instance_name),
        "subject": explanation.subject,
        "misses": explanation.misses,
        "causes": explanation.causes.iter().map(cause).collect::<Vec<_>>(),
        "left_out": explanation.more_causes,
        "advice": explanation.notes.join("\n"),
    })
}
