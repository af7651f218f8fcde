//! Interrupts the step from one disk to three at every system call.

use crate::sim::{
    executor::RunOutcome,
    random_lives::new_time,
    several_disks::{
        client::Client,
        history::{ACTIONS, Trouble},
        host::{Rig, setting_of},
        node::Node,
        operator::heal_and_check,
    },
};
use base::{random::SeededRandom, settings::store::Durability};
use runtime::simulated::FaultPlan;
use std::time::Duration;

/// Returns whether the node was still migrating at that call of that disk.
fn interrupt_at(disk: usize, call: u64) -> bool {
    let mut random = SeededRandom::new(call);
    let rig = Rig::new(new_time(), (Trouble::None, Durability::Sync, false), 1, &mut random);
    let mut node = Node::start(&rig, &mut random).expect("a good disk");
    let client = Client { rig: rig.clone(), session: node.session() };
    let task = node.spawn(async move {
        client.session.env.timers.sleep(Duration::from_millis(1)).await;
        for number in (0..ACTIONS).chain(0..ACTIONS) {
            client.put_result(number).await.expect("a good disk");
            client.put_blob(number, 0).await.expect("a good disk");
        }
    });
    assert_eq!((node.run_until_done(&[task]), node.stop()), (RunOutcome::Done, RunOutcome::Done));
    assert!(!rig.has_label(0), "the only disk keeps its format");
    rig.restart(false);
    rig.settings.borrow_mut().disks = vec![setting_of(1), setting_of(2)];
    let mut node = Node::start(&rig, &mut random).expect("good disks");
    let halt_at = Some(rig.machines[disk].call_count() + call);
    rig.machines[disk].set_faults(FaultPlan { halt_at, ..FaultPlan::default() });
    let task = node.spawn(node.session().env.timers.sleep(Duration::from_millis(500)));
    let was_halted = node.run_until_done(&[task]) == RunOutcome::Halted;
    drop(node);
    rig.restart(call.is_multiple_of(2));
    rig.machines[disk].set_faults(FaultPlan::default());
    let mut node = Node::start(&rig, &mut random).expect("good disks");
    let task = node.spawn(heal_and_check(rig.clone(), node.session()));
    assert_eq!(node.run_until_done(&[task]), RunOutcome::Done);
    was_halted
}

#[test]
#[ignore = "full tier: slow"]
fn an_interrupted_migration_loses_no_blob_and_no_result() {
    for disk in 0..2 {
        let calls = (1..).take_while(|call| interrupt_at(disk, *call)).count();
        assert!(calls > 50, "{calls} calls of disk {disk} were interrupted");
    }
}
