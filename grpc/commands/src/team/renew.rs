//! `ringforge renew`: replaces a certificate that `ringforge init` or `join` has written.

use crate::team::ConfigArgument;
use anyhow::Context;
use backends::joined::Renewal;
use clap::ValueHint;
use client::{node_client::block_on, output};
use net::tls::issuer::parse_host;
use protocol::pem_files::certificate_expiry;
use std::{path::PathBuf, time::SystemTime};

/// The arguments of `ringforge renew`.
#[derive(Debug, clap::Args)]
#[command(after_help = "A running node loads the certificate within seconds. Logins stay valid.")]
pub(crate) struct RenewArguments {
    #[command(flatten)]
    config: ConfigArgument,
    /// Add a DNS name or IP address to the certificate
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    host: Vec<String>,
    /// Private key of the CA [default: ca.key beside the certificate, here or on a storage node]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca_key: Option<PathBuf>,
}

pub(crate) fn run(arguments: &RenewArguments) -> anyhow::Result<()> {
    let settings = arguments.config.load()?;
    let renewal = Renewal::of(&settings, arguments.ca_key.clone()).zip(settings.tls.as_ref());
    let (renewal, tls) =
        renewal.context("the configuration has no tls.certificate: name it with --config")?;
    block_on(renewal.renew(&arguments.host))?;
    let (chain, now) = (&tls.certificate, SystemTime::now());
    let end = humantime::format_rfc3339_seconds(certificate_expiry(chain, now)?);
    output::print_text(&format!("{} is valid until {end}\n", chain.display()))
}
