//! One build: what its calls did, by target and kind of action.

use crate::{
    builds::metadata::{BuildMetadata, clean_text},
    metrics::{ActionEnd, BuildCallTotals, BuildCalls, unix_ms},
};
use base::digest::{Digest, HASH_BYTES};
use foldhash::{HashMap, quality::RandomState};
use net::protocol::reapi::digest_function_to_proto;
use proto::node::{
    BuildAction, BuildSummary, FailedDownload, RefusedCalls, StoredBuild, StoredTarget,
    build_action::Lookup,
};
use std::{hash::BuildHasher, time::SystemTime};

/// Targets that are told apart, each kind of their actions for itself.
const TARGETS_MAX: usize = 10_000;
/// Kinds that are told apart among the other targets.
const OTHER_KINDS_MAX: usize = 100;
/// The name of what is beyond these limits.
const OTHERS: &str = "(others)";
/// Actions that are remembered by their digest.
const ACTIONS_MAX: usize = 20_000;
/// What a target and an action take of the memory besides their texts and the list of actions,
/// about, in bytes.
const TARGET_BYTES: usize = 300;
const ACTION_BYTES: usize = 150;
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
    /// Places in the actions of a target.
    actions: HashMap<(usize, [u8; HASH_BYTES]), usize>,
}

impl From<StoredBuild> for BuildRecord {
    fn from(stored: StoredBuild) -> Self {
        let mut record = Self { stored, ..Self::default() };
        for (place, target) in record.stored.targets.iter().enumerate() {
            let key = record.hasher.hash_one((&*target.target, &*target.mnemonic));
            record.places.insert(key, place);
            for (at, action) in target.actions.iter().enumerate() {
                if let Ok(hash) = action.hash.as_slice().try_into() {
                    record.actions.insert((place, hash), at);
                }
            }
        }
        record
    }
}

impl BuildRecord {
    /// A build that begins with these calls.
    pub(super) fn new(metadata: &BuildMetadata<'_>, calls: &BuildCalls) -> Self {
        let summary = BuildSummary {
            id: metadata.invocation.to_string(),
            tool: format!("{} {}", metadata.tool, metadata.tool_version).trim().to_owned(),
            client: calls.client.map(|client| client.to_string()).unwrap_or_default(),
            started_ms: i64::MAX,
            ..BuildSummary::default()
        };
        Self {
            stored: StoredBuild { summary: Some(summary), ..StoredBuild::default() },
            ..Self::default()
        }
    }

    /// What it takes of the memory, about.
    pub(super) fn memory_bytes(&self) -> usize {
        let bytes_of_action = |action: &BuildAction| {
            ACTION_BYTES + action.error.capacity() + action.output.capacity()
        };
        let bytes_of_target = |target: &StoredTarget| {
            let actions: usize = target.actions.iter().map(bytes_of_action).sum();
            let list = target.actions.capacity() * size_of::<BuildAction>();
            TARGET_BYTES + target.target.capacity() + target.mnemonic.capacity() + list + actions
        };
        let downloads = self.stored.failed_downloads.iter();
        let downloads = downloads.map(|one| one.url.capacity() + one.reason.capacity());
        self.stored.targets.iter().map(bytes_of_target).chain(downloads).sum()
    }

    /// Adds what calls with the same headers did since they were last added.
    pub(crate) fn add_calls(
        &mut self,
        metadata: &BuildMetadata<'_>,
        calls: &BuildCalls,
        new: BuildCallTotals,
    ) {
        let ended_ms = calls.ended_unix_ms();
        self.extend_to(ended_ms);
        self.stored.accepted_calls += new.accepted;
        if new.refused > 0
            && let Some(refusal) = calls.refusal()
        {
            self.add_refusals(refusal, new.refused);
        }
        // Anybody can send calls that are refused. If their targets were told apart, they would
        // fill the history, and push out other builds.
        let is_stranger = self.stored.accepted_calls == 0 && new.hits + new.misses == 0;
        let place = match is_stranger {
            true => self.place_of("", ""),
            false => self.place_of(&metadata.target, &metadata.mnemonic),
        };
        let target = &mut self.stored.targets[place];
        target.hits += new.hits;
        target.misses += new.misses;
        target.received_bytes += new.received_bytes;
        target.sent_bytes += new.sent_bytes;
        let Some((digest, instance)) = calls.action().filter(|_| new.hits + new.misses > 0) else {
            return;
        };
        self.set_instance(instance);
        if metadata.has_action
            && let Some(action) = self.action_mut(place, digest)
            && action.lookup() == Lookup::Unknown
        {
            action.set_lookup(if new.hits > 0 { Lookup::Hit } else { Lookup::Miss });
            action.looked_up_ms = ended_ms;
        }
    }

    pub(crate) fn add_action_end(&mut self, metadata: &BuildMetadata<'_>, end: &ActionEnd) {
        self.extend_to(end.ended_ms);
        self.set_instance(&end.instance);
        let place = self.place_of(&metadata.target, &metadata.mnemonic);
        let target = &mut self.stored.targets[place];
        match end.lookup {
            Some(Lookup::Hit) => target.execute_hits += 1,
            Some(_) => target.execute_misses += 1,
            None => {}
        }
        let Some(action) = self.action_mut(place, &end.action) else { return };
        if action.lookup() == Lookup::Unknown
            && let Some(lookup) = end.lookup
        {
            action.set_lookup(lookup);
            action.looked_up_ms = end.ended_ms;
        }
        action.stored |= end.is_stored;
        action.exit_code = end.exit_code;
        action.error = clean_text(&end.error).into_owned();
        if metadata.target.is_empty() {
            action.output = clean_text(&end.output).into_owned();
        }
        if end.lookup != Some(Lookup::Hit) {
            let run_ms = i64::try_from(end.run_time.as_millis()).unwrap_or(i64::MAX);
            let since_lookup = match action.looked_up_ms {
                0 => 0,
                looked_up => end.ended_ms - looked_up,
            };
            let run_ms = if run_ms > 0 { run_ms } else { since_lookup };
            action.run_ms = u64::try_from(run_ms).unwrap_or_default();
        }
    }

