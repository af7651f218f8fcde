//! A node in front of an upstream (the edge) renews there what it serves, and revalidates action
//! results and raw entries after `backing.revalidate_after`.

use crate::matrix::{
    content::{KIB, SMALL, digest_text, output_of, result_with, text},
    nodes::{CACHE_ONLY, FULL, Settings, Single},
    table::{Outcome, Report, holds_for, poll},
    target::Target,
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use proto::reapi::{ActionResult, Digest};
use ringforge_tests::{
    TIME_LIMIT,
    action::Job,
    client::digest,
    is_root,
    proxy::{Fault, FaultProxy},
};
use std::{slice, time::Duration};

const REVALIDATE_SOON: (&str, &str) = ("BACKING__REVALIDATE_AFTER", "1s");
/// Several times `backing.revalidate_after`.
const SEVERAL_REVALIDATIONS: Duration = Duration::from_secs(4);

fn start_edge(url: &str, settings: Settings) -> Single {
    Single::start(&[&[("BACKING__URL", url), REVALIDATE_SOON], settings].concat())
}

/// A way in which a client looks up a mutable entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookup {
    GetActionResult,
    HttpAc,
    Execute,
    Raw,
}

/// An action result or a raw entry.
struct Entry {
    lookup: Lookup,
    name: String,
    job: Job,
}

impl Entry {
    fn new(lookup: Lookup, case: &str) -> Self {
        let name = format!("{lookup:?}-{case}");
        // If it runs, it fails, so that it caches no new result.
        Self { lookup, job: Job::new(&["false", &name]).outputs(&["out"]), name }
    }

    fn value(&self, version: u8) -> Bytes {
        text(&format!("{} {version}", self.name), SMALL)
    }

    async fn set(&self, node: &Target, version: u8) -> Outcome {
        if self.lookup == Lookup::Raw {
            return node.http_put(&format!("raw/{}", self.name), &self.value(version)).await;
        }
        node.put(&self.job.blobs()).await?;
        node.put(&[self.value(version)]).await?;
        node.put_result(&self.job.digest(), result_with(&self.value(version))).await
    }

    async fn delete(&self, node: &Target) -> Outcome {
        if self.lookup == Lookup::Raw {
            node.http("DELETE", &format!("raw/{}", self.name), &[], b"").await?.success()?;
            return Ok(());
        }
        let output = node.command("delete", &[&digest_text(&self.job.digest())]).await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// The digest of the value that the node serves; `None` for a miss.
    async fn get(&self, node: &Target) -> Outcome<Option<Digest>> {
        let path = match self.lookup {
            Lookup::GetActionResult => {
                return Ok(node.get_result(&self.job.digest()).await?.as_ref().and_then(output_of));
            }
            Lookup::Execute => {
                return Ok(node.execute(&self.job).await?.result.as_ref().and_then(output_of));
            }
            Lookup::HttpAc => format!("ac/{}", self.job.digest().hash),
            Lookup::Raw => format!("raw/{}", self.name),
        };
        let response = node.http("GET", &path, &[], b"").await?;
        if response.status == 404 {
            return Ok(None);
        }
        let body = response.success()?.body;
        if self.lookup == Lookup::Raw {
            return Ok(Some(digest(&body)));
        }
        Ok(output_of(&ActionResult::decode(&*body)?))
    }

    async fn expect(&self, node: &Target, version: Option<u8>) -> Outcome {
        let (found, expected) =
            (self.get(node).await?, version.map(|one| digest(&self.value(one))));
        let served = if found.is_some() { "another value" } else { "a miss" };
        ensure!(found == expected, "expected version {version:?}, but the node serves {served}");
        Ok(())
    }
}

fn entries(case: &str) -> Vec<Entry> {
    let execute = is_root().then_some(Lookup::Execute);
    let lookups = [Lookup::GetActionResult, Lookup::HttpAc, Lookup::Raw].into_iter().chain(execute);
    lookups.map(|lookup| Entry::new(lookup, case)).collect()
}

/// Changes entries through `center`, which shares the upstream of `edge` or is that upstream.
async fn expect_edge_to_follow(center: &Target, edge: &Target) {
    let mut cases = Vec::new();
    for (origin, writer) in [("fetched", center), ("written", edge)] {
        for (change, version) in [("deleted", None), ("replaced", Some(2))] {
            let entries = entries(&format!("{origin}-{change}"));
            cases.extend(entries.into_iter().map(|entry| (entry, writer, version)));
        }
    }
    let cells = cases.iter().map(|(entry, writer, version)| {
        let cell = async move {
            entry.set(writer, 1).await?;
            entry.expect(edge, Some(1)).await?;
            match version {
                Some(version) => entry.set(center, *version).await?,
                None => entry.delete(center).await?,
            }
            poll(async || entry.expect(edge, *version).await).await?;
            // The edge must not have written its old value back.
            entry.expect(center, *version).await
        };
        (entry.name.clone(), cell)
    });
    let mut report = Report::default();
    report.run(cells).await;
    report.finish();
}

#[tokio::test]
async fn a_change_at_an_upstream_node_takes_effect_at_the_edge() {
    let center = Single::start(&[]);
    let edge = start_edge(&center.url(), &[]);
    expect_edge_to_follow(&center.target, &edge.target).await;
}

#[tokio::test]
async fn a_change_in_an_upstream_object_store_takes_effect_at_the_edge() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let [other, edge] = [(); 2].map(|()| start_edge(&url, &[]));
    expect_edge_to_follow(&other.target, &edge.target).await;
}

