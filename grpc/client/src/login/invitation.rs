//! Reads an invitation, and verifies the node that it names.

use crate::{
    node_client::{call_with_timeout, remedies::known_remedy},
    output,
    system_calls::is_input_a_device,
};
use anyhow::{Context, anyhow};
use base::text::printable;
use protocol::{
    connection::error_chain,
    invitation::Invitation,
    pinned_ca::{CaCertificate, OTHER_CA_TEXT},
};
use std::io::{self, BufRead, IsTerminal, Read};

/// Of a whole mail.
const TEXT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct InvitationArgument {
    /// What `ringforge invite` has printed; omit it to read it from standard input
    #[arg(value_name = "INVITATION")]
    words: Vec<String>,
}

impl InvitationArgument {
    /// Whether the caller has passed an argument, a pipe or a file, which may be empty.
    pub(crate) fn is_passed(&self) -> bool {
        !self.words.is_empty() || !is_input_a_device()
    }

    /// `choice` ends the prompt on a terminal.
    pub fn read(&self, choice: &str) -> anyhow::Result<String> {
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

pub fn parse_invitation(text: &str) -> anyhow::Result<Invitation> {
    text.parse().map_err(|why: &str| anyhow!("{why}"))
}

pub async fn fetch_ca(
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
