//! Section `execution`: how actions run. Section `sandbox`: what each of them may see and use.

use std::{
    path::{Component, Path, PathBuf},
    time::Duration,
};

use base::settings::{
    cluster::NODE_ID_BYTES_MAX, devices::DeviceSettings, platform::DeclaredProperties,
};
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{
    sections::{
        DAY, GIB, KIB, MIB, MILLION, SECOND, SettingResult, TIB, check_counts, check_periods,
        check_sizes, invalid_setting,
    },
    tree::units::{AutoBool, Period, Size, auto_count},
};

/// Paths in one toolchain.
const TOOLCHAIN_PATHS_MAX: usize = 1000;

/// Execution of actions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecutionSettings {
    /// Whether this node executes actions.
    pub enabled: ExecutionMode,
    /// Actions at the same time; 0 = one for each CPU of actions.
    #[serde(deserialize_with = "auto_count")]
    pub slots: usize,
    /// Memory for all actions together; 0 = that of the machine.
    pub memory_bytes_max: u64,
    /// CPUs for all actions together; 0 = all CPUs of actions.
    #[serde(deserialize_with = "auto_count")]
    pub cpus_max: u64,
    /// Platform properties that this node offers beside the built-in ones.
    #[serde(deserialize_with = "platform")]
    pub platform: DeclaredProperties,
    /// Whether only actions that name one of its pools run here.
    pub pool_only: bool,
    /// The directory with the secrets that actions may ask for.
    pub secrets: Option<PathBuf>,
    /// Actions that wait for a slot.
    pub queue_max: usize,
    /// Time limit of an action that names none; at most `timeout_max`.
    pub timeout_default: Duration,
    /// Longest time limit that an action may ask for.
    pub timeout_max: Duration,
    /// Time to end after the time limit.
    pub timeout_grace: Duration,
    /// Files in one input root.
    pub input_files_max: u64,
    /// Bytes of all files in one input root.
    pub input_bytes_max: u64,
    /// Output files of one action.
    pub output_files_max: usize,
    /// Bytes of one output file.
    pub output_bytes_max: u64,
    /// Bytes of stdout, and of stderr, that are stored.
    pub stream_bytes_max: u64,
    /// Whether results are reused by observed inputs.
    pub reuse_results: bool,
    /// Whether actions share staged inputs.
    pub input_overlay: bool,
    /// Obsolete.
    pub input_erofs: bool,
    /// Entries in the input cache.
    pub tree_cache_entries_max: u64,
    /// Obsolete.
    pub tree_cache_memory_bytes_max: u64,
    /// Persistent workers; 0 = none.
    pub persistent_workers_max: usize,
    /// An idle persistent worker ends after this time.
    pub persistent_workers_idle: Duration,
    /// An operation without a client is abandoned after this time.
    pub abandon_after: Duration,
    /// What happens to its action if that still runs.
    pub abandoned_runs: AbandonedActions,
    /// How long a finished operation can be queried.
    pub operations_kept: Duration,
    /// Operations in memory; at least `queue_max`.
    pub operations_max: usize,
    /// The name of this node, part of operation names; that of the host if the text is empty.
    #[serde(deserialize_with = "node_id")]
    pub node_id: String,
}

/// Whether a node executes actions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(from = "AutoBool")]
pub enum ExecutionMode {
    /// If the sandbox works; otherwise the node is only a cache.
    Auto,
    /// Always; without a sandbox the node does not start.
    Required,
    /// Never.
    Off,
}

impl ExecutionMode {
    pub fn is_off(self) -> bool {
        self == Self::Off
    }
}

impl From<AutoBool> for ExecutionMode {
    fn from(AutoBool(enabled): AutoBool) -> Self {
        match enabled {
            None => Self::Auto,
            Some(true) => Self::Required,
            Some(false) => Self::Off,
        }
    }
}

/// What happens to a running action when its last client is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AbandonedActions {
    /// It runs on if its result can be cached.
    Finish,
    /// It is cancelled.
    Cancel,
}