/// The entries must be hits throughout several revalidation periods.
async fn expect_hits(report: &mut Report, node: &Target, entries: &[Entry], when: &str) {
    let cells = entries.iter().map(|entry| {
        let hits = holds_for(SEVERAL_REVALIDATIONS, async || entry.expect(node, Some(1)).await);
        (format!("{}, {when}", entry.name), hits)
    });
    report.run(cells).await;
}

async fn set_all(node: &Target, entries: &[Entry]) {
    try_join_all(entries.iter().map(|entry| entry.set(node, 1))).await.unwrap();
}

#[tokio::test]
async fn an_entry_that_the_upstream_never_got_stays_at_the_edge() {
    // The upstream answers every lookup with a miss, and refuses the writes of the backlog.
    let center = Single::start(&[CACHE_ONLY, FULL]);
    let modes = ("BACKING__WRITE_BY_INSTANCE", "queued=async,scratch=local-only");
    let edge = start_edge(&center.url(), &[modes]);
    let mut report = Report::default();
    for instance in ["queued", "scratch"] {
        let (node, entries) = (edge.target.in_instance(instance), entries(instance));
        set_all(&node, &entries).await;
        expect_hits(&mut report, &node, &entries, "not upstream").await;
    }
    report.finish();
    assert!(edge.target.metric("ringforge_backlog_results", "").await > 0);
    assert_eq!(center.target.stored_items().await, 0);
}

#[tokio::test]
async fn a_queued_entry_is_not_replaced_by_an_older_one_from_the_upstream() {
    let (center, entries) = (Single::start(&[CACHE_ONLY]), entries("newer"));
    try_join_all(entries.iter().map(|entry| entry.set(&center.target, 0))).await.unwrap();
    let center = center.restart(&[CACHE_ONLY, ("AUTH__GRANTS", "anonymous * read")]);
    let edge = start_edge(&center.url(), &[("BACKING__WRITE", "async")]);
    set_all(&edge.target, &entries).await;
    let mut report = Report::default();
    expect_hits(&mut report, &edge.target, &entries, "queued").await;
    report.finish();
    entries[0].expect(&center.target, Some(0)).await.unwrap();
}

