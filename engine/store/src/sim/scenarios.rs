//! Short scenarios that once failed with some seed, or that must hold with every seed.

use crate::{
    blob::BlobContent,
    local_core::DIRECT_WORK_MAX,
    shard::{
        StoreContext, StoreLayout, index::action_result_index::ResultFloors,
        offline::offline_disk::OfflineDisk,
    },
    sim::{
        client::keep_compressed,
        scenario::{
            EPOCH, Scenario, adopt_as_output, present_blobs, put_blob, put_blobs_and_wait,
            upload_blob,
        },
        settings::{LEASE, random_blobs},
    },
};
use base::{
    digest::Digest,
    settings::store::Durability::{Epoch, Sync},
};
use bytes::Bytes;
use futures_util::FutureExt;
use runtime::{
    file_system::FileSystem,
    simulated::{FaultPlan, SimulatedMachine},
};
use std::{collections::BTreeSet, time::Duration};

#[test]
fn a_core_answers_its_own_connections_without_its_inbox() {
    let mut scenario = Scenario::for_all_seeds(Epoch).next().expect("there are seeds");
    let ((digest, bytes), large) = (scenario.small_blob.clone(), scenario.large_blob.clone());
    let (absent, key) = (Digest::of(b"nobody stored this"), *digest.hash());
    scenario.testbed.machine.set_faults(FaultPlan { uncached_reads: 0, ..FaultPlan::default() });
    scenario.run_node(|session| {
        let core = session.cores[0].clone();
        core.run(async move {
            let store = session.store.for_core(0);
            for blob in [&(digest, bytes.clone()), &large] {
                put_blob(&session, blob).await.expect("a good disk");
            }
            store.put_action_result(key, bytes.clone()).await.expect("a good disk");

            let opened = store.get(large.0).now_or_never();
            assert!(matches!(opened, Some(Ok(BlobContent::File(_)))), "{opened:?}");
            let read = store.read(digest, u64::MAX).now_or_never();
            assert_eq!(read.expect("at once").expect("it is there"), bytes);
            let many = store.get_many(vec![absent, digest]).now_or_never();
            let many = many.expect("at once").expect("it is served");
            assert!(matches!(&many[..], [Err(_), Ok(read)] if *read == bytes));
            let missing = store.find_missing(vec![digest, absent]).now_or_never();
            assert_eq!(missing.expect("at once").expect("it is served"), [absent]);
            let found = store.find_by_hash(digest).now_or_never();
            assert_eq!(found.expect("at once").expect("it is served"), Some(digest));
            let result = store.get_action_result(key).now_or_never();
            let result = result.expect("at once").expect("it is served");
            assert_eq!(result.expect("it is there"), bytes);
        })
    });
}

#[test]
fn a_connection_that_never_waits_leaves_its_core_to_others() {
    let mut scenario = Scenario::for_all_seeds(Epoch).next().expect("there are seeds");
    let absent = scenario.small_blob.0;
    scenario.run_node(|session| {
        let core = session.cores[0].clone();
        core.run(async move {
            let store = session.store.for_core(0);
            let find = || store.find_missing(vec![absent]);
            for _ in 0..3 {
                let at_once = |_: &u64| find().now_or_never().is_some();
                assert_eq!((0..).take_while(at_once).count() as u64, DIRECT_WORK_MAX);
                assert_eq!(find().await.expect("it is served"), [absent]);
            }
        })
    });
}

