//! The settings of a node. `sources.rs` merges `config.yaml`, the file, the environment and the
//! flags into one tree; that is read into the structs of `sections/`, which check themselves.
//!
//! ```text
//!   config.yaml ─┐ (built in)
//!   --config ────┤
//!   RINGFORGE__* ┼─ tree ── NodeSettings { server, store, … }
//!   flags ───────┘    └──── printed_yaml, with the source of each value
//! ```

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod arguments;
pub mod grants;
mod home;
pub mod ignored_variables;
pub(crate) mod live;
pub(crate) mod reference;
pub(crate) mod sections;
pub(crate) mod sources;
pub(crate) mod systemd_defaults;
pub(crate) mod tree;
pub(crate) mod value_kinds;

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

use serde::Deserialize;

pub use crate::{
    arguments::{SettingsArguments, SettingsFlags},
    live::SettingDifference,
    reference::{json_schema, markdown_reference},
    sections::{
        assets::{AssetSettings, HostPattern, HostRule},
        auth::{AuditTarget, AuthMode, AuthSettings, CallerLimits},
        builds::BuildSettings,
        cluster::{ClusterRole, ClusterSettings},
        execution::{
            AbandonedActions, ActionUserMode, CgroupMode, ExecutionMode, ExecutionSettings,
            ImageRegistry, ImageRoot, SandboxSettings,
        },
        monitoring::{
            LogFormat, LogLevel, LogSettings, MetricsSettings, MetricsTls, StatusPageAccess,
            TraceSettings,
        },
        server::{IoBackendSetting, ServerSettings},
        store::{CpuSettings, LimitSettings},
        tls::{ClientAuth, TlsSettings},
        upstream::UpstreamSettings,
    },
    sources::environment,
    tree::{error::SettingsErrors, units::CpuChoice},
};
pub(crate) use crate::{sections::server::HttpSettings, tree::error::SettingsError};

use base::settings::store::StoreSettings;

use crate::{
    ignored_variables::ignored_variables,
    sources::MergedSources,
    tree::{
        KeyedValue, SettingValue,
        error::{InvalidSetting, display_value},
    },
};

/// The column of the sources in the printed settings; a longer line pushes its source to the right.
const ORIGIN_COLUMN: usize = 44;

/// All settings of a node, valid. Each part of the node takes its own section.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    /// The gRPC listener and the limits on requests.
    pub server: ServerSettings,
    /// The HTTP cache.
    pub http: HttpSettings,
    /// TLS of both; `None` = no TLS.
    pub tls: Option<TlsSettings>,
    /// Identities and their rights.
    pub auth: AuthSettings,
    /// Blobs and action results on disk.
    pub store: StoreSettings,
    /// Which CPU does what.
    pub cpus: CpuSettings,
    /// Limits inside the node.
    pub limits: LimitSettings,
    /// Execution of actions.
    pub execution: ExecutionSettings,
    /// The sandbox of actions.
    pub sandbox: SandboxSettings,
    /// The upstream cache.
    pub backing: UpstreamSettings,
    /// The files that the node downloads for clients.
    pub assets: AssetSettings,
    /// The other nodes.
    pub cluster: ClusterSettings,
    /// Metrics and status pages.
    pub metrics: MetricsSettings,
    /// Records of builds.
    pub builds: BuildSettings,
    /// Export of traces.
    pub traces: TraceSettings,
    /// The log on stderr.
    pub log: LogSettings,
    /// All settings as YAML that can be read back; a comment behind each value names its source.
    /// Secrets are hidden.
    #[serde(skip)]
    pub printed_yaml: String,
    /// The file that was read.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// A sentence for each variable that looks like a setting and is none.
    #[serde(skip)]
    pub ignored_variables: Vec<String>,
    /// The merged sources, with the origin of each value.
    #[serde(skip)]
    tree: SettingValue,
}

