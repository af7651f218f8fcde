//! The history of builds: what each found in the cache, what was slow, failed or was refused.
//!
//! 1. `metrics/build_log.rs` logs calls on the core that serves them.
//! 2. [`BuildHistory`] collects the logs twice a second, when a core has many, and when
//!    somebody asks.
//! 3. `record.rs` adds them to the build that the instance and the request metadata name.
//! 4. `files.rs` keeps the build in the directory of the store.
//! 5. `report.rs` answers questions, and `explain` finds the root causes of misses.
//!
//! All of it runs on threads that may block, so that no core waits for it.

pub mod explain;
mod files;
pub mod label;
mod metadata;
mod record;
pub mod report;

use crate::{
    blocking::run_blocking,
    builds::{
        files::BuildFiles,
        metadata::{BuildMetadata, clean_text},
        record::BuildRecord,
    },
    metrics::{BuildLogs, CallLog, CallOrigin, LoggedCalls, are_same},
};
use base::digest::Digest;
use config::text::is_same_text;
use net::protocol::reapi::decode_binary_header_into;
use prost::Message;
use proto::node::{BuildReport, BuildSummary, StoredBuild, TargetAction, build_action::Lookup};
use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{HashMap, HashSet},
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};
use tokio::{runtime::Handle, sync::Semaphore};

/// A core keeps its counts for so long at most.
const COLLECT_INTERVAL: Duration = Duration::from_millis(500);
/// A build is written when its last call was so long ago,
const QUIET_TIME: Duration = Duration::from_secs(2);
/// and meanwhile at most so often.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// Builds that are remembered.
const BUILDS_MAX: usize = 500;
/// Of them, builds all of whose calls were refused. Anybody can send such calls, and they must not
/// push out the others.
const REFUSED_BUILDS_MAX: usize = 20;
/// Bytes of all files.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Bytes of the finished builds in memory. The others are only in their files.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The same limit for running builds, which would have to be read again at their next call.
const RUNNING_MEMORY_BYTES_MAX: usize = 512 << 20;
/// A build leaves the memory this long after its last call.
const MEMORY_TIME: Duration = Duration::from_secs(60);
/// Builds that are explained concurrently. Further requests wait.
const ANALYSES_MAX: usize = 2;
/// Actions of one instance in one response.
const ACTIONS_MAX: usize = 2000;

/// Identifies a build. Clients choose the ID, so builds in different instances may share it.
#[derive(Clone, Copy, Debug, Eq)]
pub struct BuildKey<'a> {
    pub id: &'a str,
    /// `None` for calls that belong to no instance; see `BuildSummary.without_instance`.
    pub instance: Option<&'a str>,
}

impl PartialEq for BuildKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && are_same(self.instance, other.instance, is_same_text)
    }
}

impl<'a> BuildKey<'a> {
    pub fn of(build: &'a BuildSummary) -> Self {
        Self { id: &build.id, instance: (!build.without_instance).then_some(&build.instance_name) }
    }

    /// A summary that has only this key.
    pub fn to_summary(self) -> BuildSummary {
        BuildSummary {
            id: self.id.to_owned(),
            instance_name: self.instance.unwrap_or_default().to_owned(),
            without_instance: self.instance.is_none(),
            ..BuildSummary::default()
        }
    }
}

/// The name of an instance in records: short and printable, and different for each instance.
fn recorded_instance(instance: &str) -> Cow<'_, str> {
    match clean_text(instance) {
        clean @ Cow::Borrowed(_) => clean,
        clean if clean == instance => clean,
        clean => format!("{clean}#{:016x}", Digest::of(instance.as_bytes()).hash_prefix()).into(),
    }
}

/// The builds of this node. Clones share them.
#[derive(Clone)]
pub struct BuildHistory {
    builds: Arc<Mutex<Builds>>,
    calls: BuildLogs,
    runtime: Handle,
    /// Permits for `explain`.
    analyses: Arc<Semaphore>,
}

/// The builds, in the order of their first calls.
struct Builds {
    calls: BuildLogs,
    files: BuildFiles,
    known: Vec<KnownBuild>,
    is_loaded: bool,
}

enum RecordPlace<T> {
    Memory(T),
    File(PathBuf),
}

