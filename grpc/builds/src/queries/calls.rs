//! Queries about the calls of builds. A client's connections may lead to several nodes, and each
//! makes a record. A query finds all records with their replicas, and reads one replica of each.

use crate::{
    BuildContext, Builds,
    calls::{
        BuildKey, filter,
        report::{MergedBuild, merge_records, merge_reports},
    },
    nodes::{Node, calls_client, gap_texts},
    queries::{add_gaps, no_such_build, with_gaps},
};
use backends::peers::queries::Gap;
use futures_util::{StreamExt, stream};
use proto::node::{
    BuildReport, BuildSummary, CallFilter, ExecutionFilter, FindActionsRequest,
    FindActionsResponse, GetBuildRecordRequest, GetBuildRequest, ListBuildsRequest,
    ListBuildsResponse,
};
use protocol::connection::GrpcConnection;
use std::{cmp::Reverse, collections::BTreeSet};
use tonic::{Response, Status};

const LISTED_MAX: u32 = 10_000;
/// What a node of an earlier version gets, and the builds in which a target's actions are searched.
pub(super) const RECENT_BUILDS: u32 = 500;
/// Records of each instance that a prefix of an ID is compared with, and that one build may have.
const NAMED_RECORDS_MAX: u32 = 1000;
const IDS_PER_REQUEST: usize = 1000;
/// Records of one build that are read concurrently.
const CONCURRENT_READS: usize = 8;

pub(crate) type RecordedBuild = MergedBuild<Node>;

impl Builds {
    pub async fn list_calls(
        &self,
        request: ListBuildsRequest,
    ) -> Result<ListBuildsResponse, Status> {
        self.run(|this| async move {
            let ListBuildsRequest { count, filter, record_count } = request;
            let filter = filter.unwrap_or_default();
            if this.is_from_peer && record_count > 0 {
                let count = record_count.min(2 * LISTED_MAX);
                let mut builds = this.context.local_records(filter, count, true).await?;
                builds.retain(|build| this.may_see(build));
                return Ok(ListBuildsResponse { builds, gaps: Vec::new() });
            }
            let count_max = if this.is_from_peer { RECENT_BUILDS } else { LISTED_MAX };
            let count = if count == 0 { count_max } else { count.min(count_max) };
            let (builds, gaps) = this.find_builds(&filter, count).await?;
            let builds = builds.into_iter().take(count as usize).map(|build| build.summary);
            Ok(ListBuildsResponse { builds: builds.collect(), gaps: gap_texts(&gaps) })
        })
        .await
    }

    pub async fn calls(&self, request: GetBuildRequest) -> Result<BuildReport, Status> {
        self.run(|this| async move {
            if request.record_id != 0 {
                let report = this.context.local_report(request).await?;
                let is_visible = report.summary.as_ref().is_some_and(|one| this.may_see(one));
                return if is_visible { Ok(report) } else { Err(no_such_build()) };
            }
            let GetBuildRequest { id, instance_name, executions, .. } = request;
            let filter = CallFilter { id: id.clone(), instance_name, ..CallFilter::default() };
            let (builds, gaps) = this.find_builds(&filter, 1).await?;
            let mut gaps = gap_texts(&gaps);
            let preference =
                |one: &&RecordedBuild| (one.summary.id != id, one.summary.without_instance);
            let build = builds.iter().min_by_key(preference);
            let build = build.ok_or_else(|| with_gaps(no_such_build(), &gaps))?;
            let (reports, missing) = this.read_reports(build, executions.clone()).await;
            add_gaps(&mut gaps, missing);
            let report = merge_reports(BuildKey::of(&build.summary), reports);
            let mut report = report.ok_or_else(|| with_gaps(no_such_build(), &gaps))?;
            report.executions.truncate(executions.unwrap_or_default().count as usize);
            Ok(BuildReport { gaps, ..report })
        })
        .await
    }

    pub async fn find_actions(
        &self,
        request: FindActionsRequest,
    ) -> Result<FindActionsResponse, Status> {
        self.run(|this| async move {
            let local = this.context.own_actions(request.target.as_str().into());
            let remote = |peer| {
                let request = request.clone();
                async { Ok(calls_client(peer).find_actions(request).await?.map(|all| all.actions)) }
            };
            let all = this.context.gather(this.is_from_peer, local, remote).await?;
            let mut actions: Vec<_> = all.responses.into_iter().flat_map(|(_, own)| own).collect();
            actions.retain(|one| this.viewer.is_admin || this.viewer.may_see(&one.instance_name));
            actions.sort_by_key(|action| Reverse(action.build_started_ms));
            Ok(FindActionsResponse { actions, gaps: gap_texts(&all.gaps) })
        })
        .await
    }

