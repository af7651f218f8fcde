//! The CPU time of remote executions, by build, caller and pool.

use crate::{
    Builds,
    queries::{
        add_gaps,
        cursor::{Cursor, PAGE_BUILDS},
    },
};
use proto::node::{BuildSummary, CallFilter, PoolUsage};
use reports::summaries::cpu_ms;
use serde::Serialize;
use std::{cmp::Reverse, collections::HashMap, time::Duration};
use tonic::Status;

const TIME_MAX: Duration = Duration::from_secs(20);
/// Rows in each table of a report.
const ROWS_MAX: usize = 50;
/// Callers or pools that are told apart.
const NAMES_MAX: usize = 10_000;

/// Each table has its largest rows.
#[derive(Default, Serialize)]
pub struct UsageReport {
    total: Usage,
    builds: Vec<Usage>,
    callers: Vec<Usage>,
    pools: Vec<Usage>,
    /// Rows that were left out of the three tables.
    more: [u64; 3],
    gaps: Vec<String>,
}

#[derive(Clone, Default, Serialize)]
struct Usage {
    name: String,
    /// These three only of a build.
    instance: String,
    caller: String,
    started_ms: i64,
    builds: u64,
    executions: u64,
    cpu_ms: u64,
}

impl Usage {
    fn add(&mut self, pools: &[PoolUsage]) {
        self.builds += 1;
        self.executions += pools.iter().map(|pool| pool.executions).sum::<u64>();
        self.cpu_ms = self.cpu_ms.saturating_add(cpu_ms(pools));
    }
}

impl Builds {
    /// Covers the builds that started within the filter's times.
    pub async fn usage(&self, filter: CallFilter) -> Result<UsageReport, Status> {
        self.run(|this| async move {
            let (mut report, mut cursor) =
                (UsageReport::default(), Cursor::new(filter.before_ms, TIME_MAX));
            let (mut callers, mut pools) = (HashMap::new(), HashMap::new());
            while let Some(before_ms) = cursor.next_page() {
                let filter = CallFilter { before_ms, ..filter.clone() };
                let (mut page, gaps) = this.find_builds(&filter, PAGE_BUILDS).await?;
                add_gaps(&mut report.gaps, gaps);
                cursor.advance(&mut page, |build| build.summary.started_ms);
                for build in page.into_iter().filter(|build| !build.summary.pools.is_empty()) {
                    let BuildSummary { id, instance_name, caller, started_ms, pools: used, .. } =
                        build.summary;
                    report.total.add(&used);
                    row(&mut callers, &caller).add(&used);
                    used.chunks(1).for_each(|one| row(&mut pools, &one[0].pool).add(one));
                    let mut own = Usage {
                        name: id,
                        instance: instance_name,
                        caller,
                        started_ms,
                        ..Usage::default()
                    };
                    own.add(&used);
                    report.builds.push(own);
                }
                report.more[0] += keep_largest(&mut report.builds);
            }
            report.gaps.extend(cursor.gaps());
            report.callers = callers.into_values().collect();
            report.pools = pools.into_values().collect();
            report.more[1] = keep_largest(&mut report.callers);
            report.more[2] = keep_largest(&mut report.pools);
            Ok(report)
        })
        .await
    }
}

fn row<'a>(rows: &'a mut HashMap<String, Usage>, name: &str) -> &'a mut Usage {
    let name = if rows.len() < NAMES_MAX || rows.contains_key(name) { name } else { "(others)" };
    rows.entry(name.to_owned())
        .or_insert_with(|| Usage { name: name.to_owned(), ..Usage::default() })
}

/// Returns the number of rows that were removed.
fn keep_largest(rows: &mut Vec<Usage>) -> u64 {
    rows.sort_by_key(|row| Reverse(row.cpu_ms));
    rows.drain(ROWS_MAX.min(rows.len())..).count() as u64
}
