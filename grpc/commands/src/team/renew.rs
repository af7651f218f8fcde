//! `ringforge renew`: replaces a certificate that `ringforge init` or `join` has written.

use crate::team::ConfigArgument;
use anyhow::Context;
use backends::joined::Machines;
use clap::ValueHint;
use client::{node_client::block_on, output, private_files::rewrite_file};
use net::tls::issuer::{PrivateCa, ca_key_beside, parse_host, renewal_request};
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
    /// Private key of the CA [default: ca.key beside the certificate, here or on the first node]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    ca_key: Option<PathBuf>,
}

pub(crate) fn run(arguments: &RenewArguments) -> anyhow::Result<()> {
    let settings = arguments.config.load()?;
    let tls = settings.tls.as_ref();
    let tls = tls.context("the configuration has no tls.certificate: name it with --config")?;
    let chain = &tls.certificate;
    let now = SystemTime::now();
    if let Some(machines) = Machines::of(&settings).filter(|_| arguments.ca_key.is_none()) {
        block_on(machines.renew_certificate(&arguments.host))?;
    } else {
        let ca_key = arguments.ca_key.clone().unwrap_or_else(|| ca_key_beside(chain));
        let ca = PrivateCa::open(chain, &ca_key, now)?;
        let mut request = renewal_request(chain, &tls.key)?;
        request.hosts.extend_from_slice(&arguments.host);
        rewrite_file(chain, &ca.issue(&request, now)?)?;
    }
    let end = humantime::format_rfc3339_seconds(certificate_expiry(chain, now)?);
    output::print_text(&format!("{} is valid until {end}\n", chain.display()))
}
