//! `ringforge doctor`: checks this machine and the settings, or a running node, and suggests a
//! remedy for each problem. One file for each topic. It leaves nothing behind on this machine.

pub(crate) mod certificates;
pub(crate) mod cgroups;
mod containers;
pub(crate) mod cpus;
pub(crate) mod disk;
pub(crate) mod kernel;
pub(crate) mod network;
pub(crate) mod ports;
pub(crate) mod sandbox;

use crate::doctor::disk::StoreDisk;
use ::sandbox::{SpawnError, Spawner};
use client::doctor::{NodeCheckArguments, findings::Findings};
use config::{IoBackendSetting, NodeSettings, SettingsArguments};
use node::check::machine::{self, MachineProblem};
use runtime::cpu_placement;
use std::process::ExitCode;

/// The arguments of `ringforge doctor`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("node", |node| node.conflicts_with_all(["config", "listen", "data", "auth"])))]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    settings: SettingsArguments,
    #[command(flatten)]
    check: NodeCheckArguments,
}

/// Runs all checks and prints the findings; fails if one is an error.
///
/// # Errors
/// The output can't be printed.
pub(crate) fn run(arguments: DoctorArguments) -> anyhow::Result<ExitCode> {
    let DoctorArguments { settings, check } = arguments;
    if check.node.is_some() {
        return check.print(&check.check()?);
    }
    let mut findings = Findings::default();
    check_this_machine(&mut findings, settings);
    check.print(&findings)
}

/// Adds a result as ok or as an error.
fn add_result(findings: &mut Findings, topic: &'static str, text: Result<String, MachineProblem>) {
    match text {
        Ok(text) => findings.ok(topic, text),
        Err(MachineProblem { what, remedy }) => findings.error(topic, what, &remedy),
    }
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
    add_result(findings, "sysfs", machine::check_sysfs());
    kernel::check_io_backend(findings, backend);
    add_result(findings, "nofile", machine::raise_open_files_limit());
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
