//! Runs the cells of a table and reports all failures together.

use futures_util::future::join_all;
use std::{
    error::Error,
    time::{Duration, Instant},
};

/// How long a cell waits for an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a cell or of one of its steps.
pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Fails the cell with a formatted message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}

/// The failed cells of one test.
#[derive(Default)]
pub(crate) struct Report {
    failures: Vec<String>,
}

impl Report {
    /// Records the outcome of a cell, and returns its value.
    pub(crate) fn record<T>(&mut self, cell: &str, outcome: Outcome<T>) -> Option<T> {
        outcome.map_err(|error| self.failures.push(format!("  {cell}: {error:.1000}"))).ok()
    }

    /// Runs named cells concurrently, and returns the values of those that succeeded.
    pub(crate) async fn run<T>(
        &mut self,
        cells: impl IntoIterator<Item = (String, impl Future<Output = Outcome<T>>)>,
    ) -> Vec<T> {
        let (names, cells): (Vec<_>, Vec<_>) = cells.into_iter().unzip();
        let outcomes = names.iter().zip(join_all(cells).await);
        outcomes.filter_map(|(name, outcome)| self.record(name, outcome)).collect()
    }

    /// Panics if a cell has failed.
    pub(crate) fn finish(self) {
        let count = self.failures.len();
        assert!(count == 0, "{count} cells failed:\n{}\n", self.failures.join("\n"));
    }
}

/// Repeats a check until it passes. Returns its last error if it never does.
pub(crate) async fn poll<T>(mut check: impl AsyncFnMut() -> Outcome<T>) -> Outcome<T> {
    let started = Instant::now();
    loop {
        let outcome = check().await;
        if outcome.is_ok() || started.elapsed() > EVENT_TIMEOUT {
            return outcome;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a check that must pass every time, for things that must not happen. A slow machine can
/// only make it miss a bug, never fail.
pub(crate) async fn holds_for(time: Duration, mut check: impl AsyncFnMut() -> Outcome) -> Outcome {
    let started = Instant::now();
    while started.elapsed() < time {
        check().await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    check().await
}
