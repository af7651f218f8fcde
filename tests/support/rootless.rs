//! Starts nodes with fewer privileges than the test has.

use crate::{Node, binary, free_port};
use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// The user id of nobody.
pub const NOBODY: u32 = 65534;

/// A directory of that user with a copy of the program, which the user could not read elsewhere.
pub fn create_home() -> (TempDir, PathBuf) {
    let home = tempfile::tempdir().expect("root can create it");
    chown(home.path(), Some(NOBODY), Some(NOBODY)).expect("root can create it");
    let program = home.path().join("ringforge");
    fs::copy(binary(), &program).expect("root can create it");
    (home, program)
}

/// The command that runs `program` as nobody.
pub fn as_nobody(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    let user = NOBODY.to_string();
    command.args(["--reuid", &user, "--regid", &user, "--clear-groups", "--inh-caps=-all"]);
    command.arg(program);
    command
}

/// Starts a node as nobody, with what [`create_home`] has returned.
pub fn start(home: &Path, program: &Path, settings: &[(&str, &str)]) -> Node {
    let at = SocketAddr::from(([127, 0, 0, 1], free_port()));
    Node::start_with_command(as_nobody(program), &home.join("store"), at, settings)
}

/// Starts a node as root that can't mount anything on the host, as in an unprivileged container.
pub fn start_without_cap_sys_admin(store: &Path, settings: &[(&str, &str)]) -> Node {
    let mut command = Command::new("setpriv");
    command.args(["--inh-caps=-all", "--bounding-set=-sys_admin"]).arg(binary());
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    Node::start_with_command(command, store, address, settings)
}
