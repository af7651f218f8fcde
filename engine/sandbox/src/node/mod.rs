//! The node's side of the sandbox: the handles to the spawner process and to the sandboxes that it
//! creates.

pub(crate) mod file_lease;
pub(crate) mod probe;
pub(crate) mod reserved_sandbox;
pub(crate) mod sandboxed_process;
pub(crate) mod spawner_handle;
pub(crate) mod toolchain_mounts;
