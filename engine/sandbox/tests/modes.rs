//! The sandboxes that an action gets on request: as root, with nested namespaces, with containers,
//! or with its exec root as `/`. None of them lets it change what others share.

use super::assert_attempts;
use super::support::{SandboxFixture, lines, runs_as_root, shared_spawner};
use sandbox::{ROOT_MOUNT_POINTS, SandboxMode, SandboxStep, SandboxedProcess, WaitOutcome};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::process::Command;

const ROOT: SandboxMode = SandboxMode {
    exec_root_is_root: false,
    root_user: true,
    namespaces: false,
    containers: false,
    keeps_scratch: false,
    watches_times: false,
    unchecked_allocation_bytes: None,
};
const NAMESPACES: SandboxMode = SandboxMode { root_user: false, namespaces: true, ..ROOT };
const BOTH: SandboxMode = SandboxMode { namespaces: true, ..ROOT };
const CONTAINERS: SandboxMode = SandboxMode { containers: true, ..BOTH };
const OWN_ROOT: SandboxMode = SandboxMode { exec_root_is_root: true, root_user: false, ..ROOT };

fn fixture_in(mode: SandboxMode) -> SandboxFixture {
    let mut fixture = SandboxFixture::new();
    fixture.spec.mode = mode;
    if mode.containers {
        let scratch = fixture.exec_root().with_file_name(sandbox::CONTAINER_SCRATCH);
        fs::create_dir(&scratch).expect("a directory");
        chown(scratch, Some(fixture.spec.uid), Some(fixture.spec.gid)).expect("root");
        let engine = fixture.exec_root().join("dockerd");
        fs::write(&engine, "#!/bin/sh\necho API listen on; exec sleep 1000").expect("a file");
        fs::set_permissions(engine, fs::Permissions::from_mode(0o755)).expect("a file");
        fixture.spec.environment = vec![("PATH".to_owned(), "/exec:/usr/bin".to_owned())];
    }
    fixture
}

/// Containers with a network. The action chooses its relay, so that may be any script.
fn fixture_with_relay(script: &str) -> SandboxFixture {
    let mut fixture = fixture_in(CONTAINERS);
    fixture.spec.host_network = true;
    let relay = fixture.exec_root().join("pasta");
    fs::write(&relay, format!("#!/bin/sh\n{script}")).expect("a file");
    fs::set_permissions(relay, fs::Permissions::from_mode(0o755)).expect("a file");
    let parent = fs::File::open(fixture.exec_root().join("..")).expect("a directory");
    sandbox::provide_tun_device(&parent.into()).expect("/dev/net/tun");
    fixture
}

/// Fixtures with a plain exec root and with an overlay or relay, and another exec root beside each.
fn fixtures_in(mode: SandboxMode) -> Vec<SandboxFixture> {
    let mut fixtures = vec![fixture_in(mode)];
    if runs_as_root() && !mode.containers {
        fixtures.push(fixture_in(mode));
        fixtures[1].share_inputs();
    }
    fixtures.extend(mode.containers.then(|| fixture_with_relay("")));
    for fixture in &fixtures {
        fs::create_dir(fixture.exec_root().with_file_name("beside")).expect("a directory");
    }
    fixtures
}

/// Runs a program as root of a user namespace and a mount namespace, if the mode has any. Returns
/// the answers to its attempts.
fn attempts_as_root(fixture: &SandboxFixture, program: &[&str]) -> BTreeMap<String, String> {
    let unshare: &[&str] = if fixture.spec.mode.root_user { &[] } else { &["unshare", "-Urm"] };
    let output = fixture.run(&[unshare, program].concat());
    let pairs = output.stdout.lines().filter_map(|line| line.split_once(' '));
    pairs.map(|(name, answer)| (name.to_owned(), answer.to_owned())).collect()
}

#[test]
fn root_has_power_over_its_own_files_only() {
    let fixture = fixture_in(ROOT);
    let script = "id -un; stat -c %u .; echo ~root; echo a >own; chmod 0 own; chown 0 own; cat own
        perl -MIO::Socket::INET -e 'IO::Socket::INET->new(Listen => 1, LocalPort => 80) or die'";
    let output = fixture.run(&["sh", "-ec", script]);
    assert_eq!(
        (output.exit_code(), lines(&output.stdout)),
        (0, vec!["root", "0", "/rf-home-7q2k", "a"])
    );
    assert_attempts(
        &fixture,
        &[
            ("Uid", "0 0 0 0"),
            ("CapEff", "00000000000000fb"),
            ("CapBnd", "00000000000000fb"),
            ("NoNewPrivs", "1"),
            ("unshare-user", "EPERM"),
            ("unshare-mount", "EPERM"),
            ("mount", "EPERM"),
            ("chroot", "EPERM"),
            ("mknod-character", "EPERM"),
            ("raw-socket", "EPERM"),
            ("be-first", "EACCES"),
            ("make-in-toolchain", "EROFS"),
            ("make-in-etc", "EROFS"),
            ("proc-sys-read-only", "true"),
            ("learn-interrupts", "ENODATA"),
        ],
    );
    assert_eq!(fixture.run(&["./probe", "descriptors"]).stdout, "[0, 1, 2]\n");
}

