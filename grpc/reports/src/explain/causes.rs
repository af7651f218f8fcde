//! The graph from misses to their root causes.
//!
//! An action points to what changed in its command and to the changed parts of its input tree. A
//! generated input points to the action that produced it. Actions share the nodes of common
//! subtrees, and each node is resolved once, to a set of limited size, so the time is linear.

use crate::{
    explain::{
        differences::{ActionDifference, ActionDifferences, DifferenceKind},
        paths::{is_generated, is_output},
    },
    secrets::Secrets,
};
use base::text::printable;
use foldhash::{HashMap, HashSet, quality::RandomState};
use proto::{
    node::{BuildExplanation, CauseAction, MissCause, MissDifference, miss_cause::Kind},
    reapi::{Action, Command},
};
use std::{
    cmp::Reverse,
    hash::{BuildHasher, Hash},
    rc::Rc,
};

/// Root causes that are told apart, and that are reported.
const CAUSES_MAX: usize = 50_000;
const CAUSES_SHOWN_MAX: usize = 100;
/// Root causes for which one action is counted.
const CAUSES_PER_ACTION_MAX: usize = 32;
/// Nodes and edges of the graph.
const SIZE_MAX: usize = 12_000_000;
/// Differences and actions that are shown for a cause.
const DIFFERENCES_SHOWN_MAX: usize = 20;
const ACTIONS_SHOWN_MAX: usize = 5;
/// Differences that are kept for all causes together; each may take 4 KB.
const DIFFERENCES_MAX: usize = 60_000;
const SUMMARY_CHARS_MAX: usize = 500;
/// The summary of the cause `FAILED`.
pub const FAILED_BEFORE: &str = "the same action failed before, and failures are not cached";
/// Marks a cause that was reached through a generated input.
const FOLLOWED: u32 = 1 << 31;

/// The index of a node.
pub type NodeId = u32;
/// Sorted indexes of causes, each perhaps with [`FOLLOWED`].
type CauseSet = Rc<[u32]>;

#[derive(Clone, Copy)]
pub enum NodeKind {
    /// A root cause, by its index.
    Cause(u32),
    /// A changed part of an input tree.
    Inputs,
    /// A changed output of an action.
    Generated,
    /// An action, by an index that the caller chooses.
    Action(u32),
}

struct Node {
    kind: NodeKind,
    /// The number of changes at or below the node, without following generated inputs.
    weight: u32,
    children: Box<[NodeId]>,
}

#[derive(Default)]
pub struct CauseGraph {
    nodes: Vec<Node>,
    causes: Vec<MissCause>,
    cause_nodes: HashMap<u64, NodeId>,
    hasher: RandomState,
    edge_count: usize,
    difference_count: usize,
}

/// The actions of one cause.
#[derive(Clone, Default)]
struct Tally {
    direct: u64,
    followed: u64,
    origins: Vec<u32>,
    followers: Vec<u32>,
}

impl CauseGraph {
    pub fn add(&mut self, kind: NodeKind, children: Vec<NodeId>) -> NodeId {
        self.nodes.push(Node { kind, weight: 1, children: Box::default() });
        let node = (self.nodes.len() - 1) as NodeId;
        self.set_children(node, children);
        node
    }

    pub fn add_action(&mut self, action: usize, children: Vec<NodeId>) -> NodeId {
        self.add(NodeKind::Action(action as u32), children)
    }

    pub fn set_children(&mut self, node: NodeId, mut children: Vec<NodeId>) {
        children.sort_unstable();
        children.dedup();
        self.edge_count += children.len();
        self.nodes[node as usize].children = children.into();
    }

    /// Whether no further inputs may be compared.
    pub const fn is_full(&self) -> bool {
        self.nodes.len() + self.edge_count > SIZE_MAX
    }

    /// The number of changes at or below these nodes.
    pub fn weight(&self, nodes: &[NodeId]) -> u32 {
        nodes.iter().map(|&node| self.nodes[node as usize].weight).fold(0, u32::saturating_add)
    }

    /// Computes the weight of an input tree from those of its children.
    pub fn update_weight(&mut self, node: NodeId) {
        self.nodes[node as usize].weight = self.weight(&self.nodes[node as usize].children);
    }

    /// A root cause that its summary identifies.
    pub fn cause(&mut self, kind: Kind, summary: &str) -> NodeId {
        self.keyed_cause(kind, summary, || (summary.to_owned(), Vec::new()))
    }

