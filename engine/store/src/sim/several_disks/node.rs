//! A simulated node with its disk manager.

use crate::{
    Store,
    disks::ClaimedDisks,
    shard::{RecoveryProgress, StoreContext},
    shard_set::ShardSet,
    sim::{
        executor::{RunOutcome, SimulatedExecutor},
        settings::SimulationSettings,
        several_disks::host::{Rig, SimulatedHost},
    },
    simulated_cores::simulated_cores,
};
use base::random::SeededRandom;
use futures_util::{
    FutureExt,
    future::{AbortHandle, abortable},
};
use runtime::{Env, cpu_placement::CoreCpus, file_system::FileSystem};
use std::{future::pending, io, rc::Rc, sync::Arc, time::Duration};

pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// No group of tasks takes longer.
const TASKS_TIME_MAX: Duration = Duration::from_secs(1000);

/// What the tasks of a test use of a node.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) store: Store,
    pub(super) context: StoreContext,
    pub(super) env: Rc<Env>,
    pub(super) shards: Vec<Rc<ShardSet>>,
}

pub(super) struct Node {
    rig: Rc<Rig>,
    executor: SimulatedExecutor,
    session: Session,
    core_loops: Vec<usize>,
    jobs: Vec<AbortHandle>,
}

impl Node {
    pub(super) fn start(rig: &Rc<Rig>, random: &mut SeededRandom) -> io::Result<Self> {
        let context = StoreContext::new(rig.settings.borrow().clone());
        let env = Env::simulated(rig.time, FileSystem::simulated(rig.machines[0].clone()));
        let cpus = vec![CoreCpus::default(); rig.cores];
        let host = SimulatedHost(rig.machines.clone(), rig.locks.borrow().clone());
        let disks = ClaimedDisks::claim(&context, Arc::new(host))?;
        let disks = disks.recover(
            (&cpus, env.clock.seconds()),
            STALL_TIMEOUT,
            &Arc::new(RecoveryProgress::new(1)),
        )?;
        rig.note(format_args!("started with {} blobs, {} results", disks.blobs, disks.results));
        let (store, cores) = simulated_cores(&env, &SimulationSettings::limits(), disks.cores);
        let mut executor =
            SimulatedExecutor::new(env.clone(), rig.machines[0].clone(), rig.time, random.fork());
        executor.machines.clone_from(&rig.machines);
        executor.spawn(Box::pin(disks.manager.run(env.clone(), pending())));
        let session = Session { store, context, env, shards: Vec::new() };
        let mut node =
            Self { rig: rig.clone(), executor, session, core_loops: Vec::new(), jobs: Vec::new() };
        for core in cores {
            let [jobs, watch_retirements] = core.background_tasks;
            let (jobs, abort) = abortable(jobs);
            node.spawn(jobs.map(drop));
            node.spawn(watch_retirements);
            node.jobs.push(abort);
            node.core_loops.push(node.executor.spawn(core.core_loop));
            node.session.shards.push(core.shards);
        }
        Ok(node)
    }

    pub(super) fn session(&self) -> Session {
        self.session.clone()
    }

    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) -> usize {
        self.executor.spawn(Box::pin(task))
    }

    pub(super) fn run_until_done(&mut self, tasks: &[usize]) -> RunOutcome {
        let until = self.rig.time.elapsed() + TASKS_TIME_MAX;
        let outcome =
            self.executor.run_until(until, |it| tasks.iter().all(|task| it.is_done(*task)));
        for shards in &self.session.shards {
            assert_eq!(shards.counts().evictions.leases_broken, 0, "a leased blob was evicted");
        }
        outcome
    }

    /// Stops the node properly.
    pub(super) fn stop(mut self) -> RunOutcome {
        self.rig.note(format_args!("stops"));
        self.session.store.close();
        if self.run_until_done(&self.core_loops.clone()) == RunOutcome::Halted {
            return RunOutcome::Halted;
        }
        self.jobs.iter().for_each(AbortHandle::abort);
        let shards = self.session.shards.clone().into_iter();
        let closing: Vec<_> =
            shards.map(|shards| self.spawn(async move { shards.close().await })).collect();
        self.run_until_done(&closing)
    }
}
