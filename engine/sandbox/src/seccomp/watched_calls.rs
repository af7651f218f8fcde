//! The filter that stops the calls which an overlay may answer differently than a plain directory,
//! until the node has examined them ([`crate::node::call_watch`]). Only a sandbox whose actions
//! have overlays installs it.

use std::{io, os::fd::OwnedFd};

use nix::libc;
use seccompiler::{
    BackendError, BpfProgram, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule,
};

use crate::{
    overlay::{OverlayKind, OverlaySupport},
    seccomp::{
        ArgumentRules, RuleEffect, Verdicts, arch, argument_condition,
        bpf::{self, CallVerdict},
        compat::CompatAbi,
        compile_argument_rules,
    },
    sys,
};

/// An operation of seccomp(2) that the kernel does not have. An init requests it so that the node
/// sees a call before the first one of an action, and after the last one.
pub(crate) const CHECKPOINT: u32 = 0x7266_0001;

/// The bit of `O_TMPFILE` that no other flag has.
pub(crate) const UNNAMED_FILE: i32 = libc::O_TMPFILE & !libc::O_DIRECTORY;

/// No 32-bit ABI has a file system call with this number or a higher one.
const COMPAT_CALLS_END: i64 = 1024;

/// Calls that open a file, with the index of their flags.
const OPEN_CALLS: &[(i64, u8)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, 1),
    (libc::SYS_openat, 2),
];

/// renameat(2). `libc` lacks the number for arm64.
pub(crate) const SYS_RENAMEAT: i64 = if cfg!(target_arch = "x86_64") { 264 } else { 38 };

const RENAME_CALLS: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    SYS_RENAMEAT,
    libc::SYS_renameat2,
];

const PRIVILEGED_CALLS: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_link,
    libc::SYS_linkat,
    libc::SYS_copy_file_range,
];

/// Installs the filter for this thread and all that it starts, and returns its listener.
///
/// # Errors
/// As seccomp(2): `EBUSY` if an inherited filter has a listener.
pub(crate) fn install(overlay: OverlaySupport) -> io::Result<OwnedFd> {
    sys::install_filter_with_listener(&compile(overlay).map_err(io::Error::other)?)
}

fn compile(overlay: OverlaySupport) -> Result<BpfProgram, String> {
    let mut verdicts = Verdicts::new();
    let calls = match overlay.kind {
        OverlayKind::Privileged => PRIVILEGED_CALLS,
        OverlayKind::UserNamespace => RENAME_CALLS,
    };
    verdicts.extend(calls.iter().map(|number| (*number, CallVerdict::Watched)));
    for (number, effect, rules) in argument_rules(overlay).map_err(|error| error.to_string())? {
        verdicts.insert(number, compile_argument_rules(number, effect, rules)?);
    }
    let all_calls = || (0..COMPAT_CALLS_END).map(|number| (number, CallVerdict::Watched)).collect();
    let compat = CompatAbi::OF_THIS_MACHINE.map(|abi| (abi.audit_arch(), all_calls()));
    bpf::assemble_filter([(native_arch()?, verdicts)].into_iter().chain(compat))
}

/// The architecture of 64-bit calls, as a filter sees it.
pub(crate) fn native_arch() -> Result<u32, String> {
    arch().map(bpf::audit_arch)
}

fn argument_rules(overlay: OverlaySupport) -> Result<ArgumentRules, BackendError> {
    let is = |index, value| argument_condition(index, SeccompCmpOp::Eq, value);
    let has = |index, bit| argument_condition(index, SeccompCmpOp::MaskedEq(bit), bit);
    let listener = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    let seccomp = vec![
        SeccompRule::new(vec![is(0, CHECKPOINT.into())?])?,
        SeccompRule::new(vec![is(0, libc::SECCOMP_SET_MODE_FILTER.into())?, has(1, listener)?])?,
    ];
    let mut rules = vec![(libc::SYS_seccomp, RuleEffect::Watch, seccomp)];
    let mut open_flags = Vec::from_iter((!overlay.unnamed_files).then_some(UNNAMED_FILE as u64));
    if overlay.kind == OverlayKind::Privileged {
        let direct = libc::O_DIRECT as u64;
        open_flags.push(direct);
        let sets_direct = SeccompRule::new(vec![is(1, libc::F_SETFL as u64)?, has(2, direct)?])?;
        let by_action =
            SeccompCondition::new(5, SeccompCmpArgLen::Qword, SeccompCmpOp::Ne, sys::UNWATCHED)?;
        let gets_flags = SeccompRule::new(vec![is(1, libc::FS_IOC_GETFLAGS)?, by_action])?;
        rules.push((libc::SYS_fcntl, RuleEffect::Watch, vec![sets_direct]));
        rules.push((libc::SYS_ioctl, RuleEffect::Watch, vec![gets_flags]));
    }
    for (number, index) in OPEN_CALLS.iter().filter(|_| !open_flags.is_empty()) {
        let flags = open_flags.iter().map(|flag| SeccompRule::new(vec![has(*index, *flag)?]));
        rules.push((*number, RuleEffect::Watch, flags.collect::<Result<_, _>>()?));
    }
    Ok(rules)
}
