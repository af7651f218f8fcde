//! Counts the cache misses that a non-reproducible action caused.
//!
//! When its result is replaced, the actions that depend on it get a new input. They miss in the
//! build that wrote the later result, or in the first builds that get it from the cache.

use crate::{BuildContext, Builds, Viewer};
use base::digest::parse_digest_text;
use proto::node::{
    BuildExplanation, CausedMisses, ExplainBuildRequest, FindActionsRequest, NonReproducibleAction,
    build_action::Lookup, miss_cause::Kind,
};
use reports::summaries::action_digest;
use std::collections::HashMap;

/// Actions of one response whose misses are counted.
const ACTIONS_MAX: usize = 3;
/// Builds with a hit for the later result that are analyzed.
const CONSUMERS_MAX: usize = 2;

/// Sets `misses` of the first actions, as far as the caller may have their builds explained.
pub async fn count_misses(
    context: &BuildContext,
    viewer: Viewer,
    actions: &mut [NonReproducibleAction],
) {
    let builds = Builds::new(context.clone(), viewer);
    let mut explanations = HashMap::<_, Option<BuildExplanation>>::new();
    // The result of a rerun is not cached, so it causes no misses.
    for action in actions.iter_mut().filter(|action| !action.is_rerun).take(ACTIONS_MAX) {
        for build in affected_builds(&builds, action).await {
            let key = (action.instance_name.clone(), build.clone());
            if !explanations.contains_key(&key) {
                let (instance_name, id) = (Some(key.0.clone()), build.clone());
                let request = ExplainBuildRequest { id, instance_name, ..Default::default() };
                explanations.insert(key.clone(), builds.explain(request).await.ok());
            }
            let Some(explanation) = &explanations[&key] else { continue };
            let causes = explanation.causes.iter().filter(|cause| {
                cause.kind() == Kind::NonReproducible
                    && (cause.differences.iter().any(|one| one.name == action.output)
                        || cause.origins.iter().any(|one| one.digest == action.action))
            });
            let count = causes.map(|cause| cause.direct + cause.followed).max().unwrap_or(0);
            action.misses.push(CausedMisses { build, count });
        }
    }
}

async fn affected_builds(builds: &Builds, action: &NonReproducibleAction) -> Vec<String> {
    let later = action.later.clone().unwrap_or_default();
    let writer = later.writer.map(|writer| writer.build).filter(|build| !build.is_empty());
    let request = FindActionsRequest { target: action.target.clone() };
    let found = builds.find_actions(request).await.map(|response| response.actions);
    let digest = parse_digest_text(&action.action);
    let hits = found.unwrap_or_default().into_iter().rev().filter(|one| {
        one.instance_name == action.instance_name
            && Some(&one.build) != writer.as_ref()
            && one.action.as_ref().is_some_and(|lookup| {
                lookup.lookup() == Lookup::Hit
                    && lookup.looked_up_ms >= later.time_ms
                    && action_digest(lookup) == digest
            })
    });
    let mut consumers: Vec<String> = hits.map(|one| one.build).collect();
    consumers.dedup();
    consumers.truncate(CONSUMERS_MAX);
    writer.into_iter().chain(consumers).collect()
}
