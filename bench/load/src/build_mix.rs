//! The calls that Bazel 9 makes to a remote cache for one action. bench/method.md says where the
//! numbers come from.

use std::rc::Rc;

use anyhow::{Context, Result};

use crate::{
    call::{ExpectedReply, RpcCall},
    grpc_client::RpcMethod,
    operations::PreparedRequest,
    payload::{Blob, PayloadSequence, next_random},
    setup::{ServerSetup, Uploaded, result_key},
};

/// Payload of one message of Bazel's uploads.
pub(crate) const UPLOAD_MESSAGE_LEN: usize = 16 << 10;

/// The output files of consecutive actions; 23 on average.
const OUTPUTS: [u64; 8] = [1, 10, 1, 50, 2, 25, 11, 84];
/// Of a thousand blobs, how many have from this length to ten times as much.
const LENGTHS: [(u64, u64); 5] =
    [(333, 10), (332, 100), (203, 1_000), (100, 10_000), (32, 100_000)];
/// Actions of the cached build, which repeats them.
const CACHED_ACTIONS: u64 = 200;

/// The length of output number `index`. It does not depend on the seed, so that runs compare.
fn output_len(mut index: u64) -> usize {
    let (mut rank, exponent) = (next_random(&mut index) % 1000, next_random(&mut index) % 1000);
    let is_its_range =
        |(count, _): &&(u64, u64)| rank.checked_sub(*count).map(|rest| rank = rest).is_none();
    let (_, least) = LENGTHS.iter().find(is_its_range).expect("the counts add up to a thousand");
    (*least as f64 * 10_f64.powf(exponent as f64 / 1000.0)) as usize
}

fn outputs(setup: &ServerSetup, action: u64, is_cached: bool) -> Vec<Blob> {
    let count = OUTPUTS[action as usize % OUTPUTS.len()];
    let sequence = PayloadSequence::Output { is_cached };
    let output = |index| Blob::whole(setup.seed.bytes(sequence, index, output_len(index)));
    (100 * action..100 * action + count).map(output).collect()
}

/// Stores results with their outputs, and returns the requests that download them.
pub(crate) async fn cached_actions(setup: &ServerSetup) -> Result<Vec<Rc<PreparedRequest>>> {
    let mut actions = Vec::new();
    for action in 0..CACHED_ACTIONS {
        let (key, blobs) = (result_key(setup.seed, "cached", action), outputs(setup, action, true));
        let digests: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
        setup.store_missing(blobs).await.context("storing the outputs of an action")?;
        setup.store_result(&key, &digests).await.context("storing an action result")?;
        let lookup = PreparedRequest::hit(setup, key, digests.len());
        let reads = digests.into_iter().map(|digest| PreparedRequest::read(setup, digest));
        let steps = vec![vec![lookup], reads.collect()];
        actions.push(PreparedRequest::new(RpcCall::Action(steps), ExpectedReply::Checked));
    }
    Ok(actions)
}

/// The requests for a new action that misses the cache and runs on the client.
pub(crate) fn uploaded_action(setup: &ServerSetup, action: u64) -> Rc<PreparedRequest> {
    let (key, blobs) = (result_key(setup.seed, "uploaded", action), outputs(setup, action, false));
    let digests: Vec<_> = blobs.iter().map(|blob| blob.digest.clone()).collect();
    let bytes = digests.iter().map(|digest| digest.size_bytes.unsigned_abs()).sum();
    let update = RpcCall::Unary(RpcMethod::UpdateActionResult, setup.result_update(&key, &digests));
    let steps = vec![
        vec![PreparedRequest::miss(setup, key)],
        vec![PreparedRequest::find_missing(setup, &[], digests)],
        blobs.iter().map(|blob| PreparedRequest::write(setup, blob)).collect(),
        vec![PreparedRequest::new(update, ExpectedReply::Outputs(blobs.len()))],
    ];
    let uploads = Uploaded { blobs: blobs.len() as u64, bytes };
    PreparedRequest::uploading(RpcCall::Action(steps), ExpectedReply::Checked, uploads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_follow_their_distribution() {
        for (count, least) in LENGTHS {
            let range = least as usize..10 * least as usize;
            let found = (0..100_000).filter(|index| range.contains(&output_len(*index))).count();
            assert!((found as u64).abs_diff(100 * count) < 500, "{found} in {range:?}");
        }
    }
}
