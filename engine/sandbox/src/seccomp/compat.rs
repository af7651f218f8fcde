//! The system call numbers of 32-bit programs: i386 on x86-64, and ARM (EABI) on arm64. The kernel
//! numbers these calls differently, and has several variants of some. Source:
//! `arch/x86/entry/syscalls/syscall_32.tbl` and `arch/arm/tools/syscall.tbl`.

use nix::libc;

/// A 32-bit ABI that a 64-bit kernel also serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompatAbi {
    I386,
    Arm,
}

/// mknod(2) in both ABIs. arm64 itself does not have it.
pub(super) const MKNOD: i64 = 14;

impl CompatAbi {
    pub(super) const OF_THIS_MACHINE: Option<Self> = if cfg!(target_arch = "x86_64") {
        Some(Self::I386)
    } else if cfg!(target_arch = "aarch64") {
        Some(Self::Arm)
    } else {
        None
    };

    /// The architecture as the kernel's audit subsystem numbers it.
    pub(super) fn audit_arch(self) -> u32 {
        const LITTLE_ENDIAN: u32 = 0x4000_0000;
        LITTLE_ENDIAN | u32::from(if self == Self::I386 { libc::EM_386 } else { libc::EM_ARM })
    }

    /// The calls that do what a native call does.
    ///
    /// # Errors
    /// The table lacks the call. No filter is built then, so that none has a gap.
    pub(super) fn numbers(self, native: i64) -> Result<&'static [i64], String> {
        let row = CALLS.iter().find(|(known, ..)| *known == native);
        let (_, i386, arm) = row.ok_or_else(|| format!("call {native} has no 32-bit numbers"))?;
        Ok(if self == Self::I386 { i386 } else { arm })
    }

    /// Denied calls that not every 64-bit ABI has.
    pub(super) const fn legacy_denied_calls(self) -> &'static [i64] {
        match self {
            Self::I386 => &[
                101, // ioperm
                110, // iopl
                123, // modify_ldt
                135, // sysfs
                86,  // uselib
                62,  // ustat
                113, // vm86old
                166, // vm86
            ],
            Self::Arm => &[
                135, // sysfs
                86,  // uselib
                62,  // ustat
            ],
        }
    }

    /// fallocate(2), whose arguments are not at their native positions.
    pub(super) const fn fallocate(self) -> i64 {
        match self {
            Self::I386 => 324,
            Self::Arm => 352,
        }
    }

    /// All forms of utime(2).
    pub(super) const fn file_time_calls(self) -> &'static [i64] {
        match self {
            Self::I386 => &[30, 271, 299, 320, 412],
            Self::Arm => &[269, 326, 348, 412],
        }
    }

    /// socketcall(2), which multiplexes all socket calls. The other multiplexer, ipc(2), needs no
    /// rule: every System V IPC call is allowed.
    pub(super) fn socketcall(self) -> Option<i64> {
        (self == Self::I386).then_some(102)
    }
}

/// Each call that a filter restricts: its native number, and its numbers on i386 and on ARM. The
/// arguments that rules examine are at the same positions in all of them.
const CALLS: &[(i64, &[i64], &[i64])] = &[
    (libc::SYS_acct, &[51], &[51]),
    (libc::SYS_add_key, &[286], &[309]),
    (libc::SYS_adjtimex, &[124], &[124]),
    (libc::SYS_bpf, &[357], &[386]),
    (libc::SYS_chroot, &[61], &[61]),
    (libc::SYS_clock_adjtime, &[343, 405], &[372, 405]), // and clock_adjtime64
    (libc::SYS_clock_settime, &[264, 404], &[262, 404]), // and clock_settime64
    (libc::SYS_clone, &[120], &[120]),
    (libc::SYS_clone3, &[435], &[435]),
    (libc::SYS_delete_module, &[129], &[129]),
    (libc::SYS_fanotify_init, &[338], &[367]),
    (libc::SYS_fcntl, &[55, 221], &[55, 221]), // and fcntl64
    (libc::SYS_finit_module, &[350], &[379]),
    (libc::SYS_fsconfig, &[431], &[431]),
    (libc::SYS_fsmount, &[432], &[432]),
    (libc::SYS_fsopen, &[430], &[430]),
    (libc::SYS_fspick, &[433], &[433]),
    (libc::SYS_init_module, &[128], &[128]),
    (libc::SYS_io_uring_enter, &[426], &[426]),
    (libc::SYS_io_uring_register, &[427], &[427]),
    (libc::SYS_io_uring_setup, &[425], &[425]),
    (libc::SYS_ioctl, &[54], &[54]),
    (libc::SYS_kcmp, &[349], &[378]),
    (libc::SYS_kexec_file_load, &[], &[401]),
    (libc::SYS_kexec_load, &[283], &[347]),
    (libc::SYS_keyctl, &[288], &[311]),
    (libc::SYS_lookup_dcookie, &[253], &[249]),
    (libc::SYS_mbind, &[274], &[319]),
    (libc::SYS_memfd_secret, &[447], &[447]),
    (libc::SYS_migrate_pages, &[294], &[400]),
    (libc::SYS_mknodat, &[297], &[324]),
    (libc::SYS_mount, &[21], &[21]),
    (libc::SYS_mount_setattr, &[442], &[442]),
    (libc::SYS_move_mount, &[429], &[429]),
    (libc::SYS_move_pages, &[317], &[344]),
    (libc::SYS_name_to_handle_at, &[341], &[370]),
    (libc::SYS_open_by_handle_at, &[342], &[371]),
    (libc::SYS_open_tree, &[428], &[428]),
    (libc::SYS_perf_event_open, &[336], &[364]),
    (libc::SYS_personality, &[136], &[136]),
    (libc::SYS_pidfd_getfd, &[438], &[438]),
    (libc::SYS_pivot_root, &[217], &[218]),
    (libc::SYS_prlimit64, &[340], &[369]),
    (libc::SYS_process_madvise, &[440], &[440]),
    (libc::SYS_quotactl, &[131], &[131]),
    (libc::SYS_quotactl_fd, &[443], &[443]),
    (libc::SYS_reboot, &[88], &[88]),
    (libc::SYS_request_key, &[287], &[310]),
    (libc::SYS_set_mempolicy, &[276], &[321]),
    (libc::SYS_setdomainname, &[121], &[121]),
    (libc::SYS_sethostname, &[74], &[74]),
    (libc::SYS_setns, &[346], &[375]),
    (libc::SYS_settimeofday, &[79, 25], &[79]), // and stime
    (libc::SYS_socket, &[359], &[281]),
    (libc::SYS_swapoff, &[115], &[115]),
    (libc::SYS_swapon, &[87], &[87]),
    (libc::SYS_syslog, &[103], &[103]),
    (libc::SYS_umount2, &[52, 22], &[52]), // and umount
    (libc::SYS_unshare, &[310], &[337]),
    (libc::SYS_userfaultfd, &[374], &[388]),
    (libc::SYS_vhangup, &[111], &[111]),
];