#[test]
fn the_next_node_syncs_what_a_killed_node_wrote() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        scenario.run_node(|session| put_blobs_and_wait(session, blobs, Duration::ZERO));
        scenario.run_node(async |session| session.env.timers.sleep(EPOCH).await);
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_node_with_durability_sync_first_syncs_what_a_killed_node_wrote() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        let digests = vec![scenario.small_blob.0, scenario.large_blob.0];
        scenario.run_node(|session| put_blobs_and_wait(session, blobs, Duration::ZERO));
        scenario.testbed.settings.durability = Sync;
        scenario.run_node(async move |session| {
            let missing = session.store.find_missing(digests).await;
            assert_eq!(missing.expect("a good disk"), []);
        });
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_durable_blob_that_is_uploaded_again_stays_durable() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        scenario.run_node(|session| put_blobs_and_wait(session, blobs.clone(), EPOCH));
        scenario.run_node(async move |session| {
            for blob in &blobs {
                upload_blob(&session, blob).await.expect("a good disk");
            }
        });
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_durable_blob_that_is_put_again_stays_durable() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        scenario.run_node(|session| put_blobs_and_wait(session, blobs.clone(), EPOCH));
        scenario.run_node(|session| put_blobs_and_wait(session, blobs, Duration::ZERO));
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_durable_blob_that_an_action_writes_again_stays_durable() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        scenario.run_node(|session| put_blobs_and_wait(session, blobs.clone(), EPOCH));
        scenario.run_node(async move |session| {
            for blob in &blobs {
                adopt_as_output(&session, blob).await.expect("a good disk");
            }
        });
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_blob_that_is_present_after_a_failed_sync_is_on_the_disk() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        let world = scenario.testbed.machine.clone();
        scenario.run_node(|session| async move {
            put_blobs_and_wait(session.clone(), blobs.clone(), Duration::ZERO).await;
            world.set_faults(FaultPlan { failed_syncs: 1000, ..FaultPlan::default() });
            session.env.timers.sleep(EPOCH).await;
            world.set_faults(FaultPlan::default());
            // By then the result of the sync is known.
            session.env.timers.sleep(EPOCH).await;
            let digests = blobs.iter().map(|(digest, _)| *digest).collect();
            let missing = session.store.find_missing(digests).await.expect("a good disk");
            for blob in blobs.iter().filter(|(digest, _)| missing.contains(digest)) {
                put_blob(&session, blob).await.expect("a good disk");
            }
            session.env.timers.sleep(EPOCH).await;
        });
        scenario.fail_power();
        scenario.check_both_blobs();
    }
}

#[test]
fn a_durable_blob_that_is_uploaded_again_during_failed_syncs_stays_durable() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
        let world = scenario.testbed.machine.clone();
        scenario.run_node(|session| put_blobs_and_wait(session, blobs.clone(), EPOCH));
        scenario.run_node(|session| async move {
            world.set_faults(FaultPlan { failed_syncs: 1000, ..FaultPlan::default() });
            for blob in &blobs {
                // The store may refuse it.
                drop(upload_blob(&session, blob).await);
            }
            session.env.timers.sleep(EPOCH).await;
            world.set_faults(FaultPlan::default());
            session.env.timers.sleep(EPOCH).await;
        });
        scenario.check_both_blobs();
    }
}

#[test]
#[ignore = "full tier: slow"]
fn a_write_during_a_failed_sync_is_refused_or_durable() {
    for mut scenario in Scenario::for_all_seeds(Epoch) {
        let blobs = random_blobs(&mut scenario.random.fork(), 60, false);
        let world = scenario.testbed.machine.clone();
        let present = scenario.run_node(|session| async move {
            let slow = Duration::from_millis(40);
            world.set_faults(FaultPlan {
                failed_syncs: 1000,
                background_delay_max: slow,
                ..FaultPlan::default()
            });
            for blob in &blobs {
                // The store may refuse it.
                drop(session.store.put(blob.digest, blob.bytes.clone()).await);
            }
            world.set_faults(FaultPlan::default());
            session.env.timers.sleep(EPOCH).await;
            let blobs: Vec<_> = blobs.into_iter().map(|blob| (blob.digest, blob.bytes)).collect();
            present_blobs(&session, &blobs).await
        });
        scenario.fail_power();
        scenario.check_blobs(present);
    }
}