struct KnownBuild {
    /// As it was when the build was last written. The key never changes.
    summary: BuildSummary,
    /// Whether a call was not refused.
    is_accepted: bool,
    /// `None` while only the file has it.
    record: Option<BuildRecord>,
    file_bytes: u64,
    /// Since the file was written.
    is_changed: bool,
    changed: Instant,
    saved: Instant,
}

impl BuildHistory {
    /// `runtime`: of the control core.
    pub fn open(calls: BuildLogs, directory: PathBuf, runtime: Handle) -> Self {
        let files = BuildFiles::new(directory);
        let builds = Builds { calls: calls.clone(), files, known: Vec::new(), is_loaded: false };
        Self {
            builds: Arc::new(Mutex::new(builds)),
            calls,
            runtime,
            analyses: Arc::new(Semaphore::new(ANALYSES_MAX)),
        }
    }

    /// Collects counts as long as it is polled.
    pub async fn run(self) {
        loop {
            let collect_when_due = async {
                loop {
                    self.calls.wait_until_due().await;
                    self.ask(|_| ()).await;
                }
            };
            let _ = tokio::time::timeout(COLLECT_INTERVAL, collect_when_due).await;
            self.ask(|builds| builds.save(false)).await;
        }
    }

    /// Writes what has changed, before the node ends.
    pub async fn save(&self) {
        self.ask(|builds| builds.save(true)).await;
    }

    /// The latest builds; `count` 0 for all.
    pub(crate) async fn latest(&self, count: usize) -> Vec<BuildSummary> {
        let count = if count == 0 { usize::MAX } else { count };
        let summaries = move |builds: &mut Builds| {
            builds.known.iter().rev().take(count).map(KnownBuild::summary).collect()
        };
        self.ask(summaries).await
    }

    /// What this node has recorded of a build.
    pub async fn report(&self, key: BuildKey<'_>) -> Option<BuildReport> {
        self.read(key, report::report).await
    }

    /// The actions of a target, those of the latest build first.
    pub async fn actions_of(&self, target: String) -> Vec<TargetAction> {
        let target: Arc<str> = target.into();
        let (mut actions, mut counts) = (Vec::new(), HashMap::new());
        for build in self.latest(0).await {
            let count: &mut usize = counts.entry(build.instance_name.clone()).or_default();
            if *count < ACTIONS_MAX {
                let target = target.clone();
                let found =
                    self.read(BuildKey::of(&build), move |one| report::actions_of(one, &target));
                let mut found = found.await.unwrap_or_default();
                found.truncate(ACTIONS_MAX - *count);
                *count += found.len();
                actions.extend(found);
            }
        }
        actions
    }

    /// The builds that had a cache hit on one of these actions at this node, the latest first.
    /// `instance`: `None` for all.
    pub async fn builds_with_hits(
        &self,
        actions: HashSet<Digest>,
        instance: Option<String>,
    ) -> Vec<BuildSummary> {
        let (actions, mut found) = (Arc::new(actions), Vec::new());
        let instance = instance.as_deref().map(recorded_instance);
        for build in self.latest(0).await {
            if actions.is_empty()
                || build.counts.as_ref().is_none_or(|counts| counts.hits == 0)
                || instance.as_ref().is_some_and(|name| *name != build.instance_name)
            {
                continue;
            }
            let actions = actions.clone();
            let has_hit = move |stored: &StoredBuild| {
                let all = stored.targets.iter().flat_map(|target| &target.actions);
                let hits = all.filter(|action| action.lookup() == Lookup::Hit);
                hits.filter_map(report::action_digest).any(|digest| actions.contains(&digest))
            };
            if self.read(BuildKey::of(&build), has_hit).await == Some(true) {
                found.push(build);
            }
        }
        found
    }

    /// This node's record of a build: an encoded `StoredBuild`.
    pub(crate) async fn encoded_record(&self, key: BuildKey<'_>) -> Option<Vec<u8>> {
        match self.locate(key, Message::encode_to_vec).await? {
            RecordPlace::Memory(encoded) => Some(encoded),
            RecordPlace::File(path) => self.run_blocking(move || fs::read(path).ok()).await,
        }
    }

