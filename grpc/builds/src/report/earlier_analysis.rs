//! Finds how much of a build's analysis Bazel had done before it discarded its cache. Its events do
//! not tell, so the evidence is an earlier build of the same targets by the same Bazel server.

use crate::report::{MaskedBuild, advice::LOOKUP_TIME_MAX};
use proto::node::{InvocationFilter, InvocationSummary, ListInvocationsRequest};
use reports::summaries::details;
use tokio::time::timeout;

const EARLIER_BUILDS_MAX: u32 = 50;
/// Several times the configured targets that a package has on average.
const PACKAGE_TARGETS_MAX: u64 = 200;

impl MaskedBuild {
    /// From 0 to 1; `None` without evidence.
    pub(super) async fn find_analyzed_share(&self) -> Option<f64> {
        let build = self.invocation.summary.as_ref()?;
        let filter = InvocationFilter {
            instance_name: Some(self.name.instance_name().to_owned()),
            user: details(build).user.clone(),
            search: details(build).host.clone(),
            before_ms: details(build).started_ms,
            ..InvocationFilter::default()
        };
        let request = ListInvocationsRequest { filter: Some(filter), count: EARLIER_BUILDS_MAX };
        let listed = timeout(LOOKUP_TIME_MAX, self.builds.list_invocations(request)).await;
        analyzed_share(build, &listed.ok()?.ok()?.invocations)
    }
}

/// `earlier` has the newest first.
fn analyzed_share(build: &InvocationSummary, earlier: &[InvocationSummary]) -> Option<f64> {
    let own = details(build);
    let share = |part: u64, all: u64| (part as f64 / all.max(1) as f64).min(1.0);
    for other in earlier {
        let its = details(other);
        if (&its.host, &its.repository) != (&own.host, &own.repository) {
            continue;
        } else if its.patterns == own.patterns && other.targets > 0 {
            // The same patterns may have new targets, and those may have new dependencies.
            let new = own.loaded_packages.saturating_mul(PACKAGE_TARGETS_MAX);
            let in_old_packages = 1.0 - share(new, own.configured_targets);
            return Some(share(other.targets, build.targets).min(in_old_packages));
        } else if !its.restart_reason.is_empty() || !its.discarded_analysis.is_empty() {
            break;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::InvocationDetails;

    fn build(
        patterns: &str,
        targets: u64,
        change: fn(&mut InvocationDetails),
    ) -> InvocationSummary {
        let patterns = patterns.to_owned();
        let mut details =
            InvocationDetails { patterns, configured_targets: 800, ..Default::default() };
        change(&mut details);
        InvocationSummary { details: Some(details), targets, ..Default::default() }
    }

    #[test]
    fn only_targets_that_the_server_had_analyzed_count() {
        let (same, other) = (build("//...", 100, |_| {}), build("//a", 1, |_| {}));
        let restart = build("//a", 1, |it| it.restart_reason = "no_daemon".into());
        for (row, (earlier, expected)) in [
            (vec![], None),
            (vec![other.clone()], None),
            (vec![other, same.clone()], Some(1.0)),
            (vec![restart, same.clone()], None),
            (vec![build("//...", 25, |_| {})], Some(0.25)),
            (vec![build("//...", 0, |_| {})], None),
            (vec![build("//...", 100, |it| it.host = "other".into())], None),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(analyzed_share(&same, &earlier), expected, "row {row}");
        }
        let with_new_package = build("//...", 100, |it| it.loaded_packages = 1);
        assert_eq!(analyzed_share(&with_new_package, &[same]), Some(0.75));
    }
}
