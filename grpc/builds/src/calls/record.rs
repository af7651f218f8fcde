//! One build: what its calls did, by target and kind of action.

use crate::calls::{
    ActionEnd, BuildEvent, BuildKey, CallOrigin, LoggedCalls,
    metadata::{BuildMetadata, clean_text},
};
use base::{clock::millis, digest::Digest};
use foldhash::{HashMap, HashSet, quality::RandomState};
use proto::node::{
    BuildAction, BuildSummary, FailedDownload, PoolUsage, RefusedCalls, StoredBuild, StoredTarget,
    build_action::Lookup,
};
use protocol::reapi::digest_function_to_proto;
use std::hash::BuildHasher;

/// Targets that are told apart, each kind of their actions for itself.
const TARGETS_MAX: usize = 500_000;
/// Kinds that are told apart among the other targets.
const OTHER_KINDS_MAX: usize = 100;
/// The name of what is beyond these limits.
const OTHERS: &str = "(others)";
/// Actions that are remembered by their digest.
const ACTIONS_MAX: usize = 500_000;
/// Estimated memory of a record, in bytes, beyond which it takes no new targets and actions.
const MEMORY_BYTES_MAX: usize = 192 << 20;
/// Estimated memory of a target and of an action with their index entries, without their texts.
const TARGET_BYTES: usize = size_of::<StoredTarget>() + 64;
const ACTION_BYTES: usize = size_of::<BuildAction>() + 96;
/// Pools whose usage is told apart.
const POOLS_MAX: usize = 50;
/// Different refusals that are remembered.
const REFUSALS_MAX: usize = 20;
/// URLs of failed downloads that are remembered.
const FAILED_DOWNLOADS_MAX: usize = 50;

/// A build whose calls are counted.
#[derive(Default)]
pub(crate) struct BuildRecord {
    pub stored: StoredBuild,
    /// Places in `stored.targets` by a hash of target and mnemonic. Its key is random, so that no
    /// client can choose names with equal hashes.
    places: HashMap<u64, usize>,
    hasher: RandomState,
    /// Places in the actions of a target, by a hash of the target's place and the action's hash.
    actions: HashMap<u64, usize>,
    /// Estimated memory of the targets and actions.
    memory_bytes: usize,
    /// Actions for which a client waits.
    pub in_progress: usize,
    /// Actions that have printed, until the recorder takes them.
    pub printed: Vec<Digest>,
}

impl From<StoredBuild> for BuildRecord {
    fn from(stored: StoredBuild) -> Self {
        let mut record = Self { stored, ..Self::default() };
        for (place, target) in record.stored.targets.iter().enumerate() {
            let key = record.hasher.hash_one((&*target.target, &*target.mnemonic));
            record.places.insert(key, place);
            record.memory_bytes += TARGET_BYTES + target.target.len() + target.mnemonic.len();
            for (at, action) in target.actions.iter().enumerate() {
                record.actions.insert(record.hasher.hash_one((place, &*action.hash)), at);
                record.memory_bytes += ACTION_BYTES + variable_bytes(action);
            }
        }
        record
    }
}

/// The memory of the fields of an action whose size varies.
const fn variable_bytes(action: &BuildAction) -> usize {
    let texts = action.error.len() + action.output.len() + action.pool.len() + action.worker.len();
    texts + action.output_hashes.len() * size_of::<u64>()
}

/// Adds to the usage of a pool.
pub(crate) fn add_usage(pools: &mut Vec<PoolUsage>, usage: &PoolUsage) {
    let is_known = pools.iter().any(|known| known.pool == usage.pool);
    let name = if is_known || pools.len() < POOLS_MAX { &usage.pool } else { OTHERS };
    let Some(known) = pools.iter_mut().find(|known| known.pool == name) else {
        return pools.push(PoolUsage { pool: name.to_owned(), ..usage.clone() });
    };
    known.executions += usage.executions;
    known.queue_ms = known.queue_ms.saturating_add(usage.queue_ms);
    known.cpu_microseconds = known.cpu_microseconds.saturating_add(usage.cpu_microseconds);
    known.run_ms = known.run_ms.saturating_add(usage.run_ms);
    known.needed_cpu_ms = known.needed_cpu_ms.saturating_add(usage.needed_cpu_ms);
    known.needed_mebibyte_ms = known.needed_mebibyte_ms.saturating_add(usage.needed_mebibyte_ms);
}

