//! `ringforge doctor`: checks this machine and the settings, or a running node, and suggests a
//! remedy for each problem. One file for each topic. It leaves nothing behind on this machine.

pub(crate) mod certificates;
pub(crate) mod cgroups;
pub(crate) mod cluster;
pub(crate) mod connection;
mod containers;
pub(crate) mod cpus;
pub(crate) mod disk;
pub(crate) mod findings;
pub(crate) mod kernel;
pub(crate) mod network;
pub(crate) mod ports;
pub(crate) mod running_node;
pub(crate) mod sandbox;

use crate::{
    doctor::{disk::StoreDisk, findings::Findings},
    node_client::{self, ClientTlsArguments, NodeArguments},
};
use ::sandbox::{SpawnError, Spawner};
use anyhow::Context;
use config::{IoBackendSetting, NodeSettings, SettingsArguments};
use node::check::machine;
use runtime::cpu_placement;
use std::{
    io::{self, Write},
    process::ExitCode,
};

/// The arguments of `ringforge doctor`.
#[derive(Debug, clap::Args)]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Check a running node instead, as a client: HOST:PORT or grpcs://HOST:PORT; without an
    /// address, that of your login
    #[arg(
        long,
        value_name = "ADDRESS",
        num_args = 0..=1,
        default_missing_value = "",
        conflicts_with_all = ["config", "listen", "data", "auth"]
    )]
    node: Option<String>,
    /// Instance name on that node
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: String,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl DoctorArguments {
    /// The running node to check; `None` = this machine.
    pub(crate) fn node(&self) -> Option<NodeArguments> {
        let node = Some(self.node.clone()?).filter(|node| !node.is_empty());
        let node = node.unwrap_or_else(node_client::credentials::default_node).into();
        Some(NodeArguments { node, instance: self.instance.clone(), tls: self.tls.clone() })
    }
}

/// Runs all checks and prints the findings; fails if one is an error.
///
/// # Errors
/// The output can't be printed.
pub(crate) fn run(arguments: DoctorArguments) -> anyhow::Result<ExitCode> {
    let mut findings = Findings::default();
    match arguments.node() {
        Some(node) => {
            node_client::new_runtime()?.block_on(running_node::check(&mut findings, &node))
        }
        None => check_this_machine(&mut findings, arguments.settings),
    }
    let text = if arguments.json { findings.json() } else { findings.to_string() };
    io::stdout().write_all(text.as_bytes()).context("printing")?;
    Ok(if findings.has_no_errors() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Checks this machine for a node with these settings.
fn check_this_machine(findings: &mut Findings, arguments: SettingsArguments) {
    match arguments.load_installed() {
        Ok(settings) => {
            // Started before any thread exists, because it forks.
            let spawner = start_spawner(&settings);
            report_settings(findings, &settings);
            check_kernel_and_limits(findings, settings.server.io_backend);
            check_node_needs(findings, &settings, spawner);
        }
        Err(errors) => {
            for error in errors.all {
                let remedy = "correct it; `ringforge config reference` describes every setting";
                findings.error("settings", error.to_string(), remedy);
            }
            check_kernel_and_limits(findings, IoBackendSetting::Auto);
        }
    }
}

fn report_settings(findings: &mut Findings, settings: &NodeSettings) {
    let text = match settings.count_non_defaults() {
        0 => "all are at their defaults".to_owned(),
        1 => "1 is set, the rest are at their defaults".to_owned(),
        many => format!("{many} are set, the rest are at their defaults"),
    };
    let file = settings.file.as_ref().map(|file| format!("{}: ", file.display()));
    findings.ok("settings", file.unwrap_or_default() + &text);
    if let Some(text) = settings.cluster.secret_warning() {
        findings.warning("secret", text, "use the output of `openssl rand -hex 32` on all nodes");
    }
    for text in &settings.ignored_variables {
        findings.warning("variables", text, "correct its name, or remove it");
    }
}

/// Checks that also run if the settings are invalid.
fn check_kernel_and_limits(findings: &mut Findings, backend: IoBackendSetting) {
    kernel::check(findings);
    findings.add_result("sysfs", machine::check_sysfs());
    kernel::check_io_backend(findings, backend);
    findings.add_result("nofile", machine::raise_open_files_limit());
}

/// Checks that depend on the settings.
fn check_node_needs(
    findings: &mut Findings,
    settings: &NodeSettings,
    spawner: Option<Result<Spawner, SpawnError>>,
) {
    cpus::check(findings, settings);
    let mut disks = StoreDisk::open_all(settings);
    disks.iter().for_each(|disk| disk.check(findings));
    StoreDisk::check_are_separate(&disks, findings);
    if spawner.is_some() {
        disks.iter().for_each(|disk| disk.check_allows_programs(findings));
    }
    let disk = disks.swap_remove(disks.iter().position(StoreDisk::is_in_use).unwrap_or(0));
    sandbox::check(findings, settings, spawner, &disk);
    ports::check(findings, settings, disk.is_in_use());
    certificates::check(findings, settings);
    network::check(findings, settings);
}

/// Starts the spawner of sandboxes as a node does; `None` if the node executes no actions.
fn start_spawner(settings: &NodeSettings) -> Option<Result<Spawner, SpawnError>> {
    if settings.execution_off_reason().is_some() {
        return None;
    }
    let plan = node::plan_placement(settings).ok()?;
    cpu_placement::bind_thread(&plan.actions).ok()?;
    let spawner = Spawner::start();
    // This process may use all its CPUs again; binding to the same CPUs as at its start can't fail.
    let _ = cpu_placement::bind_thread(&plan.topology.numbers());
    Some(spawner)
}
