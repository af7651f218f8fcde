//! Makes system calls in other ways than programs of this machine do: by foreign conventions, in
//! machine code, since the installed compiler cannot make them, and as a tracer.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use nix::errno::Errno;
use nix::libc;
use nix::sys::ptrace::{self, Options};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::attempts::print_attempt;

/// bpf(2) by the numbers of 32-bit programs: `mov eax, 357; int 0x80`. No 64-bit call has this
/// number.
const INT80_CALL: [u8; 7] = [0xB8, 0x65, 1, 0, 0, 0xCD, 0x80];

/// getpid(2) by the numbers of x32: `mov eax, 0x40000000 + 39; syscall`.
const X32_CALL: [u8; 7] = [0xB8, 39, 0, 0, 0x40, 0x0F, 0x05];

/// Exits with the errno, or 0: `xor edi, edi; neg eax; cmovns edi, eax; mov eax, 231; syscall`.
const EXIT_WITH_ERRNO: [u8; 14] =
    [0x31, 0xFF, 0xF7, 0xD8, 0x0F, 0x49, 0xF8, 0xB8, 231, 0, 0, 0, 0x0F, 0x05];

/// Tries all. Prints a line for each: its name, then `ok`, the name of the errno, or the name of
/// the signal.
pub(crate) fn try_foreign_calls() {
    let mut child = Command::new("sleep").arg("1000").spawn().expect("a child");
    let answer = replace_call(Pid::from_raw(child.id() as i32)).expect("a tracer");
    child.kill().and_then(|()| child.wait()).expect("its end");
    let errno = i32::try_from(-answer).expect("an errno");
    let outcome = if errno > 0 { Err(io::Error::from_raw_os_error(errno)) } else { Ok(()) };
    print_attempt("call-by-tracer", outcome);
    for (name, call) in [("call-by-interrupt", INT80_CALL), ("call-by-x32", X32_CALL)] {
        let path = format!("/exec/{name}");
        fs::write(&path, elf_file(&[&call[..], &EXIT_WITH_ERRNO].concat())).expect("a program");
        fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("its mode");
        let status = Command::new(&path).status().expect("it is started");
        match (status.code(), status.signal()) {
            (Some(0), _) => println!("{name} ok"),
            (Some(errno), _) => println!("{name} {:?}", Errno::from_raw(errno)),
            (None, signal) => {
                let signal = signal.and_then(|number| Signal::try_from(number).ok());
                println!("{name} {}", signal.map_or("?", Signal::as_str));
            }
        }
    }
}

/// Traces a process, and replaces the number of its next call by one that the filter denies. Gives
/// what the kernel answers.
fn replace_call(pid: Pid) -> nix::Result<i64> {
    ptrace::attach(pid)?;
    waitpid(pid, None)?;
    ptrace::setoptions(pid, Options::PTRACE_O_TRACESYSGOOD)?;
    ptrace::syscall(pid, None)?; // until its next call begins
    while !matches!(waitpid(pid, None)?, WaitStatus::PtraceSyscall(_)) {
        ptrace::syscall(pid, None)?; // it has also stopped because it was executed
    }
    let mut registers = ptrace::getregs(pid)?;
    registers.orig_rax = libc::SYS_io_uring_setup as u64;
    ptrace::setregs(pid, registers)?;
    ptrace::syscall(pid, None)?; // until it ends
    waitpid(pid, None)?;
    Ok(ptrace::getregs(pid)?.rax as i64)
}

/// Makes an ELF file with one segment: the headers, followed by the code.
fn elf_file(code: &[u8]) -> Vec<u8> {
    const HEADERS_BYTES: u64 = 64 + 56;
    const BASE: u64 = 0x40_0000;
    let size = HEADERS_BYTES + code.len() as u64;
    let words = [
        0x0001_0102_464C_457F, // 64 bits, little-endian
        0,
        0x0001_003E_0002, // executable, x86-64
        BASE + HEADERS_BYTES,
        64, // offset of the segment's header
        0,
        0x0038_0040_0000_0000, // sizes of both headers
        1,                     // one segment
        0x0005_0000_0001,      // load, read and execute
        0,
        BASE,
        BASE,
        size,
        size,
        0x1000,
    ];
    let headers = words.iter().flat_map(|word: &u64| word.to_le_bytes());
    headers.chain(code.iter().copied()).collect()
}
