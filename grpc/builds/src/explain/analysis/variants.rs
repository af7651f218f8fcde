//! Indexes actions by their outputs, which only their commands name. It finds the earlier variants
//! of an action, and the producer of an input, and reads commands only when it needs them.

use crate::explain::{
    analysis::{BATCH_ACTIONS, Blobs},
    history::{ActionHistory, RecordedAction},
};
use base::digest::Digest;
use foldhash::{HashMap, HashSet, quality::RandomState};
use proto::reapi::Command;
use reports::explain::{
    causes::shorten,
    paths::{
        DISTINCTIVE_BYTES_MIN, first_segment, is_generated, is_test_report_generator, last_segment,
        main_source, runfile_origins, split_configuration, with_ancestors,
    },
};
use std::hash::BuildHasher;

/// Earlier variants with which an action is compared.
const VARIANTS_COMPARED_MAX: usize = 4;
/// Variants of one action that are indexed.
const VARIANTS_MAX: usize = 64;
/// Actions with the same output that may be the producer of an input.
const PRODUCERS_MAX: usize = 16;
/// Output paths that are indexed.
const OUTPUTS_MAX: usize = 3_000_000;

#[derive(Clone, Default)]
enum Description {
    #[default]
    Unread,
    /// The CAS lacks the action or its command, and no execution log has it.
    Missing,
    Read {
        first_output: Box<str>,
        source: Option<Box<str>>,
        is_uncacheable: bool,
        /// Whether it only makes the `test.xml` of a test that wrote none.
        is_test_report: bool,
    },
}

pub(super) struct ActionIndex<'a> {
    blobs: Blobs<'a>,
    history: &'a ActionHistory,
    descriptions: Vec<Description>,
    hasher: RandomState,
    /// Earlier actions by a hash of their group and their first output without its configuration.
    variants: HashMap<u64, Vec<usize>>,
    /// For each group, how many of its earlier actions were read.
    searched: Vec<usize>,
    /// The groups with an earlier action that the CAS lacks.
    incomplete_groups: HashSet<usize>,
    /// Actions of the explained build by a hash of each output, with and without its configuration.
    by_path: HashMap<u64, usize>,
    /// Hashes of the top-level directories of those outputs.
    output_roots: HashSet<u64>,
    /// All actions by the hashes of their outputs; `None` until the hits are indexed too.
    by_content: Option<HashMap<u64, Vec<usize>>>,
    /// Hashes of each action with the file name of each of its outputs.
    output_names: HashSet<u64>,
}

impl<'a> ActionIndex<'a> {
    pub(super) fn new(blobs: Blobs<'a>, history: &'a ActionHistory) -> Self {
        Self {
            blobs,
            history,
            descriptions: vec![Description::Unread; history.actions.len()],
            hasher: RandomState::default(),
            variants: HashMap::default(),
            searched: vec![0; history.groups.len()],
            incomplete_groups: HashSet::default(),
            by_path: HashMap::default(),
            output_roots: HashSet::default(),
            by_content: None,
            output_names: HashSet::default(),
        }
    }

    /// The first output of an action; empty if it is not known.
    pub(super) fn output(&self, action: usize) -> &str {
        match &self.descriptions[action] {
            Description::Read { first_output, .. } => first_output,
            _ => "",
        }
    }

    /// The action that produces `path` and its source, if no earlier build has such an action.
    pub(super) fn new_producer(&mut self, path: &str) -> Option<(usize, Box<str>)> {
        let action = self.missed_producer(path)?;
        self.find_variants(vec![action]);
        let Description::Read { source, .. } = &self.descriptions[action] else { return None };
        let is_new = self.variants(action).is_empty()
            && !self.may_have_variant(action)
            && !self.history.is_partial
            && self.history.earlier_run(action).is_none();
        Some((action, source.clone().filter(|_| is_new)?))
    }

    pub(super) fn is_uncacheable(&self, action: usize) -> bool {
        matches!(self.descriptions[action], Description::Read { is_uncacheable: true, .. })
    }

    /// The test whose log an action turns into a report, if that test has missed.
    pub(super) fn missed_test_of_report(&self, action: usize) -> Option<usize> {
        let Description::Read { first_output, is_test_report: true, .. } =
            &self.descriptions[action]
        else {
            return None;
        };
        self.missed_producer(first_output).filter(|test| *test != action)
    }

    fn is_read(&self, action: usize) -> bool {
        matches!(self.descriptions[action], Description::Read { .. })
    }

