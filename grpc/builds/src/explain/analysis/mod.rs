//! Finds the causes of misses from the history of builds and the actions in the CAS.
//!
//! 1. A miss that the records explain needs no comparison (`known_cause`).
//! 2. `variants` finds the earlier actions with the same target and output.
//! 3. `pairs` compares each with the miss, and the one with the fewest changes is chosen. `inputs`
//!    compares the input trees, and finds the actions that produced changed inputs.
//! 4. Those actions go through steps 2 and 3 in the next round.
//!
//! Each step reads the blobs of many actions together.

mod inputs;
mod pairs;
mod variants;

use crate::explain::{
    analysis::{
        inputs::{ChangedOutput, InputComparisons},
        variants::ActionIndex,
    },
    history::ActionHistory,
    reader::Reader,
    uploaded_logs::UploadedLogs,
};
use base::digest::{Digest, digest_from_proto};
use foldhash::HashMap;
use proto::{
    node::{BuildExplanation, CauseAction, build_action::Lookup, miss_cause::Kind},
    reapi::{self, Action},
};
use reports::explain::causes::{CauseGraph, FAILED_BEFORE, NodeId, NodeKind, shorten};

/// Actions that are compared together.
const BATCH_ACTIONS: usize = 1024;
/// A larger Action message counts as missing. Those of build tools have about 150 bytes.
const ACTION_BYTES_MAX: u64 = 16 << 10;

pub(super) const INPUTS_MISSING: &str = "inputs changed, but the node does not have them";
pub(super) const ACTION_MISSING: &str = "the action differs from earlier builds, but the node \
    does not have both versions: they were evicted, or the client uploads no results. Compare \
    execution logs (--logs)";
const STEP_MISSING: &str = "changed, and no execution log has the earlier run of the local step \
    that writes it";
const NOT_RECENT: &str = "none of the builds that were searched has an action with this output: \
    it is new, or was last built before them";
const NEW: &str = "no earlier build on record has an action with this output: it is new, or this \
    is the first build";

pub(super) struct Analysis<'a> {
    blobs: Blobs<'a>,
    history: &'a ActionHistory,
    index: ActionIndex<'a>,
    graph: CauseGraph,
    inputs: InputComparisons,
    comparisons: HashMap<Comparison, NodeId>,
    /// Comparisons whose node has no children yet.
    waiting: Vec<(Comparison, NodeId)>,
    /// The earlier action with which an action was compared.
    counterparts: HashMap<usize, usize>,
    /// The causes of new actions whose outputs were added to the command of another.
    added_sources: HashMap<usize, NodeId>,
}

/// Finds what changed in an action.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Comparison {
    action: usize,
    /// `None` for the most similar one.
    variant: Option<usize>,
}

/// The CAS of the build's instance, and the logs that stand in for what it lacks.
#[derive(Clone, Copy)]
struct Blobs<'a> {
    reader: &'a Reader,
    instance: &'a str,
    logs: &'a UploadedLogs,
}

/// An Action whose references are valid.
struct ParsedAction {
    message: Action,
    command: Digest,
    input_root: Digest,
}

impl Blobs<'_> {
    fn read_actions(self, digests: impl Iterator<Item = Digest>) -> Vec<Option<ParsedAction>> {
        let digests: Vec<[Digest; 1]> = digests.map(|digest| [digest]).collect();
        let mut actions = Vec::with_capacity(digests.len());
        self.reader.read(self.instance, &digests, |index, [action]: [Option<&Action>; 1]| {
            let [digest] = digests[index];
            let parse =
                |wire: &Option<reapi::Digest>| digest_from_proto(digest.function(), wire.as_ref());
            actions.push(action.filter(|_| digest.size() <= ACTION_BYTES_MAX).and_then(|action| {
                let command = parse(&action.command_digest)?;
                let input_root = parse(&action.input_root_digest)?;
                let message =
                    Action { command_digest: None, input_root_digest: None, ..action.clone() };
                Some(ParsedAction { message, command, input_root })
            }));
        });
        actions
    }
}

