//! The actions of one build, and the distinct actions of earlier builds in its instance.

use crate::{calls::BuildKey, explain::reader::Reader, queries::RecordedBuild};
use base::digest::Digest;
use foldhash::{HashMap, HashSet, quality::RandomState};
use proto::node::{
    BuildAction, BuildSummary, CallFilter, StoredBuild, StoredTarget, build_action::Lookup,
};
use reports::{
    explain::causes::shorten,
    label::{is_target, without_configuration},
    summaries::action_digest,
};
use std::{cmp::Reverse, hash::BuildHasher, ops::Range, rc::Rc};
use tonic::Status;

/// Earlier builds that are listed: of the same instance, and of all.
const EARLIER_BUILDS_MAX: u32 = 2000;
const OTHER_BUILDS_MAX: u32 = 500;
/// Distinct actions of earlier builds that are loaded.
const EARLIER_ACTIONS_MAX: usize = 750_000;
/// All actions of this many earlier builds are loaded, because they may have produced inputs. Of
/// older builds, only the targets of the explained build are loaded.
const RECENT_BUILDS: usize = 20;
/// The search ends after the recent builds if each target that missed was found in this many.
const BUILDS_PER_TARGET: u32 = 4;

/// An action as a build saw it.
pub(super) struct RecordedAction {
    pub(super) digest: Digest,
    /// Indexes in `ActionHistory::groups` and `ActionHistory::builds`.
    pub(super) group: usize,
    pub(super) build: usize,
    pub(super) lookup: Lookup,
    pub(super) is_miss: bool,
    /// Whether the result was in the cache during this build.
    pub(super) was_cached: bool,
    pub(super) has_failed: bool,
    /// Whether two earlier runs produced different outputs.
    pub(super) is_unstable: bool,
    /// See [`LocalStep`].
    pub(super) is_local_step: bool,
    pub(super) refusal: Option<Box<str>>,
    /// From the lookup to the result, in Unix milliseconds.
    pub(super) ran_ms: Range<i64>,
    /// See `BuildAction.output_hashes`.
    pub(super) output_hashes: Box<[u64]>,
}

/// An action that only an execution log has: the client did not look it up here.
pub(super) struct LocalStep {
    /// Stands for its command and inputs. No blob has it.
    pub(super) digest: Digest,
    pub(super) target: Rc<str>,
    pub(super) mnemonic: Rc<str>,
    pub(super) output_hashes: Box<[u64]>,
}

/// The actions of one target with one mnemonic.
#[derive(Default)]
pub(super) struct ActionGroup {
    pub(super) target: Box<str>,
    pub(super) mnemonic: Box<str>,
    /// Those of earlier builds, the latest first.
    pub(super) earlier: Vec<usize>,
    builds: u32,
}

#[derive(Default)]
pub(super) struct ActionHistory {
    /// Those of the explained build, then those of earlier builds, the latest first.
    pub(super) actions: Vec<RecordedAction>,
    /// The number of actions of the explained build.
    pub(super) current: usize,
    pub(super) groups: Vec<ActionGroup>,
    /// IDs, the explained build first.
    pub(super) builds: Vec<String>,
    /// Whether the search ended before it had read the earlier builds that it wanted.
    pub(super) is_partial: bool,
    group_places: HashMap<u64, usize>,
    hasher: RandomState,
    /// Earlier actions by the start of their hash.
    earlier: HashMap<u64, usize>,
    /// The index in `instances` of another instance that has cached one of the misses.
    cached_elsewhere: HashMap<u64, usize>,
    instances: Vec<String>,
}

pub(super) fn is_miss(action: &BuildAction) -> bool {
    match action.lookup() {
        Lookup::Miss | Lookup::Skipped => true,
        Lookup::Unknown => action.refused,
        Lookup::Hit => false,
    }
}

fn was_cached(action: &BuildAction) -> bool {
    action.stored || action.lookup() == Lookup::Hit
}

impl RecordedAction {
    fn new(action: BuildAction, group: usize, build: usize) -> Option<Self> {
        let ended_ms = action.looked_up_ms.saturating_add_unsigned(action.run_ms);
        Some(Self {
            digest: action_digest(&action)?,
            group,
            build,
            lookup: action.lookup(),
            is_miss: is_miss(&action),
            was_cached: was_cached(&action),
            has_failed: !action.refused && (action.exit_code != 0 || !action.error.is_empty()),
            is_unstable: false,
            is_local_step: false,
            refusal: action.refused.then(|| action.error.into()),
            ran_ms: action.looked_up_ms..ended_ms,
            output_hashes: action.output_hashes.into(),
        })
    }

    fn of_local_step(step: LocalStep, group: usize, build: usize) -> Self {
        Self {
            digest: step.digest,
            group,
            build,
            lookup: Lookup::Unknown,
            is_miss: false,
            was_cached: false,
            has_failed: false,
            is_unstable: false,
            is_local_step: true,
            refusal: None,
            ran_ms: 0..0,
            output_hashes: step.output_hashes,
        }
    }