    /// Reads and indexes the commands of actions.
    pub(super) fn describe(&mut self, mut actions: Vec<usize>) {
        actions.retain(|&action| matches!(self.descriptions[action], Description::Unread));
        actions.sort_unstable();
        actions.dedup();
        let (blobs, history) = (self.blobs, self.history);
        for batch in actions.chunks(BATCH_ACTIONS) {
            batch.iter().for_each(|&action| self.descriptions[action] = Description::Missing);
            let parsed = blobs.read_actions(batch.iter().map(|&one| history.actions[one].digest));
            let found: Vec<_> = batch
                .iter()
                .zip(parsed)
                .filter_map(|(&one, parsed)| Some((one, parsed?)))
                .collect();
            let commands: Vec<_> = found.iter().map(|(_, parsed)| [parsed.command]).collect();
            blobs.reader.read(blobs.instance, &commands, |index, [command]| {
                let (action, parsed) = &found[index];
                if let Some(command) = command {
                    self.add(*action, command, parsed.message.do_not_cache);
                }
            });
            let missing: Vec<_> = batch.iter().copied().filter(|&one| !self.is_read(one)).collect();
            for action in missing {
                let RecordedAction { digest, group, .. } = history.actions[action];
                let logged = blobs.logs.messages(digest);
                // A log may name the outputs of an action otherwise than its command does.
                let may_hide_variant =
                    logged.is_some() && !history.groups[group].earlier.is_empty();
                if action >= history.current || may_hide_variant {
                    self.incomplete_groups.insert(group);
                }
                if let Some((_, command)) = logged {
                    self.add(action, &command, false);
                }
            }
        }
    }

    #[expect(deprecated, reason = "clients of API 2.0 name their outputs in these fields")]
    fn add(&mut self, action: usize, command: &Command, is_uncacheable: bool) {
        let lists = [&command.output_paths, &command.output_files, &command.output_directories];
        let outputs = || lists.into_iter().flatten();
        let first_output = outputs().next().map_or("", |output| output);
        let source = main_source(&command.arguments, first_output).map(|path| shorten(path).into());
        let first_output = shorten(first_output).into();
        let is_test_report =
            command.arguments.first().is_some_and(|program| is_test_report_generator(program));
        self.descriptions[action] =
            Description::Read { first_output, source, is_uncacheable, is_test_report };
        let names = outputs().take(OUTPUTS_MAX.saturating_sub(self.output_names.len()));
        self.output_names
            .extend(names.map(|path| self.hasher.hash_one((action, last_segment(path)))));
        if action >= self.history.current {
            let key = self.variant_key(action);
            let variants = self.variants.entry(key).or_insert_with(|| Vec::with_capacity(1));
            if variants.len() < VARIANTS_MAX {
                variants.push(action);
            }
            return;
        }
        // The test itself declares the same output.
        let outputs = outputs().filter(|_| !is_test_report);
        for output in outputs.take(OUTPUTS_MAX.saturating_sub(self.by_path.len())) {
            let path = match &*command.working_directory {
                "" => output.clone(),
                directory => format!("{directory}/{output}"),
            };
            self.output_roots.insert(self.hasher.hash_one(first_segment(&path)));
            self.by_path.entry(self.hasher.hash_one((true, &*path))).or_insert(action);
            let below = split_configuration(&path).1;
            self.by_path.entry(self.hasher.hash_one((false, below))).or_insert(action);
        }
    }

    fn variant_key(&self, action: usize) -> u64 {
        let below = split_configuration(self.output(action)).1;
        self.hasher.hash_one((self.history.actions[action].group, below))
    }

    /// Reads the earlier actions of the same groups, the latest first, until each of these actions
    /// has a cached variant in its configuration, or none is left.
    pub(super) fn find_variants(&mut self, mut actions: Vec<usize>) {
        self.describe(actions.clone());
        actions.retain(|&action| self.is_read(action));
        let history = self.history;
        while !actions.is_empty() {
            let mut wanted: HashMap<usize, usize> = HashMap::default();
            for &action in &actions {
                *wanted.entry(history.actions[action].group).or_default() += VARIANTS_COMPARED_MAX;
            }
            let mut unread = Vec::new();
            for (group, count) in wanted {
                let (earlier, start) = (&history.groups[group].earlier, self.searched[group]);
                self.searched[group] = earlier.len().min(2 * start + count);
                unread.extend(&earlier[start..self.searched[group]]);
            }
            self.describe(unread);
            actions.retain(|&action| {
                let group = history.actions[action].group;
                let is_best = |&variant: &usize| self.rank(action, variant) == (false, false);
                self.searched[group] < history.groups[group].earlier.len()
                    && !self.variants(action).iter().any(is_best)
            });
        }
    }

