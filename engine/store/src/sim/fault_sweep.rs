//! Lets each system call of a short run fail, with one error after the other. The store must answer
//! with a documented error, lose nothing that it acknowledged, and go on.

use crate::sim::{
    executor::RunOutcome,
    node::{SimulatedNode, Testbed},
    random_lives::{env_number, new_time},
    settings::{FaultKind, SimulationSettings},
};
use base::{random::SeededRandom, settings::store::Durability};
use runtime::simulated::{Fault, FaultPlan, SystemCall};
use rustix::io::Errno;

/// All errors.
const FAULTS: [Fault; 11] = [
    Fault::Error(Errno::IO),
    Fault::Error(Errno::NOSPC),
    Fault::Error(Errno::DQUOT),
    Fault::Error(Errno::MFILE),
    Fault::Error(Errno::MLINK),
    Fault::Error(Errno::ROFS),
    Fault::Error(Errno::INTR),
    Fault::Error(Errno::AGAIN),
    Fault::Error(Errno::TXTBSY),
    Fault::Error(Errno::NOMEM),
    Fault::Partial,
];

/// How many of them each call gets in CI. The next call gets the following ones, and so calls of
/// every kind get all of them. With `SIM_FAULTS=11`, as in `scripts/soak faults`, each call does.
const FAULTS_PER_CALL: usize = 4;

/// Nearly all calls of a start are `Stat`. Only one of this many is tested.
const TESTED_STAT_ONE_OF: usize = 24;

/// Runs a node, stops and restarts it, with a fault at one call. Returns the kinds of all calls,
/// and whether the fault happened.
fn run_with_fault(
    setting: &SimulationSettings,
    fail_at: Option<(u64, Fault)>,
) -> (Vec<SystemCall>, bool) {
    let mut random = SeededRandom::new(1);
    let testbed = Testbed::new(setting.clone(), new_time(), &mut random);
    let plan = FaultPlan { fail_at, ..FaultPlan::default() };
    testbed.oracle.borrow_mut().calls_fail = fail_at.is_some();
    testbed.machine.set_faults(plan);
    for _ in 0..2 {
        // A failed start is tried again.
        let since = testbed.time.elapsed();
        let mut node = match SimulatedNode::start(&testbed, &mut random) {
            Ok(node) => node,
            Err(_) => SimulatedNode::start(&testbed, &mut random).expect("it fails once"),
        };
        assert_eq!(node.run_clients(&mut random), RunOutcome::Done);
        assert_eq!(node.stop(), RunOutcome::Done);
        testbed.oracle.borrow_mut().syncs_failed(testbed.machine.failed_syncs());
        testbed.machine.restart(false);
        testbed.oracle.borrow_mut().node_ended(false, since, testbed.time.elapsed());
    }
    let (calls, happened) = (testbed.machine.call_kinds(), testbed.machine.fault_happened());
    testbed.machine.set_faults(FaultPlan::default());
    testbed.oracle.borrow_mut().calls_fail = false;
    let mut node = SimulatedNode::start(&testbed, &mut random).expect("a good disk");
    node.check_index_matches_disk();
    assert_eq!(node.read_everything(&mut random), RunOutcome::Done);
    assert_eq!(node.run_clients(&mut random), RunOutcome::Done);
    assert_eq!(node.stop(), RunOutcome::Done);
    (calls, happened)
}

fn every_call_fails_once(durability: Durability, tight: bool) {
    let setting = SimulationSettings {
        durability,
        shards: 1,
        fault: FaultKind::Errors,
        is_overfull: tight,
        scrubs: false,
        compresses: false,
        small_blob_bytes_max: 4096,
        segment_bytes: 30_000,
        bytes_max: if tight { 200_000 } else { 0 },
        clients: 1,
        steps: 14,
        clients_on_cores: false,
    };
    let faults_per_call = env_number("SIM_FAULTS").map_or(FAULTS_PER_CALL, |count| count as usize);
    let mut faults = FAULTS.into_iter().cycle();
    let (calls, _) = run_with_fault(&setting, None);
    for (at, call) in (1..).zip(&calls) {
        if *call == SystemCall::Stat && !(at as usize).is_multiple_of(TESTED_STAT_ONE_OF) {
            continue;
        }
        for fault in faults.by_ref().take(faults_per_call) {
            let failed = std::panic::catch_unwind(|| run_with_fault(&setting, Some((at, fault))));
            match failed {
                Ok((_, happened)) => assert!(happened, "there is no call {at}"),
                Err(panic) => {
                    eprintln!("call {at} of {}, {call:?}, failed by {fault:?}", calls.len());
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

#[test]
#[ignore = "full tier: slow"]
fn every_system_call_can_fail_with_durability_sync() {
    every_call_fails_once(Durability::Sync, false);
}

#[test]
#[ignore = "full tier: slow"]
fn every_system_call_can_fail_in_a_full_store() {
    every_call_fails_once(Durability::Epoch, true);
}
