//! Adds a note to an action's standard error when the sandbox deliberately denied it something. The
//! kernel reports denials only to the program, so the node matches its messages.

use sandbox::{SandboxMode, ScratchLimit, SpaceReport};
use scheduler::{OutputFiles, node_line};
use std::{fs::File, io, os::unix::fs::FileExt};

/// How much of the end of each output stream is searched, in bytes.
const SEARCHED_BYTES_MAX: u64 = 16 << 10;

/// Errors about namespaces that name no errno, in lowercase: bwrap, Chromium, Nix, Podman.
const NAMESPACE_ERRORS: [&str; 7] = [
    "no permissions to create a new namespace",
    "no permissions to create new namespace",
    "no permissions to creating new namespace",
    "creating new namespace failed",
    "no usable sandbox!",
    "user namespaces are not enabled",
    "does not support the kernel namespaces",
];
/// Other programs name the call or its purpose, and the errno. Lowercase.
const NAMESPACE_WORDS: [&str; 7] =
    ["unshare", "namespace", "clone_new", "clone3", "userns", "setns", "cloneflags"];
/// EPERM, and ENOSYS of clone3(2).
const REFUSED_CALL_ERRORS: [&str; 4] =
    ["operation not permitted", "eperm", "function not implemented", "enosys"];
/// A stack trace has the call and the error on different lines.
const NEARBY_LINES: usize = 3;
const NO_NAMESPACES: &str = "this action can't create namespaces: disable the tool's own sandbox, \
    or request them with the platform property namespaces=true, and allow them with \
    sandbox.namespaces_on_request";
/// ENOSPC for a new namespace as bwrap and unshare print it, in lowercase.
const NAMESPACE_LIMIT_ERRORS: [&str; 2] = ["_namespaces exceeded", "unshare failed: no space left"];
const NAMESPACE_LIMIT: &str = "an action may have 256 namespaces of each kind, and no cgroup \
    namespace if the node does not run as root";

const NO_32_BIT_SOCKETS: &str = "a 32-bit x86 program can't create sockets through socketcall(2), \
                                 as glibc and Go do: use a 64-bit build, or run the action locally";

/// ENOSPC as C, Go and Node.js print it, in lowercase.
const NO_SPACE_MESSAGE: &str = "no space left on device";
const NO_SPACE_ERRORS: [&str; 2] = [NO_SPACE_MESSAGE, "enospc"];
const TMP_BYTES: &str = "/tmp is full: /tmp, /var/tmp and /dev/shm together hold at most \
                         sandbox.tmp_bytes_max; raise it, or write to the working directory";
const TMP_INODES: &str = "/tmp is full: /tmp, /var/tmp and /dev/shm together hold at most \
                          sandbox.tmp_inodes_max files; raise it, or write to the working \
                          directory";
/// Compilers and `sort` delete their temporary files before they exit.
const TMP_PERHAPS: &str = "if /tmp was full: /tmp, /var/tmp and /dev/shm together are limited by \
                           sandbox.tmp_bytes_max and sandbox.tmp_inodes_max; raise them, or write \
                           to the working directory";

/// What Python says if it does not find its library beside its executable.
const PYTHON_HOME_ERROR: &str = "No module named 'encodings'";
const SYMLINK_AS_FILE: &str = "if Python was started through a symlink: Bazel sends those of \
    ctx.actions.symlink as files, so Python looks for its library in the wrong place; run the \
    action locally, or turn off rules_python's precompile";

/// EMFILE, in lowercase. ENFILE, the limit of the machine, continues with "in system".
const OPEN_FILES_ERROR: &str = "too many open files";
const OPEN_FILES: &str = "a process may have at most sandbox.open_files_max files open; raise it";

/// A refused fork as dash, bash and Java report it, in lowercase.
const FORK_ERRORS: [&str; 3] =
    ["cannot fork", "fork: retry: resource temporarily", "unable to create native thread"];
const PROCESSES: &str = "the processes and threads of an action are limited by the platform \
                         property \"processes\", and by sandbox.processes_max";

