//! Finds the values that rules give to actions, as with `env` and `env_inherit`. No event has
//! them, so they are read from the commands of the actions whose output a page may show.

use crate::{
    BuildContext, Builds,
    blocking::run_blocking,
    calls::report::{action_digest, has_failed},
    explain::reader::Reader,
    label::is_target,
    secrets::Secrets,
};
use base::digest::{Digest, digest_from_proto};
use proto::{
    node::CallFilter,
    reapi::{Action, Command},
};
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
            learn_commands(&reader, id, &target, &mut secrets)?;
            secrets.update_searcher(0);
            Some(secrets)
        };
        let found = run_blocking(&self.node.control_runtime, search).await.flatten();
        found.unwrap_or_else(|| Secrets { is_incomplete: true, ..Secrets::default() })
    }
}

impl Secrets {
    fn only_allow_list(self) -> Self {
        Self { allowed: self.allowed, ..Self::default() }
    }
}

/// `None` after a failed read, and at the limit.
fn learn_commands(reader: &Reader, id: String, target: &str, secrets: &mut Secrets) -> Option<()> {
    for build in reader.builds(CallFilter { ids: vec![id], ..CallFilter::default() }, 1).ok()? {
        let records = reader.records(&build);
        let targets = records.iter().flat_map(|record| &record.targets);
        let actions = targets.flat_map(|stored| {
            let is_selected = !target.is_empty() && is_target(&stored.target, target);
            stored.actions.iter().filter(move |action| is_selected || has_failed(action))
        });
        let actions: Vec<[Digest; 1]> = actions.filter_map(action_digest).map(|it| [it]).collect();
        if records.len() < build.records.len() || actions.len() > ACTIONS_MAX {
            return None;
        }
        let instance = &build.summary.instance_name;
        let mut commands = Vec::new();
        reader.read(instance, &actions, |at, [action]: [Option<&Action>; 1]| {
            let command = action.and_then(|action| action.command_digest.as_ref());
            commands.extend(digest_from_proto(actions[at][0].function(), command).map(|it| [it]));
        });
        reader.read(instance, &commands, |_, [command]: [Option<&Command>; 1]| {
            command.into_iter().for_each(|command| secrets.learn_variables(command));
        });
    }
    (!reader.is_stopped() && !reader.has_failed_read()).then_some(())
}
