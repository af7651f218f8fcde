//! The platform properties on which a node acts itself.

/// The operating system.
pub const OS_FAMILY_PROPERTY: &str = "OSFamily";
/// The instruction set: REAPI's name for it, then names that other tools use.
pub const ISA_PROPERTIES: [&str; 3] = ["ISA", "Arch", "OSArch"];
/// `true` or `false`: whether the action uses the host's network.
pub const NETWORK_PROPERTY: &str = "network";
/// `true` or `false`: whether the action gets plain copies of its inputs, on every node.
pub const WRITABLE_INPUTS_PROPERTY: &str = "writable-inputs";
/// `false` excludes the action from reuse by observed inputs.
pub const REUSE_PROPERTY: &str = "reuse-results";
/// Where the action sees its input root: an absolute path.
pub const INPUT_ROOT_PROPERTY: &str = "input-root";
/// The name of an image.
pub const IMAGE_PROPERTY: &str = "container-image";

/// Bytes of memory, with or without a unit.
pub const MEMORY_PROPERTY: &str = "memory";
/// CPUs, with up to three decimals.
pub const CPUS_PROPERTY: &str = "cpus";
/// Processes and threads.
pub const PROCESSES_PROPERTY: &str = "processes";
/// Memory and CPUs that are kept free for the action. They are no limits.
pub const RESERVED_MEMORY_PROPERTY: &str = "reserved-memory";
pub const RESERVED_CPUS_PROPERTY: &str = "reserved-cpus";
/// All properties for resources.
pub const RESOURCE_PROPERTIES: [&str; 5] = [
    MEMORY_PROPERTY,
    CPUS_PROPERTY,
    PROCESSES_PROPERTY,
    RESERVED_MEMORY_PROPERTY,
    RESERVED_CPUS_PROPERTY,
];

/// The client's own key for workers that may run this action.
pub const KEY_PROPERTY: &str = "persistentWorkerKey";
/// How requests and responses are encoded: `proto` or `json`.
pub const PROTOCOL_PROPERTY: &str = "persistentWorkerProtocol";
/// Whether the worker understands that a request is cancelled.
pub const CANCELLATION_PROPERTY: &str = "supports-worker-cancellation";
/// Whether the worker runs several actions at once, each in its own directory.
pub const MULTIPLEX_PROPERTY: &str = "supports-multiplex-sandboxing";
/// All properties for persistent workers.
pub const PERSISTENT_WORKER_PROPERTIES: [&str; 4] =
    [KEY_PROPERTY, PROTOCOL_PROPERTY, CANCELLATION_PROPERTY, MULTIPLEX_PROPERTY];

/// The property that names a pool.
pub const POOL_PROPERTY: &str = "pool";
/// Its spellings. An operator may declare any of them.
pub const POOL_PROPERTIES: [&str; 3] = [POOL_PROPERTY, "Pool", "choose-queue"];

pub fn is_machine_property(name: &str) -> bool {
    name == OS_FAMILY_PROPERTY || ISA_PROPERTIES.contains(&name)
}

/// Whether the node acts on this property itself. Settings can't declare it, and its value is
/// checked where it is used.
pub fn is_built_in_property(name: &str) -> bool {
    RESOURCE_PROPERTIES.contains(&name)
        || PERSISTENT_WORKER_PROPERTIES.contains(&name)
        || matches!(
            name,
            WRITABLE_INPUTS_PROPERTY
                | REUSE_PROPERTY
                | IMAGE_PROPERTY
                | NETWORK_PROPERTY
                | INPUT_ROOT_PROPERTY
        )
}

/// Whether the settings can't declare this property.
pub fn has_own_meaning(name: &str) -> bool {
    is_machine_property(name) || is_built_in_property(name)
}