/// What libraries say if there is no network: glibc, curl, the kernel, Node.js, Java, Go.
const NETWORK_ERRORS: [&str; 7] = [
    "Temporary failure in name resolution",
    "Could not resolve host",
    "Network is unreachable",
    "getaddrinfo EAI_AGAIN",
    "UnknownHostException",
    "dial tcp: lookup ",
    "network is unreachable",
];
const NO_NETWORK: &str = "this action has no network: request it with the platform property \
    network=true, and allow it with sandbox.network_on_request";

/// What programs say of a file that is absent: the C library, Java.
const ABSENT_ERRORS: [&str; 2] = ["o such file or directory", "NoSuchFileException"];
/// Where a machine has files that no action sees unless it is told to.
const MACHINE_PLACES: [&str; 7] = ["/etc/", "/home/", "/mnt/", "/nix/", "/opt/", "/root/", "/srv/"];
const FILE_OF_MACHINE: &str = "the sandbox hides most host files: declare the files that the \
    action needs as inputs, or add them to sandbox.toolchain";
/// The dynamic loader names the library, but not the directories that it searched.
const LIBRARY_ERROR: &str = "cannot open shared object file: No such file or directory";
const HIDDEN_LIBRARY: &str = "a shared library is missing in the sandbox, which hides most host \
    files: declare it as an input, or add its directory to sandbox.toolchain";

/// What the node knows about a command that has ended.
#[derive(Clone, Copy)]
pub(crate) struct CommandEnd {
    pub(crate) exit_code: i32,
    pub(crate) has_network: bool,
    pub(crate) scratch_limit: Option<ScratchLimit>,
    pub(crate) mode: SandboxMode,
}

/// Appends a line to the standard error of a command that failed, if the sandbox seems to be why.
/// Standard output is searched too, because Bazel redirects the errors of tests there.
pub(crate) fn note_refusal(stdout: &File, stderr: &File, end: CommandEnd) -> io::Result<()> {
    if end.exit_code == 0 {
        return Ok(());
    }
    let (errors, length) = read_tail(stderr)?;
    let find = |tail: &[u8]| find_refusal(&String::from_utf8_lossy(tail), end);
    match find(&errors).or_else(|| find(&read_tail(stdout).ok()?.0)) {
        Some(refusal) => stderr.write_all_at(node_line(&errors, refusal).as_bytes(), length),
        None => Ok(()),
    }
}

/// Appends a line to the standard error of a command that succeeded, if /tmp may have been full.
/// Returns whether the result is in doubt. In `sort | uniq`, the shell hides that failure.
pub(crate) fn note_hidden_shortage(output: &OutputFiles, space: SpaceReport) -> io::Result<bool> {
    if space.lacked_disk_bytes > 0 {
        // The disk has caused the errors, and the run is discarded.
        return Ok(true);
    }
    let (errors, length) = read_tail(&output.stderr)?;
    let reports = |tail: &[u8], place: &str| {
        let lowercase = String::from_utf8_lossy(tail).to_ascii_lowercase();
        // The constant's name alone may be source code that a compiler quotes in a warning.
        let is_error = |line: &str| is_out_of_space(line) && line.contains(NO_SPACE_MESSAGE);
        lowercase.lines().any(|line| is_error(line) && line.contains(place))
    };
    // Tests of error handling print such lines too, and Bazel sends those to standard output.
    let has_shortage = space.was_scratch_nearly_full
        || reports(&errors, "")
        || reports(&read_tail(&output.stdout)?.0, " /tmp/");
    if has_shortage {
        let note = format!("this result is not cached, because it may be wrong {TMP_PERHAPS}");
        output.stderr.write_all_at(node_line(&errors, &note).as_bytes(), length)?;
    }
    Ok(has_shortage)
}

/// The last bytes of a file, and its length.
fn read_tail(file: &File) -> io::Result<(Vec<u8>, u64)> {
    let length = file.metadata()?.len();
    let begin = length.saturating_sub(SEARCHED_BYTES_MAX);
    let mut tail = vec![0; usize::try_from(length - begin).unwrap_or(0)];
    file.read_exact_at(&mut tail, begin)?;
    Ok((tail, length))
}

