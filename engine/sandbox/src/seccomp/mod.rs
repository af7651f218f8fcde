//! The seccomp filters, which deny system calls to actions. Everything else is allowed, because
//! compilers and test runners use nearly every call. 32-bit programs get the same rules under their
//! own call numbers ([`compat`]). x32 calls fail with ENOSYS.

pub(crate) mod allocations;
pub(crate) mod bpf;
mod compat;
pub(crate) mod file_times;
mod listener;

use std::{collections::BTreeMap, os::fd::OwnedFd};

use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};

use crate::{
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    seccomp::{bpf::CallVerdict, compat::CompatAbi},
    security_layer::SecurityLayer,
    spec::SandboxMode,
    sys,
};

/// Calls that are denied whatever their arguments, as `name # reason` lines.
const DENIED_CALLS: &str = include_str!("../../policy/seccomp.txt");

/// Denied calls that only x86-64 has.
const X86_64_CALLS: [&str; 6] = ["ioperm", "iopl", "modify_ldt", "sysfs", "uselib", "ustat"];

/// Socket families that an action may use. Others (packet, vsock, AF_ALG, ...) would expose more of
/// the kernel.
const SOCKET_FAMILIES: [i32; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];

/// Every namespace that clone(2) and unshare(2) can make. CLONE_NEWTIME works only with unshare: in
/// clone its bit belongs to the exit signal.
const NAMESPACES: [i32; 7] = [
    libc::CLONE_NEWNS,
    libc::CLONE_NEWCGROUP,
    libc::CLONE_NEWUTS,
    libc::CLONE_NEWIPC,
    libc::CLONE_NEWUSER,
    libc::CLONE_NEWPID,
    libc::CLONE_NEWNET,
];
const CLONE_NEWTIME: u64 = 0x80;

/// What a program may change of its personality: PER_LINUX32, UNAME26 and ADDR_NO_RANDOMIZE. The
/// last one is for debuggers and sanitizers.
const PERSONALITY_BITS: u32 = 0x8 | 0x2_0000 | 0x4_0000;
const PERSONALITY_QUERY: u32 = u32::MAX;

/// Terminal commands that put text into the input of a terminal, or choose another line discipline.
/// The kernel loads these as modules, and most are drivers of modems.
const TERMINAL_COMMANDS: [u64; 3] = [libc::TIOCSTI, libc::TIOCLINUX, libc::TIOCSETD];

/// Commands that change an inode in a way that the node would not notice, although the next action
/// may get that inode. These are their low 16 bits; the others differ for 32-bit programs.
const INODE_COMMANDS: [u64; 5] = [
    0x7602, // FS_IOC_SETVERSION
    0x6604, // EXT4_IOC_SETVERSION
    0x6685, // FS_IOC_ENABLE_VERITY
    0x660f, // EXT4_IOC_MOVE_EXT
    0x586d, // XFS_IOC_SWAPEXT
];

/// The first argument with which socketcall(2) creates a socket.
const SOCKETCALL_SOCKET: u64 = 1;

/// The command of fcntl(2) that says how long a file will live, `F_SET_RW_HINT`. It stays with the
/// file, too.
const SET_LIFETIME_HINT: u64 = 1036;

/// The pid of an init in its sandbox.
const INIT_PID: u64 = 1;

/// Calls that are needed to build a sandbox, ours or one that an action nests in it. Only the
/// filter of the sandbox denies them.
const SANDBOX_BUILD_CALLS: [i64; 16] = [
    libc::SYS_chroot,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_setns,
    libc::SYS_open_tree,
    libc::SYS_move_mount,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_mount_setattr,
    libc::SYS_sethostname,
    libc::SYS_setdomainname,
    libc::SYS_clone,
    libc::SYS_clone3,
    libc::SYS_unshare,
];

/// Calls by which an init gives its sandbox the files of the next action. It makes them with a
/// further argument, a secret. The kernel ignores that, but the filter sees it.
const INIT_CALLS: [i64; 4] =
    [libc::SYS_mount, libc::SYS_umount2, libc::SYS_move_mount, libc::SYS_unshare];

const KEYRING_CALLS: [i64; 3] = [libc::SYS_add_key, libc::SYS_keyctl, libc::SYS_request_key];

/// The calls that create device nodes, and the index of their mode. The device follows it.
const MKNOD_CALLS: &[(i64, u8)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mknod, 1),
    (libc::SYS_mknodat, 2),
];

/// The index of the secret of an init. None of the calls has so many.
const SECRET_INDEX: u8 = 5;

