//! Signals that stop `ringforge run`. A signal that the parent process has set to be ignored stays
//! ignored, as `nohup` and background jobs need it.

use std::io;

/// Waits for a signal and returns its number. Without a call to this, signals end the process.
///
/// # Errors
/// The system refuses the handler.
#[cfg(unix)]
pub(crate) async fn wait_for_signal() -> io::Result<u8> {
    use futures_util::{StreamExt, stream::FuturesUnordered};
    use tokio::signal::unix::{SignalKind, signal};
    // macOS has no such file. There SIGHUP gets no handler, so that `nohup` works.
    let ignored =
        std::fs::read_to_string("/proc/self/status").map_or(1, |status| ignored_signals(&status));
    let coming = FuturesUnordered::new();
    for (number, kind) in
        [(1, SignalKind::hangup()), (2, SignalKind::interrupt()), (15, SignalKind::terminate())]
    {
        if ignored & (1 << (number - 1)) == 0 {
            let mut signal = signal(kind)?;
            coming.push(async move {
                signal.recv().await;
                number
            });
        }
    }
    match { coming }.next().await {
        Some(number) => Ok(number),
        None => std::future::pending().await,
    }
}

/// Waits for Ctrl-C, and returns the number of SIGINT.
#[cfg(windows)]
pub(crate) async fn wait_for_signal() -> io::Result<u8> {
    tokio::signal::ctrl_c().await.map(|()| 2)
}

/// The set of ignored signals, from the text of `/proc/PID/status`.
#[cfg(unix)]
fn ignored_signals(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    line.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_ignored_is_read() {
        assert_eq!(ignored_signals("Name:\tx\nSigBlk:\t0001\nSigIgn:\t0000000000001003\n"), 0x1003);
        assert_eq!(ignored_signals("Name:\tx\n"), 0);
    }
}
