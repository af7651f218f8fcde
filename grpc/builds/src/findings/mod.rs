//! Findings about actions whose runs disagree: non-reproducible outputs, and flaky tests.
//!
//! 1. The cache queues each pair of results that meet under one key, and each finished run. In a
//!    cluster, results that arrive at different nodes meet at their replicas.
//! 2. Once a second, and before each query, a blocking thread compares the pairs
//!    (`difference.rs`) and counts the runs (`runs.rs`) into this node's tables (`table.rs`).
//! 3. A query merges the tables of all nodes (`queries.rs`).
//!
//! `reruns.rs` produces second results on idle slots, and `misses.rs` counts what a finding cost.

mod difference;
pub mod misses;
pub mod queries;
mod reruns;
mod reuse_check;
mod runs;
mod table;

use self::{
    runs::RunTables,
    table::{Row, Table},
};
use crate::{BuildContext, blocking::run_blocking, recall::journal::RecallJournal};
use base::{digest::Digest, state_file::replace_file};
use cache::{
    Access, Cache, Cas, DiskRoot, StateDisk,
    action_cache::{FinishedRun, ResultRecord, TEST_MNEMONIC},
};
use parking_lot::{Mutex, MutexGuard};
use proto::node::{ActionRun, NonReproducibleAction};
use std::{io, sync::Arc, time::Duration};
use tokio::{runtime::Handle, sync::Semaphore};

/// Where the files are on the state disk.
pub const DIRECTORY: &str = "findings";
const NON_REPRODUCIBLE_MAX: usize = 2_000;
/// How often queued events are analyzed.
const TICK: Duration = Duration::from_secs(1);
/// Ticks between two saves of the findings, and of the passing tests.
const SAVE_TICKS: u64 = 5;
const SAVE_PASSING_TICKS: u64 = 60;
/// Sampled actions that wait for an idle slot. Further ones are not rerun.
const RERUNS_MAX: usize = 1_000;
/// Reused results are checked even where no executions are rerun.
const CHECKED_REUSES_PERCENT_MIN: u64 = 1;
/// Failures whose earlier runs are looked up concurrently. Further ones get no note.
const LOOKUPS_MAX: usize = 256;

/// The findings of this node. Cheap to clone.
#[derive(Clone)]
pub struct Findings(Arc<State>);

struct State {
    cache: Cache,
    control: Handle,
    disk: StateDisk,
    non_reproducible: Mutex<Table<NonReproducibleAction>>,
    runs: Mutex<RunTables>,
    /// Held while files are written.
    saving: Mutex<()>,
    lookups: Semaphore,
    rerun_percent: u64,
    /// Instances and actions.
    rerun_sender: async_channel::Sender<(String, Digest)>,
    rerun_receiver: async_channel::Receiver<(String, Digest)>,
}

impl Findings {
    /// Reads what earlier processes saved.
    pub fn open(cache: Cache, disk: StateDisk, rerun_percent: u64, control: Handle) -> Self {
        let (rerun_sender, rerun_receiver) = async_channel::bounded(RERUNS_MAX);
        let root = disk.current();
        let non_reproducible = Table::open(&root, "nonreproducible", NON_REPRODUCIBLE_MAX);
        Self(Arc::new(State {
            cache,
            control,
            disk,
            non_reproducible: Mutex::new(non_reproducible),
            runs: Mutex::new(RunTables::open(&root)),
            saving: Mutex::default(),
            lookups: Semaphore::new(LOOKUPS_MAX),
            rerun_percent,
            rerun_sender,
            rerun_receiver,
        }))
    }

    pub(crate) fn recall_journal(&self) -> RecallJournal {
        RecallJournal(self.0.disk.clone())
    }