/// The compiled filters; a call has to pass two. The kernel takes longer to install a filter than
/// to apply it to a short action, so no action installs one: all inherit them.
pub(crate) struct SeccompFilters {
    /// Installed by the spawner and inherited by every process that it starts. Has all rules for
    /// 32-bit calls, which neither the spawner nor an init makes.
    spawner: BpfProgram,
    /// Installed by each init, once it has built its sandbox. Contains only
    /// [`SANDBOX_BUILD_CALLS`] and the rule against whiteouts.
    sandbox: BpfProgram,
    /// Replaces `sandbox` if the action may create namespaces. It denies only whiteouts, and
    /// clone3(2), whose further arguments no nested sandbox needs.
    sandbox_with_namespaces: BpfProgram,
    /// Replaces that for containers. It allows whiteouts, and makes keyrings seem absent: container
    /// runtimes do without them only then.
    sandbox_with_containers: BpfProgram,
    /// Installed by each init beside one of those.
    listener: BpfProgram,
    /// With this an init may make the [`INIT_CALLS`]. No action can learn it: the kernel shows
    /// neither filters nor the init's memory to one.
    pub(crate) init_secret: u64,
}

impl SeccompFilters {
    /// Compiles the filters. `init_secret` is random.
    pub(crate) fn compile(init_secret: u64) -> Result<SeccompFilters, String> {
        Self::compile_with(init_secret, CompatAbi::OF_THIS_MACHINE)
    }

    fn compile_with(init_secret: u64, abi: Option<CompatAbi>) -> Result<SeccompFilters, String> {
        let mut verdicts = native_verdicts(init_secret)?;
        let mut build_calls: Verdicts =
            verdicts.extract_if(.., |number, _| SANDBOX_BUILD_CALLS.contains(number)).collect();
        let mut with_namespaces = Verdicts::from([(libc::SYS_clone3, CallVerdict::Absent)]);
        let mut with_containers = with_namespaces.clone();
        with_containers.extend(KEYRING_CALLS.map(|number| (number, CallVerdict::Absent)));
        for &(number, mode_index) in MKNOD_CALLS {
            let rules = real_device_rules(mode_index).map_err(|error| error.to_string())?;
            let real_devices = compile_argument_rules(number, RuleEffect::Deny, rules)?;
            let all_devices = verdicts.insert(number, real_devices).map(|all| (number, all));
            build_calls.extend(all_devices.clone());
            with_namespaces.extend(all_devices);
        }
        let native = bpf::audit_arch(arch()?);
        let mut spawner = vec![(native, verdicts)];
        if let Some(abi) = abi {
            spawner.push((abi.audit_arch(), compat_verdicts(abi)?));
        }
        let for_sandbox = |verdicts| {
            let compat = abi.map(|abi| (abi.audit_arch(), Verdicts::new()));
            bpf::assemble_filter([(native, verdicts)].into_iter().chain(compat))
        };
        Ok(SeccompFilters {
            spawner: bpf::assemble_filter(spawner)?,
            sandbox: for_sandbox(build_calls)?,
            sandbox_with_namespaces: for_sandbox(with_namespaces)?,
            sandbox_with_containers: for_sandbox(with_containers)?,
            listener: listener::compile(abi, SandboxMode::default())?,
            init_secret,
        })
    }

    /// Installs the filter that the spawner and all its processes have.
    pub(crate) fn install_for_spawner(&self) -> Result<(), StepFailure> {
        install_filter(&self.spawner)
    }

    /// Installs the additional filter that an init and all its processes have. Returns the
    /// [`listener`].
    pub(crate) fn install_for_sandbox(
        &self,
        mode: SandboxMode,
    ) -> Result<Option<OwnedFd>, StepFailure> {
        install_filter(match mode {
            SandboxMode { containers: true, .. } => &self.sandbox_with_containers,
            SandboxMode { namespaces: true, .. } => &self.sandbox_with_namespaces,
            _ => &self.sandbox,
        })?;
        if mode.unchecked_allocation_bytes.is_none() && !mode.watches_times {
            return listener::install(&self.listener);
        }
        let program = listener::compile(CompatAbi::OF_THIS_MACHINE, mode);
        listener::install(&program.map_err(std::io::Error::other).at(SandboxStep::Seccomp)?)
    }
}

/// By call number. Calls without an entry are allowed.
type Verdicts = BTreeMap<i64, CallVerdict>;

/// The verdicts that need no arguments, for the calls that every architecture has.
fn fixed_verdicts() -> Result<Verdicts, String> {
    let mut verdicts = Verdicts::new();
    for name in parse_denied_calls(DENIED_CALLS)? {
        if !X86_64_CALLS.contains(&name) {
            let number = call_number(name).ok_or_else(|| format!("unknown call {name}"))?;
            verdicts.insert(number, CallVerdict::Denied);
        }
    }
    // clone3 has its flags in memory, which a filter cannot read. After ENOSYS libc falls back to
    // clone.
    verdicts.insert(libc::SYS_clone3, CallVerdict::Absent);
    // The kernel's answer where kernel.perf_event_paranoid forbids it. Profilers explain that.
    verdicts.insert(libc::SYS_perf_event_open, CallVerdict::NoAccess);
    Ok(verdicts)
}

