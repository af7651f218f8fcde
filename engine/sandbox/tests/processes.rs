//! The processes of an action see no others, and none of them outlives it.

use super::assert_attempts;
use super::support::{
    RunOptions, SandboxFixture, WAIT_MAX, count_processes, live_processes, new_spawner,
    runs_as_root, shared_spawner, wait_until,
};
use sandbox::{LaunchOptions, ReservedSandbox, SandboxStep, WaitOutcome};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::time::Duration;

const EXIT_BY_SIGTERM: i32 = 128 + 15;

fn short_run() -> RunOptions<'static> {
    RunOptions { deadline: Some(Duration::from_millis(300)), ..RunOptions::default() }
}

#[test]
fn an_action_sees_only_its_own_processes() {
    assert_eq!(SandboxFixture::new().run(&["./probe", "processes"]).stdout, "[1, 2] self 2\n");
}

#[test]
fn an_action_cannot_touch_its_init() {
    assert_attempts(
        &SandboxFixture::new(),
        &[
            ("kill-init", "EPERM"),
            ("ptrace-init", "EPERM"),
            ("read-init-memory", "EPERM"),
            ("read-init-environment", "EACCES"),
            ("open-init-memory", "EACCES"),
            ("list-init-descriptors", "EACCES"),
            ("enter-init-root", "EACCES"),
        ],
    );
}