    /// The root cause with this key. `describe` returns its summary and its differences.
    pub(super) fn keyed_cause(
        &mut self,
        kind: Kind,
        key: impl Hash,
        describe: impl FnOnce() -> (String, Vec<ActionDifference>),
    ) -> NodeId {
        let key = self.hasher.hash_one((kind, key));
        if let Some(&node) = self.cause_nodes.get(&key) {
            return node;
        }
        if self.causes.len() >= CAUSES_MAX && kind != Kind::Unknown {
            return self.cause(Kind::Unknown, "the build has too many causes to tell them apart");
        }
        let (summary, differences) = describe();
        let room = DIFFERENCES_MAX.saturating_sub(self.difference_count);
        let shown = differences.len().min(DIFFERENCES_SHOWN_MAX).min(room);
        self.difference_count += shown;
        let to_proto = |ActionDifference { kind, name, a, b }| MissDifference {
            kind: kind.word().to_owned(),
            name: shorten(&name),
            before: a,
            after: b,
        };
        self.causes.push(MissCause {
            kind: kind.into(),
            summary: shorten(&summary),
            more_differences: (differences.len() - shown) as u64,
            differences: differences.into_iter().take(shown).map(to_proto).collect(),
            ..MissCause::default()
        });
        let node = self.add(NodeKind::Cause(self.causes.len() as u32 - 1), Vec::new());
        self.cause_nodes.insert(key, node);
        node
    }

    /// An input that no known action produces. A file that changed in the same way at several
    /// paths is one cause, because build tools link sources into runfiles and include directories.
    pub fn changed_input(&mut self, path: &str, sides: [Option<String>; 2]) -> NodeId {
        let (verb, name) = match &sides {
            [None, _] => ("was added", path),
            [_, None] => ("was removed", path),
            _ => ("changed", path.rsplit('/').next().unwrap_or(path)),
        };
        // An added output may come from a hit, or from an earlier build.
        let note = match is_output(path) && sides[0].is_some() {
            true => ", and no recorded action produces it",
            false => "",
        };
        let summary = shorten(&format!("input {path} {verb}{note}"));
        let node = self.keyed_cause(Kind::Input, (name, &sides), || {
            (summary.clone(), one_difference(path, sides.clone()))
        });
        if let NodeKind::Cause(cause) = self.nodes[node as usize].kind
            && let MissCause { summary: known, differences, .. } = &mut self.causes[cause as usize]
            && let [difference] = &mut differences[..]
            && is_generated(&difference.name)
            && !is_generated(path)
        {
            (*known, difference.name) = (summary, shorten(path));
        }
        node
    }

    /// An action that produced `path` twice from the same inputs, with different contents.
    pub fn non_reproducible(
        &mut self,
        (target, mnemonic): (&str, &str),
        path: &str,
        sides: [Option<String>; 2],
    ) -> NodeId {
        let name = if target.is_empty() { path } else { target };
        self.keyed_cause(Kind::NonReproducible, (name, mnemonic), || {
            let summary = format!(
                "{mnemonic} {name} is non-reproducible: it produced a different output from the \
                 same inputs"
            );
            (summary.trim_start().to_owned(), one_difference(path, sides))
        })
    }

    /// An action that was cached with other output paths.
    pub fn changed_configuration(
        &mut self,
        [before, after]: [&str; 2],
        sides: [(&Action, &Command); 2],
        secrets: &Secrets,
    ) -> NodeId {
        self.keyed_cause(Kind::Configuration, (before, after), || {
            let summary = format!("the configuration changed from {before} to {after}");
            (summary, ActionDifferences::between(sides, secrets).shown)
        })
    }

