//! Limits that cgroups enforce: what one action cannot take from another, what is measured, and
//! that nothing is left over. Tests the version of cgroups that this machine has, and what works in
//! version 2 without controllers.

use crate::support::{
    Output, RunOptions, SandboxFixture, WAIT_MAX, count_processes, is_linux_before, new_spawner,
    new_spawner_of_node, runs_as_root, shared_spawner, wait_for_ready_sandbox, wait_until,
};
use rustix::fs::FlockOperation;
use sandbox::{
    CgroupLimits, LaunchOptions, NodeCgroups, ReservedSandbox, SandboxStep, SlotCgroup, WaitOutcome,
};
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// None without root, or if SANDBOX_TESTS_WITHOUT_CGROUPS says that this machine has no cgroups.
fn open_cgroups() -> Option<NodeCgroups> {
    if !runs_as_root() || std::env::var_os("SANDBOX_TESTS_WITHOUT_CGROUPS").is_some() {
        return None;
    }
    Some(NodeCgroups::open().expect("cgroups, or SANDBOX_TESTS_WITHOUT_CGROUPS"))
}

fn slot_with_limits(cgroups: &NodeCgroups, number: usize, bounds: &CgroupLimits) -> SlotCgroup {
    let mut slot = cgroups.create_slot(number).expect("a slot");
    slot.set_limits(bounds).expect("bounds that the kernel takes");
    slot
}

fn memory_limit(bytes: u64) -> CgroupLimits {
    CgroupLimits { memory_bytes: bytes, ..CgroupLimits::default() }
}

/// Uses `mib` MiB of memory at once. A signal may interrupt the read.
fn use_memory(mib: u64) -> [String; 6] {
    ["dd", "if=/dev/zero", "of=/dev/null", &format!("bs={mib}M"), "count=1", "iflag=fullblock"]
        .map(str::to_owned)
}

fn run_in_slot(fixture: &SandboxFixture, slot: &SlotCgroup, arguments: &[String]) -> Output {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let options =
        RunOptions { cgroup: Some(slot), deadline: Some(WAIT_MAX), ..RunOptions::default() };
    fixture.run_with(&arguments, options)
}

fn shell_command(script: &str) -> [String; 3] {
    ["sh", "-c", script].map(str::to_owned)
}

fn options(slot: &SlotCgroup, reserved: Option<ReservedSandbox>) -> LaunchOptions<'_> {
    LaunchOptions { cgroup: Some(slot), reserved, ..LaunchOptions::default() }
}

/// Where the first file system of this type is mounted.
fn mount_point(kind: &str) -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
    let line = mounts.lines().find(|line| line.contains(&format!(" - {kind} ")))?;
    line.split(' ').nth(4).map(PathBuf::from)
}

#[test]
fn a_memory_bomb_dies_at_its_limit_and_its_neighbour_lives() {
    let Some(cgroups) = open_cgroups() else { return };
    let (mut bounded, mut beside) =
        (slot_with_limits(&cgroups, 0, &memory_limit(32 * MIB)), cgroups.create_slot(1).unwrap());
    beside.set_limits(&memory_limit(512 * MIB)).unwrap();
    let (fixture, neighbour) = (SandboxFixture::new(), SandboxFixture::new());
    std::thread::scope(|scope| {
        let bomb = scope.spawn(|| run_in_slot(&fixture, &bounded, &use_memory(256)));
        assert_eq!(run_in_slot(&neighbour, &beside, &use_memory(64)).exit_code(), 0);
        match bomb.join().unwrap().ended {
            WaitOutcome::Exited(report) => assert_eq!(report.exit_code, 137),
            WaitOutcome::Failed(failure) => assert_eq!(failure.step, SandboxStep::Vanished),
            other => panic!("{other:?}"),
        }
    });
    let counted = bounded.usage();
    assert!(counted.out_of_memory && counted.oom_kills > 0, "{counted:?}");
    let counted = beside.usage();
    assert!(!counted.out_of_memory && counted.oom_kills == 0, "{counted:?}");
    // Version 2 can't reset the peak before Linux 6.12, so it is reported as unknown.
    if mount_point("cgroup").is_none() && is_linux_before(6, 12) {
        assert_eq!(counted.memory_bytes_max, 0);
    } else {
        assert!(counted.memory_bytes_max > 60 * MIB, "{counted:?}");
    }
    assert_eq!(count_processes(&fixture), 0);
    // Another action can use the same slot afterwards.
    bounded.set_limits(&memory_limit(512 * MIB)).unwrap();
    assert_eq!(run_in_slot(&fixture, &bounded, &use_memory(64)).exit_code(), 0);
    assert!(!bounded.usage().out_of_memory);
}

