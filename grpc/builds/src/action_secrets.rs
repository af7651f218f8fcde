//! Finds the values that rules give to actions, as with `env` and `env_inherit`. No event has
//! them, so they are read from the commands of the actions whose output a page may show. Output
//! whose command is missing is withheld, and hits keep their commands in the CAS so that few are.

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
/// Actions that one read renews, and the size above which a blob is no Action.
const RENEWAL_BATCH_MAX: usize = 1000;
const ACTION_BYTES_MAX: u64 = 64 << 10;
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

/// What is known about [`ShownActions`].
#[derive(Default)]
pub(crate) struct ActionSecrets {
    /// They withhold all text unless the values of failures are known.
    pub secrets: Secrets,
    /// Whether the console may quote a successful action whose command is not known.
    pub lacks_quoted: bool,
    /// Whether the target has a passed test whose command is not known.
    pub lacks_passed_test: bool,
    /// Whether a test of the target was found.
    pub has_target: bool,
}

/// A search for the commands of [`ShownActions`].
struct Search {
    reader: Reader,
    shown: ShownActions,
    found: ActionSecrets,
    /// The labels of the tests that were found.
    tests: HashSet<String>,
}

/// An action whose command is searched.
struct Wanted<'a> {
    action: &'a BuildAction,
    /// Whether it has failed, or is the target's.
    is_needed: bool,
    /// Whether the console has its output although it has succeeded.
    is_quoted: bool,
    /// Whether it is a passed test of the target.
    is_passed_test: bool,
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
            let mut is_complete = builds.is_ok() && reader.gaps().is_empty();
            let has_target = shown.target.is_empty();
            let found = ActionSecrets { secrets, has_target, ..ActionSecrets::default() };
            let mut search = Search { reader, shown, found, tests: HashSet::new() };
            for build in builds.iter().flatten() {
                is_complete &= search.learn_commands(build, false);
            }
            search.learn_cached_tests(builds.is_ok_and(|builds| !builds.is_empty()));
            search.found.lacks_quoted |= !is_complete;
            search.found.secrets.update_searcher(0);
            (is_complete || !needs_all).then_some(search.found)
        };
        let found = run_blocking(&self.node.control_runtime, search).await.flatten();
        let unknown = || ActionSecrets { secrets: Secrets::unknown(), ..ActionSecrets::default() };
        found.unwrap_or_else(unknown)
    }

    /// Counts the Action and the Command of each hit as used. A client sends neither with a hit, so
    /// the CAS would evict them long before the result.
    pub(crate) async fn renew_commands(self, hits: Vec<(Box<str>, Digest)>) {
        let by_instance = hits.chunk_by(|one, other| one.0 == other.0);
        for batch in by_instance.flat_map(|hits| hits.chunks(RENEWAL_BATCH_MAX)) {
            let cas = self.node.cache.cas(&batch[0].0, Access::Operator).for_other_threads();
            let actions = batch.iter().map(|(_, action)| *action);
            let actions = Vec::from_iter(actions.filter(|it| it.size() <= ACTION_BYTES_MAX));
            let blobs = cas.get_many(actions.clone()).await.unwrap_or_default();
            let commands = actions.iter().zip(blobs).filter_map(|(action, blob)| {
                let stored: Action = decode(blob.ok()?).ok()?;
                digest_from_proto(action.function(), stored.command_digest.as_ref())
            });
            // After a failure, the next hit tries again.
            drop(cas.find_missing(commands.collect()).await);
        }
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
    fn lacks_quoted_tests(&self) -> bool {
        Some(self.tests.len() as u64) < self.shown.passed_tests
    }

    fn lacks_tests(&self) -> bool {
        !self.found.has_target || self.lacks_quoted_tests()
    }

    /// Bazel makes no call for a test that it has cached, but reports its log again. A caller who
    /// sends only events has no commands here at all.
    fn learn_cached_tests(&mut self, mut has_calls: bool) {
        if !self.lacks_tests() {
            return;
        }
        let started = Instant::now();
        let builds = self.reader.builds(self.shown.earlier.clone(), EARLIER_BUILDS_MAX);
        has_calls |= builds.is_err();
        for build in builds.unwrap_or_default() {
            let is_own = build.summary.caller == self.shown.earlier.search;
            has_calls |= is_own;
            if is_own && self.lacks_tests() && started.elapsed() < EARLIER_TIME_MAX {
                self.learn_commands(&build, true);
            }
        }
        self.found.lacks_quoted |= has_calls && self.lacks_quoted_tests();
    }

    /// False unless the values of all needed actions are known.
    fn learn_commands(&mut self, build: &RecordedBuild, only_tests: bool) -> bool {
        let records = self.reader.records(build);
        let mut wanted = Vec::new();
        for stored in records.iter().flat_map(|record| &record.targets) {
            let ShownActions { target, passed_tests, .. } = &self.shown;
            let is_test = stored.mnemonic == TEST_MNEMONIC;
            if stored.actions.is_empty() || only_tests && !is_test {
                continue;
            }
            let is_selected = !target.is_empty() && is_target(&stored.target, target);
            let is_in_console = passed_tests.is_some() || !is_test;
            self.found.has_target |= is_selected && is_test;
            self.tests.extend((is_test && is_in_console).then(|| stored.target.clone()));
            for action in &stored.actions {
                let has_passed = action.has_printed && !has_failed(action);
                let is_needed = is_selected || has_failed(action) && !only_tests;
                let is_quoted = has_passed && is_in_console;
                let is_passed_test = has_passed && is_selected && is_test;
                let one = Wanted { action, is_needed, is_quoted, is_passed_test };
                wanted.extend((is_needed || is_quoted).then_some(one));
            }
        }
        // The limit then leaves out the others first.
        wanted.sort_by_key(|one| !one.is_needed);
        let mut is_complete = records.len() >= build.records.len()
            && wanted.get(ACTIONS_MAX).is_none_or(|one| !one.is_needed);
        let known = self.read_commands(&build.summary.instance_name, &wanted);
        for (one, _) in wanted.iter().zip(known).filter(|(_, is_known)| !is_known) {
            is_complete &= !one.action.has_secret_variables;
            self.found.lacks_quoted |= one.is_quoted;
            self.found.lacks_passed_test |= one.is_passed_test;
        }
        is_complete && !self.reader.is_stopped() && !self.reader.has_failed_read()
    }

    /// Returns for each action whether its command was read.
    fn read_commands(&mut self, instance: &str, wanted: &[Wanted<'_>]) -> Vec<bool> {
        let Self { reader, found: ActionSecrets { secrets, .. }, .. } = self;
        let all = wanted.iter().take(ACTIONS_MAX).enumerate();
        let all = all.filter_map(|(at, one)| Some(([action_digest(one.action)?], at)));
        let (actions, places): (Vec<_>, Vec<usize>) = all.unzip();
        let mut found = Vec::new();
        reader.read(instance, &actions, |at, [action]: [Option<&Action>; 1]| {
            let command = action.and_then(|action| action.command_digest.as_ref());
            let command = digest_from_proto(actions[at][0].function(), command);
            found.extend(command.map(|it| ([it], places[at])));
        });
        let (commands, places): (Vec<_>, Vec<usize>) = found.into_iter().unzip();
        let mut known = vec![false; wanted.len()];
        reader.read(instance, &commands, |at, [command]: [Option<&Command>; 1]| {
            let Some(command) = command else { return };
            match wanted[places[at]].is_needed {
                true => secrets.learn_variables(command),
                false => secrets.learn_credentials(command),
            }
            known[places[at]] = true;
        });
        known
    }
}
