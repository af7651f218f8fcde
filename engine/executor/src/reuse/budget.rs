//! Limits the time that observing costs where it saves nothing. Each kind of action has an account.
//! Runs and reuses pay into it, and a run is observed only while its balance is positive.

use crate::inputs::tree::TreeSize;
use action::{PreparedAction, size::hash_parts};
use std::{
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::Duration,
};

/// Kinds with equal hashes share an account.
const ACCOUNTS: usize = 1024;
/// All amounts are in microseconds.
const BALANCE_FIRST: i64 = 3_000_000;
const BALANCE_MAX: i64 = 600_000_000;
/// The estimated cost of an overlay and a record, and of each observed directory and entry.
const RUN_COST: u64 = 2_000;
const DIRECTORY_COST: u64 = 130;
const ENTRY_COST: u64 = 7;
/// The shares of the run time and of the saved time that may be spent on observing.
const RUN_SHARE: f64 = 0.015;
const SAVED_SHARE: f64 = 0.5;
/// The limits for observing what may never change: in all, and as a fraction of the balance.
const SPARE_COST_MAX: Duration = Duration::from_millis(250);
const SPARE_DIVISOR: i64 = 10;

pub(super) struct Budget(Vec<Account>);

pub(super) struct Account(AtomicI64);

impl Budget {
    pub(super) fn new() -> Self {
        Self((0..ACCOUNTS).map(|_| Account(BALANCE_FIRST.into())).collect())
    }

    pub(super) fn account(&self, action: &PreparedAction) -> &Account {
        let kind = hash_parts([action.instance.as_bytes(), action.requester.mnemonic.as_bytes()]);
        &self.0[kind as usize % ACCOUNTS]
    }
}

/// The estimated time to observe these inputs.
pub(super) const fn cost(size: TreeSize) -> Duration {
    Duration::from_micros(RUN_COST + DIRECTORY_COST * size.directories + ENTRY_COST * size.entries)
}

impl Account {
    pub(super) fn is_positive(&self) -> bool {
        self.0.load(Relaxed) > 0
    }

    /// Whether this cost leaves enough for the observations that are known to pay.
    pub(super) fn can_spare(&self, cost: Duration) -> bool {
        cost <= SPARE_COST_MAX && cost.as_micros() as i64 <= self.0.load(Relaxed) / SPARE_DIVISOR
    }

    pub(super) fn spend(&self, time: Duration) {
        self.add(time, -1.0);
    }

    pub(super) fn add_run(&self, time: Duration) {
        self.add(time, RUN_SHARE);
    }

    pub(super) fn add_saving(&self, time: Duration) {
        self.add(time, SAVED_SHARE);
    }

    fn add(&self, time: Duration, share: f64) {
        let amount = (time.as_micros() as f64 * share) as i64;
        let add = |balance: i64| Some(balance.saturating_add(amount).min(BALANCE_MAX));
        // `add` never declines.
        let _ = self.0.try_update(Relaxed, Relaxed, add);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observing_goes_on_only_as_far_as_it_pays() {
        let run_time = Duration::from_secs(1);
        for (reuses_per_observation, expected) in [(0.0, 1_500..1_540), (0.2, 10_000..10_001)] {
            let account = Account(BALANCE_FIRST.into());
            let mut observed = 0;
            for _ in 0..10_000 {
                if account.is_positive() {
                    observed += 1;
                    account.spend(run_time / 10);
                    account.add_saving(run_time.mul_f64(reuses_per_observation));
                }
                account.add_run(run_time);
            }
            assert!(expected.contains(&observed), "{observed}");
        }
    }
}