/// Sets the times of a run. Returns the usage of a remote execution that was not counted before: a
/// client may wait for the same one again.
fn add_run(action: &mut BuildAction, end: &ActionEnd) -> Option<PoolUsage> {
    let since_lookup =
        if action.looked_up_ms == 0 { 0 } else { end.ended_ms - action.looked_up_ms };
    action.run_ms = match millis(end.run_time) {
        0 => u64::try_from(since_lookup).unwrap_or_default(),
        run_ms => run_ms,
    };
    let is_counted = !action.worker.is_empty() && action.cpu_microseconds == end.cpu_microseconds;
    if !end.is_remote || end.worker.is_empty() || is_counted {
        return None;
    }
    action.worker = clean_text(&end.worker).into_owned();
    action.queue_ms = millis(end.queue_time);
    action.cpu_microseconds = end.cpu_microseconds;
    let (pool, queue_ms) = (action.pool.clone(), action.queue_ms);
    Some(PoolUsage {
        pool,
        executions: 1,
        cpu_microseconds: end.cpu_microseconds,
        queue_ms,
        run_ms: action.run_ms,
        needed_cpu_ms: action.run_ms.saturating_mul(end.cpu_millis) / 1000,
        needed_mebibyte_ms: action.run_ms.saturating_mul(end.memory_bytes >> 20),
    })
}

impl BuildRecord {
    /// A build that begins with these calls.
    pub(crate) fn new(
        key: BuildKey<'_>,
        metadata: &BuildMetadata<'_>,
        origin: &CallOrigin,
    ) -> Self {
        let summary = BuildSummary {
            tool: metadata.tool().unwrap_or_default(),
            client: origin.client.map(|client| client.to_string()).unwrap_or_default(),
            caller: origin.caller.as_ref().map(ToString::to_string).unwrap_or_default(),
            started_ms: i64::MAX,
            is_only_capabilities: metadata.is_for_capabilities,
            ..key.to_summary()
        };
        Self {
            stored: StoredBuild { summary: Some(summary), ..StoredBuild::default() },
            ..Self::default()
        }
    }

    /// An estimate.
    pub(crate) fn memory_bytes(&self) -> usize {
        let downloads = self.stored.failed_downloads.iter();
        let downloads = downloads.map(|one| one.url.capacity() + one.reason.capacity());
        self.memory_bytes + downloads.sum::<usize>()
    }

    /// Adds the counts of calls, and their refusal.
    pub(crate) fn add_calls(&mut self, metadata: &BuildMetadata<'_>, calls: LoggedCalls<'_>) {
        let LoggedCalls { counts, ended_ms, .. } = calls;
        self.extend_to(ended_ms);
        self.summary_mut().revision += 1;
        self.summary_mut().is_only_capabilities &=
            metadata.is_for_capabilities && counts.refusal.is_none();
        self.stored.accepted_calls += counts.accepted;
        if let Some(refusal) = &counts.refusal {
            self.add_refusal(refusal);
        }
        // Anybody can send calls that are refused. If their targets were told apart, they would
        // fill the history, and push out other builds.
        let is_stranger = self.stored.accepted_calls == 0 && counts.lookup.is_none();
        let place = match is_stranger {
            true => self.place_of("", ""),
            false => self.place_of(&metadata.target, &metadata.mnemonic),
        };
        let target = &mut self.stored.targets[place];
        target.received_bytes += counts.received_bytes;
        target.sent_bytes += counts.sent_bytes;
        let Some((digest, is_hit)) = &counts.lookup else { return };
        *if *is_hit { &mut target.hits } else { &mut target.misses } += 1;
        if metadata.has_action
            && let Some(action) = self.action_mut(place, digest)
        {
            let is_new = counts.has_printed && !std::mem::replace(&mut action.has_printed, true);
            if action.lookup() == Lookup::Unknown {
                action.set_lookup(if *is_hit { Lookup::Hit } else { Lookup::Miss });
                action.looked_up_ms = ended_ms;
            }
            self.printed.extend(is_new.then_some(*digest));
        }
    }