    /// Adds what another node, or an older build, saw of the same action.
    fn merge(&mut self, other: Self) {
        if other.build == self.build {
            if self.lookup == Lookup::Unknown {
                (self.lookup, self.ran_ms) = (other.lookup, other.ran_ms);
            }
            self.is_miss |= other.is_miss;
            self.has_failed |= other.has_failed;
            self.refusal = self.refusal.take().or(other.refusal);
        } else if other.was_cached && !self.was_cached && !self.has_failed {
            // A client that only reads has missed it since. The build that cached it says more.
            (self.build, self.lookup, self.ran_ms) = (other.build, other.lookup, other.ran_ms);
        }
        self.was_cached |= other.was_cached && self.build == other.build;
        if self.output_hashes.is_empty() {
            self.output_hashes = other.output_hashes;
        } else {
            self.is_unstable |= self.has_other_outputs(&other.output_hashes);
        }
    }

    /// Whether the outputs of both runs are known, and differ.
    pub(super) fn has_other_outputs(&self, hashes: &[u64]) -> bool {
        !hashes.is_empty() && self.output_hashes.iter().any(|hash| !hashes.contains(hash))
    }
}

impl ActionHistory {
    pub(super) fn of_build(build: &BuildSummary, records: Vec<StoredBuild>) -> Self {
        let mut history = Self { builds: vec![build.id.clone()], ..Self::default() };
        let mut places: HashMap<(usize, u64), usize> = HashMap::default();
        for target in records.into_iter().flat_map(|record| record.targets) {
            let group = history.add_group(&target);
            for new in target.actions.into_iter().flat_map(|one| RecordedAction::new(one, group, 0))
            {
                let next = history.actions.len();
                let place = *places.entry((group, new.digest.hash_prefix())).or_insert(next);
                history.put(place, new);
            }
        }
        history.current = history.actions.len();
        history
    }

    /// The actions of the explained build that missed. `target`: empty for all.
    pub(super) fn misses(&self, target: &str) -> Vec<usize> {
        let is_wanted = |action: &RecordedAction| {
            target.is_empty() || is_target(&self.groups[action.group].target, target)
        };
        let actions = self.actions[..self.current].iter().enumerate();
        actions.filter(|(_, one)| one.is_miss && is_wanted(one)).map(|(place, _)| place).collect()
    }

    /// Loads the builds before `build`.
    pub(super) fn add_earlier_builds(
        &mut self,
        reader: &Reader,
        build: &BuildSummary,
    ) -> Result<(), Status> {
        let list = |instance_name: Option<String>, count: u32| {
            let filter =
                CallFilter { instance_name, before_ms: build.started_ms + 1, ..Default::default() };
            let mut earlier = reader.builds(filter, count)?;
            let is_cut = earlier.len() >= count as usize;
            earlier.retain(|RecordedBuild { summary, .. }| {
                let has_actions =
                    summary.counts.as_ref().is_some_and(|one| one.hits + one.misses > 0);
                has_actions && BuildKey::of(summary) != BuildKey::of(build)
            });
            Ok::<_, Status>((earlier, is_cut))
        };
        let (own, is_cut) = list(Some(build.instance_name.clone()), EARLIER_BUILDS_MAX)?;
        let misses = self.actions.iter().filter(|action| action.is_miss);
        let mut wanted: Vec<usize> = misses.map(|action| action.group).collect();
        self.is_partial = is_cut;
        for (number, earlier) in own.iter().enumerate() {
            wanted.retain(|&group| self.groups[group].builds < BUILDS_PER_TARGET);
            if wanted.is_empty() && number >= RECENT_BUILDS {
                self.is_partial = false;
                break;
            }
            if self.earlier.len() >= EARLIER_ACTIONS_MAX || !reader.may_search() {
                self.is_partial = true;
                return Ok(());
            }
            let records = reader.records(earlier);
            self.is_partial |= records.len() < earlier.records.len();
            self.add_earlier_build(&earlier.summary, records, number < RECENT_BUILDS);
        }
        let (mut others, _) = list(None, OTHER_BUILDS_MAX)?;
        others.retain(|other| other.summary.instance_name != build.instance_name);
        self.search_other_instances(reader, &others);
        Ok(())
    }

    fn add_earlier_build(
        &mut self,
        build: &BuildSummary,
        records: Vec<StoredBuild>,
        is_recent: bool,
    ) {
        let number = self.builds.len();
        self.builds.push(build.id.clone());
        for target in records.into_iter().flat_map(|record| record.targets) {
            let is_wanted = is_recent || self.group_places.contains_key(&self.group_key(&target));
            if !is_wanted || self.earlier.len() >= EARLIER_ACTIONS_MAX {
                continue;
            }
            let group = self.add_group(&target);
            self.groups[group].builds += 1;
            let actions = target.actions.into_iter();
            for new in actions.flat_map(|action| RecordedAction::new(action, group, number)) {
                self.add_earlier_action(new);
            }
        }
    }