impl ExecutionSettings {
    pub fn validate(&self) -> SettingResult<()> {
        if self.pool_only && !self.platform.declares_pool() {
            let expected = "false, unless execution.platform has an entry pool=NAME";
            return Err(invalid_setting("pool_only", expected).conflicts_with("execution.platform"));
        }
        let queue_max = self.queue_max as u64;
        check_counts(&[
            ("queue_max", queue_max, 1..=10 * MILLION),
            ("operations_max", self.operations_max as u64, 1..=100 * MILLION),
        ])?;
        if self.operations_max < self.queue_max {
            let expected = format!("at least execution.queue_max, which is {queue_max}");
            return Err(
                invalid_setting("operations_max", expected).conflicts_with("execution.queue_max")
            );
        }
        let timeout_max = self.timeout_max;
        check_periods(&[
            ("timeout_max", timeout_max, SECOND..=365 * DAY),
            ("timeout_default", self.timeout_default, SECOND..=365 * DAY),
            ("timeout_grace", self.timeout_grace, Duration::ZERO..=DAY),
        ])?;
        if self.timeout_default > timeout_max {
            let timeout_max = Period(timeout_max);
            let expected = format!("at most execution.timeout_max, which is {timeout_max}");
            return Err(invalid_setting("timeout_default", expected)
                .conflicts_with("execution.timeout_max"));
        }
        check_counts(&[
            ("slots", self.slots as u64, 0..=4096),
            ("cpus_max", self.cpus_max, 0..=4096),
            ("input_files_max", self.input_files_max, 1..=100 * MILLION),
            ("output_files_max", self.output_files_max as u64, 1..=100 * MILLION),
            ("tree_cache_entries_max", self.tree_cache_entries_max, 0..=1000 * MILLION),
            ("persistent_workers_max", self.persistent_workers_max as u64, 0..=4096),
        ])?;
        check_sizes(&[
            ("memory_bytes_max", self.memory_bytes_max, 0..=1024 * TIB),
            ("input_bytes_max", self.input_bytes_max, MIB..=16 * TIB),
            ("output_bytes_max", self.output_bytes_max, MIB..=16 * TIB),
            ("stream_bytes_max", self.stream_bytes_max, KIB..=16 * GIB),
        ])?;
        check_periods(&[
            ("persistent_workers_idle", self.persistent_workers_idle, SECOND..=30 * DAY),
            ("abandon_after", self.abandon_after, SECOND..=30 * DAY),
            ("operations_kept", self.operations_kept, SECOND..=30 * DAY),
        ])?;
        let id = &self.node_id;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if id.is_empty() || id.len() > NODE_ID_BYTES_MAX || !id.chars().all(is_allowed) {
            let expected = format!(
                "1 to {NODE_ID_BYTES_MAX} letters, digits and . _ - (if empty, the host name is \
                 used and must have this form)"
            );
            return Err(invalid_setting("node_id", expected));
        }
        Ok(())
    }
}

fn platform<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DeclaredProperties, D::Error> {
    DeclaredProperties::new(&Vec::deserialize(deserializer)?).map_err(D::Error::custom)
}

fn devices<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DeviceSettings, D::Error> {
    DeviceSettings::new(&Vec::deserialize(deserializer)?).map_err(D::Error::custom)
}

fn node_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let id = String::deserialize(deserializer)?;
    if !id.is_empty() {
        return Ok(id);
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Ok(host.trim().to_owned())
}

/// The sandbox of actions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SandboxSettings {
    /// Absolute paths that actions can read; missing ones are skipped.
    pub toolchain: Vec<PathBuf>,
    /// Whether they can also read what links in these paths lead to.
    pub toolchain_links: bool,
    /// The images that actions may ask for.
    #[serde(deserialize_with = "images")]
    pub images: Vec<(String, ImageRoot)>,
    /// The registries from which other images are fetched.
    #[serde(deserialize_with = "image_registries")]
    pub image_registries: Vec<ImageRegistry>,
    /// Docker's file with the logins for them.
    pub image_credentials: Option<PathBuf>,
    /// Bytes of all fetched images.
    pub image_bytes_max: u64,
    /// The devices that actions may ask for.
    #[serde(deserialize_with = "devices")]
    pub devices: DeviceSettings,
    /// Whether each action has a user id of its own.
    pub users: ActionUserMode,
    /// First of the user ids of actions.
    pub uid_first: u32,
    /// Files that one process may have open.
    pub open_files_max: u64,
    /// Processes and threads of one action.
    pub processes_max: u64,
    /// Bytes in the `/tmp` of one action.
    pub tmp_bytes_max: u64,
    /// Files and directories in the `/tmp` of one action.
    pub tmp_inodes_max: u64,
    /// Disk space of one action; 0 = a quarter of the store's disk.
    pub disk_bytes_max: u64,
    /// Files and directories of one action on that disk.
    pub disk_files_max: u64,
    /// Whether actions have cgroups.
    pub cgroups: CgroupMode,
    /// Memory of an action that asks for none; 0 = no limit.
    pub memory_bytes_default: u64,
    /// CPUs of an action that asks for none; 0 = no limit.
    pub cpus_default: u64,
    /// Processes and threads of an action that asks for no number; 0 = `processes_max`.
    pub processes_default: u64,
    /// Every action may use the host's network.
    pub network: bool,
    /// An action may ask for the host's network.
    pub network_on_request: bool,
    /// An action may ask to be root of a user namespace.
    pub root_on_request: bool,
    /// An action may ask to create namespaces.
    pub namespaces_on_request: bool,
    /// An action may ask for a container engine.
    pub containers_on_request: bool,
}

/// The root file system of an action that asks for an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageRoot {
    /// The one in this directory, an absolute path.
    Directory(PathBuf),
    /// The same as without an image.
    Toolchain,
}

/// A registry, or a part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRegistry {
    /// What the names of its images begin with: `HOST` or `HOST/PATH`.
    pub name: String,
    /// Where its images are fetched: `https://HOST`, or `https://HOST/PATH` for a mirror.
    pub url: String,
}

