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
use std::{
    cell::LazyCell,
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

/// About 5 MiB.
const RECENT_ACTIONS_MAX: usize = 1 << 16;
/// A command is read again well before the lease of the previous read ends.
const LEASE_DIVISOR: u32 = 4;

/// Some actions of one build.
pub(crate) struct PrintedActions {
    pub id: String,
    pub instance: String,
    pub actions: Vec<Digest>,
}

/// The actions whose commands were read a moment ago, and have no credential. Most builds hit the
/// same tests as the one before, and reading those again took a fifth of a cached build's CPU time.
pub(crate) struct RecentlyChecked {
    age_max: Duration,
    since: Instant,
    count: usize,
    by_instance: HashMap<String, HashSet<Digest>>,
}

impl RecentlyChecked {
    pub(crate) fn new(lease: Duration) -> Self {
        let (age_max, since) = (lease / LEASE_DIVISOR, Instant::now());
        Self { age_max, since, count: 0, by_instance: HashMap::new() }
    }

    /// The actions that it has, and the others.
    fn divide(&mut self, build: &PrintedActions, now: Instant) -> (Vec<Digest>, Vec<Digest>) {
        if now.duration_since(self.since) >= self.age_max {
            (self.since, self.count) = (now, 0);
            self.by_instance.clear();
        }
        let known = self.by_instance.get(&build.instance);
        build.actions.iter().partition(|action| known.is_some_and(|it| it.contains(action)))
    }

    fn add(&mut self, instance: &str, action: Digest) {
        if self.count < RECENT_ACTIONS_MAX {
            self.count += 1;
            self.by_instance.entry(instance.to_owned()).or_default().insert(action);
        }
    }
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
    fn find_harmless(&self, build: &PrintedActions) -> Vec<Digest> {
        let PrintedActions { id, instance, .. } = build;
        let (mut harmless, actions) = self.recently_checked.lock().divide(build, Instant::now());
        let (reader, _caller) = Reader::new(Builds::of_node(self));
        // The console is stored without these values.
        let declared = LazyCell::new(|| reader.secrets(instance, [&**id]));
        reader.read_commands(instance, &actions, |at, command| {
            let mut own = Secrets::new(&self.shown_variables, []);
            own.learn_credentials(command);
            if own.is_empty() {
                self.recently_checked.lock().add(instance, actions[at]);
            }
            if !own.is_incomplete()
                && own.pieces.keys().all(|piece| declared.mask(piece) == REDACTED)
            {
                harmless.push(actions[at]);
            }
        });
        harmless
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_counts_in_its_instance_for_a_quarter_of_the_lease() {
        let (checked, other) = (Digest::of(b"checked"), Digest::of(b"other"));
        for (instance, seconds, is_known) in [("a", 9, true), ("b", 9, false), ("a", 10, false)] {
            let mut recent = RecentlyChecked::new(Duration::from_secs(40));
            recent.add("a", checked);
            let (id, actions) = (String::new(), vec![checked, other]);
            let build = PrintedActions { id, instance: instance.to_owned(), actions };
            let (known, new) = recent.divide(&build, recent.since + Duration::from_secs(seconds));
            assert_eq!(known, Vec::from_iter(is_known.then_some(checked)), "{instance} {seconds}");
            assert_eq!(new.len(), 2 - known.len());
        }
    }
}