    /// Analyzes events, saves the tables and reruns actions, for as long as the node lives.
    pub async fn run(self, context: BuildContext) {
        let analyze = async {
            for tick in 1..u64::MAX {
                tokio::time::sleep(TICK).await;
                let saves = tick.is_multiple_of(SAVE_TICKS);
                if saves || !self.0.cache.result_events().is_empty() {
                    self.analyze(saves.then_some(tick.is_multiple_of(SAVE_PASSING_TICKS))).await;
                }
            }
        };
        tokio::join!(analyze, reruns::rerun_sampled_actions(&context));
    }

    /// Analyzes what is queued and saves everything. Call it before the cache closes.
    pub async fn save(&self) {
        self.analyze(Some(true)).await;
    }

    /// `save`: whether to include the passing tests, if files are to be written.
    async fn analyze(&self, save: Option<bool>) {
        let root = self.0.disk.current();
        let analyzed = self.blocking(move |state| {
            let (mut table, mut runs) = (state.current_non_reproducible(), state.current_runs());
            let Some(with_passing) = save else { return };
            let mut files = runs.take_changes(with_passing);
            files.extend(table.take_changes());
            // An earlier save may hang on a former state disk.
            let _saving = (!files.is_empty()).then(|| state.saving.try_lock_for(TICK));
            drop((table, runs));
            files.into_iter().for_each(|file| file.write(&state.disk.current()));
        });
        drop(self.0.disk.unless_retired(&root, analyzed).await);
    }

    /// Runs `work` on a blocking thread. Returns the default value if the node is stopping.
    async fn blocking<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&State) -> T + Send + 'static,
    ) -> T {
        let state = self.0.clone();
        run_blocking(&self.0.control, move || work(&state)).await.unwrap_or_default()
    }
}

impl State {
    fn cas(&self, instance: &str) -> Cas {
        self.cache.cas(instance, Access::Operator).for_other_threads().without_upstream()
    }

    /// The table, after all queued pairs were compared.
    fn current_non_reproducible(&self) -> MutexGuard<'_, Table<NonReproducibleAction>> {
        let mut table = self.non_reproducible.lock();
        for [one, other] in self.cache.result_events().take_pairs() {
            let is_newer = cache::action_cache::is_newer(&one, &other);
            let [earlier, later] = if is_newer { [other, one] } else { [one, other] };
            let records = (ResultRecord::decode(&earlier), ResultRecord::decode(&later));
            let (Ok(earlier), Ok(later)) = records else { continue };
            if cache::action_cache::is_private_instance(&later.instance) {
                continue;
            }
            if later.result.exit_code != 0 {
                self.current_runs().count_replaced_pass(&earlier);
            } else if let Some(found) = difference::compare_results(&self.cas(""), earlier, later)
                && table.get(&found.key()).is_none_or(|known| known.time_ms() <= found.time_ms())
            {
                table.insert(found);
            }
        }
        table
    }

    /// The tables, after all queued runs were counted.
    fn current_runs(&self) -> MutexGuard<'_, RunTables> {
        let mut tables = self.runs.lock();
        for run in self.cache.result_events().take_runs() {
            let is_test = run.run.writer.as_ref().is_some_and(|one| one.mnemonic == TEST_MNEMONIC);
            let is_sampled = run.action.hash_prefix() % 100 < self.rerun_percent;
            if is_sampled && run.is_cached_execution && !is_test {
                drop(self.rerun_sender.try_send((run.instance.clone(), run.action)));
            }
            tables.count(run);
        }
        for (instance, action) in self.cache.result_events().take_reuses() {
            if action.hash_prefix() % 100 < self.rerun_percent.max(CHECKED_REUSES_PERCENT_MIN) {
                drop(self.rerun_sender.try_send((instance, action)));
            }
        }
        tables
    }
}

/// The run that produced a stored result.
fn run_of(record: &ResultRecord) -> ActionRun {
    let run =
        FinishedRun::describe(record.action.function(), &record.result, record.writer.clone());
    ActionRun { time_ms: record.time_ms, ..run }
}

pub(crate) fn save_file(root: &DiskRoot, name: &str, content: &[u8]) -> io::Result<()> {
    replace_file(&root.create_directory(DIRECTORY)?.join(name), content)
}