    /// Sets `is_output_harmless` of these actions.
    pub(crate) fn mark_harmless(&mut self, actions: &[Digest]) {
        let hashes: HashSet<&[u8]> = actions.iter().map(|action| &action.hash()[..]).collect();
        for action in self.stored.targets.iter_mut().flat_map(|target| &mut target.actions) {
            action.is_output_harmless |= action.has_printed && hashes.contains(&*action.hash);
        }
        self.summary_mut().revision += 1;
    }

    /// Adds the event of calls.
    pub(crate) fn add_event(&mut self, metadata: &BuildMetadata<'_>, calls: LoggedCalls<'_>) {
        match calls.event {
            Some(BuildEvent::WaitBegan { action, pool }) => {
                self.set_wait(metadata, action, calls.ended_ms, pool);
            }
            Some(BuildEvent::WaitAbandoned(action)) => self.set_wait(metadata, action, 0, ""),
            Some(BuildEvent::ActionEnded(end)) => {
                self.set_wait(metadata, &end.action, 0, "");
                self.add_action_end(metadata, end);
            }
            Some(BuildEvent::DownloadFailed(download)) => self.add_failed_download(download),
            None => {}
        }
    }

    /// `since_ms`: 0 if the wait has ended.
    fn set_wait(&mut self, about: &BuildMetadata<'_>, action: &Digest, since_ms: i64, pool: &str) {
        if self.summary_mut().without_instance {
            return;
        }
        let place = self.place_of(&about.target, &about.mnemonic);
        let Some(action) = self.action_mut(place, action) else { return };
        let was_waiting = std::mem::replace(&mut action.waiting_since_ms, since_ms) > 0;
        let pool = if action.pool.is_empty() { pool } else { "" };
        action.pool.push_str(pool);
        self.memory_bytes += pool.len();
        self.in_progress = self.in_progress + usize::from(since_ms > 0) - usize::from(was_waiting);
    }

    fn add_action_end(&mut self, metadata: &BuildMetadata<'_>, end: &ActionEnd) {
        self.extend_to(end.ended_ms);
        if self.summary_mut().without_instance {
            return;
        }
        let place = self.place_of(&metadata.target, &metadata.mnemonic);
        let has_room = self.memory_bytes < MEMORY_BYTES_MAX;
        let Some(action) = self.action_mut(place, &end.action) else { return };
        // Another build stored the result between GetActionResult and Execute. Bazel counts a hit.
        let is_late_hit = (action.lookup(), end.lookup, action.stored)
            == (Lookup::Miss, Some(Lookup::Hit), false);
        match (action.lookup(), end.lookup) {
            (Lookup::Unknown, Some(lookup)) => {
                action.set_lookup(lookup);
                action.looked_up_ms = end.ended_ms;
            }
            (Lookup::Miss, Some(Lookup::Skipped)) => action.set_lookup(Lookup::Skipped),
            _ if is_late_hit => action.set_lookup(Lookup::Hit),
            _ => {}
        }
        let bytes_before = variable_bytes(action);
        action.stored |= end.is_stored;
        action.has_secret_variables |= end.has_secret_variables;
        let has_printed_first =
            end.has_printed && !std::mem::replace(&mut action.has_printed, true);
        action.saved_ms = action.saved_ms.max(end.saved_ms);
        action.refused = end.is_refused;
        action.exit_code = end.exit_code;
        if has_room || end.error.is_empty() {
            action.error = clean_text(&end.error).into_owned();
        }
        if has_room && metadata.target.is_empty() {
            action.output = clean_text(&end.output).into_owned();
        }
        action.output_hashes.clone_from(&end.output_hashes);
        let has_run = end.lookup != Some(Lookup::Hit) && !end.is_refused;
        let usage = if has_run { add_run(action, end) } else { None };
        let bytes = variable_bytes(action);
        self.memory_bytes = self.memory_bytes + bytes - bytes_before;
        self.printed.extend(has_printed_first.then_some(end.action));
        if let Some(usage) = usage {
            add_usage(&mut self.summary_mut().pools, &usage);
        }
        let target = &mut self.stored.targets[place];
        if is_late_hit && target.misses > 0 {
            (target.hits, target.misses) = (target.hits + 1, target.misses - 1);
        }
    }