fn native_verdicts(init_secret: u64) -> Result<Verdicts, String> {
    let mut verdicts = fixed_verdicts()?;
    let x86_64_calls = X86_64_CALLS.into_iter().filter_map(call_number);
    verdicts.extend(x86_64_calls.map(|number| (number, CallVerdict::Denied)));
    for (number, matched, rules) in native_rules(init_secret).map_err(|error| error.to_string())? {
        verdicts.insert(number, compile_argument_rules(number, matched, rules)?);
    }
    Ok(verdicts)
}

/// The common rules, and the exceptions for an init.
fn native_rules(init_secret: u64) -> Result<ArgumentRules, seccompiler::BackendError> {
    let mut rules = argument_rules()?;
    #[cfg(target_arch = "x86_64")]
    rules.push((libc::SYS_mknod, RuleEffect::Deny, device_node_rules(1)?));
    let is_secret = SeccompCondition::new(
        SECRET_INDEX,
        SeccompCmpArgLen::Qword,
        SeccompCmpOp::Eq,
        init_secret,
    )?;
    let by_init = SeccompRule::new(vec![is_secret])?;
    for call in INIT_CALLS {
        match rules.iter_mut().find(|(number, ..)| *number == call) {
            Some((_, _, allowed)) => allowed.push(by_init.clone()),
            None => rules.push((call, RuleEffect::Allow, vec![by_init.clone()])),
        }
    }
    Ok(rules)
}

fn compat_verdicts(abi: CompatAbi) -> Result<Verdicts, String> {
    let mut verdicts = Verdicts::new();
    for (native, verdict) in fixed_verdicts()? {
        verdicts.extend(abi.numbers(native)?.iter().map(|number| (*number, verdict.clone())));
    }
    verdicts.extend(abi.legacy_denied_calls().iter().map(|number| (*number, CallVerdict::Denied)));
    let mut rules = compat_only_rules(abi).map_err(|error| error.to_string())?;
    for (native, matched, common) in argument_rules().map_err(|error| error.to_string())? {
        rules.extend(abi.numbers(native)?.iter().map(|number| (*number, matched, common.clone())));
    }
    for (number, matched, rules) in rules {
        verdicts.insert(number, compile_argument_rules(number, matched, rules)?);
    }
    Ok(verdicts)
}

/// socketcall(2) has the address family in memory, which a filter cannot read. Allowing it to
/// create sockets would open AF_ALG and AF_VSOCK to every action, since 64-bit programs can make
/// 32-bit calls too. socket(2) itself works.
fn compat_only_rules(abi: CompatAbi) -> Result<ArgumentRules, seccompiler::BackendError> {
    let mut rules = vec![(compat::MKNOD, RuleEffect::Deny, device_node_rules(1)?)];
    if let Some(socketcall) = abi.socketcall() {
        let creates_socket = argument_condition(0, SeccompCmpOp::Eq, SOCKETCALL_SOCKET)?;
        rules.push((socketcall, RuleEffect::Absent, vec![SeccompRule::new(vec![creates_socket])?]));
    }
    Ok(rules)
}

fn install_filter(program: &BpfProgram) -> Result<(), StepFailure> {
    if !SecurityLayer::Seccomp.holds() {
        return Ok(());
    }
    seccompiler::apply_filter(program)
        .map_err(|error| StepFailure::new(SandboxStep::Seccomp, libc::EPERM, error.to_string()))
}

/// Makes every denied system call with harmless arguments, and gives the errnos.
#[doc(hidden)]
pub fn denied_call_errnos() -> Vec<(&'static str, i32)> {
    let numbered = parse_denied_calls(DENIED_CALLS).unwrap_or_default().into_iter();
    numbered.filter_map(|name| Some((name, sys::probe_denied_call(call_number(name)?)))).collect()
}

/// Parses the denied calls. A line without a reason is an error.
fn parse_denied_calls(policy: &str) -> Result<Vec<&str>, String> {
    let lines = policy.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| match line.split_once('#') {
            Some((name, reason)) if !reason.trim().is_empty() => Ok(name.trim()),
            _ => Err(format!("no reason: {line}")),
        })
        .collect()
}

/// Compiles the argument rules of one call to a program of its own.
fn compile_argument_rules(
    number: i64,
    matched: RuleEffect,
    rules: Vec<SeccompRule>,
) -> Result<CallVerdict, String> {
    let (allowed, denied) = (SeccompAction::Allow, SeccompAction::Errno(libc::EPERM as u32));
    let (other, matched) = match matched {
        RuleEffect::Deny => (allowed, denied),
        RuleEffect::Allow => (denied, allowed),
        RuleEffect::Absent => (allowed, SeccompAction::Errno(libc::ENOSYS as u32)),
        RuleEffect::Notify => (allowed, SeccompAction::Trace(0)),
    };
    SeccompFilter::new([(number, rules)].into(), other, matched, arch()?)
        .and_then(BpfProgram::try_from)
        .map_err(|error| error.to_string())
        .and_then(bpf::without_arch_check)
        .map(CallVerdict::ByArguments)
}

