//! `ringforge kubernetes`: what the Jobs and the init containers of the Helm chart run. A node
//! itself never calls the Kubernetes API. See `docs/plan/0028-helm-chart.md`.

mod api;
mod restarts;
mod secrets;
mod team_files;

use crate::kubernetes::{api::Api, secrets::SecretsArguments, team_files::TeamArguments};
use anyhow::{Context, ensure};
use client::{node_client::block_on, output};
use config::{NodeSettings, SettingsFlags};
use std::{
    fs,
    path::{Path, PathBuf},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum KubernetesCommand {
    /// Create the Secrets that are missing, and then restart outdated executors in batches
    Deploy(DeployArguments),
    /// Check the live settings in configuration files, before an upgrade applies them
    Check {
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Write the zone of a machine to a file
    Zone(ZoneArguments),
    /// Prepare the certificate and the tokens of a pod
    Team(TeamArguments),
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeployArguments {
    #[command(flatten)]
    secrets: SecretsArguments,
    /// StatefulSet of executors; repeat it for each
    #[arg(long, value_name = "NAME")]
    restart: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ZoneArguments {
    /// Name of the Node object
    #[arg(long, value_name = "NAME")]
    machine: String,
    /// The label that has its zone
    #[arg(long, value_name = "KEY")]
    label: String,
    /// Fail if the machine lacks that label
    #[arg(long)]
    required: bool,
    /// The file for cluster.zone
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
}

impl KubernetesCommand {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Deploy(arguments) => block_on(async {
                let api = Api::of_this_pod()?;
                secrets::create_missing(&api, &arguments.secrets).await?;
                restarts::restart_outdated(&api, &arguments.restart).await
            }),
            Self::Check { files } => files.iter().try_for_each(|file| check_live_settings(file)),
            Self::Zone(arguments) => block_on(write_zone(arguments)),
            Self::Team(arguments) => team_files::prepare(arguments),
        }
    }
}

/// No pod restarts for these, so no rollout would stop at a wrong one. The others may depend on a
/// pod's environment.
fn check_live_settings(file: &Path) -> anyhow::Result<()> {
    let loaded = NodeSettings::load(Some(file), SettingsFlags::default(), std::iter::empty());
    let errors = loaded.err().into_iter().flat_map(|errors| errors.all);
    let errors: Vec<_> =
        errors.filter(|it| it.is_of_live_setting()).map(|it| it.to_string()).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

async fn write_zone(arguments: &ZoneArguments) -> anyhow::Result<()> {
    let ZoneArguments { machine, label, required, output } = arguments;
    let node = Api::of_this_pod()?.get(&format!("api/v1/nodes/{machine}")).await?;
    let zone = node["metadata"]["labels"][label].as_str().unwrap_or_default();
    ensure!(
        !(zone.is_empty() && *required),
        "the machine {machine} has no label {label}: add it, or change zones.label"
    );
    fs::write(output, zone).with_context(|| format!("can't write {}", output.display()))?;
    output::print_text(&format!("the zone of {machine} is {zone:?}\n"))
}
