//! Test results across builds: a grid of tests by commit, and Bazel's FLAKY verdicts.

use crate::{Builds, nodes::gap_texts, queries::add_gaps};
use proto::node::{
    GetInvocationRequest, InvocationFilter, InvocationName, InvocationSummary, ListFindingsRequest,
    ReportedFlakyTest, invocation_target::Status as TestStatus,
};
use reports::summaries::{details, source};
use serde::Serialize;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, Instant},
};
use tonic::Status;

/// Builds that one query reads, and the tests of each. Failed and flaky ones come first.
const BUILDS_MAX: u32 = 50;
const TESTS_MAX: u32 = 1000;
const TIME_MAX: Duration = Duration::from_secs(15);
const GRID_COLUMNS_MAX: usize = 30;
const GRID_ROWS_MAX: usize = 200;

#[derive(Default, Serialize)]
pub struct TestGrid {
    /// The newest first.
    columns: Vec<Column>,
    /// Those with the most failures first.
    tests: Vec<TestRow>,
    more_tests: usize,
    gaps: Vec<String>,
}

/// The builds of one commit, or one build that names no commit.
#[derive(Serialize)]
struct Column {
    commit: String,
    started_ms: i64,
    /// Whether a build has more tests than were read, so that an empty cell proves nothing.
    is_cut: bool,
}

#[derive(Serialize)]
struct TestRow {
    label: String,
    cells: Vec<Option<Cell>>,
}

/// The worst result of a test in a column, with its build.
#[derive(Clone, Serialize)]
struct Cell {
    #[serde(skip)]
    rank: TestStatus,
    status: &'static str,
    build: String,
    instance: String,
    /// Whether it passed in another build of the commit.
    has_passed: bool,
}

struct BuildTests {
    build: InvocationSummary,
    tests: Vec<(String, TestStatus)>,
    is_cut: bool,
}

impl Builds {
    /// The tests whose labels contain `search`, in the latest builds that match.
    pub async fn test_grid(
        &self,
        filter: InvocationFilter,
        search: String,
    ) -> Result<TestGrid, Status> {
        self.run(|this| async move {
            let filter = InvocationFilter { has_tests: true, ..filter };
            let (builds, gaps) = this.read_tests(&filter, &search).await?;
            Ok(TestGrid { gaps, ..TestGrid::of(builds) })
        })
        .await
    }

    /// Also returns the gaps.
    pub(crate) async fn reported_flaky_tests(
        &self,
        request: ListFindingsRequest,
    ) -> Result<(Vec<ReportedFlakyTest>, Vec<String>), Status> {
        self.run(|this| async move {
            let ListFindingsRequest { instance_name, target, .. } = request;
            let filter =
                InvocationFilter { has_flaky_tests: true, instance_name, ..Default::default() };
            let (builds, gaps) = this.read_tests(&filter, &target).await?;
            let mut reported = BTreeMap::new();
            for BuildTests { build, tests, .. } in builds {
                let flaky = tests.into_iter().filter(|(_, status)| *status == TestStatus::Flaky);
                for (label, _) in flaky.filter(|(label, _)| target.is_empty() || *label == target) {
                    let first = ReportedFlakyTest {
                        instance_name: source(&build).instance_name.clone(),
                        target: label.clone(),
                        builds: 0,
                        last_build: source(&build).id.clone(),
                        last_started_ms: details(&build).started_ms,
                    };
                    reported.entry((first.instance_name.clone(), label)).or_insert(first).builds +=
                        1;
                }
            }
            let mut reported: Vec<_> = reported.into_values().collect();
            reported.sort_by_key(|test| Reverse((test.builds, test.last_started_ms)));
            Ok((reported, gaps))
        })
        .await
    }

    async fn read_tests(
        &self,
        filter: &InvocationFilter,
        search: &str,
    ) -> Result<(Vec<BuildTests>, Vec<String>), Status> {
        let (invocations, gaps) = self.find_invocations(filter, BUILDS_MAX).await?;
        let (mut builds, mut gaps, began) = (Vec::new(), gap_texts(&gaps), Instant::now());
        for build in invocations {
            if began.elapsed() > TIME_MAX {
                gaps.push("older builds were not read: the query hit its time limit".to_owned());
                break;
            }
            let (id, instance) = (source(&build).id.clone(), source(&build).instance_name.clone());
            let request = GetInvocationRequest {
                name: Some(InvocationName { id, instance_name: Some(instance) }),
                target_search: search.to_owned(),
                only_tests: true,
                target_count: TESTS_MAX,
                ..GetInvocationRequest::default()
            };
            match self.invocation(request).await {
                Ok(found) => {
                    let is_cut = found.target_count > found.targets.len() as u64;
                    let tests =
                        found.targets.iter().map(|test| (test.label.clone(), test.status()));
                    builds.push(BuildTests { build, tests: tests.collect(), is_cut });
                }
                Err(error) => {
                    add_gaps(&mut gaps, [format!("a build was not read: {}", error.message())])
                }
            }
        }
        Ok((builds, gaps))
    }
}

impl TestGrid {
    fn of(builds: Vec<BuildTests>) -> Self {
        let (mut columns, mut rows) =
            (Vec::<Column>::new(), BTreeMap::<_, Vec<Option<Cell>>>::new());
        for BuildTests { build, tests, is_cut } in builds {
            let (commit, started_ms) = (details(&build).commit.clone(), details(&build).started_ms);
            let known = columns.iter().position(|one| !commit.is_empty() && one.commit == commit);
            let at = known.unwrap_or(columns.len());
            if at == GRID_COLUMNS_MAX {
                continue;
            }
            columns.extend(known.is_none().then_some(Column { commit, started_ms, is_cut }));
            columns[at].is_cut |= is_cut;
            for (label, rank) in tests.into_iter().filter(|test| test.1 >= TestStatus::Passed) {
                let cells = rows.entry(label).or_default();
                cells.resize(cells.len().max(at + 1), None);
                let has_passed = rank == TestStatus::Passed
                    || cells[at].as_ref().is_some_and(|cell| cell.has_passed);
                let worse = cells[at].take().filter(|cell| cell.rank >= rank);
                let cell = worse.unwrap_or_else(|| Cell {
                    rank,
                    status: rank.as_str_name(),
                    build: source(&build).id.clone(),
                    instance: source(&build).instance_name.clone(),
                    has_passed,
                });
                cells[at] = Some(Cell { has_passed, ..cell });
            }
        }
        let mut tests: Vec<_> =
            rows.into_iter().map(|(label, cells)| TestRow { label, cells }).collect();
        tests.sort_by_cached_key(|test| {
            Reverse(test.cells.iter().flatten().filter(|one| one.rank > TestStatus::Passed).count())
        });
        let more_tests = tests.drain(GRID_ROWS_MAX.min(tests.len())..).count();
        tests.iter_mut().for_each(|test| test.cells.resize(columns.len(), None));
        Self { columns, tests, more_tests, gaps: Vec::new() }
    }
}