    /// One cause for the arguments of two actions, and one for each other field that differs.
    pub fn changed_command(
        &mut self,
        sides: [(&Action, &Command); 2],
        secrets: &Secrets,
    ) -> Vec<NodeId> {
        let (arguments, others): (Vec<_>, Vec<_>) = (ActionDifferences::between(sides, secrets)
            .shown)
            .into_iter()
            .partition(|difference| difference.kind == DifferenceKind::Argument);
        let mut nodes = Vec::new();
        if !arguments.is_empty() {
            // A flag has another position in each action, so only its text identifies the cause.
            let [before, after] = sides.map(|(_, command)| &*command.arguments);
            let secrets = &secrets.clone().with_commands(sides.map(|(_, command)| command));
            let changes = [only_in(before, after, secrets), only_in(after, before, secrets)];
            let describe = || (arguments_summary(&changes), arguments);
            nodes.push(self.keyed_cause(Kind::Command, &changes, describe));
        }
        // Bazel derives both the variable and the action's timeout from `--test_timeout`.
        let has_variable = others.iter().any(|one| one.name == "TEST_TIMEOUT");
        for difference in
            others.into_iter().filter(|one| !(has_variable && one.kind == DifferenceKind::Timeout))
        {
            let ActionDifference { kind, name, a, b } = &difference;
            nodes.push(self.keyed_cause(Kind::Command, (kind.word(), name, a, b), || {
                let what = format!("{} {name}", kind.word());
                (format!("{} changed", what.trim_end()), vec![difference.clone()])
            }));
        }
        nodes
    }

    /// Counts the misses of each cause. `misses`: the nodes of the actions that missed.
    pub fn explain(
        mut self,
        misses: &[NodeId],
        describe: impl Fn(usize) -> CauseAction,
    ) -> BuildExplanation {
        let unknown = "only generated inputs were removed, or the encoding of the action changed";
        let unknown = self.cause(Kind::Unknown, unknown);
        let mut resolver = Resolver {
            nodes: &self.nodes,
            sets: vec![None; self.nodes.len()],
            tallies: vec![Tally::default(); self.causes.len()],
            unknown,
            is_truncated: false,
        };
        resolver.resolve(unknown);
        misses.iter().for_each(|&miss| resolver.count(miss));
        let Resolver { tallies, is_truncated, .. } = resolver;
        let mut causes: Vec<_> = self.causes.into_iter().zip(tallies).collect();
        causes.retain(|(_, tally)| tally.direct + tally.followed > 0);
        causes.sort_by_key(|(_, tally)| Reverse(tally.direct + tally.followed));
        let more_causes = causes.len().saturating_sub(CAUSES_SHOWN_MAX) as u64;
        let actions = |all: Vec<u32>| all.into_iter().map(|one| describe(one as usize)).collect();
        let causes = causes.into_iter().take(CAUSES_SHOWN_MAX).map(|(cause, tally)| MissCause {
            direct: tally.direct,
            followed: tally.followed,
            origins: actions(tally.origins),
            followers: actions(tally.followers),
            ..cause
        });
        let note = format!(
            "Some actions have more than {CAUSES_PER_ACTION_MAX} causes, and are counted for only \
             that many."
        );
        BuildExplanation {
            misses: misses.len() as u64,
            causes: causes.collect(),
            more_causes,
            notes: is_truncated.then_some(note).into_iter().collect(),
            ..BuildExplanation::default()
        }
    }
}

/// Computes the root causes of nodes.
struct Resolver<'a> {
    nodes: &'a [Node],
    sets: Vec<Option<CauseSet>>,
    tallies: Vec<Tally>,
    /// The cause of an action that has no other.
    unknown: NodeId,
    is_truncated: bool,
}

impl Resolver<'_> {
    fn count(&mut self, miss: NodeId) {
        for &cause in &*self.resolve(miss) {
            let tally = &mut self.tallies[(cause & !FOLLOWED) as usize];
            if cause & FOLLOWED == 0 {
                tally.direct += 1;
            } else if let NodeKind::Action(action) = self.nodes[miss as usize].kind {
                tally.followed += 1;
                add_example(&mut tally.followers, action);
            }
        }
    }

    /// A depth-first search without recursion: a chain of actions may be as long as the build. A
    /// node has the empty set while it is on the stack, which ends cycles.
    fn resolve(&mut self, root: NodeId) -> CauseSet {
        let empty = CauseSet::default();
        let mut stack = Vec::new();
        if self.sets[root as usize].is_none() {
            stack.push((root as usize, 0));
        }
        while let Some((node, next)) = stack.pop() {
            self.sets[node].get_or_insert_with(|| empty.clone());
            let Some(&child) = self.nodes[node].children.get(next) else {
                self.sets[node] = Some(self.unite(node));
                continue;
            };
            stack.push((node, next + 1));
            if self.sets[child as usize].is_none() {
                stack.push((child as usize, 0));
            }
        }
        self.sets[root as usize].clone().unwrap_or(empty)
    }

    /// The causes of a node whose children are resolved.
    fn unite(&mut self, node: usize) -> CauseSet {
        let Node { kind, children, .. } = &self.nodes[node];
        let sets = || children.iter().filter_map(|&child| self.sets[child as usize].as_ref());
        let mut causes: Vec<u32> = sets().flat_map(|set| set.iter().copied()).collect();
        match *kind {
            NodeKind::Cause(cause) => causes.push(cause),
            NodeKind::Generated => causes.iter_mut().for_each(|cause| *cause |= FOLLOWED),
            NodeKind::Action(_) if causes.is_empty() => {
                causes.extend(self.sets[self.unknown as usize].as_deref().unwrap_or_default());
            }
            NodeKind::Action(_) | NodeKind::Inputs => {}
        }
        // Of a cause that is both direct and followed, the direct entry stays.
        causes.sort_unstable_by_key(|cause| cause.rotate_left(1));
        causes.dedup_by_key(|cause| *cause & !FOLLOWED);
        causes.sort_unstable();
        self.is_truncated |= causes.len() > CAUSES_PER_ACTION_MAX;
        causes.truncate(CAUSES_PER_ACTION_MAX);
        if let NodeKind::Action(action) = *kind {
            for &cause in causes.iter().filter(|&cause| cause & FOLLOWED == 0) {
                add_example(&mut self.tallies[cause as usize].origins, action);
            }
        }
        sets().find(|set| ***set == *causes).cloned().unwrap_or_else(|| causes.into())
    }
}

