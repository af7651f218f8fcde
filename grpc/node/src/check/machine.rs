//! Checks this machine at start: io_uring, limits, Landlock, namespaces, links. What would fail
//! later is reported now, with the remedy.

use crate::{check::io_backend::select_io_backend, startup_report::StartupReport};
use config::IoBackendSetting;
use runtime::{cpu_placement::CpuPlacement, executor::IoBackend};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{fmt, fs, io, path::Path};

/// A busy node needs more open files than this.
const NOFILE_MIN: u64 = 1024;

/// A problem of this machine and its remedy, in one line.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {remedy}")]
pub struct MachineProblem {
    pub what: String,
    pub remedy: String,
}

impl MachineProblem {
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), remedy: remedy.into() }
    }
}

/// Raises the limits of this process, checks that they suffice, and selects the I/O backend.
///
/// # Errors
/// One line with the cause and the remedy.
pub(crate) fn check_machine(
    report: &mut StartupReport,
    backend: IoBackendSetting,
) -> anyhow::Result<IoBackend> {
    check_sysfs()?;
    let (backend, explanation) = select_io_backend(backend)?;
    report.add("io_uring", explanation);
    report.add("memlock", limit_text(raise_limit(Resource::Memlock)));
    report.add("nofile", raise_open_files_limit()?);
    report.add("landlock", landlock_status().unwrap_or_else(|| "absent".to_owned()));
    let namespaces = sandbox::user_namespaces_max();
    report.add(
        "namespaces",
        match namespaces {
            Some(0) => "user namespaces are forbidden (user.max_user_namespaces = 0)".to_owned(),
            Some(bound) => format!("up to {bound} user namespaces"),
            None => "no limit is known".to_owned(),
        },
    );
    Ok(backend)
}

/// The Landlock version that applies to actions; `None` if the kernel has no Landlock.
pub fn landlock_status() -> Option<String> {
    /// From this version on Landlock blocks abstract unix sockets.
    const SCOPES: u32 = 6;
    let (kernel_abi, applied_abi) = (sandbox::landlock_abi()?, sandbox::landlock_enforced()?);
    let restriction = match applied_abi >= SCOPES {
        true => "",
        false => "; actions with the host's network can reach its abstract unix sockets",
    };
    Some(format!("ABI {applied_abi} applies (the kernel has {kernel_abi}){restriction}"))
}

/// Whether sysfs is mounted, which describes the CPUs.
pub fn check_sysfs() -> Result<String, MachineProblem> {
    if Path::new("/sys/devices/system/cpu").exists() {
        return Ok("mounted".to_owned());
    }
    let what = "/sys is not mounted, so the CPU topology is unknown";
    Err(MachineProblem::new(what, "mount sysfs at /sys"))
}

/// Raises the limit on open files and checks it.
pub fn raise_open_files_limit() -> Result<String, MachineProblem> {
    let nofile = raise_limit(Resource::Nofile);
    if nofile >= NOFILE_MIN {
        return Ok(limit_text(nofile));
    }
    let what = format!("open files are limited to {nofile} and a node needs {NOFILE_MIN}");
    Err(MachineProblem::new(
        what,
        "raise it (ulimit -n 65536, LimitNOFILE=65536, or --ulimit nofile)",
    ))
}

/// Which CPU does what.
pub fn placement_summary(placement: &CpuPlacement) -> String {
    let CpuPlacement { data, helpers, control, actions, shards, .. } = placement;
    let [data, helpers, control, actions] =
        [data, helpers, control, actions].map(|cpus| cpu_list(cpus));
    format!(
        "{shards} shard(s) on CPU [{data}], control on [{control}], actions on [{actions}], file \
         writes and transfers on [{helpers}]"
    )
}

/// CPUs as the settings list them, such as `0-3,8`.
fn cpu_list(cpus: &[usize]) -> String {
    let mut cpus = cpus.to_vec();
    cpus.sort_unstable();
    let ranges = cpus.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}

/// Reports whether inputs can be links instead of copies.
pub(crate) fn report_links(report: &mut StartupReport, directory: &Path) {
    let links = probe_link_support(directory).map(|links| links.to_string());
    report.add("links", links.unwrap_or_else(|error| format!("not tested: {error}")));
}

/// What a file system can do to share content between files.
#[derive(Clone, Copy, Debug)]
pub struct LinkSupport {
    pub hard_links: bool,
    pub(crate) reflinks: bool,
}

impl fmt::Display for LinkSupport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links = if self.hard_links { "hard links" } else { "no hard links: inputs are copied" };
        let reflinks = if self.reflinks { "reflinks" } else { "no reflinks" };
        write!(f, "{links}, {reflinks}")
    }
}

/// Tries hard links and reflinks in a directory, and removes the files.
///
/// # Errors
/// The directory can't be written.
pub fn probe_link_support(directory: &Path) -> io::Result<LinkSupport> {
    let (from, to) = (directory.join("link-test.a"), directory.join("link-test.b"));
    fs::write(&from, b"x")?;
    let linked = fs::hard_link(&from, &to);
    let reflinked = fs::File::create(directory.join("link-test.c"))
        .and_then(|copy| Ok(rustix::fs::ioctl_ficlone(copy, fs::File::open(&from)?)?));
    for name in ["link-test.a", "link-test.b", "link-test.c"] {
        // A file that was not created can't be removed.
        let _ = fs::remove_file(directory.join(name));
    }
    Ok(LinkSupport { hard_links: linked.is_ok(), reflinks: reflinked.is_ok() })
}

/// Raises the soft limit to the hard limit and returns it.
pub(crate) fn raise_limit(resource: Resource) -> u64 {
    let Rlimit { current, maximum } = getrlimit(resource);
    if current != maximum {
        // If this fails, the limit stays as it was and is checked as such.
        let _ = setrlimit(resource, Rlimit { current: maximum, maximum });
    }
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

pub(crate) fn limit_text(limit: u64) -> String {
    if limit == u64::MAX { "unlimited".to_owned() } else { limit.to_string() }
}
