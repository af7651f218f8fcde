//! Looks up and executes the action's program as a shell does. If there is none, the action exits
//! as a shell would.

use std::{
    convert::Infallible,
    ffi::{CStr, CString, NulError, OsStr},
    fs::File,
    io::{self, Read, Write},
    os::unix::ffi::OsStrExt,
};

use nix::errno::Errno;

use crate::{
    DEFAULT_PATH,
    sandbox_step::{SandboxStep, StepFailure},
    sys,
};

/// Exit codes of a shell.
const EXIT_NOT_FOUND: i32 = 127;
const EXIT_NOT_EXECUTABLE: i32 = 126;

/// How much of a file the kernel reads to find out how it is executed.
const PROGRAM_START_BYTES: u64 = 256;

/// The arguments of execve(2).
pub(crate) struct ExecArguments {
    candidates: Vec<CString>,
    arguments: Vec<CString>,
    environment: Vec<CString>,
}

impl ExecArguments {
    /// Prepares a command whose program is the first argument.
    pub(crate) fn new(
        arguments: &[String],
        environment: &[(String, String)],
        default_home: &str,
    ) -> Result<ExecArguments, StepFailure> {
        let Some(program) = arguments.first().filter(|program| !program.is_empty()) else {
            return Err(StepFailure::invalid(SandboxStep::Exec, "no program"));
        };
        ExecArguments::encode(program, arguments, environment, default_home)
            .map_err(|_| StepFailure::invalid(SandboxStep::Exec, "NUL in an argument or variable"))
    }

    fn encode(
        program: &str,
        arguments: &[String],
        variables: &[(String, String)],
        default_home: &str,
    ) -> Result<ExecArguments, NulError> {
        let path = variables.iter().rev().find(|(name, _)| name == "PATH");
        let mut environment = variables
            .iter()
            .map(|(name, value)| CString::new(format!("{name}={value}")))
            .collect::<Result<Vec<_>, _>>()?;
        for (name, value) in [("PATH", DEFAULT_PATH), ("HOME", default_home)] {
            if !variables.iter().any(|(declared, _)| declared == name) {
                environment.push(CString::new(format!("{name}={value}"))?);
            }
        }
        let path = path.map_or(DEFAULT_PATH, |(_, value)| value);
        let candidates = if program.contains('/') {
            vec![CString::new(program)?]
        } else {
            path.split(':')
                .map(|folder| candidate_path(folder, program))
                .collect::<Result<_, _>>()?
        };
        let arguments =
            arguments.iter().map(|one| CString::new(one.as_str())).collect::<Result<_, _>>()?;
        Ok(ExecArguments { candidates, arguments, environment })
    }
}

fn candidate_path(folder: &str, program: &str) -> Result<CString, NulError> {
    // POSIX: an empty entry of PATH is the working directory.
    let folder = if folder.is_empty() { "." } else { folder };
    CString::new(format!("{folder}/{program}"))
}

/// Replaces this process by the program. If no candidate can be executed, writes the reason to
/// stderr and exits as a shell does.
pub(crate) fn exec_first_candidate(command: &ExecArguments) -> Result<Infallible, StepFailure> {
    let mut error_shown = Errno::ENOENT;
    for candidate in &command.candidates {
        let Err(error) =
            sys::exec_unless_terminated(candidate, &command.arguments, &command.environment);
        match error {
            // Remember that the program was found but may not be executed; a later candidate may
            // still work.
            Errno::ENOENT | Errno::ENOTDIR => {}
            Errno::EACCES => error_shown = error,
            _ => {
                if error == Errno::ENOEXEC {
                    exec_as_script(candidate, command);
                }
                error_shown = error;
                break;
            }
        }
    }
    let mut subject = command.arguments[0].to_string_lossy().into_owned();
    if error_shown == Errno::ENOENT
        && let Some(missing) = command.candidates.iter().find_map(|one| missing_interpreter(one))
    {
        subject = format!("{subject}: {missing}");
    }
    let line = format!("sandbox: {subject}: {}\n", error_shown.desc());
    // Standard error may be full or closed. The exit code still tells.
    let _ = io::stderr().write_all(line.as_bytes());
    sys::exit_now(if error_shown == Errno::ENOENT { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE })
}

