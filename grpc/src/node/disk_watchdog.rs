//! Detects a disk that has stopped responding, such as a lost network volume. The process and its
//! gossip live on in that case, so nothing else would notice.
//!
//! A thread overwrites one byte of `DATA/PROBE` and syncs it, every two seconds. The disk is
//! stalled while that takes longer than `server.stall_timeout`.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use tokio::sync::watch;

/// The time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout is counted in steps, so that a pause of the whole process does not use it up.
const TIMEOUT_STEPS: u32 = 10;

/// Starts to probe the disk of `directory`. The future logs changes and publishes them to
/// `stalled`.
///
/// # Errors
/// The thread can't be started.
pub(crate) fn watch_disk(
    directory: &Path,
    timeout: Duration,
    stalled: watch::Sender<bool>,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let (probe, probes) = watch::channel(false);
    let path = directory.join("PROBE");
    if !timeout.is_zero() {
        // Creates the file before clients can fill the disk.
        write_probe(&path);
        thread::Builder::new()
            .name("disk-probe".to_owned())
            .spawn(move || run_probes(&path, &probe))?;
    }
    Ok(judge_probes(directory.to_owned(), probes, timeout, stalled))
}

/// `probe` is true while a probe is in progress.
fn run_probes(path: &Path, probe: &watch::Sender<bool>) {
    loop {
        thread::sleep(PROBE_INTERVAL);
        if probe.send(true).is_err() {
            return;
        }
        write_probe(path);
        probe.send_replace(false);
    }
}

fn write_probe(path: &Path) {
    let file = File::options().create(true).write(true).truncate(false).open(path);
    // An error is a response. A full disk, for one, still serves reads.
    if let Err(error) = file.and_then(|file| file.write_all_at(b"\n", 0).and(file.sync_data())) {
        tracing::debug!(%error, "can't write the disk probe");
    }
}

async fn judge_probes(
    directory: PathBuf,
    mut probes: watch::Receiver<bool>,
    timeout: Duration,
    stalled: watch::Sender<bool>,
) {
    let directory = directory.display();
    while probes.wait_for(|is_running| *is_running).await.is_ok() {
        let late = async {
            for _ in 0..TIMEOUT_STEPS {
                tokio::time::sleep(timeout / TIMEOUT_STEPS).await;
            }
        };
        tokio::select! {
            biased;
            _ = probes.changed() => continue,
            () = late => {}
        }
        tracing::error!(
            %directory,
            ?timeout,
            "the disk is stalled (server.stall_timeout); this node is not ready until it responds"
        );
        stalled.send_replace(true);
        if probes.changed().await.is_ok() {
            tracing::info!(%directory, "the disk responds again");
            stalled.send_replace(false);
        }
    }
}
