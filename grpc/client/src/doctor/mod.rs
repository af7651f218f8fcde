//! The half of `ringforge doctor` that checks a running node, as its clients see it.

pub mod cluster;
pub mod connection;
pub mod findings;
mod pods;
pub mod running_node;
mod survival;

use crate::{
    doctor::findings::Findings,
    node_client::{self, ClientTlsArguments, NodeArguments},
    output,
};
use std::process::ExitCode;

/// The arguments of `ringforge doctor` that both binaries have.
#[derive(Debug, clap::Args)]
pub struct NodeCheckArguments {
    /// Check this running node, as a client: HOST:PORT or grpcs://HOST:PORT; without an address,
    /// that of your login
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "")]
    pub node: Option<String>,
    /// Instance name on that node
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: String,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl NodeCheckArguments {
    /// # Errors
    /// The system refuses a runtime.
    pub fn check(&self) -> anyhow::Result<Findings> {
        let node = self.node.clone().filter(|node| !node.is_empty());
        let node = node.unwrap_or_else(node_client::credentials::default_node).into();
        let node = NodeArguments { node, instance: self.instance.clone(), tls: self.tls.clone() };
        let mut findings = Findings::default();
        node_client::new_runtime()?.block_on(running_node::check(&mut findings, &node));
        Ok(findings)
    }

    /// Prints the findings; fails if one is an error.
    ///
    /// # Errors
    /// The output can't be printed.
    pub fn print(&self, findings: &Findings) -> anyhow::Result<ExitCode> {
        output::print_text(&if self.json { findings.json() } else { findings.to_string() })?;
        Ok(if findings.has_no_errors() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
