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

/// Each search has the records of a build in memory.
static SEARCHES: Semaphore = Semaphore::const_new(2);

impl BuildContext {
    /// The secret variables of a build's failed actions, and of all actions of `target`.
    pub async fn secrets_of_actions(&self, instance: &str, id: &str, target: &str) -> Secrets {
        // Without the build's allow list, more values are masked.
        let mut secrets = self.secrets(instance, id).await.unwrap_or_default().only_allow_list();
        let permit = SEARCHES.acquire().await;
        let (reader, _caller) = Reader::new(Builds::of_node(self));
        let [id, target] = [id, target].map(str::to_owned);
        let search = move || {
            let _permit = permit;
            let builds =
                reader.builds(CallFilter { ids: vec![id], ..CallFilter::default() }, 1).ok()?;
            // A node may have failed before it replicated its record of the build.
            if !reader.gaps().is_empty() {
                return None;
            }
            builds
                .iter()
                .try_for_each(|build| learn_commands(&reader, build, &target, &mut secrets))?;
            secrets.update_searcher(0);
            Some(secrets)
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

/// `None` after a failed read, at the limit, and if a command with secrets has been evicted.
fn learn_commands(
    reader: &Reader,
    build: &RecordedBuild,
    target: &str,
    secrets: &mut Secrets,
) -> Option<()> {
    let records = reader.records(build);
    let targets = records.iter().flat_map(|record| &record.targets);
    let actions = targets.flat_map(|stored| {
        let is_selected = !target.is_empty() && is_target(&stored.target, target);
        stored.actions.iter().filter(move |action| is_selected || has_failed(action))
    });
    let (actions, mut has_unknown_secrets): (Vec<[Digest; 1]>, Vec<bool>) =
        actions.filter_map(|it| Some(([action_digest(it)?], it.has_secret_variables))).unzip();
    if records.len() < build.records.len() || actions.len() > ACTIONS_MAX {
        return None;
    }
    let instance = &build.summary.instance_name;
    let mut found = Vec::new();
    reader.read(instance, &actions, |at, [action]: [Option<&Action>; 1]| {
        let command = action.and_then(|action| action.command_digest.as_ref());
        found.extend(digest_from_proto(actions[at][0].function(), command).map(|it| ([it], at)));
    });
    let (commands, places): (Vec<_>, Vec<usize>) = found.into_iter().unzip();
    reader.read(instance, &commands, |at, [command]: [Option<&Command>; 1]| {
        if let Some(command) = command {
            secrets.learn_variables(command);
            has_unknown_secrets[places[at]] = false;
        }
    });
    let is_complete = !reader.is_stopped() && !reader.has_failed_read();
    (is_complete && !has_unknown_secrets.contains(&true)).then_some(())
}
