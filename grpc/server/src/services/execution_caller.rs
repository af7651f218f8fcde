//! Checks that the caller of Execute may run an action, and records who that caller is.

use crate::services::execution::ExecutionService;
use action::{PreparedAction, persistent_worker_request::WorkerOwner};
use backends::peers::forwarding::{
    ACCEPTS_REUSE_HEADER, PRIVATE_WORKER_OWNER_HEADER, SECRETS_GRANTED_HEADER, WORKER_OWNER_HEADER,
    WRITER_HEADER,
};
use config::grants::NamedPermission;
use net::auth::{Permission, RequestHead};
use proto::reapi::ExecuteRequest;
use protocol::reapi::decode_binary_header;
use tonic::Status;

/// BuildBuddy changes the action by these headers. Ignoring one would cache a wrong result.
const PLATFORM_HEADERS: [&str; 7] = [
    "x-buildbuddy-platform.container-image",
    "x-buildbuddy-platform.env-overrides",
    "x-buildbuddy-platform.env-overrides-base64",
    "x-buildbuddy-platform.extra-args",
    "x-buildbuddy-platform.run-under",
    "x-buildbuddy-platform.secret-env-overrides",
    "x-buildbuddy-platform.secret-env-overrides-base64",
];

impl ExecutionService {
    /// Checks the grants for an action's pool and secrets, before its caller starts or joins a run.
    pub(super) fn authorize_action(
        &self,
        head: RequestHead<'_>,
        action: &PreparedAction,
        is_peer: bool,
    ) -> Result<(), Status> {
        if is_peer && !action.secrets.is_empty() && head.header(SECRETS_GRANTED_HEADER).is_none() {
            return Err(Status::failed_precondition(
                "the client's node has not checked the grants for the action's secrets: update it, \
                 and remove env-secrets from its execution.platform",
            ));
        }
        if !is_peer && self.context.authenticator.is_pool_restricted(action.pool()) {
            (head.caller()?)
                .check_named_permission(NamedPermission::Pool, action.pool(), &action.instance)
                .map_err(|denied| self.context.denial_status(&denied))?;
        }
        if let Some(name) = PLATFORM_HEADERS.iter().find(|name| head.header(name).is_some()) {
            return Err(Status::failed_precondition(format!(
                "the header {name} is not supported: use platform properties, and \"env-secrets\" \
                 for secrets (execution.secrets)"
            )));
        }
        for secret in action.secrets.iter().filter(|_| !is_peer) {
            let digest = action.digest.to_string();
            (self.context.authenticator)
                .authorize_secret(head, secret, &action.instance, &digest)
                .map_err(|denied| self.context.denial_status(&denied))?;
        }
        Ok(())
    }

    /// The caller to whom the state that an action leaves belongs; `None` to keep none.
    pub(super) fn worker_owner(
        &self,
        head: RequestHead<'_>,
        instance: &str,
        is_peer: bool,
    ) -> Option<WorkerOwner> {
        if is_peer {
            // The peer has authenticated the caller. It names none that it can't tell from others.
            for (header, is_private) in
                [(PRIVATE_WORKER_OWNER_HEADER, true), (WORKER_OWNER_HEADER, false)]
            {
                if let Some(name) = head.header(header) {
                    let name = str::from_utf8(&decode_binary_header(name)?).ok()?.to_owned();
                    return Some(WorkerOwner { name, is_private });
                }
            }
            return None;
        }
        if !self.context.authenticator.is_enforced() {
            return Some(WorkerOwner { name: String::new(), is_private: false });
        }
        let caller = head.caller().ok()?;
        let is_private = !caller.has_permission(Permission::WriteAc, instance);
        // Anonymous clients can't be told apart.
        let is_known = !is_private || !caller.is_anonymous();
        is_known.then(|| WorkerOwner { name: caller.to_string(), is_private })
    }
}

/// Notes who asks for an action, and which results that client accepts.
pub(super) fn set_client(
    action: &mut PreparedAction,
    head: RequestHead<'_>,
    request: &ExecuteRequest,
    is_peer: bool,
) -> Result<(), Status> {
    action.set_caller_name(&head.caller()?.to_string());
    action.written_by = client_name(head, is_peer)?;
    action.skips_cache = request.skip_cache_lookup;
    let accepts_reuse = is_peer && head.header(ACCEPTS_REUSE_HEADER).is_some();
    action.is_forced = request.skip_cache_lookup && !accepts_reuse;
    Ok(())
}

/// The authenticated client of an action. A peer has authenticated it, and passes its name on;
/// earlier versions name none.
fn client_name(head: RequestHead<'_>, is_peer: bool) -> Result<Box<str>, Status> {
    if !is_peer {
        return Ok(head.caller()?.to_string().into());
    }
    let name = head.header(WRITER_HEADER).and_then(decode_binary_header).unwrap_or_default();
    Ok(String::from_utf8_lossy(&name).into())
}
