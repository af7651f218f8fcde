//! A request names one digest function for all of its blobs, and a server may not support them all.
//! Calls with blobs of several functions become several calls.

use crate::reapi_client::ReapiClient;
use base::{digest::DigestFunction, tier::TierResult};
use std::collections::BTreeMap;

impl ReapiClient {
    /// Whether the server stores blobs and results with this digest function.
    pub(crate) async fn supports(&self, function: DigestFunction) -> bool {
        match function {
            DigestFunction::Sha256 => true,
            DigestFunction::Blake3 => self.server_features().await.blake3,
        }
    }
}

/// Makes a call for the blobs of each digest function. The answers are in the order of the blobs.
///
/// # Errors
/// Where one of the calls fails.
pub(crate) async fn call_each_function<T, A, C>(
    blobs: Vec<T>,
    function: fn(&T) -> DigestFunction,
    call: impl Fn(DigestFunction, Vec<T>) -> C,
) -> TierResult<Vec<TierResult<A>>>
where
    C: Future<Output = TierResult<Vec<TierResult<A>>>>,
{
    let mut answers = Vec::with_capacity(blobs.len());
    let mut groups = BTreeMap::<_, (Vec<usize>, Vec<T>)>::new();
    for (position, blob) in blobs.into_iter().enumerate() {
        let (positions, blobs) = groups.entry(function(&blob)).or_default();
        positions.push(position);
        blobs.push(blob);
    }
    for (function, (positions, blobs)) in groups {
        answers.extend(positions.into_iter().zip(call(function, blobs).await?));
    }
    answers.sort_unstable_by_key(|(position, _)| *position);
    Ok(answers.into_iter().map(|(_, answer)| answer).collect())
}
