//! Writes the manifest to the disks: after each change, and regularly, so that a start recognizes a
//! disk that was restored from a snapshot.

use crate::disks::{
    label::DiskLabel, manager::RunningManager, manifest::Manifest, probe::is_disk_error,
    supervisor::Member,
};
use base::clock::unix_millis;
use std::time::Duration;

/// A snapshot is recognized if the node has run for so long after it, or has stopped or started.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a stop waits for its renewal, and how often it looks.
const LAST_RENEWAL_WAIT: Duration = Duration::from_secs(1);
const LAST_RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl RunningManager {
    /// Returns whether the manifest is committed as it was when this was called.
    pub(super) async fn commit_changes(&self) -> bool {
        let (needs_commit, mut manifest) = {
            let membership = self.membership.borrow();
            let is_changed = membership.committed.as_ref() != Some(&membership.manifest);
            (membership.needs_manifest() && is_changed, membership.manifest.clone())
        };
        if needs_commit {
            manifest.generation = self.next_generation();
        }
        let is_committed = !needs_commit || self.write_manifest(&manifest).await;
        let membership = &mut *self.membership.borrow_mut();
        if std::mem::replace(&mut membership.has_commit_failed, !is_committed) == is_committed {
            match is_committed {
                true => tracing::info!("enough of the store's disks work again"),
                false => {
                    tracing::error!("too few of the store's disks work; this node is not ready")
                }
            }
        }
        if is_committed {
            membership.is_settled.fill(true);
            membership.new_disks.retain(|id| manifest.entry(*id).is_none());
            membership.committed = Some(manifest);
        }
        is_committed
    }

    fn next_generation(&self) -> u64 {
        let generation = &mut self.membership.borrow_mut().manifest.generation;
        *generation = (*generation + 1).max(unix_millis(self.env.clock.wall_time()));
        *generation
    }

    /// If it is due, gives the disks a new generation, and then tells them which have stored it.
    pub(super) async fn renew_labels(&self) {
        let (now, members) = (self.env.clock.now(), self.members());
        if now < self.next_renewal_at.get() {
            return;
        }
        for _ in 0..2 {
            let Some(mut manifest) = self.unchanged_manifest() else { return };
            manifest.generation = self.next_generation();
            let mut written = Vec::new();
            for member in members.iter().filter(|it| !it.disk.device.is_slow()) {
                let is_written = self.write_label(member, Some(manifest.clone())).await;
                written.extend(is_written.then_some(member.id));
            }
            // This is no change that needs a commit.
            let membership = &mut *self.membership.borrow_mut();
            for copy in membership.committed.iter_mut().chain([&mut membership.manifest]) {
                copy.generation = manifest.generation;
                for entry in copy.disks.iter_mut().filter(|entry| written.contains(&entry.id)) {
                    entry.generation_min = manifest.generation;
                }
            }
        }
        self.next_renewal_at.set(now + RENEWAL_INTERVAL);
    }

    /// Makes a renewal due, and waits a while for it.
    pub(super) async fn renew_labels_now(&self) {
        let until = self.env.clock.now() + LAST_RENEWAL_WAIT;
        self.next_renewal_at.set(Duration::ZERO);
        self.changes.notify_one();
        while self.members().len() > 1
            && self.next_renewal_at.get().is_zero()
            && self.env.clock.now() < until
        {
            self.env.timers.sleep(LAST_RENEWAL_CHECK_INTERVAL).await;
        }
    }

    /// The manifest of a store with several disks, unless it needs a commit.
    fn unchanged_manifest(&self) -> Option<Manifest> {
        let membership = self.membership.borrow();
        membership.committed.clone().filter(|it| it.disks.len() > 1 && *it == membership.manifest)
    }

    /// Labels the new disks, and then writes the manifest to the known disks and to the new ones.
    /// In this order, a start after a crash recognizes every disk that any manifest lists.
    async fn write_manifest(&self, manifest: &Manifest) -> bool {
        let new_ids = self.membership.borrow().new_disks.clone();
        let (new, known): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|it| new_ids.contains(&it.id));
        let needs_known = manifest.disks.iter().any(|entry| !new_ids.contains(&entry.id));
        if !manifest.has_quorum() || needs_known && known.is_empty() {
            return false;
        }
        for member in &new {
            self.write_label(member, None).await;
        }
        {
            let membership = &mut *self.membership.borrow_mut();
            membership.is_written = true;
            membership.manifest.clear_absent_homes();
        }
        let mut written = 0;
        for member in &known {
            written += usize::from(self.write_label(member, Some(manifest.clone())).await);
        }
        if needs_known && written == 0 {
            return false;
        }
        for member in &new {
            written += usize::from(self.write_label(member, Some(manifest.clone())).await);
        }
        manifest.is_quorum(written)
    }

    async fn write_label(&self, member: &Member, manifest: Option<Manifest>) -> bool {
        let (label, layout) = (DiskLabel { id: member.id, manifest }, member.disk.layout().clone());
        let write = self.env.disk.run_on(member.disk.files().clone(), move |files| {
            label.write(files, &layout)?;
            if label.manifest.is_some() { layout.mark_shared(files) } else { Ok(()) }
        });
        let written = write.await;
        if let (Err(error), Some(slot)) = (&written, self.slot_of(member))
            && is_disk_error(error)
        {
            self.fail(&slot, member, error);
        }
        written.is_ok()
    }
}
