//! The platform properties of Bazel, BuildBuddy, EngFlow and Buildfarm, and what each one means
//! here. docs/migration.md lists them for users.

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
    "actions get no Docker daemon; a rootless container runtime needs the property \"namespaces\"",
);
const NO_PRIVILEGES: Meaning = unsupported(
    OFF,
    "actions get no privileges on the host; see the properties \"dockerRunAsRoot\" and \
     \"namespaces\"",
);
const NO_OTHER_RUNTIME: Meaning = unsupported(
    &["oci", "podman", "docker", "sandbox", "runc"],
    "every action runs in a container of Linux namespaces, never in a virtual machine or on the \
     bare host",
);
const NO_VARIABLES: Meaning = unsupported(
    &[],
    "only the command and its image set variables; in Bazel use --action_env or --test_env",
);
const NO_CREDENTIALS: Meaning =
    unsupported(&[], "registry credentials come from the node's configuration, not from actions");
const NO_DEBUGGER: Meaning = unsupported(OFF, "rerun the action with `ringforge run` instead");

/// Every name of this prefix sets a variable in Buildfarm.
const VARIABLE_PREFIX: &str = "env-var:";

const MEANINGS: [(&str, Meaning); 36] = [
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
    ("init-dockerd", NO_DOCKER),
    ("enable-dockerd-tcp", NO_DOCKER),
    ("env-overrides", NO_VARIABLES),
    ("env-overrides-base64", NO_VARIABLES),
    ("container-registry-username", NO_CREDENTIALS),
    ("container-registry-password", NO_CREDENTIALS),
    ("include-secrets", unsupported(OFF, "the node stores no secrets for actions")),
    ("extra-args", unsupported(&[], "only the command sets arguments")),
    ("default-timeout", unsupported(&[], "the default timeout is execution.timeout_default")),
    // EngFlow
    ("dockerRuntime", NO_OTHER_RUNTIME),
    ("dockerSiblingContainers", NO_DOCKER),
    ("dockerPrivileged", NO_PRIVILEGES),
    ("dockerAddCapabilities", NO_PRIVILEGES),
    ("dockerDropCapabilities", Meaning::DropCapabilities),
    ("dockerUlimits", unsupported(&[], "the node's sandbox settings decide these limits")),
    ("dockerChrootPath", unsupported(&[], "see the property \"input-root\"")),
    // Buildfarm
    ("choose-queue", Meaning::Pool),
    ("block-network", Meaning::BlockNetwork),
    ("min-cores", Meaning::ReservedCpus),
    ("max-cores", Meaning::CpuLimit),
    ("cores", Meaning::Cpus),
    ("min-mem", Meaning::ReservedMemory),
    ("max-mem", Meaning::MemoryLimit),
    ("env-vars", NO_VARIABLES),
    ("fake-hostname", unsupported(OFF, "the host name of an action is always \"sandbox\"")),
    ("debug-before-execution", NO_DEBUGGER),
    ("debug-after-execution", NO_DEBUGGER),
];

/// Properties that tune another server's performance, or ask for what every sandbox here has.
const HINTS: [&str; 21] = [
    // BuildBuddy
    "EstimatedFreeDiskBytes",
    "clean-workspace-inputs",
    "debug-disable-measured-task-size",
    "debug-disable-predicted-task-size",
    "dockerInit",
    "enable-vfs",
    "nonroot-workspace",
    "persistent-workers",
    "podman-enable-image-streaming",
    "preserve-workspace",
    "recycle-runner",
    "runner-recycling-key",
    "runner-recycling-max-wait",
    "use-self-hosted-executors",
    // EngFlow
    "cache-silo-key",
    "dockerReuse",
    "dockerShmSize",
    "dockerUseURandom",
    "sandboxAllowed",
    // Buildfarm
    "linux-sandbox",
    "tmpfs",
];

/// `None` for a native or unknown name. Case is ignored, as BuildBuddy does.
pub(super) fn meaning_of(name: &str) -> Option<Meaning> {
    if name.starts_with(VARIABLE_PREFIX) {
        return Some(NO_VARIABLES);
    }
    let mut known = MEANINGS.into_iter().chain(HINTS.map(|hint| (hint, Meaning::Hint)));
    known.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, meaning)| meaning)
}