#[test]
#[ignore = "full tier: slow"]
fn an_interrupted_compaction_or_deletion_loses_no_other_blob() {
    for (power_fails, deletes) in [(false, false), (true, false), (false, true), (true, true)] {
        for at in 1.. {
            let mut scenario = Scenario::for_all_seeds(Sync).next().expect("forty");
            let other = Bytes::from_static(b"another");
            let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
            let all = [&blobs[..], &[(Digest::of(&other), other.clone())]].concat();
            // By two nodes, which gives two segments.
            scenario.run_node(|session| put_blobs_and_wait(session, blobs, Duration::ZERO));
            scenario.run_node(async move |session| {
                put_blob(&session, &all[2]).await.expect("a good disk")
            });
            let world = scenario.testbed.machine.clone();
            let files = FileSystem::simulated(world.clone());
            let context = StoreContext { files, ..scenario.testbed.settings.config() };
            let store = OfflineDisk::open(&context, ResultFloors::all(0)).expect("it is read");
            world.set_faults(FaultPlan {
                halt_at: Some(world.call_count() + at),
                ..FaultPlan::default()
            });
            let ended = if deletes {
                store.delete_all(Some(&Digest::of(&other)), &Default::default())
            } else {
                store.compact(&mut Default::default(), drop)
            };
            let is_done = !world.is_halted();
            assert_eq!(ended.is_ok(), is_done);
            world.restart(power_fails);
            world.set_faults(FaultPlan::default());
            scenario.check_both_blobs();
            if is_done {
                assert!(at > 8, "it did something");
                break;
            }
        }
    }
}

/// The node is killed at each of this many calls while it compresses blobs, or keeps what a client
/// has compressed.
const COMPRESSION_CALLS: u64 = 40;

#[test]
#[ignore = "full tier: slow"]
fn a_blob_outlives_every_interruption_of_its_compression() {
    let blob = compressible_blob(5000);
    let found = interrupt_compression(std::slice::from_ref(&blob), false, |machine, layout| {
        files_of(&blob.0, machine, layout)
    });
    // The plain file, and the compressed one.
    assert_eq!(found, BTreeSet::from([(true, false), (true, true), (false, true)]));
}

#[test]
#[ignore = "full tier: slow"]
fn a_blob_that_came_compressed_outlives_every_interruption() {
    let blob = compressible_blob(5000);
    let found = interrupt_compression(std::slice::from_ref(&blob), true, |machine, layout| {
        files_of(&blob.0, machine, layout)
    });
    assert_eq!(found, BTreeSet::from([(true, false), (true, true), (false, true)]));
}

#[test]
#[ignore = "full tier: slow"]
fn small_blobs_outlive_every_interruption_of_their_compression() {
    let blobs: Vec<_> = (60..64).map(compressible_blob).collect();
    let found = interrupt_compression(&blobs, false, |machine, layout| {
        let segments = machine.file_lengths(&layout.root().join("segments"));
        let is_first = |(name, _): &(String, u64)| name == "00000001.seg";
        (segments.iter().any(is_first), !segments.iter().all(is_first))
    });
    // The segment with the records as they were, and the one with the compressed ones.
    assert_eq!(found, BTreeSet::from([(true, false), (true, true), (false, true)]));
}

fn compressible_blob(words: usize) -> (Digest, Bytes) {
    let bytes = Bytes::from(b"a compressible blob ".repeat(words));
    (Digest::of(&bytes), bytes)
}

/// Whether a large blob has a plain file, and a compressed one.
fn files_of(digest: &Digest, machine: &SimulatedMachine, layout: &StoreLayout) -> (bool, bool) {
    let names = machine.file_lengths(&layout.blob_directory(digest.hash()[0]));
    let has = |suffix: &str| names.iter().any(|(name, _)| name.ends_with(suffix));
    (has(&digest.hex()), has(".zst"))
}

