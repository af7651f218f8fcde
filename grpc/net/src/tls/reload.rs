//! Reads the certificates again when their files change or on SIGHUP. The old ones stay in use if
//! the new ones are invalid.

use crate::tls::{TlsConfigs, certificate_files::CertificateFiles, file_changes::FileWatcher};
use protocol::pem_files::{CertificateFileError, shown};
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{signal::unix::Signal, sync::watch, time::sleep};

/// The node warns this long before its certificate expires.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Replaces the certificates of a running node.
pub struct CertificateReload {
    files: CertificateFiles,
    watcher: FileWatcher,
    current: watch::Sender<Arc<TlsConfigs>>,
    warned_at: Option<SystemTime>,
}

impl CertificateReload {
    pub fn new(
        files: CertificateFiles,
        watcher: FileWatcher,
        current: watch::Sender<Arc<TlsConfigs>>,
    ) -> Self {
        Self { files, watcher, current, warned_at: None }
    }

    /// Runs on the control core, and reads the files there: they are small.
    pub async fn run(mut self, mut hangups: Signal) {
        loop {
            self.warn_before_expiry(SystemTime::now());
            tokio::select! {
                () = self.watcher.changed(&mut hangups) => self.reload(SystemTime::now()),
                () = sleep(EXPIRY_CHECK_INTERVAL) => {}
            }
        }
    }

    pub fn reload(&mut self, now: SystemTime) {
        match self.load_and_replace(now) {
            Ok(expires) => tracing::info!(ends = shown(expires), "reloaded the certificates"),
            Err(error) => {
                tracing::error!(
                    %error,
                    "keeping the previous certificates: the new ones are invalid"
                );
            }
        }
    }

    fn load_and_replace(&mut self, now: SystemTime) -> Result<SystemTime, CertificateFileError> {
        let configs = self.files.load(now)?;
        let expires = configs.expires;
        self.warned_at = None;
        self.current.send_replace(Arc::new(configs));
        Ok(expires)
    }

    /// Warns once a day if the certificate expires soon or has expired.
    fn warn_before_expiry(&mut self, now: SystemTime) {
        let expires = self.current.borrow().expires;
        let since = |then: SystemTime| now.duration_since(then).unwrap_or_default();
        let left = expires.duration_since(now).unwrap_or_default();
        if left > EXPIRY_WARNING
            || self.warned_at.is_some_and(|warned| since(warned) < EXPIRY_WARNING_INTERVAL)
        {
            return;
        }
        self.warned_at = Some(now);
        tracing::warn!(
            ends = shown(expires),
            "this node's certificate expires soon: renew it, with `ringforge renew` if \
             `ringforge init` issued it"
        );
    }
}
