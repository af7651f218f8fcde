//! The platform properties of Bazel, BuildBuddy, EngFlow, Buildfarm and Google's service, and what
//! each one means here. docs/reference/platform-properties.md lists them for users.

use crate::secret_names::SECRETS_PROPERTY;

/// What a foreign property asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    Pool,
    /// A Docker network mode.
    Network,
    /// `true` for no network.
    BlockNetwork,
    /// `USER` or `USER:GROUP`, as Docker takes it.
    User,
    /// `true` for the user `nobody`.
    AsNobody,
    /// `true` for a Docker engine.
    Containers,
    /// The absolute path of the input root.
    InputRoot,
    ReservedCpus,
    CpuLimit,
    /// Both a reservation and a limit.
    Cpus,
    /// Bytes, or a size with a unit.
    ReservedMemory,
    ReservedMebibytes,
    MemoryLimit,
    /// BuildBuddy's unit of CPUs and memory.
    ComputeUnits,
    /// Names of secrets. Every node reads them from the untranslated platform.
    Secrets,
    /// The result is the same with and without it.
    Hint,
    /// Only an action that runs as root has capabilities to drop.
    DropCapabilities,
    /// Refused for this reason, unless the value is empty or one of those that change nothing.
    Unsupported {
        harmless: &'static [&'static str],
        reason: &'static str,
    },
}

const fn unsupported(harmless: &'static [&'static str], reason: &'static str) -> Meaning {
    Meaning::Unsupported { harmless, reason }
}

const OFF: &[&str] = &["false"];

const NO_DOCKER: Meaning = unsupported(
    OFF,
    "with the property \"init-dockerd\" an action gets its own engine, at /var/run/docker.sock",
);
const NO_PRIVILEGES: Meaning = unsupported(
    OFF,
    "actions get no privileges on the host; see the properties \"dockerRunAsRoot\" and \
     \"namespaces\"",
);
const NO_OTHER_RUNTIME: Meaning = unsupported(
    &["oci", "podman", "docker", "sandbox", "runc"],
    "every action runs in a container of Linux namespaces, never in a virtual machine or on the \
     bare host; if that suffices, add the property and its value to execution.platform",
);
const NO_VARIABLES: Meaning = unsupported(
    &[],
    "only the command and its image set variables; in Bazel use --action_env or --test_env",
);
const NO_CREDENTIALS: Meaning =
    unsupported(&[], "registry credentials come from the node's configuration, not from actions");
const NO_SECRETS: Meaning = unsupported(OFF, "name each secret in the property \"env-secrets\"");
const NO_ARGUMENTS: Meaning = unsupported(&[], "only the command sets arguments");
const NO_DEBUGGER: Meaning = unsupported(OFF, "rerun the action with `ringforge run` instead");

/// Every name of this prefix sets a variable in Buildfarm.
const VARIABLE_PREFIX: &str = "env-var:";

/// Google's service selects worker pools by names of this prefix, which Chromium's builds send.
const LABEL_PREFIX: &str = "label:";

/// Native names that BuildBuddy has too. It ignores their letter case.
const SHARED_NAMES: [&str; 8] = [
    "OSFamily",
    "Arch",
    "container-image",
    "dockerRunAsRoot",
    "init-dockerd",
    "network",
    "persistentWorkerKey",
    "persistentWorkerProtocol",
];

