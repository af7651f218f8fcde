//! Inputs are shared with other actions, so an action must not change them for anybody but itself.

use super::support::{SandboxFixture, WAIT_MAX, runs_as_root, shared_spawner};
use super::{assert_attempts, attempts};
use sandbox::{LaunchOptions, SandboxStep, WaitOutcome};
use std::fs::{self, File};
use std::os::fd::AsFd;

#[test]
fn a_hard_linked_input_cannot_be_changed() {
    let fixture = SandboxFixture::new();
    if !runs_as_root() {
        return; // Only persistent workers, which need root, get hard links.
    }
    let before = fixture.shared_file_states();
    assert_attempts(
        &fixture,
        &[
            ("write-input", "EACCES"),
            ("append-input", "EACCES"),
            ("truncate-open-input", "EACCES"),
            ("truncate-input", "EACCES"),
            ("chmod-input", "EPERM"),
            ("chown-input", "EPERM"),
            ("utimes-input", "EPERM"),
            ("xattr-input", "EACCES"),
            ("reopen-input", "EACCES"),
            ("reopen-place-of-input", "EACCES"),
            ("flags-input", "EPERM"),
            ("allocate-input", "EBADF"),
            ("punch-input", "EBADF"),
            ("collapse-input", "EBADF"),
        ],
    );
    assert_eq!(fixture.shared_file_states(), before);
}

#[test]
fn a_hard_linked_input_cannot_be_changed_through_memory() {
    let fixture = SandboxFixture::new();
    let before = runs_as_root().then(|| fixture.shared_file_states());
    assert_attempts(
        &fixture,
        &[
            ("map-input", "EACCES"),
            ("unprotect-input", "EACCES"),
            ("poke-input", "EROFS"),
            ("poke-copy-of-input", "EROFS"),
            ("reopen-mapped-input", "EPERM"),
            ("debug-input", "EIO"),
            ("debug-copy-of-input", "ok"),
        ],
    );
    assert!(before.is_none_or(|before| fixture.shared_file_states() == before));
}

#[test]
fn a_hard_linked_input_cannot_be_linked_again() {
    let protected = fs::read_to_string("/proc/sys/fs/protected_hardlinks").unwrap();
    if !runs_as_root() || protected.trim() != "1" {
        return; // a further name, but the file still cannot be changed
    }
    let fixture = SandboxFixture::new();
    let before = fixture.shared_file_states();
    // The kernel says that the opened file does not exist, and since 6.10 why it refuses.
    let seen = attempts(&fixture, 9);
    assert_eq!(seen["link-input"], "EPERM");
    for name in ["link-opened-input", "link-place-of-input"] {
        assert!(["ENOENT", "EPERM"].contains(&&*seen[name]), "{name}: {}", seen[name]);
    }
    assert_eq!(fixture.shared_file_states(), before);
}

#[test]
fn shared_inputs_can_be_changed_for_one_action_only() {
    if !runs_as_root() {
        return; // Overlays need root.
    }
    let mut fixture = SandboxFixture::new();
    fixture.share_inputs();
    let before = fixture.shared_file_states();
    let changes = [
        "read",
        "link",
        "write-link",
        "write",
        "append",
        "truncate",
        "chmod",
        "chmod-directory",
        "chown",
        "chown-directory",
        "utimes",
        "utimes-directory",
        "xattr",
        "xattr-directory",
        "unlink",
        "make",
        "make-directory",
        "make-link",
        "mknod",
        "rename-over",
        "rename-out",
        "remove",
        "make-again",
    ];
    let of_both = |names: &[&str], answer| {
        let of = |name: &&str| ["tree", "inner"].map(|of| (format!("{name}-{of}"), answer));
        names.iter().flat_map(of).collect::<Vec<_>>()
    };
    let mut expected = of_both(&changes, "ok");
    expected.extend(of_both(&["left"], "0"));
    expected.extend(of_both(&["move"], "ok"));
    let expected: Vec<_> = expected.iter().map(|(name, answer)| (&**name, *answer)).collect();
    // Each action finds the inputs as they were.
    for _ in 0..2 {
        assert_attempts(&fixture, &expected);
        assert_eq!(fixture.shared_file_states(), before);
    }
}

#[test]
fn an_overlay_shows_nothing_but_the_actions_inputs() {
    if !runs_as_root() {
        return; // Overlays need root.
    }
    let mut fixture = SandboxFixture::new();
    fixture.share_inputs();
    assert_attempts(
        &fixture,
        &[
            ("redirect-as-user-tree", "ok"),
            ("hide-tree", "EPERM"),
            ("redirect-tree", "EPERM"),
            ("redirected-tree", "0"),
            ("remount-exec-root", "EPERM"),
            ("unmount-exec-root", "EPERM"),
            ("exec-root-nosuid", "true"),
            ("list-shared-inputs", "ENOENT"),
            ("list-shared-outer", "ENOENT"),
        ],
    );
    let output = fixture.run(&["sh", "-c", "ls /exec/.. /exec /exec/tree"]);
    assert!(!output.stdout.contains("cached") && output.stdout.contains("inner"), "{output:?}");
}

#[test]
fn an_exec_root_that_cannot_be_mounted_is_a_named_failure() {
    let (fixture, null) = (SandboxFixture::new(), File::open("/dev/null").unwrap());
    let options = LaunchOptions { overlay: Some(null.as_fd()), ..LaunchOptions::default() };
    let streams = [null.as_fd(), null.as_fd()];
    let process = shared_spawner().spawn(&fixture.spec_of(&["true"]), streams, options);
    match process.unwrap().wait_for_sandbox(Some(WAIT_MAX), None).unwrap() {
        WaitOutcome::Failed(failure) => assert_eq!(failure.step, SandboxStep::MountExecRoot),
        other => panic!("{other:?}"),
    }
}

#[test]
fn exec_roots_of_other_actions_cannot_be_reached() {
    let fixture = SandboxFixture::new();
    let beside = fixture.exec_root().with_file_name("beside");
    fs::create_dir(&beside).unwrap();
    fs::write(beside.join("secret"), "of another").unwrap();
    for _ in 0..2 {
        let look =
            "ls -d /exec/../beside /exec/beside ../beside; ls -A /exec/..; cat /proc/*/root/exec/x";
        let output = fixture.run(&["sh", "-c", look]);
        assert!(!output.stdout.contains("beside"), "{output:?}");
        assert!(output.stdout.contains("exec"), "{output:?}");
    }
}