/// Whether actions have cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupMode {
    /// If the machine allows it.
    Auto,
    /// Always; otherwise the node does not start.
    Required,
    /// Never.
    Off,
}

/// Whether each action runs as a user of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ActionUserMode {
    /// If the node runs as root.
    Auto,
    /// Always; otherwise the node does not start.
    Required,
}

impl SandboxSettings {
    pub fn validate(&self) -> SettingResult<()> {
        self.validate_toolchain()?;
        check_counts(&[
            // Ids below 1000 belong to the system; above `uid_first` there must be room for one id
            // per slot.
            ("uid_first", self.uid_first.into(), 1000..=4_000_000_000),
            ("open_files_max", self.open_files_max, 64..=MIB),
            ("processes_max", self.processes_max, 16..=4 * MIB),
            ("tmp_inodes_max", self.tmp_inodes_max, 16..=1000 * MILLION),
            ("disk_files_max", self.disk_files_max, 16..=1000 * MILLION),
            ("cpus_default", self.cpus_default, 0..=4096),
        ])?;
        check_sizes(&[
            ("tmp_bytes_max", self.tmp_bytes_max, MIB..=16 * TIB),
            ("image_bytes_max", self.image_bytes_max, MIB..=1024 * TIB),
        ])?;
        // 0 = no limit; a smaller one than these would stop every action.
        for (key, bytes, least) in [
            ("disk_bytes_max", self.disk_bytes_max, MIB),
            ("memory_bytes_default", self.memory_bytes_default, 4 * MIB),
        ] {
            if bytes != 0 && bytes < least {
                return Err(invalid_setting(key, format!("0, or at least {}", Size(least))));
            }
            check_sizes(&[(key, bytes, 0..=1024 * TIB)])?;
        }
        match self.processes_default {
            0 => Ok(()),
            count => check_counts(&[("processes_default", count, 8..=4 * MIB)]),
        }
    }

    fn validate_toolchain(&self) -> SettingResult<()> {
        let is_clean = |path: &Path| {
            path.is_absolute()
                && path.components().skip(1).all(|part| matches!(part, Component::Normal(_)))
                // `/` would expose the whole host.
                && path.components().count() > 1
        };
        let expected = match self.toolchain.iter().find(|path| !is_clean(path)) {
            None if self.toolchain.len() <= TOOLCHAIN_PATHS_MAX => return Ok(()),
            None => format!("at most {TOOLCHAIN_PATHS_MAX} paths"),
            Some(path) => {
                let path = path.display();
                format!("absolute paths without `..`, none of them / (not `{path}`)")
            }
        };
        Err(invalid_setting("toolchain", expected))
    }
}

/// Reads `IMAGE=DIRECTORY` and `IMAGE=toolchain` entries.
fn images<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(String, ImageRoot)>, D::Error> {
    let mut images: Vec<(String, ImageRoot)> = Vec::new();
    for (name, path) in Vec::<(String, String)>::deserialize(deserializer)? {
        let root = match &*path {
            "toolchain" => ImageRoot::Toolchain,
            path => ImageRoot::Directory(path.into()),
        };
        if name.is_empty() || matches!(&root, ImageRoot::Directory(path) if !path.is_absolute()) {
            let expected = "IMAGE=DIRECTORY entries, with absolute paths, or IMAGE=toolchain";
            return Err(D::Error::custom(expected));
        }
        if images.iter().any(|(known, _)| *known == name) {
            return Err(D::Error::custom(format!("each image only once (`{name}` is repeated)")));
        }
        images.push((name, root));
    }
    Ok(images)
}

/// Reads `HOST`, `HOST/PATH` and `HOST/PATH=URL` entries.
fn image_registries<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<ImageRegistry>, D::Error> {
    let parse = |entry: String| {
        let expected = "HOST, HOST/PATH or HOST/PATH=URL entries, with http:// or https://";
        let registry = parse_registry(&entry);
        registry.ok_or_else(|| D::Error::custom(format!("{expected}, not `{entry}`")))
    };
    Vec::deserialize(deserializer)?.into_iter().map(parse).collect()
}

fn parse_registry(entry: &str) -> Option<ImageRegistry> {
    let (name, url) = match entry.split_once('=') {
        Some((name, url)) => (name.trim(), Some(url.trim().trim_end_matches('/'))),
        None => (entry, None),
    };
    let host = name.split('/').next().unwrap_or(name);
    let own_host = if host == "docker.io" { "registry-1.docker.io" } else { host };
    let url = url.map_or_else(|| format!("https://{own_host}"), str::to_owned);
    let place = ["https://", "http://"].iter().find_map(|scheme| url.strip_prefix(scheme))?;
    let is_plain = |text: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:/".contains(c);
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.chars().all(is_allowed)
            && !text.contains("//")
            && !text.ends_with('/')
    };
    let is_host = host.contains(['.', ':']) || host == "localhost";
    (is_host && is_plain(name) && is_plain(place))
        .then(|| ImageRegistry { name: name.to_owned(), url })
}
