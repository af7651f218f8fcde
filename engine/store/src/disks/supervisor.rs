//! The life of one disk: it is probed while it serves, retired when it fails, and opened again when
//! it works.

use crate::{
    disk_space_monitor::{DiskSpaceMonitor, EVICT_TO_PERCENT, level},
    disks::{
        DiskState, DiskStatus, OpenDisk,
        manager::RunningManager,
        open_disk::{ClaimedDisk, RecoveredDisk},
        probe,
    },
    shard::{
        RecoveryProgress,
        index::{action_result_index::ResultFloors, blob_entry::NO_SEGMENT},
        recovery::recover::RecoveryPlan,
    },
};
use base::settings::store::DiskSetting;
use futures_lite::future::or;
use futures_util::future::{Either, select};
use runtime::device::Device;
use std::{
    cell::{Cell, RefCell},
    io,
    path::PathBuf,
    pin::pin,
    rc::Rc,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest pause between two probes, which an I/O error starts.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(100);
/// New work avoids a disk whose probe takes longer.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// A probe is timed in steps, so that a pause of the whole process does not use up its time.
const PROBE_STEP: Duration = Duration::from_millis(100);
/// Consecutive failures that retire a disk.
const FAILED_PROBES_MAX: u32 = 2;
const FAILED_SYNCS_MAX: u32 = 8;
/// The pause before a disk is opened again. It doubles each time that the disk fails early.
const REOPEN_PAUSE_MIN: Duration = Duration::from_secs(2);
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(120);
/// A disk that fails so often within this time stays out until a reload.
const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Duration = Duration::from_secs(3600);

/// One path of the settings, and the disk that is there.
pub(super) struct DiskSlot {
    pub(super) number: usize,
    pub(super) path: PathBuf,
    bytes_max: Cell<u64>,
    drains: Cell<bool>,
    /// False while a disk that was removed from the settings is drained.
    pub(super) is_configured: Cell<bool>,
    /// Why the disk is out of service.
    pub(super) problem: RefCell<String>,
    pub(super) state: RefCell<SlotState>,
    /// Set from the admission of the disk until the supervisor has seen it leave.
    pub(super) claim: RefCell<Option<(Member, ClaimedDisk)>>,
    /// Until then the disk is avoided as a home of results.
    pub(super) full_until: Cell<Duration>,
    is_stalled: Cell<bool>,
    /// Set for a disk that is not drained, although the settings of the start did not list it.
    is_kept: Cell<bool>,
    /// The ID of the disk and the time, for its latest failures.
    failures: RefCell<Vec<(u64, Duration)>>,
    errors: Arc<AtomicU64>,
    /// That of the last attempt to open the disk.
    device: RefCell<Option<Device>>,
}

pub(super) enum SlotState {
    Closed,
    /// The manager has yet to give it to the cores.
    Recovered(Box<RecoveredDisk>),
    Open(Member),
    Drained,
}

/// A disk in service.
#[derive(Clone)]
pub(super) struct Member {
    /// Its ID in the manifest.
    pub(super) id: u64,
    pub(super) disk: Arc<OpenDisk>,
}

impl DiskSlot {
    pub(super) fn new(number: usize, setting: DiskSetting) -> Self {
        Self {
            number,
            path: setting.path,
            bytes_max: setting.bytes_max.into(),
            drains: setting.drains.into(),
            is_configured: true.into(),
            problem: RefCell::default(),
            state: SlotState::Closed.into(),
            claim: RefCell::default(),
            full_until: Cell::default(),
            is_stalled: false.into(),
            is_kept: false.into(),
            failures: RefCell::default(),
            errors: Arc::default(),
            device: RefCell::default(),
        }
    }

    pub(super) fn setting(&self) -> DiskSetting {
        DiskSetting {
            path: self.path.clone(),
            bytes_max: self.bytes_max.get(),
            drains: self.drains.get(),
        }
    }

    /// Applies the slot's entry in the settings. Without one, its disk is drained.
    pub(super) fn configure(&self, setting: Option<&DiskSetting>) {
        self.is_configured.set(setting.is_some());
        self.failures.take();
        if setting.is_some() && self.member().is_some() {
            self.is_kept.set(false);
            self.problem.take();
        }
        self.drains.set(setting.map_or(!self.is_kept.get(), |setting| setting.drains));
        self.bytes_max.set(setting.map_or(self.bytes_max.get(), |setting| setting.bytes_max));
        if let Some(member) = self.member() {
            member.disk.apply(&self.setting());
        }
    }

    pub(super) fn count_failure(&self, id: u64, now: Duration) {
        let mut failures = self.failures.borrow_mut();
        failures.insert(0, (id, now));
        failures.retain(|(other, time)| *other == id && now - *time < FAILURE_WINDOW);
        failures.truncate(FAILURES_MAX);
    }

    fn unreliable_disk(&self) -> Option<u64> {
        self.failures.borrow().get(FAILURES_MAX - 1).map(|(id, _)| *id)
    }

    /// Shows why a drain does not go on, and logs a new reason.
    pub(super) fn explain_wait(&self, reason: &str) {
        if self.problem.replace(reason.to_owned()) != reason {
            tracing::warn!(directory = %self.path.display(), reason, "the disk can't be drained");
        }
    }

    pub(super) fn new_device(&self) -> Device {
        self.device.borrow_mut().insert(Device::new(self.number, self.errors.clone())).clone()
    }

    pub(super) fn member(&self) -> Option<Member> {
        match &*self.state.borrow() {
            SlotState::Open(member) => Some(member.clone()),
            _ => None,
        }
    }

    pub(super) fn describe_problem(&self) -> String {
        let (path, problem) = (self.path.display().to_string(), self.problem.borrow());
        if problem.starts_with(&path) { problem.clone() } else { format!("{path}: {problem}") }
    }

    pub(super) fn status(&self) -> DiskStatus {
        let (problem, open) = (self.problem.borrow().clone(), self.member().map(|it| it.disk));
        let state = match &*self.state.borrow() {
            SlotState::Open(_) if self.is_stalled.get() => DiskState::Stalled,
            SlotState::Open(member) if member.disk.is_draining() => DiskState::Draining,
            SlotState::Open(_) => DiskState::Serving,
            SlotState::Drained => DiskState::Drained,
            _ if problem.is_empty() => DiskState::Opening,
            _ => DiskState::Failed,
        };
        DiskStatus { path: self.path.clone(), state, problem, errors: self.errors.clone(), open }
    }

    /// Takes the disk out of service, or keeps it out. Logs a new reason.
    pub(super) fn set_problem(&self, problem: &io::Error) {
        if self.problem.replace(problem.to_string()) != problem.to_string() {
            let directory = self.path.display();
            tracing::error!(%directory, %problem, "the disk is out of service");
        }
    }
}

/// A start with a shorter list of disks may be a mistake. So it drains the others only if their
/// content fits.
pub(super) fn keep_unlisted_disks(slots: &[DiskSlot]) {
    let (mut used, mut room) = (0_u64, 0_u64);
    for Member { disk, .. } in slots.iter().filter_map(DiskSlot::member) {
        used += disk.usage.bytes();
        if !disk.is_draining() {
            room = room.saturating_add(level(disk.limit(), EVICT_TO_PERCENT));
        }
    }
    for slot in slots.iter().filter(|slot| used > room && !slot.is_configured.get()) {
        slot.is_kept.set(true);
        slot.configure(None);
        slot.explain_wait(
            "it is not in store.disks, and the others lack room for its blobs; list it again, as \
             PATH=drain to drop what does not fit",
        );
    }
}

impl RunningManager {
    /// Returns when the slot's disk is out of service and no longer in the settings.
    pub(super) async fn supervise(&self, slot: Rc<DiskSlot>) {
        let mut pause = REOPEN_PAUSE_MIN;
        let mut is_new = slot.device.borrow().is_none();
        loop {
            let claimed =
                slot.claim.borrow().as_ref().map(|(member, claim)| (member.clone(), claim.inode));
            if let Some((member, inode)) = claimed {
                let opened_at = self.env.clock.now();
                self.serve(&slot, &member, inode).await;
                let has_lasted = self.env.clock.now() - opened_at > REOPEN_PAUSE_MAX
                    || matches!(*slot.state.borrow(), SlotState::Drained);
                pause = if has_lasted { REOPEN_PAUSE_MIN } else { REOPEN_PAUSE_MAX.min(2 * pause) };
            }
            if !std::mem::take(&mut is_new) {
                self.env.timers.sleep(pause).await;
            }
            if !slot.is_configured.get() {
                return self.remove_slot(&slot);
            }
            if slot.drains.get() && !self.is_listed(&slot) && slot.device.borrow().is_some() {
                slot.state.replace(SlotState::Drained);
                slot.problem.take();
                self.publish();
            } else if !slot.device.borrow().as_ref().is_some_and(Device::has_running_jobs) {
                self.open(&slot).await;
            }
        }
    }

    /// Returns when the disk has left service and is unlocked.
    async fn serve(&self, slot: &DiskSlot, member: &Member, inode: (u64, u64)) {
        let (disk, env) = (&member.disk, &self.env);
        let monitor = DiskSpaceMonitor::new(disk.usage.clone(), disk.context.clone());
        let retired = async {
            env.disk.retirement(&disk.device).await;
            Ok(())
        };
        if let Err(problem) =
            or(retired, or(self.probe(slot, disk, inode), monitor.run_beside(env))).await
        {
            self.fail(slot, member, &problem);
        }
        slot.is_stalled.set(false);
        let (claim, files) = (slot.claim.take(), self.host.files(&slot.path));
        let unlock =
            env.disk.run_on(files.on_device(Device::new(slot.number, Arc::default())), move |_| {
                drop(claim);
                Ok(())
            });
        drop(unlock.await);
    }

    /// Returns when the disk has failed.
    async fn probe(
        &self,
        slot: &DiskSlot,
        disk: &Arc<OpenDisk>,
        inode: (u64, u64),
    ) -> io::Result<()> {
        let (timers, mut failures) = (&self.env.timers, 0);
        loop {
            timers.sleep(PROBE_PAUSE_MIN).await;
            if failures == 0 {
                or(disk.device.wait_for_trouble(), timers.sleep(PROBE_INTERVAL - PROBE_PAUSE_MIN))
                    .await;
            }
            disk.update_weight();
            let layout = disk.layout().clone();
            let write = self.env.disk.run_on(disk.files().clone(), move |files| {
                probe::write_probe(files, &layout, inode)
            });
            let written = match select(pin!(write), pin!(self.time_probe(slot, disk))).await {
                Either::Left((written, _)) => written,
                Either::Right((stalled, _)) => return Err(stalled),
            };
            disk.device.set_slow(written.is_err());
            if slot.is_stalled.take() {
                tracing::info!(directory = %slot.path.display(), "the disk responds again");
                self.publish();
            }
            failures = if written.is_ok() { 0 } else { failures + 1 };
            if failures >= FAILED_PROBES_MAX {
                return written;
            }
            if disk.device.failed_syncs() >= FAILED_SYNCS_MAX {
                return Err(io::Error::other("its file system can't be synced"));
            }
        }
    }

    /// Returns when a running probe is overdue and the store can do without the disk.
    async fn time_probe(&self, slot: &DiskSlot, disk: &OpenDisk) -> io::Error {
        let (mut waited, timeout) = (Duration::ZERO, self.stall_timeout);
        // After a pause of all disks, this one gets time to follow the first that responds.
        let mut waited_alone = Duration::ZERO;
        loop {
            self.env.timers.sleep(PROBE_STEP).await;
            waited += PROBE_STEP;
            if waited >= SLOW_AFTER {
                disk.device.set_slow(true);
            }
            let can_spare = self.can_spare(disk);
            waited_alone += PROBE_STEP * u32::from(can_spare);
            if timeout.is_zero() || waited < timeout {
                continue;
            }
            if can_spare && waited_alone >= timeout {
                return io::Error::other("it does not respond (server.stall_timeout)");
            }
            if !can_spare && !slot.is_stalled.replace(true) {
                tracing::error!(
                    directory = %slot.path.display(),
                    ?timeout,
                    "the disk is stalled (server.stall_timeout); this node is not ready until it \
                     responds"
                );
                self.publish();
            }
        }
    }

    /// Tries to open the disk. If that succeeds, returns once the manager has admitted it.
    async fn open(&self, slot: &DiskSlot) {
        let (host, context, cpus) = (self.host.clone(), self.context.clone(), self.cpus.clone());
        let (setting, identity) = (slot.setting(), (slot.number, slot.new_device()));
        let files = host.files(&slot.path).on_device(identity.1.clone());
        let is_origin = self.keeps_results(slot);
        let store_id = self.membership.borrow().manifest.store_id;
        let floor = if is_origin { 0 } else { NO_SEGMENT };
        let (clock, disks) = (self.env.clock, context.disk_count() as u64);
        let is_spare = context.disks.current().is_serving;
        let unreliable = slot.unreliable_disk();
        let open = move |_: &_| {
            let claim = ClaimedDisk::claim((&*host, &context), &setting, identity, false)?;
            if is_spare && claim.label.as_ref().is_some_and(|label| Some(label.id) == unreliable) {
                return Err(io::Error::other(format!(
                    "it has failed {FAILURES_MAX} times in an hour; replace it, or reload the \
                     configuration to try it again"
                )));
            }
            claim.set_foreign_files_aside(store_id, is_origin)?;
            let plan = RecoveryPlan {
                shards: cpus.len() as u16,
                cpus: &cpus,
                result_floors: ResultFloors::all(floor),
                index_bytes_max: context.resources.index_bytes_max / disks,
                now: clock.seconds(),
            };
            claim.recover(&plan, &RecoveryProgress::new(1))
        };
        match self.env.disk.run_on(files, open).await {
            Ok(recovered) => {
                slot.state.replace(SlotState::Recovered(Box::new(recovered)));
                self.changes.notify_one();
                while slot.claim.borrow().is_none() {
                    self.env.timers.sleep(PROBE_STEP).await;
                }
            }
            Err(problem) => {
                slot.state.replace(SlotState::Closed);
                slot.set_problem(&problem);
                self.publish();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_unreliable_from_its_third_failure_in_an_hour_until_a_reload() {
        for (failures, expected) in [
            ([(7, 0), (7, 30), (7, 59)], Some(7)),
            ([(7, 0), (7, 30), (7, 60)], None),
            ([(7, 0), (7, 1), (8, 2)], None),
        ] {
            let slot =
                DiskSlot::new(0, DiskSetting { path: "a".into(), bytes_max: 0, drains: false });
            for (id, minute) in failures {
                slot.count_failure(id, Duration::from_secs(60 * minute));
            }
            assert_eq!(slot.unreliable_disk(), expected, "{failures:?}");
            slot.configure(Some(&slot.setting()));
            assert_eq!(slot.unreliable_disk(), None);
        }
    }
}
