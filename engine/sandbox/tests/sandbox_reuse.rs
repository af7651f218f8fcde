//! One sandbox runs many actions. It must be like new for each of them, and it must end if an
//! action leaves anything that another one could see or would be affected by.

use super::support::{SandboxFixture, StoppedSpawner, is_linux_before, new_spawner, runs_as_root};
use nix::libc;
use sandbox::{LaunchOptions, ReservedSandbox, SandboxedProcess, Spawner, WaitOutcome};
use std::fs::{self, File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

/// Prints everything that an action could see of an earlier one.
const OBSERVE_SANDBOX: &str = "\
    for d in /tmp /var/tmp /dev/shm ~; do stat -c '%n %A %u %g %h %s' $d; ls -A $d; done; \
    ls -A / /exec /var /dev /dev/pts; \
    ls -d /proc/[0-9]*; ls /proc/self/fd; wc -l < /proc/self/mountinfo; \
    ipcs; ulimit -Sa; ulimit -Ha; nice; taskset -p $$; chrt -p $$; ionice -p $$; \
    echo $$; pwd; umask; \
    wc -l /proc/net/tcp /proc/net/udp";

/// Scripts that leave nothing behind.
const CLEAN_SCRIPTS: [&str; 11] = [
    "true",
    "echo > /tmp/x; mkdir /dev/shm/y; rm /tmp/x; rmdir /dev/shm/y",
    "sleep 1000 & (setsid sleep 1000 &) ; trap '' TERM; exit 0",
    "exec 9>/tmp/x; rm /tmp/x; echo much >&9; sleep 1000 &",
    "echo > /exec/output; mkdir -p /exec/a/b; chmod 0 /exec/a",
    "kill -TERM 1; kill -KILL 1; renice -n 7 $$; ulimit -n 20",
    "perl -e 'shmget(77, 100, 01666) // die; semget(77, 1, 01666) // die'",
    "perl -e 'msgget(77, 01666) // die'",
    "perl -e 'open(F, \"+<\", \"/dev/ptmx\") or die; sleep 1000 if fork == 0'",
    // The sandbox's filter refuses.
    "prlimit --pid 1 --nofile=32:32; true",
    // The kernel refuses, because the init has a capability that the action lacks.
    "renice -n 5 -p 1; renice -n 5 -u 1000; taskset -p 1 1; chrt -b -p 0 1; ionice -c 3 -p 1; true",
];

/// Scripts that leave something behind, and what that is.
const LEFTOVER_SCRIPTS: [(&str, &str); 9] = [
    ("a file at home", "echo > ~/left"),
    ("a file", "echo > /tmp/left"),
    ("a directory", "mkdir /var/tmp/left"),
    ("a link", "ln -s / /dev/shm/left"),
    ("a mode", "chmod 700 /tmp"),
    (
        "an attribute",
        "perl -e '($p, $n, $v) = (\"/dev/shm\", \"user.left\", \"x\"); \
            syscall(SETXATTR, $p, $n, $v, 1, 0) and die'",
    ),
    (
        "a list of who may",
        "perl -e '$v = pack(\"L(SSl)5\", 2, 1,7,-1, 2,7,1000, 4,7,-1, 16,7,-1, 32,7,-1); \
            ($p, $n) = (\"/tmp\", \"system.posix_acl_access\"); \
            syscall(SETXATTR, $p, $n, $v, length $v, 0) and die'",
    ),
    ("an inode's flag", "chattr +A /tmp"),
    ("a connection", "./probe connection"),
];

/// Inserts the number of the system call on this machine.
fn with_call_number(script: &str) -> String {
    script.replace("SETXATTR", &libc::SYS_setxattr.to_string())
}

/// Runs a script, in the sandbox of an earlier action if one is given.
fn run_in_reused(
    spawner: &Spawner,
    fixture: &SandboxFixture,
    sandbox: Option<ReservedSandbox>,
    script: &str,
) -> (SandboxedProcess, String) {
    fixture.run_script_in(spawner, sandbox, script, SandboxedProcess::wait_for_action)
}

#[test]
fn a_reused_sandbox_is_like_new() {
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let (_, new_sandbox) = run_in_reused(&spawner, &fixture, None, OBSERVE_SANDBOX);
    for script in CLEAN_SCRIPTS {
        let (child, _) = run_in_reused(&spawner, &fixture, None, script);
        let sandbox = child.into_reserved().and_then(ReservedSandbox::wait_until_reusable);
        assert!(sandbox.is_some(), "{script}");
        // Without root, a directory of mode 0 can't be emptied.
        fs::set_permissions(fixture.exec_root().join("a"), Permissions::from_mode(0o700)).ok();
        fs::remove_dir_all(fixture.exec_root().join("a")).ok();
        fs::remove_file(fixture.exec_root().join("output")).ok();
        let _stopped = StoppedSpawner::new(&spawner); // no other sandbox can be built
        let (_, observed) = run_in_reused(&spawner, &fixture, sandbox, OBSERVE_SANDBOX);
        assert_eq!(observed, new_sandbox, "after {script}");
    }
}

#[test]
fn a_sandbox_is_like_new_after_many_actions() {
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let (first, new_sandbox) = run_in_reused(&spawner, &fixture, None, OBSERVE_SANDBOX);
    let mut sandbox = first.into_reserved();
    let _stopped = StoppedSpawner::new(&spawner); // no other sandbox can be built
    for number in 0..200 {
        let (child, _) = run_in_reused(&spawner, &fixture, sandbox, "true");
        sandbox = child.into_reserved().and_then(ReservedSandbox::wait_until_reusable);
        assert!(sandbox.is_some(), "{number}");
    }
    assert_eq!(run_in_reused(&spawner, &fixture, sandbox, OBSERVE_SANDBOX).1, new_sandbox);
}

#[test]
fn a_sandbox_with_leftovers_is_not_used_again() {
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let (_, new_sandbox) = run_in_reused(&spawner, &fixture, None, OBSERVE_SANDBOX);
    for (what, script) in LEFTOVER_SCRIPTS {
        if what == "an attribute" && is_linux_before(6, 6) {
            println!("SKIPPED: {what}, which tmpfs supports from Linux 6.6");
            continue;
        }
        let (child, _) = run_in_reused(&spawner, &fixture, None, &with_call_number(script));
        assert!(
            child.into_reserved().and_then(ReservedSandbox::wait_until_reusable).is_none(),
            "{what}"
        );
        let (_, observed) = run_in_reused(&spawner, &fixture, None, OBSERVE_SANDBOX);
        assert_eq!(observed, new_sandbox, "after {what}");
    }
}

/// The kernel changes the times of the device when it is used, but only once in each step of 8 s.
#[test]
fn a_sandbox_whose_terminals_were_used_is_not_used_again() {
    const STEP: Duration = Duration::from_secs(8);
    let since_step = || {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        Duration::from_millis((now.as_millis() % STEP.as_millis()) as u64)
    };
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    // Then the script does not wait long for the next step after that of its sandbox.
    std::thread::sleep((STEP - Duration::from_secs(1)).saturating_sub(since_step()));
    let script = "times='stat -Lc %X%Y /dev/ptmx'; before=$($times); \
        step=$(($(stat -Lc %Y /dev/ptmx) / 8)); \
        while [ $(($(date +%s) / 8)) = $step ]; do sleep 0.1; done; \
        script -qec 'echo x' /dev/null; test $before != $($times) && echo changed";
    let (child, printed) = run_in_reused(&spawner, &fixture, None, script);
    assert!(printed.ends_with("changed\n"), "{printed}");
    assert!(child.into_reserved().and_then(ReservedSandbox::wait_until_reusable).is_none());
}

#[test]
fn an_action_does_not_see_inputs_of_the_previous_one() {
    if !runs_as_root() {
        return; // without root there are no shared inputs
    }
    let (spawner, mut fixture) = (new_spawner(), SandboxFixture::new());
    fixture.share_inputs();
    let (mut sandbox, mut shared) = (None, fixture.shared_inputs.take());
    for shares in [true, true, false, true, false] {
        fixture.shared_inputs = if shares { shared.take() } else { None };
        let look = "find /tmp /exec/ -type f | sort; rm -rf /exec/tree; \
                    (echo > /exec/input) 2> /dev/null || true";
        let (child, observed) = run_in_reused(&spawner, &fixture, sandbox, look);
        let inner = ["/exec/tree/inner/input", "/exec/tree/inner/other"];
        let of_tree = [&inner[..], &["/exec/tree/input", "/exec/tree/other"]].concat();
        let expected = [vec!["/exec/input", "/exec/probe"], if shares { of_tree } else { vec![] }];
        assert_eq!(observed.lines().collect::<Vec<_>>(), expected.concat());
        shared = shared.or_else(|| fixture.shared_inputs.take());
        sandbox = child.into_reserved().and_then(ReservedSandbox::wait_until_reusable);
        assert!(sandbox.is_some());
    }
}

#[test]
fn the_usage_of_earlier_actions_does_not_count() {
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let work = "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done";
    let (busy_action, _) = run_in_reused(&spawner, &fixture, None, work);
    let used = busy_action.usage().unwrap().user_microseconds;
    let (short_action, _) = run_in_reused(&spawner, &fixture, busy_action.into_reserved(), "true");
    assert!(short_action.usage().unwrap().user_microseconds < used / 2);
    // An action that was killed cannot report what it used.
    let null = File::options().write(true).open("/dev/null").unwrap();
    let (spec, streams) = (fixture.spec_of(&["sleep", "1000"]), [null.as_fd(), null.as_fd()]);
    let mut killed_action = spawner
        .spawn(
            &spec,
            streams,
            LaunchOptions { reserved: short_action.into_reserved(), ..LaunchOptions::default() },
        )
        .unwrap();
    assert_eq!(
        killed_action.wait_for_action(Some(Duration::from_millis(50)), None).unwrap(),
        WaitOutcome::TimedOut
    );
    assert!(killed_action.usage().unwrap().user_microseconds < used / 2);
    assert!(killed_action.into_reserved().is_none());
}
