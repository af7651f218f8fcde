//! The tasks of a data core, for a simulation that polls them in an order of its own.

use crate::{
    core_loop::CoreLoop,
    handle::Store,
    local_core::LocalCore,
    shard::{RecoveredShard, Shard, StoreContext},
};
use base::{env::Env, limits::Limits};
use futures_util::future::{LocalBoxFuture, join};
use std::{future::poll_fn, pin::pin, rc::Rc};

/// One core without connections.
pub(crate) struct SimulatedCore {
    pub shard: Rc<Shard>,
    pub handle: SimulatedCoreHandle,
    /// Ends when the inbox is closed and nothing is in flight.
    pub(crate) core_loop: LocalBoxFuture<'static, ()>,
    /// These never end.
    pub background_tasks: [LocalBoxFuture<'static, ()>; 4],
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

/// Creates a core for each recovered shard, and the handle to all.
pub(crate) fn simulated_cores(
    env: &Rc<Env>,
    context: &StoreContext,
    limits: &Limits,
    recovered: Vec<RecoveredShard>,
) -> (Store, Vec<SimulatedCore>) {
    let shards = u16::try_from(recovered.len()).expect("a few");
    let (store, inboxes) = Store::new(shards, limits);
    let cores = recovered.into_iter().zip(inboxes).zip(0..);
    let cores = cores.map(|((recovered, inbox), core)| {
        let lost_blobs = inbox.lost_blobs.clone();
        let shard = Shard::open(env.clone(), context.clone(), recovered, lost_blobs);
        let core_loop = Rc::new(CoreLoop::new(core, shard.clone(), env.clone(), limits.clone()));
        let handle = SimulatedCoreHandle(core_loop.clone());
        let (sync, evict) = (core_loop.clone(), shard.clone());
        let (scrub, check) = (shard.clone(), shard.clone());
        SimulatedCore {
            shard,
            handle,
            core_loop: Box::pin(async move { core_loop.run(inbox).await }),
            background_tasks: [
                Box::pin(async move { sync.sync_epochs().await }),
                Box::pin(async move { evict.run_eviction().await }),
                // Together, because another task would change the runs of all seeds.
                Box::pin(async move {
                    join(scrub.scrub(), scrub.run_compression()).await;
                }),
                Box::pin(async move { check.check_linked_files().await }),
            ],
        }
    });
    let cores = cores.collect();
    (store, cores)
}