#[test]
fn no_mode_lets_an_action_change_shared_files_or_reach_its_init() {
    if !runs_as_root() {
        return; // Without root no exec root has hard links to the store.
    }
    for mode in [ROOT, NAMESPACES, BOTH, CONTAINERS] {
        for (fixture, has_overlay) in fixtures_in(mode).iter().zip([false, !mode.containers]) {
            let before = fixture.shared_file_states();
            // An action that succeeds with chroot(2) finds no /proc afterwards, and ends there.
            let seen = attempts_as_root(fixture, &["./probe", "attempts", "9"]);
            let mut refused = vec!["ptrace-init", "open-init-memory", "read-init-memory"];
            refused.extend(["list-init-descriptors", "suspend-filter", "write-core-pattern"]);
            refused.extend(["unmount-exec-root", "make-in-toolchain", "clone3-user"]);
            if has_overlay {
                refused.extend(["hide-tree", "redirect-tree"]);
                assert_eq!((&*seen["write-tree"], &*seen["redirected-tree"]), ("ok", "0"));
            } else {
                refused.extend(["write-input", "chmod-input", "chown-input", "xattr-input"]);
            }
            for name in refused {
                assert_ne!(seen[name], "ok", "{name} in {mode:?}");
            }
            assert_eq!(fixture.shared_file_states(), before, "{mode:?}");
        }
    }
}

#[test]
fn mounts_of_the_sandbox_are_locked_in_a_nested_namespace() {
    let script = include_str!("probe/nested.sh");
    let modes = [NAMESPACES, BOTH].into_iter().chain(runs_as_root().then_some(CONTAINERS));
    for fixture in modes.flat_map(fixtures_in) {
        let before = fixture.shared_file_states();
        let seen = attempts_as_root(&fixture, &["sh", "-c", script]);
        let done =
            seen.iter().filter(|(name, answer)| *answer == "ok" && !name.contains("overlay"));
        let done: Vec<_> = done.map(|(name, _)| name).collect();
        let mut expected = vec!["bind-everything", "mount-proc", "mount-sysfs", "mount-tmpfs"];
        expected.retain(|name| *name != "mount-sysfs" || fixture.spec.mode.containers);
        assert_eq!(done, expected, "{seen:?}");
        assert!(seen.contains_key("overlay-below"), "the script ran to its end: {seen:?}");
        assert!(!runs_as_root() || fixture.shared_file_states() == before, "{seen:?}");
    }
}

#[test]
fn root_of_containers_has_no_power_over_the_host() {
    if !runs_as_root() {
        return; // Only root can map a range of IDs.
    }
    let script = "try() { if sh -c \"$1\" 2>/dev/null; then echo \"$1\"; fi; }
        try 'mknod /run/disk b 254 0'; try 'mknod /run/memory c 1 1'
        try 'echo 1 >/proc/sys/vm/drop_caches'
        try 'test -w /sys/power/state'; try 'echo 0 >/sys/fs/cgroup/../cgroup.procs'
        try 'mount -t debugfs none /run'; try 'nsenter -t 1 -m true'; try 'chown 65536 /run'
        try 'umount -l /var/lib/docker'; try 'ls /exec/../scratch'; try 'cat /proc/1/environ'
        try 'mknod /run/whiteout c 0 0'; try 'chown 65535:65535 /run'";
    for fixture in fixtures_in(CONTAINERS) {
        let output = fixture.run(&["sh", "-c", script]);
        let allowed = ["mknod /run/whiteout c 0 0", "chown 65535:65535 /run"];
        assert_eq!(lines(&output.stdout), allowed, "{output:?}");
    }
}

#[test]
fn the_relay_of_containers_has_the_hosts_network_and_no_privilege_in_it() {
    if !runs_as_root() {
        return; // Only root can map a range of IDs.
    }
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let fixture = fixture_with_relay(&format!(
        "try() {{ name=$1; shift; \"$@\" 2>/dev/null && echo $name ok || echo $name refused; }}
        try connect bash -c ': >/dev/tcp/127.0.0.1/{port}'
        try datagram perl -e 'exit !socket(S, 2, 2, 0)'
        try raw perl -e 'exit !socket(S, 2, 3, 1)'; try packet perl -e 'exit !socket(S, 17, 3, 0)'
        try configure test -w /proc/sys/net/ipv4/ip_forward; try init cat /proc/1/environ"
    ));
    let seen = attempts_as_root(&fixture, &["cat", "/run/engine/network.log"]);
    assert_eq!(["connect", "datagram"].map(|name| &*seen[name]), ["ok"; 2]);
    assert_eq!(["raw", "packet", "configure", "init"].map(|name| &*seen[name]), ["refused"; 4]);
}

