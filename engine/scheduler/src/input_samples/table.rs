//! The samples of the most recently sampled targets, and the file that keeps them across restarts:
//! an `InputSampleList` and its CRC-32. Losing it only loses a report, so no error stops the node.

use base::{clock::Clock, state_file::replace_file_synced};
use cache::StateDisk;
use parking_lot::Mutex;
use prost::Message;
use proto::node::{InputSampleList, InputSamples};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, Read, Write},
    path::Path,
    sync::Arc,
    time::Duration,
};

/// The encoded size of all samples.
pub const TABLE_BYTES_MAX: usize = 32 << 20;
/// What a target counts in addition, for its memory.
const TARGET_OVERHEAD_BYTES: usize = 512;
/// The pause after a save is this many times as long as the save.
const SAVE_PAUSE_FACTOR: u32 = 100;

/// The samples of one node, by instance and target. Its methods block.
#[derive(Debug)]
pub struct InputSampleTable {
    state: Mutex<TableState>,
    disk: StateDisk,
    /// When the next save is due. Locked during a save.
    next_save: Mutex<Duration>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct TableState {
    targets: BTreeMap<(String, String), Arc<InputSamples>>,
    bytes: usize,
    is_unsaved: bool,
}

fn cost(samples: &InputSamples) -> usize {
    samples.encoded_len() + TARGET_OVERHEAD_BYTES
}

impl InputSampleTable {
    /// The name of its file on the state disk.
    pub const FILE_NAME: &str = "INPUT_SAMPLES";

    pub fn load(disk: StateDisk, clock: Clock) -> Self {
        let (path, mut state) =
            (disk.current().path().join(Self::FILE_NAME), TableState::default());
        match read_file(&path) {
            Ok(targets) => targets.into_iter().for_each(|samples| state.insert(samples)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "can't read input samples")
            }
        }
        Self { state: Mutex::new(state), disk, next_save: Mutex::default(), clock }
    }

    /// The samples of one target.
    #[must_use]
    pub fn get(&self, instance: &str, target: &str) -> Option<Arc<InputSamples>> {
        self.state.lock().targets.get(&(instance.to_owned(), target.to_owned())).cloned()
    }

    /// The samples of all targets.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<InputSamples>> {
        self.state.lock().targets.values().cloned().collect()
    }

    pub fn update(&self, instance: &str, target: &str, change: impl FnOnce(&mut InputSamples)) {
        let (instance_name, target) = (instance.to_owned(), target.to_owned());
        let mut state = self.state.lock();
        let mut samples = match state.remove(&(instance_name.clone(), target.clone())) {
            Some(samples) => Arc::unwrap_or_clone(samples),
            None => InputSamples { instance_name, target, ..InputSamples::default() },
        };
        change(&mut samples);
        state.insert(samples);
        state.is_unsaved = true;
    }

    /// Saves changes, unless the last save was too recent. To be called about once a second.
    pub fn save_if_due(&self) {
        if self.clock.now() >= *self.next_save.lock() {
            self.save();
        }
    }

    pub fn save(&self) {
        let (mut next_save, started) = (self.next_save.lock(), self.clock.now());
        if !std::mem::take(&mut self.state.lock().is_unsaved) {
            return;
        }
        let save = |path: &Path| replace_file_synced(path, |file| write_file(file, &self.all()));
        if let Err(error) = self.disk.current().with_path(Self::FILE_NAME, save) {
            tracing::warn!(%error, "can't save input samples");
        }
        let now = self.clock.now();
        *next_save = now + now.saturating_sub(started) * SAVE_PAUSE_FACTOR;
    }
}

impl TableState {
    fn remove(&mut self, key: &(String, String)) -> Option<Arc<InputSamples>> {
        self.targets.remove(key).inspect(|samples| self.bytes -= cost(samples))
    }

    fn insert(&mut self, mut samples: InputSamples) {
        samples.opened.shrink_to_fit();
        self.bytes += cost(&samples);
        let key = (samples.instance_name.clone(), samples.target.clone());
        self.targets.insert(key, Arc::new(samples));
        if self.bytes <= TABLE_BYTES_MAX {
            return;
        }
        // A tenth is evicted at a time, so that not every sample pays for this search.
        let by_age = self.targets.iter().map(|(key, one)| (one.updated_millis, key.clone()));
        let mut by_age: Vec<_> = by_age.collect();
        by_age.sort_unstable();
        for (_, key) in by_age {
            if self.bytes <= TABLE_BYTES_MAX / 10 * 9 {
                break;
            }
            self.remove(&key);
        }
    }
}

fn read_file(path: &Path) -> io::Result<Vec<InputSamples>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(TABLE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
    let list = bytes
        .split_last_chunk()
        .filter(|(list, checksum)| crc32fast::hash(list) == u32::from_le_bytes(**checksum));
    let (list, _) = list.ok_or_else(|| io::Error::other("the file is corrupt"))?;
    Ok(InputSampleList::decode(list)?.targets)
}

fn write_file(file: &mut File, targets: &[Arc<InputSamples>]) -> io::Result<()> {
    let (mut file, mut checksum) = (BufWriter::new(file), crc32fast::Hasher::new());
    for samples in targets {
        // Concatenated lists decode as one.
        let list = InputSampleList { targets: vec![InputSamples::clone(samples)] }.encode_to_vec();
        checksum.update(&list);
        file.write_all(&list)?;
    }
    file.write_all(&checksum.finalize().to_le_bytes())?;
    file.flush()
}
