//! All gRPC methods, and the permission that each needs. Metrics count calls by the same table.

use crate::auth::{access_denied::AccessDenied, caller::Caller};
use config::grants::Permission;

/// The permission that the router checks before it reads the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredPermission {
    /// Health checks need no permission. The calls of joining have their proof in the message.
    Public,
    /// Any permission in any instance.
    AnyPermission,
    /// Any permission in any instance, for a write that the service allows to nodes only.
    NodeWrite,
    /// The permission in any instance: the request names none.
    InAnyInstance(Permission),
    /// To read in any instance, or to administer one. The service shows what belongs to instances
    /// in which the caller may read, and all to administrators.
    ReadOrAdmin,
    /// Any permission in the instance of the request.
    AnyInNamedInstance,
    /// The permission in the instance of the request. The router checks that the caller has it in
    /// any instance, and the service checks the instance.
    InNamedInstance(Permission),
    /// The permission in the instance of the request, for a change of the action cache. A caller
    /// with any permission reaches the service, so that the audit log has the instance and digest
    /// of a refused call.
    AuditedInNamedInstance(Permission),
}

impl RequiredPermission {
    /// Whether the router records every call in the audit log.
    pub(crate) fn is_audited(self) -> bool {
        self == Self::InAnyInstance(Permission::Admin)
    }

    /// Whether the method writes or deletes. The router records refused calls in the audit log.
    pub(crate) const fn is_write(self) -> bool {
        matches!(
            self,
            Self::InNamedInstance(Permission::WriteCas)
                | Self::AuditedInNamedInstance(_)
                | Self::NodeWrite
        )
    }

    /// Fails if the caller has the permission in no instance.
    pub fn check(self, caller: &Caller) -> Result<(), AccessDenied> {
        match self {
            Self::Public => Ok(()),
            Self::AnyPermission | Self::NodeWrite | Self::AnyInNamedInstance => {
                caller.check_any_permission(None)
            }
            Self::AuditedInNamedInstance(permission) => caller
                .check_any_permission(None)
                .or_else(|_| caller.check_permission_anywhere(permission)),
            Self::InAnyInstance(permission) | Self::InNamedInstance(permission) => {
                caller.check_permission_anywhere(permission)
            }
            Self::ReadOrAdmin => {
                let is_admin = caller.check_permission_anywhere(Permission::Admin).is_ok();
                if is_admin { Ok(()) } else { caller.check_permission_anywhere(Permission::Read) }
            }
        }
    }
}

/// The services, for reflection and health checks.
pub const GRPC_SERVICES: &[&str] = &[
    "build.bazel.remote.asset.v1.Fetch",
    "build.bazel.remote.asset.v1.Push",
    "build.bazel.remote.execution.v2.ActionCache",
    "build.bazel.remote.execution.v2.Capabilities",
    "build.bazel.remote.execution.v2.ContentAddressableStorage",
    "build.bazel.remote.execution.v2.Execution",
    "buildbarn.remoteworker.OperationQueue",
    "google.bytestream.ByteStream",
    "google.devtools.build.v1.PublishBuildEvent",
    "google.longrunning.Operations",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
    "ringforge.v1.Builds",
    "ringforge.v1.Cluster",
    "ringforge.v1.Invocations",
    "ringforge.v1.NodeCache",
    "ringforge.v1.Queue",
    "ringforge.v1.Results",
    "ringforge.v1.UnusedInputs",
];

