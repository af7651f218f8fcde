//! Which instances a caller may see in reports and pages.

use net::auth::{Caller, Permission, RequestHead};
use tonic::{Request, Status};

/// The reader of a report or page.
#[derive(Clone)]
pub struct Viewer {
    caller: Caller,
    /// An administrator of any instance sees the calls and actions of all, but not their events,
    /// explanations or findings.
    pub is_admin: bool,
}

impl Viewer {
    pub fn new(caller: Caller) -> Self {
        Self { is_admin: caller.check_permission_anywhere(Permission::Admin).is_ok(), caller }
    }

    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        Ok(Self::new(RequestHead::of(request.metadata(), request.extensions()).caller()?.clone()))
    }

    pub fn has_permission(&self, permission: Permission, instance: &str) -> bool {
        self.caller.has_permission(permission, instance)
    }

    /// Whether it is the authenticated caller with this name.
    pub(crate) fn is(&self, caller: &str) -> bool {
        !self.caller.is_anonymous() && self.caller.to_string() == caller
    }

    pub fn may_see(&self, instance: &str) -> bool {
        self.has_permission(Permission::Read, instance)
            || self.has_permission(Permission::Admin, instance)
    }
}