    /// Reads a build. Its file is read without the lock, so that counts are collected meanwhile.
    async fn read<T: Send + 'static>(
        &self,
        key: BuildKey<'_>,
        read: impl FnOnce(&StoredBuild) -> T + Clone + Send + 'static,
    ) -> Option<T> {
        match self.locate(key, read.clone()).await? {
            RecordPlace::Memory(value) => Some(value),
            RecordPlace::File(path) => {
                let stored = move || StoredBuild::decode(&*fs::read(path).ok()?).ok();
                self.run_blocking(move || stored().as_ref().map(read)).await
            }
        }
    }

    /// Applies `read` to a build that is in memory, and otherwise returns the path of its file.
    async fn locate<T: Send + 'static>(
        &self,
        key: BuildKey<'_>,
        read: impl FnOnce(&StoredBuild) -> T + Send + 'static,
    ) -> Option<RecordPlace<T>> {
        let wanted = key.to_summary();
        self.ask(move |builds| {
            let key = BuildKey::of(&wanted);
            Some(match &builds.known.iter().find(|build| build.key() == key)?.record {
                Some(record) => RecordPlace::Memory(read(&record.stored)),
                None => RecordPlace::File(builds.files.path(key)),
            })
        })
        .await
    }

    /// Asks on another thread, after it has collected what the cores have counted. Empty where the
    /// node stops.
    async fn ask<T: Default + Send + 'static>(
        &self,
        question: impl FnOnce(&mut Builds) -> T + Send + 'static,
    ) -> T {
        let builds = self.builds.clone();
        let answer = move || {
            let mut builds = builds.lock().unwrap_or_else(PoisonError::into_inner);
            builds.collect();
            question(&mut builds)
        };
        self.run_blocking(answer).await
    }

    /// Runs `answer` on a thread that may block. Empty where the node stops.
    async fn run_blocking<T: Default + Send + 'static>(
        &self,
        answer: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        run_blocking(&self.runtime, answer).await.unwrap_or_default()
    }
}

impl Builds {
    /// Reads the builds of earlier processes.
    fn load(&mut self) {
        let mut earlier = Vec::new();
        self.files.read_all(|stored, file_bytes| {
            let is_accepted = stored.accepted_calls > 0;
            let summary = report::summarize(&stored);
            earlier.push(KnownBuild { is_accepted, file_bytes, ..KnownBuild::new(summary) });
        });
        earlier.sort_by_key(|build| build.summary.started_ms);
        self.known = earlier;
        self.forget_oldest();
    }

    /// Adds what the cores have counted to the builds.
    fn collect(&mut self) {
        if !std::mem::replace(&mut self.is_loaded, true) {
            self.load();
        }
        let logs = self.calls.take();
        let all = || logs.iter().flat_map(CallLog::iter);
        self.change_builds(all(), BuildRecord::add_calls);
        // After all counts, because another core may have looked the action up.
        self.change_builds(all().filter(|calls| calls.event.is_some()), BuildRecord::add_event);
        let lost: u64 = logs.iter().map(|log| log.lost).sum();
        if lost > 0 {
            tracing::warn!(
                lost,
                "some calls were not counted in their builds: they arrived too quickly"
            );
        }
    }

