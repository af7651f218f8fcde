//! [`Inventory`]: the results of all nodes, and which of them a recall deletes.

use super::{
    input_graph::InputGraph,
    selection::{NameSearch, is_selected},
};
use base::digest::{Digest, parse_digest_text};
use cache::Cas;
use prost::Message;
use proto::node::{
    ListStoredResultsResponse, ListedResult, RecallRequest, RecalledResult, ResultWriter,
    recalled_result::Reason, result_writer::Kind,
};
use std::collections::{HashMap, HashSet};

/// Memory for the results that are not selected, and for all results.
const OTHER_BYTES_MAX: usize = 512 << 20;
const BYTES_MAX: usize = 1 << 30;
/// What a result takes besides its texts and outputs, and what each output takes.
const RESULT_BYTES: usize = 400;
const OUTPUT_BYTES: usize = 32;

/// The result of an action in one instance. Nodes may have different versions of it.
struct Item {
    instance: String,
    writer: Option<ResultWriter>,
    time_ms: i64,
    outputs: Vec<u64>,
    lacks_outputs: bool,
    has_unknown_writer: bool,
    /// Whether an earlier recall has deleted it. Its outputs are still followed.
    is_deleted: bool,
    /// The index of a node that has it.
    source: usize,
    reason: Option<Reason>,
}

#[derive(Default)]
pub(super) struct Inventory {
    /// By the hash prefix of the action, as in the graph.
    items: HashMap<u64, Vec<(Digest, Item)>>,
    bytes: usize,
    /// Copies of results beyond the memory limit.
    skipped: u64,
    unnamed: u64,
    names: NameSearch,
    /// What could not be checked.
    pub(super) gaps: Vec<String>,
}

impl Inventory {
    pub(super) fn add_page(
        &mut self,
        request: &RecallRequest,
        source: usize,
        page: ListStoredResultsResponse,
    ) {
        self.unnamed += page.unnamed;
        let deleted = page.recalled.into_iter().map(|listed| (listed, true));
        for (listed, is_deleted) in page.results.into_iter().map(|one| (one, false)).chain(deleted)
        {
            let is_wanted =
                request.instance_name.as_ref().is_none_or(|one| *one == listed.instance_name);
            let Some(action) = parse_digest_text(&listed.action).filter(|_| is_wanted) else {
                continue;
            };
            self.names.add(request, listed.writer.as_ref());
            let selected = is_selected(request, &listed);
            let reason = (selected == Some(true)).then_some(Reason::Selected);
            if self.bytes > if reason.is_some() { BYTES_MAX } else { OTHER_BYTES_MAX } {
                self.skipped += 1;
                continue;
            }
            let bytes = RESULT_BYTES + listed.encoded_len() + OUTPUT_BYTES * listed.outputs.len();
            let item = Item {
                instance: listed.instance_name,
                writer: listed.writer,
                time_ms: listed.time_ms,
                outputs: listed.outputs,
                lacks_outputs: listed.lacks_outputs,
                has_unknown_writer: selected.is_none() && !is_deleted,
                is_deleted,
                source,
                reason,
            };
            let items =
                self.items.entry(action.hash_prefix()).or_insert_with(|| Vec::with_capacity(1));
            let is_same = |(known, other): &&mut (Digest, Item)| {
                *known == action
                    && other.instance == item.instance
                    && other.is_deleted == is_deleted
            };
            match items.iter_mut().find(is_same) {
                Some((_, known)) => known.merge(item),
                None => {
                    self.bytes += bytes;
                    items.push((action, item));
                }
            }
        }
    }

    fn all(&self) -> impl Iterator<Item = &(Digest, Item)> {
        self.items.values().flatten()
    }

    /// Marks the results that were built from selected ones. `sources` has a CAS for each node.
    pub(super) async fn find_dependents(&mut self, sources: &[Cas], include_unchecked: bool) {
        let selected = self.all().filter(|(_, item)| item.reason.is_some());
        let Some(first_time) = selected.map(|(_, item)| item.time_ms).min() else { return };
        let outputs = self.all().flat_map(|(_, item)| item.outputs.iter().copied()).collect();
        let mut actions = vec![Vec::new(); sources.len()];
        for (action, item) in
            self.all().filter(|(_, item)| item.reason.is_none() && item.is_action())
        {
            actions[item.source].push(*action);
        }
        let mut graph = InputGraph::default();
        for (cas, actions) in sources.iter().zip(actions) {
            graph.add_actions(cas, actions, &outputs).await;
        }
        let mut reached = HashSet::new();
        self.follow_outputs(&graph, &mut reached);
        let (incomplete, mut unchecked) = (graph.incomplete(), 0);
        for (action, item) in self.items.values_mut().flatten() {
            let is_later = item.time_ms >= first_time || item.time_ms == 0;
            if item.reason.is_none() && is_later && incomplete.contains(&action.hash_prefix()) {
                item.reason = include_unchecked.then_some(Reason::Unchecked);
                unchecked += u64::from(!item.is_deleted);
            }
        }
        if include_unchecked {
            self.follow_outputs(&graph, &mut reached);
        } else if unchecked > 0 {
            let why = match graph.is_full() {
                true => "there are too many input directories to read them all",
                false => {
                    "their Action or inputs were evicted, or a client ran them locally and \
                     never uploaded these"
                }
            };
            self.gaps.push(format!(
                "{unchecked} later results may be built from recalled ones, and could not be \
                 checked: {why} (--include-unchecked deletes them too)"
            ));
        }
    }

