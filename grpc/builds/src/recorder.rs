//! Adds the calls that the data cores have logged to the records of running builds, and saves these
//! to the store. All functions block.

use crate::{
    calls::{
        BuildKey, BuildLogs, CallLog, CallOrigin, LoggedCalls, filter, metadata::BuildMetadata,
        record::BuildRecord, recorded_instance, report::summarize,
    },
    printed_actions::PrintedActions,
    store::{BuildStore, REFUSED_BUILDS_MAX},
};
use base::{digest::Digest, log_limiter::LogLimiter};
use foldhash::HashMap;
use parking_lot::{Mutex, MutexGuard};
use proto::node::{BuildSummary, CallFilter, StoredBuild};
use protocol::reapi::decode_binary_header_into;
use std::{
    borrow::Cow,
    cmp::Reverse,
    sync::Arc,
    time::{Duration, Instant},
};

/// A record is saved when its last call was this long ago,
const QUIET_TIME: Duration = Duration::from_secs(2);
/// and meanwhile at this interval.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// A record leaves the memory this long after its last call.
const MEMORY_TIME: Duration = Duration::from_secs(60);
const HANDOVER_WAIT: Duration = Duration::from_secs(1);
/// Records in memory.
const BUILDS_MAX: usize = 2000;
/// Bytes of the finished builds in memory.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The same limit for running builds, which would have to be read again at their next call.
const RUNNING_MEMORY_BYTES_MAX: usize = 512 << 20;

pub(crate) struct Recorder {
    calls: BuildLogs,
    store: Arc<BuildStore>,
    builds: Mutex<LiveBuilds>,
    started: Instant,
    warnings: LogLimiter,
}

#[derive(Default)]
struct LiveBuilds {
    /// Set once another recorder has taken over.
    has_moved: bool,
    all: Vec<LiveBuild>,
    /// Positions in `all`.
    by_id: HashMap<Box<str>, Vec<usize>>,
}

struct LiveBuild {
    record: BuildRecord,
    /// Since it was saved.
    is_changed: bool,
    changed: Instant,
    saved: Instant,
}

impl LiveBuild {
    fn key(&self) -> BuildKey<'_> {
        let summary = self.record.stored.summary.as_ref();
        summary.map_or(BuildKey { id: "", instance: None }, BuildKey::of)
    }
}

impl LiveBuilds {
    fn positions(&self, id: &str) -> impl DoubleEndedIterator<Item = usize> + use<'_> {
        self.by_id.get(id).into_iter().flatten().copied()
    }

    fn find(&self, key: BuildKey<'_>) -> Option<usize> {
        self.positions(key.id).find(|&at| self.all[at].key() == key)
    }

    fn add(&mut self, build: LiveBuild) -> usize {
        self.by_id.entry(build.key().id.into()).or_default().push(self.all.len());
        self.all.push(build);
        self.all.len() - 1
    }
}

impl Recorder {
    pub(crate) fn new(calls: BuildLogs, store: Arc<BuildStore>) -> Self {
        let warnings = LogLimiter::default();
        Self { calls, store, builds: Mutex::default(), started: Instant::now(), warnings }
    }

    /// Takes the running builds from the recorder of the former state disk, unless that hangs.
    pub(crate) fn take_over(&self, former: &Self) {
        let mut former = loop {
            match former.builds.try_lock_for(HANDOVER_WAIT) {
                Some(builds) => break builds,
                None if former.store.root.is_retired() => return,
                None => {}
            }
        };
        let moved = LiveBuilds { has_moved: true, ..LiveBuilds::default() };
        let mut builds = std::mem::replace(&mut *former, moved);
        builds.all.iter_mut().for_each(|build| build.is_changed = true);
        *self.builds.lock() = builds;
    }

    pub(crate) fn collect(&self) {
        drop(self.current());
    }

    pub(crate) fn save_due(&self) {
        self.save(&mut self.current(), false);
    }

    /// The actions that were found to have printed since the last call.
    pub(crate) fn take_printed(&self) -> Vec<PrintedActions> {
        let take = |build: &mut LiveBuild| {
            let actions =
                Some(std::mem::take(&mut build.record.printed)).filter(|it| !it.is_empty())?;
            let key = build.key();
            Some(PrintedActions {
                id: key.id.to_owned(),
                instance: key.instance?.to_owned(),
                actions,
            })
        };
        self.builds.lock().all.iter_mut().filter_map(take).collect()
    }

    /// A record that has left the memory stays as it is, which only costs reads later.
    pub(crate) fn mark_harmless(&self, key: BuildKey<'_>, actions: &[Digest]) {
        let mut builds = self.builds.lock();
        if let Some(at) = builds.find(key).filter(|_| !actions.is_empty()) {
            builds.all[at].record.mark_harmless(actions);
            builds.all[at].is_changed = true;
        }
    }

    pub(crate) fn save_all(&self) {
        self.save(&mut self.current(), true);
        // The next start imports the files if this fails.
        let _ = self.store.commit();
    }

    /// The matching records that differ from those in the store.
    pub(crate) fn summaries(&self, wanted: &CallFilter) -> Vec<BuildSummary> {
        let builds = self.current();
        let changed = builds.all.iter().filter(|one| one.is_changed || one.record.in_progress > 0);
        let named = changed.filter(|build| filter::matches_key(wanted, build.key()));
        let summaries = named.map(|build| summarize(&build.record.stored));
        summaries.filter(|summary| filter::matches(wanted, summary)).collect()
    }

