//! The rows about the bytes that actions move between nodes.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use proto::reapi::FileNode;

use crate::{
    cluster::actions::ActionRun,
    farm::{
        FarmOptions, Line, Unit,
        actions::Build,
        nodes::{Farm, FarmPlan},
        range,
    },
    relay::Relay,
};
use load::{
    numbers::median,
    payload::{Blob, PayloadSequence, Seed},
};

/// Enough outputs that chance moves the figure by only about 0.03.
const OUTPUTS: usize = 240;
const OUTPUT_LEN: usize = 1_000_000;
const TOOLCHAIN_FILES: u64 = 4;
const TOOLCHAIN_FILE_LEN: usize = 3_000_000;
const TOOLCHAIN_RUNS: u64 = 5;

/// Runs actions with one output each on six nodes. The client downloads no output.
pub(super) async fn outputs(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let plan = FarmPlan { name: "outputs", nodes: 6, slots: 1, is_relayed: true, settings: &[] };
    let farm = Farm::start(options, plan).await?;
    let mut build = Build::connect(&farm.address(0), seed).await?;
    build.outputs = vec!["out".to_owned()];
    let script = |at| format!("/bin/sleep 0.1; head -c {OUTPUT_LEN} /dev/urandom >out # {at}");
    let requests = build.upload((0..OUTPUTS).map(script)).await?;
    let before = farm.relayed_bytes();
    require_all_nodes(&build.run_all(requests).await?, plan)?;
    farm.wait_until_replicated().await?;
    let bytes = (farm.relayed_bytes() - before) as f64;
    Ok(Line {
        name: "bytes between nodes ÷ bytes of outputs, two replicas".to_owned(),
        value: bytes / (OUTPUTS * OUTPUT_LEN) as f64,
        target: 1.8,
        unit: Unit::Ratio,
        details: format!("{:.0} MB for {OUTPUTS} outputs", bytes / 1e6),
    })
}

/// Uploads a new toolchain through one of eight nodes, and has all of them need it concurrently.
pub(super) async fn toolchain(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let settings = &[("CLUSTER__WRITE", "sync")];
    let plan = FarmPlan { name: "toolchain", nodes: 8, slots: 1, is_relayed: true, settings };
    let farm = Farm::start(options, plan).await?;
    let mut shares = Vec::new();
    for run in 0..TOOLCHAIN_RUNS {
        let mut build = Build::connect(&farm.address(0), seed).await?;
        for file in run * TOOLCHAIN_FILES..(run + 1) * TOOLCHAIN_FILES {
            let sequence = PayloadSequence::Fresh(TOOLCHAIN_FILE_LEN);
            let blob = Blob::whole(seed.bytes(sequence, file, TOOLCHAIN_FILE_LEN));
            let (name, digest) = (format!("tool{file:03}"), Some(blob.digest.clone()));
            build.inputs.files.push(FileNode { name, digest, ..Default::default() });
            build.setup.store(vec![blob]).await?;
        }
        let script = |at| format!("exec /bin/sleep 2 # {run} {at}");
        let requests = build.upload((0..plan.nodes).map(script)).await?;
        farm.wait_until_replicated().await?;
        let before: Vec<u64> = farm.relays.iter().map(Relay::response_bytes).collect();
        require_all_nodes(&build.run_all(requests).await?, plan)?;
        let sent = farm.relays.iter().zip(before);
        let sent: Vec<f64> =
            sent.map(|(relay, old)| (relay.response_bytes() - old) as f64).collect();
        shares.push(range(&sent).1 / sent.iter().sum::<f64>());
    }
    let (low, high) = range(&shares);
    let name = "share of a hot toolchain that the busiest of 8 nodes sends";
    Ok(Line {
        name: format!("{name}, median of {TOOLCHAIN_RUNS} runs"),
        value: median(shares.into_iter()).unwrap_or_default(),
        target: 0.4,
        unit: Unit::Percent,
        details: format!("{:.0} to {:.0} %", 100.0 * low, 100.0 * high),
    })
}

/// A farm that runs everything on one node would move no data, and look good.
fn require_all_nodes(runs: &[ActionRun], plan: FarmPlan) -> Result<()> {
    let workers: BTreeSet<&str> = runs.iter().map(|run| run.worker.as_str()).collect();
    ensure!(workers.len() == plan.nodes, "of {} nodes, only {workers:?} ran actions", plan.nodes);
    Ok(())
}
