//! Metrics of the node itself: process, connections, certificate, callers, settings, traces.

use crate::{
    http::health::Readiness,
    metrics::{Collector, exposition::MetricsPage},
};
use base::{clock::since_epoch, trace::TraceCounts};
use net::{
    auth::{Authenticator, DENIAL_REASONS},
    tls::Tls,
    traces::Traces,
    transport::ConnectionBalancer,
};
use rustix::process::{Resource, getrlimit};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::SystemTime,
};

/// Reads the numbers of this process from the kernel. A number that can't be read is left out.
pub struct ProcessCollector {
    started: SystemTime,
}

impl ProcessCollector {
    pub fn started_now() -> Self {
        Self { started: SystemTime::now() }
    }
}

impl Collector for ProcessCollector {
    fn collect(&self, page: &mut MetricsPage) {
        page.gauge("ringforge_build_info", 1.0)
            .labels(&[("version", env!("CARGO_PKG_VERSION"))])
            .help("Always 1; labeled with the version.");
        let started = since_epoch(self.started);
        page.gauge("ringforge_start_time_seconds", started)
            .help("Node start time, in Unix seconds.");
        if let Some(open) = open_files() {
            page.gauge("ringforge_process_open_fds", open).help("Open file descriptors.");
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            page.gauge("ringforge_process_max_fds", limit).help("Limit on open file descriptors.");
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        if let Some(kilobytes) = status_field(&status, "VmRSS:") {
            page.gauge("ringforge_process_resident_memory_bytes", kilobytes.saturating_mul(1024))
                .help("Resident memory.");
        }
        if let Some(threads) = status_field(&status, "Threads:") {
            page.gauge("ringforge_process_threads", threads).help("Threads.");
        }
        page.counter("ringforge_shared_lock_seconds_total", base::shared_lock::total_held_time())
            .help("Time under the locks that requests of all cores share.");
    }
}

impl Collector for tokio::sync::watch::Receiver<Readiness> {
    fn collect(&self, page: &mut MetricsPage) {
        page.gauge("ringforge_disk_stalled", *self.borrow() == Readiness::Stalled)
            .help("1 while the node is unready because disks hang or have failed.");
    }
}

/// Since Linux 6.2 the size of the directory is the number of descriptors. Before, it is 0.
fn open_files() -> Option<u64> {
    let directory = "/proc/self/fd";
    match fs::metadata(directory).ok()?.len() {
        0 => Some(fs::read_dir(directory).ok()?.count() as u64),
        open => Some(open),
    }
}

/// The first number of a line of `/proc/self/status`.
fn status_field(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

impl Collector for ConnectionBalancer {
    fn collect(&self, page: &mut MetricsPage) {
        let counts = self.counts();
        page.gauge("ringforge_connections", counts.open).help("Open client connections.");
        page.gauge("ringforge_connections_max", counts.open_max)
            .help("Limit on open client connections.");
        page.counter("ringforge_connections_accepted_total", counts.accepted)
            .help("Accepted client connections.");
        page.counter("ringforge_connections_refused_total", counts.refused)
            .help("Client connections refused because too many were open.");
        page.counter("ringforge_connections_strange_total", counts.handshake_failures)
            .help("Client connections refused for a TLS mismatch, bad certificate or wrong port.");
    }
}

impl Collector for Tls {
    fn collect(&self, page: &mut MetricsPage) {
        let expires = since_epoch(self.current_configs().expires);
        page.gauge("ringforge_certificate_expiry_timestamp_seconds", expires)
            .help("Expiry of the node's certificate, in Unix seconds.");
    }
}

impl Collector for Authenticator {
    fn collect(&self, page: &mut MetricsPage) {
        let counts = self.counts();
        for (reason, count) in DENIAL_REASONS.iter().zip(counts.denied) {
            page.counter("ringforge_denied_total", count)
                .labels(&[("reason", reason)])
                .help("Requests denied by authentication, permissions or caller limits.");
        }
        page.gauge("ringforge_callers", counts.callers)
            .help("Callers tracked for per-caller limits.");
        page.counter("ringforge_audit_lost_total", counts.audit_lines_lost)
            .help("Dropped audit log lines.");
    }
}

/// How often the settings were read again, by result. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct SettingsReloads(Arc<ReloadCounts>);

#[derive(Debug, Default)]
struct ReloadCounts {
    applied: AtomicU64,
    unchanged: AtomicU64,
    refused: AtomicU64,
    restart_needed: AtomicUsize,
}

impl SettingsReloads {
    /// Settings have changed; `restart_needed` of them count after a restart only.
    pub fn count_applied(&self, restart_needed: usize) {
        self.0.applied.fetch_add(1, Ordering::Relaxed);
        self.0.restart_needed.store(restart_needed, Ordering::Relaxed);
    }

    pub fn count_unchanged(&self) {
        self.0.unchanged.fetch_add(1, Ordering::Relaxed);
        self.0.restart_needed.store(0, Ordering::Relaxed);
    }

    pub fn count_refused(&self) {
        self.0.refused.fetch_add(1, Ordering::Relaxed);
    }
}

impl Collector for SettingsReloads {
    fn collect(&self, page: &mut MetricsPage) {
        let ReloadCounts { applied, unchanged, refused, restart_needed } = &*self.0;
        for (result, count) in
            [("applied", applied), ("unchanged", unchanged), ("refused", refused)]
        {
            page.counter("ringforge_config_reloads_total", count.load(Ordering::Relaxed))
                .labels(&[("result", result)])
                .help("Configuration reloads, by outcome.");
        }
        page.gauge("ringforge_config_restart_needed", restart_needed.load(Ordering::Relaxed))
            .help("Changed settings that need a restart.");
    }
}

impl Collector for Traces {
    fn collect(&self, page: &mut MetricsPage) {
        let TraceCounts { recorded, dropped } = self.tracer.counts();
        let counts = &*self.export_counts;
        page.counter("ringforge_trace_spans_total", recorded).help("Recorded spans.");
        page.counter("ringforge_trace_spans_exported_total", counts.sent.load(Ordering::Relaxed))
            .help("Spans that the collector accepted.");
        for (reason, count) in [
            ("buffer", dropped),
            ("queue", counts.dropped.load(Ordering::Relaxed)),
            ("refused", counts.refused.load(Ordering::Relaxed)),
        ] {
            page.counter("ringforge_trace_spans_dropped_total", count)
                .labels(&[("reason", reason)])
                .help("Dropped spans.");
        }
        page.counter(
            "ringforge_trace_export_retries_total",
            counts.retries.load(Ordering::Relaxed),
        )
        .help("Retried requests to the collector.");
        page.gauge("ringforge_trace_spans_waiting", counts.waiting.load(Ordering::Relaxed))
            .help("Spans queued for the collector.");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_fields_are_found_by_name() {
        let status = "Name:\tVmRSS: 7\nVmHWM:\t  99 kB\nVmRSS:\t  1234 kB\nThreads:\tmany\n";
        assert_eq!(status_field(status, "VmRSS:"), Some(1234));
        assert_eq!(status_field(status, "Threads:"), None);
        assert_eq!(status_field(status, "VmSwap:"), None);
        assert!(open_files().unwrap() >= 3);
    }
}
