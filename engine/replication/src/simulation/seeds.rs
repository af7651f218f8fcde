//! Plays many histories, two for each seed. `scripts/soak cluster` has all CPUs play.

use super::Cluster;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

/// Seeds in CI, where other tests run at the same time.
const SEEDS: u64 = 50;
/// After so many failures no further history begins.
const FAILURES_MAX: u64 = 10;

/// Returns whether all went well. Otherwise the panic and the seed are printed.
fn play(seed: u64, is_printed: bool) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let histories = async {
        Cluster::play(seed, is_printed).await;
        super::farm::play(seed, is_printed).await;
    };
    let played = catch_unwind(AssertUnwindSafe(|| runtime.block_on(histories)));
    if played.is_err() {
        eprintln!("seed {seed} fails; scripts/soak cluster --seed {seed} plays it again");
    }
    played.is_ok()
}

#[test]
#[ignore = "full tier: slow"]
fn what_was_acknowledged_survives_the_loss_of_a_node() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let (first, count) = match number("SIM_SEED") {
        Some(seed) => (seed, Some(1)),
        None => (number("SIM_FIRST").unwrap_or(0), number("SIM_COUNT")),
    };
    let threads = count.map_or(1, |_| thread::available_parallelism().map_or(1, usize::from));
    let (next, end) = (AtomicU64::new(first), first + count.unwrap_or(SEEDS));
    let failures = AtomicU64::new(0);
    let play_next = || {
        while failures.load(Relaxed) < FAILURES_MAX {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= end {
                break;
            }
            failures.fetch_add(u64::from(!play(seed, count == Some(1))), Relaxed);
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(play_next))));
    assert_eq!(failures.into_inner(), 0, "histories have failed");
}
