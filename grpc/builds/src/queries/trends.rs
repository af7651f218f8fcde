//! Totals of finished invocations for each day.

use crate::{
    Builds,
    queries::{
        add_gaps,
        cursor::{Cursor, PAGE_BUILDS},
    },
};
use proto::node::{
    GetTrendsRequest, GetTrendsResponse, InvocationFilter, InvocationSummary, TrendDay,
    invocation_summary::Status,
};
use reports::{summaries::details, time_shares};
use std::{collections::BTreeMap, time::Duration};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
const TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Day {
    totals: TrendDay,
    durations_ms: Vec<u64>,
    queue_times_ms: Vec<u64>,
}

impl Builds {
    pub async fn trends(
        &self,
        request: GetTrendsRequest,
    ) -> Result<GetTrendsResponse, tonic::Status> {
        self.run(|this| async move {
            let filter = request.filter.unwrap_or_default();
            let mut cursor = Cursor::new(filter.before_ms, TIME_MAX);
            let (mut days, mut gaps) = (BTreeMap::<i64, Day>::new(), Vec::new());
            while let Some(before_ms) = cursor.next_page() {
                let filter = InvocationFilter { before_ms, ..filter.clone() };
                let (mut page, mut missing) = this.find_invocations(&filter, PAGE_BUILDS).await?;
                cursor.advance(&mut page, |one| details(one).started_ms);
                page.retain(|one| matches!(one.status(), Status::Succeeded | Status::Failed));
                this.correct_lookups(&mut page, &mut missing).await?;
                add_gaps(&mut gaps, missing);
                for one in &page {
                    days.entry(details(one).started_ms / DAY_MS).or_default().add(one);
                }
            }
            gaps.extend(cursor.gaps());
            let days = days.into_iter().map(|(number, day)| day.finish(number * DAY_MS));
            Ok(GetTrendsResponse { days: days.collect(), gaps })
        })
        .await
    }
}

impl Day {
    fn add(&mut self, invocation: &InvocationSummary) {
        self.totals.invocations += 1;
        self.totals.failed += u64::from(invocation.status() == Status::Failed);
        self.totals.cache_hits += invocation.cache_hits;
        self.totals.cache_misses += invocation.cache_misses;
        let shares = invocation.time_shares.unwrap_or(time_shares::unknown(invocation.duration_ms));
        time_shares::add(self.totals.time_shares.get_or_insert_default(), &shares);
        self.durations_ms.push(invocation.duration_ms);
        self.queue_times_ms.push(invocation.queue_ms);
    }

    fn finish(self, start_ms: i64) -> TrendDay {
        let percentiles = |mut values: Vec<u64>| {
            values.sort_unstable();
            [50, 90].map(|percent| values[(values.len() * percent).div_ceil(100) - 1])
        };
        let [median_duration_ms, p90_duration_ms] = percentiles(self.durations_ms);
        let [median_queue_ms, p90_queue_ms] = percentiles(self.queue_times_ms);
        TrendDay {
            start_ms,
            median_duration_ms,
            p90_duration_ms,
            median_queue_ms,
            p90_queue_ms,
            ..self.totals
        }
    }
}
