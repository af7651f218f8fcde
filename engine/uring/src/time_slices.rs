//! Shorter time slices for threads that should run soon after they wake up.

#![expect(unsafe_code, reason = "no crate of system calls wraps sched_setattr(2)")]

use std::time::Duration;

/// Time slice for threads that only pass messages on. The scheduler's default is 0.7 to 2.8 ms.
const SHORT_TIME_SLICE: Duration = Duration::from_micros(500);

/// Gives the calling thread shorter time slices than other threads have. The scheduler then runs it
/// sooner after it wakes up. Use it for threads that only pass messages on. Threads and processes
/// that it starts from here on have default slices and no negative niceness.
///
/// This only saves time. It has no effect before Linux 6.12, where sched_setattr(2) is forbidden,
/// and for threads of a real-time class.
pub fn request_short_time_slices() {
    // SAFETY: a sched_attr consists of numbers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>();
    // SAFETY: the kernel writes at most `size` bytes into the live sched_attr.
    let read = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    if read == -1 || attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return;
    }
    attributes.sched_runtime = SHORT_TIME_SLICE.as_nanos() as u64;
    attributes.sched_flags |= libc::SCHED_FLAG_RESET_ON_FORK as u64;
    // SAFETY: the kernel reads as many bytes of the live sched_attr as its `size` field says.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, process::Command, thread};

    /// Gives the time slice in nanoseconds from the text of /proc/PID/sched.
    fn slice(text: &str) -> Option<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix("se.slice"))?;
        line.trim_start_matches([' ', ':']).parse().ok()
    }

    #[test]
    fn short_time_slices_apply_to_one_thread() {
        let own = || slice(&fs::read_to_string("/proc/thread-self/sched").unwrap());
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>().unwrap());
        let is_known = (numbers.next(), numbers.next()) >= (Some(6), Some(12));
        let before = own();
        let taken = thread::spawn(move || {
            request_short_time_slices();
            let started = Command::new("cat").arg("/proc/self/sched").output().unwrap();
            (own(), slice(&String::from_utf8(started.stdout).unwrap()))
        });
        let expected = if is_known { Some(500_000) } else { before };
        assert_eq!(taken.join().unwrap(), (expected, before));
        assert_eq!(own(), before);
    }
}