    fn add_earlier_action(&mut self, action: RecordedAction) {
        let next = self.actions.len();
        let place = *self.earlier.entry(action.digest.hash_prefix()).or_insert(next);
        if place == next {
            self.groups[action.group].earlier.push(place);
        }
        self.put(place, action);
    }

    /// Up to `count` earlier builds that are likely to have the variants of the misses of
    /// `target`, the likeliest first.
    pub(super) fn builds_with_variants(&self, target: &str, count: usize) -> Vec<usize> {
        let groups: HashSet<usize> =
            self.misses(target).into_iter().map(|action| self.actions[action].group).collect();
        let mut votes = vec![0_usize; self.builds.len()];
        for group in groups {
            let variants = self.groups[group].earlier.iter().map(|&place| &self.actions[place]);
            let mut builds: Vec<_> = variants.map(|one| (!one.was_cached, one.build)).collect();
            builds.sort_unstable();
            builds.dedup();
            for ((_, build), weight) in builds.into_iter().zip([8, 4, 2, 1]) {
                votes[build] += weight;
            }
        }
        // Builds without votes fill the list: a local step may have last run in any of them.
        let mut builds: Vec<usize> = (1..self.builds.len()).collect();
        builds.sort_by_key(|&build| Reverse(votes[build]));
        builds.truncate(count);
        builds
    }

    /// Those of the explained build move all earlier actions back.
    pub(super) fn add_local_steps(&mut self, build: usize, steps: Vec<LocalStep>) {
        let mut current = Vec::new();
        for step in steps.into_iter().take(EARLIER_ACTIONS_MAX.saturating_sub(self.earlier.len())) {
            let group = self.add_group(&StoredTarget {
                target: shorten(&step.target),
                mnemonic: shorten(&step.mnemonic),
                ..StoredTarget::default()
            });
            let action = RecordedAction::of_local_step(step, group, build);
            if build == 0 { current.push(action) } else { self.add_earlier_action(action) }
        }
        let count = current.len();
        self.actions.splice(self.current..self.current, current);
        self.current += count;
        let grouped = self.groups.iter_mut().flat_map(|group| &mut group.earlier);
        grouped.chain(self.earlier.values_mut()).for_each(|place| *place += count);
    }

    /// Finds the misses that recent builds in other instances had in their cache.
    fn search_other_instances(&mut self, reader: &Reader, builds: &[RecordedBuild]) {
        let misses = self.actions[..self.current].iter().filter(|action| action.is_miss);
        let misses = misses.map(|action| action.digest.hash_prefix());
        let unknown: HashSet<u64> =
            misses.filter(|hash| !self.earlier.contains_key(hash)).collect();
        let builds = builds.iter().take(RECENT_BUILDS);
        for build in builds.take_while(|_| !unknown.is_empty() && reader.may_search()) {
            let records = reader.records(build);
            let targets = records.iter().flat_map(|record| &record.targets);
            let cached = targets.flat_map(|target| &target.actions).filter(|one| was_cached(one));
            let hashes = cached.filter_map(action_digest).map(|digest| digest.hash_prefix());
            for hash in hashes.filter(|hash| unknown.contains(hash)) {
                self.cached_elsewhere.entry(hash).or_insert(self.instances.len());
            }
            self.instances.push(build.summary.instance_name.clone());
        }
    }

    /// The same action in an earlier build, for an action of the explained build.
    pub(super) fn earlier_run(&self, action: usize) -> Option<usize> {
        let hash = self.actions[action].digest.hash_prefix();
        self.earlier.get(&hash).copied().filter(|&earlier| earlier != action)
    }

    /// Another instance in which an action is cached.
    pub(super) fn other_instance(&self, action: usize) -> Option<&str> {
        let place = self.cached_elsewhere.get(&self.actions[action].digest.hash_prefix())?;
        Some(&self.instances[*place])
    }

    fn put(&mut self, place: usize, action: RecordedAction) {
        match self.actions.get_mut(place) {
            Some(known) => known.merge(action),
            None => self.actions.push(action),
        }
    }

    fn group_key(&self, target: &StoredTarget) -> u64 {
        self.hasher.hash_one((without_configuration(&target.target), &target.mnemonic))
    }

    fn add_group(&mut self, target: &StoredTarget) -> usize {
        let key = self.group_key(target);
        *self.group_places.entry(key).or_insert_with(|| {
            let (mnemonic, target) = ((*target.mnemonic).into(), (*target.target).into());
            self.groups.push(ActionGroup { target, mnemonic, ..ActionGroup::default() });
            self.groups.len() - 1
        })
    }
}
