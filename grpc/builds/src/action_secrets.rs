//! Finds the values that rules give to actions, as with `env` and `env_inherit`. No event has
//! them, so they are read from the commands of the actions whose output a page may show.
//!
//! If the command is missing:
//!
//! * of a failed action with secret variables, all text is withheld.
//! * of a passed test of the chosen target, its logs are withheld.
//! * of an action that the console quotes, all its output is masked there, unless it is
//!   [harmless](crate::printed_actions). If the output is missing too, the console is withheld.

use crate::{
    BuildContext, Builds, blocking::run_blocking, calls::report::has_failed,
    explain::reader::Reader, queries::RecordedBuild,
};
use base::digest::{Digest, digest_from_proto};
use cache::Access;
use proto::{
    bounded::decode,
    node::{BuildAction, BuildSummary, CallFilter},
    reapi::Action,
};
use reports::{
    label::{is_target, label_parts},
    secrets::{BYTES_MAX, Secrets},
    summaries::action_digest,
};
use std::{
    collections::HashSet,
    time::{Duration, Instant},
};
use tokio::sync::Semaphore;

/// Limits of the commands that are read, and of the outputs that are read in place of one.
const ACTIONS_MAX: usize = 20_000;
const OUTPUTS_MAX: usize = 2000;
const TEST_MNEMONIC: &str = "TestRunner";
/// Limits of the search for tests that Bazel has cached itself.
const EARLIER_BUILDS_MAX: u32 = 200;
const EARLIER_TIME_MAX: Duration = Duration::from_secs(10);

/// Each search has the records of a build in memory.
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// Whose output a text may have, besides that of successful actions which are no tests.
pub(crate) struct ShownActions {
    /// All actions of this target; may be empty.
    pub target: String,
    pub has_failures: bool,
    /// The hits, misses and remote executions that Bazel has counted, once it has.
    pub counts: Option<[u64; 3]>,
    /// Whether the console has the logs of passed tests.
    pub has_all_logs: bool,
    /// The tests among all these that were cached, by their [`test_key`]. `None` if not known.
    pub cached_tests: Option<HashSet<String>>,
    /// Such a test may have run in this caller's builds before this time.
    pub caller: String,
    pub arrived_ms: i64,
}

/// What masks the output of [`ShownActions`].
#[derive(Default)]
pub(crate) struct ActionSecrets {
    pub secrets: Secrets,
    /// Those, and more that applies only to the console.
    pub of_console: Secrets,
    /// Whether the target has a passed test whose command is not known.
    pub lacks_passed_test: bool,
}

/// A search for the commands of [`ShownActions`]. It removes the cached tests that it finds.
struct Search {
    reader: Reader,
    shown: ShownActions,
    found: ActionSecrets,
    /// The instance and the digest of each quoted action without a command.
    unknown: Vec<(String, Digest)>,
}

/// An action whose command is searched.
struct Wanted<'a> {
    action: &'a BuildAction,
    digest: Digest,
    /// Whether it has failed, or is the target's.
    is_needed: bool,
    /// Whether the console has its output although it has succeeded.
    is_quoted: bool,
    /// Whether it is a passed test of the target.
    is_passed_test: bool,
}

/// Equal for all spellings of a label.
pub(crate) fn test_key(label: &str) -> String {
    label_parts(label).join(" ")
}

/// Whether a build's records are known to have all that its events count. A node may have recorded
/// a miss, and have lost the execution that followed.
fn has_counted_calls(recorded: Option<&BuildSummary>, counted: Option<[u64; 3]>) -> bool {
    let counts = recorded.and_then(|summary| summary.counts.clone()).unwrap_or_default();
    let executions = recorded.iter().flat_map(|it| &it.pools).map(|pool| pool.executions).sum();
    let recorded = [counts.hits, counts.misses, executions];
    counted.is_some_and(|counted| recorded.iter().zip(counted).all(|(own, count)| *own >= count))
}

