//! The history of builds: what each found in the cache, what was slow, failed or was refused.
//!
//! 1. `metrics/build_calls.rs` counts calls on the core that serves them.
//! 2. [`BuildHistory`] collects the counts twice a second, when a core has many, and when
//!    somebody asks.
//! 3. `record.rs` adds them to the build that the request metadata names.
//! 4. `files.rs` keeps the build in the directory of the store.
//! 5. `report.rs` answers questions.
//!
//! All of it runs on threads that may block, so that no core waits for it.

mod files;
mod metadata;
mod record;
pub mod report;

use crate::{
    builds::{files::BuildFiles, metadata::BuildMetadata, record::BuildRecord},
    metrics::{BuildCallMetrics, BuildCallTotals, BuildCalls, BuildEvent},
};
use net::protocol::reapi::decode_binary_header;
use proto::node::{BuildReport, BuildSummary, StoredBuild, TargetAction};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};
use tokio::runtime::Handle;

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
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Bytes of the builds in memory. The others are in their files alone,
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// and so are those whose last call was so long ago.
const MEMORY_TIME: Duration = Duration::from_secs(60);
/// Actions in one answer.
const ACTIONS_MAX: usize = 2000;

/// The builds of this node. Clones share them.
#[derive(Clone)]
pub struct BuildHistory {
    builds: Arc<Mutex<Builds>>,
    calls: BuildCallMetrics,
    runtime: Handle,
}

/// The builds, in the order of their first calls.
struct Builds {
    calls: BuildCallMetrics,
    files: BuildFiles,
    known: Vec<KnownBuild>,
    is_loaded: bool,
    /// Counters that may still grow, and what was read of them before.
    growing: Vec<(Arc<BuildCalls>, BuildCallTotals)>,
}

struct KnownBuild {
    /// As it was when the build was last written. The ID never changes.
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
    pub fn open(calls: BuildCallMetrics, directory: PathBuf, runtime: Handle) -> Self {
        let files = BuildFiles::new(directory);
        let (known, growing) = (Vec::new(), Vec::new());
        let builds = Builds { calls: calls.clone(), files, known, is_loaded: false, growing };
        Self { builds: Arc::new(Mutex::new(builds)), calls, runtime }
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

    /// The latest build whose ID begins so.
    pub async fn find(&self, id: String) -> Option<BuildReport> {
        self.ask(move |builds| {
            let known = builds.known.iter().rev();
            let exact = known.clone().find(|build| build.summary.id == id);
            let build = exact.or_else(|| known.clone().find(|one| one.summary.id.starts_with(&id)));
            builds.read(build?, report::report)
        })
        .await
    }

    /// The actions of a target, those of the latest build first.
    pub async fn actions_of(&self, target: String) -> Vec<TargetAction> {
        let target: Arc<str> = target.into();
        let mut actions = Vec::new();
        // Most builds have to be read from their files. Others may ask between two of them.
        for BuildSummary { id, .. } in self.latest(0).await {
            let target = target.clone();
            let found = self.ask(move |builds| {
                let build = builds.known.iter().find(|build| build.summary.id == id)?;
                builds.read(build, |one| report::actions_of(one, &target))
            });
            actions.extend(found.await.unwrap_or_default());
            if actions.len() >= ACTIONS_MAX {
                break;
            }
        }
        actions.truncate(ACTIONS_MAX);
        actions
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
        // A thread runs on the CPUs of the one that starts it, which must be no data core.
        let answer = self.runtime.spawn(async move { tokio::task::spawn_blocking(answer).await });
        answer.await.flatten().unwrap_or_default()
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
        let (mut ended, mut failed_downloads) = (Vec::new(), Vec::new());
        for event in self.calls.take() {
            match event {
                BuildEvent::Calls(calls) => self.growing.push((calls, BuildCallTotals::default())),
                BuildEvent::ActionEnded(calls, end) => ended.push((calls, end)),
                BuildEvent::DownloadFailed { calls, instance, download } => {
                    failed_downloads.push((calls, instance, *download));
                }
            }
        }
        let mut growing = std::mem::take(&mut self.growing);
        growing.retain_mut(|(calls, read_before)| {
            // Asked first, so that no call ends between the two.
            let is_complete = Arc::get_mut(calls).is_some();
            let (calls, totals) = (&**calls, calls.totals());
            if totals != *read_before {
                let new = totals - std::mem::replace(read_before, totals);
                self.change_build(calls, |build, metadata| build.add_calls(metadata, calls, new));
            }
            !is_complete
        });
        self.growing = growing;
        for (calls, end) in ended {
            self.change_build(&calls, |build, metadata| build.add_action_end(metadata, &end));
        }
        for (calls, instance, download) in failed_downloads {
            self.change_build(&calls, |build, _| build.add_failed_download(&instance, download));
        }
        let lost = self.calls.take_lost();
        if lost > 0 {
            tracing::warn!(
                lost,
                "some calls were not counted in their builds: they arrived too quickly"
            );
        }
    }

    /// Changes the record of the build that these calls name.
    fn change_build(
        &mut self,
        calls: &BuildCalls,
        change: impl FnOnce(&mut BuildRecord, &BuildMetadata<'_>),
    ) {
        let encoded = decode_binary_header(&calls.metadata);
        let Some(metadata) = encoded.as_deref().and_then(BuildMetadata::decode) else { return };
        let is_same = |build: &KnownBuild| build.summary.id == metadata.invocation;
        let at = self.known.iter().rposition(is_same).unwrap_or_else(|| {
            let id = metadata.invocation.to_string();
            self.known.push(KnownBuild::new(BuildSummary { id, ..BuildSummary::default() }));
            self.forget_oldest();
            self.known.len() - 1
        });
        let build = &mut self.known[at];
        let stored = || self.files.read(&metadata.invocation).map(BuildRecord::from);
        let new = || BuildRecord::new(&metadata, calls);
        let record = build.record.get_or_insert_with(|| stored().unwrap_or_else(new));
        change(record, &metadata);
        build.is_accepted = record.stored.accepted_calls > 0;
        (build.is_changed, build.changed) = (true, Instant::now());
    }

    /// Writes the builds that have changed: all of them, or those for which it is time.
    fn save(&mut self, all: bool) {
        let mut memory_bytes = 0;
        for build in self.known.iter_mut().rev() {
            let Some(record) = &build.record else { continue };
            memory_bytes += record.memory_bytes();
            let is_over = memory_bytes > MEMORY_BYTES_MAX;
            let quiet = build.changed.elapsed();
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
        self.files.remove(&build.summary.id);
    }

    /// Reads a build, from its file if it is not in memory.
    fn read<T>(&self, build: &KnownBuild, read: impl FnOnce(&StoredBuild) -> T) -> Option<T> {
        match &build.record {
            Some(record) => Some(read(&record.stored)),
            None => self.files.read(&build.summary.id).as_ref().map(read),
        }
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
