//! The report of one build. Pages, commands and JSON display it, and add nothing.
//!
//! Stored texts still have the values that rules give to actions, so `masking.rs` is the way to
//! them for every caller but a node. `advice.rs` ranks what would save time.

mod advice;
mod earlier_analysis;
mod masking;

pub use self::masking::{FILE_BYTES_MAX, MaskedBuild, line_start};

use crate::{Builds, queries::Build};
use proto::node::{
    BuildReport, GetInvocationRequest, Invocation, InvocationFile, ReadConsoleRequest,
    invocation_summary::Status, invocation_target::Status as TargetStatus,
};
use reports::{summaries::lookups, terminal::plain_text, time_shares};

/// Failed actions, and failed tests, whose output a report has.
pub const OUTPUTS_MAX: usize = 5;
/// Bytes of each such output.
pub const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// The end of the console log that is searched for Bazel's errors, and the lines that are kept.
const CONSOLE_BYTES_MAX: u32 = 256 << 10;
const ERROR_LINES_MAX: usize = 40;

/// A build has at least one of the two.
pub struct Report {
    pub events: Option<MaskedBuild>,
    pub calls: Option<BuildReport>,
}

impl Builds {
    /// The build that `request` names by its ID or a prefix of it.
    pub async fn report(&self, request: GetInvocationRequest) -> Result<Report, tonic::Status> {
        let Build { events, calls } = self.get(request, None).await?;
        let Some(mut invocation) = events else { return Ok(Report { events: None, calls }) };
        let summary = invocation.summary.get_or_insert_default();
        let at_node = calls.as_ref().and_then(|calls| calls.summary.as_ref());
        (summary.cache_hits, summary.cache_misses) = lookups(summary, at_node);
        if summary.is_complete || summary.status() == Status::Disconnected {
            summary.time_shares.get_or_insert(time_shares::unknown(summary.duration_ms));
        }
        let mut build = MaskedBuild::new(self.clone(), invocation, String::new()).await;
        build.add_outputs().await;
        build.add_errors().await?;
        build.add_advice(calls.as_ref()).await;
        Ok(Report { events: Some(build), calls })
    }
}

impl MaskedBuild {
    async fn add_outputs(&mut self) {
        let mut invocation = self.invocation.clone();
        for file in first_outputs(&mut invocation) {
            self.add_text(file, OUTPUT_BYTES_MAX).await;
        }
        self.invocation = invocation;
    }

    /// Only the console has an error of loading or analysis, or an output that was not uploaded.
    async fn add_errors(&mut self) -> Result<(), tonic::Status> {
        if !lacks_output(&self.invocation) {
            return Ok(());
        }
        let request = ReadConsoleRequest { bytes_max: CONSOLE_BYTES_MAX, ..Default::default() };
        let text = plain_text(&self.console(request).await?.data);
        let lines = text.lines().skip_while(|line| !line.starts_with("ERROR:"));
        let lines = lines.filter(|line| !line.starts_with("INFO:")).take(ERROR_LINES_MAX);
        self.invocation.errors = lines.flat_map(|line| [line, "\n"]).collect();
        Ok(())
    }
}

/// The logs of the first failed actions and tests.
fn first_outputs(invocation: &mut Invocation) -> Vec<&mut InvocationFile> {
    let failures = invocation.failures.iter_mut();
    let failures = failures.filter(|it| it.stderr.is_some() || it.stdout.is_some());
    let of_actions =
        failures.take(OUTPUTS_MAX).flat_map(|it| it.stderr.iter_mut().chain(&mut it.stdout));
    let has_failed = |status| matches!(status, TargetStatus::Failed | TargetStatus::TimedOut);
    let tests = invocation.targets.iter_mut().filter(|test| has_failed(test.status()));
    let attempts = tests.filter_map(|test| test.attempts.first_mut()).take(OUTPUTS_MAX);
    of_actions.chain(attempts.filter_map(|attempt| attempt.log.as_mut())).collect()
}

/// Whether the build has failed, and no action's output says why.
fn lacks_output(invocation: &Invocation) -> bool {
    let mut outputs = invocation.failures.iter().flat_map(|it| it.stderr.iter().chain(&it.stdout));
    invocation.summary.iter().any(|summary| summary.status() == Status::Failed)
        && outputs.all(|file| file.text().is_empty())
}