/// Executes a text without `#!` by the shell, as execvp(3) and so Bazel's own sandbox do. Returns
/// if it is no text, or there is no shell. A `#!` that the kernel refuses belongs to a line that is
/// too long.
fn exec_as_script(program: &CStr, command: &ExecArguments) {
    let is_script = |start: Vec<u8>| !start.contains(&0) && !start.starts_with(b"#!");
    if read_start(program).is_some_and(is_script) {
        let mut arguments = vec![c"/bin/sh", program];
        arguments.extend(command.arguments.iter().skip(1).map(CString::as_c_str));
        let Err(_) = sys::exec_unless_terminated(c"/bin/sh", &arguments, &command.environment);
    }
}

/// What a program needs that is absent, if the program itself is there: the kernel's error is the
/// same.
fn missing_interpreter(program: &CStr) -> Option<String> {
    let start = read_start(program)?;
    let Some(line) = start.strip_prefix(b"#!") else { return Some("its loader".to_owned()) };
    let line = String::from_utf8_lossy(line.split(|byte| *byte == b'\n').next()?);
    let name = line.trim_start_matches([' ', '\t']).split([' ', '\t']).next()?;
    // Quoted: a file that Windows saved names "/bin/sh\r".
    Some(format!("its interpreter {name:?}"))
}

fn read_start(program: &CStr) -> Option<Vec<u8>> {
    let mut start = Vec::new();
    let file = File::open(OsStr::from_bytes(program.to_bytes())).ok()?;
    file.take(PROGRAM_START_BYTES).read_to_end(&mut start).ok()?;
    Some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exec_arguments(
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<ExecArguments, StepFailure> {
        let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
        let variables =
            environment.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        ExecArguments::new(&arguments, &variables.collect::<Vec<_>>(), crate::DEFAULT_HOME)
    }

    fn candidates(program: &str, environment: &[(&str, &str)]) -> Vec<String> {
        let command = exec_arguments(&[program], environment).unwrap();
        command.candidates.iter().map(|c| c.to_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_program_is_looked_up_as_in_a_shell() {
        let default = ["/usr/local/bin/cc", "/usr/bin/cc", "/bin/cc"];
        assert_eq!(candidates("cc", &[]), default);
        assert_eq!(candidates("cc", &[("PATH", "/a:b:")]), ["/a/cc", "b/cc", "./cc"]);
        assert_eq!(candidates("cc", &[("PATH", "/a"), ("PATH", "/b")]), ["/b/cc"]);
        assert_eq!(candidates("./cc", &[("PATH", "/a")]), ["./cc"]);
        assert_eq!(candidates("/x/cc", &[]), ["/x/cc"]);
    }

    #[test]
    fn path_and_home_are_added_to_the_environment_only_if_missing() {
        let environment = |declared: &[(&str, &str)]| {
            let variables = exec_arguments(&["cc"], declared).unwrap().environment;
            let variables: Vec<_> = variables.iter().map(|one| one.to_str().unwrap()).collect();
            variables.join(" ")
        };
        assert_eq!(environment(&[("HOME", "/a"), ("PATH", "")]), "HOME=/a PATH=");
        assert_eq!(environment(&[("HOME", "")]), "HOME= PATH=/usr/local/bin:/usr/bin:/bin");
        let both = "A=1 PATH=/usr/local/bin:/usr/bin:/bin HOME=/rf-home-7q2k";
        assert_eq!(environment(&[("A", "1")]), both);
    }

    #[test]
    fn invalid_arguments_are_a_failure_of_the_exec_step() {
        for arguments in [&[][..], &[""], &["a\0b"], &["a", "b\0"]] {
            let failure = exec_arguments(arguments, &[]).err().unwrap();
            assert_eq!(failure.step, SandboxStep::Exec, "{arguments:?}");
        }
    }
}