    /// The texts of `download` are short and printable.
    pub(crate) fn add_failed_download(&mut self, instance: &str, download: FailedDownload) {
        self.extend_to(unix_ms(SystemTime::now()));
        self.set_instance(instance);
        self.summary_mut().failed_download_count += download.count;
        let failed = &mut self.stored.failed_downloads;
        if let Some(known) = failed.iter_mut().find(|known| known.url == download.url) {
            known.count += download.count;
        } else if failed.len() < FAILED_DOWNLOADS_MAX {
            failed.push(download);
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

    fn set_instance(&mut self, instance: &str) {
        let summary = self.summary_mut();
        if summary.instance_name.is_empty() && !instance.is_empty() {
            summary.instance_name = clean_text(instance).into_owned();
        }
    }

    fn add_refusals(&mut self, refusal: &RefusedCalls, count: u64) {
        let refused = &mut self.stored.refused;
        let is_same = |known: &RefusedCalls| {
            (&known.method, &known.status) == (&refusal.method, &refusal.status)
        };
        // Messages may differ in a name alone. The first one is enough.
        if let Some(known) = refused.iter_mut().find(|known| is_same(known)) {
            known.count += count;
        } else if refused.len() < REFUSALS_MAX {
            let message = clean_text(&refusal.message).into_owned();
            refused.push(RefusedCalls { message, count, ..refusal.clone() });
        }
    }

    /// The place for the actions of one kind of a target.
    fn place_of(&mut self, target: &str, mnemonic: &str) -> usize {
        if let Some(&place) = self.places.get(&self.hasher.hash_one((target, mnemonic))) {
            return place;
        }
        let has_room = |target: &str, mnemonic: &str, targets_max: usize| {
            let is_known = || self.places.contains_key(&self.hasher.hash_one((target, mnemonic)));
            self.stored.targets.len() < targets_max || is_known()
        };
        let (target, mnemonic) = if has_room(target, mnemonic, TARGETS_MAX) {
            (target, mnemonic)
        } else if has_room(OTHERS, mnemonic, TARGETS_MAX + OTHER_KINDS_MAX) {
            (OTHERS, mnemonic)
        } else {
            (OTHERS, OTHERS)
        };
        let targets = &mut self.stored.targets;
        *self.places.entry(self.hasher.hash_one((target, mnemonic))).or_insert_with(|| {
            let (target, mnemonic) = (target.to_owned(), mnemonic.to_owned());
            targets.push(StoredTarget { target, mnemonic, ..StoredTarget::default() });
            targets.len() - 1
        })
    }

    /// `None` for a new action beyond the limit.
    fn action_mut(&mut self, place: usize, digest: &Digest) -> Option<&mut BuildAction> {
        let has_room = self.actions.len() < ACTIONS_MAX;
        let actions = &mut self.stored.targets[place].actions;
        let at = match self.actions.get(&(place, *digest.hash())) {
            Some(&at) => at,
            None if !has_room => return None,
            None => {
                let (hash, size_bytes) = (digest.hash().to_vec(), digest.size());
                self.actions.insert((place, *digest.hash()), actions.len());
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
    use std::time::Duration;

    fn metadata<'a>(target: &'a str, mnemonic: &'a str) -> BuildMetadata<'a> {
        let (target, mnemonic) = (target.into(), mnemonic.into());
        BuildMetadata { target, mnemonic, ..BuildMetadata::default() }
    }

    fn end(action: &[u8], lookup: Option<Lookup>) -> ActionEnd {
        ActionEnd {
            action: Digest::of(action),
            instance: String::new(),
            output: String::new(),
            lookup,
            is_stored: lookup.is_none(),
            run_time: Duration::ZERO,
            exit_code: 0,
            error: String::new(),
            ended_ms: 1_000,
        }
    }

    #[test]
    fn targets_and_actions_beyond_the_limits_are_counted_together() {
        let mut record = BuildRecord::default();
        for number in 0..TARGETS_MAX + 1000 {
            let (target, mnemonic) = (format!("//:{number}"), format!("Kind{}", number % 500));
            let end = end(target.as_bytes(), Some(Lookup::Miss));
            record.add_action_end(&metadata(&target, &mnemonic), &end);
        }
        let targets = &record.stored.targets;
        assert_eq!(targets.len(), TARGETS_MAX + OTHER_KINDS_MAX + 1);
        assert_eq!(targets.last().unwrap().mnemonic, OTHERS);
        let misses: u64 = targets.iter().map(|target| target.execute_misses).sum();
        assert_eq!(misses, TARGETS_MAX as u64 + 1000);
        for number in 0..ACTIONS_MAX {
            let end = end(&number.to_be_bytes(), Some(Lookup::Miss));
            record.add_action_end(&metadata("//:1", "Kind1"), &end);
        }
        let actions = record.stored.targets.iter().map(|target| target.actions.len());
        assert_eq!(actions.sum::<usize>(), ACTIONS_MAX);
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
        assert_eq!((target.execute_hits, target.execute_misses), (1, 1));
        let [one, two] = &*target.actions else { panic!("{:?}", target.actions) };
        assert_eq!((one.lookup(), one.stored, one.run_ms), (Lookup::Miss, true, 3_500));
        assert_eq!((two.lookup(), two.run_ms), (Lookup::Hit, 0));
    }
}