    /// At least the newest `count` builds that match, the newest first, each with all its records.
    pub(crate) async fn find_builds(
        &self,
        filter: &CallFilter,
        count: u32,
    ) -> Result<(Vec<RecordedBuild>, Vec<Gap>), Status> {
        let is_named = !filter.id.is_empty() || !filter.ids.is_empty();
        // A long build may have late records, which take the places of newer builds.
        let record_count = if is_named { NAMED_RECORDS_MAX.max(2 * count) } else { 2 * count };
        let (records, mut gaps) = self.find_records(filter, record_count).await?;
        let is_whole = records.len() < record_count as usize
            && (filter.since_ms, filter.before_ms, &*filter.search) == (0, 0, "");
        let found = merge_records(records);
        if is_whole || self.node_is_alone() {
            return Ok((found, gaps));
        }
        // The limit or the filter may have left out other records of these builds.
        let ids: BTreeSet<&String> = found.iter().map(|build| &build.summary.id).collect();
        let (ids, mut records) = (ids.into_iter().cloned().collect::<Vec<_>>(), Vec::new());
        for ids in ids.chunks(IDS_PER_REQUEST).map(<[_]>::to_vec) {
            let instance_name = filter.instance_name.clone();
            let filter = CallFilter { ids, instance_name, ..CallFilter::default() };
            let (more, missing) = self.find_records(&filter, 2 * LISTED_MAX).await?;
            records.extend(more);
            gaps.extend(missing);
        }
        gaps.sort_by(|one, other| one.node.cmp(&other.node));
        gaps.dedup_by(|one, other| one.node == other.node);
        let mut builds = merge_records(records);
        builds.retain(|build| filter::matches(filter, &build.summary));
        Ok((builds, gaps))
    }

    /// One replica of each record of a build. Also returns the nodes of those that can't be read.
    pub(crate) async fn read_records(&self, build: &RecordedBuild) -> (Vec<Vec<u8>>, Vec<Gap>) {
        let request = |record_id| GetBuildRecordRequest {
            id: build.summary.id.clone(),
            instance_name: build.summary.instance_name.clone(),
            record_id,
        };
        let local =
            |context: BuildContext, request| async move { context.encoded_record(request).await };
        let remote = |peer, request| async {
            Ok(calls_client(peer).get_build_record(request).await?.map(|one| one.record))
        };
        self.read_each(build, request, local, remote).await
    }

    async fn read_reports(
        &self,
        build: &RecordedBuild,
        executions: Option<ExecutionFilter>,
    ) -> (Vec<BuildReport>, Vec<Gap>) {
        let key = BuildKey::of(&build.summary);
        let request = |record_id| GetBuildRequest {
            id: key.id.to_owned(),
            instance_name: key.instance.map(str::to_owned),
            record_id,
            executions: executions.clone(),
        };
        let local =
            |context: BuildContext, request| async move { context.local_report(request).await };
        let remote = |peer, request| async { calls_client(peer).get_build(request).await };
        self.read_each(build, request, local, remote).await
    }

    /// Sends a request about each record to its replicas in turn, until one responds.
    async fn read_each<R: Clone, T, L, A>(
        &self,
        build: &RecordedBuild,
        request: impl Fn(u64) -> R,
        local: fn(BuildContext, R) -> L,
        remote: fn(GrpcConnection, R) -> A,
    ) -> (Vec<T>, Vec<Gap>)
    where
        T: Send + 'static,
        L: Future<Output = Result<T, Status>>,
        A: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let mut reads = Vec::new();
        for (record_id, nodes) in &build.records {
            let request = request(*record_id);
            reads.push(async move {
                let mut gaps = Vec::new();
                for node in nodes {
                    let (own, sent) =
                        (local(self.context.clone(), request.clone()), request.clone());
                    match self.context.call(node, own, move |peer| remote(peer, sent)).await {
                        Ok(response) => return (Some(response), gaps),
                        Err(gap) => gaps.push(gap),
                    }
                }
                (None, gaps)
            });
        }
        let outcomes: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS).collect().await;
        let (responses, gaps): (Vec<_>, Vec<_>) = outcomes.into_iter().unzip();
        (responses.into_iter().flatten().collect(), gaps.concat())
    }

    /// The newest `count` visible records of each instance on each node.
    async fn find_records(
        &self,
        wanted: &CallFilter,
        count: u32,
    ) -> Result<(Vec<(Node, BuildSummary)>, Vec<Gap>), Status> {
        // A node of an earlier version would count a replica a second time.
        let local = self.context.local_records(wanted.clone(), count, !self.is_from_peer);
        let remote = |peer| {
            let filter = Some(wanted.clone());
            let request = ListBuildsRequest { count: 0, filter, record_count: count };
            async { Ok(calls_client(peer).list_builds(request).await?.map(|all| all.builds)) }
        };
        let all = self.context.gather(self.is_from_peer, local, remote).await?;
        let mut records = Vec::new();
        for (node, list) in all.responses {
            let is_wanted = |one: &BuildSummary| {
                self.may_see(one) && (one.record_id != 0 || filter::matches(wanted, one))
            };
            records.extend(list.into_iter().filter(is_wanted).map(|one| (node.clone(), one)));
        }
        Ok((records, all.gaps))
    }

    /// Then a build has one record.
    fn node_is_alone(&self) -> bool {
        self.is_from_peer || self.context.node.peers.0.is_none()
    }

    fn may_see(&self, build: &BuildSummary) -> bool {
        let instance = BuildKey::of(build).instance;
        self.viewer.is_admin || instance.is_some_and(|instance| self.viewer.may_see(instance))
    }
}
