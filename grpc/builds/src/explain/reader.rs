//! Reads build records and CAS messages for an analysis. The analysis runs on a thread that may
//! block, and waits there for reads that run on the control runtime.

use crate::{
    Builds,
    queries::{RecordedBuild, add_gaps},
};
use base::{
    blob_error::BlobError,
    digest::{Digest, digest_from_proto},
    reapi::message::{check_message_size, decode_message},
};
use bytes::Bytes;
use cache::{Access, Cas};
use foldhash::{HashMap, HashSet};
use futures_lite::future::block_on;
use net::auth::Permission;
use parking_lot::Mutex;
use prost::{Message, Name};
use proto::{
    node::{BuildSummary, CallFilter, InvocationFilter, StoredBuild},
    reapi::{Action, Command},
};
use protocol::reapi::file_digest;
use reports::{
    secrets::{Secrets, fingerprints::Fingerprints},
    summaries::source,
};
use std::{
    cell::Cell,
    cmp::Reverse,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};
use tonic::Status;

/// An analysis reads nothing after this time.
const TIME_MAX: Duration = Duration::from_secs(600);
/// The time for searching the records of builds.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(60);
/// Blobs and bytes in one read.
const BATCH_BLOBS_MAX: usize = 1000;
const BATCH_BYTES_MAX: u64 = 4 << 20;

pub(crate) struct Reader {
    builds: Builds,
    gaps: Mutex<Vec<String>>,
    /// By the ID of their build.
    fingerprints: Mutex<HashMap<String, Option<Arc<Fingerprints>>>>,
    started: Instant,
    caller: Weak<()>,
    has_failed_read: Cell<bool>,
}

impl Reader {
    /// The reader stops when the second value is dropped.
    pub(crate) fn new(builds: Builds) -> (Self, Arc<()>) {
        let caller = Arc::new(());
        (
            Self {
                builds,
                gaps: Mutex::default(),
                fingerprints: Mutex::default(),
                started: Instant::now(),
                caller: Arc::downgrade(&caller),
                has_failed_read: Cell::new(false),
            },
            caller,
        )
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.caller.strong_count() == 0 || self.started.elapsed() > TIME_MAX
    }

    /// Whether [`Self::read`] has left out a message that the CAS may have.
    pub(crate) const fn has_failed_read(&self) -> bool {
        self.has_failed_read.get()
    }

    /// Whether there is time to read the records of another build.
    pub(super) fn may_search(&self) -> bool {
        !self.is_stopped() && self.started.elapsed() < SEARCH_TIME_MAX
    }

    /// The nodes that have failed to respond so far.
    pub(crate) fn gaps(&self) -> Vec<String> {
        self.gaps.lock().clone()
    }

    /// The newest builds that match, in the instances that the viewer may read.
    pub(crate) fn builds(
        &self,
        filter: CallFilter,
        count: u32,
    ) -> Result<Vec<RecordedBuild>, Status> {
        let builds = self.builds.clone();
        let found =
            self.builds.context.run(async move { builds.find_builds(&filter, count).await });
        let (mut found, gaps) = block_on(found)?;
        add_gaps(&mut self.gaps.lock(), gaps);
        found.retain(|RecordedBuild { summary, .. }| {
            !summary.without_instance && self.builds.viewer.may_see(&summary.instance_name)
        });
        Ok(found)
    }

    /// The builds of a caller before a time, the newest first: `count` whose events have tests, and
    /// as many without events. A search of the calls finds only the latter.
    pub(crate) fn builds_of(
        &self,
        caller: &str,
        before_ms: i64,
        count: u32,
    ) -> Result<Vec<RecordedBuild>, Status> {
        let (builds, search) = (self.builds.clone(), caller.to_owned());
        let filter = InvocationFilter {
            search: search.clone(),
            before_ms,
            has_tests: true,
            ..Default::default()
        };
        let find =
            self.builds.context.run(async move { builds.find_invocations(&filter, count).await });
        let ids = Vec::from_iter(block_on(find)?.0.iter().map(|it| source(it).id.clone()));
        let mut found =
            self.builds(CallFilter { search, before_ms, ..Default::default() }, count)?;
        if !ids.is_empty() {
            found.retain(|build| !ids.contains(&build.summary.id));
            found.extend(self.builds(CallFilter { ids, ..Default::default() }, count)?);
        }
        found.retain(|build| build.summary.caller == caller);
        found.sort_by_key(|build| Reverse(build.summary.started_ms));
        Ok(found)
    }

    /// The records of a build that can be read: one from each node that served it.
    pub(crate) fn records(&self, build: &RecordedBuild) -> Vec<StoredBuild> {
        let (builds, build) = (self.builds.clone(), build.clone());
        let read = self.builds.context.run(async move { Ok(builds.read_records(&build).await) });
        let (encoded, gaps) = block_on(read).unwrap_or_default();
        add_gaps(&mut self.gaps.lock(), gaps);
        encoded.into_iter().filter_map(|record| StoredBuild::decode(&*record).ok()).collect()
    }