    /// The texts of `download` are short and printable.
    fn add_failed_download(&mut self, download: &FailedDownload) {
        self.summary_mut().failed_download_count += download.count;
        let failed = &mut self.stored.failed_downloads;
        if let Some(known) = failed.iter_mut().find(|known| known.url == download.url) {
            known.count += download.count;
        } else if failed.len() < FAILED_DOWNLOADS_MAX {
            failed.push(download.clone());
        }
    }

    fn summary_mut(&mut self) -> &mut BuildSummary {
        self.stored.summary.get_or_insert_default()
    }

    fn extend_to(&mut self, ended_ms: i64) {
        let summary = self.summary_mut();
        summary.started_ms = summary.started_ms.min(ended_ms);
        summary.ended_ms = summary.ended_ms.max(ended_ms);
    }

    fn add_refusal(&mut self, refusal: &RefusedCalls) {
        let refused = &mut self.stored.refused;
        let is_same = |known: &RefusedCalls| {
            (&known.method, &known.status) == (&refusal.method, &refusal.status)
        };
        // Messages may differ in a name alone. The first one is enough.
        if let Some(known) = refused.iter_mut().find(|known| is_same(known)) {
            known.count += refusal.count;
        } else if refused.len() < REFUSALS_MAX {
            let message = clean_text(&refusal.message).into_owned();
            refused.push(RefusedCalls { message, ..refusal.clone() });
        }
    }

    /// The place for the actions of one kind of a target.
    fn place_of(&mut self, target: &str, mnemonic: &str) -> usize {
        if let Some(&place) = self.places.get(&self.hasher.hash_one((target, mnemonic))) {
            return place;
        }
        let targets = self.stored.targets.len();
        let is_known = self.places.contains_key(&self.hasher.hash_one((OTHERS, mnemonic)));
        let kinds = self.stored.targets.iter().rev().take_while(|other| other.target == OTHERS);
        let (target, mnemonic) = if targets < TARGETS_MAX && self.memory_bytes < MEMORY_BYTES_MAX {
            (target, mnemonic)
        } else if is_known || kinds.take(OTHER_KINDS_MAX).count() < OTHER_KINDS_MAX {
            (OTHERS, mnemonic)
        } else {
            (OTHERS, OTHERS)
        };
        let targets = &mut self.stored.targets;
        *self.places.entry(self.hasher.hash_one((target, mnemonic))).or_insert_with(|| {
            self.memory_bytes += TARGET_BYTES + target.len() + mnemonic.len();
            let (target, mnemonic) = (target.to_owned(), mnemonic.to_owned());
            targets.push(StoredTarget { target, mnemonic, ..StoredTarget::default() });
            targets.len() - 1
        })
    }

