//! Measures what BLAKE3 and chunks cost a server, and what chunks save:
//!
//! 1. Write new blobs under their SHA-256 and under their BLAKE3, in turn.
//! 2. Have new blobs split, by each chunking function.
//! 3. Have a file split before and after a small change, and count the chunks that are new.

use std::{collections::HashSet, fs, path::PathBuf};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use prost::Message;
use proto::reapi::{self, chunking_function::Value as ChunkingFunction};

use crate::figures::Figures;
use load::{
    call::{ExpectedReply, RpcCall},
    grpc_client::{GrpcClient, RpcMethod},
    machine::listening_process,
    payload::{Blob, BlobGenerator, PayloadSequence, Seed},
    process_stats::{process_tree_time, user_time},
    rows::LARGE_LEN,
    setup::{ServerSetup, encode_message},
};

/// Blobs that are written by one digest function in a round.
const WRITTEN_BLOBS: u64 = 16;
/// Blobs that are split by one function in a round.
const SPLIT_BLOBS: u64 = 4;
const CHUNKING_FUNCTIONS: [(&str, ChunkingFunction); 2] =
    [("FastCDC", ChunkingFunction::FastCdc2020), ("RepMaxCDC", ChunkingFunction::RepMaxCdc)];
/// Places at which bytes are inserted into the file.
const CHANGES: usize = 3;

/// The arguments of `reapi-load large-blobs`.
#[derive(Args)]
pub(crate) struct LargeBlobsOptions {
    /// HOST:PORT of a server on this machine.
    server: String,
    /// A large file, such as a binary; a modified copy of it is uploaded too.
    file: PathBuf,
    /// Number of rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
}

/// Measures and prints a Markdown table.
pub(crate) async fn run(options: &LargeBlobsOptions) -> Result<()> {
    let LargeBlobsOptions { server, file, rounds } = options;
    let content = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let seed = Seed::random();
    let setup = ServerSetup::new(GrpcClient::connect(server).await?, seed);
    let pid = listening_process::require(server)?;
    let written = BlobGenerator::new(seed, PayloadSequence::Fresh(LARGE_LEN), LARGE_LEN);
    let mut figures = Figures::default();
    for round in 0..*rounds {
        let numbers = round * WRITTEN_BLOBS..(round + 1) * WRITTEN_BLOBS;
        let blobs: Vec<Blob> = numbers.map(|number| written.blob(number)).collect();
        let (sha256, blake3) = (setup.store(blobs.clone()), store_by_blake3(&setup, &blobs));
        measure((&mut figures, pid), "write by SHA-256", WRITTEN_BLOBS, sha256).await?;
        measure((&mut figures, pid), "write by BLAKE3", WRITTEN_BLOBS, blake3).await?;
        for (turn, (name, function)) in (2 * round..).zip(CHUNKING_FUNCTIONS) {
            // These share no bytes, so that all their chunks are new.
            let numbers = turn * SPLIT_BLOBS..(turn + 1) * SPLIT_BLOBS;
            let blob =
                |number| Blob::whole(seed.bytes(PayloadSequence::Present, number, LARGE_LEN));
            let blobs: Vec<Blob> = numbers.map(blob).collect();
            setup.store(blobs.clone()).await?;
            let splits = async {
                for blob in &blobs {
                    split(&setup, blob, function).await?;
                }
                Ok(())
            };
            measure((&mut figures, pid), &format!("split by {name}"), SPLIT_BLOBS, splits).await?;
        }
    }
    measure_change(&setup, content.into(), &mut figures).await?;
    println!("{}", figures.table());
    Ok(())
}

/// Adds the server's CPU time during `work` on so many large blobs, in seconds for 10^9 bytes. The
/// part outside the kernel stands apart: on a virtual machine the rest may be mostly the first
/// touch of free memory.
async fn measure(
    (figures, pid): (&mut Figures, u32),
    name: &str,
    blobs: u64,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let times = || anyhow::Ok([process_tree_time(pid)?, user_time(pid)?]);
    let before = times()?;
    work.await?;
    let rows = [format!("{name}, s/GB"), format!("{name}, outside the kernel, s/GB")];
    for ((row, before), after) in rows.iter().zip(before).zip(times()?) {
        let seconds = after.saturating_sub(before).as_secs_f64();
        figures.add(row, seconds * 1e9 / (blobs as f64 * LARGE_LEN as f64));
    }
    Ok(())
}

async fn store_by_blake3(setup: &ServerSetup, blobs: &[Blob]) -> Result<()> {
    for Blob { digest, pieces } in blobs {
        let mut hasher = blake3::Hasher::new();
        for piece in pieces {
            hasher.update(piece);
        }
        let digest = reapi::Digest { hash: hasher.finalize().to_string(), ..*digest };
        let write = RpcCall::Write(setup.write_messages_of("blobs/blake3", &digest, pieces));
        let reply = write.run(&setup.client, false).await?;
        ExpectedReply::Committed(digest.size_bytes).check(reply, true)?;
    }
    Ok(())
}

/// The chunks of a stored blob.
async fn split(
    setup: &ServerSetup,
    blob: &Blob,
    function: ChunkingFunction,
) -> Result<Vec<reapi::Digest>> {
    let request = encode_message(&reapi::SplitBlobRequest {
        blob_digest: Some(blob.digest.clone()),
        chunking_function: function.into(),
        ..Default::default()
    });
    let reply = setup.client.unary(RpcMethod::SplitBlob, request).await?;
    Ok(reapi::SplitBlobResponse::decode(reply)?.chunk_digests)
}

/// Adds what a client fetches of a changed file if it has the chunks of the file before.
async fn measure_change(setup: &ServerSetup, content: Bytes, figures: &mut Figures) -> Result<()> {
    let megabytes = content.len() / 1_000_000;
    let parts: Vec<&[u8]> = content.chunks(content.len() / (CHANGES + 1) + 1).collect();
    let after = Blob::whole(parts.join(&b"a few new bytes"[..]).into());
    let before = Blob::whole(content);
    setup.store(vec![before.clone(), after.clone()]).await?;
    for (name, function) in CHUNKING_FUNCTIONS {
        let known = split(setup, &before, function).await?;
        let known: HashSet<String> = known.into_iter().map(|chunk| chunk.hash).collect();
        let chunks = split(setup, &after, function).await?;
        let new = chunks.iter().filter(|chunk| !known.contains(&chunk.hash));
        let bytes: i64 = new.map(|chunk| chunk.size_bytes).sum();
        let row = format!("new chunks by {name} of {megabytes} MB with {CHANGES} changes, MB");
        figures.add(&row, bytes as f64 / 1e6);
    }
    Ok(())
}
