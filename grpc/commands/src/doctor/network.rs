//! Checks what a node connects to: whether the settings agree with each other, whether the upstream
//! cache answers, and whether the peers can be reached. It changes nothing there.

use anyhow::Context;
use base::settings::seeds::Seed;
use client::doctor::findings::Findings;
use config::NodeSettings;
use std::{net::SocketAddr, time::Duration};
use tokio::net::TcpStream;

/// Timeout of each server and name server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Peers to check; of more, the first.
const PEERS_MAX: usize = 32;
/// Addresses to try for one peer.
const ADDRESSES_MAX: usize = 8;

pub(crate) fn check(findings: &mut Findings, settings: &NodeSettings) {
    for (part, result) in node::checked_parts(settings) {
        if let Err(error) = result {
            let remedy = match part {
                "images" => {
                    "use directories that contain an unpacked image (docs/reference/images.md)"
                }
                "devices" => {
                    "load their drivers, or list other devices \
                     (docs/reference/platform-properties.md#devices)"
                }
                _ => "correct these settings and files (docs/reference/security.md)",
            };
            findings.error(part, format!("{error:#}"), remedy);
        }
    }
    if settings.execution_off_reason().is_none() {
        for name in node::images_without_programs(&settings.sandbox) {
            let text = format!("sandbox.images: {name} has neither bin nor usr");
            let remedy = "use the root file system of an image (docs/reference/images.md)";
            findings.warning("images", text, remedy);
        }
    }
    match client::node_client::new_runtime() {
        Ok(runtime) => runtime.block_on(async {
            check_upstream(findings, settings).await;
            check_peers(findings, settings).await;
        }),
        Err(error) => {
            findings.error("network", format!("{error:#}"), "raise the limit on open files")
        }
    }
}

/// Checks that the upstream cache answers.
async fn check_upstream(findings: &mut Findings, settings: &NodeSettings) {
    if settings.backing.url.is_empty() {
        return;
    }
    // Errors in the settings are already reported.
    let Ok(client) = backends::open_upstream_client(&settings.backing, 0) else { return };
    let name = client.name().to_owned();
    let probe = tokio::time::timeout(ANSWER_TIMEOUT, client.probe()).await;
    let reason = match probe {
        Ok(Ok(())) => return findings.ok("backing", format!("{name} responds")),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it did not respond within {ANSWER_TIMEOUT:?}"),
    };
    let remedy = "start it, or correct backing.url, its certificates and headers; a node starts \
        without it and uses it as soon as it responds";
    findings.error("backing", format!("{name}: {reason}"), remedy);
}

/// Checks the peers in the settings.
async fn check_peers(findings: &mut Findings, settings: &NodeSettings) {
    let cluster = &settings.cluster;
    if cluster.listen.is_none() {
        return;
    }
    for peer in cluster.peers.iter().take(PEERS_MAX) {
        match resolve_peer(peer).await {
            Ok(addresses) => check_connection(findings, peer, &addresses).await,
            Err(error) => {
                let remedy = "correct cluster.peers (HOST:PORT), or the name server's records";
                findings.error("peer", format!("{peer}: {error:#}"), remedy);
            }
        }
    }
}

async fn resolve_peer(peer: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let seed: Seed = peer.parse()?;
    let addresses = tokio::time::timeout(ANSWER_TIMEOUT, seed.resolve()).await;
    let addresses = addresses.context("the name server does not respond")?;
    let addresses = addresses.context("the name can't be resolved")?;
    let addresses: Vec<_> = addresses.into_iter().collect();
    anyhow::ensure!(!addresses.is_empty(), "the name can't be resolved: it has no address");
    Ok(addresses)
}

/// One reachable address is enough: of a headless service some pods may still be starting.
async fn check_connection(findings: &mut Findings, peer: &str, addresses: &[SocketAddr]) {
    let mut reason = String::new();
    for address in addresses.iter().take(ADDRESSES_MAX) {
        match tokio::time::timeout(ANSWER_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return findings.ok("peer", format!("{peer} can be reached at {address}")),
            Ok(Err(error)) => reason = format!("{address}: {error}"),
            Err(_) => reason = format!("{address}: no response within {ANSWER_TIMEOUT:?}"),
        }
    }
    let remedy = "start that node, or open its gossip port (TCP and UDP) to this one; a node \
                  starts without it and keeps trying";
    findings.warning("peer", format!("{peer} can't be reached ({reason})"), remedy);
}