    /// Changes the records of the builds that these calls name.
    fn change_builds<'a>(
        &mut self,
        all: impl Iterator<Item = LoggedCalls<'a>>,
        change: impl Fn(&mut BuildRecord, &BuildMetadata<'_>, LoggedCalls<'_>),
    ) {
        let (now, mut buffer) = (Instant::now(), Vec::new());
        let mut previous: Option<(&CallOrigin, usize)> = None;
        for calls in all {
            let encoded = decode_binary_header_into(calls.metadata, &mut buffer);
            let Some(metadata) = encoded.and_then(BuildMetadata::decode) else { continue };
            let same = previous.filter(|&(origin, at)| {
                std::ptr::eq(origin, calls.origin)
                    && self.known[at].summary.id == metadata.invocation
            });
            let at = same.map_or_else(|| self.find_or_add(calls.origin, &metadata), |(_, at)| at);
            previous = Some((calls.origin, at));
            let build = &mut self.known[at];
            let record = build.record.get_or_insert_with(|| {
                let key = BuildKey::of(&build.summary);
                let stored = self.files.read(key).map(BuildRecord::from);
                stored.unwrap_or_else(|| BuildRecord::new(key, &metadata, calls.origin))
            });
            change(record, &metadata, calls);
            build.is_accepted = record.stored.accepted_calls > 0;
            (build.is_changed, build.changed) = (true, now);
        }
    }

    /// The position of the build that calls name.
    fn find_or_add(&mut self, origin: &CallOrigin, metadata: &BuildMetadata<'_>) -> usize {
        let instance = self.instance_of(origin, &metadata.invocation);
        let key = BuildKey { id: &metadata.invocation, instance: instance.as_deref() };
        self.known.iter().rposition(|build| build.key() == key).unwrap_or_else(|| {
            self.known.push(KnownBuild::new(key.to_summary()));
            self.forget_oldest();
            self.known.len() - 1
        })
    }

    /// The instance whose record calls change. It is one where the caller has a permission. Calls
    /// that were refused before their instance was read join the caller's build with this ID.
    fn instance_of<'a>(&self, origin: &'a CallOrigin, id: &str) -> Option<Cow<'a, str>> {
        let caller = origin.caller.as_ref()?;
        let is_permitted = |instance: &&str| caller.check_any_permission(Some(instance)).is_ok();
        if let Some(instance) = origin.instance.as_deref().filter(is_permitted) {
            return Some(recorded_instance(instance));
        }
        let builds = self.known.iter().rev().filter(|build| build.summary.id == id);
        let instance = builds.filter_map(|build| build.key().instance).find(is_permitted)?;
        Some(instance.to_owned().into())
    }

    /// Writes the builds that have changed: all of them, or those for which it is time.
    fn save(&mut self, all: bool) {
        let mut in_memory: Vec<_> =
            self.known.iter_mut().filter(|one| one.record.is_some()).collect();
        in_memory.sort_by_key(|build| Reverse(build.changed));
        let mut memory_bytes = 0;
        for build in in_memory {
            memory_bytes += build.record.as_ref().map_or(0, BuildRecord::memory_bytes);
            let quiet = build.changed.elapsed();
            let is_over = memory_bytes > RUNNING_MEMORY_BYTES_MAX
                || memory_bytes > MEMORY_BYTES_MAX && quiet >= SAVE_INTERVAL;
            let is_due = quiet >= QUIET_TIME || build.saved.elapsed() >= SAVE_INTERVAL;
            if build.is_changed && (all || is_over || is_due) {
                build.save(&self.files);
            }
            if is_over || quiet >= MEMORY_TIME {
                build.record = None;
            }
        }
        self.forget_oldest();
    }

    /// Keeps the history within its limits.
    fn forget_oldest(&mut self) {
        let refused = self.known.iter().filter(|build| !build.is_accepted).count();
        if refused > REFUSED_BUILDS_MAX
            && let Some(oldest) = self.known.iter().position(|build| !build.is_accepted)
        {
            self.forget(oldest);
        }
        let mut bytes: u64 = self.known.iter().map(|build| build.file_bytes).sum();
        while self.known.len() > BUILDS_MAX || bytes > FILE_BYTES_MAX {
            bytes -= self.known[0].file_bytes;
            self.forget(0);
        }
    }

    fn forget(&mut self, at: usize) {
        let build = self.known.remove(at);
        self.files.remove(build.key());
    }
}

impl KnownBuild {
    /// A build of which only the summary is known.
    fn new(summary: BuildSummary) -> Self {
        let now = Instant::now();
        Self {
            summary,
            is_accepted: false,
            record: None,
            file_bytes: 0,
            is_changed: false,
            changed: now,
            saved: now,
        }
    }

    fn key(&self) -> BuildKey<'_> {
        BuildKey::of(&self.summary)
    }

    fn summary(&self) -> BuildSummary {
        let current = self.record.as_ref().map(|record| report::summarize(&record.stored));
        current.unwrap_or_else(|| self.summary.clone())
    }

    fn save(&mut self, files: &BuildFiles) {
        let Some(record) = &self.record else { return };
        match files.write(&record.stored) {
            Ok(bytes) => self.file_bytes = bytes,
            Err(error) => tracing::warn!(%error, "the history of a build can't be written"),
        }
        self.summary = report::summarize(&record.stored);
        (self.is_changed, self.saved) = (false, Instant::now());
    }
}
