//! The store of a simulated node, and checks that its index, its counters and the disk agree.

use crate::{
    blob::BlobLocation,
    disk_space_monitor::DiskSpaceMonitor,
    disks::OpenDisk,
    shard::{
        RecoveredShard, Shard, StoreContext, index::blob_index::INDEX_PARTS,
        recovery::recover::recover_shards,
    },
    shard_set::{
        commands::CoreDisks,
        results::{ResultHome, ResultRoute, ResultWrites},
    },
    sim::{
        client::{ClientSession, SimulatedClient},
        executor::{RunOutcome, SimulatedExecutor},
        oracle::Oracle,
        settings::SimulationSettings,
    },
    simulated_cores::simulated_cores,
};
use base::{clock::SimulatedTime, random::SeededRandom};
use futures_util::future::LocalBoxFuture;
use runtime::{Env, device::Device, file_system::FileSystem, simulated::SimulatedMachine};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ffi::OsStr,
    io,
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// No request of a client takes longer.
const CLIENT_STEP_TIME_MAX: Duration = Duration::from_secs(600);

/// What the lives of a node share: the machine, the oracle and the log.
pub(crate) struct Testbed {
    pub settings: SimulationSettings,
    pub machine: SimulatedMachine,
    pub time: &'static SimulatedTime,
    pub(crate) oracle: Rc<RefCell<Oracle>>,
    pub log: Rc<RefCell<Vec<String>>>,
}

/// A running node.
pub(crate) struct SimulatedNode<'a> {
    testbed: &'a Testbed,
    pub executor: SimulatedExecutor,
    shards: Vec<Rc<Shard>>,
    core_tasks: Vec<usize>,
    pub session: ClientSession,
}

impl<'a> SimulatedNode<'a> {
    /// Starts a node on the testbed's disk.
    pub(crate) fn start(testbed: &'a Testbed, random: &mut SeededRandom) -> io::Result<Self> {
        let (files, device) =
            (FileSystem::simulated(testbed.machine.clone()), Device::new(0, Arc::default()));
        let config =
            StoreContext { files: files.on_device(device.clone()), ..testbed.settings.config() };
        let recovered = recover_shards(&config, testbed.settings.shards)?;
        let disk = Arc::new(OpenDisk::new((0, device), config.clone(), 0, &recovered));
        let env = Env::simulated(testbed.time, files);
        let (store, cores) =
            simulated_cores(&env, &SimulationSettings::limits(), unmanaged(&disk, recovered));
        let mut executor = SimulatedExecutor::new(
            env.clone(),
            testbed.machine.clone(),
            testbed.time,
            random.fork(),
        );
        let (mut shards, mut handles, mut serving) = (Vec::new(), Vec::new(), Vec::new());
        for core in cores {
            shards.push(core.shards.disks()[0].shard.clone());
            handles.push(core.handle);
            serving.push(executor.spawn(core.core_loop));
            for task in core.background_tasks {
                executor.spawn(task);
            }
        }
        let (monitor, timers) = (DiskSpaceMonitor::new(disk.usage.clone(), config), env.clone());
        executor.spawn(Box::pin(async move { drop(monitor.run_beside(&timers).await) }));
        let session = ClientSession {
            store,
            cores: handles,
            env,
            machine: testbed.machine.clone(),
            time: testbed.time,
            oracle: testbed.oracle.clone(),
            spool_directory: PathBuf::from("/store/exec"),
            compresses: testbed.settings.compresses,
            log: testbed.log.clone(),
        };
        Ok(Self { testbed, executor, shards, core_tasks: serving, session })
    }

    fn client(&self, number: usize, random: SeededRandom) -> SimulatedClient {
        let (since, inputs) = Default::default();
        SimulatedClient {
            session: self.session.clone(),
            number,
            random,
            step_started: since,
            inputs,
        }
    }