impl BuildContext {
    /// The secret variables of those actions.
    pub(crate) async fn secrets_of_actions(
        &self,
        instance: &str,
        id: &str,
        shown: ShownActions,
    ) -> ActionSecrets {
        // Without the build's allow list, more values are masked.
        let secrets = self.secrets(instance, id).await.unwrap_or_default().only_allow_list();
        let permit = SEARCHES.acquire().await;
        let (reader, _caller) = Reader::new(Builds::of_node(self));
        let filter = CallFilter { ids: vec![id.to_owned()], ..CallFilter::default() };
        let needs_all = shown.has_failures || !shown.target.is_empty();
        let search = move || {
            let _permit = permit;
            let builds = reader.builds(filter, 1);
            // A node may have failed before it replicated its record of the build.
            let mut is_complete = builds.as_ref().is_ok_and(|builds| {
                let recorded = builds.first().map(|build| &build.summary);
                reader.gaps().is_empty() || !needs_all && has_counted_calls(recorded, shown.counts)
            });
            let has_calls = !builds.as_ref().is_ok_and(Vec::is_empty);
            let found = ActionSecrets { secrets, ..ActionSecrets::default() };
            let mut search = Search { reader, shown, found, unknown: Vec::new() };
            for build in builds.iter().flatten() {
                is_complete &= search.learn_commands(build, false);
            }
            let has_cached_tests = search.learn_cached_tests();
            search.found.lacks_passed_test |= !has_cached_tests && !search.shown.target.is_empty();
            // A build that sends only events has no commands here at all.
            let lacks_quoted_test = !has_cached_tests && search.shown.has_all_logs && has_calls;
            let has_quoted = is_complete && !lacks_quoted_test;
            search.found.secrets.update_searcher(0);
            let of_console = has_quoted.then(|| search.with_unknown_outputs()).flatten();
            search.found.of_console = of_console.unwrap_or_else(Secrets::unknown);
            (is_complete || !needs_all).then_some(search.found)
        };
        let found = run_blocking(&self.node.control_runtime, search).await.flatten();
        found.unwrap_or_else(|| ActionSecrets {
            secrets: Secrets::unknown(),
            of_console: Secrets::unknown(),
            lacks_passed_test: true,
        })
    }

    /// Whether the logs of an action can be masked only with its command.
    pub async fn has_secret_variables(&self, instance: &str, action: Digest) -> bool {
        let cas = self.node.cache.cas(instance, Access::Operator).for_other_threads();
        let mut secrets = Secrets::new(&self.shown_variables, []);
        let learn = async move {
            let stored: Action = decode(cas.read(action, action.size()).await.ok()?).ok()?;
            let command = digest_from_proto(action.function(), stored.command_digest.as_ref())?;
            secrets.learn_variables(&decode(cas.read(command, command.size()).await.ok()?).ok()?);
            Some(!secrets.is_empty())
        };
        self.node.control_runtime.spawn(learn).await.ok().flatten().unwrap_or(true)
    }
}

impl Search {
    fn has_cached_tests(&self) -> bool {
        self.shown.cached_tests.as_ref().is_some_and(HashSet::is_empty)
    }

    /// Bazel makes no call for a test that it has cached, but reports its log again. Returns
    /// whether all were found.
    fn learn_cached_tests(&mut self) -> bool {
        if self.has_cached_tests() {
            return true;
        }
        let ShownActions { caller, arrived_ms, .. } = &self.shown;
        let builds =
            self.reader.builds_of(caller, *arrived_ms, EARLIER_BUILDS_MAX).unwrap_or_default();
        let started = Instant::now();
        for build in &builds {
            if !self.has_cached_tests() && started.elapsed() < EARLIER_TIME_MAX {
                self.learn_commands(build, true);
            }
        }
        self.has_cached_tests()
    }