#[test]
fn a_daemon_is_dead_when_a_wait_returns() {
    let fixture = SandboxFixture::new();
    let output = fixture.run(&["./probe", "daemon"]);
    assert_eq!(output.exit_code(), 0, "{output:?}");
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn an_exit_is_reported_once_the_init_is_alone() {
    if !runs_as_root() {
        return; // the user has other processes too
    }
    let fixture = SandboxFixture::new();
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let spec = fixture.spec_of(&["./probe", "daemon"]);
    let mut child =
        shared_spawner().spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
    assert!(matches!(child.wait_for_action(None, None).unwrap(), WaitOutcome::Exited(_)));
    let user = format!("\nUid:\t{}\t", spec.uid);
    let of_action = |status: &str| status.contains(&user) && !status.starts_with("Name:\tsandbox-");
    let alive: Vec<_> = live_processes().filter(|(_, status)| of_action(status)).collect();
    assert!(alive.is_empty(), "{alive:?}");
}

#[test]
fn the_deadline_kills_every_process() {
    let fixture = SandboxFixture::new();
    let output = fixture.run_with(&["./probe", "tree"], short_run());
    assert_eq!(output.ended, WaitOutcome::TimedOut);
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn a_stopped_action_is_killed_at_the_deadline() {
    let fixture = SandboxFixture::new();
    let stop = ["sh", "-c", "trap '' TERM HUP INT; kill -STOP $$"];
    let output = fixture.run_with(&stop, short_run());
    assert_eq!(output.ended, WaitOutcome::TimedOut);
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn every_process_can_end_by_itself_when_the_node_asks() {
    let fixture = SandboxFixture::new();
    let (reader, writer) = std::io::pipe().unwrap();
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
    // A program of its own prints `ready`. What a shell has forked keeps the shell's traps until it
    // executes its program, and would lose the signal.
    let sleeper = "sh -c 'echo ready; exec sleep 600'";
    // The child ends after the main process: kill fails once the init has reaped that.
    let child_end = "while kill -0 $$; do :; done 2>/dev/null; echo child; exit";
    let child_script = format!("trap '{child_end}' TERM; {sleeper} & wait");
    let script = format!("trap 'echo parent; exit 3' TERM; ({child_script}) & wait");
    let spec = fixture.spec_of(&["sh", "-c", &script]);
    let streams = [writer.as_fd(), writer.as_fd()];
    let mut action = shared_spawner().spawn(&spec, streams, LaunchOptions::default()).unwrap();
    drop(writer);
    assert_eq!(lines.next().unwrap(), "ready");
    action.terminate();
    let ended = action.wait_for_action(Some(WAIT_MAX), None).unwrap();
    assert!(matches!(ended, WaitOutcome::Exited(report) if report.exit_code == 3), "{ended:?}");
    assert_eq!(lines.collect::<Vec<_>>(), ["parent", "child"]);
    assert!(action.into_reserved().is_none(), "the signal may reach the next action");
}

#[test]
fn an_action_ends_when_the_node_asks_while_it_starts() {
    let fixture = SandboxFixture::new();
    let null = File::options().write(true).open("/dev/null").unwrap();
    let mut spec = fixture.spec_of(&["sleep", "600"]);
    // The process allocates memory for each, on the heap that it shares with the init.
    spec.environment
        .extend((0..1000).map(|number| (format!("V{number}"), "x".repeat(number % 200))));
    for step in 0..200 {
        let mut action =
            shared_spawner().spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
        std::thread::sleep(Duration::from_micros(50 * step)); // so that it is at any step
        action.terminate();
        let ended = action.wait_for_action(Some(WAIT_MAX), None).unwrap();
        let is_terminated =
            matches!(&ended, WaitOutcome::Exited(report) if report.exit_code == EXIT_BY_SIGTERM);
        assert!(is_terminated, "{step}: {ended:?}");
    }
}

/// The kernel may kill the process for lack of memory while it still shares the init's heap.
#[test]
fn the_sandbox_of_a_killed_action_is_not_used_again() {
    let (spawner, fixture) = (new_spawner(), SandboxFixture::new());
    let null = File::options().write(true).open("/dev/null").unwrap();
    for (script, is_reusable) in [("exit 1", true), ("kill -KILL $$", false)] {
        let spec = fixture.spec_of(&["sh", "-c", script]);
        let mut action = spawner.spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
        let ended = action.wait_for_action(Some(WAIT_MAX), None).unwrap();
        assert!(matches!(ended, WaitOutcome::Exited(_)), "{ended:?}");
        let sandbox = action.into_reserved().and_then(ReservedSandbox::wait_until_reusable);
        assert_eq!(sandbox.is_some(), is_reusable, "{script}");
    }
}

#[test]
fn a_cancelled_action_is_dead_when_a_wait_returns() {
    let fixture = SandboxFixture::new();
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"x").unwrap();
    let output = fixture.run_with(
        &["./probe", "tree"],
        RunOptions { cancel: Some(reader.as_fd()), ..RunOptions::default() },
    );
    assert_eq!(output.ended, WaitOutcome::Cancelled);
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn dropping_the_spawner_kills_its_actions() {
    let fixture = SandboxFixture::new();
    let spawner = new_spawner();
    let null = fs::File::options().write(true).open("/dev/null").unwrap();
    let spec = fixture.spec_of(&["./probe", "sleep"]);
    let mut child = spawner.spawn(&spec, [null.as_fd(); 2], LaunchOptions::default()).unwrap();
    drop(spawner);
    let ended = child.wait_for_sandbox(None, None).unwrap();
    assert!(matches!(ended, WaitOutcome::Failed(f) if f.step == SandboxStep::Vanished));
    assert_eq!(count_processes(&fixture), 0);
}

#[test]
fn many_actions_at_once_leave_nothing_behind() {
    const WORKERS: usize = 4;
    const ACTIONS_OF_EACH: usize = 20;
    let spawner = new_spawner();
    let descriptors = || fs::read_dir(format!("/proc/{}/fd", spawner.pid())).unwrap().count();
    let before = descriptors();
    let options = || RunOptions { spawner: Some(&spawner), ..RunOptions::default() };
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            scope.spawn(move || {
                let fixture = SandboxFixture::new();
                for action in 0..ACTIONS_OF_EACH {
                    let text = format!("{worker} {action}");
                    let printed = fixture.run_with(&["echo", &text], options()).stdout;
                    assert_eq!(printed, format!("{text}\n"));
                    assert_eq!(count_processes(&fixture), 0);
                }
            });
        }
    });
    // The spawner keeps some for the next action of each user. A leak would be one for each action.
    let leaked = WORKERS * ACTIONS_OF_EACH;
    wait_until("the spawner has closed them", || descriptors() < before + leaked);
}