    /// Runs clients until they have sent all requests.
    pub(crate) fn run_clients(&mut self, random: &mut SeededRandom) -> RunOutcome {
        let (mut tasks, mut since) = (Vec::new(), Vec::new());
        for number in 0..self.testbed.settings.clients {
            let mut client = self.client(number, random.fork());
            since.push(client.step_started.clone());
            let steps = self.testbed.settings.steps;
            let client: LocalBoxFuture<'static, ()> = if self.testbed.settings.clients_on_cores {
                let core = number % self.shards.len();
                client.session.store = client.session.store.for_core(core as u16);
                Box::pin(self.session.cores[core].clone().run(client.run(steps)))
            } else {
                Box::pin(client.run(steps))
            };
            tasks.push(self.executor.spawn(client));
        }
        self.run_until_done(&tasks, &since)
    }

    /// Reads every blob and action result once.
    pub(crate) fn read_everything(&mut self, random: &mut SeededRandom) -> RunOutcome {
        let client = self.client(0, random.fork());
        let actions = self.testbed.settings.clients * 2;
        let task = self.executor.spawn(Box::pin(client.read_everything(actions)));
        self.run_until_done(&[task], &[])
    }

    pub(crate) fn run_until_done(
        &mut self,
        tasks: &[usize],
        since: &[Rc<Cell<Option<Duration>>>],
    ) -> RunOutcome {
        let until = self.testbed.time.elapsed() + Duration::from_secs(100_000);
        let (shards, oracle, time) = (&self.shards, &self.testbed.oracle, self.testbed.time);
        self.executor.run_until(until, |executor| {
            check_shards(shards, oracle);
            for since in since.iter().filter_map(|since| since.get()) {
                assert!(
                    time.elapsed() - since < CLIENT_STEP_TIME_MAX,
                    "stuck: a client waits since {since:?}"
                );
            }
            tasks.iter().all(|task| executor.is_done(*task))
        })
    }

    /// Stops the node properly.
    pub(crate) fn stop(mut self) -> RunOutcome {
        self.session.store.close();
        let serving = self.core_tasks.clone();
        if self.run_until_done(&serving, &[]) == RunOutcome::Halted {
            return RunOutcome::Halted;
        }
        let Self { testbed, executor, shards, session, .. } = self;
        let env = executor.env.clone();
        drop((executor, session));
        let mut executor = SimulatedExecutor::new(
            env,
            testbed.machine.clone(),
            testbed.time,
            SeededRandom::new(0),
        );
        let closing: Vec<usize> = shards
            .iter()
            .cloned()
            .map(|shard| executor.spawn(Box::pin(async move { shard.close().await })))
            .collect();
        let until = testbed.time.elapsed() + CLIENT_STEP_TIME_MAX;
        executor.run_until(until, |executor| {
            check_shards(&shards, &testbed.oracle);
            closing.iter().all(|task| executor.is_done(*task))
        })
    }

    /// Checks that the index, the counters and the disk agree.
    pub(crate) fn check_index_matches_disk(&self) {
        check_index_matches_disk(
            &self.testbed.machine,
            &self.testbed.settings.config(),
            &self.shards,
        );
    }
}

/// One disk that stays in service whatever happens. `several_disks.rs` tests the manager.
fn unmanaged(disk: &Arc<OpenDisk>, shards: Vec<RecoveredShard>) -> Vec<CoreDisks> {
    let home = Some(ResultHome { device: disk.device.clone(), first_segment: 0 });
    let routes =
        vec![ResultRoute { home, next_home: None, writes: ResultWrites::Accepted }; INDEX_PARTS];
    let core = |shard| CoreDisks::new(vec![(disk.clone(), shard)], routes.as_slice().into()).0;
    shards.into_iter().map(core).collect()
}

/// Tells the oracle what the shards report. None ever evicts a leased blob.
fn check_shards(shards: &[Rc<Shard>], oracle: &RefCell<Oracle>) {
    let mut oracle = oracle.borrow_mut();
    for (at, shard) in shards.iter().enumerate() {
        let (unsynced, broken_leases) = shard.unsynced_writes_and_broken_leases();
        oracle.observe_shard(at, unsynced, shard.failure_epoch());
        assert_eq!(broken_leases, 0, "a leased blob was evicted");
    }
}

fn check_index_matches_disk(
    machine: &SimulatedMachine,
    config: &StoreContext,
    shards: &[Rc<Shard>],
) {
    let mut files = BTreeMap::new();
    let mut bytes = 0;
    for prefix in 0..=u8::MAX {
        let directory = config.layout.root().join("cas").join(format!("{prefix:02x}"));
        for (name, length) in machine.file_lengths(&directory) {
            bytes += length.next_multiple_of(4096);
            files.insert(name, length);
        }
    }
    let segments = machine.file_lengths(&config.layout.root().join("segments"));
    bytes += segments.iter().map(|(_, length)| length).sum::<u64>();
    let mut file_count = 0;
    for (digest, location, segment) in shards.iter().flat_map(|shard| shard.blob_locations()) {
        if let Some(segment) = segment {
            let name = format!("{segment:08x}.seg");
            assert!(segments.iter().any(|(found, _)| *found == name), "{digest} lies in {name}");
            continue;
        }
        file_count += 1;
        let path = config.layout.blob_path(&digest, location);
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        let right =
            |length: &u64| *length == digest.size() || location == BlobLocation::CompressedFile;
        assert!(files.get(name).is_some_and(right), "{digest} lies in {name}");
    }
    assert_eq!(file_count, files.len(), "files that nobody knows");
    let used = shards[0].counts().used_bytes;
    assert_eq!(used, bytes, "what is counted is what the disk has");
}
