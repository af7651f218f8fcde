//! What would make a build faster, ranked by the time that it would save. Each kind needs its
//! evidence in the records, and none promises more than the build's other limits allow.

use crate::{report::MaskedBuild, test_cases::parse_test_cases};
use base::text::{format_count, format_duration, shell_word, url_encode};
use proto::node::{
    Advice, BuildExplanation, BuildReport, ExplainBuildRequest, GetInvocationRequest,
    InvocationDetails, MissCause, PoolSummary, PoolUsage, TimeEvidence, TimeShares, advice::Kind,
    miss_cause::Kind as CauseKind,
};
use reports::{
    bazel_flags::{JOBS, WORKERS_FLAG},
    summaries::{details, has_built_all},
};
use std::{cmp::Reverse, time::Duration};
use tokio::time::timeout;

/// Advice has to save this part of the build, and at least this long.
const SAVED_DIVISOR: u64 = 10;
const SAVED_MS_MIN: u64 = 1000;
/// How long a report waits for the scheduler, and for the causes of misses.
pub(super) const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);
/// Longer uploads are limited by the line, and then more at a time do not help.
const UPLOAD_ROUND_TRIPS_MAX: u64 = 4;
/// Nearer to the node, uploads wait for the client's CPUs, and more at a time do not help either.
const ROUND_TRIP_MS_MIN: u64 = 5;
/// Each worker is cold for its first compilation.
const COMPILATIONS_MIN: u64 = 8;
/// Bazel's limit.
const SHARDS_MAX: usize = 50;
/// The parts of the build's page that have the evidence.
const CONSOLE: &str = "#console";
const TIMELINE: &str = "#timeline";
const STRICT_FLAG: &str = "--incompatible_strict_action_env";

/// What is known about a build and its farm.
#[derive(Default)]
struct Facts {
    details: InvocationDetails,
    shares: TimeShares,
    evidence: TimeEvidence,
    /// Of the smallest pool that the build has used, now; 0 if that is not known.
    slots: u64,
    /// How many of the build's actions fit into those at a time, by their CPUs and memory.
    fitting: u64,
    /// The mean time of an execution's uploads; `None` without a record of the calls.
    upload_ms: Option<u64>,
    /// The build's executions; 0 without a record of the calls.
    executions: u64,
    /// The part of the build's targets that the discarded analysis is known to have had.
    analyzed_share: f64,
    /// Whether the farm has them, and the build has not asked for them.
    lacks_workers: bool,
}

fn advice(kind: Kind, saved_ms: u64, [title, text, line, link]: [&str; 4]) -> Advice {
    let [title, text, line, link] = [title, text, line, link].map(str::to_owned);
    Advice { kind: kind.into(), saved_ms, title, text, line, link }
}

