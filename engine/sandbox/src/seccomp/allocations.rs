//! The rules that hand long calls of fallocate(2) to the init, which
//! [checks that they fit](crate::init::space_watch). They also stop the ioctls that preallocate.

use std::{fs::File, os::unix::fs::FileExt};

use nix::libc;
use seccompiler::{BackendError, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::{RuleEffect, Verdicts, argument_condition, compat::CompatAbi, compile_argument_rules};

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
    /// `None` for a call that these rules do not stop.
    pub(crate) fn of(pid: u32, call: &libc::seccomp_data) -> Option<Self> {
        let [fd, mode, third, fourth, fifth, sixth] = call.args;
        let compat = CompatAbi::OF_THIS_MACHINE.filter(|abi| abi.audit_arch() == call.arch);
        if compat.is_none() && i64::from(call.nr) == libc::SYS_ioctl {
            // A length that can't be read fits no disk.
            let mut length = i64::MAX.to_ne_bytes();
            let place = third.saturating_add(IOCTL_LENGTH_OFFSET);
            drop(
                File::open(format!("/proc/{pid}/mem"))
                    .and_then(|it| it.read_at(&mut length, place)),
            );
            let length = u64::from_ne_bytes(length);
            return Some(Self { fd: fd as u32, keeps_size: true, offset: 0, length });
        }
        let join = |low: u64, high: u64| high << 32 | low & u64::from(u32::MAX);
        let (offset, length) = match compat {
            Some(_) => (join(third, fourth), join(fifth, sixth)),
            None => (third, fourth),
        };
        let keeps_size = mode as i32 & libc::FALLOC_FL_KEEP_SIZE != 0;
        let is_fallocate =
            i64::from(call.nr) == compat.map_or(libc::SYS_fallocate, CompatAbi::fallocate);
        is_fallocate.then_some(Self { fd: fd as u32, keeps_size, offset, length })
    }
}

/// `unchecked_bytes` raises [`UNCHECKED_BYTES_MAX`].
pub(super) fn native_verdicts(unchecked_bytes: u64) -> Result<Verdicts, String> {
    let unchecked_bytes = unchecked_bytes.max(UNCHECKED_BYTES_MAX);
    let is_long =
        SeccompCondition::new(3, SeccompCmpArgLen::Qword, SeccompCmpOp::Gt, unchecked_bytes);
    let mut native = long_calls(libc::SYS_fallocate, vec![is_long])?;
    let is_request = |it| SeccompRule::new(vec![argument_condition(1, SeccompCmpOp::Eq, it)?]);
    let ioctls = PREALLOCATING_IOCTLS.into_iter().map(is_request).collect::<Result<_, _>>();
    let ioctls = ioctls.map_err(|error| error.to_string())?;
    native.insert(
        libc::SYS_ioctl,
        compile_argument_rules(libc::SYS_ioctl, RuleEffect::Notify, ioctls)?,
    );
    Ok(native)
}

pub(super) fn compat_verdicts(abi: CompatAbi, unchecked_bytes: u64) -> Result<Verdicts, String> {
    // The length is in two arguments, the low half first.
    let low = unchecked_bytes.clamp(UNCHECKED_BYTES_MAX, u32::MAX.into());
    let halves = vec![
        argument_condition(4, SeccompCmpOp::Gt, low),
        argument_condition(5, SeccompCmpOp::Ne, 0),
    ];
    long_calls(abi.fallocate(), halves)
}

fn long_calls(
    number: i64,
    long_lengths: Vec<Result<SeccompCondition, BackendError>>,
) -> Result<Verdicts, String> {
    let mode_bits = SeccompCmpOp::MaskedEq(FREEING_MODES as u64);
    let rule =
        |is_long| SeccompRule::new(vec![argument_condition(1, mode_bits.clone(), 0)?, is_long?]);
    let rules = long_lengths.into_iter().map(rule).collect::<Result<_, _>>();
    let rules = rules.map_err(|error| error.to_string())?;
    compile_argument_rules(number, RuleEffect::Notify, rules)
        .map(|it| Verdicts::from([(number, it)]))
}
