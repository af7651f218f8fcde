//! Which instances a caller may see in reports and pages.

use net::auth::{Caller, Permission, RequestHead};
use tonic::{Request, Status};

/// The reader of a report or page.
#[derive(Clone)]
pub struct Viewer {
    /// `None` where no grants apply.
    caller: Option<Caller>,
    /// Whether the viewer is an administrator, who sees all instances.
    pub sees_all: bool,
}

impl Viewer {
    pub fn new(caller: Caller) -> Self {
        let sees_all = caller.check_permission_anywhere(Permission::Admin).is_ok();
        Self { caller: Some(caller), sees_all }
    }

    /// A viewer of pages that need no login.
    pub const fn unrestricted() -> Self {
        Self { caller: None, sees_all: true }
    }

    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        Ok(Self::new(RequestHead::of(request.metadata(), request.extensions()).caller()?.clone()))
    }

    /// Whether the viewer has a permission in this very instance.
    pub(crate) fn has_permission(&self, permission: Permission, instance: &str) -> bool {
        self.caller.as_ref().is_none_or(|caller| caller.has_permission(permission, instance))
    }

    pub fn may_see(&self, instance: &str) -> bool {
        let may_read = |caller: &Caller| caller.has_permission(Permission::Read, instance);
        self.sees_all || self.caller.as_ref().is_some_and(may_read)
    }
}