    /// The secret values that these builds have declared.
    pub(crate) fn secrets<'a>(
        &self,
        instance: &str,
        builds: impl IntoIterator<Item = &'a str>,
    ) -> Secrets {
        let mut known = self.fingerprints.lock();
        let context = &self.builds.context;
        Secrets::new(
            &context.shown_variables,
            builds.into_iter().map(|id| {
                let read = || {
                    let stored =
                        self.or_gap(id, block_on(context.fingerprints(instance, id)).map(Some));
                    stored.unwrap_or_else(|| Some(Fingerprints::unknown().into()))
                };
                known.entry(id.to_owned()).or_insert_with(read).clone()
            }),
        )
    }

    pub(super) fn may_see_diffs(&self, build: &BuildSummary) -> bool {
        let viewer = &self.builds.viewer;
        viewer.is(&build.caller) || viewer.has_permission(Permission::Admin, &build.instance_name)
    }

    /// The digest of a build's execution log, if Bazel has uploaded one.
    pub(super) fn execution_log(&self, instance: &str, id: &str) -> Option<Digest> {
        let file = self.or_gap(id, block_on(self.builds.execution_log(instance, id)))?;
        file_digest(&file)
    }

    /// The memory that the execution logs of this analysis may take.
    pub(super) fn log_bytes_max(&self) -> usize {
        self.builds.context.log_bytes_max
    }

    fn or_gap<T>(&self, build: &str, outcome: Result<Option<T>, Status>) -> Option<T> {
        outcome.unwrap_or_else(|error| {
            let gap = format!("the events of build {build}: {}", error.message());
            add_gaps(&mut self.gaps.lock(), [gap]);
            None
        })
    }

    pub(super) fn read_blob(&self, instance: &str, digest: Digest) -> Option<Bytes> {
        if digest.is_empty() {
            return Some(Bytes::new());
        }
        let cas = self.cas(instance);
        self.wait_for(async move { cas.read(digest, digest.size()).await.ok() })
    }

    /// The standard output and standard error of an action's cached result, up to a size.
    pub(crate) fn read_printed(
        &self,
        instance: &str,
        action: Digest,
        bytes_max: u64,
    ) -> Option<[Bytes; 2]> {
        let cas = self.cas(instance);
        let find = async move { cas.action_cache().find_record(action).await.ok()? };
        let result = self.wait_for(find)?.result;
        let read = |digest: Option<proto::reapi::Digest>, raw: Bytes| {
            let Some(digest) = digest else { return Some(raw) };
            let digest = digest_from_proto(action.function(), Some(&digest));
            self.read_blob(instance, digest.filter(|digest| digest.size() <= bytes_max)?)
        };
        Some([
            read(result.stdout_digest, result.stdout_raw)?,
            read(result.stderr_digest, result.stderr_raw)?,
        ])
    }

    /// Passes the command of each action to `visit` with the action's index, if it can be read.
    pub(crate) fn read_commands(
        &self,
        instance: &str,
        actions: &[Digest],
        mut visit: impl FnMut(usize, &Command),
    ) {
        let mut found = Vec::new();
        self.read(instance, actions.as_chunks().0, |at, [action]: [Option<&Action>; 1]| {
            let command = action.and_then(|action| action.command_digest.as_ref());
            found.extend(digest_from_proto(actions[at].function(), command).map(|it| ([it], at)));
        });
        let (commands, places): (Vec<_>, Vec<usize>) = found.into_iter().unzip();
        self.read(instance, &commands, |at, [command]: [Option<&Command>; 1]| {
            command.inspect(|command| visit(places[at], command));
        });
    }

    fn cas(&self, instance: &str) -> Cas {
        self.builds.context.node.cache.cas(instance, Access::Operator).for_other_threads()
    }

    /// Reads groups of messages in batches, and passes each group to `visit` with its index. A
    /// message is `None` if it is missing or malformed.
    pub(crate) fn read<M: Message + Name + Default, const N: usize>(
        &self,
        instance: &str,
        groups: &[[Digest; N]],
        mut visit: impl FnMut(usize, [Option<&M>; N]),
    ) {
        let mut start = 0;
        while start < groups.len() {
            let (mut end, mut digests, mut bytes) = (start, HashSet::default(), 0);
            while end < groups.len() && digests.len() < BATCH_BLOBS_MAX && bytes < BATCH_BYTES_MAX {
                for digest in groups[end].iter().filter(|one| check_message_size(one).is_ok()) {
                    bytes += if digests.insert(*digest) { digest.size() } else { 0 };
                }
                end += 1;
            }
            let messages: HashMap<Digest, M> = self.read_batch(instance, digests);
            for (index, group) in groups.iter().enumerate().take(end).skip(start) {
                visit(index, group.each_ref().map(|digest| messages.get(digest)));
            }
            start = end;
        }
    }

    fn read_batch<M: Message + Name + Default>(
        &self,
        instance: &str,
        digests: HashSet<Digest>,
    ) -> HashMap<Digest, M> {
        if self.is_stopped() {
            return HashMap::default();
        }
        let (empty, stored): (Vec<_>, Vec<_>) = digests.into_iter().partition(Digest::is_empty);
        let cas = self.cas(instance);
        let wanted = stored.clone();
        let blobs = self.wait_for(async move { cas.get_many(wanted).await.unwrap_or_default() });
        let answered = blobs.iter().filter(|it| matches!(it, Ok(_) | Err(BlobError::NotFound(_))));
        self.has_failed_read.set(self.has_failed_read.get() || answered.count() < stored.len());
        let found = stored.into_iter().zip(blobs).filter_map(|(one, blob)| Some((one, blob.ok()?)));
        let decode = |(digest, blob): (Digest, Bytes)| {
            let mut fields_left = u64::MAX;
            Some((digest, decode_message(digest, blob, &mut fields_left).ok()?))
        };
        found.chain(empty.into_iter().map(|one| (one, Bytes::new()))).filter_map(decode).collect()
    }

    /// Empty where the node stops.
    fn wait_for<T: Default + Send + 'static>(
        &self,
        read: impl Future<Output = T> + Send + 'static,
    ) -> T {
        block_on(self.builds.context.node.control_runtime.spawn(read)).unwrap_or_default()
    }
}