fn arch() -> Result<TargetArch, String> {
    std::env::consts::ARCH.try_into().map_err(|_| "unknown architecture".to_owned())
}

/// What happens to a call that matches a rule. All others get the opposite.
#[derive(Clone, Copy)]
enum RuleEffect {
    Deny,
    Allow,
    /// ENOSYS.
    Absent,
    /// The call waits for the filter's listener.
    Notify,
}

type ArgumentRules = Vec<(i64, RuleEffect, Vec<SeccompRule>)>;

/// The rules that hold for every process, by native call numbers.
fn argument_rules() -> Result<ArgumentRules, seccompiler::BackendError> {
    let namespaces = NAMESPACES.iter().fold(0, |all, flag| all | *flag as u32 as u64);
    let without =
        |flags| SeccompRule::new(vec![argument_condition(0, SeccompCmpOp::MaskedEq(flags), 0)?]);
    let command =
        |command| SeccompRule::new(vec![argument_condition(1, SeccompCmpOp::Eq, command)?]);
    let in_any_form = |low_bits| {
        SeccompRule::new(vec![argument_condition(1, SeccompCmpOp::MaskedEq(0xffff), low_bits)?])
    };
    let commands =
        TERMINAL_COMMANDS.map(command).into_iter().chain(INODE_COMMANDS.map(in_any_form));
    let commands = commands.collect::<Result<Vec<_>, _>>()?;
    let wide = |index, operator, value| {
        SeccompCondition::new(index, SeccompCmpArgLen::Qword, operator, value)
    };
    // Later actions would have the limits that this one gives to their init.
    let limits_of_init = vec![
        argument_condition(0, SeccompCmpOp::Eq, INIT_PID)?,
        wide(2, SeccompCmpOp::Ne, 0)?, // the new limits, if any
    ];
    let other_bits = SeccompCmpOp::MaskedEq(u64::from(!PERSONALITY_BITS));
    let personality = [
        argument_condition(0, other_bits, 0)?,
        argument_condition(0, SeccompCmpOp::Eq, u64::from(PERSONALITY_QUERY))?,
    ];
    let personality = personality.map(|condition| SeccompRule::new(vec![condition]));
    let personality = personality.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(Vec::from([
        (libc::SYS_clone, RuleEffect::Allow, vec![without(namespaces)?]),
        (libc::SYS_unshare, RuleEffect::Allow, vec![without(namespaces | CLONE_NEWTIME)?]),
        (libc::SYS_ioctl, RuleEffect::Deny, commands),
        (libc::SYS_fcntl, RuleEffect::Deny, vec![command(SET_LIFETIME_HINT)?]),
        (libc::SYS_prlimit64, RuleEffect::Deny, vec![SeccompRule::new(limits_of_init)?]),
        (libc::SYS_personality, RuleEffect::Allow, personality),
        (libc::SYS_socket, RuleEffect::Deny, socket_rules()?),
        (libc::SYS_mknodat, RuleEffect::Deny, device_node_rules(2)?),
    ]))
}

fn socket_rules() -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    let family = SOCKET_FAMILIES
        .iter()
        .map(|known| argument_condition(0, SeccompCmpOp::Ne, *known as u64))
        .collect::<Result<Vec<_>, _>>()?;
    // Of netlink only routing is allowed, by which programs list network interfaces.
    let netlink = vec![
        argument_condition(0, SeccompCmpOp::Eq, libc::AF_NETLINK as u64)?,
        argument_condition(2, SeccompCmpOp::Ne, libc::NETLINK_ROUTE as u64)?,
    ];
    Ok(vec![SeccompRule::new(family)?, SeccompRule::new(netlink)?])
}

fn device_node_rules(mode_index: u8) -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    [libc::S_IFCHR, libc::S_IFBLK]
        .into_iter()
        .map(|kind| {
            let kind_bits = SeccompCmpOp::MaskedEq(u64::from(libc::S_IFMT));
            SeccompRule::new(vec![argument_condition(mode_index, kind_bits, u64::from(kind))?])
        })
        .collect()
}

/// All device nodes but the character device 0, by which a layer of an image deletes a file.
fn real_device_rules(mode_index: u8) -> Result<Vec<SeccompRule>, seccompiler::BackendError> {
    let kind_bits = SeccompCmpOp::MaskedEq(u64::from(libc::S_IFMT));
    let is = |kind| argument_condition(mode_index, kind_bits.clone(), u64::from(kind));
    let is_real = argument_condition(mode_index + 1, SeccompCmpOp::Ne, 0)?;
    Ok(vec![
        SeccompRule::new(vec![is(libc::S_IFCHR)?, is_real])?,
        SeccompRule::new(vec![is(libc::S_IFBLK)?])?,
    ])
}