    /// The different actions with the same output that came before an action, the latest first.
    pub(super) fn variants(&self, action: usize) -> Vec<usize> {
        let all = self.variants.get(&self.variant_key(action)).filter(|_| self.is_read(action));
        let digest = |action: usize| self.history.actions[action].digest;
        let older =
            all.into_iter().flatten().filter(|&&one| one > action && digest(one) != digest(action));
        let mut variants: Vec<usize> = older.copied().collect();
        variants.sort_unstable();
        variants
    }

    /// The variant of an action that produced an output with this hash.
    pub(super) fn variant_with_output(&self, action: usize, hash: u64) -> Option<usize> {
        let produced =
            |&variant: &usize| self.history.actions[variant].output_hashes.contains(&hash);
        self.variants(action).into_iter().find(produced)
    }

    /// The variants that are worth a comparison.
    pub(super) fn best_variants(&self, action: usize) -> Vec<usize> {
        let mut variants = self.variants(action);
        variants.retain(|&variant| !self.history.actions[variant].is_local_step);
        let best = variants.iter().map(|&variant| self.rank(action, variant)).min();
        variants.retain(|&variant| Some(self.rank(action, variant)) == best);
        variants.truncate(VARIANTS_COMPARED_MAX);
        variants
    }

    /// Lower is better: the same configuration comes first, then a cached result.
    fn rank(&self, action: usize, variant: usize) -> (bool, bool) {
        let [own, other] = [action, variant].map(|one| split_configuration(self.output(one)).0);
        (own != other, !self.history.actions[variant].was_cached)
    }

    /// Whether an action without known variants may have one that can't be read.
    pub(super) fn may_have_variant(&self, action: usize) -> bool {
        let group = self.history.actions[action].group;
        match self.is_read(action) {
            true => self.incomplete_groups.contains(&group),
            false => !self.history.groups[group].earlier.is_empty(),
        }
    }

    /// The action of the explained build that missed and has this output.
    pub(super) fn missed_producer(&self, path: &str) -> Option<usize> {
        self.producer_by_path(path).filter(|&action| self.history.actions[action].is_miss)
    }

    /// The action that produced an input. The content identifies an output that was linked to
    /// another path, or that an earlier build produced. Unrelated actions often write the same few
    /// bytes, so a small file must also have the output's name.
    pub(super) fn producer(&mut self, path: &str, content: Option<Digest>) -> Option<usize> {
        let may_be_output = is_generated(path)
            || self.output_roots.contains(&self.hasher.hash_one(first_segment(path)));
        let known = self.producer_by_path(path);
        if known.is_some() || !may_be_output {
            return known;
        }
        if self.by_content.is_none() {
            self.describe((0..self.history.current).collect());
            let mut by_content: HashMap<u64, Vec<usize>> = HashMap::default();
            for (place, action) in self.history.actions.iter().enumerate() {
                for &hash in &action.output_hashes {
                    let producers = by_content.entry(hash).or_insert_with(|| Vec::with_capacity(1));
                    producers.extend((producers.len() < PRODUCERS_MAX).then_some(place));
                }
            }
            self.by_content = Some(by_content);
        }
        self.producer_by_path(path).or_else(|| {
            let producers = self.by_content.as_ref()?.get(&content?.hash_prefix())?.clone();
            self.describe(producers.clone());
            let name = |action: &usize| self.hasher.hash_one((*action, last_segment(path)));
            let named = producers.iter().find(|action| self.output_names.contains(&name(action)));
            let is_distinctive = content?.size() >= DISTINCTIVE_BYTES_MIN;
            named.or(producers.first().filter(|_| is_distinctive)).copied()
        })
    }

    fn producer_by_path(&self, path: &str) -> Option<usize> {
        let find = |is_whole: bool, path: &str| {
            let mut paths = with_ancestors(path);
            paths
                .find_map(|path| self.by_path.get(&self.hasher.hash_one((is_whole, path))).copied())
        };
        match runfile_origins(path) {
            Some(origins) => origins.iter().find_map(|origin| find(false, origin)),
            None => find(true, path),
        }
    }
}
