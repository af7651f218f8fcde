//! `ringforge renew`: replaces a certificate that `ringforge init` has issued.

use crate::{
    output,
    team::{ConfigArgument, init::CA_KEY_FILE, rewrite_file},
};
use anyhow::Context;
use clap::ValueHint;
use net::tls::{
    certificate_expiry,
    issuer::{IssuedCertificate, parse_host},
};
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
    /// Private key of the CA [default: ca.key beside the certificate]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca_key: Option<PathBuf>,
}

pub(crate) fn run(arguments: &RenewArguments) -> anyhow::Result<()> {
    let tls = arguments.config.load()?.tls;
    let tls = tls.context("the configuration has no tls.certificate: name it with --config")?;
    let chain = &tls.certificate;
    let ca_key = arguments.ca_key.clone().unwrap_or_else(|| chain.with_file_name(CA_KEY_FILE));
    let now = SystemTime::now();
    let issued = IssuedCertificate { chain, key: &tls.key, ca_key: &ca_key };
    rewrite_file(chain, &issued.renew(&arguments.host, now)?)?;
    let end = humantime::format_rfc3339_seconds(certificate_expiry(chain, now)?);
    output::print_text(&format!("{} is valid until {end}\n", chain.display()))
}
