//! The server's capabilities, from GetCapabilities, and how it treats instance names. They are
//! cached until the connection breaks. Reads and writes work without them.

use crate::{
    reapi::digest_function_to_proto,
    reapi_client::{RECEIVED_MESSAGE_BYTES_MAX, ReapiClient, results::InstanceNames},
};
use base::{
    digest::DigestFunction,
    shared_lock::SharedLock,
    tier::{TierError, TierResult},
};
use proto::reapi::{
    GetCapabilitiesRequest, ServerCapabilities, capabilities_client::CapabilitiesClient, compressor,
};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Bytes of blobs in one message, where the server has no limit of its own: 4 MiB, less some space
/// for digests.
const DEFAULT_BATCH_BYTES_MAX: u64 = (4 << 20) - (64 << 10);
/// The pause after a call that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a server without a marker counts as one: another node may store it at any time.
const NO_MARKER_KEPT: Duration = Duration::from_secs(10);
/// The part of a call's deadline that GetCapabilities may take: a quarter.
const DEADLINE_DIVISOR: u32 = 4;

/// The features of a server that this client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerFeatures {
    /// Bytes of blobs in one batch.
    pub batch_bytes_max: u64,
    /// Whether it accepts blobs compressed with zstd.
    pub(crate) zstd: bool,
    /// Whether it stores blobs and results with BLAKE3.
    pub(crate) blake3: bool,
}

/// What a server is taken for that has not answered. One without BLAKE3 refuses it by itself, while
/// blobs that are left out are never written later.
const BASIC_FEATURES: ServerFeatures =
    ServerFeatures { batch_bytes_max: DEFAULT_BATCH_BYTES_MAX, zstd: false, blake3: true };

/// The features from the last answer.
#[derive(Debug, Default)]
pub(crate) struct CapabilitiesCache {
    state: SharedLock<CapabilitiesState>,
    /// Held during a call, so that there is only one at a time.
    request_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct CapabilitiesState {
    features: Option<ServerFeatures>,
    failed_at: Option<Instant>,
    instance_names: InstanceNames,
    instance_names_since: Option<Instant>,
    /// Bytes of a batch that the server took after it had refused a larger one.
    accepted_batch_bytes: Option<u64>,
}

impl CapabilitiesState {
    /// The features, with the limit that the server has not announced.
    fn with_limit(&self, features: ServerFeatures) -> ServerFeatures {
        let limit = self.accepted_batch_bytes.unwrap_or(u64::MAX);
        ServerFeatures { batch_bytes_max: features.batch_bytes_max.min(limit), ..features }
    }
}

impl CapabilitiesCache {
    /// The cached features, or those of every server.
    pub(crate) fn features_or_basic(&self) -> ServerFeatures {
        let state = self.state.lock();
        state.with_limit(state.features.unwrap_or(BASIC_FEATURES))
    }

    /// What the server does with the names of instances.
    pub(crate) fn instance_names(&self) -> InstanceNames {
        let state = self.state.lock();
        let is_old = state.instance_names_since.is_none_or(|at| at.elapsed() >= NO_MARKER_KEPT);
        match state.instance_names {
            InstanceNames::NoMarker if is_old => InstanceNames::Unknown,
            names => names,
        }
    }

    pub(crate) fn set_instance_names(&self, names: InstanceNames) {
        let mut state = self.state.lock();
        state.instance_names = names;
        state.instance_names_since = Some(Instant::now());
    }

    /// Waits until no other call asks the server about itself.
    pub(crate) async fn lock_requests(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.request_lock.lock().await
    }

    /// The server took a batch of `accepted` bytes, and refused one of `refused`.
    pub(crate) fn limit_batches(&self, accepted: u64, refused: u64) {
        let mut state = self.state.lock();
        let earlier = state.accepted_batch_bytes.filter(|earlier| *earlier < refused);
        state.accepted_batch_bytes = Some(accepted.max(earlier.unwrap_or_default()));
    }

    /// The features, if no call is needed now.
    fn cached_features(&self) -> Option<ServerFeatures> {
        let state = self.state.lock();
        let failed_lately = state.failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL);
        let features = state.features.or(failed_lately.then_some(BASIC_FEATURES));
        features.map(|features| state.with_limit(features))
    }