    /// `None` for a new action beyond the limit.
    fn action_mut(&mut self, place: usize, digest: &Digest) -> Option<&mut BuildAction> {
        let has_room = self.actions.len() < ACTIONS_MAX && self.memory_bytes < MEMORY_BYTES_MAX;
        let key = self.hasher.hash_one((place, &digest.hash()[..]));
        let actions = &mut self.stored.targets[place].actions;
        let at = match self.actions.get(&key) {
            Some(&at) => at,
            None if !has_room => return None,
            None => {
                let (hash, size_bytes) = (digest.hash().to_vec(), digest.size());
                self.actions.insert(key, actions.len());
                self.memory_bytes += ACTION_BYTES;
                // Most targets have one action of a kind, and `push` would reserve four.
                actions.reserve_exact(usize::from(actions.is_empty()));
                let digest_function = digest_function_to_proto(digest.function());
                let new = BuildAction { hash, size_bytes, digest_function, ..Default::default() };
                actions.push(new);
                actions.len() - 1
            }
        };
        actions.get_mut(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::ActionResult;

    fn metadata<'a>(target: &'a str, mnemonic: &'a str) -> BuildMetadata<'a> {
        let (target, mnemonic) = (target.into(), mnemonic.into());
        BuildMetadata { target, mnemonic, ..BuildMetadata::default() }
    }

    fn end(action: &[u8], lookup: Option<Lookup>) -> ActionEnd {
        let end = ActionEnd::with_result(Digest::of(action), &ActionResult::default());
        ActionEnd { lookup, is_stored: lookup.is_none(), ended_ms: 1_000, ..end }
    }

    #[test]
    fn targets_and_actions_beyond_the_memory_limit_are_counted_together() {
        let mut record = BuildRecord::default();
        let mut add = |number: usize, is_full| {
            if is_full {
                record.memory_bytes = record.memory_bytes.max(MEMORY_BYTES_MAX);
            }
            let (target, mnemonic) = (format!("//:{number}"), format!("Kind{}", number % 500));
            let end = end(target.as_bytes(), Some(Lookup::Miss));
            record.add_action_end(&metadata(&target, &mnemonic), &end);
        };
        (0..1010).for_each(|number| add(number, number >= 10));
        let targets = &record.stored.targets;
        assert_eq!(targets.len(), 10 + OTHER_KINDS_MAX + 1);
        assert_eq!(targets.last().unwrap().mnemonic, OTHERS);
        assert_eq!(targets.iter().map(|target| target.actions.len()).sum::<usize>(), 10);
    }

    #[test]
    fn a_record_has_room_for_250_000_targets_with_an_action_each() {
        let mut record = BuildRecord::default();
        let end = ActionEnd { output_hashes: vec![1, 2], ..end(b"one", None) };
        record.add_action_end(&metadata(&"x".repeat(100), "CppCompile"), &end);
        assert!(record.memory_bytes() * 250_000 < MEMORY_BYTES_MAX);
    }

    #[test]
    fn a_hit_in_execute_replaces_the_miss_before_it() {
        let (mut record, about) = (BuildRecord::default(), metadata("//a:b", "Genrule"));
        record.add_action_end(&about, &end(b"one", Some(Lookup::Miss)));
        record.stored.targets[0].misses = 1;
        record.add_action_end(&about, &end(b"one", Some(Lookup::Hit)));
        let target = &record.stored.targets[0];
        assert_eq!((target.hits, target.misses, target.actions[0].lookup()), (1, 0, Lookup::Hit));
    }

    #[test]
    fn long_names_count_as_memory() {
        let mut record = BuildRecord::default();
        let name = "\u{1f980}".repeat(300);
        record.add_action_end(&metadata(&name, &name), &end(b"one", None));
        assert!(record.memory_bytes() > 2 * name.len());
    }

    #[test]
    fn a_stored_build_goes_on() {
        let mut record = BuildRecord::default();
        let about = metadata("//a:b", "Genrule");
        record.add_action_end(&about, &end(b"one", Some(Lookup::Miss)));
        let mut record = BuildRecord::from(record.stored);
        let stored = ActionEnd { ended_ms: 4_500, ..end(b"one", None) };
        record.add_action_end(&about, &stored);
        record.add_action_end(&about, &end(b"two", Some(Lookup::Hit)));
        let [target] = &*record.stored.targets else { panic!("{:?}", record.stored.targets) };
        let [one, two] = &*target.actions else { panic!("{:?}", target.actions) };
        assert_eq!((one.lookup(), one.stored, one.run_ms), (Lookup::Miss, true, 3_500));
        assert_eq!((two.lookup(), two.run_ms), (Lookup::Hit, 0));
    }
}
