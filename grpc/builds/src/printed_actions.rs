//! Reads the command of each action that has printed, while its build runs.
//!
//! Few commands have a credential. The record notes those that have none, so that the console does
//! not [depend on the CAS](crate::action_secrets) later. The read also counts as a use: a client
//! sends no command with a hit, so the CAS would evict it long before the result.

use crate::{
    BuildContext, Builds, blocking::run_blocking, calls::BuildKey, explain::reader::Reader,
};
use base::digest::Digest;
use reports::secrets::{REDACTED, Secrets};
use std::cell::LazyCell;

/// Some actions of one build.
pub(crate) struct PrintedActions {
    pub id: String,
    pub instance: String,
    pub actions: Vec<Digest>,
}

impl BuildContext {
    pub(crate) async fn check_printed(self, builds: Vec<PrintedActions>) {
        for build in builds {
            let context = self.clone();
            let find = move || (context.find_harmless(&build), build);
            let Some((harmless, build)) = run_blocking(&self.node.control_runtime, find).await
            else {
                return;
            };
            self.with_recorder(move |recorder| {
                let key = BuildKey { id: &build.id, instance: Some(&build.instance) };
                recorder.mark_harmless(key, &harmless);
            })
            .await;
        }
    }

    /// Blocks.
    fn find_harmless(
        &self,
        PrintedActions { id, instance, actions }: &PrintedActions,
    ) -> Vec<Digest> {
        let (reader, _caller) = Reader::new(Builds::of_node(self));
        // The console is stored without these values.
        let declared = LazyCell::new(|| reader.secrets(instance, [&**id]));
        let mut harmless = Vec::new();
        reader.read_commands(instance, actions, |at, command| {
            let mut own = Secrets::new(&self.shown_variables, []);
            own.learn_credentials(command);
            if !own.is_incomplete()
                && own.pieces.keys().all(|piece| declared.mask(piece) == REDACTED)
            {
                harmless.push(actions[at]);
            }
        });
        harmless
    }
}
