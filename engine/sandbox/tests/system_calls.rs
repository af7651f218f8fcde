//! System calls that the filter denies, however an action makes them.

use super::support::{SandboxFixture, lines};
use super::{assert_attempts, attempts};
use nix::libc;

#[test]
fn every_denied_call_fails_with_eperm() {
    let output = SandboxFixture::new().run(&["./probe", "denied"]);
    assert!(lines(&output.stdout).len() > 50, "{output:?}");
    for line in lines(&output.stdout) {
        // Profilers know EACCES.
        let errno = if line.starts_with("perf_event_open ") { " 13" } else { " 1" };
        assert!(line.ends_with(errno), "{line}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn x32_calls_are_refused_and_32_bit_calls_are_filtered() {
    let seen = attempts(&SandboxFixture::new(), 9);
    assert_eq!(seen["call-by-x32"], "ENOSYS");
    // A kernel without 32-bit programs does not have this interrupt.
    assert!(["EPERM", "SIGSEGV"].contains(&&*seen["call-by-interrupt"]), "{seen:?}");
}

/// Compiles `probe/calls_i386.c`, which needs no 32-bit libraries, into the exec root.
#[cfg(target_arch = "x86_64")]
fn compile_i386_probe(fixture: &SandboxFixture, name: &str, flags: &[&str]) -> std::path::PathBuf {
    let policy = include_str!("../policy/seccomp.txt").lines();
    let names = policy.filter_map(|line| line.split([' ', '#']).next().filter(|n| !n.is_empty()));
    let denied: Vec<_> = names.map(|n| format!("#ifdef __NR_{n}\nDENIED({n})\n#endif\n")).collect();
    std::fs::write(fixture.directory().join("denied.h"), denied.concat()).expect("a header");
    let program = fixture.exec_root().join(name);
    let mut cc = std::process::Command::new("cc");
    cc.args(["-m32", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector", "-fno-pie"]);
    cc.args(["-I/usr/include/x86_64-linux-gnu", "-I"]).arg(fixture.directory()).args(flags);
    cc.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/probe/calls_i386.c"));
    assert!(cc.arg("-o").arg(&program).status().expect("a C compiler").success());
    program
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_32_bit_program_runs_under_the_same_rules() {
    let fixture = SandboxFixture::new();
    let harmless = compile_i386_probe(&fixture, "exit32", &["-DONLY_EXIT"]);
    if !std::process::Command::new(harmless).status().is_ok_and(|status| status.success()) {
        return println!("SKIPPED: this kernel runs no 32-bit programs");
    }
    compile_i386_probe(&fixture, "calls32", &[]);
    let output = fixture.run(&["./calls32"]);
    assert!(output.exit_code() == 0 && lines(&output.stdout).len() > 75, "{output:?}");
    for line in lines(&output.stdout) {
        let (name, errno) = line.split_once(' ').unwrap();
        let expected = match name {
            "unshare-files" | "socket-unix" | "socketcall-pair" | "ipc-shmget" => 0,
            "fcntl64-flags" | "mknod-pipe" => 0,
            "clone3" | "socketcall-socket" => libc::ENOSYS,
            "denied:perf_event_open" => libc::EACCES,
            _ => libc::EPERM,
        };
        assert_eq!(errno.parse(), Ok(expected), "{name}");
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_tracer_makes_no_call_that_the_filter_denies() {
    assert_attempts(&SandboxFixture::new(), &[("call-by-tracer", "EPERM")]);
}

#[test]
fn an_action_traces_its_own_processes_within_the_filter() {
    let seen = attempts(&SandboxFixture::new(), 9);
    assert_eq!(seen["trace-child"], "ok");
    // A kernel without checkpoints does not have this option.
    assert!(["EPERM", "EINVAL"].contains(&&*seen["suspend-filter"]), "{seen:?}");
}

#[test]
fn an_action_that_asks_to_be_traced_by_its_init_runs_on() {
    let fixture = SandboxFixture::new();
    let trace = format!("syscall({}, 0, 0, 0, 0) == 0 or die; exec @ARGV", libc::SYS_ptrace);
    for (script, code) in [("exit 7", 7), ("kill -CHLD $$; exit 7", 7), ("kill -TERM $$", 143)] {
        let output = fixture.run(&["perl", "-e", &trace, "sh", "-c", script]);
        assert_eq!(output.exit_code(), code, "{script}: {output:?}");
    }
}
