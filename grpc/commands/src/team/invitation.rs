//! Reads an invitation, and verifies the node that it names.

use crate::{
    node_client::{call_with_timeout, remedies::known_remedy},
    output,
};
use anyhow::{Context, anyhow};
use base::text::printable;
use net::{
    auth::invitation::Invitation,
    tls::pinned_ca::{CaCertificate, OTHER_CA_TEXT},
    transport::client::error_chain,
};
use rustix::fs::FileType;
use std::io::{self, BufRead, IsTerminal, Read};

/// Of a whole mail.
const TEXT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(super) struct InvitationArgument {
    /// What `ringforge invite` has printed; omit it to read it from standard input
    #[arg(value_name = "INVITATION")]
    words: Vec<String>,
}

impl InvitationArgument {
    /// Whether the caller has passed an argument, a pipe or a file, which may be empty.
    pub(super) fn is_passed(&self) -> bool {
        let input =
            rustix::fs::fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
        !self.words.is_empty() || input != Ok(FileType::CharacterDevice)
    }

    /// `choice` ends the prompt on a terminal.
    pub(super) fn read(&self, choice: &str) -> anyhow::Result<String> {
        if !self.words.is_empty() {
            return Ok(self.words.join(" "));
        }
        let (mut input, mut bytes) = (io::stdin().lock().take(TEXT_BYTES_MAX), Vec::new());
        if io::stdin().is_terminal() {
            output::print_message(&format!("paste the invitation, and press Enter{choice}"));
            while input.read_until(b'\n', &mut bytes)? > 1
                && parse_invitation(&String::from_utf8_lossy(&bytes)).is_err()
            {
                output::print_message("paste the rest, or press Enter again");
            }
        } else {
            input.read_to_end(&mut bytes).context("reading the invitation")?;
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

pub(super) fn parse_invitation(text: &str) -> anyhow::Result<Invitation> {
    text.parse().map_err(|why: &str| anyhow!("{why}"))
}

pub(super) async fn fetch_ca(
    invitation: &Invitation,
    fingerprint: [u8; 32],
) -> anyhow::Result<CaCertificate> {
    let url = invitation.url();
    let ca = call_with_timeout(&url, CaCertificate::fetch(&invitation.authority, fingerprint));
    ca.await?.map_err(|error| match printable(&error_chain(&error)) {
        text if text.contains(OTHER_CA_TEXT) => anyhow!(
            "{url}: {OTHER_CA_TEXT}, so the token was not sent; another server may have answered: \
             ask for a new invitation"
        ),
        text => {
            let remedy = known_remedy(&text).unwrap_or("check that this machine can reach it");
            anyhow!("{url}: {text}; {remedy}")
        }
    })
}
