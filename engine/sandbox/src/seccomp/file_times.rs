//! The rules that hand to the init every call by which a path can get a file with an old time. The
//! init [only observes them](crate::init::time_watch).

use nix::libc;
use seccompiler::{SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::{RuleEffect, Verdicts, arch, bpf, compat::CompatAbi, compile_argument_rules};

/// The calls besides utimensat(2).
const NATIVE_CALLS: &[i64] = &[
    libc::SYS_linkat,
    libc::SYS_renameat,
    libc::SYS_renameat2,
    libc::SYS_symlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_futimesat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_link,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_symlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utime,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utimes,
];

/// A path in the memory of the calling process, and the descriptor to which it is relative.
#[derive(Clone, Copy)]
pub(crate) struct PathArgument {
    pub(crate) directory: i32,
    pub(crate) address: u64,
}

/// The arguments of a stopped call.
pub(crate) enum TimeCall {
    /// The address of the new modification time, which begins with its seconds.
    SetTime {
        address: u64,
        has_nanoseconds: bool,
    },
    /// The entry gets another path.
    Move(PathArgument),
    /// Both entries do.
    Exchange([PathArgument; 2]),
    Symlink {
        target: u64,
        link: PathArgument,
    },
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
        let [first, second, third, fourth, fifth, _] = call.args;
        let at =
            |directory: u64, address: u64| PathArgument { directory: directory as i32, address };
        let set_time = |times: u64, offset: u64, has_nanoseconds: bool| {
            (times != 0)
                .then(|| Self::SetTime { address: times.wrapping_add(offset), has_nanoseconds })
        };
        Some(match number {
            libc::SYS_utimensat => set_time(third, 16, true)?,
            libc::SYS_renameat2 if fifth as u32 & libc::RENAME_EXCHANGE != 0 => {
                Self::Exchange([at(first, second), at(third, fourth)])
            }
            libc::SYS_linkat | libc::SYS_renameat | libc::SYS_renameat2 => {
                Self::Move(at(first, second))
            }
            libc::SYS_symlinkat => Self::Symlink { target: first, link: at(second, third) },
            #[cfg(target_arch = "x86_64")]
            libc::SYS_futimesat => set_time(third, 16, false)?,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_utimes => set_time(second, 16, false)?,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_utime => set_time(second, 8, false)?,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_link | libc::SYS_rename => Self::Move(at(libc::AT_FDCWD as u64, first)),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_symlink => {
                Self::Symlink { target: first, link: at(libc::AT_FDCWD as u64, second) }
            }
            _ => return None,
        })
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
