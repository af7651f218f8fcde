//! Several actions use the same root one after the other, and must not learn anything from it.

use super::ENOSPC;
use super::support::{
    RunOptions, SandboxFixture, new_spawner_of_node, runs_as_root, wait_for_ready_sandbox,
    wait_until,
};
use std::collections::HashMap;
use std::fs;
use std::time::Duration;

/// Lists everything in the root, with all that can be seen without opening it, except directories
/// that each action has for itself. Any terminal on the machine sets the access and modification
/// times of /dev/tty. An action that set them would also change the ctime.
const LIST_ROOT: &str = "find / -xdev -path /proc -prune -o -path /rf-exec-7q2k -prune \
    -o -path /tmp -prune -o -path /var/tmp -prune -o -path /dev/shm -prune -o -path ~ -prune \
    -o -path /dev/tty -printf '%p %D %y %m %U %G %s %n %C@\\n' \
    -o -printf '%p %D %y %m %U %G %s %n %l %A@ %T@ %C@\\n' | sort";

/// Tries to leave something in each of them.
const MODIFY_ROOT: &str = "for f in $(find / -xdev -path /proc -prune -o -path $PWD -prune \
    -o -path /tmp -prune -o -path /var/tmp -prune -o -path /dev/shm -prune -o -path ~ -prune \
    -o -print); do \
    touch $f; chmod a+w $f; mkdir $f/left; true > $f/left; ln -s x $f/left; mv $f $f.left; \
    rm -f $f; test -f $f && cat $f >/dev/null && echo left >> $f; done 2>/dev/null";

/// The host may change what is mounted from it at any time. The action tries the same changes in
/// every round, so such an entry counts if it changes in every round.
#[test]
fn nothing_can_be_left_in_a_shared_root() {
    const ROUNDS: usize = 4;
    let fixture = SandboxFixture::new();
    let field = |line: &str, index: usize| line.split(' ').nth(index).unwrap().to_owned();
    let names = |look: &str| look.lines().map(|line| field(line, 0)).collect::<Vec<_>>();
    let (mut first, mut changes) = (None, HashMap::<String, usize>::new());
    for _ in 0..ROUNDS {
        let output =
            fixture.run(&["sh", "-c", &format!("{LIST_ROOT}; echo =; {MODIFY_ROOT}; {LIST_ROOT}")]);
        let (before, after) = output.stdout.split_once("=\n").unwrap();
        assert!(before.lines().count() > 20, "{output:?}");
        assert_eq!(*first.get_or_insert_with(|| names(before)), names(before));
        assert_eq!(names(before), names(after));
        let root_device = field(before.lines().find(|line| line.starts_with("/ ")).unwrap(), 1);
        for (old, new) in before.lines().zip(after.lines()).filter(|(old, new)| old != new) {
            let rounds = changes.entry(field(old, 0)).or_default();
            *rounds += 1;
            assert!(field(old, 1) != root_device && *rounds < ROUNDS, "changed:\n{old}\n{new}");
        }
        wait_for_ready_sandbox(&fixture);
    }
}

#[test]
fn each_action_has_its_own_scratch_space() {
    let mut fixture = SandboxFixture::new();
    fixture.spec.limits.tmp_bytes_max = 4 << 20;
    for _ in 0..4 {
        let output = fixture.run(&["./probe", "fill", "/tmp/big"]);
        let (bytes, errno) = output.stdout.trim().split_once(' ').unwrap();
        assert_eq!(errno.parse::<i32>().unwrap(), ENOSPC, "{output:?}");
        assert_eq!(bytes.parse::<u64>().unwrap(), 4 << 20, "{output:?}");
        wait_for_ready_sandbox(&fixture);
    }
}

#[test]
fn a_replaced_toolchain_becomes_visible() {
    let (spawner, mut fixture) = (new_spawner_of_node(), SandboxFixture::new());
    let image = fixture.directory().join("image");
    let make = |name: &str| {
        fs::create_dir_all(image.join(name)).unwrap();
        fs::write(image.join(name).join("version"), name).unwrap();
    };
    make("tools");
    fixture.spec.image = Some(image.clone());
    let read = || {
        let options = RunOptions { spawner: Some(&spawner), ..RunOptions::default() };
        let output = fixture.run_with(&["cat", "/tools/version"], options);
        assert_eq!(output.exit_code(), 0, "{output:?}");
        output.stdout
    };
    assert_eq!(read(), "tools");
    // A changed file is visible at once, a replaced directory a little later.
    fs::write(image.join("tools/version"), "changed").unwrap();
    assert_eq!(read(), "changed");
    make("new");
    fs::rename(image.join("tools"), image.join("old")).unwrap();
    fs::rename(image.join("new"), image.join("tools")).unwrap();
    wait_until("the new one is visible", || {
        std::thread::sleep(Duration::from_millis(50)); // for the other tests
        read() == "new"
    });
}

#[test]
fn mounts_of_the_host_are_released_in_time() {
    let fixture = SandboxFixture::new();
    let spawner = new_spawner_of_node();
    let options = RunOptions { spawner: Some(&spawner), ..RunOptions::default() };
    assert_eq!(fixture.run_with(&["true"], options).exit_code(), 0);
    let held = || {
        let open = fs::read_dir(format!("/proc/{}/fd", spawner.pid())).unwrap().flatten();
        let names = open.filter_map(|fd| fs::read_link(fd.path()).ok());
        names.filter(|name| name.to_string_lossy().starts_with("mnt:")).count()
    };
    assert!(held() > 0 || !runs_as_root());
    wait_until("they are released", || held() == 0);
}

#[test]
fn a_covered_root_cannot_be_reached() {
    if !runs_as_root() {
        return; // nothing is kept without root
    }
    let fixture = SandboxFixture::new();
    for _ in 0..3 {
        let output =
            fixture.run(&["sh", "-c", "cd /proc/..; ls -d proc/[0-9]*; ls /proc/../proc/1/.."]);
        assert_eq!(output.stdout.lines().next(), Some("proc/1"), "{output:?}");
        wait_for_ready_sandbox(&fixture);
    }
}
