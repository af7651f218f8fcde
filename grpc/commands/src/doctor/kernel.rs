//! Checks the kernel: version, io_uring, clock, TCP congestion control and huge pages.

use crate::doctor::add_result;
use base::clock::since_epoch;
use client::doctor::findings::Findings;
use config::IoBackendSetting;
use node::check::io_backend;
use runtime::ring_file::kernel_version;
use std::{fs, time::SystemTime};

/// The first Linux that has the system calls that the store and io_uring backend use.
const LINUX_MIN: (u32, u32) = (5, 8);
/// A clock before 2025 was never set; in seconds since 1970.
const CLOCK_MIN: u64 = 1_735_689_600;

pub(crate) fn check(findings: &mut Findings) {
    check_version(findings);
    check_clock(findings);
    check_congestion_control(findings);
    report_huge_pages(findings);
}

fn check_version(findings: &mut Findings) {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy().into_owned();
    let text = format!("Linux {release} on {}", uname.machine().to_string_lossy());
    match kernel_version(&release) {
        Some(numbers) if numbers < LINUX_MIN => {
            let (major, minor) = LINUX_MIN;
            findings.error("kernel", text, &format!("run on Linux {major}.{minor} or newer"));
        }
        _ => findings.ok("kernel", text),
    }
}

/// An obstacle to io_uring is an error only if the node may not fall back to epoll.
pub(crate) fn check_io_backend(findings: &mut Findings, setting: IoBackendSetting) {
    if setting == IoBackendSetting::Epoll {
        return findings.ok("io_uring", io_backend::EPOLL_CONFIGURED);
    }
    let memlock = io_backend::raise_memlock_limit();
    for (topic, result) in [("io_uring", io_backend::check_io_uring()), ("memlock", memlock)] {
        match result {
            Err(problem) if setting == IoBackendSetting::Auto => {
                let problem = io_backend::with_fallback(problem);
                findings.warning(topic, problem.what, &problem.remedy);
            }
            result => add_result(findings, topic, result.map_err(io_backend::without_fallback)),
        }
    }
}

/// Certificates and the times that nodes exchange depend on the clock.
fn check_clock(findings: &mut Findings) {
    let now = SystemTime::now();
    let date = humantime::format_rfc3339_seconds(now);
    let seconds = since_epoch(now).as_secs();
    if seconds < CLOCK_MIN {
        let remedy = "set the clock, and keep it synchronized with an NTP client (chrony, \
            systemd-timesyncd)";
        return findings.error("clock", format!("the clock says {date}"), remedy);
    }
    let source = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let source = fs::read_to_string(source).unwrap_or_default();
    let synchronization = match fs::exists("/run/systemd/timesync/synchronized") {
        Ok(true) => "synchronized by systemd-timesyncd",
        _ => "synchronization unknown",
    };
    let text = format!("{date}, {synchronization}, source {}", source.trim());
    match source.trim() {
        "hpet" | "acpi_pm" | "jiffies" | "pit" => {
            let remedy = "this clock source is slow: switch to tsc or the hypervisor's clock \
                (clocksource= on the kernel command line)";
            findings.warning("clock", text, remedy);
        }
        _ => findings.ok("clock", text),
    }
}

/// Distant clients get BBR, and near ones cubic in its place. If that fails, they get the default.
fn check_congestion_control(findings: &mut Findings) {
    let algorithms = fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
    let Ok(algorithms) = algorithms else { return };
    let text = format!("congestion control: {}", algorithms.trim());
    let has = |wanted: &str| algorithms.split_whitespace().any(|name| name == wanted);
    let setting =
        |name| fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap_or_default();
    let is_restricted = setting("tcp_congestion_control").starts_with("bbr")
        && !setting("tcp_allowed_congestion_control").contains("cubic");
    if has("cubic") && is_restricted {
        let capabilities = rustix::thread::capabilities(None).map(|sets| sets.effective);
        let text = format!("{text}; near clients keep the slower BBR without CAP_NET_ADMIN");
        let remedy = "add cubic to net.ipv4.tcp_allowed_congestion_control";
        match capabilities.is_ok_and(|set| set.contains(rustix::thread::CapabilitySet::NET_ADMIN)) {
            true => findings.ok("tcp", format!("{text}, as in the packaged unit: {remedy}")),
            false => findings.warning("tcp", text, remedy),
        }
    } else if has("cubic") {
        let advice = if has("bbr") { "" } else { "; `modprobe tcp_bbr` helps distant clients" };
        findings.ok("tcp", text + advice);
    } else {
        let remedy = "load it (modprobe tcp_cubic); otherwise connections use the system default";
        findings.warning("tcp", format!("{text}; cubic is unavailable"), remedy);
    }
}

fn report_huge_pages(findings: &mut Findings) {
    if let Ok(modes) = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled") {
        let chosen = modes.split(['[', ']']).nth(1).unwrap_or("unknown").to_owned();
        findings.ok("thp", format!("transparent huge pages: {chosen}"));
    }
}