impl NodeSettings {
    /// A sentence for each setting of a removed mechanism that a file or variable sets.
    pub fn obsolete_settings(&self) -> Vec<String> {
        const OBSOLETE: [&str; 2] =
            ["execution.input_erofs", "execution.tree_cache_memory_bytes_max"];
        let describe = |key| {
            let origin = &self.tree.entry(key)?.origin;
            (*origin != tree::SettingOrigin::Default)
                .then(|| format!("{key} has no effect ({origin})"))
        };
        OBSOLETE.into_iter().filter_map(describe).collect()
    }

    /// Whether TLS admits only clients with a valid certificate.
    pub fn requires_verified_certificates(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Verify)
    }

    /// Why this node is configured to execute no actions itself; `None` if it may execute them.
    pub fn execution_off_reason(&self) -> Option<&'static str> {
        match self.cluster.role {
            _ if self.execution.enabled.is_off() => Some("execution.enabled is false"),
            ClusterRole::Storage => Some("cluster.role is storage"),
            ClusterRole::Frontend => Some("cluster.role is frontend"),
            ClusterRole::Both | ClusterRole::Executor => None,
        }
    }

    /// Whether callers must be known.
    pub fn requires_known_callers(&self) -> bool {
        self.auth.requires_known_callers(self.requires_verified_certificates())
    }

    /// Who may see the pages on the gRPC port. `is_loopback`: whether only this machine reaches it.
    pub fn pages_on_grpc_port(&self, is_loopback: bool) -> StatusPageAccess {
        let is_default_on = is_loopback && self.metrics.pages != StatusPageAccess::Nobody;
        match self.server.pages {
            pages if !pages.unwrap_or(is_default_on) => StatusPageAccess::Nobody,
            _ if self.requires_known_callers() => StatusPageAccess::Login,
            Some(_) => StatusPageAccess::All,
            None => StatusPageAccess::Local,
        }
    }

    /// Merges `file`, `env` and `flags`; the later source wins. Without `file` no file is read.
    ///
    /// # Errors
    /// All errors, each once, in the order of the file.
    pub fn load(
        file: Option<&Path>,
        flags: SettingsFlags,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, SettingsErrors> {
        let env: Vec<_> = env.collect();
        let defaults = sources::default_tree()
            .map_err(|error| SettingsErrors::new(vec![error], &SettingValue::Nothing))?;
        let MergedSources { tree, mut errors } =
            sources::merge_sources(&defaults, file, flags, &env);
        let mut valid_settings = None;
        if !errors.iter().any(SettingsError::hides_settings) {
            let (invalid, rest) = invalid_settings(&tree, &defaults, &errors);
            errors.extend(invalid);
            valid_settings = rest.map(Box::new);
        }
        if !errors.is_empty() {
            errors.sort_by_key(SettingsError::place);
            return Err(SettingsErrors { valid_settings, ..SettingsErrors::new(errors, &tree) });
        }
        let settings = Self::from_tree(tree);
        let settings = settings.map_err(|error| SettingsErrors::new(vec![error], &defaults))?;
        let ignored_variables = ignored_variables(&env, &defaults);
        Ok(Self { file: file.map(Path::to_owned), ignored_variables, ..settings })
    }

    /// Reads and checks a merged tree.
    fn from_tree(tree: SettingValue) -> Result<Self, SettingsError> {
        let settings = Self::read_tree(&tree).map_err(|error| error.with_origin(&tree))?;
        Ok(Self { printed_yaml: print_tree(&tree), tree, ..settings })
    }

    fn read_tree(tree: &SettingValue) -> Result<Self, InvalidSetting> {
        Self::deserialize(KeyedValue { key: "", value: tree }).and_then(Self::validate)
    }

    fn validate(mut self) -> Result<Self, InvalidSetting> {
        if let Some(tls) = self.tls.take() {
            self.tls = tls.validate(&self.cluster)?;
        }
        for (section, result) in [
            ("server", self.server.validate()),
            ("auth", self.auth.validate()),
            ("store", sections::store::validate_store(&self.store)),
            ("cpus", self.cpus.validate()),
            ("limits", self.limits.validate()),
            ("execution", self.execution.validate()),
            ("sandbox", self.sandbox.validate()),
            ("backing", self.backing.validate()),
            ("assets", self.assets.validate()),
            ("builds", self.builds.validate()),
            ("cluster", self.cluster.read_zone().and_then(|()| self.cluster.validate())),
            ("metrics", self.metrics.validate(self.tls.as_ref(), self.requires_known_callers())),
        ] {
            result.map_err(|error| error.in_section(section))?;
        }
        Ok(self)
    }

    /// Each listener needs an address of its own. Gossip takes TCP connections too. A start does
    /// not ask this: sockets from systemd may replace these addresses.
    pub fn check_listener_addresses(&self) -> Result<(), SettingsError> {
        let listeners = [
            ("server.listen", Some(self.server.listen)),
            ("http.listen", self.http.listen),
            ("metrics.listen", self.metrics.listen),
            ("cluster.listen", self.cluster.listen),
        ];
        // The kernel chooses another port for each 0.
        let fixed = listeners.map(|(key, address)| (key, address.filter(|one| one.port() != 0)));
        for (index, (key, address)) in fixed.iter().enumerate() {
            let taken =
                fixed[..index].iter().find(|(_, other)| other.is_some() && other == address);
            if let Some((other, _)) = taken {
                let error = InvalidSetting::new(format!("an address different from {other}"));
                let error = error.conflicts_with(other).in_section(key);
                return Err(error.with_origin(&self.tree));
            }
        }
        Ok(())
    }
}