    /// Reads a record if it is in memory. `record_id`: 0 for any.
    pub(crate) fn read<T>(
        &self,
        key: BuildKey<'_>,
        record_id: u64,
        read: impl FnOnce(&StoredBuild) -> T,
    ) -> Option<T> {
        let builds = self.current();
        let stored = &builds.all[builds.find(key)?].record.stored;
        [0, stored.summary.as_ref()?.record_id].contains(&record_id).then(|| read(stored))
    }

    /// The builds, with all calls that the cores have logged.
    fn current(&self) -> MutexGuard<'_, LiveBuilds> {
        let mut builds = self.builds.lock();
        if builds.has_moved {
            return builds;
        }
        let logs = self.calls.take();
        let all = || logs.iter().flat_map(CallLog::iter);
        self.change(&mut builds, all(), BuildRecord::add_calls);
        // After all counts, because another core may have looked the action up.
        self.change(&mut builds, all().filter(|one| one.event.is_some()), BuildRecord::add_event);
        let lost: u64 = logs.iter().map(|log| log.lost).sum();
        if lost > 0 {
            tracing::warn!(
                lost,
                "some calls were not counted in their builds: they arrived too quickly"
            );
        }
        if builds.all.len() > 2 * BUILDS_MAX {
            self.save(&mut builds, false);
        }
        builds
    }

    /// Changes the records of the builds that these calls name.
    fn change<'a>(
        &self,
        builds: &mut LiveBuilds,
        all: impl Iterator<Item = LoggedCalls<'a>>,
        change: impl Fn(&mut BuildRecord, &BuildMetadata<'_>, LoggedCalls<'_>),
    ) {
        let (now, mut buffer) = (Instant::now(), Vec::new());
        let mut previous: Option<(&CallOrigin, usize)> = None;
        for calls in all {
            let encoded = decode_binary_header_into(calls.metadata, &mut buffer);
            let Some(metadata) = encoded.and_then(BuildMetadata::decode) else { continue };
            let same = previous.filter(|&(origin, at)| {
                std::ptr::eq(origin, calls.origin) && builds.all[at].key().id == metadata.invocation
            });
            let at = match same {
                Some((_, at)) => at,
                None => self.find_or_add(builds, calls, &metadata),
            };
            previous = Some((calls.origin, at));
            let build = &mut builds.all[at];
            change(&mut build.record, &metadata, calls);
            (build.is_changed, build.changed) = (true, now);
        }
    }

    /// The position of the build that calls name.
    fn find_or_add(
        &self,
        builds: &mut LiveBuilds,
        calls: LoggedCalls<'_>,
        metadata: &BuildMetadata<'_>,
    ) -> usize {
        let instance = self.instance_of(builds, calls.origin, &metadata.invocation);
        let key = BuildKey { id: &metadata.invocation, instance: instance.as_deref() };
        builds.find(key).unwrap_or_else(|| {
            let record =
                self.store.read_record(key, 0).map(BuildRecord::from).unwrap_or_else(|_| {
                    let mut record = BuildRecord::new(key, metadata, calls.origin);
                    let summary = record.stored.summary.get_or_insert_default();
                    summary.record_id = self.store.record_id(calls.ended_ms);
                    record
                });
            let now = Instant::now();
            builds.add(LiveBuild { record, is_changed: true, changed: now, saved: now })
        })
    }

    /// The instance whose record calls change. It is one where the caller has a permission. Calls
    /// that were refused before their instance was read join the caller's build with this ID.
    fn instance_of<'a>(
        &self,
        builds: &LiveBuilds,
        origin: &'a CallOrigin,
        id: &str,
    ) -> Option<Cow<'a, str>> {
        let caller = origin.caller.as_ref()?;
        let is_permitted = |instance: &&str| caller.check_any_permission(Some(instance)).is_ok();
        if let Some(instance) = origin.instance.as_deref().filter(is_permitted) {
            return Some(recorded_instance(instance));
        }
        let live = builds.positions(id).rev().filter_map(|at| builds.all[at].key().instance);
        let instance = live.into_iter().find(is_permitted).map(str::to_owned).or_else(|| {
            self.store.instances_of_records(id).into_iter().find(|name| is_permitted(&&**name))
        });
        instance.map(Cow::Owned)
    }

    /// Saves the records that have changed: all, or those that are due. Then applies the limits.
    fn save(&self, builds: &mut LiveBuilds, all: bool) {
        let mut by_recency = std::mem::take(&mut builds.all);
        builds.by_id.clear();
        by_recency.sort_by_key(|build| Reverse(build.changed));
        let (mut memory_bytes, mut refused) = (0, 0);
        for mut build in by_recency {
            if build.record.stored.accepted_calls == 0 {
                refused += 1;
                if refused > REFUSED_BUILDS_MAX {
                    continue;
                }
            }
            memory_bytes += build.record.memory_bytes();
            let quiet = build.changed.elapsed();
            let is_finished = build.record.in_progress == 0 && quiet >= SAVE_INTERVAL;
            let is_evicted = builds.all.len() >= BUILDS_MAX
                || memory_bytes > RUNNING_MEMORY_BYTES_MAX
                || is_finished && (memory_bytes > MEMORY_BYTES_MAX || quiet >= MEMORY_TIME);
            let is_due = quiet >= QUIET_TIME && build.saved <= build.changed
                || build.saved.elapsed() >= SAVE_INTERVAL;
            if build.is_changed && (all || is_evicted || is_due) {
                let saved = self.store.save_own_record(&build.record.stored);
                (build.is_changed, build.saved) = (saved.is_err(), Instant::now());
                if let Err(error) = saved
                    && self.warnings.admit(self.started.elapsed()).is_some()
                {
                    tracing::warn!(%error, "the record of a build can't be written");
                }
            }
            if !is_evicted {
                builds.add(build);
            }
        }
    }
}
