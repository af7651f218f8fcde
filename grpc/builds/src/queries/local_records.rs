//! Reads the records of calls on this node: from the recorder if it has them, or from the store.

use crate::{
    BuildContext,
    calls::{BuildKey, report},
    queries::{
        calls::RECENT_BUILDS,
        cursor::{Cursor, PAGE_BUILDS},
    },
    recorder::Recorder,
    store::BuildStore,
};
use base::digest::Digest;
use prost::Message;
use proto::node::{
    BuildReport, BuildSummary, CallFilter, GetBuildRecordRequest, GetBuildRequest,
    ListBuildsResponse, StoredBuild, TargetAction, build_action::Lookup,
};
use reports::summaries::action_digest;
use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};
use tonic::{Code, Status};

/// Actions of one instance in one response.
const ACTIONS_MAX: usize = 2000;
/// The estimated memory of a decoded record, as a multiple of its file.
const DECODED_FACTOR: u64 = 6;
/// No build is taken to run for longer.
const BUILD_MS_MAX: i64 = 7 * 24 * 60 * 60 * 1000;
/// How long records are searched for hits. Other nodes wait longer for this one.
const HIT_SEARCH_TIME_MAX: Duration = Duration::from_secs(60);

impl BuildContext {
    /// The newest `count` records of each instance that match, the newest first.
    pub(super) async fn local_records(
        &self,
        filter: CallFilter,
        count: u32,
        with_replicas: bool,
    ) -> Result<Vec<BuildSummary>, Status> {
        // In this order, a record that is saved meanwhile is not missed.
        let wanted = filter.clone();
        let mut records = self.with_recorder(move |recorder| recorder.summaries(&wanted)).await;
        let stored =
            move |store: &BuildStore| store.list_records(&filter, count as usize, with_replicas);
        let mut stored = self.with_store(stored).await?;
        let live: HashSet<_> = records.iter().map(|one| (one.record_id, &one.id)).collect();
        stored.retain(|one| {
            !live.contains(&(one.record_id, &one.id))
                || !records.iter().any(|other| BuildKey::of(other) == BuildKey::of(one))
        });
        records.extend(stored);
        records.sort_by_key(|record| Reverse(record.started_ms));
        Ok(records)
    }

    pub(super) async fn local_report(
        &self,
        request: GetBuildRequest,
    ) -> Result<BuildReport, Status> {
        let GetBuildRequest { id, instance_name, record_id, executions } = request;
        let key = BuildKey { id: &id, instance: instance_name.as_deref() };
        let record = BuildSummary { record_id, ..key.to_summary() };
        self.read_record(record, move |stored| report::report(stored, executions.as_ref())).await
    }

    /// Serves `GetBuildRecord`.
    pub async fn encoded_record(&self, request: GetBuildRecordRequest) -> Result<Vec<u8>, Status> {
        fn key(request: &GetBuildRecordRequest) -> BuildKey<'_> {
            BuildKey { id: &request.id, instance: Some(&request.instance_name) }
        }
        let own = request.clone();
        let live = self.with_recorder(move |recorder| {
            recorder.read(key(&own), own.record_id, Message::encode_to_vec)
        });
        match live.await {
            Some(encoded) => Ok(encoded),
            None => {
                self.query_store(0, move |store| {
                    store.read_encoded(key(&request), request.record_id)
                })
                .await
            }
        }
    }

    /// The actions of a target in the latest builds that this node has served, the latest first.
    pub(super) async fn own_actions(&self, target: Arc<str>) -> Result<Vec<TargetAction>, Status> {
        let (mut actions, mut counts) = (Vec::new(), HashMap::new());
        let records = self.local_records(CallFilter::default(), RECENT_BUILDS, false).await?;
        for record in records.into_iter().take(RECENT_BUILDS as usize) {
            let count: &mut usize = counts.entry(record.instance_name.clone()).or_default();
            if *count < ACTIONS_MAX {
                let target = target.clone();
                let found = self.read_record(record, move |one| report::actions_of(one, &target));
                let mut found = found.await.unwrap_or_default();
                found.truncate(ACTIONS_MAX - *count);
                *count += found.len();
                actions.extend(found);
            }
        }
        Ok(actions)
    }

    /// The records on this node that have a cache hit for one of these actions, and ended at or
    /// after `since_ms`.
    pub(crate) async fn records_with_hits(
        &self,
        actions: HashSet<Digest>,
        instance_name: Option<String>,
        since_ms: i64,
    ) -> Result<ListBuildsResponse, Status> {
        let (actions, mut found) = (Arc::new(actions), ListBuildsResponse::default());
        let has_hit = move |stored: &StoredBuild| {
            let all = stored.targets.iter().flat_map(|target| &target.actions);
            let hits = all.filter(|action| action.lookup() == Lookup::Hit);
            hits.filter_map(action_digest).any(|digest| actions.contains(&digest))
        };
        let mut cursor = Cursor::new(0, HIT_SEARCH_TIME_MAX);
        while let Some(before_ms) = cursor.next_page() {
            let (instance_name, started_ms) =
                (instance_name.clone(), since_ms.saturating_sub(BUILD_MS_MAX));
            let filter =
                CallFilter { instance_name, since_ms: started_ms, before_ms, ..Default::default() };
            let mut page = self.local_records(filter, PAGE_BUILDS, true).await?;
            cursor.advance(&mut page, |record| record.started_ms);
            page.retain(|one| {
                one.ended_ms >= since_ms && one.counts.as_ref().is_some_and(|all| all.hits > 0)
            });
            for record in page {
                match self.read_record(record.clone(), has_hit.clone()).await {
                    Ok(true) => found.builds.push(record),
                    Err(error) if error.code() != Code::NotFound => {
                        found.gaps = vec![error.message().to_owned()];
                    }
                    _ => {}
                }
            }
        }
        found.gaps.extend(cursor.gaps());
        Ok(found)
    }

    async fn read_record<T: Send + 'static>(
        &self,
        record: BuildSummary,
        read: impl FnOnce(&StoredBuild) -> T + Clone + Send + 'static,
    ) -> Result<T, Status> {
        let (record, own_read) = (Arc::new(record), read.clone());
        let own = record.clone();
        let live =
            move |recorder: &Recorder| recorder.read(BuildKey::of(&own), own.record_id, own_read);
        if let Some(value) = self.with_recorder(live).await {
            return Ok(value);
        }
        let own = record.clone();
        let size =
            self.with_store(move |store| Ok(store.record_bytes(BuildKey::of(&own), own.record_id)));
        self.query_store(size.await? * DECODED_FACTOR, move |store| {
            Ok(read(&store.read_record(BuildKey::of(&record), record.record_id)?))
        })
        .await
    }
}