fn time(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

impl MaskedBuild {
    pub(super) async fn add_advice(&mut self, calls: Option<&BuildReport>) {
        let Some(facts) = self.find_facts(calls).await else { return };
        let duration_ms = self.invocation.summary.as_ref().map_or(0, |it| it.duration_ms);
        let saved_ms_min = SAVED_MS_MIN.max(duration_ms / SAVED_DIVISOR);
        if !self.invocation.summary.iter().all(has_built_all) {
            // Nothing shows what the failing action has waited for.
            let advice = facts.warm_bazel().filter(|advice| advice.saved_ms >= saved_ms_min);
            return self.set_advice(Vec::from_iter(advice));
        }
        let mut all = facts.advice();
        if facts.evidence.lone_action_ms >= saved_ms_min {
            all.extend(self.shard_advice(&facts).await);
        }
        if let Some(calls) = calls.filter(|_| facts.evidence.busy_ms >= saved_ms_min) {
            all.extend(self.miss_advice(&facts, calls).await);
        }
        for advice in &mut all {
            if !matches!(advice.kind(), Kind::ColdBazel | Kind::DiscardedAnalysis) {
                advice.saved_ms = advice.saved_ms.min(facts.evidence.after_analysis_ms);
            }
        }
        all.retain(|advice| advice.saved_ms >= saved_ms_min);
        self.set_advice(all);
    }

    fn set_advice(&mut self, mut all: Vec<Advice>) {
        for advice in all.iter_mut().filter(|advice| advice.link.starts_with('#')) {
            advice.link.insert_str(0, &self.page(""));
        }
        all.sort_by_key(|advice| Reverse(advice.saved_ms));
        self.invocation.advice = all;
    }

    async fn find_facts(&self, calls: Option<&BuildReport>) -> Option<Facts> {
        let timeline = self.invocation.timeline.as_ref()?;
        let (shares, evidence) = (timeline.shares?, timeline.evidence.clone()?);
        let calls = calls.and_then(|calls| calls.summary.as_ref());
        let used = calls.map_or(&[][..], |calls| &calls.pools);
        let executions: u64 = used.iter().map(|pool| pool.executions).sum();
        let mut facts = Facts {
            details: details(self.invocation.summary.as_ref()?).clone(),
            shares,
            evidence,
            upload_ms: timeline.upload_ms.checked_div(executions),
            executions,
            ..Facts::default()
        };
        if !facts.details.discarded_analysis.is_empty() {
            facts.analyzed_share = self.find_analyzed_share().await.unwrap_or_default();
        }
        if let Some(farm) = &self.builds.context.node.executions {
            let queue =
                timeout(LOOKUP_TIME_MAX, farm.queue_summary()).await.ok().and_then(Result::ok);
            let pools = queue.iter().flat_map(|queue| &queue.pools);
            let pools = pools.filter_map(|pool| {
                Some((
                    count_fitting(pool, used.iter().find(|it| it.pool == pool.name)?),
                    pool.slots,
                ))
            });
            (facts.fitting, facts.slots) = pools.min().unwrap_or_default();
            // A project that turns them off has its reason.
            let is_named = self.invocation.options.iter().any(|it| it.contains(&WORKERS_FLAG[2..]));
            facts.lacks_workers = farm.load().borrow().has_persistent_workers
                && !is_named
                && !self.invocation.are_options_cut;
        }
        Some(facts)
    }

    async fn shard_advice(&self, facts: &Facts) -> Option<Advice> {
        let label = facts.evidence.lone_action.strip_prefix("Testing ")?;
        let width = facts.fitting.min(concurrent_tests_max(&self.invocation.options));
        let (name, target) = (Some(self.name.clone()), label.to_owned());
        let request = GetInvocationRequest { name, target, ..GetInvocationRequest::default() };
        let test = self.builds.invocation(request).await.ok()?.targets.pop()?;
        let [attempt] = &test.attempts[..] else { return None };
        let cases = self.parse_file(attempt.xml.as_ref()?, parse_test_cases).await?.times_ms()?;
        let (count, saved_ms) = choose_shards(&cases, attempt.duration_ms, width)?;
        let text = format!(
            "For {}, nothing but {label} was running. Its {} cases can run side by side, if its \
             test runner supports shards. This line belongs in the target.",
            time(facts.evidence.lone_action_ms),
            format_count(cases.len()),
        );
        let link = format!("{}&label={}", self.page("/target"), url_encode(label));
        let texts = ["Shard a long test", &text, &format!("shard_count = {count},"), &link];
        Some(advice(Kind::Shards, saved_ms.min(facts.evidence.lone_action_ms), texts))
    }

    async fn miss_advice(&mut self, facts: &Facts, calls: &BuildReport) -> Option<Advice> {
        let build = calls.summary.as_ref()?;
        build.counts.as_ref().filter(|counts| counts.misses > 0)?;
        let (id, instance_name) = (build.id.clone(), Some(build.instance_name.clone()));
        let request = ExplainBuildRequest { id, instance_name, target: String::new() };
        let Ok(Ok(explained)) = timeout(LOOKUP_TIME_MAX, self.builds.explain(request)).await else {
            self.invocation.advice_gap =
                "The causes of the misses are not included: `ringforge explain` has them.".into();
            return None;
        };
        let (cause, misses) = avoidable_cause(&explained)?;
        let text = format!(
            "{} of {} misses have one cause: {}.",
            format_count(misses),
            format_count(explained.misses),
            cause.summary
        );
        let has_other_path = cause.differences.iter().any(|it| it.name == "PATH");
        let line = match has_other_path && self.passes_path(&facts.details) {
            true => format!("build {STRICT_FLAG}"),
            false => format!("ringforge explain --build {}", shell_word(&build.id)),
        };
        let (id, instance) = (url_encode(&build.id), url_encode(&build.instance_name));
        let link = format!("/build/{id}/explain?instance={instance}");
        let saved_ms = facts.saved_by_hits(misses, explained.misses);
        Some(advice(Kind::Misses, saved_ms, ["Avoid cache misses", &text, &line, &link]))
    }

    /// Whether Bazel gives actions the client's `PATH`, as it does by default before version 9.
    fn passes_path(&self, details: &InvocationDetails) -> bool {
        let options = &self.invocation.options;
        match options.iter().rfind(|option| option.contains(&STRICT_FLAG[2..])) {
            Some(option) => option.starts_with("--no") || option.ends_with("=false"),
            None => details.tool_version.starts_with(['7', '8']),
        }
    }

    fn page(&self, name: &str) -> String {
        let (id, instance) = (url_encode(&self.name.id), url_encode(self.name.instance_name()));
        format!("/build/{id}{name}?instance={instance}")
    }
}

/// The largest cause that is no change of the project, and the misses that have no other.
fn avoidable_cause(explained: &BuildExplanation) -> Option<(&MissCause, u64)> {
    let misses = |cause: &MissCause| cause.direct + cause.followed;
    let cause = explained.causes.iter().find(|cause| match cause.kind() {
        CauseKind::NonReproducible | CauseKind::Evicted | CauseKind::OtherInstance => true,
        CauseKind::Command => {
            let mut kinds = cause.differences.iter().map(|difference| &difference.kind);
            cause.more_differences == 0 && kinds.len() > 0 && kinds.all(|kind| kind == "variable")
        }
        _ => false,
    })?;
    let of_others = explained.causes.iter().map(misses).sum::<u64>() - misses(cause);
    let own = explained.misses.saturating_sub(of_others + explained.more_causes);
    Some((cause, own.min(misses(cause))))
}

/// How many actions with a build's average needs a pool runs at a time.
fn count_fitting(pool: &PoolSummary, used: &PoolUsage) -> u64 {
    let fit = |capacity: u64, needed: u64| {
        capacity.saturating_mul(used.run_ms).checked_div(needed).filter(|_| capacity > 0)
    };
    let by_cpus = fit(pool.cpu_millis, used.needed_cpu_ms.saturating_mul(1000));
    let by_memory = fit(pool.memory_bytes >> 20, used.needed_mebibyte_ms);
    by_cpus.into_iter().chain(by_memory).fold(pool.slots, |least, count| least.min(count.max(1)))
}

/// How many shards Bazel's options let run concurrently.
fn concurrent_tests_max(options: &[String]) -> u64 {
    let value = |flag: &str| crate::events::last_value(options, flag);
    if value("--test_output=") == Some("streamed")
        || value("--test_sharding_strategy=") == Some("disabled")
        || value("--test_strategy=") == Some("exclusive")
    {
        return 1;
    }
    value("--jobs=").and_then(|jobs| jobs.parse().ok()).unwrap_or(u64::MAX)
}

/// The fewest shards that save nearly as much as any number, and that time. Test runners deal the
/// cases out in turn, and each shard repeats what the test does besides them.
fn choose_shards(cases_ms: &[u64], test_ms: u64, slots: u64) -> Option<(usize, u64)> {
    let total: u64 = cases_ms.iter().sum();
    // Otherwise the cases already run in parallel.
    (total <= test_ms + test_ms / 10).then_some(())?;
    let saved = |count: usize| {
        let shard = |first: usize| cases_ms.iter().skip(first).step_by(count).sum::<u64>();
        (count, total - (0..count).map(shard).max().unwrap_or(total))
    };
    let all: Vec<_> = (2..=SHARDS_MAX.min(cases_ms.len()).min(slots as usize)).map(saved).collect();
    let best = all.iter().map(|(_, saved)| *saved).max()?;
    all.into_iter().find(|(_, saved)| *saved >= best - best / 10)
}

impl Facts {
    /// What the profile and the events prove by themselves.
    fn advice(&self) -> Vec<Advice> {
        let all =
            [self.warm_bazel(), self.jobs(), self.more_slots(), self.throttle(), self.workers()];
        all.into_iter().flatten().collect()
    }

    /// What the actions could save if so many ran at a time, as their dependencies allow.
    fn saved_ms_max(&self, slots: u64) -> u64 {
        let TimeEvidence { busy_ms, chain_ms, remote_run_ms, .. } = self.evidence;
        remote_run_ms.checked_div(slots).map_or(0, |ms| busy_ms.saturating_sub(chain_ms.max(ms)))
    }

    /// The critical path may consist of the misses that remain.
    fn saved_by_hits(&self, avoided: u64, misses: u64) -> u64 {
        let TimeEvidence { busy_ms, chain_ms, .. } = self.evidence;
        let share_ms = busy_ms.saturating_mul(avoided) / misses.max(1);
        if avoided < misses { share_ms.min(busy_ms.saturating_sub(chain_ms)) } else { share_ms }
    }

    fn warm_bazel(&self) -> Option<Advice> {
        let TimeShares { start_ms, fetch_ms, analysis_ms, .. } = self.shares;
        let InvocationDetails { restart_reason, discarded_analysis, .. } = &self.details;
        if !restart_reason.is_empty() {
            let (cause, line) = match &**restart_reason {
                "no_daemon" => (
                    "None was running: keep it and its output base between builds.",
                    "startup --max_idle_secs=86400",
                ),
                "new_options" => (
                    "The startup options had changed: keep them the same. This lists them.",
                    "bazel info --announce_rc workspace",
                ),
                // A new version or a crash is no habit that could be changed.
                _ => return None,
            };
            let text = format!("Bazel started a new server, and loaded everything again. {cause}");
            let saved_ms = start_ms + fetch_ms + analysis_ms;
            return Some(advice(
                Kind::ColdBazel,
                saved_ms,
                ["Keep Bazel warm", &text, line, TIMELINE],
            ));
        }
        let text = format!(
            "Bazel discarded its analysis: {discarded_analysis}. Use the same options in all \
             commands. With this line, Bazel refuses a change."
        );
        let texts =
            ["Keep the analysis cache", &text, "build --noallow_analysis_cache_discard", CONSOLE];
        let saved_ms = (analysis_ms as f64 * self.analyzed_share) as u64;
        (saved_ms > 0).then(|| advice(Kind::DiscardedAnalysis, saved_ms, texts))
    }

    fn jobs(&self) -> Option<Advice> {
        let TimeEvidence { job_limit_ms, concurrent_actions, remote_run_ms, .. } = self.evidence;
        let are_remote = 2 * remote_run_ms > job_limit_ms.saturating_mul(concurrent_actions);
        (are_remote && concurrent_actions < self.fitting).then_some(())?;
        let text = format!(
            "For {}, Bazel ran only {concurrent_actions} at a time, and none waited for a slot. \
             There are now {} slots.",
            time(job_limit_ms),
            format_count(self.slots),
        );
        let line = format!("build --jobs={}", JOBS.max(self.slots));
        let texts = ["Run more jobs", &text, &line, TIMELINE];
        Some(advice(Kind::Jobs, job_limit_ms.min(self.saved_ms_max(self.fitting)), texts))
    }

    fn more_slots(&self) -> Option<Advice> {
        // Bazel's own actions need no slot.
        let remote = if self.executions == 0 { u64::MAX } else { self.executions };
        let wanted = self.evidence.concurrent_actions.min(remote);
        // An operator adds a few machines, and not as many as Bazel has jobs.
        let grown = if self.slots == 0 { wanted } else { wanted.min(2 * self.fitting) };
        let farm = match self.slots {
            0 => String::new(),
            slots if self.fitting < slots.min(wanted) => format!(
                ", and the farm now has CPUs and memory for {}. The saving is for {}",
                format_count(self.fitting),
                format_count(grown)
            ),
            slots if slots < wanted => format!(
                ", and the farm now has {}. The saving is for {}",
                format_count(slots),
                format_count(grown)
            ),
            slots => format!(
                ". The farm now has {}, so it has grown since, or other work, CPUs or memory \
                 limited it",
                format_count(slots)
            ),
        };
        let text = format!(
            "The build waited {} for slots. It could have used up to {} at a time{farm}. An \
             operator can add a machine.",
            time(self.shares.queue_ms),
            format_count(wanted),
        );
        let texts = ["Add executors", &text, "ringforge invite --machine", "/trends"];
        let saved_ms = self.shares.queue_ms.min(self.saved_ms_max(grown));
        (saved_ms > 0).then(|| advice(Kind::Slots, saved_ms, texts))
    }

    fn throttle(&self) -> Option<Advice> {
        let round_trip_ms =
            Some(self.evidence.round_trip_ms).filter(|ms| *ms >= ROUND_TRIP_MS_MIN)?;
        // With busy slots, a slow lookup may come from a lack of CPUs, and not from the distance.
        let TimeEvidence { remote_run_ms, busy_ms, .. } = self.evidence;
        (2 * remote_run_ms < self.fitting.saturating_mul(busy_ms)).then_some(())?;
        self.upload_ms.filter(|ms| *ms <= UPLOAD_ROUND_TRIPS_MAX * round_trip_ms)?;
        let text = format!(
            "The build waited {} because Bazel uploads the inputs of only one action for each of \
             its CPUs at a time. Without that limit it needs more memory.",
            time(self.evidence.throttle_ms)
        );
        let line = "build --noexperimental_throttle_remote_action_building";
        let saved_ms = self.evidence.throttle_ms.min(self.saved_ms_max(self.fitting));
        Some(advice(Kind::Throttle, saved_ms, ["Lift Bazel's upload limit", &text, line, TIMELINE]))
    }

    fn workers(&self) -> Option<Advice> {
        let TimeEvidence { jvm_compilations, jvm_start_ms, .. } = self.evidence;
        (self.lacks_workers && jvm_compilations >= COMPILATIONS_MIN).then_some(())?;
        let remote_ms =
            self.shares.execution_ms + self.shares.queue_ms + self.evidence.job_limit_ms;
        let saved_ms =
            remote_ms.saturating_mul(jvm_start_ms).checked_div(self.evidence.remote_run_ms)?;
        let text = format!(
            "{} compilations each started a JVM. The farm can keep compilers running.",
            format_count(jvm_compilations),
        );
        let line = format!("build {WORKERS_FLAG}");
        Some(advice(Kind::Workers, saved_ms, ["Use persistent workers", &text, &line, TIMELINE]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A build of 100 s on 10 slots that nothing but its critical path has limited.
    fn facts() -> Facts {
        let evidence = TimeEvidence {
            busy_ms: 100_000,
            chain_ms: 10_000,
            remote_run_ms: 200_000,
            concurrent_actions: 200,
            jvm_start_ms: 140_000,
            round_trip_ms: 50,
            ..TimeEvidence::default()
        };
        let shares = TimeShares { analysis_ms: 5000, execution_ms: 100_000, ..Default::default() };
        Facts { evidence, shares, slots: 10, fitting: 10, upload_ms: Some(120), ..Facts::default() }
    }

    #[test]
    fn advice_needs_its_cause_and_stays_within_the_other_limits() {
        fn limit_jobs(facts: &mut Facts) {
            (facts.evidence.job_limit_ms, facts.evidence.concurrent_actions) = (90_000, 2);
        }
        type Change<'a> = &'a dyn Fn(&mut Facts);
        let rows: [(Change<'_>, _); 17] = [
            (&|_| {}, None),
            (&|it| it.details.restart_reason = "no_daemon".into(), Some((Kind::ColdBazel, 5))),
            (&|it| it.analyzed_share = 0.6, Some((Kind::DiscardedAnalysis, 3))),
            (&limit_jobs, Some((Kind::Jobs, 80))),
            (&|it| (limit_jobs(it), it.fitting = 2).1, None),
            (&|it| (limit_jobs(it), it.fitting = 4).1, Some((Kind::Jobs, 50))),
            (&|it| (it.shares.queue_ms, it.fitting) = (95_000, 2), Some((Kind::Slots, 50))),
            (&|it| it.details.discarded_analysis = "a".into(), None),
            (&|it| (limit_jobs(it), it.evidence.remote_run_ms = 0).1, None),
            (&|it| it.shares.queue_ms = 95_000, Some((Kind::Slots, 90))),
            (&|it| it.evidence.throttle_ms = 90_000, Some((Kind::Throttle, 80))),
            (&|it| (it.evidence.throttle_ms, it.fitting) = (90_000, 2), None),
            (&|it| (it.evidence.throttle_ms, it.fitting) = (90_000, 3), None),
            (&|it| (it.evidence.throttle_ms, it.upload_ms) = (90_000, Some(800)), None),
            (&|it| (it.evidence.throttle_ms, it.evidence.round_trip_ms) = (90_000, 1), None),
            (&|it| it.evidence.jvm_compilations = 100, None),
            (
                &|it| (it.evidence.jvm_compilations, it.lacks_workers) = (100, true),
                Some((Kind::Workers, 70)),
            ),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            let mut facts = facts();
            change(&mut facts);
            let all = facts.advice().into_iter().filter(|it| it.saved_ms > 0);
            let found: Vec<_> = all.map(|it| (it.kind(), it.saved_ms / 1000)).collect();
            assert_eq!(found, Vec::from_iter(expected), "row {row}");
        }
    }

    #[test]
    fn executors_count_as_twice_the_slots_and_so_rank_below_workers() {
        let mut facts = Facts { slots: 2, fitting: 2, lacks_workers: true, ..facts() };
        (facts.shares.queue_ms, facts.shares.execution_ms) = (95_000, 5000);
        facts.evidence.jvm_compilations = 100;
        let found = Vec::from_iter(facts.advice().iter().map(|it| (it.kind(), it.saved_ms / 1000)));
        assert_eq!(found, [(Kind::Slots, 50), (Kind::Workers, 70)]);
    }

    #[test]
    fn fewer_actions_fit_than_there_are_slots_if_they_need_more() {
        let pool = PoolSummary {
            slots: 16,
            cpu_millis: 16_000,
            memory_bytes: 32 << 30,
            ..Default::default()
        };
        for (cpus, mebibytes, expected) in [(0, 0, 16), (4, 100, 4), (0, 4096, 8), (32, 0, 1)] {
            let (needed_cpu_ms, needed_mebibyte_ms) = (cpus * 10, mebibytes * 10);
            let used =
                PoolUsage { run_ms: 10, needed_cpu_ms, needed_mebibyte_ms, ..Default::default() };
            assert_eq!(count_fitting(&pool, &used), expected, "{cpus} {mebibytes}");
        }
    }

    #[test]
    fn hits_save_the_critical_path_only_if_no_miss_remains() {
        let saved = [10, 95, 100].map(|avoided| facts().saved_by_hits(avoided, 100));
        assert_eq!(saved, [10_000, 90_000, 100_000]);
    }

    #[test]
    fn shards_need_options_that_let_them_run_concurrently() {
        for (options, expected) in [
            ("--test_output=streamed", 1),
            ("--test_sharding_strategy=disabled", 1),
            ("--jobs=200 --jobs=3", 3),
            ("--test_output=streamed --test_output=errors --jobs=auto", u64::MAX),
        ] {
            let options = Vec::from_iter(options.split(' ').map(str::to_owned));
            assert_eq!(concurrent_tests_max(&options), expected, "{options:?}");
        }
    }

    #[test]
    fn shards_follow_the_times_of_the_cases() {
        for (cases, test_ms, slots, expected) in [
            (&[10; 8][..], 90, 100, Some((8, 70))),
            (&[10; 8], 90, 4, Some((4, 60))),
            (&[70, 1, 1, 1], 80, 100, Some((4, 3))),
            (&[10; 8], 20, 100, None),
            (&[80], 80, 100, None),
            (&[10; 8], 90, 0, None),
        ] {
            assert_eq!(choose_shards(cases, test_ms, slots), expected, "{cases:?} {slots}");
        }
    }
}
