//! [`Inventory`]: the results of all nodes, and which of them a recall deletes.

use super::{
    input_graph::{InputGraph, OutputTimes},
    selection::{NameSearch, is_selected},
};
use base::digest::{Digest, parse_digest_text};
use cache::{Cas, action_cache::client_instance};
use prost::Message;
use proto::node::{
    BuildSummary, ListStoredResultsResponse, ListedResult, RecallRequest, RecalledResult,
    ResultWriter, ReusedRun, recalled_result::Reason, result_writer::Kind,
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
    reused: Option<Box<ReusedRun>>,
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
    graph: InputGraph,
    /// What the graph's functions of these names return once it is complete.
    incomplete: HashSet<u64>,
    inputs_known_since: [HashMap<u64, i64>; 2],
    /// The blobs of the graph that contain an output of a marked result.
    reached: HashSet<u64>,
    /// When the first selected result was written.
    first_time: Option<i64>,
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
            let instance = client_instance(&listed.instance_name);
            let is_wanted = request.instance_name.as_ref().is_none_or(|one| one == instance);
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
                reused: listed.reused.map(Box::new),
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

    /// Since when the outputs of a result exist. A copy stands in for an original that is gone.
    fn produced_ms(&self, item: &Item) -> i64 {
        let Some(run) = &item.reused else { return item.time_ms };
        let original = parse_digest_text(&run.action).map(|action| action.hash_prefix());
        let mut versions = original.and_then(|key| self.items.get(&key)).into_iter().flatten();
        let is_listed =
            versions.any(|(_, other)| other.reason.is_some() && other.time_ms <= item.time_ms);
        if is_listed { item.time_ms } else { run.ended_ms.min(item.time_ms) }
    }

    /// Marks the results that were built from selected ones. `sources` has a CAS for each node.
    pub(super) async fn find_dependents(&mut self, sources: &[Cas]) {
        let selected = self.all().filter(|(_, item)| item.reason.is_some());
        self.first_time = selected.map(|(_, item)| self.produced_ms(item)).min();
        let Some(first_time) = self.first_time else { return };
        let mut outputs = OutputTimes::new();
        for (_, item) in self.all() {
            // A result without a time may be the latest, and an entry has no known inputs.
            let time = if item.time_ms == 0 || !item.is_action() { i64::MAX } else { item.time_ms };
            for output in &item.outputs {
                outputs
                    .entry(*output)
                    .and_modify(|first| *first = time.min(*first))
                    .or_insert(time);
            }
        }
        for is_later in [false, true] {
            let mut actions = vec![Vec::new(); sources.len()];
            for (action, item) in self.all().filter(|(_, item)| item.is_action()) {
                let is_read = match item.reason {
                    None => item.is_since(first_time) == is_later,
                    // The inputs of the first selected result are older than all selected outputs.
                    Some(_) => !is_later && item.time_ms == first_time && first_time > 0,
                };
                actions[item.source].extend(is_read.then_some(*action));
            }
            self.graph.has_earlier_actions = is_later;
            for (cas, actions) in sources.iter().zip(actions) {
                self.graph.add_actions(cas, actions, &outputs).await;
            }
        }
        self.incomplete = self.graph.incomplete();
        self.inputs_known_since = self.graph.inputs_known_since();
        self.follow_outputs();
    }

    /// The instance and action of each marked result, also of those that are deleted already.
    pub(super) fn marked(&self) -> Vec<(String, Digest)> {
        let marked = self.all().filter(|(_, item)| item.reason.is_some());
        marked.map(|(action, item)| (client_instance(&item.instance).to_owned(), *action)).collect()
    }

    /// Marks the later results that can't be proved clean, or else reports them as a gap. Returns
    /// whether it has marked any. `consumers`: the builds that had a hit for a marked result.
    pub(super) fn find_unchecked(&mut self, consumers: &[BuildSummary], marks: bool) -> bool {
        let Some(first_time) = self.first_time else { return false };
        let writers = self.all().filter_map(|(_, item)| item.reason.and(item.build()));
        let exposed: HashSet<String> =
            writers.chain(consumers.iter().map(|build| &*build.id)).map(str::to_owned).collect();
        let [any, generated] = &self.inputs_known_since;
        let (mut unchecked, mut has_marked) = (0, false);
        for (action, item) in self.items.values_mut().flatten() {
            // Any build may have found a recalled file in its output base.
            let is_exposed = item.build().is_some_and(|build| exposed.contains(build));
            let known_since = if is_exposed { any } else { generated }.get(&action.hash_prefix());
            let is_unproved = self.incomplete.contains(&action.hash_prefix())
                || known_since.is_some_and(|time| *time >= item.time_ms);
            if item.reason.is_none() && item.is_since(first_time) && is_unproved {
                item.reason = marks.then_some(Reason::Unchecked);
                has_marked = marks;
                unchecked += u64::from(!item.is_deleted);
            }
        }
        if marks {
            self.follow_outputs();
        } else if unchecked > 0 {
            let why = match self.graph.is_full() {
                true => "there are too many input directories to read them all",
                false => {
                    "their inputs were evicted or never uploaded, or may come from a local step"
                }
            };
            self.gaps.push(format!(
                "{unchecked} later results may be built from recalled ones, and could not be \
                 checked: {why} (--include-unchecked deletes them too)"
            ));
        }
        has_marked
    }

    /// Marks the results that have an output of a marked one among their inputs, transitively.
    fn follow_outputs(&mut self) {
        let marked = self.all().filter(|(_, item)| item.reason.is_some());
        let mut outputs: Vec<u64> =
            marked.flat_map(|(_, item)| item.outputs.iter().copied()).collect();
        while !outputs.is_empty() {
            for blob in self.graph.spread(std::mem::take(&mut outputs), &mut self.reached) {
                let items = self.items.get_mut(&blob).into_iter().flatten();
                for (_, item) in items.filter(|(_, item)| item.reason.is_none()) {
                    item.reason = Some(Reason::Dependent);
                    outputs.extend(&item.outputs);
                }
            }
        }
        self.mark_copies();
    }

    /// Marks the reused copies of marked results. Their outputs are those of the originals.
    fn mark_copies(&mut self) {
        let marked: HashSet<_> = self.marked().into_iter().collect();
        for (_, item) in self.items.values_mut().flatten() {
            let original = item.reused.as_ref().and_then(|run| parse_digest_text(&run.action));
            if original.is_some_and(|action| marked.contains(&(item.instance.clone(), action))) {
                item.reason.get_or_insert(Reason::Dependent);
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
            reused: item.reused.as_deref().cloned(),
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
    const fn is_since(&self, time_ms: i64) -> bool {
        self.time_ms >= time_ms || self.time_ms == 0
    }

    fn build(&self) -> Option<&str> {
        self.writer.as_ref().map(|writer| &*writer.build).filter(|id| !id.is_empty())
    }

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
