//! What the program of an action finds when it starts, and how its end is reported.

use super::support::{SandboxFixture, lines, shared_spawner};
use sandbox::{LaunchOptions, SandboxStep, WaitOutcome};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

#[test]
fn only_the_three_standard_descriptors_are_open() {
    assert_eq!(SandboxFixture::new().run(&["./probe", "descriptors"]).stdout, "[0, 1, 2]\n");
}

#[test]
fn the_environment_is_the_declared_one_plus_path_and_home() {
    let mut fixture = SandboxFixture::new();
    fixture.spec.environment = vec![("A".to_owned(), "1 2".to_owned())];
    let output = fixture.run(&["./probe", "environment"]);
    assert_eq!(output.stdout, "A=1 2\nPATH=/usr/local/bin:/usr/bin:/bin\nHOME=/rf-home-7q2k\n");
}

#[test]
fn standard_input_is_empty_and_the_umask_is_fixed() {
    assert_eq!(SandboxFixture::new().run(&["sh", "-c", "cat; umask"]).stdout, "0022\n");
}

#[test]
fn the_working_directory_is_honoured() {
    let mut fixture = SandboxFixture::new();
    fs::create_dir_all(fixture.exec_root().join("a/b")).unwrap();
    fixture.spec.working_directory = "a/b".to_owned();
    assert_eq!(fixture.run(&["pwd"]).stdout, "/rf-exec-7q2k/a/b\n");
    fixture.spec.working_directory = "a/missing".to_owned();
    match fixture.run(&["pwd"]).ended {
        WaitOutcome::Failed(failure) => {
            assert_eq!((failure.step, failure.errno), (SandboxStep::WorkingDirectory, 2))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_action_reads_its_input_and_can_close_its_output() {
    let mut fixture = SandboxFixture::new();
    let script = "read word; echo \"$word back\"; exec >&-; read word";
    fixture.spec.arguments = ["sh", "-c", script].map(str::to_owned).into();
    let (stdin, mut to) = std::io::pipe().unwrap();
    let (mut from, stdout) = std::io::pipe().unwrap();
    let errors = File::create(fixture.directory().join("errors")).unwrap();
    let options = LaunchOptions { stdin: Some(stdin.as_fd()), ..LaunchOptions::default() };
    let streams = [stdout.as_fd(), errors.as_fd()];
    let mut child = shared_spawner().spawn(&fixture.spec, streams, options).unwrap();
    drop((stdin, stdout));
    to.write_all(b"there and\n").unwrap();
    let mut said = String::new();
    from.read_to_string(&mut said).unwrap();
    assert_eq!((&*said, child.has_ended()), ("there and back\n", false));
    drop(to);
    assert!(matches!(child.wait_for_sandbox(None, None).unwrap(), WaitOutcome::Exited(_)));
    assert!(child.has_ended());
}

#[test]
fn a_stream_can_be_reopened_by_its_device_name() {
    let output =
        SandboxFixture::new().run(&["sh", "-c", "echo out >>/dev/stdout; echo err >>/dev/stderr"]);
    assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("out\n", "err\n"));
}

#[test]
fn exit_codes_are_those_of_a_shell() {
    let cases: [(&[&str], i32); 8] = [
        (&["true"], 0),
        (&["false"], 1),
        (&["sh", "-c", "exit 7"], 7),
        (&["no-such-program"], 127),
        (&["./no-such-program"], 127),
        (&["./input"], 126),
        (&["sh", "-c", "kill -KILL $$"], 137),
        // Rust programs ignore SIGPIPE, and an action must not inherit that.
        (&["sh", "-c", "kill -PIPE $$"], 141),
    ];
    let fixture = SandboxFixture::new();
    for (arguments, code) in cases {
        let output = fixture.run(arguments);
        assert_eq!(output.exit_code(), code, "{arguments:?} {output:?}");
    }
    let output = fixture.run(&["no-such-program"]);
    assert_eq!(lines(&output.stderr).len(), 1, "{output:?}");
    assert!(output.stderr.contains("no-such-program"), "{output:?}");
}

#[test]
fn a_program_that_the_kernel_refuses_exits_as_in_a_shell() {
    let fixture = SandboxFixture::new();
    let program = fixture.exec_root().join("own-interpreter");
    fs::write(&program, "#!/rf-exec-7q2k/own-interpreter\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let long = "x".repeat(10 << 20);
    for (arguments, reason) in [
        (["./own-interpreter", ""], "Too many symbolic links"),
        (["true", &long], "Argument list too long"),
    ] {
        let output = fixture.run(&arguments);
        assert_eq!(output.exit_code(), 126, "{}", output.stderr);
        assert!(output.stderr.contains(reason), "{}", output.stderr);
    }
}

#[test]
fn a_script_needs_no_first_line_and_a_missing_interpreter_is_named() {
    let mut other_loader = fs::read("/bin/true").unwrap();
    let at = other_loader.windows(4).position(|four| four == b"/ld-").unwrap();
    other_loader[at + 1] = b'X';
    for (content, code, stdout, stderr) in [
        (&b"echo \"$0 $1\"\n"[..], 0, "./program x\n", ""),
        (b"", 0, "", ""),
        (b"not\0text", 126, "", "./program: Exec format error"),
        (b"#!/opt/tool -x\n", 127, "", "./program: its interpreter \"/opt/tool\": No such file"),
        (b"#! /bin/sh\r\n", 127, "", "./program: its interpreter \"/bin/sh\\r\": No such file"),
        (&other_loader, 127, "", "./program: its loader: No such file"),
    ] {
        let fixture = SandboxFixture::new();
        let program = fixture.exec_root().join("program");
        fs::write(&program, content).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let output = fixture.run(&["./program", "x"]);
        assert_eq!((output.exit_code(), &*output.stdout), (code, stdout), "{output:?}");
        assert!(output.stderr.contains(stderr), "{output:?}");
    }
}

#[test]
fn death_by_a_signal_is_reported_as_in_a_shell() {
    for signal in [6, 9, 15, 40] {
        let output = SandboxFixture::new().run(&["sh", "-c", &format!("kill -{signal} $$")]);
        assert_eq!(output.exit_code(), 128 + signal, "{output:?}");
    }
    // Nobody could continue a process that was stopped for lack of a terminal.
    assert_eq!(
        SandboxFixture::new().run(&["sh", "-c", "kill -TSTP $$; kill -TTIN $$"]).exit_code(),
        0
    );
}