#[tokio::test]
async fn an_upstream_outage_causes_no_miss_and_only_delays_a_deletion() {
    let center = Single::start(&[CACHE_ONLY]);
    let proxy = FaultProxy::start(center.target.address.parse().unwrap());
    let edge = start_edge(&format!("grpc://{}", proxy.address()), &[]);
    let (entries, mut report) = (entries("outage"), Report::default());
    set_all(&edge.target, &entries).await;
    for fault in [Fault::Hang, Fault::Refuse] {
        proxy.set(fault);
        expect_hits(&mut report, &edge.target, &entries, &format!("{fault:?}")).await;
    }
    try_join_all(entries.iter().map(|entry| entry.delete(&center.target))).await.unwrap();
    proxy.set(Fault::None);
    let cells = entries.iter().map(|entry| {
        (format!("{}, deleted", entry.name), poll(async || entry.expect(&edge.target, None).await))
    });
    report.run(cells).await;
    report.finish();
}

/// The ways in which the edge serves a blob.
const USES: [&str; 6] = ["FindMissingBlobs", "BatchReadBlobs", "Read", "HTTP", "result", "raw"];

async fn use_blob(edge: &Target, how: &str, blob: &Bytes) -> Outcome {
    match how {
        "FindMissingBlobs" => edge.expect_present(slice::from_ref(blob)).await,
        "BatchReadBlobs" => edge.batch_read(&digest(blob)).await.map(drop),
        "Read" => edge.expect_readable(blob).await,
        "HTTP" => edge.http_get(&format!("cas/{}", digest(blob).hash)).await.map(drop),
        "result" => Ok(edge.get_result(&digest(b"action")).await?.map(drop).ok_or("a miss")?),
        _ => edge.http_get("raw/key").await.map(drop),
    }
}

#[tokio::test]
async fn the_upstream_keeps_what_the_edge_serves() {
    let margin = 2 * TIME_LIMIT;
    let unused_max = format!("{}s", 4 + margin.as_secs() / 2);
    let expiry = [CACHE_ONLY, ("STORE__LEASE", "1s"), ("STORE__UNUSED_MAX", &unused_max)];
    let center = Single::start(&expiry);
    let (center, edge) = (&center.target, start_edge(&center.url(), &[CACHE_ONLY]));
    let (edge, blobs) = (&edge.target, USES.map(|how| text(how, 100 * KIB)));
    edge.put(&blobs[..5]).await.unwrap();
    edge.put_result(&digest(b"action"), result_with(&blobs[4])).await.unwrap();
    edge.http_put("raw/key", &blobs[5]).await.unwrap();
    // Two unused blobs expire one after the other. Both were written after the served ones.
    for seed in ["unused", "unused too"] {
        let unused = text(seed, 100 * KIB);
        edge.put(slice::from_ref(&unused)).await.unwrap();
        let expired = poll(async || {
            let uses = USES.iter().zip(&blobs).map(|(how, blob)| use_blob(edge, how, blob));
            try_join_all(uses).await?;
            ensure!(!center.has_file(&digest(&unused)), "the upstream keeps an unused blob");
            Ok(())
        });
        expired.await.unwrap();
    }
    let mut report = Report::default();
    for (how, blob) in USES.iter().zip(&blobs) {
        report.record(how, use_blob(center, how, blob).await);
    }
    report.finish();
}

#[tokio::test]
async fn the_edge_renews_blobs_in_batches() {
    let center = Single::start(&[CACHE_ONLY]);
    let edge = start_edge(&center.url(), &[CACHE_ONLY]);
    let blobs: Vec<Bytes> = (0..400).map(|number| text(&number.to_string(), 100)).collect();
    edge.target.client.put(blobs.clone()).await;
    let calls = async || center.target.metric("ringforge_requests_total", "FindMissingBlobs").await;
    let before = calls().await;
    // One request for each blob, so the batches are the edge's own.
    let serve =
        async || try_join_all(blobs.iter().map(|blob| edge.target.expect_readable(blob))).await;
    let renewed = poll(async || {
        serve().await?;
        ensure!(calls().await > before, "the edge renews nothing");
        Ok(())
    });
    renewed.await.unwrap();
    serve().await.unwrap();
    let calls = calls().await - before;
    assert!(calls < blobs.len() / 2, "{calls} calls for {} blobs", blobs.len());
}