    /// Empties the cache after a broken connection: there may be another server now.
    pub(crate) fn forget_if_unreachable(&self, error: TierError) -> TierError {
        if matches!(error, TierError::Unreachable(_)) {
            let mut state = self.state.lock();
            state.features = None;
            state.instance_names = InstanceNames::Unknown;
        }
        error
    }
}

impl ReapiClient {
    /// Returns the features of the server. Calls it where they are not cached.
    pub(crate) async fn server_features(&self) -> ServerFeatures {
        if let Some(features) = self.capabilities.cached_features() {
            return features;
        }
        let _request = self.capabilities.lock_requests().await;
        if let Some(features) = self.capabilities.cached_features() {
            return features;
        }
        // Most of the time is left for the read or write itself.
        let time = self.settings.call_deadline / DEADLINE_DIVISOR;
        if let Ok(features) = timeout(time, self.request_capabilities()).await {
            return features.unwrap_or(BASIC_FEATURES);
        }
        self.capabilities.state.lock().failed_at = Some(Instant::now());
        BASIC_FEATURES
    }

    /// Calls GetCapabilities.
    ///
    /// # Errors
    /// [`TierError::Refused`] where the server has no cache for SHA-256.
    pub(crate) async fn request_capabilities(&self) -> TierResult<ServerFeatures> {
        let request = GetCapabilitiesRequest { instance_name: self.settings.instance.clone() };
        let mut client = CapabilitiesClient::new(self.call_connection())
            .max_decoding_message_size(RECEIVED_MESSAGE_BYTES_MAX);
        let answer =
            self.await_response(client.get_capabilities(self.with_deadline(request))).await;
        let features = answer.and_then(|capabilities| parse_capabilities(&capabilities));
        let mut state = self.capabilities.state.lock();
        match &features {
            Ok(features) => {
                state.features = Some(*features);
                state.failed_at = None;
            }
            Err(_) => state.failed_at = Some(Instant::now()),
        }
        features
    }
}

fn parse_capabilities(capabilities: &ServerCapabilities) -> TierResult<ServerFeatures> {
    let Some(cache) = &capabilities.cache_capabilities else {
        return Err(TierError::Refused("it reports no cache capabilities".to_owned()));
    };
    let functions = &cache.digest_functions;
    let has = |function| functions.contains(&digest_function_to_proto(function));
    // An empty list means an old server, which supports SHA-256 only.
    if !functions.is_empty() && !has(DigestFunction::Sha256) {
        return Err(TierError::Refused("it does not support SHA-256".to_owned()));
    }
    let batch_bytes_max = match u64::try_from(cache.max_batch_total_size_bytes) {
        Ok(0) | Err(_) => DEFAULT_BATCH_BYTES_MAX,
        Ok(bytes) => bytes.min(DEFAULT_BATCH_BYTES_MAX),
    };
    let zstd = cache.supported_compressors.contains(&(compressor::Value::Zstd as i32));
    Ok(ServerFeatures { batch_bytes_max, zstd, blake3: has(DigestFunction::Blake3) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::CacheCapabilities;

    #[test]
    fn only_features_that_both_sides_support_are_used() {
        use proto::reapi::digest_function::Value::{Blake3, Sha256, Sha384};
        const BYTES_MAX: u64 = DEFAULT_BATCH_BYTES_MAX;
        let features =
            |batch_bytes_max, zstd, blake3| Some(ServerFeatures { batch_bytes_max, zstd, blake3 });
        for (functions, bytes, compressors, expect) in [
            (vec![], 0, vec![], features(BYTES_MAX, false, false)),
            (vec![Sha256], 1000, vec![0, 1], features(1000, true, false)),
            (vec![Blake3, Sha256], i64::MAX, vec![2], features(BYTES_MAX, false, true)),
            (vec![Sha256, Sha384], -1, vec![], features(BYTES_MAX, false, false)),
            (vec![Blake3], 0, vec![], None),
        ] {
            let cache = CacheCapabilities {
                digest_functions: functions.into_iter().map(i32::from).collect(),
                max_batch_total_size_bytes: bytes,
                supported_compressors: compressors,
                ..Default::default()
            };
            let capabilities =
                ServerCapabilities { cache_capabilities: Some(cache), ..Default::default() };
            assert_eq!(parse_capabilities(&capabilities).ok(), expect);
        }
        assert!(matches!(
            parse_capabilities(&ServerCapabilities::default()),
            Err(TierError::Refused(_))
        ));
    }
}
