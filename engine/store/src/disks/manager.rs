//! Brings the manifest and the cores in line with the settings and with the disks that work.
//!
//! Writes of action results go to a new home only after the manifest that names it is committed.
//! A move freezes some parts, copies them, and then commits their new home.

use crate::{
    disks::{
        DiskHost, DiskList, DiskState, OpenDisk, best_disks,
        homes::HomeMove,
        manifest::{Manifest, new_id},
        open_disk::RecoveredDisk,
        supervisor::{DiskSlot, Member, SlotState, keep_unlisted_disks},
    },
    shard::{RecoveredShard, StoreContext, index::blob_index::INDEX_PARTS},
    shard_set::{
        commands::{CoreDisks, CoreLink, DiskCommand},
        results::{ResultHome, ResultRoute, ResultWrites},
    },
};
use base::settings::store::{DISKS_MAX, DiskSetting};
use futures_lite::future::or;
use futures_util::{
    future::{join_all, join3},
    stream::{self, StreamExt},
};
use runtime::{Env, cpu_placement::CoreCpus};
use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::sync::{Notify, oneshot};

/// How often unfinished work is looked at.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a move of results has failed.
const MOVE_PAUSE: Duration = Duration::from_secs(30);
/// How long a disk that was full gets no results, so that they do not move back and forth.
const FULL_PAUSE: Duration = Duration::from_secs(60);
/// Disks that are being drained count too.
const SLOTS_MAX: usize = 2 * DISKS_MAX;

/// The manifest, and how much of it the disks have.
pub(super) struct Membership {
    pub(super) manifest: Manifest,
    /// Whether the disks have or may have a manifest. The only disk of a store needs none.
    pub(super) is_written: bool,
    /// The IDs of disks that no commit has listed yet.
    pub(super) new_disks: Vec<u64>,
    pub(super) committed: Option<Manifest>,
    /// For each part, whether its home is committed.
    pub(super) is_settled: Vec<bool>,
    pub(super) has_commit_failed: bool,
}

impl Default for Membership {
    fn default() -> Self {
        Self {
            manifest: Manifest::new(),
            is_written: false,
            new_disks: Vec::new(),
            committed: None,
            is_settled: vec![false; INDEX_PARTS],
            has_commit_failed: false,
        }
    }
}

impl Membership {
    /// Notes that a disk has failed. Without a manifest, it keeps its results as after a crash.
    pub(super) fn lose(&mut self, id: u64) {
        self.manifest.mark_absent(id);
        self.manifest.loss_id = new_id();
        if self.is_written {
            self.manifest.clear_absent_homes();
        }
    }

    pub(super) fn needs_manifest(&self) -> bool {
        self.is_written || self.manifest.disks.len() > 1
    }
}

/// The manager before it runs. It can be sent to its thread.
pub(crate) struct DiskManager {
    context: StoreContext,
    host: Arc<dyn DiskHost>,
    cpus: Arc<[CoreCpus]>,
    stall_timeout: Duration,
    membership: Membership,
    slots: Vec<DiskSlot>,
    cores: Vec<CoreLink>,
}

/// The state that the manager and the supervisors of all disks share.
pub(super) struct RunningManager {
    pub(super) env: Rc<Env>,
    pub(super) context: StoreContext,
    pub(super) host: Arc<dyn DiskHost>,
    pub(super) cpus: Arc<[CoreCpus]>,
    pub(super) stall_timeout: Duration,
    /// Notified when there may be work for [`Self::reconcile`].
    pub(super) changes: Notify,
    pub(super) membership: RefCell<Membership>,
    slots: RefCell<Vec<Rc<DiskSlot>>>,
    cores: Vec<CoreLink>,
    sent_routes: RefCell<Arc<[ResultRoute]>>,
    next_move_at: Cell<Duration>,
    pub(super) next_renewal_at: Cell<Duration>,
}

impl DiskManager {
    pub(super) fn new(
        (context, host): (StoreContext, Arc<dyn DiskHost>),
        (cpus, stall_timeout): (Arc<[CoreCpus]>, Duration),
        membership: Membership,
    ) -> Self {
        Self {
            context,
            host,
            cpus,
            stall_timeout,
            membership,
            slots: Vec::new(),
            cores: Vec::new(),
        }
    }

