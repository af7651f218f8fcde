//! Compares pairs of actions: from the CAS if it has both with their inputs, and else from the
//! execution logs of their builds.

use crate::explain::analysis::{ACTION_MISSING, Analysis, Blobs, ParsedAction};
use base::digest::Digest;
use foldhash::HashSet;
use proto::{
    node::miss_cause::Kind,
    reapi::{Action, Command, Directory},
};
use reports::{
    explain::{
        causes::{NodeId, NodeKind},
        paths::split_configuration,
    },
    secrets::Secrets,
};

const NOT_LOGGED: &str = "the action changed in a way that the execution logs do not show";

/// What differs between two actions.
#[derive(Clone, Default)]
pub(super) struct Changes {
    pub(super) nodes: Vec<NodeId>,
    /// Whether both actions and their input roots could be read.
    pub(super) is_complete: bool,
}

impl Analysis<'_> {
    /// Each pair has the index of the earlier action first.
    pub(super) fn compare_pairs(&mut self, pairs: &[[usize; 2]]) -> Vec<Changes> {
        let Blobs { reader, instance, logs } = self.blobs;
        let actions = self.blobs.read_actions(pairs.iter().flat_map(|&pair| self.digests(pair)));
        let mut changes = vec![Changes::default(); pairs.len()];
        self.mark_complete(&actions, &mut changes);
        let (mut changed, mut commands) = (Vec::new(), Vec::new());
        for (place, sides) in actions.chunks(2).enumerate() {
            let Changes { nodes, is_complete } = &mut changes[place];
            let digests = self.digests(pairs[place]);
            let [before, after] = digests.map(|digest| digest.function().name());
            if before != after {
                let summary = format!("the digest function changed from {before} to {after}");
                nodes.push(self.graph.cause(Kind::Configuration, &summary));
                continue;
            }
            let uses_logs = !*is_complete && digests.iter().all(|&digest| logs.has(digest));
            *is_complete |= uses_logs;
            let [Some(a), Some(b)] = sides else {
                *nodes = self.compare_logged_actions(pairs[place]);
                continue;
            };
            if a.command != b.command || a.message != b.message {
                changed.push((place, [a, b]));
                commands.push([a.command, b.command]);
            }
            if a.input_root == b.input_root || self.is_moved(pairs[place]) {
                continue;
            }
            if uses_logs {
                let inputs = self.compare_logged_inputs(pairs[place]);
                nodes.push(inputs.unwrap_or_else(|| self.graph.cause(Kind::Unknown, NOT_LOGGED)));
            } else {
                let roots = [a.input_root, b.input_root];
                nodes.push(self.inputs.tree_node(&mut self.graph, String::new(), roots));
            }
        }
        reader.read(instance, &commands, |index, sides: [Option<&Command>; 2]| {
            let (place, [a, b]) = changed[index];
            let [Some(before), Some(after)] = sides else {
                return changes[place].nodes.push(self.graph.cause(Kind::Unknown, ACTION_MISSING));
            };
            let sides = [(&a.message, before), (&b.message, after)];
            changes[place].nodes.extend(self.compare_commands(pairs[place], sides));
        });
        self.inputs.compare_waiting(self.blobs, &mut self.graph, &mut self.index);
        changes
    }

    /// Finds the pairs that the CAS alone explains. Without logs, the roots are not worth a read.
    fn mark_complete(&self, actions: &[Option<ParsedAction>], changes: &mut [Changes]) {
        let Blobs { reader, instance, logs } = self.blobs;
        let (mut places, mut roots) = (Vec::new(), Vec::new());
        for (place, sides) in actions.chunks(2).enumerate() {
            let [Some(a), Some(b)] = sides else { continue };
            changes[place].is_complete = true;
            if a.input_root != b.input_root && !logs.is_empty() {
                places.push(place);
                roots.push([a.input_root, b.input_root]);
            }
        }
        reader.read(instance, &roots, |index, sides: [Option<&Directory>; 2]| {
            changes[places[index]].is_complete = sides.iter().all(Option::is_some);
        });
    }

    fn compare_logged_actions(&mut self, pair: [usize; 2]) -> Vec<NodeId> {
        let [Some(a), Some(b)] = self.digests(pair).map(|one| self.blobs.logs.messages(one)) else {
            return vec![self.graph.cause(Kind::Unknown, ACTION_MISSING)];
        };
        let mut nodes = Vec::new();
        if a != b {
            nodes = self.compare_commands(pair, [(&a.0, &a.1), (&b.0, &b.1)]);
        }
        if !self.is_moved(pair) {
            nodes.extend(self.compare_logged_inputs(pair));
        }
        if nodes.is_empty() {
            nodes.push(self.graph.cause(Kind::Unknown, NOT_LOGGED));
        }
        nodes
    }

    fn compare_logged_inputs(&mut self, pair: [usize; 2]) -> Option<NodeId> {
        let digests = self.digests(pair);
        self.inputs.compare_logged(self.blobs, &mut self.graph, &mut self.index, digests)
    }

    fn compare_commands(
        &mut self,
        pair: [usize; 2],
        sides: [(&Action, &Command); 2],
    ) -> Vec<NodeId> {
        let builds = pair.map(|one| &*self.history.builds[self.history.actions[one].build]);
        let secrets = self.blobs.reader.secrets(self.blobs.instance, builds);
        if !self.is_moved(pair) {
            if let Some(nodes) = self.find_added_sources(sides, &secrets) {
                return nodes;
            }
            return self.graph.changed_command(sides, &secrets);
        }
        let names = pair.map(|one| split_configuration(self.index.output(one)).0);
        vec![self.graph.changed_configuration(names, sides, &secrets)]
    }

    /// The causes, if a command has only gained the outputs of new sources as arguments.
    fn find_added_sources(
        &mut self,
        [before, after]: [(&Action, &Command); 2],
        secrets: &Secrets,
    ) -> Option<Vec<NodeId>> {
        let known: HashSet<&String> = before.1.arguments.iter().collect();
        let (arguments, added): (Vec<_>, Vec<_>) =
            after.1.arguments.iter().cloned().partition(|one| known.contains(one));
        if added.is_empty() || before != (after.0, &Command { arguments, ..after.1.clone() }) {
            return None;
        }
        let producers: Option<Vec<_>> =
            added.iter().map(|path| self.index.new_producer(path)).collect();
        let nodes = producers?.into_iter().map(|(action, source)| {
            let summary = format!("source {} was added", secrets.mask(&source));
            let cause = self.graph.cause(Kind::New, &summary);
            self.added_sources.insert(action, cause);
            self.graph.add(NodeKind::Generated, vec![cause])
        });
        Some(nodes.collect())
    }

    /// Whether the outputs of two actions are in different configurations.
    fn is_moved(&self, pair: [usize; 2]) -> bool {
        let [before, after] = pair.map(|one| split_configuration(self.index.output(one)).0);
        before != after
    }

    fn digests(&self, pair: [usize; 2]) -> [Digest; 2] {
        pair.map(|one| self.history.actions[one].digest)
    }
}