/// The methods by path. Those that are called most often come first.
pub const METHODS: &[(&str, RequiredPermission)] = {
    use Permission::{Admin, Execute, Read, WriteAc, WriteCas};
    use RequiredPermission::{
        AnyInNamedInstance, AnyPermission, AuditedInNamedInstance, InAnyInstance, InNamedInstance,
        NodeWrite, Public, ReadOrAdmin,
    };
    &[
        ("/google.bytestream.ByteStream/Read", InNamedInstance(Read)),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs",
            InNamedInstance(Read),
        ),
        ("/build.bazel.remote.execution.v2.ActionCache/GetActionResult", InNamedInstance(Read)),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs",
            InNamedInstance(Read),
        ),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs",
            InNamedInstance(WriteCas),
        ),
        ("/google.bytestream.ByteStream/Write", InNamedInstance(WriteCas)),
        // The service checks the permission itself, so that a refused action is recorded by name.
        ("/build.bazel.remote.execution.v2.Execution/Execute", AnyInNamedInstance),
        (
            "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult",
            AuditedInNamedInstance(WriteAc),
        ),
        ("/build.bazel.remote.execution.v2.Capabilities/GetCapabilities", AnyInNamedInstance),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree",
            InNamedInstance(Read),
        ),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/SplitBlob",
            InNamedInstance(Read),
        ),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/SpliceBlob",
            InNamedInstance(WriteCas),
        ),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/GetChunkMapping",
            InNamedInstance(Read),
        ),
        (
            "/build.bazel.remote.execution.v2.ContentAddressableStorage/RegisterChunkMapping",
            InNamedInstance(WriteCas),
        ),
        // To download a blob, the service also wants the permission to write it.
        ("/build.bazel.remote.asset.v1.Fetch/FetchBlob", InNamedInstance(Read)),
        ("/build.bazel.remote.asset.v1.Fetch/FetchDirectory", InNamedInstance(Read)),
        // It decides what others get, as a result of an action does.
        ("/build.bazel.remote.asset.v1.Push/PushBlob", AuditedInNamedInstance(WriteAc)),
        ("/build.bazel.remote.asset.v1.Push/PushDirectory", AuditedInNamedInstance(WriteAc)),
        // Names of operations can't be guessed: whoever knows one has started the operation or may
        // list all.
        ("/build.bazel.remote.execution.v2.Execution/WaitExecution", InAnyInstance(Execute)),
        ("/google.bytestream.ByteStream/QueryWriteStatus", InNamedInstance(WriteCas)),
        // It returns the operations of all callers.
        ("/google.longrunning.Operations/ListOperations", InAnyInstance(Admin)),
        ("/google.longrunning.Operations/GetOperation", InAnyInstance(Execute)),
        ("/google.longrunning.Operations/DeleteOperation", InAnyInstance(Execute)),
        ("/google.longrunning.Operations/CancelOperation", InAnyInstance(Execute)),
        ("/google.longrunning.Operations/WaitOperation", InAnyInstance(Execute)),
        // The service checks the permission for the worker's pool.
        ("/buildbarn.remoteworker.OperationQueue/Synchronize", AnyPermission),
        // Developers who may only read the cache get pages for their builds too.
        ("/google.devtools.build.v1.PublishBuildEvent/PublishLifecycleEvent", AnyPermission),
        (
            "/google.devtools.build.v1.PublishBuildEvent/PublishBuildToolEventStream",
            AnyInNamedInstance,
        ),
        ("/ringforge.v1.Invocations/ListInvocations", ReadOrAdmin),
        ("/ringforge.v1.Invocations/GetInvocation", ReadOrAdmin),
        ("/ringforge.v1.Invocations/ReadConsole", ReadOrAdmin),
        ("/ringforge.v1.Invocations/ReadKeptFile", ReadOrAdmin),
        ("/ringforge.v1.Invocations/ListOutputs", ReadOrAdmin),
        ("/ringforge.v1.Invocations/GetHistory", ReadOrAdmin),
        ("/ringforge.v1.Invocations/GetTrends", ReadOrAdmin),
        ("/grpc.health.v1.Health/Check", Public),
        ("/grpc.health.v1.Health/Watch", Public),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", AnyPermission),
        ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", AnyPermission),
        ("/ringforge.v1.Builds/ListBuilds", ReadOrAdmin),
        ("/ringforge.v1.Builds/GetBuild", ReadOrAdmin),
        ("/ringforge.v1.Builds/FindActions", ReadOrAdmin),
        ("/ringforge.v1.Builds/ExplainBuild", ReadOrAdmin),
        ("/ringforge.v1.Cluster/Decommission", InAnyInstance(Admin)),
        ("/ringforge.v1.UnusedInputs/GetInputSamples", ReadOrAdmin),
        ("/ringforge.v1.UnusedInputs/GetUnusedInputs", ReadOrAdmin),
        ("/ringforge.v1.UnusedInputs/ListSampledTargets", ReadOrAdmin),
        ("/ringforge.v1.Cluster/View", InAnyInstance(Admin)),
        ("/ringforge.v1.Cluster/Check", InAnyInstance(Admin)),
        ("/ringforge.v1.Cluster/Drain", InAnyInstance(Admin)),
        ("/ringforge.v1.Cluster/Join", Public),
        ("/ringforge.v1.Cluster/RenewCertificate", Public),
        ("/ringforge.v1.Cluster/ShareState", Public),
        ("/ringforge.v1.Results/Delete", AuditedInNamedInstance(Admin)),
        ("/ringforge.v1.Results/Recall", AuditedInNamedInstance(Admin)),
        ("/ringforge.v1.Results/ListNonReproducible", ReadOrAdmin),
        ("/ringforge.v1.Results/ListFlakyTests", ReadOrAdmin),
        // The service refuses everybody but nodes.
        ("/ringforge.v1.Invocations/AppendEvents", NodeWrite),
        ("/ringforge.v1.Invocations/ReadEvents", AnyPermission),
        ("/ringforge.v1.Results/ListRuns", AnyPermission),
        ("/ringforge.v1.Results/ListStoredResults", AnyPermission),
        ("/ringforge.v1.Results/FindConsumers", AnyPermission),
        ("/ringforge.v1.Queue/Attach", AnyPermission),
        ("/ringforge.v1.Queue/SyncWorker", AnyPermission),
        ("/ringforge.v1.Queue/RunOnWorker", AnyPermission),
        ("/ringforge.v1.Queue/CancelOnWorker", AnyPermission),
        ("/ringforge.v1.Builds/GetBuildRecord", AnyPermission),
        ("/ringforge.v1.Builds/GetPlacedView", AnyPermission),
        ("/ringforge.v1.Builds/PutBuildRecord", NodeWrite),
        ("/ringforge.v1.NodeCache/FindBlobs", AnyPermission),
        ("/ringforge.v1.NodeCache/FindBlobByHash", AnyPermission),
        ("/ringforge.v1.NodeCache/GetResult", AnyPermission),
        ("/ringforge.v1.NodeCache/GetResults", AnyPermission),
        ("/ringforge.v1.NodeCache/PutResults", NodeWrite),
        ("/ringforge.v1.NodeCache/AssignSource", AnyPermission),
        ("/ringforge.v1.NodeCache/CopyLeases", AnyPermission),
        ("/ringforge.v1.NodeCache/ShareDeletions", NodeWrite),
    ]
};