    /// False unless the values of all needed actions are known.
    fn learn_commands(&mut self, build: &RecordedBuild, only_cached_tests: bool) -> bool {
        let (records, instance) = (self.reader.records(build), &build.summary.instance_name);
        let ShownActions { target, has_all_logs, cached_tests, .. } = &mut self.shown;
        let (mut wanted, mut tests) = (Vec::new(), HashSet::new());
        for stored in records.iter().flat_map(|record| &record.targets) {
            let is_test = stored.mnemonic == TEST_MNEMONIC && !stored.actions.is_empty();
            let key = is_test.then(|| test_key(&stored.target));
            let key = key.filter(|key| cached_tests.iter().any(|all| all.contains(key)));
            if only_cached_tests && key.is_none() {
                continue;
            }
            tests.extend(key);
            let is_selected = !target.is_empty() && is_target(&stored.target, target);
            for action in &stored.actions {
                let has_passed = action.has_printed && !has_failed(action);
                let is_needed = is_selected || has_failed(action) && !only_cached_tests;
                let is_quoted =
                    has_passed && !action.is_output_harmless && (*has_all_logs || !is_test);
                let is_passed_test = has_passed && is_selected && is_test;
                let digest = (is_needed || is_quoted).then(|| action_digest(action)).flatten();
                wanted.extend(digest.map(|digest| Wanted {
                    action,
                    digest,
                    is_needed,
                    is_quoted,
                    is_passed_test,
                }));
            }
        }
        cached_tests.iter_mut().for_each(|all| all.retain(|key| !tests.contains(key)));
        // The limit then leaves out the others first.
        wanted.sort_by_key(|one| !one.is_needed);
        let digests = Vec::from_iter(wanted.iter().take(ACTIONS_MAX).map(|one| one.digest));
        let mut known = vec![false; wanted.len()];
        self.reader.read_commands(instance, &digests, |at, command| {
            match wanted[at].is_needed {
                true => self.found.secrets.learn_variables(command),
                false => self.found.secrets.learn_credentials(command),
            }
            known[at] = true;
        });
        let mut is_complete = records.len() >= build.records.len()
            && wanted.get(ACTIONS_MAX).is_none_or(|one| !one.is_needed);
        for (one, _) in wanted.iter().zip(known).filter(|(_, is_known)| !is_known) {
            is_complete &= !one.action.has_secret_variables;
            self.found.lacks_passed_test |= one.is_passed_test;
            self.unknown.extend(one.is_quoted.then(|| (instance.clone(), one.digest)));
        }
        is_complete && !self.reader.is_stopped() && !self.reader.has_failed_read()
    }

    /// The secrets, and what the actions without a command have printed. `None` if that is missing.
    fn with_unknown_outputs(&self) -> Option<Secrets> {
        let mut secrets =
            (self.unknown.len() <= OUTPUTS_MAX).then(|| self.found.secrets.clone())?;
        for (instance, action) in &self.unknown {
            for output in self.reader.read_printed(instance, *action, BYTES_MAX as u64)? {
                secrets.learn_output(&String::from_utf8_lossy(&output));
            }
            (!secrets.is_incomplete()).then_some(())?;
        }
        secrets.update_searcher(self.found.secrets.pieces.len());
        Some(secrets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::{BuildCounts, PoolUsage};

    #[test]
    fn records_are_whole_only_if_they_have_all_that_bazel_has_counted() {
        let recorded = BuildSummary {
            counts: Some(BuildCounts { hits: 1, misses: 3, ..BuildCounts::default() }),
            pools: vec![PoolUsage { executions: 2, ..PoolUsage::default() }],
            ..BuildSummary::default()
        };
        for (counted, is_whole) in [
            (Some([1, 3, 2]), true),
            (Some([2, 3, 2]), false),
            (Some([1, 3, 3]), false),
            (None, false),
        ] {
            assert_eq!(has_counted_calls(Some(&recorded), counted), is_whole, "{counted:?}");
        }
    }
}
