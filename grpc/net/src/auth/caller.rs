//! The caller of a request: what it may do, and how much of it.

use crate::auth::{
    access_denied::{ANY_PERMISSION, AccessDenied},
    caller_limits::{CallerPermit, CallerUsage, ClientConnection},
};
use config::grants::{
    CallerKind, NamedPermission, Permission, PermissionsByInstance, ProvenIdentity,
};
use std::{fmt, sync::Arc};

/// An authenticated caller. The router adds it to the extensions of the request. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Caller({})", self.to_string())]
pub struct Caller(Arc<CallerState>);

struct CallerState {
    kind: CallerKind,
    name: Box<str>,
    /// That of its token.
    role: Option<Box<str>>,
    permissions: PermissionsByInstance,
    /// `None` if the settings limit nothing.
    usage: Option<Arc<CallerUsage>>,
}

/// `token:ci` or `anonymous`, for logs.
impl fmt::Display for Caller {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.0.kind.as_str())?;
        match &*self.0.name {
            "" => Ok(()),
            name => write!(out, ":{}", name.escape_debug()),
        }
    }
}

impl Caller {
    pub fn new(
        identity: &ProvenIdentity,
        permissions: PermissionsByInstance,
        usage: Option<Arc<CallerUsage>>,
    ) -> Self {
        let kind = identity.kind;
        let role = identity
            .groups
            .first()
            .filter(|_| kind == CallerKind::Token)
            .map(|role| role.as_str().into());
        Self(Arc::new(CallerState {
            kind,
            name: identity.display_name().into(),
            role,
            permissions,
            usage,
        }))
    }

    /// A node of the cluster. It may do everything: it has checked the permissions of its own
    /// callers.
    pub fn peer(name: &str) -> Self {
        Self::new(
            &ProvenIdentity::with_name(CallerKind::ClusterNode, name),
            PermissionsByInstance::all(),
            None,
        )
    }

    /// Whether both come from one authentication.
    pub fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub fn role(&self) -> Option<&str> {
        self.0.role.as_deref()
    }

    /// Whether it may be a remote worker of any pool.
    pub fn is_worker(&self) -> bool {
        self.0.permissions.has_any_named(NamedPermission::Worker)
    }

    pub fn is_anonymous(&self) -> bool {
        self.0.kind == CallerKind::Anonymous
    }

    pub fn has_permission(&self, permission: Permission, instance: &str) -> bool {
        self.0.permissions.in_instance(instance).contains(permission)
    }

    ///
    /// # Errors
    /// NoCredentials for anonymous callers, NotAllowed for others.
    pub fn check_permission(
        &self,
        permission: Permission,
        instance: &str,
    ) -> Result<(), AccessDenied> {
        if self.has_permission(permission, instance) {
            return Ok(());
        }
        Err(self.permission_error(permission.as_str(), Some(instance)))
    }

    /// Fails unless a grant gives the permission for this name.
    pub fn check_named_permission(
        &self,
        permission: NamedPermission,
        name: &str,
        instance: &str,
    ) -> Result<(), AccessDenied> {
        if self.0.permissions.allows_named(permission, name, instance) {
            return Ok(());
        }
        Err(self.permission_error(&format!("{}:{name}", permission.as_str()), Some(instance)))
    }

    /// The instances in which the caller may work for a pool. Fails if there is none, or if the
    /// caller could not read inputs and upload outputs.
    pub fn worker_instances(&self, pool: &str) -> Result<Vec<String>, AccessDenied> {
        let instances = self.0.permissions.instances_with(NamedPermission::Worker, pool);
        if instances.is_empty() {
            return Err(self.permission_error(&format!("worker:{pool}"), None));
        }
        self.check_permission_anywhere(Permission::Read)?;
        self.check_permission_anywhere(Permission::WriteCas)?;
        Ok(instances)
    }

    /// Fails if the caller does not have the permission in all instances.
    pub fn check_permission_everywhere(&self, permission: Permission) -> Result<(), AccessDenied> {
        if self.0.permissions.in_all_instances().contains(permission) {
            return Ok(());
        }
        Err(self.permission_error(permission.as_str(), Some("*")))
    }

    /// Fails if the caller has the permission in no instance.
    pub fn check_permission_anywhere(&self, permission: Permission) -> Result<(), AccessDenied> {
        if self.0.permissions.in_any_instance().contains(permission) {
            return Ok(());
        }
        Err(self.permission_error(permission.as_str(), None))
    }

    /// Fails if the caller has no permission at all in the instance; `None` for any instance.
    pub fn check_any_permission(&self, instance: Option<&str>) -> Result<(), AccessDenied> {
        let permissions = &self.0.permissions;
        let found = instance.map_or_else(
            || permissions.in_any_instance(),
            |instance| permissions.in_instance(instance),
        );
        if found.is_empty() { Err(self.permission_error(ANY_PERMISSION, instance)) } else { Ok(()) }
    }

    /// Counts the connection against the caller's limit.
    ///
    /// # Errors
    /// OverLimit.
    pub fn register_connection(
        &self,
        connection: Option<&ClientConnection>,
    ) -> Result<(), AccessDenied> {
        match (&self.0.usage, connection) {
            (Some(usage), Some(connection)) => usage.acquire_connection(connection),
            _ => Ok(()),
        }
    }

    /// Counts a request against the caller's limit, until the permit is dropped.
    ///
    /// # Errors
    /// OverLimit.
    pub fn begin_request(&self) -> Result<Option<CallerPermit>, AccessDenied> {
        self.0.usage.as_ref().map_or(Ok(None), CallerUsage::acquire_request)
    }

    /// Counts a queued action against the caller's limit, until the permit is dropped.
    ///
    /// # Errors
    /// OverLimit.
    pub fn reserve_queue_place(&self) -> Result<Option<CallerPermit>, AccessDenied> {
        self.0.usage.as_ref().map_or(Ok(None), CallerUsage::acquire_queue_place)
    }

    /// Counts bytes of blobs, received or sent, against the caller's limit.
    ///
    /// # Errors
    /// OverLimit.
    pub fn charge_bytes(&self, bytes: u64) -> Result<(), AccessDenied> {
        self.0.usage.as_ref().map_or(Ok(()), |usage| usage.charge_bytes(bytes))
    }

    fn permission_error(&self, permission: &str, instance: Option<&str>) -> AccessDenied {
        match self.0.kind {
            CallerKind::Anonymous => AccessDenied::no_credentials(permission, instance),
            _ => AccessDenied::not_allowed(&self.to_string(), permission, instance),
        }
    }
}