fn add_example(actions: &mut Vec<u32>, action: u32) {
    if actions.len() < ACTIONS_SHOWN_MAX && !actions.contains(&action) {
        actions.push(action);
    }
}

fn one_difference(path: &str, sides: [Option<String>; 2]) -> Vec<ActionDifference> {
    let mut differences = ActionDifferences::default();
    differences.add(DifferenceKind::Input, path, sides);
    differences.shown
}

/// The arguments that `others` lacks, without their secrets.
fn only_in(arguments: &[String], others: &[String], secrets: &Secrets) -> Vec<String> {
    let others: HashSet<&String> = others.iter().collect();
    let pairs = arguments.iter().zip(secrets.redact_arguments(arguments));
    pairs.filter(|(argument, _)| !others.contains(argument)).map(|(_, shown)| shown).collect()
}

fn arguments_summary(changes: &[Vec<String>; 2]) -> String {
    let list = |arguments: &Vec<String>| truncate(&arguments.join(" "), SUMMARY_CHARS_MAX / 4);
    match changes.each_ref().map(|one| (!one.is_empty()).then(|| list(one))) {
        [None, None] => "arguments were reordered or repeated".to_owned(),
        [None, Some(added)] => format!("arguments were added: {added}"),
        [Some(removed), None] => format!("arguments were removed: {removed}"),
        _ if changes[0] == changes[1] => format!("a secret changed in {}", list(&changes[0])),
        [Some(before), Some(after)] => format!("arguments changed from {before} to {after}"),
    }
}

/// Text from a client, printable and of limited length.
pub fn shorten(text: &str) -> String {
    truncate(text, SUMMARY_CHARS_MAX)
}

fn truncate(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => printable(&text[..end]) + "…",
        None => printable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(graph: CauseGraph, misses: &[NodeId]) -> Vec<(String, u64, u64)> {
        let causes = graph.explain(misses, |_| CauseAction::default()).causes.into_iter();
        causes.map(|cause| (cause.summary, cause.direct, cause.followed)).collect()
    }

    #[test]
    fn a_chain_of_250_000_actions_with_shared_inputs_has_one_cause() {
        let mut graph = CauseGraph::default();
        let header = graph.cause(Kind::Input, "header");
        let (mut misses, mut inputs) = (Vec::new(), vec![header; 2]);
        for action in 0..250_000 {
            // Each action reads the outputs of the two before it, so the paths are countless.
            misses.push(graph.add_action(action, inputs.clone()));
            inputs = vec![inputs[1], graph.add(NodeKind::Generated, vec![misses[action]])];
        }
        misses.reverse();
        assert_eq!(counts(graph, &misses), [("header".to_owned(), 2, 249_998)]);
    }

    #[test]
    fn a_cycle_ends() {
        let mut graph = CauseGraph::default();
        let source = graph.cause(Kind::Input, "source");
        let output = graph.add(NodeKind::Generated, Vec::new());
        let action = graph.add_action(0, vec![source, output]);
        graph.set_children(output, vec![action]);
        assert_eq!(counts(graph, &[action]), [("source".to_owned(), 1, 0)]);
    }
}
