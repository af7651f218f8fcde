//! Starts the toolchain's Docker once, as an action with `init-dockerd` would.

use client::doctor::findings::Findings;
use config::SandboxSettings;
use sandbox::{HostMount, ProbeError, Spawner};
use std::path::{Path, PathBuf};

const TOPIC: &str = "containers";
/// Where an entry of the toolchain may have programs.
const PROGRAM_DIRECTORIES: [&str; 5] = ["local/sbin", "local/bin", "sbin", "bin", ""];

pub(super) fn check(
    findings: &mut Findings,
    settings: &SandboxSettings,
    spawner: &Spawner,
    scratch: &Path,
) {
    let toolchain = settings.toolchain.iter();
    let directories = toolchain.clone().flat_map(|top| PROGRAM_DIRECTORIES.map(|it| top.join(it)));
    let directories: Vec<PathBuf> = directories.filter(|path| path.is_dir()).collect();
    let has = |program: &str| directories.iter().any(|path| path.join(program).is_file());
    if !has("dockerd") {
        let what = "the toolchain has no dockerd, so init-dockerd works only for actions with one";
        return findings.warning(TOPIC, what, "install Docker, or add it to sandbox.toolchain");
    }
    let path: Vec<_> = directories.iter().map(|path| path.to_string_lossy()).collect();
    let mounts = toolchain.cloned().map(HostMount::of_toolchain).collect();
    match sandbox::probe_engine(spawner, scratch, settings.uid_first, mounts, path.join(":")) {
        Ok(()) if (settings.network || settings.network_on_request) && !has("pasta") => {
            let what = "dockerd starts, but the toolchain has no pasta, so it can't pull images";
            findings.warning(TOPIC, what, "install the package passt");
        }
        Ok(()) => findings.ok(TOPIC, "dockerd starts in a sandbox"),
        Err(error) => {
            let cause = match error {
                ProbeError::Program(cause) => cause,
                other => format!("{:#}", anyhow::Error::from(other)),
            };
            let remedy =
                "install Docker with containerd and runc, and load the modules bridge and veth";
            findings.error(TOPIC, format!("dockerd does not start in a sandbox: {cause}"), remedy);
        }
    }
}
