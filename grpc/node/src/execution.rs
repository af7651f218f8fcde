//! Decides at start whether the node executes actions. If the sandbox is unavailable,
//! `execution.enabled: auto` serves as a cache and `true` refuses to start. No action ever runs
//! without a sandbox.

use crate::{
    action_limits, action_secrets,
    check::{machine::MachineProblem, sandbox as sandbox_check},
    devices,
    engine_config::ActionOffers,
    images,
    startup_report::StartupReport,
};
use anyhow::{Context, bail};
use cache::{StateDisk, StoreLayout};
use config::{ExecutionMode, NodeSettings};
use executor::Sandboxes;
use runtime::cpu_placement::{self, CpuPlacement};
use sandbox::{NodeCgroups, Spawner};

/// The cgroups of actions and the spawner of sandboxes, before the sandbox was tried.
pub(crate) struct PendingExecution {
    cgroups: Option<NodeCgroups>,
    cgroups_summary: String,
    spawner: Result<Spawner, MachineProblem>,
}

/// What a node needs to execute actions, or why it executes none.
pub(crate) enum Execution {
    Available(Box<(Sandboxes, ActionOffers)>),
    /// The reason, for clients that call Execute.
    Unavailable(String),
}

/// Opens the cgroups of actions and starts the spawner; `None` if execution is switched off. Call
/// it before any thread or other process exists, which would escape the division of CPUs and
/// memory.
///
/// # Errors
/// The settings require cgroups or separate users, and the machine has none.
pub(crate) fn prepare(
    settings: &NodeSettings,
    placement: &CpuPlacement,
) -> anyhow::Result<Option<PendingExecution>> {
    if settings.execution_off_reason().is_some() {
        return Ok(None);
    }
    sandbox_check::check_action_users(&settings.sandbox)?;
    let (cgroups, cgroups_summary) = action_limits::open_node_cgroups(settings, placement)?;
    cpu_placement::bind_thread(&placement.actions).context("pinning to the action CPUs")?;
    let spawner = Spawner::start().map_err(sandbox_check::explain_spawner_error);
    Ok(Some(PendingExecution { cgroups, cgroups_summary, spawner }))
}

/// Tries the sandbox, and opens what actions may ask for.
///
/// # Errors
/// The sandbox is required and unavailable; or a configured image, device or directory of secrets
/// is unusable.
pub(crate) fn open(
    pending: Option<PendingExecution>,
    report: &mut StartupReport,
    settings: &NodeSettings,
    scratch: &StoreLayout,
    state_disk: &StateDisk,
    placement: &CpuPlacement,
) -> anyhow::Result<Execution> {
    let Some(PendingExecution { cgroups, cgroups_summary, spawner }) = pending else {
        let reason = settings.execution_off_reason().unwrap_or_default();
        return Ok(Execution::Unavailable(reason.to_owned()));
    };
    let sandbox = &settings.sandbox;
    let probed = spawner.and_then(|spawner| {
        let scratch = scratch.exec_directory();
        Ok((sandbox_check::probe_sandbox(report, settings, &spawner, &scratch)?, spawner))
    });
    let (input_sharing, spawner) = match probed {
        Ok(probed) => probed,
        Err(problem) if settings.execution.enabled == ExecutionMode::Required => {
            bail!("{problem}; or set execution.enabled: false")
        }
        Err(problem) => {
            tracing::warn!("this node is only a cache: {problem}");
            report.add("sandbox", "unavailable: this node is only a cache");
            return Ok(Execution::Unavailable(problem.to_string()));
        }
    };
    let offers = ActionOffers {
        images: images::open_images(report, sandbox, state_disk.clone(), &placement.helpers)?,
        devices: devices::report_devices(report, sandbox)?,
    };
    if let Some(directory) = &settings.execution.secrets {
        report.add("secrets", action_secrets::check_directory(directory, sandbox)?);
    }
    report.add("cgroups", cgroups_summary);
    Ok(Execution::Available(Box::new((Sandboxes { spawner, cgroups, input_sharing }, offers))))
}