impl<'a> Analysis<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        history: &'a ActionHistory,
        instance: &'a str,
        logs: &'a UploadedLogs,
    ) -> Self {
        let blobs = Blobs { reader, instance, logs };
        Self {
            blobs,
            history,
            index: ActionIndex::new(blobs, history),
            graph: CauseGraph::default(),
            inputs: InputComparisons::default(),
            comparisons: HashMap::default(),
            waiting: Vec::new(),
            counterparts: HashMap::default(),
            added_sources: HashMap::default(),
        }
    }

    /// `misses`: indexes of actions of the explained build.
    pub(super) fn explain(mut self, misses: &[usize]) -> BuildExplanation {
        if !misses.is_empty() {
            self.index.describe(self.history.misses(""));
        }
        let nodes: Vec<NodeId> = misses.iter().map(|&action| self.miss_node(action)).collect();
        while !self.waiting.is_empty() {
            for batch in std::mem::take(&mut self.waiting).chunks(BATCH_ACTIONS) {
                self.compare(batch);
                let outputs = self.inputs.take_changed_outputs();
                self.follow(outputs);
            }
        }
        for (action, node) in misses.iter().zip(&nodes) {
            if let Some(cause) = self.added_sources.get(action) {
                self.graph.set_children(*node, vec![*cause]);
            }
        }
        std::mem::take(&mut self.graph).explain(&nodes, |action| self.cause_action(action))
    }

    fn miss_node(&mut self, action: usize) -> NodeId {
        if let Some(test) = self.index.missed_test_of_report(action) {
            let test = self.miss_node(test);
            let log = self.graph.add(NodeKind::Generated, vec![test]);
            return self.graph.add_action(action, vec![log]);
        }
        let Some((kind, summary)) = self.known_cause(action) else {
            return self.comparison_node(action, None);
        };
        self.counterparts.extend(self.history.earlier_run(action).map(|run| (action, run)));
        let cause = self.graph.cause(kind, &summary);
        self.graph.add_action(action, vec![cause])
    }

    /// Why an action missed, if that is known without a comparison.
    fn known_cause(&self, action: usize) -> Option<(Kind, String)> {
        let now = &self.history.actions[action];
        let before = self.history.earlier_run(action).map(|run| &self.history.actions[run]);
        let refusal = before.filter(|run| !run.was_cached).and_then(|run| run.refusal.as_ref());
        if let Some(refusal) = now.refusal.as_ref().or(refusal) {
            return Some((
                Kind::Refused,
                format!("the node refused the action or its result: {refusal}"),
            ));
        }
        let (kind, summary) = if self.index.is_uncacheable(action) {
            (Kind::Uncacheable, "the result may not be cached: the client set do_not_cache")
        } else if now.lookup == Lookup::Skipped {
            (Kind::Uncacheable, "the client skipped the cache lookup (--noremote_accept_cached)")
        } else {
            match before? {
                run if run.was_cached && run.is_miss && run.ran_ms.end > now.ran_ms.start => {
                    (Kind::NotStored, "another build was still running the same action")
                }
                run if run.was_cached => (
                    Kind::Evicted,
                    "the same action was cached, but its result or an output was evicted or \
                     deleted, perhaps by a recall: `ringforge doctor` shows how long the store \
                     retains them",
                ),
                run if run.has_failed => (Kind::Failed, FAILED_BEFORE),
                _ => (
                    Kind::NotStored,
                    "the same action missed before, but no result was stored: it failed on the \
                     client, the build was interrupted, or the client does not upload results",
                ),
            }
        };
        Some((kind, summary.to_owned()))
    }

    /// The node for what changed in an action. The next round fills it.
    fn comparison_node(&mut self, action: usize, variant: Option<usize>) -> NodeId {
        let comparison = Comparison { action, variant };
        *self.comparisons.entry(comparison).or_insert_with(|| {
            let node = self.graph.add_action(action, Vec::new());
            self.waiting.push((comparison, node));
            node
        })
    }

    /// Links changed inputs to the reasons for which their producers wrote something else.
    fn follow(&mut self, outputs: Vec<ChangedOutput>) {
        self.index.find_variants(outputs.iter().map(|output| output.producer).collect());
        for output in outputs {
            let action = output.producer;
            let variant =
                output.hashes[0].and_then(|one| self.index.variant_with_output(action, one));
            let is_compared =
                self.history.actions[action].is_miss && self.known_cause(action).is_none();
            let child = if output.sides[0].is_none() || is_compared {
                self.miss_node(action)
            } else if variant.is_none() && self.is_non_reproducible(&output) {
                self.counterparts.extend(self.history.earlier_run(action).map(|run| (action, run)));
                let group = &self.history.groups[self.history.actions[action].group];
                let name = (&*group.target, &*group.mnemonic);
                let cause = self.graph.non_reproducible(name, &output.path, output.sides);
                self.graph.add_action(action, vec![cause])
            } else if variant.is_none() && self.history.actions[action].is_local_step {
                // No log has the run that wrote the earlier version.
                let summary = format!("{} {STEP_MISSING}", output.path);
                let cause = self.graph.cause(Kind::Unknown, &summary);
                self.graph.add_action(action, vec![cause])
            } else {
                self.comparison_node(action, variant)
            };
            self.graph.set_children(output.node, vec![child]);
        }
    }

    /// Whether the same action produced both versions of an input.
    fn is_non_reproducible(&self, output: &ChangedOutput) -> bool {
        let (history, now) = (self.history, &self.history.actions[output.producer]);
        let has = |action: usize, side: usize| {
            output.hashes[side]
                .is_some_and(|one| history.actions[action].output_hashes.contains(&one))
        };
        let Some(run) = history.earlier_run(output.producer) else { return now.is_unstable };
        let before = &history.actions[run];
        // The outputs of a hit are not recorded. Then only the lack of another version tells.
        let is_unknown = now.output_hashes.is_empty() || before.output_hashes.is_empty();
        let is_only_version = self.index.variants(output.producer).is_empty()
            && !self.index.may_have_variant(output.producer);
        has(run, 0)
            || before.is_unstable
            || now.has_other_outputs(&before.output_hashes)
            || is_unknown && is_only_version && !has(run, 1)
    }

    /// Compares actions with their variants, and keeps the comparison with the fewest changes.
    fn compare(&mut self, batch: &[(Comparison, NodeId)]) {
        self.index.find_variants(batch.iter().map(|(comparison, _)| comparison.action).collect());
        let (mut nodes, mut pairs) = (Vec::new(), Vec::new());
        for &(Comparison { action, variant }, node) in batch {
            let variants =
                variant.map_or_else(|| self.index.best_variants(action), |one| vec![one]);
            if variants.is_empty() {
                let cause = self.cause_without_variant(action);
                self.graph.set_children(node, vec![cause]);
            }
            pairs.extend(variants.into_iter().map(|variant| [variant, action]));
            nodes.resize(pairs.len(), node);
        }
        let changes = self.compare_pairs(&pairs);
        let compared: Vec<_> = nodes.into_iter().zip(pairs.into_iter().zip(changes)).collect();
        for variants in compared.chunk_by(|(one, _), (other, _)| one == other) {
            // An older variant must not look similar only because it can't be read.
            let older = variants[1..].iter().filter(|(_, (_, changes))| changes.is_complete);
            let candidates = variants[..1].iter().chain(older);
            let fewest = candidates.min_by_key(|(_, (_, one))| self.graph.weight(&one.nodes));
            if let Some((node, ([variant, action], changes))) = fewest {
                self.counterparts.insert(*action, *variant);
                self.graph.set_children(*node, changes.nodes.clone());
            }
        }
    }

    fn cause_without_variant(&mut self, action: usize) -> NodeId {
        if let Some(instance) = self.history.other_instance(action) {
            let own = self.blobs.instance;
            let summary =
                format!("the same action is cached in the instance {instance:?}, not {own:?}");
            self.graph.cause(Kind::OtherInstance, &summary)
        } else if self.index.may_have_variant(action) {
            self.graph.cause(Kind::Unknown, ACTION_MISSING)
        } else if self.history.is_partial {
            self.graph.cause(Kind::Unknown, NOT_RECENT)
        } else {
            self.graph.cause(Kind::New, NEW)
        }
    }

    fn cause_action(&self, place: usize) -> CauseAction {
        let (history, action) = (self.history, &self.history.actions[place]);
        let group = &history.groups[action.group];
        let earlier = self.counterparts.get(&place).map(|&one| history.actions[one].build);
        CauseAction {
            target: group.target.to_string(),
            mnemonic: group.mnemonic.to_string(),
            // That file is only the first that a test may write.
            output: shorten(self.index.output(place).trim_end_matches("/test.exited_prematurely")),
            digest: if action.is_local_step { String::new() } else { action.digest.to_string() },
            earlier_build: earlier.map(|build| history.builds[build].clone()).unwrap_or_default(),
        }
    }
}