#[test]
fn files_in_tmp_count_as_memory() {
    let Some(cgroups) = open_cgroups() else { return };
    let mut bounded = slot_with_limits(&cgroups, 0, &memory_limit(24 * MIB));
    let mut fixture = SandboxFixture::new();
    fixture.spec.limits.tmp_bytes_max = 256 * MIB;
    let fill = "cat /dev/zero > /tmp/a";
    let ended = run_in_slot(&fixture, &bounded, &shell_command(fill)).ended;
    assert!(!matches!(ended, WaitOutcome::Exited(report) if report.exit_code == 0), "{ended:?}");
    assert!(bounded.usage().out_of_memory);
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn memory_of_every_kind_counts() {
    let Some(cgroups) = open_cgroups() else { return };
    let mut fixture = SandboxFixture::new();
    fixture.spec.limits.open_files_max = 4096;
    let mut bounded = cgroups.create_slot(0).unwrap();
    for kind in ["memfd", "pipes", "sockets", "segments"] {
        bounded.set_limits(&memory_limit(24 * MIB)).unwrap();
        let output =
            run_in_slot(&fixture, &bounded, &["./probe", "hoard", kind].map(str::to_owned));
        let counted = bounded.usage();
        assert!(counted.out_of_memory, "{kind}: {counted:?} {output:?}");
        assert!(counted.memory_bytes_max <= 24 * MIB, "{kind}: {counted:?}");
        assert_eq!(count_processes(&fixture), 0);
    }
}

#[test]
fn a_fork_bomb_is_limited_and_counted() {
    let Some(cgroups) = open_cgroups() else { return };
    let bounds = CgroupLimits { processes: 20, ..CgroupLimits::default() };
    let mut bounded = slot_with_limits(&cgroups, 0, &bounds);
    let mut fixture = SandboxFixture::new();
    fixture.spec.limits.processes_max = 500;
    let output = run_in_slot(&fixture, &bounded, &["./probe".to_owned(), "bomb".to_owned()]);
    let (count, errno) = output.stdout.trim().split_once(' ').unwrap();
    assert_eq!(errno.parse::<i32>().unwrap(), rustix::io::Errno::AGAIN.raw_os_error());
    assert!(count.parse::<u64>().unwrap() < 20, "{output:?}");
    assert!(bounded.usage().forks_refused > 0);
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn a_cpu_quota_is_enforced() {
    let Some(cgroups) = open_cgroups() else { return };
    // Less than any machine gives the action, so that the quota stops it and not the machine.
    let mut bounded =
        slot_with_limits(&cgroups, 0, &CgroupLimits { cpu_millis: 10, ..CgroupLimits::default() });
    let output = run_in_slot(
        &SandboxFixture::new(),
        &bounded,
        &shell_command("i=0; while [ $i -lt 5000 ]; do i=$((i+1)); done"),
    );
    assert_eq!(output.exit_code(), 0);
    assert!(bounded.usage().throttled_microseconds > 0);
    // A limit that was removed no longer applies.
    bounded.set_limits(&CgroupLimits::default()).unwrap();
    assert_eq!(
        run_in_slot(&SandboxFixture::new(), &bounded, &shell_command("true")).exit_code(),
        0
    );
    assert_eq!(bounded.usage().throttled_microseconds, 0);
}

#[test]
fn limits_apply_to_the_next_action_in_the_same_sandbox() {
    let Some(cgroups) = open_cgroups() else { return };
    let (spawner, fixture, mut slot) =
        (new_spawner(), SandboxFixture::new(), cgroups.create_slot(9).unwrap());
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let processes = |processes| CgroupLimits { processes, ..memory_limit(64 * MIB) };
    let forks = "for i in 1 2 3 4 5 6 7 8 9 10 11 12; do sleep 600 & done";
    let bomb = "dd if=/dev/zero of=/dev/null bs=128M count=1 iflag=fullblock";
    let mut sandbox = None;
    // The first limit on processes needs another sandbox, because this one has not joined their
    // hierarchy.
    let actions = [
        (memory_limit(64 * MIB), "true", false),
        (memory_limit(64 * MIB), bomb, true),
        (memory_limit(256 * MIB), bomb, false),
        (processes(8), forks, true),
        (processes(64), forks, false),
        (processes(8), forks, true),
        (processes(8), bomb, true),
    ];
    for (bounds, script, is_stopped) in actions {
        slot.set_limits(&bounds).unwrap();
        let (spec, streams) =
            (fixture.spec_of(&["sh", "-c", script]), [null.as_fd(), null.as_fd()]);
        let mut child = spawner.spawn(&spec, streams, options(&slot, sandbox)).unwrap();
        let ended = child.wait_for_action(Some(WAIT_MAX), None).unwrap();
        let counted = slot.usage();
        let was_stopped = counted.oom_kills + counted.forks_refused > 0;
        assert_eq!(was_stopped, is_stopped, "{bounds:?} {script}: {ended:?} {counted:?}");
        sandbox = child.into_reserved();
    }
}

#[test]
fn a_sandbox_is_reused_unless_its_cgroup_holds_memory_of_earlier_actions() {
    let Some(cgroups) = open_cgroups() else { return };
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let mut slot = cgroups.create_slot(0).unwrap();
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let identity = || {
        let directory = cgroups.directories().next().unwrap().join("slot-0");
        fs::metadata(directory).unwrap().ino()
    };
    let (first, mut sandbox) = (identity(), None);
    for script in ["true", "true", "head -c 10M /dev/zero > /tmp/left"] {
        slot.set_limits(&memory_limit(256 * MIB)).unwrap();
        assert_eq!(identity(), first, "before {script}");
        let spec = fixture.spec_of(&["sh", "-c", script]);
        let mut child = spawner.spawn(&spec, [null.as_fd(); 2], options(&slot, sandbox)).unwrap();
        let ended = child.wait_for_action(Some(WAIT_MAX), None).unwrap();
        assert!(matches!(ended, WaitOutcome::Exited(report) if report.exit_code == 0), "{ended:?}");
        sandbox = child.into_reserved();
    }
    slot.set_limits(&memory_limit(16 * MIB)).unwrap();
    assert_eq!(run_in_slot(&fixture, &slot, &use_memory(10)).exit_code(), 0);
}

#[test]
fn an_action_does_not_see_which_cgroup_it_is_in() {
    let Some(cgroups) = open_cgroups() else { return };
    let bounds = CgroupLimits { memory_bytes: 256 * MIB, processes: 100, cpu_millis: 1000 };
    let bounded = slot_with_limits(&cgroups, 0, &bounds);
    let seen =
        run_in_slot(&SandboxFixture::new(), &bounded, &shell_command("cat /proc/self/cgroup"))
            .stdout;
    let named = seen.lines().filter(|line| !line.ends_with(":/")).collect::<Vec<_>>();
    assert!(named.is_empty() && !seen.is_empty(), "{seen}");
}

#[test]
fn in_version_2_an_action_starts_in_its_cgroup() {
    if open_cgroups().is_none() {
        return;
    }
    let root = mount_point("cgroup2").expect("a mount of cgroup2");
    let cgroup = root.join(format!("sandbox-test-{}", std::process::id()));
    fs::create_dir(&cgroup).unwrap();
    let unified = NodeCgroups::open_unified(&cgroup).unwrap();
    let slot = slot_with_limits(&unified, 3, &CgroupLimits::default());
    let fixture = SandboxFixture::new();
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let spec = fixture.spec_of(&["./probe", "tree"]);
    let mut child = shared_spawner().spawn(&spec, [null.as_fd(); 2], options(&slot, None)).unwrap();
    let processes = |path: &Path| fs::read_to_string(path.join("cgroup.procs")).unwrap();
    let node_cgroup = fs::read_dir(&cgroup).unwrap().map(|entry| entry.unwrap().path());
    let node_cgroup =
        node_cgroup.into_iter().find(|path| path.join("slot-3").exists()).expect("its directory");
    assert!(!processes(&node_cgroup.join("slot-3")).is_empty());
    let ended = child.wait_for_sandbox(Some(Duration::from_millis(300)), None).unwrap();
    assert_eq!(ended, WaitOutcome::TimedOut);
    assert_eq!(processes(&node_cgroup.join("slot-3")), "");
    let seen = run_in_slot(&fixture, &slot, &shell_command("grep ^0: /proc/self/cgroup")).stdout;
    assert_eq!(seen, "0::/\n");
    // The next action runs in the same sandbox and cgroup.
    let streams = [null.as_fd(), null.as_fd()];
    let (first, own_spawner) = (fixture.spec_of(&["true"]), new_spawner());
    let mut child = own_spawner.spawn(&first, streams, options(&slot, None)).unwrap();
    let ended = child.wait_for_action(Some(WAIT_MAX), None).unwrap();
    assert!(matches!(ended, WaitOutcome::Exited(_)));
    let sandbox = child.into_reserved().and_then(ReservedSandbox::wait_until_reusable);
    assert!(sandbox.is_some());
    let mut child = own_spawner.spawn(&spec, streams, options(&slot, sandbox)).unwrap();
    let ended = child.wait_for_sandbox(Some(Duration::from_millis(300)), None).unwrap();
    assert_eq!(ended, WaitOutcome::TimedOut);
    assert_eq!(processes(&node_cgroup.join("slot-3")), "");
    drop((slot, unified));
    assert_eq!(
        fs::read_dir(&cgroup).unwrap().filter(|e| e.as_ref().unwrap().path().is_dir()).count(),
        0
    );
    fs::remove_dir(&cgroup).unwrap();
}

#[test]
fn in_version_2_a_sandbox_is_built_ahead_in_the_cgroup_without_limits() {
    if open_cgroups().is_none() {
        return;
    }
    let root = mount_point("cgroup2").expect("a mount of cgroup2");
    let cgroup = root.join(format!("sandbox-ahead-{}", std::process::id()));
    fs::create_dir(&cgroup).unwrap();
    let unified = NodeCgroups::open_unified(&cgroup).unwrap();
    let (slot, fixture) = (unified.create_unlimited_slot(3).unwrap(), SandboxFixture::new());
    let members = unified.directories().next().unwrap().join("unlimited-3/cgroup.procs");
    for _ in 0..3 {
        let script = shell_command("ls /tmp; : > /tmp/left; grep ^0: /proc/self/cgroup");
        assert_eq!(run_in_slot(&fixture, &slot, &script).stdout, "0::/\n");
        let ready = wait_for_ready_sandbox(&fixture).as_raw_nonzero().to_string();
        let members = fs::read_to_string(&members).unwrap();
        assert!(members.lines().any(|pid| pid == ready), "{ready} is not among {members}");
    }
    drop((slot, unified));
    fs::remove_dir(&cgroup).unwrap();
}

#[test]
fn in_version_2_an_action_reads_only_its_own_cgroup() {
    if open_cgroups().is_none() {
        return;
    }
    let root = mount_point("cgroup2").expect("a mount of cgroup2");
    let cgroup = root.join(format!("sandbox-view-{}", std::process::id()));
    fs::create_dir(&cgroup).unwrap();
    let unified = NodeCgroups::open_unified(&cgroup).unwrap();
    let slot = slot_with_limits(&unified, 0, &CgroupLimits::default());
    let script = "cd /sys/fs/cgroup; read first <cgroup.procs; echo $first; ls -d */; mkdir x; \
        (echo $$ >cgroup.procs); chmod 777 cgroup.procs; \
        grep ' - cgroup2 ' /proc/self/mountinfo | cut -d ' ' -f 4-6";
    let output = run_in_slot(&SandboxFixture::new(), &slot, &shell_command(script));
    let expected = "1\n/ /sys/fs/cgroup ro,nosuid,nodev,noexec,relatime\n";
    assert_eq!(output.stdout, expected, "{output:?}");
    assert_eq!(output.stderr.matches("Read-only file system").count(), 3, "{output:?}");
    drop((slot, unified));
    fs::remove_dir(&cgroup).unwrap();
}

#[test]
fn cgroups_of_dead_nodes_are_removed_and_those_of_live_nodes_stay() {
    let Some(living) = open_cgroups() else { return };
    let mine: Vec<PathBuf> = living.directories().map(Path::to_owned).collect();
    // This is what a killed node leaves: nobody holds its lock, and an action still runs.
    let left = mine[0].parent().unwrap().join("ringforge-1-0");
    // Other tests that run at the same time also remove what dead nodes left.
    let locked = loop {
        let _ = fs::create_dir(&left);
        let Ok(directory) = fs::File::open(&left) else { continue };
        let held = rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive);
        if held.is_ok() && fs::create_dir(left.join("slot-0")).is_ok() {
            break directory;
        }
    };
    let mut orphan = Command::new("sleep").arg("600").spawn().unwrap();
    fs::write(left.join("slot-0/cgroup.procs"), orphan.id().to_string()).unwrap();
    drop(locked);
    let another = open_cgroups().unwrap();
    // Another test may be about to remove it.
    wait_until("it is removed", || !left.exists());
    assert!(orphan.wait().unwrap().code().is_none(), "it was killed");
    assert!(mine.iter().all(|path| path.exists()), "{mine:?}");
    drop((another, living));
    assert!(mine.iter().all(|path| !path.exists()), "{mine:?}");
}

#[test]
fn many_actions_leave_no_cgroup_behind() {
    let Some(cgroups) = open_cgroups() else { return };
    let bounds = CgroupLimits { memory_bytes: 256 * MIB, processes: 100, cpu_millis: 0 };
    let fixture = SandboxFixture::new();
    let mut bounded = cgroups.create_slot(0).unwrap();
    for _ in 0..50 {
        bounded.set_limits(&bounds).unwrap();
        assert_eq!(run_in_slot(&fixture, &bounded, &shell_command("true")).exit_code(), 0);
    }
    let directories: Vec<PathBuf> = cgroups.directories().map(Path::to_owned).collect();
    assert!(
        directories.iter().all(|directory| directory.join("slot-0").exists()),
        "{directories:?}"
    );
    drop(bounded);
    assert!(
        directories.iter().all(|directory| !directory.join("slot-0").exists()),
        "{directories:?}"
    );
    drop(cgroups);
    assert!(directories.iter().all(|directory| !directory.exists()), "{directories:?}");
}

#[test]
fn a_spawner_that_was_killed_is_replaced() {
    let spawner = new_spawner();
    let fixture = SandboxFixture::new();
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let spec = fixture.spec_of(&["./probe", "tree"]);
    let mut child = spawner.spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
    let killed = Command::new("kill").args(["-KILL", &spawner.pid().to_string()]).status().unwrap();
    assert!(killed.success());
    let ended = child.wait_for_sandbox(None, None).unwrap();
    assert!(
        matches!(&ended, WaitOutcome::Failed(failure) if failure.step == SandboxStep::Vanished),
        "{ended:?}"
    );
    wait_until("what it had started has ended", || count_processes(&fixture) == 0);
    let spec = fixture.spec_of(&["true"]);
    let mut child = spawner.spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
    let ended = child.wait_for_sandbox(None, None).unwrap();
    assert!(matches!(&ended, WaitOutcome::Exited(report) if report.exit_code == 0), "{ended:?}");
    assert_eq!(spawner.restarts(), 1);
}

#[test]
fn a_spawner_that_does_not_answer_is_replaced() {
    let (spawner, fixture) = (new_spawner_of_node(), SandboxFixture::new());
    let stopped =
        Command::new("kill").args(["-STOP", &spawner.pid().to_string()]).status().unwrap();
    assert!(stopped.success());
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let mut child = spawner
        .spawn(&fixture.spec_of(&["true"]), [null.as_fd(); 2], LaunchOptions::default())
        .unwrap();
    let ended = child.wait_for_sandbox(None, None).unwrap();
    assert!(matches!(&ended, WaitOutcome::Exited(report) if report.exit_code == 0), "{ended:?}");
    assert_eq!(spawner.restarts(), 1);
}
