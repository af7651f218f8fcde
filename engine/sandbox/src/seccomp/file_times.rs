//! The rules that hand to the init every call that gives a file a time. The init
//! [only observes them](crate::init::time_watch).

use nix::libc;
use seccompiler::{SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::{RuleEffect, Verdicts, arch, bpf, compat::CompatAbi, compile_argument_rules};

/// The calls besides utimensat(2).
const NATIVE_CALLS: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_futimesat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utime,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utimes,
];

/// The arguments of a stopped call.
pub(crate) enum TimeCall {
    /// The address of the new modification time, which begins with its seconds.
    SetTime { address: u64, has_nanoseconds: bool },
    /// A call of a 32-bit program, whose arguments have other layouts.
    Unknown,
}

impl TimeCall {
    /// `None` for a call that these rules do not stop.
    pub(crate) fn of(call: &libc::seccomp_data) -> Option<Self> {
        let number = i64::from(call.nr);
        if arch().map(bpf::audit_arch) != Ok(call.arch) {
            let calls = CompatAbi::OF_THIS_MACHINE?.file_time_calls();
            return calls.contains(&number).then_some(Self::Unknown);
        }
        let set_time = |argument: usize, offset: u64, has_nanoseconds: bool| {
            let times = Some(call.args[argument]).filter(|times| *times != 0)?;
            Some(Self::SetTime { address: times.wrapping_add(offset), has_nanoseconds })
        };
        match number {
            libc::SYS_utimensat => set_time(2, 16, true),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_futimesat => set_time(2, 16, false),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_utimes => set_time(1, 16, false),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_utime => set_time(1, 8, false),
            _ => None,
        }
    }
}

pub(super) fn native_verdicts() -> Result<Verdicts, String> {
    let mut verdicts = always_stopped(NATIVE_CALLS)?;
    // Without times, the call sets the current one.
    let has_times = SeccompCondition::new(2, SeccompCmpArgLen::Qword, SeccompCmpOp::Ne, 0);
    let rule = has_times.and_then(|it| SeccompRule::new(vec![it])).map_err(|it| it.to_string())?;
    let number = libc::SYS_utimensat;
    verdicts.insert(number, compile_argument_rules(number, RuleEffect::Notify, vec![rule])?);
    Ok(verdicts)
}

pub(super) fn always_stopped(numbers: &[i64]) -> Result<Verdicts, String> {
    let stop = |number: i64| compile_argument_rules(number, RuleEffect::Notify, Vec::new());
    numbers.iter().map(|number| Ok((*number, stop(*number)?))).collect()
}
