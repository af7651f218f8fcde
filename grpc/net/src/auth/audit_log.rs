//! The audit log: one line for each write to the action cache, for each refused write or deletion,
//! and for each use of the `admin` permission. A thread writes the file, so that data cores never
//! wait for the disk.

use crate::auth::{caller::Caller, caller_limits::ClientConnection};
use anyhow::Context;
use base::{log_limiter::LogLimiter, text::escape_controls};
use config::AuditTarget;
use std::{
    fs::{File, OpenOptions},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, TrySendError, sync_channel},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

/// Lines that wait for the disk. The node drops further lines and counts them.
const LINES_WAITING_MAX: usize = 65_536;
/// Refusals of unauthenticated callers that are recorded in one window. Anyone who reaches the port
/// can cause them, and must neither fill the disk nor displace the lines of known callers.
const UNAUTHENTICATED_LINES_MAX: u64 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// A use of a permission, successful or not.
#[derive(Clone, Copy, Debug)]
pub struct AuditEntry<'a> {
    /// The method without its service.
    pub method: &'a str,
    pub instance: Option<&'a str>,
    /// The digest of an action.
    pub digest: Option<&'a str>,
    /// `ok`, or the error.
    pub outcome: &'a str,
}

/// The name of a gRPC method, among the extensions of a call that may upload blobs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AuditedMethod(pub(crate) &'static str);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditLog {
    destination: Option<AuditDestination>,
    lost: Arc<AtomicU64>,
    unauthenticated_lines: Arc<LogLimiter>,
    started: Instant,
}

#[derive(Clone)]
enum AuditDestination {
    NodeLog,
    File(SyncSender<AuditWriterMessage>),
}

enum AuditWriterMessage {
    Line(String),
    /// Open the file again: logrotate may have renamed it.
    Reopen,
}

/// The receiving side, until its thread starts.
pub(crate) struct AuditWriter {
    path: PathBuf,
    lines: Receiver<AuditWriterMessage>,
    lost: Arc<AtomicU64>,
}

impl AuditLog {
    pub(crate) fn new(destination: &AuditTarget) -> (Self, Option<AuditWriter>) {
        let lost: Arc<AtomicU64> = Arc::default();
        let (destination, writer) = match destination {
            AuditTarget::Nowhere => (None, None),
            AuditTarget::Log => (Some(AuditDestination::NodeLog), None),
            AuditTarget::File(path) => {
                let (sender, lines) = sync_channel(LINES_WAITING_MAX);
                let writer = AuditWriter { path: path.clone(), lines, lost: lost.clone() };
                (Some(AuditDestination::File(sender)), Some(writer))
            }
        };
        let unauthenticated_lines = Arc::new(LogLimiter::new(UNAUTHENTICATED_LINES_MAX, WINDOW));
        (Self { destination, lost, unauthenticated_lines, started: Instant::now() }, writer)
    }

    /// Adds a line. `caller` is `None` if the credentials of the request were not accepted.
    pub(crate) fn record(
        &self,
        caller: Option<&Caller>,
        connection: Option<&ClientConnection>,
        entry: AuditEntry<'_>,
    ) {
        let Some(destination) = &self.destination else { return };
        let AuditEntry { method, instance, digest, outcome } = entry;
        let now = SystemTime::now();
        let mut omitted = None;
        if outcome != "ok" && caller.is_none_or(Caller::is_anonymous) {
            let Some(count) = self.unauthenticated_lines.admit(self.started.elapsed()) else {
                return;
            };
            omitted = Some(count).filter(|count| *count > 0);
        }
        let who = caller.map_or_else(|| "unknown".to_owned(), ToString::to_string);
        let client = connection
            .and_then(|connection| connection.client_address)
            .map(|client| client.to_string());
        match destination {
            AuditDestination::NodeLog => tracing::info!(
                target: "audit",
                who = %who,
                from = client,
                method,
                instance,
                digest,
                outcome,
                omitted,
                "audit"
            ),
            AuditDestination::File(sender) => {
                let time = humantime::format_rfc3339_millis(now).to_string();
                let mut line = serde_json::json!({
                    "time": time, "who": who, "from": client, "method": method,
                    "instance": instance, "digest": digest, "outcome": outcome,
                });
                if let Some(omitted) = omitted {
                    line["omitted"] = omitted.into();
                }
                let line = escape_controls(&format!("{line}\n")).into_owned();
                if let Err(refused) = sender.try_send(AuditWriterMessage::Line(line)) {
                    self.count_lost_line(&refused);
                }
            }
        }
    }

    fn count_lost_line(&self, error: &TrySendError<AuditWriterMessage>) {
        let count_before = self.lost.fetch_add(1, Ordering::Relaxed);
        // Logs fewer and fewer of these errors: a full disk must not fill the node's log.
        if (count_before + 1).is_power_of_two() {
            let is_full = matches!(error, TrySendError::Full(_));
            tracing::error!(lost = count_before + 1, is_full, "audit log lines were dropped");
        }
    }

    pub(crate) fn reopen(&self) {
        if let Some(AuditDestination::File(sender)) = &self.destination {
            // If the queue is full, the next SIGHUP reopens the file.
            let _ = sender.try_send(AuditWriterMessage::Reopen);
        }
    }

    pub(crate) fn lost_lines(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

impl AuditWriter {
    /// Starts the thread. It inherits the CPUs of the calling thread.
    ///
    /// # Errors
    /// Where the file can't be opened.
    pub(crate) fn start(self) -> anyhow::Result<()> {
        let Self { path, lines, lost } = self;
        let mut file = open_audit_file(&path)?;
        let run = move || {
            while let Ok(line) = lines.recv() {
                let result = match line {
                    AuditWriterMessage::Line(text) => {
                        file.write_all(text.as_bytes()).map_err(Into::into)
                    }
                    AuditWriterMessage::Reopen => {
                        open_audit_file(&path).map(|new_file| file = new_file)
                    }
                };
                if let Err(error) = result {
                    let error = format!("{error:#}");
                    tracing::error!(file = %path.display(), error, "can't write the audit log");
                    lost.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        thread::Builder::new().name("audit".to_owned()).spawn(run)?;
        Ok(())
    }
}

/// Opens the file to append to it. Only its owner can read a new file.
fn open_audit_file(path: &Path) -> anyhow::Result<File> {
    let opened = OpenOptions::new().create(true).append(true).mode(0o600).open(path);
    opened.with_context(|| format!("auth.audit: can't write {}", path.display()))
}
