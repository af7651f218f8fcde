//! Changes the settings and the conditions of the disks while a node runs.

use crate::{
    disks::{DiskList, DiskState},
    sim::several_disks::{
        client::Client,
        history::{ACTIONS, Trouble},
        host::{DISKS, Rig, path_of, setting_of},
        node::Session,
    },
};
use base::{random::SeededRandom, settings::store::DiskSetting};
use runtime::simulated::DiskCondition;
use std::{rc::Rc, time::Duration};

const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Within so many looks, the manifest knows of a change.
const SETTLING_LOOKS: usize = 4;

fn state_of(list: &DiskList, disk: usize) -> Option<DiskState> {
    list.disks.iter().find(|status| status.path == path_of(disk)).map(|status| status.state)
}

fn describe(list: &DiskList) -> String {
    let states = [0, 1, 2, 3].map(|disk| state_of(list, disk));
    format!("{states:?}, serving: {}, generation {}", list.is_serving, list.generation)
}

fn is_in_service(list: Option<&DiskList>, disk: usize) -> bool {
    list.is_some_and(|list| list.open_disks().any(|open| open.layout().root() == path_of(disk)))
}

pub(super) async fn operate(rig: Rc<Rig>, session: Session, mut random: SeededRandom) {
    let (mut seen, mut calm_looks) = (String::new(), 0);
    for _ in 0..8 + random.below(50) {
        session.env.timers.sleep(LOOK_INTERVAL + random.duration_up_to(LOOK_INTERVAL / 8)).await;
        let list = session.context.disks.current();
        let states = [0, 1, 2, 3].map(|disk| state_of(&list, disk));
        rig.has_lost_disk.update(|has| has || states.contains(&Some(DiskState::Failed)));
        let now = describe(&list);
        let has_faulty_member =
            (0..DISKS).any(|disk| is_in_service(Some(&list), disk) && !rig.is_healthy(disk));
        calm_looks =
            if now == seen && list.is_serving && !has_faulty_member { calm_looks + 1 } else { 0 };
        if std::mem::replace(&mut seen, now) != seen {
            rig.note(format_args!("{seen}"));
        }
        let is_settled = calm_looks >= SETTLING_LOOKS;
        if is_settled && session.shards.iter().all(|it| it.counts().unsynced_writes == 0) {
            rig.history.borrow_mut().note_synced(rig.time.elapsed());
        }
        match (random.below(10), rig.trouble) {
            (0..3, _) if is_settled => {
                change_settings(&rig, &list, &mut random);
                session.context.live_settings.set(&rig.settings.borrow());
                calm_looks = 0;
            }
            (3..5, Trouble::Failures) => change_condition(&rig, Some(&list), &mut random),
            (3..5, Trouble::BadBlocks) => {
                let disk = random.index(DISKS);
                rig.note(format_args!("a block of disk {disk} goes bad"));
                rig.note_risk();
                rig.machines[disk].spoil_random_page();
            }
            _ => {}
        }
    }
    // Clients wait for a hung disk that the store can't do without.
    let hung = (0..DISKS).filter(|disk| rig.machines[*disk].condition() == DiskCondition::Hung);
    hung.for_each(|disk| rig.heal(disk));
}

fn change_settings(rig: &Rig, list: &DiskList, random: &mut SeededRandom) {
    let (disk, mut settings) = (random.index(DISKS), rig.settings.borrow_mut());
    let serves =
        |other: &usize| *other != disk && state_of(list, *other) == Some(DiskState::Serving);
    let entry = settings.all_disks().into_iter().find(|entry| entry.path == path_of(disk));
    let new = match entry {
        Some(DiskSetting { drains: false, .. }) if !(0..DISKS).any(|other| serves(&other)) => {
            return;
        }
        Some(_) if disk > 0 && random.chance_per_mille(400) => None,
        Some(entry) => Some(DiskSetting { drains: !entry.drains, ..entry }),
        None => Some(setting_of(disk)),
    };
    // An operator who removes a disk declares its results void. Only a newer manifest can tell.
    if state_of(list, disk).is_none() && rig.has_label(disk) {
        rig.heal(disk);
        rig.machines[disk].replace_disk();
    }
    rig.note(format_args!("the setting of disk {disk} is {new:?}"));
    settings.disks.retain(|entry| entry.path != path_of(disk));
    settings.disks.extend(new);
}