fn argument_condition(
    index: u8,
    operator: SeccompCmpOp,
    value: u64,
) -> Result<SeccompCondition, seccompiler::BackendError> {
    // The kernel itself uses only the low 32 bits of these arguments.
    SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value)
}

fn call_number(name: &str) -> Option<i64> {
    CALL_NUMBERS.iter().find(|(known, _)| *known == name).map(|(_, number)| *number)
}

/// Numbers of the calls that can be denied by name.
const CALL_NUMBERS: &[(&str, i64)] = &[
    ("acct", libc::SYS_acct),
    ("add_key", libc::SYS_add_key),
    ("adjtimex", libc::SYS_adjtimex),
    ("bpf", libc::SYS_bpf),
    ("chroot", libc::SYS_chroot),
    ("clock_adjtime", libc::SYS_clock_adjtime),
    ("clock_settime", libc::SYS_clock_settime),
    ("delete_module", libc::SYS_delete_module),
    ("fanotify_init", libc::SYS_fanotify_init),
    ("finit_module", libc::SYS_finit_module),
    ("fsconfig", libc::SYS_fsconfig),
    ("fsmount", libc::SYS_fsmount),
    ("fsopen", libc::SYS_fsopen),
    ("fspick", libc::SYS_fspick),
    ("init_module", libc::SYS_init_module),
    ("io_uring_enter", libc::SYS_io_uring_enter),
    ("io_uring_register", libc::SYS_io_uring_register),
    ("io_uring_setup", libc::SYS_io_uring_setup),
    #[cfg(target_arch = "x86_64")]
    ("ioperm", libc::SYS_ioperm),
    #[cfg(target_arch = "x86_64")]
    ("iopl", libc::SYS_iopl),
    ("kcmp", libc::SYS_kcmp),
    ("kexec_file_load", libc::SYS_kexec_file_load),
    ("kexec_load", libc::SYS_kexec_load),
    ("keyctl", libc::SYS_keyctl),
    ("lookup_dcookie", libc::SYS_lookup_dcookie),
    ("mbind", libc::SYS_mbind),
    ("memfd_secret", libc::SYS_memfd_secret),
    ("migrate_pages", libc::SYS_migrate_pages),
    #[cfg(target_arch = "x86_64")]
    ("modify_ldt", libc::SYS_modify_ldt),
    ("mount", libc::SYS_mount),
    ("mount_setattr", libc::SYS_mount_setattr),
    ("move_mount", libc::SYS_move_mount),
    ("move_pages", libc::SYS_move_pages),
    ("name_to_handle_at", libc::SYS_name_to_handle_at),
    ("open_by_handle_at", libc::SYS_open_by_handle_at),
    ("open_tree", libc::SYS_open_tree),
    ("perf_event_open", libc::SYS_perf_event_open),
    ("pidfd_getfd", libc::SYS_pidfd_getfd),
    ("pivot_root", libc::SYS_pivot_root),
    ("process_madvise", libc::SYS_process_madvise),
    ("quotactl", libc::SYS_quotactl),
    ("quotactl_fd", libc::SYS_quotactl_fd),
    ("reboot", libc::SYS_reboot),
    ("request_key", libc::SYS_request_key),
    ("set_mempolicy", libc::SYS_set_mempolicy),
    ("setdomainname", libc::SYS_setdomainname),
    ("sethostname", libc::SYS_sethostname),
    ("setns", libc::SYS_setns),
    ("settimeofday", libc::SYS_settimeofday),
    ("swapoff", libc::SYS_swapoff),
    ("swapon", libc::SYS_swapon),
    #[cfg(target_arch = "x86_64")]
    ("sysfs", libc::SYS_sysfs),
    ("syslog", libc::SYS_syslog),
    ("umount2", libc::SYS_umount2),
    #[cfg(target_arch = "x86_64")]
    ("uselib", libc::SYS_uselib),
    ("userfaultfd", libc::SYS_userfaultfd),
    #[cfg(target_arch = "x86_64")]
    ("ustat", libc::SYS_ustat),
    ("vhangup", libc::SYS_vhangup),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_denied_call_is_known_listed_once_and_has_a_reason() {
        let names = parse_denied_calls(DENIED_CALLS).unwrap();
        let distinct: std::collections::BTreeSet<_> = names.iter().collect();
        assert_eq!(distinct.len(), names.len());
        assert!(
            names.iter().all(|name| call_number(name).is_some() || X86_64_CALLS.contains(name))
        );
        assert!(CALL_NUMBERS.iter().all(|(name, _)| names.contains(name)));
    }

    #[test]
    fn a_line_without_a_reason_is_refused() {
        for line in ["bpf", "bpf #", "bpf # "] {
            assert!(parse_denied_calls(line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn the_filters_are_short_enough_for_the_kernel() {
        let filter = SeccompFilters::compile(SECRET).unwrap();
        assert!(filter.spawner.len() <= 4096);
        assert!(filter.sandbox.len() <= 4096);
    }

    const SECRET: u64 = 0x1234_5678_9ABC_DEF0;
    const NATIVE: u32 = if cfg!(target_arch = "aarch64") { 0xC000_00B7 } else { 0xC000_003E };
    const MIPS: u32 = 0x4000_0008;
    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
    const EPERM: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
    const ENOSYS: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
    const EACCES: u32 = libc::SECCOMP_RET_ERRNO | libc::EACCES as u32;

    /// Gives what the kernel does with two filters: the stricter answer, or else that of the newer
    /// filter.
    fn run_both_filters(
        filter: &SeccompFilters,
        arch: u32,
        number: i64,
        arguments: [u64; 6],
    ) -> u32 {
        let strictness = |answer: &u32| (answer & libc::SECCOMP_RET_ACTION_FULL) as i32;
        let answers = [&filter.sandbox, &filter.spawner]
            .map(|program| run_filter(program, arch, number, arguments));
        answers.into_iter().min_by_key(strictness).unwrap()
    }

    /// Runs a filter as the kernel does. Knows only the instructions that these filters use.
    fn run_filter(program: &BpfProgram, arch: u32, number: i64, arguments: [u64; 6]) -> u32 {
        let mut words = vec![number as u32, arch, 0, 0];
        words.extend(arguments.iter().flat_map(|a| [*a as u32, (*a >> 32) as u32]));
        let (mut at, mut value) = (0_usize, 0_u32);
        loop {
            let step = &program[at];
            at += 1;
            let jump = |taken: bool| usize::from(if taken { step.jt } else { step.jf });
            match step.code {
                0x20 => value = words[step.k as usize / 4],
                0x54 => value &= step.k,
                0x05 => at += step.k as usize,
                0x15 => at += jump(value == step.k),
                0x25 => at += jump(value > step.k),
                0x35 => at += jump(value >= step.k),
                0x06 => return step.k,
                other => panic!("instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn calls_are_judged_by_number_and_argument() {
        let filter = SeccompFilters::compile(SECRET).unwrap();
        let thread = (libc::CLONE_VM | libc::CLONE_FS | libc::CLONE_THREAD) as u64;
        let user = libc::CLONE_NEWUSER as u64;
        let above = 1_u64 << 32;
        let (unix, vsock, netlink) = (libc::AF_UNIX as u64, 40, libc::AF_NETLINK as u64);
        let fixed_addresses = libc::ADDR_NO_RANDOMIZE as u64;
        let (half, ipc) = (SECRET & 0xFFFF_FFFF, libc::CLONE_NEWIPC as u64);
        let cases = [
            (libc::SYS_read, [0; 6], ALLOW),
            (libc::SYS_bpf, [0; 6], EPERM),
            (libc::SYS_clone3, [0; 6], ENOSYS),
            (libc::SYS_perf_event_open, [0; 6], EACCES),
            (libc::SYS_ptrace, [0; 6], ALLOW),
            (libc::SYS_clone, [thread, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_clone, [thread | user, 0, 0, 0, 0, 0], EPERM),
            (libc::SYS_clone, [user | above, 0, 0, 0, 0, 0], EPERM),
            (libc::SYS_unshare, [libc::CLONE_FILES as u64, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_unshare, [0x80, 0, 0, 0, 0, 0], EPERM),
            (libc::SYS_unshare, [ipc, 0, 0, 0, 0, 0], EPERM),
            (libc::SYS_unshare, [ipc, 0, 0, 0, 0, SECRET], ALLOW),
            (libc::SYS_mount, [0, 0, 0, 0, 0, SECRET], ALLOW),
            (libc::SYS_mount, [0, 0, 0, 0, SECRET, half], EPERM),
            (libc::SYS_umount2, [0, 0, 0, 0, 0, SECRET], ALLOW),
            (libc::SYS_umount2, [0, 0, 0, 0, 0, SECRET ^ above], EPERM),
            (libc::SYS_move_mount, [0, 0, 0, 0, 0, SECRET], ALLOW),
            (libc::SYS_open_tree, [0, 0, 0, 0, 0, SECRET], EPERM),
            (libc::SYS_prlimit64, [0, 0, above, 0, 0, 0], ALLOW),
            (libc::SYS_prlimit64, [1, 0, 0, 1, 0, 0], ALLOW),
            (libc::SYS_prlimit64, [1, 0, above, 0, 0, 0], EPERM),
            (libc::SYS_fcntl, [0, libc::F_GETFL as u64, 0, 0, 0, 0], ALLOW),
            (libc::SYS_fcntl, [0, SET_LIFETIME_HINT, 0, 0, 0, 0], EPERM),
            (libc::SYS_ioctl, [0, libc::FS_IOC_SETVERSION, 0, 0, 0, 0], EPERM),
            (libc::SYS_ioctl, [0, 0xc028_660f, 0, 0, 0, 0], EPERM), // EXT4_IOC_MOVE_EXT
            (libc::SYS_ioctl, [0, libc::TIOCSTI, 0, 0, 0, 0], EPERM),
            (libc::SYS_ioctl, [0, libc::TIOCSTI | above, 0, 0, 0, 0], EPERM),
            (libc::SYS_ioctl, [0, libc::TIOCSETD, 0, 0, 0, 0], EPERM),
            (libc::SYS_ioctl, [0, libc::TCGETS, 0, 0, 0, 0], ALLOW),
            (libc::SYS_socket, [unix, 1, 0, 0, 0, 0], ALLOW),
            (libc::SYS_socket, [vsock, 1, 0, 0, 0, 0], EPERM),
            (libc::SYS_socket, [netlink, 3, 0, 0, 0, 0], ALLOW),
            (libc::SYS_socket, [netlink, 3, 9, 0, 0, 0], EPERM),
            (libc::SYS_personality, [0xFFFF_FFFF, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_personality, [fixed_addresses, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_personality, [fixed_addresses | above, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_personality, [0x2_0008, 0, 0, 0, 0, 0], ALLOW),
            (libc::SYS_personality, [0x40_0000, 0, 0, 0, 0, 0], EPERM),
            (libc::SYS_personality, [fixed_addresses | 0x10_0000, 0, 0, 0, 0, 0], EPERM),
            #[cfg(target_arch = "x86_64")]
            (libc::SYS_mknod, [0, u64::from(libc::S_IFIFO), 0, 0, 0, 0], ALLOW),
            #[cfg(target_arch = "x86_64")]
            (libc::SYS_mknod, [0, u64::from(libc::S_IFBLK | 0o600), 0, 0, 0, 0], EPERM),
            (libc::SYS_mknodat, [0, 0, u64::from(libc::S_IFCHR), 0, 0, 0], EPERM),
        ];
        for (number, arguments, answer) in cases {
            let judged = run_both_filters(&filter, NATIVE, number, arguments);
            assert_eq!(judged, answer, "{number} {arguments:x?}");
        }
    }

    #[test]
    fn only_a_long_allocation_waits_for_the_init() {
        let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u64;
        for abi in [CompatAbi::I386, CompatAbi::Arm] {
            let filter = listener::compile(Some(abi), SandboxMode::default()).unwrap();
            for (mode, length, expected) in [
                (0, 1 << 16, ALLOW),
                (0, (1 << 16) + 1, libc::SECCOMP_RET_USER_NOTIF),
                (libc::FALLOC_FL_KEEP_SIZE as u64, 1 << 32, libc::SECCOMP_RET_USER_NOTIF),
                (punch, 1 << 32, ALLOW),
            ] {
                let native = [3, mode, 1 << 40, length, 0, 0];
                let halves = [3, mode, 0, 1 << 8, length & 0xFFFF_FFFF, length >> 32];
                assert_eq!(run_filter(&filter, NATIVE, libc::SYS_fallocate, native), expected);
                assert_eq!(
                    run_filter(&filter, abi.audit_arch(), abi.fallocate(), halves),
                    expected
                );
                assert_eq!(run_filter(&filter, NATIVE, libc::SYS_write, native), ALLOW);
            }
        }
    }

    #[test]
    fn only_a_watched_run_waits_to_set_times() {
        for (watches_times, stopped) in [(false, ALLOW), (true, libc::SECCOMP_RET_USER_NOTIF)] {
            for (abi, utimensat) in [(CompatAbi::I386, 320), (CompatAbi::Arm, 348)] {
                let mode = SandboxMode { watches_times, ..SandboxMode::default() };
                let filter = listener::compile(Some(abi), mode).unwrap();
                for (arch, number, third, expected) in [
                    (NATIVE, libc::SYS_utimensat, 0, ALLOW),
                    (NATIVE, libc::SYS_utimensat, 1 << 32, stopped),
                    (NATIVE, libc::SYS_renameat2, 0, ALLOW),
                    (NATIVE, libc::SYS_unlinkat, 0, ALLOW),
                    (abi.audit_arch(), utimensat, 0, stopped),
                ] {
                    assert_eq!(run_filter(&filter, arch, number, [0, 0, third, 0, 0, 0]), expected);
                }
            }
        }
    }

    #[test]
    fn only_the_listed_calls_are_denied() {
        let filter = SeccompFilters::compile(SECRET).unwrap();
        let named: Vec<_> =
            parse_denied_calls(DENIED_CALLS).unwrap().into_iter().filter_map(call_number).collect();
        // socket(2) with family 0 is denied too.
        let others = [libc::SYS_clone3, libc::SYS_socket, libc::SYS_perf_event_open];
        for number in (0..2000).filter(|number| !others.contains(number)) {
            let answer = if named.contains(&number) { EPERM } else { ALLOW };
            assert_eq!(run_both_filters(&filter, NATIVE, number, [0; 6]), answer, "{number}");
        }
    }

    #[test]
    fn with_namespaces_only_the_calls_that_build_a_sandbox_are_added() {
        let default = SeccompFilters::compile(SECRET).unwrap();
        let mut nested = SeccompFilters::compile(SECRET).unwrap();
        nested.sandbox = nested.sandbox_with_namespaces.clone();
        let arguments = [libc::CLONE_NEWUSER as u64, 0, 0, 0, 0, 0];
        for number in 0..2000 {
            let expected = match SANDBOX_BUILD_CALLS.contains(&number) {
                true if number != libc::SYS_clone3 => ALLOW,
                _ => run_both_filters(&default, NATIVE, number, arguments),
            };
            assert_eq!(run_both_filters(&nested, NATIVE, number, arguments), expected, "{number}");
        }
    }

    #[test]
    fn containers_may_create_whiteouts_and_no_other_device() {
        let [default, mut nested, mut containers] =
            [(); 3].map(|()| SeccompFilters::compile(SECRET).unwrap());
        nested.sandbox = nested.sandbox_with_namespaces.clone();
        containers.sandbox = containers.sandbox_with_containers.clone();
        for (kind, device, expected) in [
            (libc::S_IFCHR, 0, [EPERM, EPERM, ALLOW]),
            (libc::S_IFCHR, 0x101, [EPERM; 3]),
            (libc::S_IFBLK, 0, [EPERM; 3]),
            (libc::S_IFIFO, 0, [ALLOW; 3]),
        ] {
            let arguments = [0, 0, kind.into(), device, 0, 0];
            let judge = |filter| run_both_filters(filter, NATIVE, libc::SYS_mknodat, arguments);
            assert_eq!([&default, &nested, &containers].map(judge), expected);
        }
        for number in 0..2000 {
            let expected = match KEYRING_CALLS.contains(&number) {
                true => ENOSYS,
                false => run_both_filters(&nested, NATIVE, number, [0; 6]),
            };
            assert_eq!(run_both_filters(&containers, NATIVE, number, [0; 6]), expected, "{number}");
        }
    }

    #[test]
    fn calls_of_other_architectures_are_refused() {
        let filter = SeccompFilters::compile(SECRET).unwrap();
        let x32 = 0x4000_0000;
        assert_eq!(run_both_filters(&filter, NATIVE, x32 | libc::SYS_read, [0; 6]), ENOSYS);
        assert_eq!(run_both_filters(&filter, NATIVE, x32 | libc::SYS_bpf, [0; 6]), ENOSYS);
        assert_eq!(run_both_filters(&filter, NATIVE, 0xFFFF_FFFF, [0; 6]), ENOSYS);
        let killed = libc::SECCOMP_RET_KILL_PROCESS;
        assert_eq!(run_both_filters(&filter, MIPS, 3, [0; 6]), killed);
    }

    /// Both ABIs are checked on any machine.
    #[test]
    fn calls_of_32_bit_programs_are_judged_like_native_ones() {
        let values = [0, 1, 16, 40, 0x80, 0x1000_0000, 0x40_0000, 0x2000, 0x6000, 1036];
        let values = values.into_iter().chain(TERMINAL_COMMANDS).chain(INODE_COMMANDS);
        let mut samples = vec![[1, 0, 1, 0, 0, 0], [16, 3, 9, 0, 0, 0]];
        samples.extend(values.flat_map(|v| [[v, 0, 0, 0, 0, 0], [0, v, v, 0, 0, 0]]));
        for abi in [CompatAbi::I386, CompatAbi::Arm] {
            let filter = SeccompFilters::compile_with(SECRET, Some(abi)).unwrap();
            let judge =
                |number, arguments| run_both_filters(&filter, abi.audit_arch(), number, arguments);
            let mut restricted = vec![compat::MKNOD];
            for native in 0..2000 {
                for &number in abi.numbers(native).unwrap_or_default() {
                    restricted.push(number);
                    for &(mut arguments) in &samples {
                        let expected = run_both_filters(&filter, NATIVE, native, arguments);
                        // The secret of an init opens nothing here.
                        arguments[usize::from(SECRET_INDEX)] = SECRET;
                        assert_eq!(judge(number, arguments), expected, "{abi:?} {number}");
                    }
                }
            }
            // ARM has calls of its own from 0xf0000 on, such as set_tls.
            for number in (0..2000).chain([0xf_0005]).filter(|one| !restricted.contains(one)) {
                let is_denied = abi.legacy_denied_calls().contains(&number);
                assert_eq!(
                    judge(number, [0; 6]),
                    if is_denied { EPERM } else { ALLOW },
                    "{number}"
                );
            }
            assert_eq!(judge(compat::MKNOD, [0, libc::S_IFCHR.into(), 0, 0, 0, 0]), EPERM);
            assert_eq!(judge(compat::MKNOD, [0, libc::S_IFIFO.into(), 0, 0, 0, 0]), ALLOW);
        }
    }
}