fn find_refusal(output: &str, end: CommandEnd) -> Option<&'static str> {
    let lowercase = output.to_ascii_lowercase();
    let is_out_of_files =
        |line: &str| line.contains(OPEN_FILES_ERROR) && !line.contains("in system");
    let lacks_socketcall = |line: &str| {
        cfg!(target_arch = "x86_64")
            && line.contains("socket")
            && line.contains("function not implemented")
    };
    match end.scratch_limit {
        Some(ScratchLimit::Bytes) => Some(TMP_BYTES),
        Some(ScratchLimit::Inodes) => Some(TMP_INODES),
        _ if contains_any(&lowercase, &NAMESPACE_LIMIT_ERRORS) => Some(NAMESPACE_LIMIT),
        _ if !end.mode.namespaces && lacks_namespace(&lowercase) => Some(NO_NAMESPACES),
        _ if lowercase.lines().any(is_out_of_space) => Some(TMP_PERHAPS),
        _ if output.contains(PYTHON_HOME_ERROR) => Some(SYMLINK_AS_FILE),
        _ if lowercase.lines().any(lacks_socketcall) => Some(NO_32_BIT_SOCKETS),
        _ if lowercase.lines().any(is_out_of_files) => Some(OPEN_FILES),
        _ if contains_any(&lowercase, &FORK_ERRORS) => Some(PROCESSES),
        _ if !end.has_network && contains_any(output, &NETWORK_ERRORS) => Some(NO_NETWORK),
        _ if end.mode.exec_root_is_root => None,
        _ if output.lines().any(lacks_file_of_machine) => Some(FILE_OF_MACHINE),
        _ if output.contains(LIBRARY_ERROR) => Some(HIDDEN_LIBRARY),
        _ => None,
    }
}

fn is_out_of_space(line: &str) -> bool {
    contains_any(line, &NO_SPACE_ERRORS) && !line.contains("/dev/full")
}

fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

fn lacks_namespace(lowercase: &str) -> bool {
    let lines: Vec<&str> = lowercase.lines().collect();
    let is_refused_call = |(at, line): (usize, &&str)| {
        let nearby = &lines[at.saturating_sub(NEARBY_LINES)..=at];
        // Go reports a refused clone(2) as an error of fork/exec.
        let names_clone = contains_any(line, &["clone", "fork/exec"]) && !line.contains("git");
        contains_any(line, &REFUSED_CALL_ERRORS)
            && (names_clone || nearby.iter().any(|line| contains_any(line, &NAMESPACE_WORDS)))
    };
    contains_any(lowercase, &NAMESPACE_ERRORS) || lines.iter().enumerate().any(is_refused_call)
}