    /// Adds the disks of a start, with their IDs. Returns what each core starts with.
    pub(super) fn with_disks(
        mut self,
        slots: Vec<DiskSlot>,
        recovered: Vec<(u64, RecoveredDisk)>,
    ) -> (Self, Vec<CoreDisks>) {
        let mut by_core: Vec<Vec<_>> = self.cpus.iter().map(|_| Vec::new()).collect();
        for (id, recovered) in recovered {
            let Some(slot) = slots.iter().find(|slot| slot.number == recovered.disk.number) else {
                continue;
            };
            let disk = recovered.disk.clone();
            let shards = enter_service(slot, id, recovered);
            by_core
                .iter_mut()
                .zip(shards)
                .for_each(|(core, shard)| core.push((disk.clone(), shard)));
        }
        for slot in slots.iter().filter(|slot| slot.member().is_none()) {
            slot.set_problem(&io::Error::other(slot.problem.take()));
        }
        keep_unlisted_disks(&slots);
        if !self.membership.needs_manifest() {
            self.membership.is_settled.fill(true);
        }
        let members: Vec<Member> = slots.iter().filter_map(DiskSlot::member).collect();
        let routes = routes(&self.membership, &members, None);
        let cores = by_core.into_iter().map(|shards| CoreDisks::new(shards, routes.clone()));
        let (cores, links) = cores.unzip();
        publish(&self.context, &self.membership, slots.iter());
        (Self { slots, cores: links, ..self }, cores)
    }

    /// Runs until `stop` ends, and then unlocks the disks.
    pub(crate) async fn run(self, env: Rc<Env>, stop: impl Future<Output = ()>) {
        let Self { context, host, cpus, stall_timeout, membership, slots, cores } = self;
        let slots: Vec<_> = slots.into_iter().map(Rc::new).collect();
        let manager = RunningManager {
            env,
            context,
            host,
            cpus,
            stall_timeout,
            changes: Notify::new(),
            membership: membership.into(),
            slots: slots.clone().into(),
            cores,
            sent_routes: RefCell::default(),
            next_move_at: Cell::default(),
            next_renewal_at: Cell::default(),
        };
        let (added, to_supervise) = async_channel::bounded(SLOTS_MAX);
        let supervisors = stream::iter(slots).chain(to_supervise);
        let supervisors = supervisors.for_each_concurrent(None, |slot| manager.supervise(slot));
        let work = join3(manager.follow_settings(added), manager.reconcile(), supervisors);
        let stop = async {
            stop.await;
            manager.renew_labels_now().await;
        };
        or(stop, async { _ = work.await }).await;
        manager.members().iter().for_each(|member| member.disk.device.retire());
    }
}

impl RunningManager {
    pub(super) fn members(&self) -> Vec<Member> {
        self.slots.borrow().iter().filter_map(|slot| slot.member()).collect()
    }

    pub(super) fn slot_of(&self, member: &Member) -> Option<Rc<DiskSlot>> {
        self.slots.borrow().iter().find(|slot| slot.number == member.disk.number).cloned()
    }

    pub(super) fn is_listed(&self, slot: &DiskSlot) -> bool {
        self.membership.borrow().manifest.disks.iter().any(|entry| entry.path == slot.path)
    }

    /// Whether the slot's disk is still the home of its results when it returns.
    pub(super) fn keeps_results(&self, slot: &DiskSlot) -> bool {
        slot.number == 0 && !self.membership.borrow().is_written
    }

    /// Whether enough of the other disks respond. If all pause together, none is to blame.
    pub(super) fn can_spare(&self, disk: &OpenDisk) -> bool {
        let (membership, mut others) = (self.membership.borrow(), self.members());
        others.retain(|it| it.disk.number != disk.number && !it.disk.device.is_slow());
        membership.is_written && membership.manifest.is_quorum(others.len())
    }

    pub(super) fn publish(&self) {
        publish(
            &self.context,
            &self.membership.borrow(),
            self.slots.borrow().iter().map(|slot| &**slot),
        );
    }

