//! Assembles a seccomp filter: a binary search for the number of the system call, then the verdict.

use std::collections::BTreeMap;

use nix::libc;
use seccompiler::{BpfProgram, TargetArch, sock_filter};

/// Instructions of a filter, and the offset of the architecture in its input.
const LOAD: u16 = 0x20;
const JUMP: u16 = 0x05;
const EQUAL: u16 = 0x15;
const AT_LEAST: u16 = 0x35;
pub(super) const RETURN: u16 = 0x06;
const ARCH_OFFSET: u32 = 4;

/// Marks calls of the x32 convention, which has the architecture of x86-64 but other numbers.
const X32_BIT: u32 = 0x4000_0000;

/// The architecture as the kernel's audit subsystem numbers it.
pub(super) fn audit_arch(arch: TargetArch) -> u32 {
    const NATIVE_64_BIT_LITTLE_ENDIAN: u32 = 0xC000_0000;
    let machine = match arch {
        TargetArch::x86_64 => libc::EM_X86_64,
        TargetArch::aarch64 => libc::EM_AARCH64,
        TargetArch::riscv64 => libc::EM_RISCV,
    };
    NATIVE_64_BIT_LITTLE_ENDIAN | u32::from(machine)
}

/// What happens to a system call.
#[derive(Clone)]
pub(crate) enum CallVerdict {
    Allowed,
    Denied,
    /// EACCES.
    NoAccess,
    /// ENOSYS, as if the kernel did not have the call.
    Absent,
    /// The arguments decide, by a program of its own that does not check the architecture.
    ByArguments(BpfProgram),
}

/// Assembles a filter with one section for each architecture, the most common one first. A call of
/// any other architecture kills the process.
pub(crate) fn assemble_filter(
    sections: impl IntoIterator<Item = (u32, BTreeMap<i64, CallVerdict>)>,
) -> Result<BpfProgram, String> {
    let mut program = vec![instruction(LOAD, 0, 0, ARCH_OFFSET)];
    for (audit_arch, verdicts) in sections {
        let section = match verdicts.is_empty() {
            true => vec![instruction(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW)],
            false => assemble_section(verdicts)?,
        };
        program.push(instruction(EQUAL, 1, 0, audit_arch));
        program.push(instruction(JUMP, 0, 0, section.len() as u32));
        program.extend(section);
    }
    program.push(instruction(RETURN, 0, 0, libc::SECCOMP_RET_KILL_PROCESS));
    Ok(program)
}

/// Removes the check with which seccompiler begins a program. It knows only 64-bit architectures.
pub(super) fn without_arch_check(mut program: BpfProgram) -> Result<BpfProgram, String> {
    match &program[..] {
        [load, compare, kill, ..]
            if (load.code, load.k, compare.code, kill.code)
                == (LOAD, ARCH_OFFSET, EQUAL, RETURN) =>
        {
            Ok(program.split_off(3))
        }
        _ => Err("a compiled rule does not begin with a check of the architecture".to_owned()),
    }
}

/// Assembles the section of one architecture:
///
/// ```text
/// number < middle -> lower half; else -> upper half; ...
/// allow | EPERM | ENOSYS | EACCES | jump to part 1 | jump to part 2 | ...
/// part 1 | part 2 | ... each checks the arguments
/// ```
///
/// The kernel compiles a filter and runs it for every call number whenever a sandbox installs it.
/// So each instruction that is left out or skipped makes a new sandbox ready sooner.
fn assemble_section(verdicts: BTreeMap<i64, CallVerdict>) -> Result<BpfProgram, String> {
    let mut program = vec![instruction(LOAD, 0, 0, 0)];
    let mut parts = Vec::new();
    let ranges = number_ranges(verdicts, &mut parts);
    let table = program.len() + ranges.len() - 1;
    add_binary_search(&ranges, table, &mut program)?;
    let error = |number: i32| libc::SECCOMP_RET_ERRNO | number as u32;
    // In the order of `table_index`.
    let errors = [libc::EPERM, libc::ENOSYS, libc::EACCES].map(error);
    program.push(instruction(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
    program.extend(errors.map(|verdict| instruction(RETURN, 0, 0, verdict)));
    let mut distance = parts.len();
    for part in &parts {
        distance -= 1;
        program.push(instruction(JUMP, 0, 0, distance as u32));
        distance += part.len();
    }
    program.extend(parts.into_iter().flatten());
    Ok(program)
}

/// Splits all call numbers into ranges with the same verdict. Gives for each range its first number
/// and the place of its verdict in the table. Moves the programs that check arguments to `parts`.
fn number_ranges(
    verdicts: BTreeMap<i64, CallVerdict>,
    parts: &mut Vec<BpfProgram>,
) -> Vec<(i64, usize)> {
    let mut table_index = |verdict| match verdict {
        CallVerdict::Allowed => 0,
        CallVerdict::Denied => 1,
        CallVerdict::Absent => 2,
        CallVerdict::NoAccess => 3,
        CallVerdict::ByArguments(part) => {
            parts.push(part);
            3 + parts.len()
        }
    };
    let mut ranges = vec![(0, table_index(CallVerdict::Allowed))];
    for (number, verdict) in verdicts {
        // The call before this one has just ended its range here.
        ranges.pop_if(|(first, _)| *first == number);
        ranges.push((number, table_index(verdict)));
        ranges.push((number + 1, table_index(CallVerdict::Allowed)));
    }
    ranges.push((i64::from(X32_BIT), table_index(CallVerdict::Absent)));
    ranges.dedup_by_key(|(_, table_index)| *table_index);
    ranges
}

/// Adds a binary search for the range of a call number. Gives the index of its first instruction.
fn add_binary_search(
    ranges: &[(i64, usize)],
    table: usize,
    program: &mut BpfProgram,
) -> Result<usize, String> {
    if let [(_, table_index)] = ranges {
        return Ok(table + table_index);
    }
    let (lower, upper) = ranges.split_at(ranges.len() / 2);
    let index = program.len();
    program.push(instruction(AT_LEAST, 0, 0, upper[0].0 as u32));
    let lower = add_binary_search(lower, table, program)?;
    let upper = add_binary_search(upper, table, program)?;
    let offset = |to: usize| u8::try_from(to - (index + 1)).map_err(|_| "too many ranges");
    (program[index].jt, program[index].jf) = (offset(upper)?, offset(lower)?);
    Ok(index)
}

const fn instruction(code: u16, jt: u8, jf: u8, k: u32) -> sock_filter {
    sock_filter { code, jt, jf, k }
}
