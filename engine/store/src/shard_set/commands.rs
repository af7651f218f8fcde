//! Opens and closes the shards of a core as the [disk manager](crate::disks) decides, and runs
//! their background jobs.

use crate::{
    disks::OpenDisk,
    shard::{CoreShared, LostBlobCounter, RecoveredShard, Shard},
    shard_set::{
        DiskShard, ShardSet,
        results::{ResultRoute, ResultRouting},
    },
};
use futures_util::{
    future::{join, join_all, select},
    stream::StreamExt,
};
use runtime::{
    Env,
    executor::{self, SchedulingClass},
};
use std::{cell::Cell, future::pending, pin::pin, rc::Rc, sync::Arc};
use tokio::sync::{Notify, oneshot};

/// What the manager asks of every core. It waits for all replies before its next command.
pub(crate) enum DiskCommand {
    Open(Arc<OpenDisk>, Box<RecoveredShard>),
    SetRoutes(Arc<[ResultRoute]>),
    /// Replies whether all results of the moving parts were copied.
    CopyResults,
}

type CommandWithReply = (DiskCommand, oneshot::Sender<bool>);

/// The manager's end of its connection to one core.
pub(crate) struct CoreLink {
    pub(crate) commands: async_channel::Sender<CommandWithReply>,
    /// Separate from the commands, which may be waiting for the retired disk.
    pub(crate) retirements: Arc<Notify>,
}

/// The disks with which a core starts, and its end of the connection.
pub(crate) struct CoreDisks {
    shards: Vec<(Arc<OpenDisk>, RecoveredShard)>,
    routes: Arc<[ResultRoute]>,
    commands: async_channel::Receiver<CommandWithReply>,
    retirements: Arc<Notify>,
}

impl CoreDisks {
    pub(crate) fn new(
        shards: Vec<(Arc<OpenDisk>, RecoveredShard)>,
        routes: Arc<[ResultRoute]>,
    ) -> (Self, CoreLink) {
        let ((sender, commands), retirements) =
            (async_channel::bounded(1), Arc::<Notify>::default());
        let link = CoreLink { commands: sender, retirements: retirements.clone() };
        (Self { shards, routes, commands, retirements }, link)
    }
}

impl ShardSet {
    /// Opens the shards of a core. Both futures never end: the first runs commands and background
    /// jobs, and the second closes retired shards, also during [`Self::close`].
    pub(crate) fn open(
        env: &Rc<Env>,
        (core_number, disks): (u16, CoreDisks),
        lost_blobs: LostBlobCounter,
        requests_max: usize,
    ) -> (Rc<Self>, impl Future<Output = ()> + use<>, impl Future<Output = ()> + use<>) {
        let CoreDisks { shards, routes, commands, retirements } = disks;
        let set = Rc::new(Self {
            env: env.clone(),
            core: CoreShared::new(lost_blobs),
            core_number: core_number.into(),
            disks: Default::default(),
            results: ResultRouting::new(routes),
            placement: Default::default(),
            closed_counts: Cell::default(),
            requests_max,
        });
        shards.into_iter().for_each(|(disk, recovered)| drop(set.add(disk, recovered)));
        let watching = set.clone();
        let watch_retirements = async move {
            loop {
                retirements.notified().await;
                watching.remove_retired();
            }
        };
        (set.clone(), set.run(commands), watch_retirements)
    }

    fn add(&self, disk: Arc<OpenDisk>, recovered: RecoveredShard) -> Rc<DiskShard> {
        let env = self.env.on_disk(disk.context.files.clone());
        let shard = Shard::open(env, disk.context.clone(), recovered, &self.core);
        let added =
            Rc::new(DiskShard { disk, shard, requests: Cell::new(0), load: Default::default() });
        self.disks.replace_with(|disks| disks.iter().cloned().chain([added.clone()]).collect());
        added
    }

    /// Takes the shards of retired disks out of service, and ends all waits for those disks.
    pub(super) fn remove_retired(&self) {
        let disks = self.disks();
        let (retired, others): (Vec<_>, Vec<_>) =
            disks.iter().cloned().partition(|disk| disk.disk.device.is_retired());
        for disk in retired {
            if disk.shard.blob_count() > 0 {
                self.core.lost_blobs.add_unavailable();
            }
            self.closed_counts.update(|counts| counts.plus(disk.shard.counts().counters()));
        }
        self.disks.replace(others.into());
        self.env.disk.interrupt();
    }

    async fn run(self: Rc<Self>, commands: async_channel::Receiver<CommandWithReply>) {
        let (opened, to_run) = async_channel::bounded(1);
        let first = futures_util::stream::iter(self.disks().to_vec());
        let jobs =
            first.chain(to_run).for_each_concurrent(None, |disk| self.clone().run_jobs(disk));
        let serve = async {
            while let Ok((command, reply)) = commands.recv().await {
                let mut has_succeeded = true;
                match command {
                    DiskCommand::Open(disk, recovered) => {
                        has_succeeded = opened.send(self.add(disk, *recovered)).await.is_ok();
                    }
                    DiskCommand::SetRoutes(routes) => self.set_routes(routes).await,
                    DiskCommand::CopyResults => has_succeeded = self.copy_results().await,
                }
                // An error means that the manager has stopped.
                let _ = reply.send(has_succeeded);
            }
            pending::<()>().await;
        };
        join(jobs, serve).await;
    }

    /// Runs the background jobs of a shard until its disk leaves service.
    async fn run_jobs(self: Rc<Self>, disk: Rc<DiskShard>) {
        let (set, drained) = (self.clone(), disk.clone());
        let drain = executor::in_class(SchedulingClass::Eviction, async move {
            set.drain_when_asked(&drained).await
        });
        let own_jobs = async {
            let retired = self.env.disk.retirement(&disk.disk.device);
            select(pin!(retired), pin!(disk.shard.clone().run_jobs())).await;
            self.remove_retired();
        };
        join(own_jobs, drain).await;
        disk.shard.discard().await;
    }

    /// Closes all shards, so that the next start has nothing to scan.
    pub(crate) async fn close(&self) {
        join_all(self.disks().iter().map(|disk| async move {
            let retired = self.env.disk.retirement(&disk.disk.device);
            select(pin!(retired), pin!(disk.shard.close())).await;
        }))
        .await;
    }
}
