//! Finds the values that rules give to actions, as with `env` and `env_inherit`. No event has
//! them, so they are read from the commands of the actions whose output a page may show.

use crate::{
    BuildContext, Builds, blocking::run_blocking, calls::report::has_failed,
    explain::reader::Reader, queries::RecordedBuild,
};
use base::digest::{Digest, digest_from_proto};
use cache::Access;
use proto::{
    bounded::decode,
    node::{BuildAction, CallFilter},
    reapi::{Action, Command},
};
use reports::{label::is_target, secrets::Secrets, summaries::action_digest};
use std::{
    collections::HashSet,
    time::{Duration, Instant},
};
use tokio::sync::Semaphore;

const ACTIONS_MAX: usize = 20_000;
const TEST_MNEMONIC: &str = "TestRunner";
/// Limits of the search for tests that Bazel has cached itself.
const EARLIER_BUILDS_MAX: u32 = 50;
const EARLIER_TIME_MAX: Duration = Duration::from_secs(2);

/// Each search has the records of a build in memory.
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// Whose output a text may have, besides that of successful actions which are no tests.
pub(crate) struct ShownActions {
    /// All actions of this target; may be empty.
    pub target: String,
    pub has_failures: bool,
    /// The number of passed tests, if the console has their logs.
    pub passed_tests: Option<u64>,
    /// The builds in which a test may have run that Bazel has cached since. `search` is the caller.
    pub earlier: CallFilter,
}

/// A search for the commands of [`ShownActions`].
struct Search {
    reader: Reader,
    shown: ShownActions,
    secrets: Secrets,
    has_target: bool,
    /// The labels of the tests that were found.
    tests: HashSet<String>,
}

impl BuildContext {
    /// The secret variables of those actions. Text is withheld unless all are known of the target
    /// and of failures. Other actions count as far as their commands can be read, because a hit
    /// does not keep its command in the CAS, and most consoles quote some hit's warning.
    pub(crate) async fn secrets_of_actions(
        &self,
        instance: &str,
        id: &str,
        shown: ShownActions,
    ) -> Secrets {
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
            let mut is_complete = builds.is_ok() && reader.gaps().is_empty();
            let has_target = shown.target.is_empty();
            let mut search = Search { reader, shown, secrets, has_target, tests: HashSet::new() };
            for build in builds.iter().flatten() {
                is_complete &= search.learn_commands(build, false);
            }
            search.learn_cached_tests();
            search.secrets.update_searcher(0);
            (is_complete || !needs_all).then_some(search.secrets)
        };
        let found = run_blocking(&self.node.control_runtime, search).await.flatten();
        found.unwrap_or_else(|| Secrets { is_incomplete: true, ..Secrets::default() })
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
    fn lacks_tests(&self) -> bool {
        !self.has_target || Some(self.tests.len() as u64) < self.shown.passed_tests
    }

    /// Bazel makes no call for a test that it has cached, but reports its log again.
    fn learn_cached_tests(&mut self) {
        let started = Instant::now();
        let find = || self.reader.builds(self.shown.earlier.clone(), EARLIER_BUILDS_MAX).ok();
        for build in self.lacks_tests().then(find).flatten().unwrap_or_default() {
            let is_own = build.summary.caller == self.shown.earlier.search;
            if is_own && self.lacks_tests() && started.elapsed() < EARLIER_TIME_MAX {
                self.learn_commands(&build, true);
            }
        }
    }

    /// False after a failed read, at the limit, and if a command with secrets has been evicted.
    fn learn_commands(&mut self, build: &RecordedBuild, only_tests: bool) -> bool {
        let records = self.reader.records(build);
        let (mut needed, mut others) = (Vec::new(), Vec::new());
        for stored in records.iter().flat_map(|record| &record.targets) {
            let ShownActions { target, passed_tests, .. } = &self.shown;
            let is_test = stored.mnemonic == TEST_MNEMONIC;
            if stored.actions.is_empty() || only_tests && !is_test {
                continue;
            }
            let is_selected = !target.is_empty() && is_target(&stored.target, target);
            let is_quoted = passed_tests.is_some() || !is_test;
            self.has_target |= is_selected;
            self.tests.extend((is_test && is_quoted).then(|| stored.target.clone()));
            for action in &stored.actions {
                if is_selected || has_failed(action) && !only_tests {
                    needed.push(action);
                } else if is_quoted && action.has_printed {
                    others.push(action);
                }
            }
        }
        let has_all = records.len() >= build.records.len() && needed.len() <= ACTIONS_MAX;
        self.read_commands(&build.summary.instance_name, &needed, &others) && has_all
    }

    /// False after a failed read, and if a command with secrets has been evicted.
    fn read_commands(
        &mut self,
        instance: &str,
        needed: &[&BuildAction],
        others: &[&BuildAction],
    ) -> bool {
        let Self { reader, secrets, .. } = self;
        let all = needed.iter().map(|it| (*it, true)).chain(others.iter().map(|it| (*it, false)));
        let all = all.take(ACTIONS_MAX).filter_map(|(action, is_needed)| {
            Some(([action_digest(action)?], is_needed, action.has_secret_variables))
        });
        let (actions, is_needed, mut has_unknown_secrets): (Vec<_>, Vec<_>, Vec<_>) = all.collect();
        let mut found = Vec::new();
        reader.read(instance, &actions, |at, [action]: [Option<&Action>; 1]| {
            let command = action.and_then(|action| action.command_digest.as_ref());
            let command = digest_from_proto(actions[at][0].function(), command);
            found.extend(command.map(|it| ([it], at)));
        });
        let (commands, places): (Vec<_>, Vec<usize>) = found.into_iter().unzip();
        reader.read(instance, &commands, |at, [command]: [Option<&Command>; 1]| {
            if let Some(command) = command {
                match is_needed[places[at]] {
                    true => secrets.learn_variables(command),
                    false => secrets.learn_credentials(command),
                }
                has_unknown_secrets[places[at]] = false;
            }
        });
        !reader.is_stopped() && !reader.has_failed_read() && !has_unknown_secrets.contains(&true)
    }
}