/// Metrics count these methods by name and all unknown ones together, so that clients can't add
/// series.
pub const METHOD_COUNT: usize = METHODS.len() + 1;

/// The index of a method, below [`METHOD_COUNT`].
pub fn method_index(path: &str) -> usize {
    METHODS.iter().position(|(method, _)| *method == path).unwrap_or(METHODS.len())
}

/// Service and method, for labels of metrics.
pub fn method_names(index: usize) -> (&'static str, &'static str) {
    let names = METHODS.get(index).and_then(|(path, _)| path[1..].split_once('/'));
    names.unwrap_or(("other", "other"))
}

/// The name of a method in the audit log.
pub(crate) fn audited_method_name(path: &str) -> &'static str {
    match method_names(method_index(path)) {
        ("ringforge.v1.Results", "Delete") => "DeleteResult",
        (_, method) => method,
    }
}

/// Methods that are not served need any permission, so that only known callers are told what is
/// missing.
pub fn required_permission(path: &str) -> RequiredPermission {
    let method = METHODS.iter().find(|(method, _)| *method == path);
    method.map_or(RequiredPermission::AnyPermission, |(_, needs)| *needs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use prost_types::FileDescriptorSet;
    use std::collections::BTreeSet;

    #[test]
    fn the_table_lists_exactly_the_served_methods() {
        let sets = [
            proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut served = BTreeSet::new();
        for set in sets {
            for file in FileDescriptorSet::decode(set).unwrap().file {
                for service in &file.service {
                    let name = format!("{}.{}", file.package(), service.name());
                    if GRPC_SERVICES.contains(&name.as_str()) {
                        let paths = service.method.iter().map(|m| format!("/{name}/{}", m.name()));
                        served.extend(paths);
                    }
                }
            }
        }
        let listed: BTreeSet<String> = METHODS.iter().map(|(path, _)| (*path).to_owned()).collect();
        assert_eq!(listed, served);
        assert_eq!(METHODS.len(), served.len(), "one is listed twice");
    }

    #[test]
    fn unknown_methods_are_counted_as_other() {
        for (at, (path, _)) in METHODS.iter().enumerate() {
            assert_eq!(method_index(path), at);
            let (service, method) = method_names(at);
            assert_eq!(format!("/{service}/{method}"), *path);
        }
        for strange in ["", "/", "/google.bytestream.ByteStream", "/a/b", "/a/\u{e9}\""] {
            assert_eq!(method_names(method_index(strange)), ("other", "other"));
        }
    }
}
