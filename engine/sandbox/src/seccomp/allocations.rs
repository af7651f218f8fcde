//! The filter that hands long calls of fallocate(2) to the init, which
//! [checks that they fit](crate::init::space_watch). It also stops the ioctls that preallocate.

use std::{
    fs::File,
    os::{fd::OwnedFd, unix::fs::FileExt},
};

use nix::libc;
use seccompiler::{BpfProgram, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::{
    RuleEffect, Verdicts, arch, argument_condition, bpf, compat::CompatAbi, compile_argument_rules,
};
use crate::{
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::SecurityLayer,
    sys,
};

/// Shorter calls take space no faster than writes do, and fit into the smallest margin of a disk.
const UNCHECKED_BYTES_MAX: u64 = 64 << 10;
/// The modes that allocate nothing.
const FREEING_MODES: i32 =
    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_COLLAPSE_RANGE | libc::FALLOC_FL_INSERT_RANGE;

/// `FS_IOC_RESVSP`, `FS_IOC_RESVSP64` and `FS_IOC_ZERO_RANGE`, which `xfs_io` uses.
const PREALLOCATING_IOCTLS: [u64; 3] = [0x4030_5828, 0x4030_582a, 0x4030_5839];
/// The place of `l_len` in their argument.
const IOCTL_LENGTH_OFFSET: u64 = 16;

/// The arguments of a stopped call.
pub(crate) struct Allocation {
    pub(crate) fd: u32,
    pub(crate) keeps_size: bool,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

impl Allocation {
    pub(crate) fn of(pid: u32, call: &libc::seccomp_data) -> Self {
        let [fd, mode, third, fourth, fifth, sixth] = call.args;
        if i64::from(call.nr) == libc::SYS_ioctl {
            // A length that can't be read fits no disk.
            let mut length = i64::MAX.to_ne_bytes();
            let place = third.saturating_add(IOCTL_LENGTH_OFFSET);
            drop(
                File::open(format!("/proc/{pid}/mem"))
                    .and_then(|it| it.read_at(&mut length, place)),
            );
            let length = u64::from_ne_bytes(length);
            return Self { fd: fd as u32, keeps_size: true, offset: 0, length };
        }
        let join = |low: u64, high: u64| high << 32 | low & u64::from(u32::MAX);
        let (offset, length) = match CompatAbi::OF_THIS_MACHINE {
            Some(abi) if abi.audit_arch() == call.arch => (join(third, fourth), join(fifth, sixth)),
            _ => (third, fourth),
        };
        let keeps_size = mode as i32 & libc::FALLOC_FL_KEEP_SIZE != 0;
        Self { fd: fd as u32, keeps_size, offset, length }
    }
}

/// `unchecked_bytes` raises [`UNCHECKED_BYTES_MAX`].
pub(super) fn compile(abi: Option<CompatAbi>, unchecked_bytes: u64) -> Result<BpfProgram, String> {
    let unchecked_bytes = unchecked_bytes.max(UNCHECKED_BYTES_MAX);
    let verdicts = |number, long_lengths: Vec<Result<SeccompCondition, _>>| {
        let mode_bits = SeccompCmpOp::MaskedEq(FREEING_MODES as u64);
        let rule = |is_long| {
            SeccompRule::new(vec![argument_condition(1, mode_bits.clone(), 0)?, is_long?])
        };
        let rules = long_lengths.into_iter().map(rule).collect::<Result<_, _>>();
        let rules = rules.map_err(|error| error.to_string())?;
        compile_argument_rules(number, RuleEffect::Notify, rules)
            .map(|it| Verdicts::from([(number, it)]))
    };
    let is_long =
        SeccompCondition::new(3, SeccompCmpArgLen::Qword, SeccompCmpOp::Gt, unchecked_bytes);
    let mut native = verdicts(libc::SYS_fallocate, vec![is_long])?;
    let is_request = |it| SeccompRule::new(vec![argument_condition(1, SeccompCmpOp::Eq, it)?]);
    let ioctls = PREALLOCATING_IOCTLS.into_iter().map(is_request).collect::<Result<_, _>>();
    let ioctls = ioctls.map_err(|error| error.to_string())?;
    native.insert(
        libc::SYS_ioctl,
        compile_argument_rules(libc::SYS_ioctl, RuleEffect::Notify, ioctls)?,
    );
    let mut sections = vec![(bpf::audit_arch(arch()?), native)];
    if let Some(abi) = abi {
        // The length is in two arguments, the low half first.
        let halves = vec![
            argument_condition(4, SeccompCmpOp::Gt, unchecked_bytes.min(u32::MAX.into())),
            argument_condition(5, SeccompCmpOp::Ne, 0),
        ];
        sections.push((abi.audit_arch(), verdicts(abi.fallocate(), halves)?));
    }
    let mut program = bpf::assemble_filter(sections)?;
    // seccompiler has no action for a listener, so a tracer's stands in for it.
    let returns =
        program.iter_mut().filter(|it| it.code == bpf::RETURN && it.k == libc::SECCOMP_RET_TRACE);
    returns.for_each(|step| step.k = libc::SECCOMP_RET_USER_NOTIF);
    Ok(program)
}

/// Returns the listener. `None` if the node itself runs under one, because a process has only one.
pub(super) fn install(program: &BpfProgram) -> Result<Option<OwnedFd>, StepFailure> {
    match SecurityLayer::Seccomp.holds().then(|| sys::install_listener(program)).transpose() {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(None),
        installed => installed.at(SandboxStep::Seccomp),
    }
}
