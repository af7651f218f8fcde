//! The paths and names by which an action knows its surroundings.
//!
//! Build rules search their outputs for these strings, to replace them or to refuse an output that
//! is not relocatable. So each has an arbitrary suffix that no file contains by accident. They end
//! up in cached outputs, so they are the same in every run and on every node.

/// Where an action sees its input root, unless it asks for another path. It is short, because the
/// path of a socket is limited to 107 bytes.
pub const EXEC_ROOT: &str = "/rf-exec-7q2k";

/// A symlink to [`EXEC_ROOT`], for commands that name the input root of earlier versions.
pub const EXEC_ROOT_LINK: &str = "/exec";

/// HOME of a command that sets none, as /etc/passwd has it.
pub const DEFAULT_HOME: &str = "/rf-home-7q2k";

/// The host name of every sandbox.
pub(crate) const HOST_NAME: &str = "rf-host-7q2k";

/// The name of an action's user and group, unless its image names others.
pub(crate) const USER_NAME: &str = "rf-user-7q2k";

/// The content of /etc/machine-id. D-Bus does not start without one.
pub(crate) const MACHINE_ID: &str = "5be1c07d94a3482fa6d81e39f20c7b54";
