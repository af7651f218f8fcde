//! Which action is killed when the disk fills, and how its disk use is measured.

use crate::run::disk_watch::*;
use rustix::process::PidfdFlags;
use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::symlink,
    process::{Child, Command, Stdio},
};

const MIB: u64 = 1 << 20;

const fn disk_use(bytes: u64, files: u64) -> DiskUse {
    DiskUse { bytes, files }
}

#[test]
fn actions_are_measured_only_when_the_disk_use_has_grown() {
    let max = disk_use(100, 1000);
    let mut baseline = DiskBaseline(None);
    let table = [
        (disk_use(500, 0), false),
        (disk_use(550, 500), false),
        (disk_use(551, 0), true),
        // Files of others were removed: the baseline is lower now.
        (disk_use(300, 0), false),
        (disk_use(350, 0), false),
        (disk_use(351, 0), true),
        (disk_use(300, 501), true),
    ];
    for (others, is_over) in table {
        assert_eq!(baseline.has_grown(others, max), is_over, "{others:?}");
    }
}

#[test]
fn an_action_is_charged_for_its_own_files_once_at_any_depth() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    let mut deep = root.join("a/b");
    fs::create_dir_all(&deep).unwrap();
    let owner = DirectoryOwner { uid: rustix::process::geteuid().as_raw() };
    let all = MeasureLimit { max: disk_use(u64::MAX, u64::MAX), is_wanted: &|| true };
    let empty = measure::named_files(&root, owner, all).unwrap();
    fs::write(deep.join("file"), vec![1; MIB as usize]).unwrap();
    fs::hard_link(deep.join("file"), root.join("again")).unwrap();
    symlink(directory.path(), root.join("out")).unwrap();
    fs::write(directory.path().join("beside"), vec![1; MIB as usize]).unwrap();
    let found = measure::named_files(&root, owner, all).unwrap();
    let more = found.combine(empty, |found, empty| found - empty);
    assert!((MIB..MIB + 65536).contains(&more.bytes), "{more:?}");
    assert_eq!(more.files, 3);
    let others = DirectoryOwner { uid: owner.uid + 1 };
    assert_eq!(measure::named_files(&root, others, all).unwrap(), DiskUse::default());
    for _ in 0..300 {
        deep.push("d");
        fs::create_dir(&deep).unwrap();
    }
    assert_eq!(measure::named_files(&root, owner, all).unwrap().files, found.files + 300);
    let few = MeasureLimit { max: disk_use(u64::MAX, 7), ..all };
    assert_eq!(measure::named_files(&root, owner, few).unwrap().files, 8);
    let gone = MeasureLimit { is_wanted: &|| false, ..all };
    assert!(measure::named_files(&root, owner, gone).unwrap().files <= 1);
    for _ in 0..300 {
        deep.push("d");
        fs::create_dir(&deep).unwrap();
    }
    assert!(
        measure::named_files(&root, owner, all)
            .unwrap()
            .exceeds(disk_use(u64::MAX, UNCOUNTED_FILES))
    );
}

/// A process that holds one open file. It ends when this is dropped.
struct Holder(Child);

impl Holder {
    fn of(held: File) -> Self {
        let mut command = Command::new("sleep");
        Self(command.arg("600").stdin(held).stdout(Stdio::null()).spawn().unwrap())
    }

    fn pidfd(&self) -> OwnedFd {
        let pid = rustix::process::Pid::from_child(&self.0);
        rustix::process::pidfd_open(pid, PidfdFlags::empty()).unwrap()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn open_files_without_a_name_are_counted() {
    let directory = tempfile::tempdir_in(".").unwrap();
    let mut file = tempfile::tempfile_in(directory.path()).unwrap();
    file.write_all(&vec![1; 3 * MIB as usize]).unwrap();
    file.sync_all().unwrap();
    let _holder = Holder::of(file);
    // This process stands for the init process of a sandbox.
    let own = rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::empty()).unwrap();
    let found = measure::unnamed_files(own.as_fd(), directory.path()).unwrap();
    // Processes of other tests may hold such files too.
    assert!(found.bytes >= 3 * MIB && found.files >= 1, "{found:?}");
}

#[test]
fn only_the_action_that_uses_too_much_is_killed() {
    let directory = tempfile::tempdir_in(".").unwrap();
    let clock = Clock::start();
    let max = disk_use(u64::MAX, 1000);
    let usage = SpaceUsage::new(0);
    let (disk, thread) = DiskWatch::start(max, directory.path(), clock, usage).unwrap();
    let owner = DirectoryOwner { uid: rustix::process::geteuid().as_raw() };
    let [mut greedy, mut modest] = ["greedy", "modest"].map(|name| {
        let root = directory.path().join(name);
        fs::create_dir(&root).unwrap();
        let child = Holder::of(File::open("/dev/null").unwrap());
        let watched = disk.watch(&root, (owner, FileTotals::default()), child.pidfd()).unwrap();
        (root, child, watched)
    });
    // Files that exist at the first check belong to no action.
    let mut baseline = DiskBaseline(Some(DiskUse::default()));
    disk.check_disk(&mut baseline, clock, &|| true).unwrap();
    assert_eq!([&greedy, &modest].map(|one| *one.2.action.state.lock()), [WatchState::Running; 2]);
    for number in 0..=1000 {
        fs::write(greedy.0.join(number.to_string()), "").unwrap();
    }
    disk.check_disk(&mut DiskBaseline(Some(DiskUse::default())), clock, &|| true).unwrap();
    assert!(!greedy.1.0.wait().unwrap().success());
    assert!(greedy.2.release().unwrap().used.files > 1000);
    assert_eq!((modest.1.0.try_wait().unwrap(), modest.2.release()), (None, None));
    // After its release the sandbox may serve another action.
    fs::rename(&greedy.0, modest.0.join("late")).unwrap();
    disk.check_disk(&mut DiskBaseline(Some(DiskUse::default())), clock, &|| true).unwrap();
    assert_eq!(modest.1.0.try_wait().unwrap(), None);
    drop((greedy, modest));
    assert!(disk.actions.lock().is_empty());
    drop(disk);
    thread.join().unwrap();
}