    /// Marks the results that have an output of a marked one among their inputs, transitively.
    fn follow_outputs(&mut self, graph: &InputGraph, reached: &mut HashSet<u64>) {
        let marked = self.all().filter(|(_, item)| item.reason.is_some());
        let mut outputs: Vec<u64> =
            marked.flat_map(|(_, item)| item.outputs.iter().copied()).collect();
        while !outputs.is_empty() {
            for blob in graph.spread(std::mem::take(&mut outputs), reached) {
                let items = self.items.get_mut(&blob).into_iter().flatten();
                for (_, item) in items.filter(|(_, item)| item.reason.is_none()) {
                    item.reason = Some(Reason::Dependent);
                    outputs.extend(&item.outputs);
                }
            }
        }
    }

    /// The results to delete, for the journal. The selected ones come first.
    pub(super) fn to_delete(&self) -> Vec<ListedResult> {
        let mut marked: Vec<_> =
            self.all().filter(|(_, item)| item.reason.is_some() && !item.is_deleted).collect();
        marked.sort_by_key(|(_, item)| item.reason);
        let listed = marked.into_iter().map(|(action, item)| ListedResult {
            instance_name: item.instance.clone(),
            action: action.to_string(),
            writer: item.writer.clone(),
            time_ms: item.time_ms,
            outputs: item.outputs.clone(),
            lacks_outputs: item.lacks_outputs,
        });
        listed.collect()
    }

    /// The results to delete, and what could not be checked.
    pub(super) fn finish(mut self, request: &RecallRequest) -> (Vec<RecalledResult>, Vec<String>) {
        self.gaps.extend(self.names.unknown_names(request));
        let count = |is_counted: fn(&Item) -> bool| {
            self.all().filter(|(_, item)| is_counted(item)).count() as u64
        };
        let counts = [
            (
                count(|item| item.has_unknown_writer && item.reason.is_none()),
                "results have an unknown writer or time: an earlier version wrote them, or they \
                 came from the upstream",
            ),
            (
                count(|item| item.lacks_outputs && item.reason.is_some()),
                "recalled results have an output directory that was evicted, so what was built \
                 from its files is unknown",
            ),
            (
                self.unnamed,
                "stored results are from the first release, and do not name their action",
            ),
            (
                self.skipped,
                "stored results exceed the memory limit of a recall; run it again, or for one \
                 instance at a time",
            ),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        self.gaps.extend(counts.map(|(count, text)| format!("{count} {text}")));
        let recalled = self.items.into_values().flatten().filter_map(|(action, item)| {
            Some(RecalledResult {
                reason: item.reason.filter(|_| !item.is_deleted)?.into(),
                instance_name: item.instance,
                action: action.to_string(),
                writer: item.writer,
                time_ms: item.time_ms,
            })
        });
        let mut recalled: Vec<_> = recalled.collect();
        recalled.sort_by_key(|result| (result.reason, result.time_ms));
        (recalled, self.gaps)
    }
}

impl Item {
    fn is_action(&self) -> bool {
        self.writer.as_ref().is_none_or(|writer| writer.kind() != Kind::Entry)
    }

    /// Adds the copy of another node. An outdated copy may have been served too, so the result is
    /// selected if any copy is.
    fn merge(&mut self, mut other: Self) {
        if (other.reason.is_some(), other.time_ms) > (self.reason.is_some(), self.time_ms) {
            std::mem::swap(self, &mut other);
        }
        // The outputs of a copy that is not selected must not recall anything.
        if self.reason == other.reason && self.outputs != other.outputs {
            self.outputs.extend(other.outputs);
            self.outputs.sort_unstable();
            self.outputs.dedup();
        }
        self.has_unknown_writer |= other.has_unknown_writer;
    }
}