/// `list` is `None` while the node is down.
pub(super) fn change_condition(rig: &Rig, list: Option<&DiskList>, random: &mut SeededRandom) {
    let disk = random.index(DISKS);
    match rig.machines[disk].condition() {
        DiskCondition::Working => {
            let condition = random.choose(&[
                DiskCondition::Failed,
                DiskCondition::ReadOnly,
                DiskCondition::Hung,
            ]);
            rig.note(format_args!("disk {disk} is {condition:?}"));
            rig.note_risk();
            rig.history.borrow_mut().faulty_disks += 1;
            rig.machines[disk].set_condition(condition);
        }
        // A file system that has failed has to be mounted again.
        DiskCondition::Failed if list.is_some_and(|list| !is_closed(list, disk)) => {}
        DiskCondition::Failed if random.chance_per_mille(400) => rig.replace(disk),
        _ => rig.heal(disk),
    }
}

fn is_closed(list: &DiskList, disk: usize) -> bool {
    matches!(state_of(list, disk), None | Some(DiskState::Failed | DiskState::Drained))
}

/// Repairs all disks, waits until each does what the settings say, and uses the store.
pub(super) async fn heal_and_check(rig: Rc<Rig>, session: Session) {
    let (timers, settings) = (session.env.timers.clone(), rig.settings.borrow().all_disks());
    let is_done = |list: &DiskList| {
        let wanted = |disk| {
            settings
                .iter()
                .find(|it| it.path == path_of(disk))
                .map(|it| if it.drains { DiskState::Drained } else { DiskState::Serving })
        };
        list.is_serving
            && (0..DISKS).all(|disk| rig.is_healthy(disk) && state_of(list, disk) == wanted(disk))
    };
    // A disk that has just been healed may still be retired for its last errors.
    let (mut seen, mut calm_looks) = (String::new(), 0);
    while calm_looks < SETTLING_LOOKS {
        let list = session.context.disks.current();
        if std::mem::replace(&mut seen, describe(&list)) != seen {
            rig.note(format_args!("{seen}"));
        }
        let can_heal = |disk: &usize| {
            rig.machines[*disk].condition() != DiskCondition::Failed || is_closed(&list, *disk)
        };
        (0..DISKS).filter(can_heal).for_each(|disk| rig.heal(disk));
        // An operator lets an unreliable disk back in, and confirms a drain that drops blobs.
        let mut confirmed = rig.settings.borrow().clone();
        let kept = list.disks.iter().filter(|disk| disk.problem.contains("PATH=drain"));
        confirmed.disks.extend(kept.map(|disk| DiskSetting {
            path: disk.path.clone(),
            bytes_max: 0,
            drains: true,
        }));
        let asks = |words: &str| list.disks.iter().any(|disk| disk.problem.contains(words));
        let is_unlisted = |path| settings.iter().all(|setting| setting.path != path);
        let has_unlisted = list.disks.iter().any(|disk| is_unlisted(disk.path.as_path()));
        if has_unlisted || asks("reload the configuration") {
            session.context.live_settings.set(&confirmed);
        }
        calm_looks = if is_done(&list) { calm_looks + 1 } else { 0 };
        timers.sleep(LOOK_INTERVAL).await;
    }
    let is_overfull = rig.settings.borrow().bytes_max > 0;
    let client = Client { rig: rig.clone(), session };
    for action in 0..ACTIONS {
        client.read_result(action).await.expect("good disks");
    }
    for blob in 0..rig.blobs.len() {
        client.read_blob(blob).await.expect("good disks");
    }
    for number in 0..if is_overfull { 2 } else { ACTIONS } {
        // A full store takes writes again when its leases have ended.
        while let Err(error) =
            client.put_result(number).await.and(client.put_blob(number % rig.blobs.len(), 0).await)
        {
            assert!(is_overfull, "a write to good disks has failed: {error:?}");
            timers.sleep(LOOK_INTERVAL).await;
        }
        client.read_result(number).await.expect("good disks");
    }
}