fn lacks_file_of_machine(line: &str) -> bool {
    let mut words = line.split([' ', ':', '(', '"', '\'', '`']);
    ABSENT_ERRORS.iter().any(|error| line.contains(error))
        && words.any(|word| MACHINE_PLACES.iter().any(|place| word.starts_with(place)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Seek, Write};

    #[test]
    fn a_refusal_is_named_after_a_failure() {
        let curl = "curl: (6) Could not resolve host: example.org\n";
        let unshare = "unshare: unshare failed: Operation not permitted";
        let long = "x".repeat(100_000);
        for (stderr, exit_code, has_network, note) in [
            ("", 0, false, ""),
            ("", 153, false, ""),
            ("cc: error\n", 1, false, ""),
            (curl, 6, false, NO_NETWORK),
            (curl, 6, true, ""),
            (curl, 0, false, ""),
            (unshare, 1, true, NO_NAMESPACES),
            ("bwrap: No permissions to create a new namespace, likely", 1, true, NO_NAMESPACES),
            ("linux-sandbox.cc:1: \"clone\": Operation not permitted", 1, true, NO_NAMESPACES),
            ("clone3: Function not implemented", 1, true, NO_NAMESPACES),
            ("fork/exec /proc/self/exe: operation not permitted", 1, true, NO_NAMESPACES),
            ("  os.unshare(x)\n  ~~^\nOSError: Operation not permitted", 1, true, NO_NAMESPACES),
            ("git clone: chmod: Operation not permitted", 1, true, ""),
            ("a.cc:1: error: expected namespace name", 1, true, ""),
            ("as: can't write 8 bytes: No space left on device", 1, true, TMP_PERHAPS),
            ("cp: error writing '/dev/full': No space left on device", 1, true, ""),
            ("ld: cannot open a.o: Too many open files", 1, true, OPEN_FILES),
            ("ld: cannot open a.o: Too many open files in system", 1, true, ""),
            ("/bin/sh: 1: Cannot fork", 2, true, PROCESSES),
            ("cat: /opt/sdk/a: No such file or directory\n", 1, false, FILE_OF_MACHINE),
            ("Error: ENOENT: no such file or directory, open '/home/a'", 1, true, FILE_OF_MACHINE),
            ("cat: src/opt/a: No such file or directory\n", 1, false, ""),
            (
                "a: error while loading shared libraries: libb.so.1: cannot open shared object \
                 file: No such file or directory\n",
                127,
                false,
                HIDDEN_LIBRARY,
            ),
            ("cat: /opt/a: Is a directory\nsh: a: No such file or directory\n", 1, true, ""),
            (&format!("{long}{unshare}\n"), 1, false, NO_NAMESPACES),
            (&format!("{unshare}{long}"), 1, false, ""),
        ] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(stderr.as_bytes()).unwrap();
            let mode = SandboxMode::default();
            let end = CommandEnd { exit_code, has_network, scratch_limit: None, mode };
            note_refusal(&tempfile::tempfile().unwrap(), &file, end).unwrap();
            file.rewind().unwrap();
            let mut whole = String::new();
            file.read_to_string(&mut whole).unwrap();
            let added = whole.strip_prefix(stderr).unwrap().trim();
            assert_eq!(added.strip_prefix("ringforge: ").unwrap_or_default(), note, "{whole:.200}");
            assert!(note.is_empty() || whole.lines().last().unwrap().ends_with(note));
        }
    }

    #[test]
    fn a_success_is_doubted_only_after_an_error_about_space() {
        for (stderr, is_doubted) in [
            ("", false),
            ("sort: write failed: /tmp/sortX: No space left on device", true),
            ("Error: ENOSPC: no space left on device, write", true),
            ("a.c:7:5: warning: this statement may fall through\n 7 | case ENOSPC:", false),
            ("compiling tests/enospc.c", false),
        ] {
            let [stdout, mut errors] = [(); 2].map(|()| tempfile::tempfile().unwrap());
            errors.write_all(stderr.as_bytes()).unwrap();
            let output = OutputFiles::new(stdout, errors, u64::MAX);
            let has_note = note_hidden_shortage(&output, SpaceReport::default()).unwrap();
            assert_eq!(has_note, is_doubted, "{stderr}");
        }
    }

    #[test]
    fn a_note_fits_the_mode_of_the_sandbox() {
        let nested = SandboxMode { namespaces: true, ..SandboxMode::default() };
        let own_root = SandboxMode { exec_root_is_root: true, ..SandboxMode::default() };
        let bwrap = "bwrap: Creating new namespace failed: nesting depth or \
                     /proc/sys/user/max_*_namespaces exceeded (ENOSPC)";
        for (mode, output, note) in [
            (nested, "unshare: unshare failed: Operation not permitted", None),
            (nested, "unshare: unshare failed: No space left on device", Some(NAMESPACE_LIMIT)),
            (nested, bwrap, Some(NAMESPACE_LIMIT)),
            (own_root, "cat: /etc/a: No such file or directory", None),
        ] {
            let end = CommandEnd { exit_code: 1, has_network: false, scratch_limit: None, mode };
            assert_eq!(find_refusal(output, end), note, "{output}");
        }
    }
}
