//! The machine of a simulation with several disks: one simulated file system for each.

use crate::{
    disks::{DiskHost, DiskLock},
    shard::{StoreLayout, disk_layout::STORE_FORMAT},
    sim::{
        settings::{SimulationSettings, TestBlob},
        several_disks::history::{History, Trouble},
    },
};
use base::{
    clock::SimulatedTime,
    digest::DigestFunction,
    random::SeededRandom,
    settings::store::{DiskSetting, Durability, StoreSettings},
};
use runtime::{
    file_system::FileSystem,
    simulated::{DiskCondition, SimulatedMachine},
};
use std::{
    cell::{Cell, RefCell},
    fmt, io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

pub(super) const DISKS: usize = 4;
const BLOBS: usize = 16;

/// What the lives of a node share.
pub(super) struct Rig {
    pub(super) time: &'static SimulatedTime,
    pub(super) machines: Vec<SimulatedMachine>,
    /// A lock is a weak reference to one of these.
    pub(super) locks: RefCell<[Arc<()>; DISKS]>,
    pub(super) trouble: Trouble,
    pub(super) cores: usize,
    pub(super) settings: RefCell<StoreSettings>,
    pub(super) blobs: Vec<TestBlob>,
    pub(super) history: RefCell<History>,
    pub(super) log: RefCell<Vec<String>>,
    pub(super) has_lost_disk: Cell<bool>,
}

pub(super) fn path_of(disk: usize) -> PathBuf {
    format!("/disk{disk}").into()
}

fn disk_at(directory: &Path) -> usize {
    (0..DISKS).find(|disk| directory == path_of(*disk)).expect("one of the disks")
}

pub(super) fn setting_of(disk: usize) -> DiskSetting {
    DiskSetting { path: path_of(disk), bytes_max: 0, drains: false }
}

/// Some of the blobs get a file of their own.
fn random_blob(number: usize, random: &mut SeededRandom) -> TestBlob {
    let size_max = random.choose(&[500, 500, 4000, 16_000]);
    let bytes = vec![number as u8; 1 + random.index(size_max)];
    let function = DigestFunction::ALL[number % DigestFunction::ALL.len()];
    TestBlob { digest: function.digest(&bytes), bytes: bytes.into() }
}

impl Rig {
    /// The settings have the first `disks`.
    pub(super) fn new(
        time: &'static SimulatedTime,
        (trouble, durability, is_overfull): (Trouble, Durability, bool),
        disks: usize,
        random: &mut SeededRandom,
    ) -> Rc<Self> {
        time.set(Duration::ZERO);
        let machine = |disk| {
            let layout = StoreLayout::new(&path_of(disk));
            let mut directories: Vec<_> =
                (0..=u8::MAX).map(|prefix| layout.blob_directory(prefix)).collect();
            directories.extend([path_of(disk), layout.segments_directory()]);
            SimulatedMachine::new(time, random.fork(), directories.iter().map(PathBuf::as_path))
        };
        let machines = (0..DISKS).map(machine).collect();
        let base = SimulationSettings::new(random);
        let settings = StoreSettings {
            directory: path_of(0),
            disks: (1..disks).map(setting_of).collect(),
            durability,
            bytes_max: if is_overfull { 60_000 } else { 0 },
            segment_bytes: 20_000,
            small_blob_bytes_max: 4096,
            ..StoreSettings::clone(&base.config().settings)
        };
        let blobs: Vec<_> = (0..BLOBS).map(|number| random_blob(number, random)).collect();
        let may_lose_anything =
            is_overfull || matches!(trouble, Trouble::BadBlocks | Trouble::Errors);
        let history = History::new(blobs.len(), durability, may_lose_anything).into();
        let (cores, log, has_lost_disk) = (1 + random.index(2), RefCell::default(), false.into());
        Rc::new(Self {
            time,
            machines,
            locks: RefCell::default(),
            trouble,
            cores,
            settings: settings.into(),
            blobs,
            history,
            log,
            has_lost_disk,
        })
    }

    pub(super) fn note(&self, what: fmt::Arguments<'_>) {
        self.log.borrow_mut().push(format!("{:?} {what}", self.time.elapsed()));
    }

    pub(super) fn is_halted(&self) -> bool {
        self.machines.iter().any(SimulatedMachine::is_halted)
    }

    pub(super) fn has_hung_disk(&self) -> bool {
        self.machines.iter().any(|machine| machine.condition() == DiskCondition::Hung)
    }

    pub(super) fn is_healthy(&self, disk: usize) -> bool {
        self.machines[disk].condition() == DiskCondition::Working
    }

    pub(super) fn has_label(&self, disk: usize) -> bool {
        self.machines[disk].file_lengths(&path_of(disk)).iter().any(|(name, _)| name == "DISK")
    }

    /// Notes that anything stored so far may be lost.
    pub(super) fn note_risk(&self) {
        let has_manifest =
            (0..DISKS).filter(|disk| self.has_label(*disk)).count() > 1 && self.has_label(0);
        self.history.borrow_mut().note_risk(self.time.elapsed(), has_manifest);
    }

    pub(super) fn heal(&self, disk: usize) {
        if !self.is_healthy(disk) {
            self.note(format_args!("disk {disk} works again"));
            self.note_risk();
            self.machines[disk].set_condition(DiskCondition::Working);
            self.history.borrow_mut().faulty_disks -= 1;
        }
    }

    /// Puts an empty disk in the place of a failed one.
    pub(super) fn replace(&self, disk: usize) {
        self.heal(disk);
        self.note(format_args!("disk {disk} is replaced"));
        self.machines[disk].replace_disk();
        // A node that has opened the old disk learns of its loss only later.
        self.history.borrow_mut().may_lose_anything |=
            Arc::weak_count(&self.locks.borrow()[disk]) > 0;
    }

    /// Ends the process.
    pub(super) fn restart(&self, power_failed: bool) {
        self.note(format_args!("restart; power failed: {power_failed}"));
        if self.is_halted() && self.trouble != Trouble::None {
            // The other disks may have taken the halt of one for its failure.
            self.note_risk();
        }
        self.machines.iter().for_each(|machine| machine.restart(power_failed));
        self.locks.take();
        self.history.borrow_mut().restart(power_failed);
    }
}

/// The disks, and their locks.
pub(super) struct SimulatedHost(pub(super) Vec<SimulatedMachine>, pub(super) [Arc<()>; DISKS]);

impl DiskHost for SimulatedHost {
    fn files(&self, directory: &Path) -> FileSystem {
        FileSystem::simulated(self.0[disk_at(directory)].clone())
    }

    fn lock(&self, layout: &StoreLayout, _is_only_disk: bool) -> io::Result<DiskLock> {
        let (files, format) = (self.files(layout.root()), layout.root().join("FORMAT"));
        files.create_empty_file(&layout.lock_path())?;
        if files.open(&format).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            let file = files.create_unnamed(layout.root())?;
            file.write_all_at(STORE_FORMAT.as_bytes(), 0)?;
            file.fdatasync()?;
            files.name_file_over(&file, &format)?;
            files.open(layout.root())?.fsync_directory()?;
        }
        Ok(Box::new(Arc::downgrade(&self.1[disk_at(layout.root())])))
    }
}
