//! What two actions must have in common for one to get the result of the other: the command, the
//! shape of the inputs, and the contents of the used ones.

use action::PreparedAction;
use base::digest::Digest;
use sandbox::{EXEC_ROOT, SandboxLimits};

/// Combines a hash of the toolchain with what else the node decides about an action's sandbox.
pub(super) fn environment_hash(
    action: &PreparedAction,
    limits: SandboxLimits,
    toolchain: &[u8],
) -> Vec<u8> {
    let directory = action.image.as_ref().filter(|it| it.digest.is_empty()).map(|it| &it.root);
    let outputs = action.outputs.paths.iter();
    let created: Vec<_> = outputs.map(|it| it.directory_to_create(&action.requester)).collect();
    let PreparedAction { timeout, resource_limits, sandbox, .. } = action;
    let text = format!(
        "{} {} {EXEC_ROOT} {directory:?} {created:?} {timeout:?} {resource_limits:?} {limits:?} \
         {sandbox:?}\0",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
    );
    Digest::of(&[text.as_bytes(), toolchain].concat()).hash().to_vec()
}