/// All invalid settings. Reading stops at the first one, so each is replaced by its default, and
/// the rest is read again. Also gives what is read in the end. `known` are the errors that were
/// found before.
fn invalid_settings(
    tree: &SettingValue,
    defaults: &SettingValue,
    known: &[SettingsError],
) -> (Vec<SettingsError>, Option<NodeSettings>) {
    let (mut rest, mut errors) = (tree.clone(), Vec::new());
    // Settings and sections that became defaults.
    let mut replaced: Vec<String> = Vec::new();
    loop {
        let invalid = match NodeSettings::read_tree(&rest) {
            Ok(settings) => return (errors, Some(settings)),
            Err(invalid) => invalid,
        };
        // Two settings may contradict each other only because one of them became a default.
        let is_replaced = |key: &str| {
            let section = section_of(key);
            replaced.iter().any(|one| one == key || one == section)
                || known.iter().any(|error| error.is_in_section(section))
        };
        let is_doubtful = invalid
            .conflicting_key
            .is_some_and(|other| is_replaced(&invalid.key) || is_replaced(other));
        if !is_doubtful {
            errors.push(invalid.with_origin(tree));
        }
        let mut was_set = false;
        for key in [Some(&*invalid.key), invalid.conflicting_key].into_iter().flatten() {
            was_set |= restore_default(&mut rest, defaults, key);
            replaced.push(key.to_owned());
        }
        let section = section_of(&invalid.key);
        if !was_set && !restore_default(&mut rest, defaults, section) {
            return (errors, None);
        }
        if !was_set {
            replaced.push(section.to_owned());
        }
    }
}

fn section_of(key: &str) -> &str {
    key.split('.').next().unwrap_or_default()
}

/// Replaces a setting or a section by its default. Returns whether it was another value.
fn restore_default(tree: &mut SettingValue, defaults: &SettingValue, key: &str) -> bool {
    let (Some(entry), Some(default)) = (tree.entry_mut(key), defaults.entry(key)) else {
        return false;
    };
    let was_set = entry != default;
    *entry = default.clone();
    was_set
}

fn print_tree(tree: &SettingValue) -> String {
    let mut text = String::new();
    for section in tree.entries() {
        let _ = writeln!(text, "{}:", section.key);
        for entry in section.value.entries() {
            let value = display_value(&format!("{}.{}", section.key, entry.key), &entry.value);
            let setting = format!("  {}: {value}", entry.key);
            let _ = writeln!(text, "{setting:<ORIGIN_COLUMN$}  # {}", entry.origin);
        }
    }
    text
}

#[cfg(test)]
mod tests;