/// Kills the node at each call of a compression, and checks that the blobs are still there. Returns
/// what `look` has found at the ends.
fn interrupt_compression(
    blobs: &[(Digest, Bytes)],
    come_compressed: bool,
    look: impl Fn(&SimulatedMachine, &StoreLayout) -> (bool, bool),
) -> BTreeSet<(bool, bool)> {
    let mut found = BTreeSet::new();
    for (at, power_fails) in (0..COMPRESSION_CALLS).flat_map(|at| [(at, false), (at, true)]) {
        let mut scenario = Scenario::for_all_seeds(Epoch).next().expect("forty");
        let stored = blobs.to_vec();
        scenario.run_node(async move |session| {
            for blob in &stored {
                put_blob(&session, blob).await.expect("a good disk");
            }
            session.env.timers.sleep(EPOCH).await;
        });
        scenario.testbed.settings.compresses = true;
        let machine = scenario.testbed.machine.clone();
        let (kernel, sent) = (machine.clone(), blobs[0].clone());
        scenario.run_node_until_halt(|session| async move {
            if come_compressed {
                // The store trusts only files that were read since the start.
                session.store.read(sent.0, u64::MAX).await.expect("it is there");
            } else {
                // Then the store looks for blobs to compress.
                session.env.timers.sleep(LEASE - Duration::from_millis(50)).await;
            }
            let halt_at = Some(kernel.call_count() + 1 + at);
            kernel.set_faults(FaultPlan { halt_at, ..FaultPlan::default() });
            if come_compressed {
                // Nobody gets the answer.
                drop(keep_compressed(&session, &sent).await);
            }
            session.env.timers.sleep(EPOCH * 100).await;
        });
        machine.set_faults(FaultPlan::default());
        found.insert(look(&machine, &scenario.testbed.settings.config().layout));
        if power_fails {
            scenario.fail_power();
        }
        scenario.check_blobs(blobs.to_vec());
    }
    found
}

/// The node is killed at each of this many calls after it has written its blobs.
const HALTED_CALLS: u64 = 60;

#[test]
#[ignore = "full tier: slow"]
fn after_a_failed_sync_and_a_kill_every_present_blob_is_on_the_disk() {
    for at in 0..HALTED_CALLS {
        for mut scenario in Scenario::for_all_seeds(Epoch).take(12) {
            let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
            let world = scenario.testbed.machine.clone();
            scenario.run_node_until_halt(|session| async move {
                put_blobs_and_wait(session.clone(), blobs, Duration::ZERO).await;
                let halt_at = Some(world.call_count() + 1 + at);
                world.set_faults(FaultPlan { failed_syncs: 1000, halt_at, ..FaultPlan::default() });
                session.env.timers.sleep(EPOCH * 100).await;
            });
            scenario.check_present_blobs_are_durable(FaultPlan::default(), EPOCH);
        }
    }
}

#[test]
#[ignore = "full tier: slow"]
fn a_start_during_failed_syncs_finds_only_durable_blobs() {
    for at in 0..HALTED_CALLS / 2 {
        for mut scenario in
            Scenario::for_all_seeds(Epoch).take(12).chain(Scenario::for_all_seeds(Sync).take(12))
        {
            let blobs = [scenario.small_blob.clone(), scenario.large_blob.clone()];
            let world = scenario.testbed.machine.clone();
            scenario.run_node_until_halt(|session| async move {
                let halt_at = Some(world.call_count() + 1 + at);
                world.set_faults(FaultPlan { halt_at, ..FaultPlan::default() });
                for blob in &blobs {
                    // Nobody gets the answer.
                    drop(put_blob(&session, blob).await);
                }
                session.env.timers.sleep(EPOCH * 100).await;
            });
            scenario.check_present_blobs_are_durable(
                FaultPlan { failed_syncs: 500, ..FaultPlan::default() },
                Duration::ZERO,
            );
        }
    }
}