const MEANINGS: &[(&str, Meaning)] = &[
    // Google
    ("InputRootAbsolutePath", Meaning::InputRoot),
    // Bazel
    ("resources:cpu", Meaning::ReservedCpus),
    ("resources:memory", Meaning::ReservedMebibytes),
    // BuildBuddy and EngFlow
    ("Pool", Meaning::Pool),
    ("dockerNetwork", Meaning::Network),
    ("dockerUser", Meaning::User),
    // BuildBuddy
    ("EstimatedCPU", Meaning::ReservedCpus),
    ("EstimatedMemory", Meaning::ReservedMemory),
    ("EstimatedComputeUnits", Meaning::ComputeUnits),
    ("workload-isolation-type", NO_OTHER_RUNTIME),
    ("enable-dockerd-tcp", NO_DOCKER),
    ("env-overrides", NO_VARIABLES),
    ("env-overrides-base64", NO_VARIABLES),
    ("container-registry-username", NO_CREDENTIALS),
    ("container-registry-password", NO_CREDENTIALS),
    ("secret-env-overrides", NO_VARIABLES),
    ("secret-env-overrides-base64", NO_VARIABLES),
    ("include-secrets", NO_SECRETS),
    (SECRETS_PROPERTY, Meaning::Secrets),
    ("extra-args", NO_ARGUMENTS),
    ("run-under", NO_ARGUMENTS),
    ("execroot-path", Meaning::InputRoot),
    ("persistent-volumes", unsupported(&[], "no files are kept from one action to the next")),
    ("retry", unsupported(&["true"], "an action may run again after a failure of its node")),
    ("default-timeout", unsupported(&[], "the default timeout is execution.timeout_default")),
    // EngFlow
    ("dockerRuntime", NO_OTHER_RUNTIME),
    ("dockerSiblingContainers", Meaning::Containers),
    ("dockerPrivileged", NO_PRIVILEGES),
    ("dockerAddCapabilities", NO_PRIVILEGES),
    ("dockerDropCapabilities", Meaning::DropCapabilities),
    ("dockerUlimits", unsupported(&[], "the node's sandbox settings decide these limits")),
    ("dockerChrootPath", unsupported(&[], "see the property \"input-root\"")),
    // Buildfarm
    ("choose-queue", Meaning::Pool),
    ("as-nobody", Meaning::AsNobody),
    ("block-network", Meaning::BlockNetwork),
    ("min-cores", Meaning::ReservedCpus),
    ("max-cores", Meaning::CpuLimit),
    ("cores", Meaning::Cpus),
    ("min-mem", Meaning::ReservedMemory),
    ("max-mem", Meaning::MemoryLimit),
    ("env-vars", NO_VARIABLES),
    ("fake-hostname", unsupported(OFF, "the host name of an action is fixed")),
    ("debug-before-execution", NO_DEBUGGER),
    ("debug-after-execution", NO_DEBUGGER),
];

/// Properties that only tune performance, or ask for what every sandbox here has.
const HINTS: &[&str] = &[
    // BuildBuddy
    "EstimatedFreeDiskBytes",
    "OriginalPool",
    "allow-remote-snapshots",
    "clean-workspace-inputs",
    "container-registry-bypass",
    "debug-disable-measured-task-size",
    "debug-disable-predicted-task-size",
    "dockerInit",
    "enable-vfs",
    "nonroot-workspace",
    "overlayfs-workspace",
    "persistent-workers",
    "podman-enable-image-streaming",
    "preserve-workspace",
    "recycle-runner",
    "remote-snapshot-save-policy",
    "runner-crashed-exit-codes",
    "runner-recycling-key",
    "runner-recycling-max-wait",
    "shm-size",
    "snapshot-read-policy",
    "termination-grace-period",
    "transient-error-exit-codes",
    "use-oci-fetcher",
    "use-self-hosted-executors",
    "vfs-prefetch-mode",
    // EngFlow
    "cache-silo-key",
    "dockerReuse",
    "dockerShmSize",
    "dockerUseURandom",
    "sandboxAllowed",
    // Buildfarm
    "linux-sandbox",
    "process-wrapper",
    "tmpfs",
];

/// `None` for a native or unknown name. Case is ignored, as BuildBuddy does.
pub(super) fn meaning_of(name: &str) -> Option<Meaning> {
    if name.starts_with(VARIABLE_PREFIX) {
        return Some(NO_VARIABLES);
    }
    if name.starts_with(LABEL_PREFIX) {
        return Some(Meaning::Hint);
    }
    let mut known = MEANINGS.iter().copied().chain(HINTS.iter().map(|hint| (*hint, Meaning::Hint)));
    known.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, meaning)| meaning)
}

/// The native name that `name` stands for in another letter case.
pub(super) fn respelled_name(name: &str) -> Option<&'static str> {
    SHARED_NAMES.into_iter().find(|native| native.eq_ignore_ascii_case(name) && *native != name)
}

/// A name as this server spells it.
pub(crate) fn native_spelling(name: &str) -> &str {
    respelled_name(name).unwrap_or(name)
}

/// As [`str::strip_prefix`], in any letter case.
pub(super) fn strip_prefix<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = name.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}
