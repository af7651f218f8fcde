//! The private network of an action with containers.
//!
//! If the action may use the host's network, pasta relays its packets through ordinary sockets.
//! pasta is a process of the action that stays in the host's network, where it has no capability.
//! So it reaches exactly what an action without containers would.

use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::{
    fs::{AtFlags, FileType, Mode},
    mount::mount_bind,
};

use crate::{
    containers::{run_in_child, run_script},
    init::{mounts::clone_mount, network::set_up_network},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    spec::SandboxSpec,
};

const TUN_DEVICE: &str = "/dev/net/tun";
/// The name of the action's own node of that device, beside its exec root.
const OWN_TUN_DEVICE: &str = "tun";
const TUN_MODE: u32 = 0o666;
/// Debian's AppArmor profile for pasta admits namespaces only in a few directories.
const NAMESPACE_DIRECTORY: &str = "/run/user/0";
const NAMESPACE_FILE: &str = "/run/user/0/network";
const RESOLVER_FILE: &str = "/etc/resolv.conf";
const OWN_RESOLVER_FILE: &str = "/run/engine/resolv.conf";
const START_RELAY: &str = include_str!("start_relay.sh");

/// Creates a node of the TUN device in the parent of an exec root, unless every user may open the
/// host's. udev allows that, because the device is of use only with `CAP_NET_ADMIN` in a network.
///
/// # Errors
/// As stat(2) and mknod(2).
pub fn provide_tun_device(directory: &OwnedFd) -> io::Result<()> {
    let device = fs::metadata(TUN_DEVICE)?;
    if device.mode() & TUN_MODE != TUN_MODE {
        let mode = Mode::from_raw_mode(TUN_MODE);
        rustix::fs::mknodat(
            directory,
            OWN_TUN_DEVICE,
            FileType::CharacterDevice,
            mode,
            device.rdev(),
        )?;
        rustix::fs::chmodat(directory, OWN_TUN_DEVICE, mode, AtFlags::empty())?;
    }
    Ok(())
}

/// The device's path in the sandbox, and its mount. If there is none, the relay reports that.
pub(crate) fn open_tun_device(directory: &Path) -> Option<(PathBuf, OwnedFd)> {
    let own = clone_mount(&directory.join(OWN_TUN_DEVICE));
    Some((TUN_DEVICE.into(), own.or_else(|_| clone_mount(TUN_DEVICE.as_ref())).ok()?))
}

/// Moves this process into a new network.
pub(super) fn enter(spec: &SandboxSpec) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::Network;
    if !spec.host_network {
        return create();
    }
    fs::create_dir_all(NAMESPACE_DIRECTORY).at(STEP)?;
    File::create(NAMESPACE_FILE).at(STEP)?;
    // This process could not return to the host's network, where it has to start the relay.
    run_in_child(STEP, || {
        create().and_then(|()| mount_bind("/proc/self/ns/net", NAMESPACE_FILE).at(STEP))
    })?;
    let ports: Vec<String> = spec.relay.loopback_ports.iter().map(u16::to_string).collect();
    run_script(START_RELAY, &[&ports.join(","), &spec.relay.is_optional.to_string()], spec)?;
    if Path::new(OWN_RESOLVER_FILE).exists() {
        mount_bind(OWN_RESOLVER_FILE, RESOLVER_FILE).at_path(STEP, RESOLVER_FILE.as_ref())?;
    }
    setns(File::open(NAMESPACE_FILE).at(STEP)?, CloneFlags::CLONE_NEWNET).at(STEP)
}

fn create() -> Result<(), StepFailure> {
    unshare(CloneFlags::CLONE_NEWNET).at(SandboxStep::CloneNamespaces)?;
    set_up_network(false)
}
