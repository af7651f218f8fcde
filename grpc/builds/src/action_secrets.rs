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
    node::CallFilter,
    reapi::{Action, Command},
};
use reports::{label::is_target, secrets::Secrets, summaries::action_digest};
use tokio::sync::Semaphore;

const ACTIONS_MAX: usize = 20_000;
const TEST_MNEMONIC: &str = "TestRunner";

/// Each search has the records of a build in memory.
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// Whose output a text may have, besides that of successful actions which are no tests.
pub(crate) struct ShownActions {
    /// All actions of this target; may be empty.
    pub target: String,
    pub has_failures: bool,
    pub has_passed_tests: bool,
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
        let mut secrets = self.secrets(instance, id).await.unwrap_or_default().only_allow_list();
        let permit = SEARCHES.acquire().await;
        let (reader, _caller) = Reader::new(Builds::of_node(self));
        let filter = CallFilter { ids: vec![id.to_owned()], ..CallFilter::default() };
        let needs_all = shown.has_failures || !shown.target.is_empty();
        let search = move || {
            let _permit = permit;
            let builds = reader.builds(filter, 1);
            // A node may have failed before it replicated its record of the build.
            let mut is_complete = builds.is_ok() && reader.gaps().is_empty();
            for build in builds.iter().flatten() {
                is_complete &= learn_commands(&reader, build, &shown, &mut secrets);
            }
            secrets.update_searcher(0);
            (is_complete || !needs_all).then_some(secrets)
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

/// False after a failed read, at the limit, and if a command with secrets has been evicted.
fn learn_commands(
    reader: &Reader,
    build: &RecordedBuild,
    shown: &ShownActions,
    secrets: &mut Secrets,
) -> bool {
    let records = reader.records(build);
    let (mut needed, mut others) = (Vec::new(), Vec::new());
    for stored in records.iter().flat_map(|record| &record.targets) {
        let is_selected = !shown.target.is_empty() && is_target(&stored.target, &shown.target);
        let is_quoted = shown.has_passed_tests || stored.mnemonic != TEST_MNEMONIC;
        for action in &stored.actions {
            if is_selected || has_failed(action) {
                needed.push(action);
            } else if is_quoted && action.has_printed {
                others.push(action);
            }
        }
    }
    let has_all = records.len() >= build.records.len() && needed.len() <= ACTIONS_MAX;
    needed.retain(|action| action_digest(action).is_some());
    let needed_count = needed.len();
    let actions = needed.into_iter().chain(others).take(ACTIONS_MAX);
    let (actions, mut has_unknown_secrets): (Vec<[Digest; 1]>, Vec<bool>) =
        actions.filter_map(|it| Some(([action_digest(it)?], it.has_secret_variables))).unzip();
    let instance = &build.summary.instance_name;
    let mut found = Vec::new();
    reader.read(instance, &actions, |at, [action]: [Option<&Action>; 1]| {
        let command = action.and_then(|action| action.command_digest.as_ref());
        found.extend(digest_from_proto(actions[at][0].function(), command).map(|it| ([it], at)));
    });
    let (commands, places): (Vec<_>, Vec<usize>) = found.into_iter().unzip();
    reader.read(instance, &commands, |at, [command]: [Option<&Command>; 1]| {
        if let Some(command) = command {
            match places[at] < needed_count {
                true => secrets.learn_variables(command),
                false => secrets.learn_credentials(command),
            }
            has_unknown_secrets[places[at]] = false;
        }
    });
    let has_read_all = !reader.is_stopped() && !reader.has_failed_read();
    has_all && has_read_all && !has_unknown_secrets.contains(&true)
}
