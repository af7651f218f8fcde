//! Opens the disks at a start, all at the same time. A store starts if at least half of its disks
//! work.

use crate::{
    disks::{
        DiskHost,
        manager::{DiskManager, Membership},
        manifest::{Manifest, new_id},
        open_disk::ClaimedDisk,
        supervisor::DiskSlot,
    },
    shard::{
        RecoveredShard, RecoveryProgress, StoreContext, StoreLayout,
        index::action_result_index::ResultFloors, recovery::recover::RecoveryPlan,
    },
    shard_set::commands::CoreDisks,
};
use base::{clock::Clock, settings::store::DiskSetting};
use runtime::{cpu_placement::CoreCpus, device::Device};
use std::{
    io,
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

/// A start leaves out a disk that makes no progress for so long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The disks of a store, locked by this process.
pub struct ClaimedDisks {
    context: StoreContext,
    host: Arc<dyn DiskHost>,
    slots: Vec<DiskSlot>,
    /// With the IDs that they have in the manifest.
    claims: Vec<(u64, ClaimedDisk)>,
    membership: Membership,
}

/// The disks of a store, ready for its cores.
pub struct RecoveredDisks {
    /// Blobs that were found.
    pub blobs: usize,
    /// Action results that were found.
    pub results: usize,
    pub(crate) manager: DiskManager,
    pub(crate) cores: Vec<CoreDisks>,
}

impl ClaimedDisks {
    /// Locks the disks in the settings, and those that were removed from the settings before they
    /// were drained. May block.
    ///
    /// # Errors
    /// Another process uses one of them, too few work, or it is unclear whose they are.
    pub fn claim(context: &StoreContext, host: Arc<dyn DiskHost>) -> io::Result<Self> {
        let (context, membership) = (context.clone(), Membership::default());
        let mut disks = Self { context, host, slots: Vec::new(), claims: Vec::new(), membership };
        let settings = disks.context.settings.all_disks();
        let is_only_disk = settings.len() == 1;
        let mut errors = disks.claim_all(settings.clone(), is_only_disk);
        if disks.wait_for_mounts(&errors) {
            disks.claims.clear();
            disks.slots.clear();
            errors = disks.claim_all(settings, is_only_disk);
        }
        if let Some(at) =
            errors.iter().position(|(_, error)| error.kind() == io::ErrorKind::WouldBlock)
        {
            return Err(disks.find_alias(errors[at].0).unwrap_or_else(|| errors.swap_remove(at).1));
        }
        match disks.newest_manifest() {
            Some((manifest, _)) => disks.claim_removed(&manifest),
            None if errors.first().is_some_and(|(number, _)| *number == 0) => {
                return Err(errors.swap_remove(0).1);
            }
            None => {}
        }
        match disks.newest_manifest() {
            Some((manifest, has_diverged)) => {
                disks.check_majority(&manifest)?;
                disks.continue_manifest(manifest, has_diverged);
            }
            None => disks.create_manifest()?,
        }
        check_quorum(&disks.membership.manifest, &disks.slots)?;
        Ok(disks)
    }

    /// Waits for disks that were in service, because a start without them costs action results.
    /// Returns whether one has appeared.
    fn wait_for_mounts(&self, errors: &[(usize, io::Error)]) -> bool {
        let Some((manifest, _)) = self.newest_manifest() else { return false };
        let absent = errors.iter().filter(|(_, error)| error.kind() == io::ErrorKind::NotFound);
        let mut late: Vec<&Path> = absent.map(|(number, _)| &*self.slots[*number].path).collect();
        late.retain(|path| manifest.disks.iter().any(|it| it.is_present && it.path == *path));
        let timeout = self.host.mount_timeout();
        if late.is_empty() || timeout.is_zero() {
            return false;
        }
        tracing::warn!(?late, ?timeout, "waiting for disks to be mounted (server.stall_timeout)");
        let is_mounted = |path: &&Path| StoreLayout::new(path).check_is_mounted(false).is_ok();
        let clock = Clock::start();
        while clock.now() < timeout && !late.iter().all(is_mounted) {
            thread::sleep(MOUNT_CHECK_INTERVAL);
        }
        late.iter().any(is_mounted)
    }

    /// The error for a slot whose disk this process has locked under another path.
    fn find_alias(&self, number: usize) -> Option<io::Error> {
        let path = &self.slots[number].path;
        let lock = self.host.files(path).open(&StoreLayout::new(path).lock_path()).ok()?;
        let inode = lock.inode().ok()?;
        let (_, claim) = self.claims.iter().find(|(_, claim)| claim.inode == inode)?;
        let [one, other] = [path, claim.context.layout.root()].map(Path::display);
        Some(io::Error::other(format!("{one} and {other} are the same disk (store.disks)")))
    }

    /// Adds a slot for each setting. Returns the errors, with the numbers of their slots.
    fn claim_all(
        &mut self,
        settings: Vec<DiskSetting>,
        is_only_disk: bool,
    ) -> Vec<(usize, io::Error)> {
        let (first, is_real) =
            (self.slots.len(), self.host.files(self.context.layout.root()).is_real());
        self.slots.extend(
            settings
                .into_iter()
                .zip(first..)
                .map(|(setting, number)| DiskSlot::new(number, setting)),
        );
        let jobs = self.slots[first..].iter().map(|slot| {
            let (host, context, setting) =
                (self.host.clone(), self.context.clone(), slot.setting());
            let identity = (slot.number, slot.new_device());
            (identity.1.clone(), move || {
                ClaimedDisk::claim((&*host, &context), &setting, identity, is_only_disk)
            })
        });
        let mut errors = Vec::new();
        for (number, claimed) in (first..).zip(run_on_each_disk(jobs.collect(), is_real, || 0)) {
            match claimed {
                Ok(claim) => self.claims.push((0, claim)),
                Err(error) => {
                    self.slots[number].problem.replace(error.to_string());
                    errors.push((number, error));
                }
            }
        }
        errors
    }

    fn newest_manifest(&self) -> Option<(Manifest, bool)> {
        let found = self.claims.iter().filter_map(|(_, claim)| claim.manifest());
        Manifest::newest(&found.collect::<Vec<_>>())
    }

    /// Refuses to guess which store is this node's if another has as many of the disks.
    fn check_majority(&self, own: &Manifest) -> io::Result<()> {
        let claims = || self.claims.iter().map(|(_, claim)| claim);
        let disks_of = |store: &Manifest| claims().filter(|it| it.belongs_to(store)).count();
        let rival = claims().filter(|claim| !claim.belongs_to(own)).find(|claim| {
            claim.manifest().map_or(claim.is_whole_store().into(), disks_of) >= disks_of(own)
        });
        let first = claims().find(|claim| claim.belongs_to(own));
        let Some((one, other)) = first.zip(rival) else { return Ok(()) };
        let [one, other] = [one, other].map(|claim| claim.context.layout.root().display());
        Err(io::Error::other(format!(
            "{one} and {other} belong to different stores; mount the right disk, or empty the one \
             that is not this node's"
        )))
    }

    /// Claims the manifest's other disks, to drain them. A copy of a disk at another path leaves
    /// them alone: they belong to the original.
    fn claim_removed(&mut self, manifest: &Manifest) {
        let entry_of =
            |claim: &ClaimedDisk| claim.label.as_ref().and_then(|it| manifest.entry(it.id));
        let is_in_place = |claim: &ClaimedDisk| {
            entry_of(claim).is_some_and(|it| it.path == claim.context.layout.root())
        };
        if !self.claims.iter().any(|(_, claim)| is_in_place(claim)) {
            return;
        }
        let removed = manifest.disks.iter().filter(|entry| {
            entry.is_present
                && self.slots.iter().all(|slot| slot.path != entry.path)
                && self.claims.iter().all(|(_, claim)| entry_of(claim) != Some(entry))
        });
        let removed = removed.map(|entry| DiskSetting {
            path: entry.path.clone(),
            bytes_max: 0,
            drains: true,
        });
        let first = self.slots.len();
        self.claim_all(removed.collect(), false);
        self.claims.retain(|(_, claim)| claim.number < first || is_in_place(claim));
        self.slots.retain(|slot| {
            slot.number < first || self.claims.iter().any(|it| it.1.number == slot.number)
        });
        self.slots[first..].iter().for_each(|slot| slot.is_configured.set(false));
    }

    /// For a store whose first disk was its only one so far.
    fn create_manifest(&mut self) -> io::Result<()> {
        let first = &self.claims[0].1;
        if self.claims.len() < self.slots.len() && (first.was_shared || first.segment_bytes == 0) {
            // The missing disks may have the real one.
            return Err(problems_error("a new store needs all its disks", &self.slots));
        }
        let manifest = &mut self.membership.manifest;
        for (id, claim) in &mut self.claims {
            *id = manifest.admit(None, claim.context.layout.root(), claim.capacity);
        }
        let (id, first) = &self.claims[0];
        self.membership.is_written = first.was_shared;
        if first.was_shared {
            tracing::error!("dropping all action results: no disk has an intact manifest (DISK)");
            manifest.loss_id = new_id();
        } else {
            manifest.homes.fill(Some((*id, 0)));
        }
        self.membership.new_disks = self.claims[1..].iter().map(|(id, _)| *id).collect();
        Ok(())
    }

    fn continue_manifest(&mut self, before: Manifest, has_diverged: bool) {
        let mut manifest = before.clone();
        manifest.disks.iter_mut().for_each(|entry| entry.is_present = false);
        let label_id = |claim: &ClaimedDisk| claim.label.as_ref().map(|label| label.id);
        // Known disks first: they may have moved to the paths of others.
        for admits_known in [true, false] {
            for (id, claim) in &mut self.claims {
                if label_id(claim).is_some_and(|id| before.entry(id).is_some()) == admits_known {
                    *id = manifest.admit(
                        label_id(claim),
                        claim.context.layout.root(),
                        claim.capacity,
                    );
                }
            }
        }
        let behind = self.find_older_copies(&before);
        manifest.homes.iter_mut().for_each(|home| _ = home.take_if(|it| behind.contains(&it.0)));
        // An older copy may have forgotten a commit, like a disk that is absent.
        let is_here =
            |id: u64| self.claims.iter().any(|claim| claim.0 == id) && !behind.contains(&id);
        let absent = before.disks.iter().filter(|entry| !is_here(entry.id));
        let (has_lost, absent) = (absent.clone().any(|entry| entry.is_present), absent.count());
        // An unknown disk may have a newer manifest, if an absent one had it first.
        let is_unknown = |path: &Path| manifest.disks.iter().all(|entry| entry.path != path);
        let unknown = self.slots.iter().filter(|slot| absent > 0 && is_unknown(&slot.path)).count();
        let is_trusted = !has_diverged && 2 * (absent + unknown) < before.disks.len() + unknown;
        if !is_trusted {
            tracing::error!("dropping all action results: missing disks may have replaced them");
            manifest.homes.fill(None);
        }
        if has_lost || !is_trusted {
            manifest.loss_id = new_id();
        }
        manifest.clear_absent_homes();
        manifest.disks.retain(|entry| self.slots.iter().any(|slot| slot.path == entry.path));
        let ids = self.claims.iter().map(|claim| claim.0);
        self.membership.new_disks = ids.filter(|id| before.entry(*id).is_none()).collect();
        (self.membership.manifest, self.membership.is_written) = (manifest, true);
    }

    /// The IDs of the disks that were restored from a snapshot.
    fn find_older_copies(&self, manifest: &Manifest) -> Vec<u64> {
        let mut behind = Vec::new();
        for (id, claim) in &self.claims {
            let generation = claim.manifest().map_or(0, |own| own.generation);
            if manifest.entry(*id).is_some_and(|entry| generation < entry.generation_min) {
                let directory = claim.context.layout.root().display();
                tracing::error!(%directory, "dropping a disk's results: it is an older copy");
                behind.push(*id);
            }
        }
        behind
    }

    /// The disks that work.
    pub fn layouts(&self) -> impl Iterator<Item = &StoreLayout> {
        self.claims.iter().map(|(_, claim)| &claim.context.layout)
    }

    /// As in [`DiskList`](crate::disks::DiskList): the loss ID and the capacity.
    #[must_use]
    pub fn loss_id_and_capacity(&self) -> (u64, u64) {
        (self.membership.manifest.loss_id, self.membership.manifest.capacity())
    }

    /// For a process that changes the disks without a manager: each with its valid results, and
    /// the problems of the manifest's other disks.
    pub(crate) fn into_parts(self) -> (Vec<(ClaimedDisk, ResultFloors)>, Vec<String>) {
        let manifest = &self.membership.manifest;
        let is_missing = |slot: &&DiskSlot| {
            manifest.disks.iter().any(|it| it.path == slot.path && !it.is_present)
        };
        let missing =
            self.slots.iter().filter(is_missing).map(DiskSlot::describe_problem).collect();
        (
            self.claims.into_iter().map(|(id, claim)| (claim, manifest.floors_of(id))).collect(),
            missing,
        )
    }

    /// Reads the disks, for one core on each of `cpus`. `now` is the time of the cores' clocks.
    ///
    /// # Errors
    /// Too few of them can be read.
    pub fn recover(
        self,
        (cpus, now): (&[CoreCpus], u32),
        stall_timeout: Duration,
        progress: &Arc<RecoveryProgress>,
    ) -> io::Result<RecoveredDisks> {
        let Self { context, host, slots, claims, mut membership } = self;
        let (cpus, is_real) = (Arc::<[CoreCpus]>::from(cpus), claims[0].1.context.files.is_real());
        let all_bytes: u128 =
            claims.iter().map(|(_, claim)| u128::from(claim.segment_bytes) + 1).sum();
        let identities: Vec<_> = claims.iter().map(|(id, claim)| (*id, claim.number)).collect();
        let first_used = claims.iter().find(|it| it.1.segment_bytes > 0).unwrap_or(&claims[0]).0;
        let store_id = membership.manifest.store_id;
        let has_manifest = claims.iter().any(|(_, claim)| claim.manifest().is_some());
        let jobs = claims.into_iter().map(|(id, claim)| {
            let is_origin = match membership.is_written {
                true => !has_manifest && claim.was_shared,
                false => id == first_used,
            };
            let share = u128::from(context.resources.index_bytes_max)
                * (u128::from(claim.segment_bytes) + 1);
            let (index_bytes_max, result_floors) =
                ((share / all_bytes) as u64, membership.manifest.floors_of(id));
            let (cpus, progress, shards) = (cpus.clone(), progress.clone(), cpus.len() as u16);
            (claim.device.clone(), move || {
                claim.set_foreign_files_aside(store_id, is_origin)?;
                claim.recover(
                    &RecoveryPlan { shards, cpus: &cpus, result_floors, index_bytes_max, now },
                    &progress,
                )
            })
        });
        let outcomes = run_on_each_disk(jobs.collect(), is_real, || progress.steps_done());
        let mut recovered = Vec::new();
        for ((id, number), outcome) in identities.into_iter().zip(outcomes) {
            match outcome {
                Ok(disk) => recovered.push((id, disk)),
                Err(error) if number == 0 && !membership.is_written => return Err(error),
                Err(error) => {
                    let slot = slots.iter().find(|slot| slot.number == number);
                    slot.inspect(|slot| drop(slot.problem.replace(error.to_string())));
                    membership.lose(id);
                }
            }
        }
        check_quorum(&membership.manifest, &slots)?;
        let shards = || recovered.iter().flat_map(|(_, disk)| &disk.shards);
        let blobs = shards().map(|shard| shard.index.len()).sum();
        let results = shards().map(|shard: &RecoveredShard| shard.action_results.len()).sum();
        if results == 0 && !membership.is_written && recovered.len() > 1 {
            // The parts of a new store need not move.
            membership.manifest.homes.fill(None);
        }
        let manager = DiskManager::new((context, host), (cpus, stall_timeout), membership);
        let (manager, cores) = manager.with_disks(slots, recovered);
        Ok(RecoveredDisks { blobs, results, manager, cores })
    }
}

fn check_quorum(manifest: &Manifest, slots: &[DiskSlot]) -> io::Result<()> {
    if manifest.has_quorum() {
        return Ok(());
    }
    let cause = "fewer than half of the store's disks work";
    Err(problems_error(cause, slots))
}

fn problems_error(cause: &str, slots: &[DiskSlot]) -> io::Error {
    let failed = slots.iter().filter(|slot| !slot.problem.borrow().is_empty());
    let problems = failed.map(DiskSlot::describe_problem).collect::<Vec<_>>().join(". ");
    io::Error::other(format!(
        "{cause}; repair or replace these, or remove them from store.disks: {problems}"
    ))
}

/// Runs each job on a thread of its own. Once one has ended, the others fail if `progress` stops.
fn run_on_each_disk<T: Send + 'static>(
    jobs: Vec<(Device, impl FnOnce() -> io::Result<T> + Send + 'static)>,
    is_real: bool,
    progress: impl Fn() -> usize,
) -> Vec<io::Result<T>> {
    if !is_real || jobs.len() == 1 {
        return jobs.into_iter().map(|(_, job)| job()).collect();
    }
    let timed_out = || Err(io::Error::new(io::ErrorKind::TimedOut, "the disk does not respond"));
    let mut outcomes: Vec<_> = jobs.iter().map(|_| timed_out()).collect();
    let (sender, ended) = mpsc::sync_channel(jobs.len());
    for (at, (device, job)) in jobs.into_iter().enumerate() {
        let sender = sender.clone();
        let run = move || drop(sender.send((at, device.run_job(job))));
        if let Err(error) = thread::Builder::new().name("recovery".to_owned()).spawn(run) {
            outcomes[at] = Err(error);
        }
    }
    drop(sender);
    let (mut steps, mut has_answer) = (progress(), false);
    loop {
        match ended.recv_timeout(PROGRESS_TIMEOUT) {
            Ok((at, outcome)) => (outcomes[at], has_answer) = (outcome, true),
            Err(mpsc::RecvTimeoutError::Timeout) if !has_answer || progress() != steps => {}
            Err(_) => return outcomes,
        }
        steps = progress();
    }
}