    /// Takes a disk out of service because of a failure.
    pub(super) fn fail(&self, slot: &DiskSlot, member: &Member, problem: &io::Error) {
        if !member.disk.is_retired() {
            slot.set_problem(problem);
            slot.count_failure(member.id, self.env.clock.now());
            self.membership.borrow_mut().lose(member.id);
            self.retire(slot, member, SlotState::Closed);
        }
    }

    fn retire(&self, slot: &DiskSlot, member: &Member, state: SlotState) {
        slot.state.replace(state);
        member.disk.device.retire();
        self.env.disk.interrupt();
        self.cores.iter().for_each(|core| core.retirements.notify_one());
        self.changes.notify_one();
        self.publish();
    }

    pub(super) fn remove_slot(&self, slot: &DiskSlot) {
        self.slots.borrow_mut().retain(|other| other.number != slot.number);
        self.membership.borrow_mut().manifest.disks.retain(|entry| entry.path != slot.path);
        self.changes.notify_one();
        self.publish();
    }

    async fn follow_settings(&self, added: async_channel::Sender<Rc<DiskSlot>>) {
        let mut settings = self.context.live_settings.disks();
        loop {
            let disks = settings.borrow_and_update().clone();
            for slot in self.apply_settings(&disks) {
                drop(added.send(slot).await);
            }
            self.changes.notify_one();
            self.publish();
            if settings.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the new slots.
    fn apply_settings(&self, settings: &[DiskSetting]) -> Vec<Rc<DiskSlot>> {
        let mut slots = self.slots.borrow_mut();
        slots
            .iter()
            .for_each(|slot| slot.configure(settings.iter().find(|it| it.path == slot.path)));
        let known = slots.len();
        for setting in settings {
            if slots.iter().any(|slot| slot.path == setting.path) {
                continue;
            }
            match (0..SLOTS_MAX).find(|number| slots.iter().all(|slot| slot.number != *number)) {
                Some(number) => slots.push(Rc::new(DiskSlot::new(number, setting.clone()))),
                None => tracing::error!(
                    directory = %setting.path.display(),
                    "too many disks are being drained; reload the configuration again later"
                ),
            }
        }
        slots[known..].to_vec()
    }

    /// Never returns.
    async fn reconcile(&self) {
        loop {
            // The cores must stop using a failed home before its disk can return.
            self.send_routes(None).await;
            self.admit_recovered().await;
            self.assign_homes();
            let is_committed = self.commit_changes().await;
            self.renew_labels().await;
            self.send_routes(None).await;
            self.publish();
            if is_committed && (self.remove_drained().await || self.move_results().await) {
                continue;
            }
            let has_manifest = self.membership.borrow().needs_manifest();
            let retry =
                self.env.timers.sleep(if has_manifest { RETRY_INTERVAL } else { Duration::MAX });
            or(self.changes.notified(), retry).await;
        }
    }

    /// Sends a command to each core. Returns whether it succeeded on all.
    async fn command(&self, commands: impl Iterator<Item = DiskCommand>) -> bool {
        let replies = self.cores.iter().zip(commands).map(|(core, command)| async move {
            let (reply, answer) = oneshot::channel();
            core.commands.send((command, reply)).await.is_ok() && answer.await == Ok(true)
        });
        join_all(replies).await.into_iter().all(|has_succeeded| has_succeeded)
    }

    async fn send_routes(&self, moving: Option<(&HomeMove, &ResultHome)>) {
        let routes = routes(&self.membership.borrow(), &self.members(), moving);
        if self.sent_routes.replace(routes.clone()) != routes {
            self.command(std::iter::repeat_with(|| DiskCommand::SetRoutes(routes.clone()))).await;
        }
    }

    async fn admit_recovered(&self) {
        let slots = self.slots.borrow().clone();
        for slot in slots {
            let recovered = match slot.state.replace(SlotState::Closed) {
                SlotState::Recovered(recovered) => recovered,
                other => {
                    slot.state.replace(other);
                    continue;
                }
            };
            let (disk, id) = (recovered.disk.clone(), self.admit(&slot, &recovered));
            let shards = enter_service(&slot, id, *recovered).into_iter();
            self.command(shards.map(|shard| DiskCommand::Open(disk.clone(), Box::new(shard))))
                .await;
            tracing::info!(directory = %slot.path.display(), "the disk is in service");
        }
    }

    /// Enters a disk into the manifest, and returns its ID.
    fn admit(&self, slot: &DiskSlot, recovered: &RecoveredDisk) -> u64 {
        let (keeps_results, label) = (self.keeps_results(slot), recovered.claim.label.as_ref());
        let Membership { manifest, new_disks, .. } = &mut *self.membership.borrow_mut();
        let known = match keeps_results {
            true => manifest.disks.first().map(|entry| entry.id),
            false => label.map(|label| label.id),
        };
        let seen = label.and_then(|label| label.manifest.as_ref());
        if let Some(seen) = seen.filter(|seen| seen.store_id == manifest.store_id) {
            manifest.generation = manifest.generation.max(seen.generation);
        }
        let id = manifest.admit(known, &slot.path, recovered.claim.capacity);
        if known != Some(id) {
            new_disks.push(id);
        }
        id
    }

    /// The IDs of the disks that should have results.
    fn home_candidates(&self) -> Vec<u64> {
        let (now, slots) = (self.env.clock.now(), self.slots.borrow());
        let members = slots.iter().filter_map(|slot| Some((slot, slot.member()?)));
        let best = best_disks(members, |(slot, member)| {
            if member.disk.is_full() {
                slot.full_until.set(now + FULL_PAUSE);
            }
            (member.disk.is_draining(), now < slot.full_until.get())
        });
        best.iter().map(|(_, member)| member.id).collect()
    }

    fn assign_homes(&self) {
        let (members, candidates) = (self.members(), self.home_candidates());
        let next_segment = |id: u64| {
            let member = members.iter().find(|member| member.id == id);
            member.map_or(0, |member| member.disk.next_segment.load(Ordering::Relaxed))
        };
        let Membership { manifest, is_settled, .. } = &mut *self.membership.borrow_mut();
        manifest
            .assign_homes(&candidates, next_segment)
            .into_iter()
            .for_each(|part| is_settled[part] = false);
    }

    /// Moves some parts of the results, if that is due. Returns whether it has.
    async fn move_results(&self) -> bool {
        let members = self.members();
        let member = |id: u64| members.iter().find(|member| member.id == id).map(|it| &it.disk);
        let step = self.membership.borrow().manifest.next_move(&self.home_candidates());
        let Some(step) = step.filter(|_| self.env.clock.now() >= self.next_move_at.get()) else {
            return false;
        };
        let disks = member(step.from).zip(member(step.to));
        let Some((from, to)) =
            disks.filter(|(from, to)| !from.device.is_slow() && to.is_preferred())
        else {
            return false;
        };
        let first_segment = to.next_segment.load(Ordering::Relaxed);
        self.send_routes(Some((&step, &ResultHome { device: to.device.clone(), first_segment })))
            .await;
        let is_copied = self.command(std::iter::repeat_with(|| DiskCommand::CopyResults)).await;
        if from.is_retired()
            || to.is_retired()
            || !(is_copied || from.is_draining())
            || self.has_stopped()
        {
            self.next_move_at.set(self.env.clock.now() + MOVE_PAUSE);
            return true;
        }
        let Membership { manifest, is_settled, .. } = &mut *self.membership.borrow_mut();
        for part in step.parts {
            (manifest.homes[part], is_settled[part]) = (Some((step.to, first_segment)), false);
        }
        true
    }

    fn has_stopped(&self) -> bool {
        self.cores.iter().any(|core| core.commands.is_closed())
    }

    /// Takes one drained disk out of the store. Returns whether there was one.
    async fn remove_drained(&self) -> bool {
        let is_drained = |member: &Member| {
            member.disk.is_draining()
                && member.disk.drained_cores.iter().all(|core| core.load(Ordering::Acquire))
                && !self.membership.borrow().manifest.has_homes_on(member.id)
                && !(self.host.has_node_files() && member.disk.is_used_by_node())
        };
        let Some(member) = self.members().into_iter().find(is_drained) else { return false };
        let Some(slot) = self.slot_of(&member) else { return false };
        let mut without = self.membership.borrow().manifest.clone();
        without.disks.retain(|entry| entry.id != member.id);
        // A start drops the results unless it finds more than half of the disks.
        if 2 * (self.members().len() - 1) < without.disks.len() + 1 {
            slot.explain_wait("too few disks would be left; replace or remove the failed ones");
            return false;
        }
        self.membership.borrow_mut().manifest = without;
        tracing::info!(directory = %slot.path.display(), "the disk is drained, and can be removed");
        self.retire(&slot, &member, SlotState::Drained);
        if self.commit_changes().await {
            let files = self.host.files(&slot.path);
            let layout = member.disk.layout().clone();
            // If the label stays, the other disks have a newer one.
            let unlink = self.env.disk.run_on(files.on_device(slot.new_device()), move |files| {
                files.unlink(&layout.manifest_path())?;
                files.open(layout.root())?.fsync_directory()
            });
            or(async { drop(unlink.await) }, self.env.timers.sleep(RETRY_INTERVAL)).await;
        }
        true
    }
}

/// Returns the shards for the cores.
fn enter_service(slot: &DiskSlot, id: u64, recovered: RecoveredDisk) -> Vec<RecoveredShard> {
    let RecoveredDisk { claim, disk, shards } = recovered;
    disk.apply(&slot.setting());
    slot.problem.take();
    slot.state.replace(SlotState::Open(Member { id, disk: disk.clone() }));
    slot.claim.replace(Some((Member { id, disk }, claim)));
    shards
}

fn routes(
    membership: &Membership,
    members: &[Member],
    moving: Option<(&HomeMove, &ResultHome)>,
) -> Arc<[ResultRoute]> {
    let can_recover = !membership.has_commit_failed && !members.is_empty();
    let route = |(part, home): (usize, &Option<(u64, u32)>)| {
        let home = home.and_then(|(id, first_segment)| {
            let member = members.iter().find(|member| member.id == id)?;
            Some(ResultHome { device: member.disk.device.clone(), first_segment })
        });
        let next_home =
            moving.filter(|(step, _)| step.parts.contains(&part)).map(|it| it.1.clone());
        let writes = match home.is_some() && next_home.is_none() && membership.is_settled[part] {
            true => ResultWrites::Accepted,
            false if can_recover => ResultWrites::Wait,
            false => ResultWrites::Refused,
        };
        ResultRoute { home, next_home, writes }
    };
    membership.manifest.homes.iter().enumerate().map(route).collect()
}

/// Updates the [`DiskList`], if it has changed.
fn publish<'a>(
    context: &StoreContext,
    membership: &Membership,
    slots: impl Iterator<Item = &'a DiskSlot>,
) {
    let disks: Vec<_> = slots.map(DiskSlot::status).collect();
    if disks.len() > 1 {
        disks.iter().flat_map(|disk| &disk.open).for_each(|disk| disk.device.set_one_of_several());
    }
    let is_serving = disks.iter().any(|disk| disk.open.is_some())
        && disks.iter().all(|disk| disk.state != DiskState::Stalled)
        && !membership.has_commit_failed;
    let (loss_id, capacity) = (membership.manifest.loss_id, membership.manifest.capacity());
    let mut new = DiskList { disks, is_serving, loss_id, capacity, generation: 0 };
    let in_service = |list: &DiskList| {
        let open = list.disks.iter().filter_map(|it| {
            Some((Arc::as_ptr(it.open.as_ref()?), it.state == DiskState::Draining))
        });
        open.collect::<Vec<_>>()
    };
    let shown = |list: &DiskList| {
        let disks = list.disks.iter().map(|it| (it.path.clone(), it.state, it.problem.clone()));
        (disks.collect::<Vec<_>>(), list.is_serving, list.loss_id, list.capacity, list.generation)
    };
    context.disks.list.send_if_modified(|old| {
        new.generation = old.generation + u64::from(in_service(old) != in_service(&new));
        let is_changed = shown(old) != shown(&new);
        if is_changed {
            *old = Arc::new(new);
        }
        is_changed
    });
}
