//! The tasks of a data core, for a simulation that polls them in an order of its own.

use crate::{
    core_loop::CoreLoop,
    handle::Store,
    local_core::LocalCore,
    shard_set::{ShardSet, commands::CoreDisks},
};
use base::limits::Limits;
use futures_util::future::LocalBoxFuture;
use runtime::Env;
use std::{future::poll_fn, pin::pin, rc::Rc};

/// One core without connections.
pub(crate) struct SimulatedCore {
    pub(crate) shards: Rc<ShardSet>,
    pub handle: SimulatedCoreHandle,
    /// Ends when the inbox is closed and nothing is in flight.
    pub(crate) core_loop: LocalBoxFuture<'static, ()>,
    /// These never end.
    pub background_tasks: [LocalBoxFuture<'static, ()>; 2],
}

/// Runs clients on the core that it belongs to.
#[derive(Clone)]
pub struct SimulatedCoreHandle(Rc<CoreLoop>);

impl SimulatedCoreHandle {
    /// Runs `future` as a connection on this core runs: it can call the core directly.
    pub async fn run<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let _local_core = LocalCore::enter(self.0.clone());
            future.as_mut().poll(cx)
        })
        .await
    }
}

/// Creates the cores, and the handle to all.
pub(crate) fn simulated_cores(
    env: &Rc<Env>,
    limits: &Limits,
    disks: Vec<CoreDisks>,
) -> (Store, Vec<SimulatedCore>) {
    let (store, inboxes) = Store::new(u16::try_from(disks.len()).expect("a few"), limits);
    let cores = (0..).zip(disks).zip(inboxes).map(|((core, disks), inbox)| {
        let (shards, jobs, watch_retirements) =
            ShardSet::open(env, (core, disks), inbox.lost_blobs.clone(), limits.in_flight_max);
        let core_loop = Rc::new(CoreLoop::new(core, shards.clone(), env.clone(), limits.clone()));
        SimulatedCore {
            shards,
            handle: SimulatedCoreHandle(core_loop.clone()),
            core_loop: Box::pin(async move { core_loop.run(inbox).await }),
            background_tasks: [Box::pin(jobs), Box::pin(watch_retirements)],
        }
    });
    (store, cores.collect())
}