#[test]
fn nested_namespaces_are_limited() {
    let mut fixture = fixture_in(NAMESPACES);
    // Each open descriptor keeps a namespace. The inner limit does not replace the sandbox's.
    let script = format!(
        "open(my $limit, '>', '/proc/sys/user/max_uts_namespaces') or die; syswrite($limit, 9999);
         my @kept;
         open($kept[@kept], '<', '/proc/self/ns/uts') or die
           while @kept < 500 && syscall({}, {}) == 0;
         print scalar(@kept), \" $!\"",
        nix::libc::SYS_unshare,
        nix::libc::CLONE_NEWUTS
    );
    fixture.spec.limits.open_files_max = 1000;
    let output = fixture.run(&["unshare", "-Ur", "perl", "-e", &script]);
    assert_eq!(output.stdout, "256 No space left on device", "{output:?}");
}

#[test]
fn a_fork_bomb_is_limited_in_every_mode() {
    for mode in [ROOT, NAMESPACES, BOTH] {
        let script = "my $n = 0; while ($n < 500) { my $pid = fork // last; $pid or sleep; $n++ }
                      print \"forked $n\\n\"";
        let seen = attempts_as_root(&fixture_in(mode), &["perl", "-e", script]);
        assert!((32..64).contains(&seen["forked"].parse::<u32>().unwrap()), "{mode:?} {seen:?}");
    }
}

#[test]
fn a_sandbox_of_another_mode_is_not_used_again() {
    let wait = SandboxedProcess::wait_for_action;
    let mut fixture = SandboxFixture::new();
    for mode in [ROOT, NAMESPACES, BOTH] {
        fixture.spec.mode = mode;
        let (ended, _) = fixture.run_script_in(shared_spawner(), None, "true", wait);
        assert!(ended.into_reserved().and_then(|one| one.wait_until_reusable()).is_none());
        // Nor does the next action get the sandbox that was built ahead for this mode.
        fixture.spec.mode = SandboxMode::default();
        let output = fixture.run(&["sh", "-c", "id -u; unshare -U true"]);
        assert_eq!((output.exit_code(), &*output.stdout), (1, "1000\n"), "{output:?}");
    }
}

/// A fixture whose exec root has a shell and the mount points.
fn fixture_with_system(mode: SandboxMode) -> SandboxFixture {
    let fixture = fixture_in(mode);
    let copy = "cp --parents -L /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') . && mkdir dev proc tmp";
    let copied = Command::new("sh").args(["-c", copy]).current_dir(fixture.exec_root()).status();
    assert!(copied.is_ok_and(|status| status.success()));
    fixture
}

#[test]
fn an_exec_root_as_root_shows_nothing_of_the_host_and_keeps_nothing_of_the_sandbox() {
    for mode in [OWN_ROOT, SandboxMode { exec_root_is_root: true, ..BOTH }] {
        let fixture = fixture_with_system(mode);
        symlink(fixture.stored_input(), fixture.exec_root().join("absolute")).unwrap();
        symlink("../../store/input", fixture.exec_root().join("relative")).unwrap();
        let script = "pwd; echo >/dev/null >/tmp/a >/dev/shm/a >/made; test -d /proc/self/fd
            for path in /usr /etc /exec /sys /absolute /relative /../root /proc/1/root/bin; do
              if test -e $path; then echo $path; fi
            done";
        let output = fixture.run(&["/bin/sh", "-ec", script]);
        assert_eq!((output.exit_code(), &*output.stdout), (0, "/\n"), "{output:?}");
        assert!(fixture.exec_root().join("made").exists());
        for name in ROOT_MOUNT_POINTS {
            assert_eq!(fs::read_dir(fixture.exec_root().join(name)).unwrap().count(), 0, "{name}");
        }
    }
}

#[test]
fn a_symlink_in_the_exec_root_redirects_no_mount() {
    for (name, target) in [("dev", "/bin"), ("proc", "bin"), ("tmp", "../..")] {
        let fixture = fixture_with_system(OWN_ROOT);
        fs::remove_dir(fixture.exec_root().join(name)).unwrap();
        symlink(target, fixture.exec_root().join(name)).unwrap();
        match fixture.run(&["/bin/sh", "-c", ":"]).ended {
            WaitOutcome::Failed(failure) => assert_eq!(
                (failure.step, failure.errno, failure.subject),
                (SandboxStep::MountExecRoot, nix::libc::ENOTDIR, format!("/{name}"))
            ),
            other => panic!("{name}: {other:?}"),
        }
    }
}

#[test]
fn an_action_writes_only_in_its_writable_directories() {
    let mut fixture = fixture_with_system(OWN_ROOT);
    for name in ["out", "other"] {
        let path = fixture.exec_root().join(name);
        fs::create_dir(&path).unwrap();
        chown(&path, Some(fixture.spec.uid), Some(fixture.spec.gid)).unwrap();
    }
    fixture.spec.writable_directories = Some(vec!["out".to_owned(), "missing".to_owned()]);
    let script = "for path in /a /other/a /out/a /tmp/a /dev/null; do
        if true >$path; then echo $path; fi; done";
    let output = fixture.run(&["/bin/sh", "-c", script]);
    assert_eq!(lines(&output.stdout), ["/out/a", "/tmp/a", "/dev/null"], "{output:?}");
}
